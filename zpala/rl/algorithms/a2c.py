"""Synchronous advantage actor-critic (A2C).

One update:

1. Collect a short rollout with actions that are sampled from the policy (``PolicyGradient.act``).
2. Compute the returns R, by default n-step returns, and the advantages R - V.
3. Make one optimiser step on ``a2c_loss`` over the whole rollout.

With ``envs_per_step``, a node with many environments repeats 2 and 3 for each part of them. Later parts then come from
an older policy, which V-trace corrects.

Sources: Mnih et al. 2016 (arXiv 1602.01783), and PAAC of Clemente et al. 2017 (arXiv 1705.04862).
"""

from dataclasses import replace
from itertools import pairwise
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Statistics
from zpala.rl.learning.executor import Fixed, sleep_until_done
from zpala.rl.learning.hyperparameters import OptimizerName, ScalingRule, Schedule, value_at
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.policy_gradient_base import (
    BEGINS,
    LOG_PROBABILITIES,
    OBSERVATIONS,
    STATES,
    PolicyGradient,
    PolicyGradientSettings,
    explained_variance,
    normalize_advantages,
)
from zpala.rl.learning.returns import ReturnInputs, discounts, lambda_returns, mean_weights, vtrace_returns
from zpala.rl.models.distributions import LogProbsAndEntropy
from zpala.rl.rollout import PerStep, Rollout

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
    envs_per_step: int | None = Field(
        None,
        ge=1,
        description="Number of environments in the batch of an optimiser step. A node with at least twice as many "
        "makes several steps per rollout, each on other environments. By default, one step takes all, as it does "
        "in a subclass that overrides act, per_step or update.",
    )
    hold_steps: bool = Field(
        False,
        description="With growing_batch and three or more nodes, a node that overlaps or makes several steps per "
        "rollout holds them all back until it learns again, so that peers can average them first.",
    )

    def steps_per_update(self, num_envs: int) -> int:
        return max(1, num_envs // (self.envs_per_step or num_envs))


class UpdateInputs(NamedTuple):
    """The inputs of a whole update, besides the tensors that acting has left on the device; see ``ReturnInputs``."""

    actions: Tensor
    rewards: Tensor
    terminated: Tensor
    truncated: Tensor
    valid: Tensor
    final_values: Tensor | None
    last_observations: Tensor  # [N, ...]
    plan: Tensor  # see ``Optimizer.plan``


class A2C(PolicyGradient):
    """Advantage actor-critic, which learns from each transition once, by default in one optimiser step per rollout.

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

    def per_step(self) -> dict[str, PerStep]:
        """Adds the actions' log-probabilities, if the policy changes before it learns from them."""
        return super().per_step() | ({LOG_PROBABILITIES: PerStep()} if self.corrects_lag else {})

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes ``steps_per_update`` optimiser steps, unless the rollout has no valid step."""
        if not rollout.valid.any():
            return Statistics(True, {})
        if self._extra is not None:
            self._extra.progress.fill_(progress)
        if self.corrects_lag or self.executor.RECORDS:
            results = self._update_on_device(rollout, learning_rate, progress)
            finite = bool(np.isfinite(results[:2]).all())
        else:  # On a CPU, this form can reuse the activations from acting, and can be compiled.
            results = self.executor.learn(self._gradient, self._batch(rollout), self._fixed(rollout)).tolist()
            finite = apply_step(results, self.flat, self.optimizer, learning_rate)
        _, grad_norm, *numbers = results
        named: dict[str, float] = {}
        if self._extra is not None:
            numbers, named = self._extra.split(numbers)
        if self.corrects_lag:
            named["approx_kl"] = numbers.pop()
        return Statistics(finite, dict(zip(self.STATISTICS, (*numbers, grad_norm), strict=True)) | named)

    def _update_on_device(self, rollout: Rollout, learning_rate: float, progress: float) -> list[float]:
        """Runs the update with a single wait for the device, and returns the means of the results of ``_gradient``."""
        optimizer = self.optimizer
        optimizer.catch_up()
        self._entropy_coefficient.fill_(value_at(self.settings.entropy_coefficient, progress))
        plan = optimizer.plan(min(self.steps_per_update, rollout.num_envs), learning_rate)
        inputs = UpdateInputs(
            self._draws(rollout),
            self._take_rewards(rollout),
            rollout.terminated,
            rollout.truncated,
            rollout.valid,
            self._with_values(rollout).final_values if rollout.truncated.any() else None,
            rollout.observations[-1],
            plan,
        )
        variant = optimizer.variant if self._extra is None else (optimizer.variant, self._extra.variant())
        results = self.executor.run(self._steps, inputs, self._fixed(rollout), variant)
        optimizer.count_planned(len(plan))
        sleep_until_done(self.device)
        means: list[float] = results.tolist()
        return means

    def _steps(self, inputs: UpdateInputs, fixed: Fixed) -> Tensor:
        """Makes the planned optimiser steps, each on other columns of the rollout, or none if any is not finite."""
        *cells, last_observations, plan = inputs
        edges = [len(last_observations) * number // len(plan) for number in range(len(plan) + 1)]
        results = []
        backup = self.optimizer.backup()
        for ahead, (start, stop) in enumerate(pairwise(edges)):
            part = {name: tensor[:, start:stop] for name, tensor in fixed.items()}
            last_states = None
            if self.network.state_size:  # The first row of ``BEGINS`` has the ends of the last step.
                last_states = torch.where(part[BEGINS][0].unsqueeze(-1), 0.0, part[STATES][-1])
            bootstrap_values = self._values((last_observations[start:stop], last_states), {})
            columns = [None if tensor is None else tensor[:, start:stop] for tensor in cells]
            results.append(self._gradient(ReturnInputs._make([*columns, bootstrap_values]), part))
            self.optimizer.planned_step(plan, ahead)
        table = torch.stack(results)
        self.optimizer.restore_unless(table[:, :2].isfinite().all(), backup)
        # A NaN in a loss or a gradient must show. The explained variance has one whenever a part's returns are equal.
        return torch.cat([table[:, :2].mean(0), table[:, 2:].nanmean(0)])

    def _gradient(self, batch: ReturnInputs, fixed: Fixed) -> Tensor:
        """Backpropagates A2C's loss into ``flat.gradients``, and returns loss, gradient norm and other statistics.

        ``fixed`` has the rollout's observations and ``extra`` tensors, on the device.
        """
        settings = self.settings
        forward = self._forward(fixed)
        outputs, values = forward[:2]
        evaluated = self.policy.evaluate(outputs, batch.actions.flatten(0, 1))
        valid = batch.valid.flatten()
        discount = discounts(batch.terminated, batch.truncated, settings.gamma)
        old_values = values.detach().view(batch.rewards.shape)
        terms = batch.rewards, discount, old_values, batch.final_values, batch.bootstrap_values, settings.gae_lambda
        divergence = []
        if self.corrects_lag:
            log_ratios = evaluated.log_probabilities.detach() - fixed[LOG_PROBABILITIES].flatten()
            log_ratios = torch.where(valid, log_ratios, 0.0)
            returns = vtrace_returns(*terms, log_ratios.view(batch.rewards.shape)).flatten()
            divergence.append(torch.dot(log_ratios.expm1() - log_ratios, mean_weights(valid)))
        else:
            returns = lambda_returns(*terms).flatten()
        entropy_coefficient = self._entropy_coefficient
        if settings.entropy_bonus_below and (maxima := self.policy.max_entropies(outputs)) is not None:
            factor = entropy_bonus_factor(evaluated.entropies.detach(), maxima, valid, settings.entropy_bonus_below)
            entropy_coefficient = entropy_coefficient * factor
        loss = a2c_loss(evaluated, values, returns, valid, settings, entropy_coefficient)
        total = self._with_penalty(loss.total, outputs, returns - values.detach(), valid)
        logged: list[Tensor] = []
        if self._extra is not None:
            cells = {name: getattr(batch, name) for name in ("actions", "rewards", "terminated", "truncated", "valid")}
            total, logged = self._with_extra_loss(
                total,
                forward,
                len(batch.rewards),
                observations=fixed[OBSERVATIONS].flatten(0, 1),
                returns=returns,
                extra={name: fixed[name].flatten(0, 1) for name in self.per_step()},
                **{name: tensor.flatten(0, 1) for name, tensor in cells.items()},
            )
        explained = explained_variance(values.detach(), returns, valid)
        statistics = (loss.policy, loss.value, loss.entropy, explained, *divergence, *logged)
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
