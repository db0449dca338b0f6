"""The ring buffer in which a node stores the transitions of all experience logs.

The proxy adds the transitions of peers, and serves any transition to other peers. The learner adds its own
transitions and those from disk, and its replay buffer samples from the store. This module treats a transition as
opaque bytes.
"""

from array import array
from bisect import bisect_left, bisect_right
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import STEPS_MAX, ExperienceLogId

INDEX_BYTES = 20  # Index memory per transition: two int64 entries, plus a margin for evicted ones not yet pruned.


@dataclass(slots=True)
class _Index:
    """Maps the offsets of one experience log's stored transitions to their serial numbers in the ring buffer.

    Both sequences are ascending.
    """

    positions: array[int] = field(default_factory=lambda: array("q"))
    serials: array[int] = field(default_factory=lambda: array("q"))


class TransitionStore:
    """A ring buffer of the last ``capacity`` transitions that have arrived, each of ``step_bytes`` bytes.

    Transitions get *serial numbers* in the order of their arrival. If two threads use the store, pass a reentrant
    ``lock``.
    """

    def __init__(self, step_bytes: int, capacity: int, lock: AbstractContextManager[object] | None = None) -> None:
        self.step_bytes = step_bytes
        self.capacity = capacity
        self.lock = lock or nullcontext()
        self.count = 0  # the serial number of the next transition
        self.total = 0  # the sum of the high-water marks of all logs
        # Serial number n is in row n % capacity. The operating system allocates a row's memory at the first write.
        self.rows = np.empty((capacity, step_bytes), np.uint8)
        self._lengths: dict[ExperienceLogId, int] = {}
        self._indices: dict[ExperienceLogId, _Index] = {}
        self._pruned_at = 0

    def length(self, log: ExperienceLogId) -> int:
        """Returns the length of the experience log ``log``: the offset after its last transition ever stored here."""
        return self._lengths.get(log, 0)

    def lengths(self) -> dict[ExperienceLogId, int]:
        with self.lock:
            return dict(self._lengths)

    def add(self, chunk: TransitionChunk) -> range:
        """Stores the transitions of ``chunk`` that extend its experience log, and returns their serial numbers."""
        steps = np.frombuffer(chunk.data, np.uint8).reshape(-1, self.step_bytes)
        stop = chunk.first + len(steps)
        with self.lock:
            length = self.length(chunk.log)
            if not length < stop <= STEPS_MAX:
                return range(0)
            first = max(length, chunk.first, stop - self.capacity)
            serials = range(self.count, self.count + stop - first)
            self.rows[np.arange(serials.start, serials.stop) % self.capacity] = steps[first - chunk.first :]
            index = self._indices.setdefault(chunk.log, _Index())
            index.positions.extend(range(first, stop))
            index.serials.extend(serials)
            self.count = serials.stop
            self.total += stop - length
            self._lengths[chunk.log] = stop
            if self.count - self._pruned_at > self.capacity // 8:
                self._prune()
            return serials

    def read(self, log: ExperienceLogId, first: int, bytes_max: int) -> tuple[TransitionChunk, NDArray[np.int64]]:
        """Returns a copy of consecutive transitions of the experience log ``log``, and their serial numbers.

        The chunk begins at the first stored transition whose offset is at least ``first``. Its size is at most
        ``bytes_max``, unless a single transition is larger. If no such transition is stored, the chunk is empty and
        begins at the log's end.
        """
        with self.lock:
            index = self._indices.get(log, _Index())
            positions = index.positions
            start = max(bisect_left(positions, first), bisect_left(index.serials, self.count - self.capacity))
            stop = min(len(positions), start + max(1, bytes_max // self.step_bytes))
            first = positions[start] if start < stop else max(first, self.length(log))
            # Stop at the first gap in the log: there, the difference between an offset and its index grows.
            count = bisect_right(range(start, stop), first - start, key=lambda place: positions[place] - place)
            serials = np.array(index.serials[start : start + count], np.int64)
            return TransitionChunk(log, first, self.rows[serials % self.capacity].tobytes()), serials

    def _prune(self) -> None:
        self._pruned_at = self.count
        for index in self._indices.values():
            dropped = bisect_left(index.serials, self.count - self.capacity)
            del index.positions[:dropped], index.serials[:dropped]
