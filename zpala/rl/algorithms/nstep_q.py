"""Synchronous n-step Q-learning, which learns from each rollout once and has no replay buffer.

One update:

1. Collect a short rollout with epsilon-greedy actions.
2. Compute the target of each step: the discounted rewards up to the end of the rollout, plus the
target network's value of the best action after it. Random actions within the rollout are not
corrected for.
3. Make one optimiser step on the Huber or squared loss between Q(s, a) and the targets.
4. Every ``target_update_steps`` optimiser steps, copy the network to the target network.

The source is Mnih et al. 2016 (arXiv 1602.01783, section 4.3 and algorithm S2).
"""

from dataclasses import replace
from typing import Annotated

import torch
from pydantic import Field, model_validator
from torch import Tensor

from zpala.rl.learning.algorithm import Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import OptimizerName, ScalingRule, Schedule
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.q_learning import QLearning, QLearningSettings, q_loss
from zpala.rl.learning.returns import ReturnInputs, ValueInputs, batch_of, discounts, mean_weights, n_step_returns
from zpala.rl.rollout import Rollout


class NStepQSettings(QLearningSettings):
    """Settings of n-step Q-learning.

    The default exploration is from Mnih et al. 2016, section 5.1. The default optimiser and rollout
    length are the same as for A2C.
    """

    name: str = "nstep_q"
    num_steps: int = 5
    optimizer: OptimizerName = "rmsprop"
    lr: Schedule = (7e-4, 0.0)
    epsilon: Schedule = (1.0, 0.1, 0.1)
    final_epsilons: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field(
        (*[0.1] * 4, *[0.01] * 3, *[0.5] * 3),
        description="Final values of epsilon, each for an equal share of the environments; "
        "[]: all have that of epsilon, which is the default if you set epsilon.",
    )
    scale_with_nodes: ScalingRule = True

    @model_validator(mode="before")
    @classmethod
    def _keep_the_end_of_epsilon(cls, values: dict[str, object]) -> dict[str, object]:
        """Drops the default ``final_epsilons`` if the user sets ``epsilon``, whose final value they would override."""
        return {"final_epsilons": (), **values} if "epsilon" in values else values


class NStepQ(QLearning):
    """n-step Q-learning, which makes one optimiser step per rollout.

    Nodes average all parameters. Each node keeps its own target network, optimiser state and random
    generator.

    Among the statistics, ``mean_q`` is the mean value of the actions taken, and ``epsilon`` is the
    mean over the environments.

    Example:
        ```python
        class MyQLearning(zpala.NStepQ):
            class Settings(zpala.NStepQSettings):
                num_steps: int = 20
        ```
    """

    CAPABILITIES = replace(QLearning.CAPABILITIES, one_step=True)
    Settings = NStepQSettings
    settings: NStepQSettings

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step from the whole rollout, unless it has no valid step."""
        epsilon = self.exploration.mean_epsilon
        if not rollout.valid.any():
            return Statistics(True, {"epsilon": epsilon})
        batch = batch_of(rollout, self, self._bootstrap)
        fixed = {"observations": self._rollout_observations(rollout)}
        results = self.executor.learn(self._gradient, batch, fixed).tolist()
        finite = apply_step(results, self.flat, self.optimizer, learning_rate)
        td_loss, grad_norm, mean_q = results
        return Statistics(finite, {"td_loss": td_loss, "mean_q": mean_q, "epsilon": epsilon, "grad_norm": grad_norm})

    def _bootstrap(self, inputs: ValueInputs, fixed: Fixed) -> Tensor:
        observations, _ = inputs
        return self._best_values(observations)

    def _gradient(self, batch: ReturnInputs, fixed: Fixed) -> Tensor:
        """Backpropagates the TD loss into ``flat.gradients``, and returns loss, gradient norm and mean Q-value.

        ``fixed`` has the rollout's observations, on the device.
        """
        valid = batch.valid.flatten()
        weights = mean_weights(valid)
        discount = discounts(batch.terminated, batch.truncated, self.settings.gamma)
        targets = n_step_returns(batch.rewards, discount, batch.final_values, batch.bootstrap_values).flatten()

        with self._learning():
            all_q_values = self.network(fixed["observations"].flatten(0, 1))
        actions = batch.actions.flatten().where(valid, 0)
        q_values = all_q_values.gather(-1, actions.unsqueeze(-1)).squeeze(-1)
        loss = q_loss(q_values, targets, weights, self.settings.loss)
        mean_q = torch.dot(q_values, weights)
        return backward_and_clip(self.flat, loss, self.max_grad_norm, (mean_q,))
