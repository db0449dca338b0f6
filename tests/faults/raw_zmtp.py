"""A peer that uses ZMTP 3.1 over plain sockets, so that tests can send any bytes.

``RawClient`` acts as a DEALER that dials a node's ROUTER, and ``RawServer`` as a ROUTER that a node's DEALER dials.
``handshake`` sends a valid handshake, ``send`` sends complete messages, and ``send_raw`` sends any bytes. Every wait
has a timeout, and a missing message raises AssertionError.
"""

import select
import socket
import struct
import time
from collections.abc import Sequence
from random import Random
from typing import Any, Final, NamedTuple, Self

from tests.faults.zmtp_frames import COMMAND, GREETING_BYTES, LONG, MORE, frame, greeting, ready
from tests.waiting import LIMIT_S
from zpala.gossip import codec
from zpala.gossip import messages as m

_SIZE: Final = struct.Struct(">Q")


class Frame(NamedTuple):
    body: bytes
    flags: int


class RawConnection:
    """A ZMTP connection over an accepted or connected socket."""

    def __init__(self, connection: socket.socket) -> None:
        self.payload: list[bytes] = []  # the frames after the header of the last received message
        self.socket = connection
        self.socket.settimeout(LIMIT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def close(self, *, reset: bool = False) -> None:
        """Closes the connection normally, or with a RST if ``reset`` is true."""
        if reset:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    # ---- sending

    def handshake(self, socket_type: bytes, **properties: bytes) -> bytes:
        """Sends a valid greeting and READY, and returns the body of the other side's READY."""
        self.send_raw(greeting())
        self._read(GREETING_BYTES)
        self.send_raw(ready(socket_type, **properties))
        answer = self.receive_frame()
        assert answer.flags & COMMAND, f"{answer} is no command"
        assert answer.body.startswith(b"\x05READY"), answer
        return answer.body

    def send_raw(self, data: bytes) -> None:
        self.socket.sendall(data)

    def send(self, *bodies: bytes) -> None:
        """Sends one message that consists of these frames."""
        *first, last = bodies
        self.send_raw(b"".join(frame(body, MORE) for body in first) + frame(last))

    def say(self, message: m.Message, payload: bytes | None = None) -> None:
        """Sends one message of the gossip protocol."""
        self.send(codec.encode(message), *([] if payload is None else [payload]))

    # ---- receiving

    def receive_frame(self) -> Frame:
        flags = self._read(1)[0]
        size = _SIZE.unpack(self._read(8))[0] if flags & LONG else self._read(1)[0]
        return Frame(self._read(size), flags)

    def receive(self, limit_s: float = LIMIT_S) -> list[bytes]:
        """Returns the next message, and skips commands."""
        message = self.receive_within(limit_s)
        assert message is not None, f"no message within {limit_s:g} s"
        return message

    def receive_within(self, limit_s: float) -> list[bytes] | None:
        """Returns the next message, or None if none begins within ``limit_s`` seconds."""
        deadline = time.monotonic() + limit_s
        bodies: list[bytes] = []
        while True:
            if not bodies and not select.select([self.socket], [], [], max(0.0, deadline - time.monotonic()))[0]:
                return None
            body, flags = self.receive_frame()
            if flags & COMMAND:
                continue
            bodies.append(body)
            if not flags & MORE:
                return bodies

    def hear(self, *kinds: type, down: bool) -> Any:
        """Returns the next gossip message of one of ``kinds``, and skips the others.

        ``down`` means that the sender is a ROUTER.
        """
        deadline = time.monotonic() + LIMIT_S
        while True:
            header, *self.payload = self.receive(max(0.0, deadline - time.monotonic()))
            message = codec.decode_down(header) if down else codec.decode_up(header)
            if isinstance(message, kinds):
                return message

    def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            chunk = self.socket.recv(count - len(data))
            if not chunk:
                raise ConnectionResetError(f"the other side ended the connection after {len(data)} of {count} bytes")
            data += chunk
        return bytes(data)


class RawClient(RawConnection):
    """Connects to a port of 127.0.0.1, without sending anything."""

    def __init__(self, port: int) -> None:
        super().__init__(socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S))

    @classmethod
    def dealer(cls, port: int) -> Self:
        """Returns a client that has completed the handshake as a DEALER."""
        client = cls(port)
        try:
            client.handshake(b"DEALER", Identity=b"")
        except BaseException:
            client.close()
            raise
        return client


class RawServer:
    """Listens on a port of 127.0.0.1; ``accept`` gives the next connection."""

    def __init__(self, port: int = 0) -> None:
        self._listener = socket.create_server(("127.0.0.1", port))
        self._listener.settimeout(LIMIT_S)
        self.port: int = self._listener.getsockname()[1]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.close()

    def accept(self) -> RawConnection:
        return RawConnection(self._listener.accept()[0])

    def router(self) -> RawConnection:
        """Returns the next connection that completes the handshake, with this side as a ROUTER."""
        while True:
            connection = self.accept()
            try:
                connection.handshake(b"ROUTER", Identity=b"")
            except ConnectionError:  # the client gave up before its connection was accepted
                connection.close()
            except BaseException:
                connection.close()
                raise
            else:
                return connection


class RawNode:
    """Acts as the peer ``rank`` of one node.

    It dials the node's ROUTER and accepts its DEALER, with a session in each direction.

    Args:
        server: A server on the port that the node's hosts file lists for ``rank``.
        port: The node's port.
        config_fingerprint: The values that the node requires in HELLO.
    """

    def __init__(
        self, server: RawServer, port: int, *, rank: int, incarnation: int, config_fingerprint: dict[str, str]
    ) -> None:
        self.rank = rank
        self.incarnation = incarnation
        self.config_fingerprint = config_fingerprint
        self.reported_state = m.ReportedState(phase="waiting")
        self.run_id = b""
        self.client = RawClient.dealer(port)
        self._server = server
        self._connections: list[RawConnection] = [self.client]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for connection in self._connections:
            connection.close()

    def hello(self) -> m.Welcome:
        """Sends HELLO to ask the node for a session, and returns its WELCOME."""
        self.client.say(
            m.Hello(
                node=f"raw {self.rank}",
                rank=self.rank,
                incarnation=self.incarnation,
                run_id=self.run_id,
                config_fingerprint=self.config_fingerprint,
                reported_state=self.reported_state,
            )
        )
        welcome: m.Welcome = self.client.hear(m.Welcome, down=True)
        self.welcome = welcome
        return welcome

    def serve(self, rank: int, session: int = 77) -> m.Hello:
        """Answers the next HELLO of node ``rank`` with a session. A HELLO from another node gets no answer."""
        while True:
            self.server = self._server.router()
            self._connections.append(self.server)
            try:
                hello: m.Hello = self.server.hear(m.Hello, down=False)
            except ConnectionError:  # the node has reconnected
                continue
            if hello.rank == rank:
                break
        self.session = session
        self.server.say(
            m.Welcome(
                session=session,
                node=f"raw {self.rank}",
                rank=self.rank,
                incarnation=self.incarnation,
                run_id=self.run_id,
                reported_state=self.reported_state,
            )
        )
        return hello

    def heartbeat(self) -> None:
        self.client.say(
            m.Heartbeat(session=self.welcome.session, run_id=self.run_id, reported_state=self.reported_state)
        )


def mutation(frames: Sequence[bytes], random: Random) -> bytes:
    """Returns a copy of a random frame that is flipped, cut off, extended, partly repeated, spliced or replaced."""
    honest = bytearray(random.choice(frames))
    kind = random.randrange(6)
    at = random.randrange(len(honest))
    if kind == 0:
        for _ in range(random.randint(1, 8)):
            honest[random.randrange(len(honest))] ^= 1 << random.randrange(8)
    elif kind == 1:
        del honest[at:]
    elif kind == 2:
        honest[at:at] = random.randbytes(random.randint(1, 64))
    elif kind == 3:
        honest[at:at] = honest[: random.randint(1, len(honest))]
    elif kind == 4:
        other = random.choice(frames)
        honest[at:] = other[random.randrange(len(other)) :]
    else:
        honest[:] = random.randbytes(random.randint(0, 300))
    return bytes(honest[:4096])
