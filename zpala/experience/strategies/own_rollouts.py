"""The strategy of GALA and PALA: each node learns from its own rollouts, and the nodes only average their models.

The average of N models makes shorter steps than each of them, so ``node/loop/node_count_scaling.py`` raises the
learning rate.
"""

from typing import Protocol

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.pending_steps import Batch
from zpala.experience.strategies.strategy import TURN_S, BatchRoundSettings, EnvironmentStepper, GossipLink, Strategy
from zpala.gossip.messages import ExperienceLogId


class LearningRateScaling(Protocol):
    """Adapts the learning rate to the number of nodes; see ``node/loop/node_count_scaling.py``."""

    def begin(self, link: GossipLink) -> float:
        """Returns the learning rate's multiplier. It is called after gossip averaging, and before local learning."""

    def begin_learning(self, link: GossipLink) -> None:
        """Is called between collecting a rollout and learning from it, and may change the model."""

    def restart(self) -> None:
        """Forgets all that belongs to the model which a peer's has replaced."""


class OwnRollouts(Strategy):
    """The strategy in which a node learns from only its own rollouts, whenever it has a whole one.

    With ``averages_each_step``, the node also averages parameters with its peers after every optimiser step. That is
    for algorithms with a replay buffer, which make many optimiser steps per rollout.
    """

    NAME = "own rollouts"

    def __init__(
        self,
        settings: BatchRoundSettings,
        log: ExperienceLogId,
        progress: ProgressCounters,
        scaling: LearningRateScaling,
        *,
        averages_each_step: bool = False,
    ) -> None:
        super().__init__(settings, log, settings.slots, progress)
        self._scaling = scaling
        self._averages_each_step = averages_each_step
        if averages_each_step:  # Waiting for whole segments would delay the optimiser steps.
            self._cut_segments(settings.num_steps if settings.stores_frames else 1, shortest=0)

    def begin_round(self, link: GossipLink) -> float:
        return self._scaling.begin(link)

    def advance(self, sampler: EnvironmentStepper, link: GossipLink) -> bool:
        if self.is_full:
            return True
        sampler.start_steps()
        has_learned = sampler.learn(min(self.steps.waiting.total(), self.needed), sampler.time_left)
        sampler.finish_steps(0.0 if has_learned else TURN_S)
        return False

    def begin_learning(self, link: GossipLink) -> None:
        self._scaling.begin_learning(link)

    def stepped(self, link: GossipLink) -> None:
        if self._averages_each_step:
            link.average()

    def commit(self, batch: Batch | int, link: GossipLink, learning_s: float) -> None:
        super().commit(batch, link, learning_s)
        link.updated(0)

    def state_loaded(self) -> None:
        self._scaling.restart()

    def run_slots(self, hosts: int) -> int:
        return hosts * self._slots
