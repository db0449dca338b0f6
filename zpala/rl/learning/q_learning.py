"""The settings and the loss that DQN and n-step Q-learning share."""

from __future__ import annotations

from typing import Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor

from zpala.rl.learning.hyperparameters import AlgorithmSettings, Schedule, Weight, schedule_points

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
        description="Double Q-learning: the online network selects the next action, "
        "the target network evaluates it.",
    )
    loss: LossName = Field(
        "huber",
        description="Loss of an error d: squared: d^2 / 2; "
        "huber: the same up to 1, then |d| - 1/2.",
    )
    target_update_steps: int = Field(
        100,
        ge=1,
        description="Optimiser steps between copies of the network to the target network.",
    )

    @field_validator("epsilon")
    @classmethod
    def _check_epsilon(cls, epsilon: Schedule) -> Schedule:
        """Rejects a schedule of epsilon that starts or ends above 1."""
        if not isinstance(epsilon, str) and max(schedule_points(epsilon)[:2]) > 1.0:
            raise ValueError("a probability is at most 1")
        return epsilon


def q_loss(q_values: Tensor, targets: Tensor, weights: Tensor, loss: LossName) -> Tensor:
    """Returns the weighted sum of the Huber or squared losses of Q-values, as a f32 scalar.

    Args:
        q_values: The values f32[B] of the actions that were taken.
        targets: The targets f32[B], without gradients. They must be finite where the weight is 0,
            too.
        weights: The weight f32[B] of each error.
        loss: "squared" is d^2 / 2 for an error d. "huber" is the same up to |d| = 1, and |d| - 1/2
            beyond.
    """
    errors = (targets - q_values).where(weights != 0.0, 0.0)
    losses = 0.5 * errors.square()
    if loss == "huber":
        magnitudes = errors.abs()
        losses = torch.where(magnitudes <= 1.0, losses, magnitudes - 0.5)
    return torch.dot(losses, weights)
