"""n-step Q-learning (Mnih et al. 2016, arXiv 1602.01783, section 4.3 and algorithm S2), synchronous: on-line, no replay.

One rollout is one optimiser step. The target of an action's value is the sum of discounted rewards to the end of the rollout plus the value
of the best action after it. There is no correction for random actions within the rollout.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import torch
from pydantic import Field, model_validator
from torch import Tensor

from zpala.rl.learning.algorithm import Fixed, Statistics
from zpala.rl.learning.hyperparameters import OptimizerName, Schedule
from zpala.rl.learning.optimizers import backward_and_clip
from zpala.rl.learning.q_learning import QLearning, QLearningSettings, q_loss
from zpala.rl.learning.returns import Batch, discounts, n_step_returns, truncated_values
from zpala.rl.rollout import Rollout


class NStepQSettings(QLearningSettings):
    """Defaults: exploration of Mnih et al. 2016, section 5.1; optimiser and rollout of ``A2CSettings``."""

    name: str = "nstep_q"
    num_steps: int = 5
    optimizer: OptimizerName = "rmsprop"
    lr: Schedule = (7e-4, 0.0)
    epsilon: Schedule = (1.0, 0.1, 0.1)
    final_epsilons: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field(
        (*[0.1] * 4, *[0.01] * 3, *[0.5] * 3),
        description="Final values of epsilon, each for an equal share of the environments; []: all have that of epsilon, "
        "which is the default if you set epsilon.",
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )

    @model_validator(mode="before")
    @classmethod
    def _keep_the_end_of_epsilon(cls, values: dict[str, object]) -> dict[str, object]:
        """The default of ``final_epsilons`` must not replace the end of an ``epsilon`` that the user has set."""
        return {"final_epsilons": (), **values} if "epsilon" in values else values


class NStepQ(QLearning):
    """One optimiser step per rollout. Averaged: all parameters. Local: the target network, the optimiser's state, the random stream."""

    ONE_STEP = True
    Settings = NStepQSettings
    settings: NStepQSettings

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """One optimiser step from the whole rollout.

        Statistics: ``td_loss`` is the mean loss and ``mean_q`` the mean value of the actions taken, over the valid steps; ``epsilon`` the
        mean over the environments; ``grad_norm`` the L2 norm before clipping.
        """
        epsilon = self.exploration.mean_epsilon
        if not rollout.valid.any():
            return Statistics(True, {"epsilon": epsilon})
        found = self.executor.learn(
            self._learn, self._batch(rollout), {"observations": self._seen(rollout)}
        ).tolist()
        finite = self._step(found, learning_rate)
        td_loss, grad_norm, mean_q = found
        return Statistics(
            finite,
            {"td_loss": td_loss, "mean_q": mean_q, "epsilon": epsilon, "grad_norm": grad_norm},
        )

    def _final_epsilons(self, settings: NStepQSettings) -> Sequence[float]:
        return settings.final_epsilons or super()._final_epsilons(settings)

    def _batch(self, rollout: Rollout) -> Batch:
        columns = (
            rollout.actions,
            rollout.rewards,
            rollout.terminated,
            rollout.truncated,
            rollout.valid,
        )
        if rollout.truncated.any():
            return Batch(
                *columns,
                *truncated_values(
                    rollout, self.device, lambda observations, _: self._best_values(observations)
                ),
            )
        return Batch(
            *columns, None, self.executor.run(self._bootstrap, (rollout.observations[-1],), {})
        )

    def _bootstrap(self, inputs: tuple[Tensor], fixed: Fixed) -> Tensor:
        return self._best_values(inputs[0])

    def _learn(self, batch: Batch, fixed: Fixed) -> Tensor:
        """The gradient, and the result of ``backward_and_clip`` with the mean value of the actions taken."""
        actions, valid = batch.actions.flatten(), batch.valid.flatten()
        weights = valid.float()
        weights = weights / weights.sum().clamp_(min=1.0)
        discount = discounts(batch.terminated, batch.truncated, self.settings.gamma)
        returns = n_step_returns(
            batch.rewards, discount, batch.final_values, batch.bootstrap_values
        ).flatten()
        with self._learning():
            values = self.network(fixed["observations"].flatten(0, 1))
        chosen = values.gather(-1, actions.where(valid, 0).unsqueeze(-1)).squeeze(-1)
        loss = q_loss(chosen, returns, weights, self.settings.loss)
        return backward_and_clip(
            self.flat, loss, self.settings.max_grad_norm, (torch.dot(chosen, weights),)
        )
