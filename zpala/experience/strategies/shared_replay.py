"""The shared-replay strategy, for SAC and DQN: every node's replay buffer has the transitions of all nodes.

Every node makes as many optimiser steps as a single machine would make for all these transitions. Neither the age of a
transition nor its round matters, so a round waits for no peer. A round only counts the env_steps whose optimiser steps
are due. These optimiser steps run while the environments step.

A replay buffer of large images is filled from batches, not from the log. A node that loads a peer's model *skips* the
transitions which that model has consumed: they enter none of its batches. So ``take_skipped`` passes them to the buffer
separately. Otherwise a slow node would lack the data to replace a peer that dies.
"""

import math
from collections.abc import Callable

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.pending_steps import Batch, EncodedTransition, Stream, UnconsumedSteps
from zpala.experience.strategies.sharing import SharingStrategy
from zpala.experience.strategies.strategy import BatchRoundSettings, EnvironmentStepper, GossipLink
from zpala.gossip.messages import ExperienceLogId


class SharedReplay(SharingStrategy):
    """Makes optimiser steps at the update-to-data ratio as soon as transitions arrive from any node."""

    NAME = "a shared replay buffer"

    def __init__(
        self,
        settings: BatchRoundSettings,
        log: ExperienceLogId,
        slots: int,
        progress: ProgressCounters,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(settings, log, slots, progress, clock)
        self._paid_steps = 0  # the env_steps of this round whose optimiser steps have been made
        self._skipped: Batch = {}
        # These consumer offsets track the transitions that batches have already put into the replay buffer.
        self._buffered = UnconsumedSteps(lambda stream, steps: None)

    def join(self, link: GossipLink) -> None:
        # The transitions before these offsets may already be in a replay buffer from a checkpoint.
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

    def first_needed(self, log: ExperienceLogId, slots: int) -> int:
        return self._buffered.first_pending(log) if self.settings.keeps_skipped else super().first_needed(log, slots)

    def take_skipped(self) -> Batch:
        skipped = dict(sorted(self._skipped.items()))
        self._skipped = {}
        return skipped

    def _keep_for_reuse(self, stream: Stream, steps: list[EncodedTransition]) -> None:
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

    def _learn_meanwhile(self, sampler: EnvironmentStepper, spare_s: float) -> float:
        """Makes an optimiser step if one is due, and more for up to ``spare_s`` seconds while all environments step.

        It returns the seconds that the caller may still wait for the environments.
        """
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
