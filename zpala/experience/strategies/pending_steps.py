"""Keeps the transitions that a model has yet to learn from.

A transition is *pending* until an update has consumed it. The *consumer offsets* say how far each log is consumed. They
belong to the model, so they are part of checkpoints and of state transfers to peers.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from pydantic import BaseModel

from zpala.gossip.messages import Count, ExperienceLogId

ALL_SLOTS = -1

Stream = tuple[ExperienceLogId, int]  # a log and a slot, which is one environment, or one agent of one
# The consumer offsets of each log: a common offset under the key ``ALL_SLOTS``, and the offset of each slot that is
# ahead of the common one. An offset is the position before which no transition is pending.
Positions = list[tuple[ExperienceLogId, dict[int, Count]]]


class EncodedTransition(NamedTuple):
    """A transition's position in its experience log, the version of the policy that acted, and its encoded bytes."""

    position: int
    version: int
    record: bytes


Batch = dict[Stream, list[EncodedTransition]]


class ConsumerOffsets(BaseModel):
    """Says which transitions a model has learned from, or has dropped as stale."""

    learned: Count = 0  # the number of env_steps that the model has learned from
    logs: Positions = []


class UnconsumedSteps:
    """Queues the transitions that no update has consumed yet, and passes each to ``on_used`` once it is consumed.

    ``streams`` has one queue for each experience log and slot. A slot is an environment, or one agent in one.
    """

    def __init__(self, on_used: Callable[[Stream, list[EncodedTransition]], None]) -> None:
        self.streams: Batch = {}
        self.lengths: Counter[ExperienceLogId] = Counter()
        self.waiting: Counter[ExperienceLogId] = Counter()  # the number of pending transitions in each log
        self._offsets: dict[ExperienceLogId, dict[int, int]] = {}
        self._on_used = on_used

    def add(self, log: ExperienceLogId, length: int, steps: Iterable[tuple[int, EncodedTransition]]) -> None:
        """Queues ``steps`` for learning, and records that the experience ``log`` has been read up to ``length``.

        ``steps`` are (slot, transition) pairs. A slot is the index of an environment, or of one agent in one.
        Transitions that the model has already learned from go straight to the callback ``on_used``.
        """
        for slot, step in steps:
            if step.position >= self.first_pending(log, slot):
                self.streams.setdefault((log, slot), []).append(step)
                self.waiting[log] += 1
            else:
                self._on_used((log, slot), [step])
        self.lengths[log] = length

    def first_pending(self, log: ExperienceLogId, slot: int = ALL_SLOTS) -> int:
        """Returns the position in ``log`` before which ``slot`` (an environment or agent) has nothing pending."""
        positions = self._offsets.get(log, {})
        return max(positions.get(ALL_SLOTS, 0), positions.get(slot, 0))

    def consume(self, stream: Stream, position: int) -> None:
        """Dequeues the transitions of ``stream`` before ``position`` in its log, and marks them as consumed."""
        log, slot = stream
        steps = self.streams.get(stream, [])
        if count := bisect_left(steps, (position,)):
            self._on_used(stream, steps[:count])
            del steps[:count]
            self.waiting -= Counter({log: count})  # This also removes the logs whose count is 0.
        if not steps:
            self.streams.pop(stream, None)
        self._offsets.setdefault(log, {})[slot] = max(position, self.first_pending(log, slot))

    def consume_batch(self, batch: Batch) -> None:
        for stream, steps in batch.items():
            self.consume(stream, steps[-1].position + 1)
        self._offsets = dict(self.positions())

    def consume_log(self, log: ExperienceLogId, length: int) -> None:
        """Records that the experience ``log`` has ``length`` transitions, and marks all of them as consumed."""
        for stream in [stream for stream in self.streams if stream[0] == log]:
            self.consume(stream, length)
        self.lengths[log] = length
        self._offsets[log] = {ALL_SLOTS: length}

    def load_offsets(self, positions: Positions, own: ExperienceLogId) -> None:
        """Loads the consumer offsets of another model, which say how far it has consumed each experience log.

        ``own`` is the experience log that this process writes. That log's offsets never move back.
        """
        own_first = self.first_pending(own)
        self._offsets = {log: dict(slots) for log, slots in positions}
        # The loaded offsets are clamped, because no model can have consumed transitions that don't exist yet.
        own_offsets = self._offsets.pop(own, {})
        for slot, position in (*own_offsets.items(), (ALL_SLOTS, own_first)):
            self.consume((own, slot), min(position, self.lengths[own]))
        for stream in list(self.streams):
            self.consume(stream, self.first_pending(*stream))

    def positions(self) -> Positions:
        """Returns how far learning has consumed each experience log, and the offsets of the slots that are ahead."""
        firsts = dict(self.lengths)
        for (log, _), steps in self.streams.items():
            firsts[log] = min(firsts[log], steps[0].position)
        logs = []
        for log, positions in self._offsets.items():
            first = max(self.first_pending(log), firsts.get(log, 0) if positions.keys() - {ALL_SLOTS} else 0)
            further = {slot: position for slot, position in positions.items() if position > first}
            logs.append((log, {ALL_SLOTS: first, **further}))
        return logs
