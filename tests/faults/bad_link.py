"""A TCP proxy that delays data, flips a bit, or resets the connection."""

import asyncio
import random
import socket
import struct
import threading
from contextlib import suppress
from typing import Literal, Self

from tests.waiting import LIMIT_S

CHUNK_BYTES = 1 << 16

Fault = Literal["flip", "reset"]


class BadLink:
    """Listens on ``port`` of 127.0.0.1 within its ``with`` block, and forwards every connection to ``target``.

    Attributes:
        delay_s: Mean latency in each direction, with a jitter of 50 %. It can be changed at any time.
        happened: The faults that have occurred so far.
    """

    def __init__(self, target: tuple[str, int]) -> None:
        self.delay_s = 0.0
        self.happened: list[Fault] = []
        self._target = target
        self._fault: Fault | None = None
        self._bytes_left = 0
        self._random = random.Random(0)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=f"bad link {self.port}")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(LIMIT_S)
        assert not self._thread.is_alive(), "the bad link does not end"

    def arm(self, fault: Fault, after: int) -> None:
        """Schedules one fault, which occurs after the target has sent ``after`` more bytes."""
        self._bytes_left, self._fault = after, fault

    # ---- in the proxy's thread

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        server = await asyncio.start_server(self._accept, sock=self._listener)
        await self._stop.wait()
        server.close()

    async def _accept(self, near: asyncio.StreamReader, to_near: asyncio.StreamWriter) -> None:
        writers = [to_near]
        try:
            far, to_far = await asyncio.open_connection(*self._target)
            writers.append(to_far)
            await asyncio.gather(self._carry(near, to_far), self._carry(far, to_near, from_target=True))
        except OSError:
            for writer in writers:
                with suppress(OSError):  # The side that has failed may be closed already.
                    writer.get_extra_info("socket").setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
                    )
                writer.transport.abort()
        finally:
            for writer in writers:
                writer.close()

    async def _carry(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, from_target: bool = False
    ) -> None:
        due = 0.0
        while chunk := await source.read(CHUNK_BYTES):
            if from_target and self._fault is not None:
                chunk = self._harm(chunk, self._fault)
            due = max(self._loop.time() + self.delay_s * self._random.uniform(0.5, 1.5), due + 1e-6)  # keeps the order
            self._loop.call_at(due, sink.write, chunk)
        await asyncio.sleep(due - self._loop.time() + 1e-3)
        sink.write_eof()

    def _harm(self, chunk: bytes, fault: Fault) -> bytes:
        at = self._bytes_left
        if at >= len(chunk):
            self._bytes_left -= len(chunk)
            return chunk
        self._fault = None
        self.happened.append(fault)
        if fault == "reset":
            raise ConnectionResetError
        return chunk[:at] + bytes([chunk[at] ^ 1]) + chunk[at + 1 :]
