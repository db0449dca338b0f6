"""Splits payloads into chunks, so that a slow transfer shows progress. This module runs in the proxy thread.

ZeroMQ delivers only whole messages, and can't take one back. So the receiver asks for one chunk at a time, with a size
that the link carries in about ``GossipSettings.chunk_s``. Timeouts apply to single chunks, and heartbeats never queue
behind more than one chunk of a transfer. On a fast link, the size soon exceeds the payload, which is then one message.
"""

from dataclasses import dataclass, field

FIRST_BYTES = 2**16
# Every chunk but the last has at least this size, so that a peer can't prolong a transfer without limit.
MIN_BYTES = 2**14
# A larger factor would overshoot on links that let a short burst pass at full speed.
GROWTH_MAX = 4


@dataclass(slots=True)
class ChunkSize:
    """The number of bytes to request from one peer at a time."""

    nbytes: int = field(default_factory=lambda: FIRST_BYTES)

    def record(self, received_bytes: int, elapsed_s: float, target_s: float) -> None:
        """Adapts the size to a chunk that has arrived ``elapsed_s`` after its request.

        Up to twice ``target_s``, the size doesn't shrink, because smaller chunks don't help against latency.
        """
        factor = target_s / max(elapsed_s, target_s / GROWTH_MAX)
        fitting = max(MIN_BYTES, int(factor * received_bytes) // 4 * 4)  # A chunk has whole float32 elements.
        if fitting > self.nbytes or elapsed_s > 2 * target_s:
            self.nbytes = fitting

    def record_timeout(self) -> None:
        self.nbytes = FIRST_BYTES if self.nbytes > FIRST_BYTES else MIN_BYTES


def chunk_end(offset: int, requested_bytes: int, total_bytes: int) -> int:
    """Returns the offset after the chunk that begins at ``offset``."""
    return min(offset + max(requested_bytes, MIN_BYTES), total_bytes)


class Reassembly:
    """Joins the chunks of one payload, which has at most ``bytes_max`` bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._received = bytearray()

    @property
    def offset(self) -> int:
        return len(self._received)

    def add(self, chunk: memoryview, remaining_bytes: int) -> bool:
        """Stores a chunk that is not the last; returns False instead if its size is impossible."""
        if chunk.nbytes < MIN_BYTES or self.offset + chunk.nbytes + remaining_bytes > self._bytes_max:
            return False
        self._received += chunk
        return True

    def finish(self, chunk: memoryview) -> memoryview:
        """Returns the whole payload, given its last chunk. A payload of one chunk is not copied."""
        received = self._received
        if not received:
            return chunk
        self._received = bytearray()
        received += chunk
        return memoryview(received)
