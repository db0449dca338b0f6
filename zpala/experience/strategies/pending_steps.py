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

ALL_COLUMNS = -1

Stream = tuple[LogId, int]  # a log and a column, which is one environment or agent
# For each log, the position of the first new step: of ``ALL_COLUMNS``, and of those that are further.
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
        self._marks: dict[LogId, dict[int, int]] = {}
        self._on_used = on_used

    def add(self, log: LogId, length: int, steps: Iterable[tuple[int, LoggedStep]]) -> None:
        """Takes further ``steps`` of ``log`` with their columns, after which it has this ``length``."""
        for column, step in steps:
            if step.position >= self.first_new(log, column):
                self.streams.setdefault((log, column), []).append(step)
                self.waiting[log] += 1
            else:
                self._on_used((log, column), [step])
        self.lengths[log] = length

    def first_new(self, log: LogId, column: int = ALL_COLUMNS) -> int:
        """Returns the position before which no step of ``column`` is new."""
        positions = self._marks.get(log, {})
        return max(positions.get(ALL_COLUMNS, 0), positions.get(column, 0))

    def mark(self, stream: Stream, position: int) -> None:
        """Makes the steps of ``stream`` before ``position`` no longer new."""
        log, column = stream
        steps = self.streams.get(stream, [])
        if count := bisect_left(steps, (position,)):
            self._on_used(stream, steps[:count])
            del steps[:count]
            self.waiting -= Counter({log: count})  # This also removes the logs without new steps.
        if not steps:
            self.streams.pop(stream, None)
        self._marks.setdefault(log, {})[column] = max(position, self.first_new(log, column))

    def mark_batch(self, batch: Batch) -> None:
        for stream, steps in batch.items():
            self.mark(stream, steps[-1].position + 1)
        self._marks = dict(self.positions())

    def mark_log(self, log: LogId, length: int) -> None:
        """Notes that ``log`` has this ``length``, and that none of its steps is new."""
        for stream in [stream for stream in self.streams if stream[0] == log]:
            self.mark(stream, length)
        self.lengths[log] = length
        self._marks[log] = {ALL_COLUMNS: length}

    def adopt(self, positions: Positions, own: LogId) -> None:
        """Takes the marks of another model. Steps that this process has used don't become new again."""
        own_first = self.first_new(own)
        self._marks = {log: dict(columns) for log, columns in positions}
        # No model has learned from steps that this node has yet to make.
        own_marks = self._marks.pop(own, {})
        for column, position in (*own_marks.items(), (ALL_COLUMNS, own_first)):
            self.mark((own, column), min(position, self.lengths[own]))
        for stream in list(self.streams):
            self.mark(stream, self.first_new(*stream))

    def positions(self) -> Positions:
        """Returns the marks in their shortest form."""
        firsts = dict(self.lengths)
        for (log, _), steps in self.streams.items():
            firsts[log] = min(firsts[log], steps[0].position)
        logs = []
        for log, positions in self._marks.items():
            first = max(self.first_new(log), firsts.get(log, 0) if positions.keys() - {ALL_COLUMNS} else 0)
            further = {column: position for column, position in positions.items() if position > first}
            logs.append((log, {ALL_COLUMNS: first, **further}))
        return logs
