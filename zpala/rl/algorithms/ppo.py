"""Proximal policy optimisation (PPO) with the clipped objective.

One update:

1. Collect a rollout with actions that are sampled from the policy (``PolicyGradient.act``). Store
the log-probability of every action and the value of every observation.
2. Compute returns and advantages by generalised advantage estimation (GAE).
3. For ``epochs`` passes, shuffle the rollout and split it into minibatches.
4. For each minibatch, make one optimiser step on ``ppo_loss``, with Adam by default.

The source is Schulman et al. 2017 (arXiv 1707.06347, equation 7). Details that the paper leaves
open follow Huang et al. 2022, "The 37 implementation details of proximal policy optimization" (ICLR
blog track), with these differences:

* The value loss is the mean squared error, without OpenAI's factor 1/2. It is not clipped by
  default, because Andrychowicz et al. 2021 (arXiv 2006.05990) found that clipping hurts.
* Truncated episodes bootstrap from their final observation. Steps that only reset an environment
  are in no minibatch.
* An update stops early when the KL divergence exceeds 1.5 times ``target_kl``, as in
  stable-baselines3.

With many environments, a rollout also has reused steps (``experience/strategies/``). ``reevaluate``
then computes all values and log-probabilities again, so the ratio is clipped around the current
policy. An importance weight corrects for the older behaviour policy. This is the decoupled objective of
Hilton et al. 2022 (arXiv 2110.00641), with truncated weights; compare Queeney et al. 2021
(arXiv 2111.00072). Each epoch draws a random sample with as many steps as the rollout has new steps. With an LSTM, an
epoch draws as many whole columns as the new steps would fill, and some of their cells are empty.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor
from torch.nn import functional

from zpala.rl.learning.algorithm import Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import Schedule, value_at
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.policy_gradient_base import (
    BEGINS,
    DRAWS,
    LOG_PROBABILITIES,
    OBSERVATIONS,
    STATES_BEFORE,
    VALUES,
    PolicyGradient,
    PolicyGradientSettings,
    explained_variance,
    normalize_advantages,
)
from zpala.rl.learning.returns import ReturnInputs, discounts, lambda_returns, mean_weights
from zpala.rl.models.distributions import LogProbsAndEntropy
from zpala.rl.models.networks import ForwardPass
from zpala.rl.rollout import PerStep, Rollout

# An update stops when the approximate KL divergence exceeds this multiple of ``target_kl``. The
# factor is from ppo.py of stable-baselines3.
KL_TOLERANCE = 1.5
# A shared batch has at least this many consecutive steps of an environment. An LSTM needs more,
# because backpropagation through time stops at the fragment's first step.
STEPS_MIN = 4
LSTM_STEPS_MIN = 32
WEIGHT_MAX = 2.0  # Importance weights are truncated here, so that no single step dominates a gradient.

# Names of the tensors [T, N, ...] from which minibatches are taken.
ACTIONS = "actions"
RETURNS = "returns"
WEIGHTS = "importance weights"  # The space avoids a name clash with a subclass's tensors.
LOSS_INPUTS = ACTIONS, LOG_PROBABILITIES, VALUES, RETURNS, WEIGHTS
# Only ``extra_loss`` needs these fields of ``ReturnInputs``. The values are their names among the other tensors.
OUTCOMES = {field: f"rollout's {field}" for field in ("rewards", "terminated", "truncated")}

# Names of the statistics of one minibatch: the terms of ``PPOLossTerms``, then the gradient's norm.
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
    share_steps: bool = Field(
        True, description="Collect each batch together with the other nodes, so that each learns from the steps of all."
    )
    scale_with_nodes: bool = Field(
        True, description="If each node learns from its own rollouts, increase lr with the number of live nodes."
    )
    epochs: int = Field(10, ge=1, description="Passes over each rollout.")
    minibatch_size: int = Field(
        64, ge=1, description="Approximate env_steps per optimiser step; a rollout is split into equal parts."
    )
    clip_range: Schedule = Field(
        0.2, description="Clip the ratio of new to old probability to 1 - clip_range .. 1 + clip_range."
    )
    clip_range_values: float | None = Field(None, gt=0, description="Clip the change of a value to this.")
    target_kl: float | None = Field(
        None, gt=0, description="Stop an update early when the KL divergence exceeds 1.5 times this value."
    )


class MinibatchIndices(NamedTuple):
    """Selects the B steps of the rollout from which one optimiser step learns.

    B depends only on the size of the rollout, so that few CUDA graphs have to be recorded.
    """

    # Indices i64[B] into the flattened rollout. With an LSTM, they are the indices i64[C] of
    # environments whose T steps are all used, and B = T * C.
    indices: Tensor
    valid: Tensor  # bool[B], false for padding and for steps that only reset
    clip_range: Tensor | None  # the current value of a schedule, or None for a constant


class PPO(PolicyGradient):
    """Proximal policy optimisation, which learns from each rollout in epochs of minibatches.

    Nodes average all parameters. Each node keeps its own optimiser state and random generator.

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
        """Declares the action's log-probability and the critic's value, in addition to the base class's tensors."""
        return {**super().per_step(), LOG_PROBABILITIES: PerStep(), VALUES: PerStep()}

    @torch.no_grad()
    def reevaluate(self, rollout: Rollout) -> None:
        """Replaces the values and log-probabilities by the current model's, and sets the weights.

        A step's importance weight is min(2, pi_current(a|s) / pi_behaviour(a|s)).
        """
        fixed = self._fixed(rollout)
        actions = rollout.extra[DRAWS] if self.policy.latent else self._to_device(rollout.actions)
        acted = fixed[LOG_PROBABILITIES].clone()
        # To limit memory, each forward pass covers about one minibatch, but at least one column.
        width = max(1, self.settings.minibatch_size // rollout.num_steps)
        for columns in torch.split(self._to_device(rollout.valid.any(0).nonzero().squeeze(-1)), width):
            if self.network.state_size:
                output = self._unroll(columns, fixed)
            else:
                output = self.network.forward_pass(fixed[OBSERVATIONS][:, columns].flatten(0, 1))
            evaluated = self.policy.evaluate(output.policy, actions[:, columns].flatten(0, 1))
            fixed[VALUES][:, columns] = output.values.view(rollout.num_steps, -1)
            fixed[LOG_PROBABILITIES][:, columns] = evaluated.log_probabilities.view(rollout.num_steps, -1)
        rollout.weights.copy_((fixed[LOG_PROBABILITIES] - acted).exp().clamp(max=WEIGHT_MAX))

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
        if rollout.reused.any():
            fixed[WEIGHTS] = self.executor.hold(WEIGHTS, rollout.weights)
        if self._extra is not None:
            self._extra.progress.fill_(progress)
            fixed |= {name: self.executor.hold(name, getattr(batch, field)) for field, name in OUTCOMES.items()}

        sums: dict[str, float] = {}
        num_minibatches = 0
        finite = True
        for minibatch in self._minibatches(rollout, progress):
            logged: dict[str, float] = {}
            if self._extra is None:
                results = self.executor.learn(self._gradient, minibatch, fixed).tolist()
            else:
                numbers = self.executor.run(self._gradient, minibatch, fixed, self._extra.variant()).tolist()
                results, logged = self._extra.split(numbers)
            _, grad_norm, *loss_terms = results
            statistics = dict(zip(STATISTICS, (*loss_terms, grad_norm), strict=True), **logged)
            kl = statistics["approx_kl"]
            if settings.target_kl is not None and kl > KL_TOLERANCE * settings.target_kl:
                break

            finite = apply_step(results, self.flat, self.optimizer, learning_rate)
            num_minibatches += 1
            for name, number in statistics.items():
                sums[name] = sums.get(name, 0.0) + number
            if not finite:
                break

        means = {}
        if num_minibatches:
            means = {name: total / num_minibatches for name, total in sums.items()}
        return Statistics(finite, {**means, "explained_variance": explained, "minibatches": float(num_minibatches)})

    def _gae_returns(self, batch: ReturnInputs, fixed: Fixed) -> tuple[Tensor, Tensor]:
        """Returns GAE's value targets f32[T, N], and the explained variance of the old values in ``fixed``."""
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

    def _minibatches(self, rollout: Rollout, progress: float) -> Iterator[MinibatchIndices]:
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
                yield MinibatchIndices(indices, valid, clip_range)

    def _shuffle_steps(self, valid_steps: Tensor, rollout: Rollout) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields one epoch's minibatches of the ``valid_steps`` i64[V], as (step indices, mask).

        Each minibatch is padded to the size that it would have if all steps were valid.
        """
        size = math.ceil(rollout.batch_size / self._minibatches_per_epoch(rollout))
        order = torch.randperm(len(valid_steps), generator=self.generator, device=self.device)
        shuffled = valid_steps[order[: rollout.batch_size]]
        positions = torch.arange(size, device=self.device)
        all_valid = positions < size
        for indices in shuffled.tensor_split(math.ceil(len(shuffled) / size)):
            length = indices.numel()
            if length == size:
                yield indices, all_valid
            else:
                yield functional.pad(indices, (0, size - length)), positions < length

    def _shuffle_environments(self, valid_steps: Tensor, rollout: Rollout) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields one epoch's minibatches for an LSTM, as (environment indices, mask).

        Each minibatch has all steps of some environments, so sequences stay whole. ``valid_steps`` is bool[T, N].
        """
        num_envs = math.ceil(rollout.batch_size / rollout.num_steps)
        # A rollout with room for reused steps may end with empty columns.
        used = max(num_envs, int(rollout.valid.any(0).sum()))
        order = torch.randperm(used, generator=self.generator, device=self.device)
        for columns in order[:num_envs].tensor_split(min(self._minibatches_per_epoch(rollout), num_envs)):
            yield columns, valid_steps[:, columns].flatten()

    def _minibatches_per_epoch(self, rollout: Rollout) -> int:
        return max(1, round(rollout.batch_size / self.settings.minibatch_size))

    def _gradient(self, minibatch: MinibatchIndices, fixed: Fixed) -> Tensor:
        """Backpropagates PPO's loss into ``flat.gradients``, and returns loss, gradient norm and the loss's terms.

        ``fixed`` has the whole rollout's tensors on the device, from which ``minibatch`` selects.
        """
        indices = minibatch.indices
        observations = None
        if self.network.state_size:
            output = self._unroll(indices, fixed)
        else:
            # ``index_select`` copies whole rows, whereas indexing would copy images byte by byte.
            observations = fixed[OBSERVATIONS].flatten(0, 1).index_select(0, indices)
            output = self.network.forward_pass(observations)
        steps = {name: self._select(fixed[name], indices) for name in LOSS_INPUTS if name in fixed}
        evaluated = self.policy.evaluate(output.policy, steps[ACTIONS])
        loss = ppo_loss(evaluated, output.values, steps, minibatch, self.settings, self._entropy_coefficient)
        total = self._with_penalty(loss.total, output.policy, steps[RETURNS] - steps[VALUES], minibatch.valid)
        logged: list[Tensor] = []
        if self._extra is not None:
            total, logged = self._with_extra_loss(
                total,
                output,
                len(fixed[RETURNS]) if self.network.state_size else 1,
                observations=self._select(fixed[OBSERVATIONS], indices) if observations is None else observations,
                actions=steps[ACTIONS],
                returns=steps[RETURNS],
                valid=minibatch.valid,
                extra={name: self._select(fixed[name], indices) for name in self.per_step()},
                **{field: self._select(fixed[name], indices) for field, name in OUTCOMES.items()},
            )
        return backward_and_clip(self.flat, total, self.max_grad_norm, (*loss[1:], *logged))

    def _select(self, cells: Tensor, indices: Tensor) -> Tensor:
        """Returns the steps [B, ...] of a minibatch, from the rollout's ``cells`` [T, N, ...]."""
        return cells[:, indices].flatten(0, 1) if self.network.state_size else cells.flatten(0, 1)[indices]

    def _unroll(self, columns: Tensor, fixed: Fixed) -> ForwardPass:
        return self.network.unrolled_pass(*(fixed[name][:, columns] for name in (OBSERVATIONS, BEGINS, STATES_BEFORE)))

    def shortest_rollout(self) -> int | None:
        """Returns twice GAE's horizon 1 / (1 - gamma lambda), with a lower bound, and at most ``num_steps``."""
        settings = self.settings
        horizon = 1.0 / max(1.0 - settings.gamma * settings.gae_lambda, 1.0 / settings.num_steps)
        steps_min = LSTM_STEPS_MIN if self.network.state_size else STEPS_MIN
        return min(max(math.floor(2.0 * horizon), steps_min), settings.num_steps)


class PPOLossTerms(NamedTuple):
    """PPO's total loss, policy loss, value loss, entropy, KL and clip fraction, as f32 scalars."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor
    approx_kl: Tensor  # an estimate of the KL divergence between the old and the new policy
    clip_fraction: Tensor  # the share of steps whose ratio is outside the clip range


def ppo_loss(
    evaluated: LogProbsAndEntropy,
    values: Tensor,
    steps: Fixed,
    minibatch: MinibatchIndices,
    settings: PPOSettings,
    entropy_coefficient: float | Tensor,
) -> PPOLossTerms:
    """Computes PPO's loss as a mean over the valid steps of a minibatch.

        total = -mean(min(ratio A, clip(ratio) A)) + value_coefficient mean((R - V)^2)
                - entropy_coefficient mean(H(pi(.|s)))

    Here ratio = pi(a|s) / pi_old(a|s), and the advantage is A = R - V_old. ``steps`` has the
    returns R, and the old log-probabilities and values. If it has importance weights, they multiply
    A. The tensors have the shape [B], and must be finite at invalid steps, too. Gradients flow only
    through ``evaluated`` and ``values``.
    """
    log_probabilities, entropies = evaluated
    returns = steps[RETURNS]
    old_values = steps[VALUES]
    weights = mean_weights(minibatch.valid)  # torch.dot(x, weights) is the mean over valid steps
    advantages = returns - old_values
    if settings.normalize_advantage:
        advantages = normalize_advantages(advantages, weights)
    if WEIGHTS in steps:
        advantages = advantages * steps[WEIGHTS]

    clip_range: Any = minibatch.clip_range
    if clip_range is None:
        clip_range = value_at(settings.clip_range, 0.0)
    # The ratio of an invalid step could be infinite, and its weight of 0 would make that NaN.
    log_ratio = (log_probabilities - steps[LOG_PROBABILITIES]).where(minibatch.valid, 0.0)
    ratio = log_ratio.exp()
    low = 1.0 - clip_range
    high = 1.0 + clip_range
    objective = torch.min(ratio * advantages, ratio.clamp(low, high) * advantages)
    policy_loss = -torch.dot(objective, weights)

    squared_errors = (returns - values).square()
    if settings.clip_range_values is not None:
        limit = settings.clip_range_values
        change = (values - old_values).clamp(-limit, limit)
        clipped_values = old_values + change
        squared_errors = torch.max(squared_errors, (returns - clipped_values).square())
    value_loss = torch.dot(squared_errors, weights)

    entropy = torch.dot(entropies, weights)
    with torch.no_grad():
        approx_kl = torch.dot(ratio - 1.0 - log_ratio, weights)
        clip_fraction = torch.dot(((ratio - 1.0).abs() > clip_range).float(), weights)
    total = policy_loss + settings.value_coefficient * value_loss - entropy_coefficient * entropy
    return PPOLossTerms(total, policy_loss, value_loss, entropy, approx_kl, clip_fraction)
