"""The one place in a node's memory that has the steps of all logs of experience.

The proxy adds the steps of peers, and passes any on. The learner adds its own and those from the disk, and its replay
buffer samples from here. The bytes of a step mean nothing in this module.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from zpala.gossip.events import Chunk
from zpala.gossip.messages import STEPS_MAX, LogId

INDEX_BYTES = 20  # A step has two entries in its log's index, and dropped ones stay there for a while.


@dataclass(slots=True)
class _Index:
    """The position in the log and the serial number of each held step of one log, both ascending."""

    positions: array[int] = field(default_factory=lambda: array("q"))
    serials: array[int] = field(default_factory=lambda: array("q"))


class StepStore:
    """Holds the last ``capacity`` steps that have arrived, each of ``step_bytes`` bytes.

    Steps get *serial numbers* in the order of their arrival. Two threads need a reentrant ``lock``.
    """

    def __init__(self, step_bytes: int, capacity: int, lock: AbstractContextManager[object] | None = None) -> None:
        self.step_bytes = step_bytes
        self.capacity = capacity
        self.lock = lock or nullcontext()
        self.count = 0  # the serial number of the next step
        self.total = 0  # the sum of the lengths of all logs
        # Step n is in row n % capacity. The system gives memory only to the rows that are written.
        self.rows = np.empty((capacity, step_bytes), np.uint8)
        self._lengths: dict[LogId, int] = {}
        self._indices: dict[LogId, _Index] = {}
        self._pruned_at = 0

    def length(self, log: LogId) -> int:
        """Returns the position after the last step of ``log`` that has ever been held."""
        return self._lengths.get(log, 0)

    def lengths(self) -> dict[LogId, int]:
        with self.lock:
            return dict(self._lengths)

    def add(self, chunk: Chunk) -> range:
        """Holds the steps of ``chunk`` that lengthen its log, and returns their serial numbers."""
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

    def read(self, log: LogId, first: int, bytes_max: int) -> tuple[Chunk, NDArray[np.int64]]:
        """Copies consecutive steps, from the first held one at or after ``first``, with their serial numbers.

        The piece has at most ``bytes_max`` bytes, or one step. Without such a step, it is empty and at the log's end.
        """
        with self.lock:
            index = self._indices.get(log, _Index())
            positions = index.positions
            start = max(bisect_left(positions, first), bisect_left(index.serials, self.count - self.capacity))
            stop = min(len(positions), start + max(1, bytes_max // self.step_bytes))
            first = positions[start] if start < stop else max(first, self.length(log))
            # The difference between a position and its place in the index grows at each gap in the log.
            count = bisect_right(range(start, stop), first - start, key=lambda place: positions[place] - place)
            serials = np.array(index.serials[start : start + count], np.int64)
            return Chunk(log, first, self.rows[serials % self.capacity].tobytes()), serials

    def _prune(self) -> None:
        self._pruned_at = self.count
        for index in self._indices.values():
            dropped = bisect_left(index.serials, self.count - self.capacity)
            del index.positions[:dropped], index.serials[:dropped]
