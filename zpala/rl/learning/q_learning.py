"""The settings, the action selection and the loss that DQN and n-step Q-learning share."""

from typing import Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, Capabilities, Context
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.exploration import EpsilonGreedy, epsilon_greedy_actions, evaluation_actions
from zpala.rl.learning.hyperparameters import AlgorithmSettings, Schedule, Weight, schedule_points
from zpala.rl.models.networks import ActionValues
from zpala.rl.rollout import Rollout

LossName = Literal["huber", "squared"]


class QLearningSettings(AlgorithmSettings):
    """Settings that DQN and n-step Q-learning share."""

    epsilon: Weight = Field(
        (1.0, 0.05, 0.1),
        description="Probability of a random action: a constant number, "
        "or [start, end, fraction of the run over which it changes].",
    )
    double: bool = Field(
        True,
        description="Double Q-learning: the online network selects the next action, the target network evaluates it.",
    )
    loss: LossName = Field(
        "huber", description="Loss of an error d: squared: d^2 / 2; huber: the same up to 1, then |d| - 1/2."
    )
    target_update_steps: int = Field(
        100, ge=1, description="Optimiser steps between copies of the network to the target network."
    )

    @field_validator("epsilon")
    @classmethod
    def _check_epsilon(cls, epsilon: Schedule) -> Schedule:
        if not isinstance(epsilon, str) and max(schedule_points(epsilon)[:2]) > 1.0:
            raise ValueError("a probability is at most 1")
        return epsilon


class QLearning(Algorithm):
    """The base class of DQN and n-step Q-learning: epsilon-greedy actions, and a target network."""

    CAPABILITIES = Capabilities(heads="action_values", uneven_steps=True)
    network: ActionValues

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = self.settings
        self.target = self.add_target(self.network, settings.target_update_steps)
        final_epsilons = getattr(settings, "final_epsilons", ())  # DQN has no such setting.
        self.exploration = EpsilonGreedy(settings.epsilon, final_epsilons, self.generator, self.device)
        self._has_action_masks = self.network.inputs.masked is not None

    def begin(self, rollout: Rollout, progress: float) -> None:
        self.exploration.begin(rollout.num_steps, rollout.num_envs, progress)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        with self._acting(rollout, t, start, stop):
            observations = self._observation(rollout, t, start, stop)
            explores, uniform = self.exploration.randomness(t, start, stop)
            return self.executor.act(self._act, (observations, explores, uniform), {})

    @torch.inference_mode()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        """Returns the greedy actions for evaluation. With ``sampler``, 5 % of them are random."""
        q_values = self.network(observations.to(self.device)).cpu()
        return evaluation_actions(q_values, sampler, self._has_action_masks)

    def _act(self, inputs: tuple[Tensor, Tensor, Tensor], fixed: Fixed) -> Tensor:
        observations, explores, uniform = inputs
        q_values = self.network(observations)
        return epsilon_greedy_actions(q_values, (explores, uniform), self._has_action_masks)

    @torch.no_grad()
    def _best_values(self, observations: Tensor) -> Tensor:
        """Returns the target network's Q-value f32[B] of the best action for each observation."""
        target_q_values = self.target(observations)
        if not self.settings.double:
            return target_q_values.amax(dim=-1)
        # In double Q-learning, the online network selects the action.
        best_actions = self.network(observations).argmax(dim=-1, keepdim=True)
        return target_q_values.gather(-1, best_actions).squeeze(-1)


def q_loss(q_values: Tensor, targets: Tensor, weights: Tensor, loss: LossName) -> Tensor:
    """Returns the weighted sum of the Huber or squared losses of Q-values f32[B].

    ``targets`` have no gradient, and an error with the weight 0 doesn't count.
    """
    errors = (targets - q_values).where(weights != 0.0, 0.0)
    losses = 0.5 * errors.square()
    if loss == "huber":
        magnitudes = errors.abs()
        losses = torch.where(magnitudes <= 1.0, losses, magnitudes - 0.5)
    return torch.dot(losses, weights)
