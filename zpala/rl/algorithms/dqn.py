"""Deep Q-learning from replay (Mnih et al. 2015, doi 10.1038/nature14236), double (van Hasselt et al. 2016, arXiv 1509.06461) by
default, and with prioritised replay (Schaul et al. 2016, arXiv 1511.05952) and returns of several steps (Hessel et al. 2018, arXiv
1710.02298) if wanted.

The replay buffer stores every rollout. Each optimiser step learns from a new sample of its transitions; ``OffPolicy`` decides when.
"""

from __future__ import annotations

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Fixed, Statistics
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import backward_and_clip
from zpala.rl.learning.q_learning import QLearning, QLearningSettings, q_loss
from zpala.rl.learning.replay_buffer import Replay, Transitions
from zpala.rl.rollout import Rollout

# Schaul et al. 2016, table 3, for priorities in proportion to the error. The exponent of the weights rises to 1 over the run.
PRIORITY_EXPONENT = 0.6
PRIORITY_BETA = 0.4


class DQNSettings(QLearningSettings, ReplaySettings):
    """Defaults: learning rate and clipping of stable-baselines3's DQN."""

    name: str = "dqn"
    num_steps: int = 4
    lr: Schedule = 1e-4
    max_grad_norm: float = 10.0
    n_steps: int = Field(
        1,
        ge=1,
        description="Steps of the n-step target; fewer at the end of an episode and at the newest step.",
    )
    prioritized: bool = Field(
        False,
        description="Prioritised replay: sample transitions by their error, with importance weights.",
    )


class DQN(OffPolicy, QLearning):
    """Several optimiser steps per rollout. Averaged: all parameters. Local: target network, replay, optimiser's state, random streams.

    ``td_loss`` is weighted, ``grad_norm`` is before clipping, ``mean_q`` of the actions taken, ``epsilon`` that of the rollout.
    """

    NUMBERS = ("td_loss", "grad_norm", "mean_q")
    Settings = DQNSettings
    settings: DQNSettings

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        found = super().update(rollout, learning_rate, progress)
        return Statistics(found.finite, {**found.named, "epsilon": self.exploration.mean_epsilon})

    def _learn(
        self, replay: Replay, learning_rate: float, progress: float
    ) -> tuple[bool, list[float]]:
        settings = self.settings
        beta = PRIORITY_BETA + (1.0 - PRIORITY_BETA) * min(progress, 1.0)
        batch = self._drawn(replay, beta=beta, n_steps=settings.n_steps)
        weighted = batch._replace(weights=batch.weights / len(batch.weights))
        found, errors = self.executor.learn(self._descent, weighted, {})
        numbers: list[float] = found.tolist()
        finite = self._step(numbers, learning_rate)
        if finite and settings.prioritized:
            replay.update_priorities(batch.indices, errors)
        return finite, numbers

    def _descent(self, batch: Transitions, fixed: Fixed) -> tuple[Tensor, Tensor]:
        """The gradient, the result of ``backward_and_clip`` with the mean value of the actions taken, and the errors f32[B]."""
        targets = torch.addcmul(
            batch.rewards,
            batch.discounts * ~batch.terminated,
            self._best_values(batch.next_observations),
        )
        values = self.network(batch.observations)
        chosen = values.gather(-1, batch.actions.unsqueeze(-1)).squeeze(-1)
        loss = q_loss(chosen, targets, batch.weights, self.settings.loss)
        return backward_and_clip(
            self.flat, loss, self.settings.max_grad_norm, (chosen.mean(),)
        ), targets - chosen.detach()

    @staticmethod
    def _priority_alpha(settings: DQNSettings) -> float:
        return PRIORITY_EXPONENT if settings.prioritized else 0.0
