"""A shared replay buffer, for SAC and DQN: every node has the steps of all, and makes one machine's optimiser steps.

The age of a step doesn't matter, nor the round that it falls into. So a round waits for no peer. It only counts the
env_steps whose optimiser steps are owed, and these are made while the simulators step.

A replay buffer of large images is filled from batches. A node that copies a model *skips* the steps that this model
has learned from, so they go to the buffer separately. Otherwise a slow node couldn't replace a peer that dies.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from zpala.experience.progress import Progress
from zpala.experience.strategies.pending_steps import Batch, LoggedStep, PendingSteps, Stream
from zpala.experience.strategies.sharing import SharingStrategy
from zpala.experience.strategies.strategy import GossipLink, RoundSettings, Sampler
from zpala.gossip.messages import LogId


class SharedReplay(SharingStrategy):
    """Makes the optimiser steps of each env_step as soon as that has arrived."""

    NAME = "a shared replay buffer"

    def __init__(
        self, settings: RoundSettings, log: LogId, slots: int, progress: Progress, clock: Callable[[], float]
    ) -> None:
        super().__init__(settings, log, slots, progress, clock)
        self._paid_steps = 0  # the env_steps of this round whose optimiser steps have been made
        self._skipped: Batch = {}
        # Its marks tell how far batches have filled the buffer.
        self._buffered = PendingSteps(lambda stream, steps: None)

    def join(self, link: GossipLink) -> None:
        # A checkpoint's buffer may have the earlier steps.
        self._buffered.load_offsets(self.steps.positions(), self.log)
        super().join(link)

    def begin_round(self, link: GossipLink) -> float:
        self._paid_steps = 0
        return super().begin_round(link)

    def commit(self, batch: Batch | int, link: GossipLink, learning_s: float) -> None:
        if self.settings.keeps_skipped and not isinstance(batch, int):
            for stream, steps in batch.items():
                self._buffered.consume(stream, steps[-1].position + 1)
        super().commit(batch, link, learning_s)

    def first_needed(self, log: LogId, slots: int) -> int:
        return self._buffered.first_pending(log) if self.settings.keeps_skipped else super().first_needed(log, slots)

    def take_skipped(self) -> Batch:
        skipped = dict(sorted(self._skipped.items()))
        self._skipped = {}
        return skipped

    def _keep_for_reuse(self, stream: Stream, steps: list[LoggedStep]) -> None:
        if self.settings.keeps_skipped:
            first = self._buffered.first_pending(*stream)
            if skipped := [step for step in steps if step.position >= first]:
                self._skipped.setdefault(stream, []).extend(skipped)

    def _resize(self) -> None:
        self.size = self._span()
        expected = max(1, self.size // self.run_slots())
        self._cut_segments(expected if self.settings.stores_frames else 1, shortest=0)

    def _count_ready(self) -> int:
        return super()._count_ready() if self.settings.stores_frames else self.steps.waiting.total()

    def _owes_learning(self) -> bool:
        return self._paid_steps < self.needed

    def _learn_meanwhile(self, sampler: Sampler, spare_s: float) -> float:
        """Makes one optimiser step that is due in any case. Further ones delay no simulator."""
        began = self._clock()

        def time_left() -> float:
            return sampler.time_left() if self._clock() < began + spare_s else 0.0

        owed = min(self.ready(), self.needed)
        has_stepped = False
        while self._paid_steps < owed and (not has_stepped or time_left() > 0.0):
            self._paid_steps += 1
            has_stepped |= sampler.learn(self._paid_steps, lambda: -math.inf)
        self._spend(self._clock() - began)
        if self._paid_steps < owed:
            return 0.0
        if self.ready() <= self.needed:
            sampler.learn(self._paid_steps, time_left)
        return 0.0 if self.is_full else max(0.0, began + spare_s - self._clock())
