"""Synchronous advantage actor-critic (A2C).

One update:

1. Collect a short rollout with actions that are sampled from the policy (``PolicyGradient.act``).
2. Compute the returns R, by default n-step returns, and the advantages R - V.
3. Make one optimiser step on ``a2c_loss`` over the whole rollout.

Sources: Mnih et al. 2016 (arXiv 1602.01783), and PAAC of Clemente et al. 2017 (arXiv 1705.04862).
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Context, Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import OptimizerName, ScalingRule, Schedule, Weight, value_at
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.policy_gradient_base import (
    PolicyGradient,
    PolicyGradientSettings,
    explained_variance,
    normalize_advantages,
)
from zpala.rl.learning.returns import ReturnInputs, discounts, lambda_returns, mean_weights
from zpala.rl.models.distributions import LogProbsAndEntropy
from zpala.rl.rollout import Rollout

# If the entropy is this share of its maximum below the target, its weight is the whole ``entropy_coefficient``.
ENTROPY_GAP = 0.25


class A2CSettings(PolicyGradientSettings):
    """Settings of A2C.

    The defaults are those of stable-baselines3, except that the learning rate falls to 0, as in
    OpenAI baselines.
    """

    name: str = "a2c"
    num_steps: int = 5
    optimizer: OptimizerName = "rmsprop"
    lr: Schedule = (7e-4, 0.0)
    scale_with_nodes: ScalingRule = True  # type: ignore[assignment]  # PPO shares the base, but not this rule.
    target_entropy_share: Weight = Field(
        0.0,
        description="Steer the entropy of discrete actions towards this share of its maximum; accepts a schedule, like "
        "lr. The entropy's weight is then entropy_coefficient x 4 x (target - current share). 0: no target.",
    )


class A2C(PolicyGradient):
    """Advantage actor-critic, which makes one optimiser step per rollout.

    Nodes average all parameters. Each node keeps its own optimiser state and random generator.

    Example:
        ```python
        class MyA2C(zpala.A2C):
            class Settings(zpala.A2CSettings):
                gae_lambda: float = 0.95
        ```
    """

    CAPABILITIES = replace(PolicyGradient.CAPABILITIES, one_step=True)
    STATISTICS: ClassVar[tuple[str, ...]] = ("policy_loss", "value_loss", "entropy", "explained_variance", "grad_norm")
    Settings = A2CSettings
    settings: A2CSettings

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._target_entropy_share = torch.zeros((), dtype=torch.float32, device=self.device)

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws a rollout's noise, and evaluates the schedules of the entropy."""
        super().begin(rollout, progress)
        self._target_entropy_share.fill_(value_at(self.settings.target_entropy_share, progress))

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step from the whole rollout, unless it has no valid step."""
        if not rollout.valid.any():
            return Statistics(True, {})
        batch = self._batch(rollout)
        results = self.executor.learn(self._gradient, batch, self._fixed(rollout)).tolist()
        finite = apply_step(results, self.flat, self.optimizer, learning_rate)
        _, grad_norm, *numbers = results
        return Statistics(finite, dict(zip(self.STATISTICS, (*numbers, grad_norm), strict=True)))

    def _gradient(self, batch: ReturnInputs, fixed: Fixed) -> Tensor:
        """Backpropagates A2C's loss into ``flat.gradients``, and returns loss, gradient norm and other statistics.

        ``fixed`` has the rollout's observations and ``extra`` tensors, on the device.
        """
        settings = self.settings
        outputs, values = self._forward(fixed)
        evaluated = self.policy.evaluate(outputs, batch.actions.flatten(0, 1))
        returns = lambda_returns(
            batch.rewards,
            discounts(batch.terminated, batch.truncated, settings.gamma),
            values.detach().view_as(batch.rewards),
            batch.final_values,
            batch.bootstrap_values,
            settings.gae_lambda,
        ).flatten()
        valid = batch.valid.flatten()
        entropy_coefficient = self._entropy_coefficient
        if settings.target_entropy_share and (maxima := self.policy.max_entropies(outputs)) is not None:
            factor = entropy_steering(evaluated.entropies.detach(), maxima, valid, self._target_entropy_share)
            entropy_coefficient = entropy_coefficient * factor
        loss = a2c_loss(evaluated, values, returns, valid, settings, entropy_coefficient)
        total = self._with_penalty(loss.total, outputs, returns - values.detach(), valid)
        explained = explained_variance(values.detach(), returns, valid)
        statistics = (loss.policy, loss.value, loss.entropy, explained)
        return backward_and_clip(self.flat, total, self.max_grad_norm, statistics)


def entropy_steering(entropies: Tensor, max_entropies: Tensor, valid: Tensor, target_share: Tensor) -> Tensor:
    """Returns the factor of the entropy coefficient that steers a rollout's mean entropy, as a f32 scalar.

        factor = (target_share - mean(entropies) / mean(max_entropies)) / ENTROPY_GAP

    A constant coefficient keeps the policy almost uniform if a game's advantages are small, and lets it collapse if
    they are large. This factor is negative above the target, and grows below it. It has no state, so all nodes follow
    the same rule. The means are over the valid steps, and the tensors except for the target have the shape [B].
    """
    weights = mean_weights(valid)
    share = torch.dot(entropies, weights) / torch.dot(max_entropies, weights).clamp(min=1e-8)
    return (target_share - share) / ENTROPY_GAP


class A2CLoss(NamedTuple):
    """A2C's total loss, and its unweighted policy loss, value loss and entropy, as f32 scalars."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor


def a2c_loss(
    evaluated: LogProbsAndEntropy,
    values: Tensor,
    returns: Tensor,
    valid: Tensor,
    settings: A2CSettings,
    entropy_coefficient: float | Tensor,
) -> A2CLoss:
    """Computes A2C's loss as a mean over the valid steps, or 0 if there are none.

        total = -mean(log pi(a|s) A) + value_coefficient mean((R - V)^2)
                - entropy_coefficient mean(H(pi(.|s)))

    The advantage is A = R - V. No gradient flows through it into the critic. The tensors have the
    shape [B], and must be finite at invalid steps, too.
    """
    log_probabilities, entropies = evaluated
    weights = mean_weights(valid)
    errors = returns - values
    advantages = errors.detach()
    if settings.normalize_advantage:
        advantages = normalize_advantages(advantages, weights)
    policy_loss = -torch.dot(log_probabilities, advantages * weights)
    value_loss = torch.dot(errors.square(), weights)
    entropy = torch.dot(entropies, weights)
    total = policy_loss + settings.value_coefficient * value_loss - entropy_coefficient * entropy
    return A2CLoss(total, policy_loss, value_loss, entropy)
