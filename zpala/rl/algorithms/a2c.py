"""Synchronous advantage actor-critic (A2C).

One update:

1. Collect a short rollout with actions that are sampled from the policy (``PolicyGradient.act``).
2. Compute the returns R, by default n-step returns, and the advantages R - V.
3. Make one optimiser step on ``a2c_loss`` over the whole rollout.

Sources: Mnih et al. 2016 (arXiv 1602.01783), and PAAC of Clemente et al. 2017 (arXiv 1705.04862).
"""

from dataclasses import replace
from typing import ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import OptimizerName, ScalingRule, Schedule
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

# The entropy bonus fades out over this share of the maximal entropy, just below ``entropy_bonus_below``.
FADE_WIDTH = 0.15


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
    entropy_bonus_below: float | None = Field(
        None,
        gt=0,
        le=1,
        description="Give the entropy bonus only while the entropy is below this share of its maximum, so that small "
        "advantages can move the policy. It fades out over the last 0.15. Continuous actions ignore it.",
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
        if settings.entropy_bonus_below and (maxima := self.policy.max_entropies(outputs)) is not None:
            factor = entropy_bonus_factor(evaluated.entropies.detach(), maxima, valid, settings.entropy_bonus_below)
            entropy_coefficient = entropy_coefficient * factor
        loss = a2c_loss(evaluated, values, returns, valid, settings, entropy_coefficient)
        total = self._with_penalty(loss.total, outputs, returns - values.detach(), valid)
        explained = explained_variance(values.detach(), returns, valid)
        statistics = (loss.policy, loss.value, loss.entropy, explained)
        return backward_and_clip(self.flat, total, self.max_grad_norm, statistics)


def entropy_bonus_factor(entropies: Tensor, max_entropies: Tensor, valid: Tensor, limit: float) -> Tensor:
    """Returns the f32 scalar that fades the entropy bonus out as a rollout's entropy rises to the share ``limit``.

        factor = clip((limit - mean(entropies) / mean(max_entropies)) / FADE_WIDTH, 0, 1)

    With a constant coefficient c, the best policy is proportional to exp(advantage / c). So it stays almost uniform if
    a game's advantages are small, while a smaller c lets it collapse in other games. This factor has no state that
    nodes would have to share. The tensors have the shape [B], and the means are over the valid steps.
    """
    weights = mean_weights(valid)
    share = torch.dot(entropies, weights) / torch.dot(max_entropies, weights).clamp(min=1e-8)
    return ((limit - share) / FADE_WIDTH).clamp(0.0, 1.0)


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
