"""Keeps the steps that a model has yet to learn from.

A step is *new* until an update has used it, and the *marks* say which steps are not. They belong to the model: a
checkpoint has them, and so has the state that a peer copies.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from pydantic import BaseModel

from zpala.gossip.messages import Count, LogId

ALL_SLOTS = -1

Stream = tuple[LogId, int]  # a log and a column, which is one environment or agent
# For each log, the position of the first new step: of ``ALL_SLOTS``, and of those that are further.
Positions = list[tuple[LogId, dict[int, Count]]]


class LoggedStep(NamedTuple):
    """A step: its position in its log, the version of the policy that chose it, and its record."""

    position: int
    version: int
    record: bytes


Batch = dict[Stream, list[LoggedStep]]


class ConsumerOffsets(BaseModel):
    """Says which steps a model has learned from, or has left out as too old."""

    learned: Count = 0  # the number of env_steps that it has learned from
    logs: Positions = []


class PendingSteps:
    """Sorts the new steps of all logs into ``streams``. It passes the others to ``on_used``."""

    def __init__(self, on_used: Callable[[Stream, list[LoggedStep]], None]) -> None:
        self.streams: Batch = {}
        self.lengths: Counter[LogId] = Counter()
        self.waiting: Counter[LogId] = Counter()  # the number of new steps in each log
        self._offsets: dict[LogId, dict[int, int]] = {}
        self._on_used = on_used

    def add(self, log: LogId, length: int, steps: Iterable[tuple[int, LoggedStep]]) -> None:
        """Takes further ``steps`` of ``log`` with their columns, after which it has this ``length``."""
        for slot, step in steps:
            if step.position >= self.first_pending(log, slot):
                self.streams.setdefault((log, slot), []).append(step)
                self.waiting[log] += 1
            else:
                self._on_used((log, slot), [step])
        self.lengths[log] = length

    def first_pending(self, log: LogId, slot: int = ALL_SLOTS) -> int:
        """Returns the position before which no step of ``slot`` is new."""
        positions = self._offsets.get(log, {})
        return max(positions.get(ALL_SLOTS, 0), positions.get(slot, 0))

    def consume(self, stream: Stream, position: int) -> None:
        """Makes the steps of ``stream`` before ``position`` no longer new."""
        log, slot = stream
        steps = self.streams.get(stream, [])
        if count := bisect_left(steps, (position,)):
            self._on_used(stream, steps[:count])
            del steps[:count]
            self.waiting -= Counter({log: count})  # This also removes the logs without new steps.
        if not steps:
            self.streams.pop(stream, None)
        self._offsets.setdefault(log, {})[slot] = max(position, self.first_pending(log, slot))

    def consume_batch(self, batch: Batch) -> None:
        for stream, steps in batch.items():
            self.consume(stream, steps[-1].position + 1)
        self._offsets = dict(self.positions())

    def consume_log(self, log: LogId, length: int) -> None:
        """Notes that ``log`` has this ``length``, and that none of its steps is new."""
        for stream in [stream for stream in self.streams if stream[0] == log]:
            self.consume(stream, length)
        self.lengths[log] = length
        self._offsets[log] = {ALL_SLOTS: length}

    def load_offsets(self, positions: Positions, own: LogId) -> None:
        """Takes the marks of another model. Steps that this process has used don't become new again."""
        own_first = self.first_pending(own)
        self._offsets = {log: dict(slots) for log, slots in positions}
        # No model has learned from steps that this node has yet to make.
        own_offsets = self._offsets.pop(own, {})
        for slot, position in (*own_offsets.items(), (ALL_SLOTS, own_first)):
            self.consume((own, slot), min(position, self.lengths[own]))
        for stream in list(self.streams):
            self.consume(stream, self.first_pending(*stream))

    def positions(self) -> Positions:
        """Returns the marks in their shortest form."""
        firsts = dict(self.lengths)
        for (log, _), steps in self.streams.items():
            firsts[log] = min(firsts[log], steps[0].position)
        logs = []
        for log, positions in self._offsets.items():
            first = max(self.first_pending(log), firsts.get(log, 0) if positions.keys() - {ALL_SLOTS} else 0)
            further = {slot: position for slot, position in positions.items() if position > first}
            logs.append((log, {ALL_SLOTS: first, **further}))
        return logs
