"""Proximal policy optimisation (PPO) with the clipped objective.

One update:

1. Collect a rollout with actions that are sampled from the policy (``PolicyGradient.act``). Store
the log-probability of every action and the value of every observation.
2. Compute returns and advantages by generalised advantage estimation (GAE).
3. For ``epochs`` passes, shuffle the rollout and split it into minibatches.
4. For each minibatch, make one optimiser step on ``ppo_loss``, with Adam by default.

``executor.run`` calls a function with its inputs on the device, on a GPU as a CUDA graph.
``executor.learn`` does the same for a function that computes a gradient, and may compile it.
``executor.hold`` puts a tensor on the device, at an address that a CUDA graph can rely on.

The source is Schulman et al. 2017 (arXiv 1707.06347, equation 7). Details that the paper leaves
open follow Huang et al. 2022, "The 37 implementation details of proximal policy optimization" (ICLR
blog track), with these differences:

* The value loss is the mean squared error, without OpenAI's factor 1/2. It is not clipped by
  default, because Andrychowicz et al. 2021 (arXiv 2006.05990) found that clipping hurts.
* Truncated episodes bootstrap from their final observation. Steps that only reset an environment
  are in no minibatch.
* An update stops early when the KL divergence exceeds 1.5 times ``target_kl``, as in
  stable-baselines3.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor
from torch.nn import functional

from zpala.rl.learning.algorithm import Fixed, Statistics
from zpala.rl.learning.hyperparameters import Schedule, value_at
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.policy_gradient import (
    BEGINS,
    LOG_PROBABILITIES,
    OBSERVATIONS,
    STATES_BEFORE,
    VALUES,
    PolicyGradient,
    PolicyGradientSettings,
    explained_variance,
    normalize_advantages,
)
from zpala.rl.learning.returns import Batch, discounts, lambda_returns, mean_weights
from zpala.rl.models.distributions import Evaluated
from zpala.rl.models.networks import Output
from zpala.rl.rollout import PerStep, Rollout

# An update stops when the approximate KL divergence exceeds this multiple of ``target_kl``. The
# factor is from ppo.py of stable-baselines3.
KL_TOLERANCE = 1.5
# An environment brings at least this many steps to a shared batch. An LSTM needs more, because its
# gradient reaches back only to the first of them.
STEPS_MIN = 4
LSTM_STEPS_MIN = 32

# Names of the tensors [T, N, ...] from which minibatches are taken.
ACTIONS = "actions"
RETURNS = "returns"
LOSS_INPUTS = ACTIONS, LOG_PROBABILITIES, VALUES, RETURNS

# Names of the statistics of one minibatch: the terms of ``PPOLoss``, then the gradient's norm.
STATISTICS = ("policy_loss", "value_loss", "entropy", "approx_kl", "clip_fraction", "grad_norm")


class PPOSettings(PolicyGradientSettings):
    """Settings of PPO.

    The defaults are those of stable-baselines3. Its 2,048 env_steps per rollout come from 16
    environments here.
    """

    name: str = "ppo"
    num_steps: int = 128
    lr: Schedule = 3e-4
    gae_lambda: float = 0.95
    entropy_coefficient: float = 0.0
    normalize_advantage: bool = True
    epochs: int = Field(10, ge=1, description="Passes over each rollout.")
    minibatch_size: int = Field(
        64,
        ge=1,
        description="Approximate env_steps per optimiser step; "
        "a rollout is split into equal parts.",
    )
    clip_range: Schedule = Field(
        0.2,
        description="Clip the ratio of new to old probability to 1 - clip_range .. 1 + clip_range.",
    )
    clip_range_values: float | None = Field(
        None, gt=0, description="Clip the change of a value to this."
    )
    target_kl: float | None = Field(
        None,
        gt=0,
        description="Stop an update early when the KL divergence exceeds 1.5 times this value.",
    )


class Minibatch(NamedTuple):
    """Selects the B steps of the rollout from which one optimiser step learns.

    B depends only on the size of the rollout, so that few CUDA graphs have to be recorded.

    Attributes:
        indices: Indices i64[B] into the flattened rollout. With an LSTM, they are the indices
            i64[C] of environments whose T steps are all used, and B = T * C.
        valid: Which steps count, bool[B]. It is false for padding and for steps that only reset.
        clip_range: The current value of a scheduled clip range, as a f32 scalar. It is None if the
            setting is a constant.
    """

    indices: Tensor
    valid: Tensor
    clip_range: Tensor | None


class PPO(PolicyGradient):
    """Proximal policy optimisation, which learns from each rollout in epochs of minibatches.

    Nodes average all parameters. Each node keeps its own optimiser state and random generator.
    ``Algorithm`` describes the constructor's arguments.

    Example:
        ```python
        class MyPPO(zpala.PPO):
            class Settings(zpala.PPOSettings):
                epochs: int = 4
        ```
    """

    Settings = PPOSettings
    settings: PPOSettings

    def per_step(self) -> dict[str, PerStep]:
        """Returns the shapes of the extra tensors that the rollout must store per step, by name.

        PPO adds the action's log-probability and the critic's value to those of its base class.
        """
        return {**super().per_step(), LOG_PROBABILITIES: PerStep(), VALUES: PerStep()}

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes ``epochs`` passes over the rollout, with one optimiser step per minibatch.

        The update stops early if the KL divergence exceeds 1.5 times ``target_kl``, or if a loss or
        gradient is not finite.

        Returns:
            The means of the losses and other statistics over the minibatches that were used.
                ``minibatches`` is their number.
        """
        settings = self.settings
        if not rollout.valid.any():
            return Statistics(True, {})

        # Compute the returns once, from the old values. ``fixed`` holds the rollout on the device.
        batch = self._batch(rollout)
        fixed = dict(self._fixed(rollout))
        returns, explained_on_device = self.executor.run(self._gae_returns, batch, fixed)
        explained = float(explained_on_device)
        fixed[RETURNS] = self.executor.hold(RETURNS, returns)
        fixed[ACTIONS] = self.executor.hold(ACTIONS, batch.actions)

        gradient = self._lstm_gradient if self.network.state_size else self._gradient
        sums = dict.fromkeys(STATISTICS, 0.0)
        num_minibatches = 0
        finite = True
        for minibatch in self._minibatches(rollout, progress):
            results = self.executor.learn(gradient, minibatch, fixed).tolist()
            _, grad_norm, *loss_terms = results
            statistics = dict(zip(STATISTICS, (*loss_terms, grad_norm), strict=True))
            kl = statistics["approx_kl"]
            if settings.target_kl is not None and kl > KL_TOLERANCE * settings.target_kl:
                break

            finite = apply_step(results, self.flat, self.optimizer, learning_rate)
            num_minibatches += 1
            for name, number in statistics.items():
                sums[name] += number
            if not finite:
                break

        means = {}
        if num_minibatches:
            means = {name: total / num_minibatches for name, total in sums.items()}
        return Statistics(
            finite,
            {**means, "explained_variance": explained, "minibatches": float(num_minibatches)},
        )

    def _gae_returns(self, batch: Batch, fixed: Fixed) -> tuple[Tensor, Tensor]:
        """Returns GAE's value targets f32[T, N], and how much of their variance old values explain.

        ``fixed`` has the old values, which the critic gave when the actions were chosen. The
        targets minus the old values are the advantages.
        """
        old_values = fixed[VALUES]
        returns = lambda_returns(
            batch.rewards,
            discounts(batch.terminated, batch.truncated, self.settings.gamma),
            old_values,
            batch.final_values,
            batch.bootstrap_values,
            self.settings.gae_lambda,
        )
        return returns, explained_variance(old_values, returns, batch.valid)

    def _minibatches(self, rollout: Rollout, progress: float) -> Iterator[Minibatch]:
        """Yields the minibatches of all epochs. Every epoch shuffles the rollout again."""
        settings = self.settings
        clip_range = None
        if not isinstance(settings.clip_range, int | float):
            clip_range = torch.tensor(value_at(settings.clip_range, progress), dtype=torch.float32)
        if self.network.state_size:
            shuffle = self._shuffle_environments
            valid_steps = self._to_device(rollout.valid)
        else:
            shuffle = self._shuffle_steps
            # The valid steps are found on the CPU, because Python needs their number.
            valid_steps = self._to_device(rollout.valid.flatten().nonzero().squeeze(-1))
        for _ in range(settings.epochs):
            for indices, valid in shuffle(valid_steps, rollout):
                yield Minibatch(indices, valid, clip_range)

    def _shuffle_steps(
        self, valid_steps: Tensor, rollout: Rollout
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Shuffles the valid steps, and yields one epoch's minibatches as (step indices, mask).

        Each is padded to the size that it would have if all steps were valid. The mask is false for
        the padding.

        Args:
            valid_steps: Indices i64[V] of the valid steps in the flattened rollout.
            rollout: The rollout to learn from.
        """
        size = math.ceil(rollout.valid.numel() / self._minibatches_per_epoch(rollout))
        order = torch.randperm(len(valid_steps), generator=self._generator, device=self.device)
        shuffled = valid_steps[order]
        positions = torch.arange(size, device=self.device)
        all_valid = positions < size
        for indices in shuffled.tensor_split(math.ceil(len(valid_steps) / size)):
            length = indices.numel()
            if length == size:
                yield indices, all_valid
            else:
                yield functional.pad(indices, (0, size - length)), positions < length

    def _shuffle_environments(
        self, valid_steps: Tensor, rollout: Rollout
    ) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields one epoch's minibatches for an LSTM, as (environment indices, valid-step mask).

        Each minibatch has all steps of some randomly chosen environments, so sequences stay whole.

        Args:
            valid_steps: Which steps of the rollout are valid, bool[T, N].
            rollout: The rollout to learn from.
        """
        num_envs = rollout.num_envs
        order = torch.randperm(num_envs, generator=self._generator, device=self.device)
        for columns in order.tensor_split(min(self._minibatches_per_epoch(rollout), num_envs)):
            yield columns, valid_steps[:, columns].flatten()

    def _minibatches_per_epoch(self, rollout: Rollout) -> int:
        """Returns the rollout's size divided by ``minibatch_size``, rounded, and at least 1."""
        return max(1, round(rollout.valid.numel() / self.settings.minibatch_size))

    def _gradient(self, minibatch: Minibatch, fixed: Fixed) -> Tensor:
        """Writes a minibatch's gradient into ``flat.gradients``, for a network without LSTM.

        ``fixed`` has the whole rollout's tensors by name, on the device.

        Returns:
            A vector of total loss, gradient norm, policy loss, value loss, entropy, approximate KL
                divergence and clip fraction.
        """
        indices = minibatch.indices
        # ``index_select`` copies whole rows, whereas indexing would copy images byte by byte.
        output = self.network(fixed[OBSERVATIONS].flatten(0, 1).index_select(0, indices))
        steps = {name: fixed[name].flatten(0, 1)[indices] for name in LOSS_INPUTS}
        return self._backward(output, steps, minibatch)

    def _lstm_gradient(self, minibatch: Minibatch, fixed: Fixed) -> Tensor:
        """Writes the gradient on a minibatch of LSTM sequences into ``flat.gradients``.

        ``fixed`` has the whole rollout's tensors by name, on the device.

        Returns:
            A vector of total loss, gradient norm, policy loss, value loss, entropy, approximate KL
                divergence and clip fraction.
        """
        columns = minibatch.indices
        output = self.network.unroll(
            fixed[OBSERVATIONS][:, columns],
            fixed[BEGINS][:, columns],
            fixed[STATES_BEFORE][:, columns],
        )
        steps = {name: fixed[name][:, columns].flatten(0, 1) for name in LOSS_INPUTS}
        return self._backward(output, steps, minibatch)

    def _backward(self, output: Output, steps: Fixed, minibatch: Minibatch) -> Tensor:
        """Computes a minibatch's loss, and writes its clipped gradient into ``flat.gradients``.

        Args:
            output: The network's output for the minibatch.
            steps: The minibatch's actions, old log-probabilities, old values and returns, each
                [B, ...], by name.
            minibatch: The mask of valid steps, and the clip range.

        Returns:
            A vector of total loss, gradient norm, policy loss, value loss, entropy, approximate KL
                divergence and clip fraction.
        """
        settings = self.settings
        clip_range: float | Tensor | None = minibatch.clip_range
        if clip_range is None:
            clip_range = value_at(settings.clip_range, 0.0)
        loss = ppo_loss(
            self.policy.evaluate(output.policy, steps[ACTIONS]),
            output.values,
            steps[LOG_PROBABILITIES],
            steps[VALUES],
            steps[RETURNS],
            minibatch.valid,
            clip_range=clip_range,
            clip_range_values=settings.clip_range_values,
            entropy_coefficient=self._entropy_coefficient,
            value_coefficient=settings.value_coefficient,
            normalize_advantage=settings.normalize_advantage,
        )
        return backward_and_clip(self.flat, loss.total, settings.max_grad_norm, loss[1:])

    def shortest_rollout(self) -> int | None:
        """Returns twice the horizon of the advantages, which is 1 / (1 - gamma lambda)."""
        settings = self.settings
        horizon = 1.0 / max(1.0 - settings.gamma * settings.gae_lambda, 1.0 / settings.num_steps)
        steps_min = LSTM_STEPS_MIN if self.network.state_size else STEPS_MIN
        return min(max(math.floor(2.0 * horizon), steps_min), settings.num_steps)


class PPOLoss(NamedTuple):
    """PPO's total loss, policy loss, value loss, entropy, KL and clip fraction, as f32 scalars."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor
    approx_kl: Tensor  # an estimate of the KL divergence between the old and the new policy
    clip_fraction: Tensor  # the share of steps whose ratio is outside the clip range


def ppo_loss(
    evaluated: Evaluated,
    values: Tensor,
    old_log_probabilities: Tensor,
    old_values: Tensor,
    returns: Tensor,
    valid: Tensor,
    *,
    clip_range: float | Tensor,
    clip_range_values: float | None = None,
    entropy_coefficient: float | Tensor,
    value_coefficient: float,
    normalize_advantage: bool = False,
) -> PPOLoss:
    """Computes PPO's loss as a mean over the valid steps of a minibatch.

        total = -mean(min(ratio A, clip(ratio) A)) + value_coefficient mean((R - V)^2)
                - entropy_coefficient mean(H(pi(.|s)))

    Here ratio = pi(a|s) / pi_old(a|s), and the advantage is A = R - V_old. The minibatch has B >= 1
    steps. Gradients flow only through ``evaluated`` and ``values``.

    Args:
        evaluated: The log-probabilities log pi(a|s) and the entropies H(pi(.|s)), f32[B] each.
        values: The critic's current values V, f32[B].
        old_log_probabilities: The log-probabilities when the actions were chosen, f32[B].
        old_values: The values V_old when the actions were chosen, f32[B].
        returns: The returns R, f32[B].
        valid: Which steps count, bool[B]. The other tensors must be finite at all steps.
        clip_range: The ratio is clipped to [1 - clip_range, 1 + clip_range].
        clip_range_values: If given, V is also clipped to within this distance of V_old. The larger
            of the two squared errors counts.
        entropy_coefficient: Weight of the entropy bonus.
        value_coefficient: Weight of the value loss.
        normalize_advantage: Whether to scale A to mean 0 and standard deviation 1.
    """
    log_probabilities, entropies = evaluated
    weights = mean_weights(valid)  # torch.dot(x, weights) is the mean of x over the valid steps
    advantages = returns - old_values
    if normalize_advantage:
        advantages = normalize_advantages(advantages, weights)

    log_ratio = log_probabilities - old_log_probabilities
    ratio = log_ratio.exp()
    low: Any = 1.0 - clip_range
    high: Any = 1.0 + clip_range
    objective = torch.min(ratio * advantages, ratio.clamp(low, high) * advantages)
    policy_loss = -torch.dot(objective, weights)

    squared_errors = (returns - values).square()
    if clip_range_values is not None:
        change = (values - old_values).clamp(-clip_range_values, clip_range_values)
        clipped_values = old_values + change
        squared_errors = torch.max(squared_errors, (returns - clipped_values).square())
    value_loss = torch.dot(squared_errors, weights)

    entropy = torch.dot(entropies, weights)
    with torch.no_grad():
        approx_kl = torch.dot(ratio - 1.0 - log_ratio, weights)
        clip_fraction = torch.dot(((ratio - 1.0).abs() > clip_range).float(), weights)
    total = policy_loss + value_coefficient * value_loss - entropy_coefficient * entropy
    return PPOLoss(total, policy_loss, value_loss, entropy, approx_kl, clip_fraction)
