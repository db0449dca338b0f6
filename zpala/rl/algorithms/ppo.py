"""Proximal policy optimisation with a clipped objective (Schulman et al. 2017, arXiv 1707.06347, equation 7).

``ppo_loss`` computes the loss; ``PPO`` learns from a rollout in several epochs of minibatches. Details that the paper leaves open follow
Huang et al. 2022, "The 37 implementation details of proximal policy optimization" (ICLR blog track), with these differences:

* The value loss is the mean squared error, without OpenAI's 1/2. It is not clipped by default: Andrychowicz et al. 2021 (arXiv 2006.05990)
  found that it hurts.
* Truncated episodes bootstrap from their final observation. Reset steps are in no minibatch.
* ``target_kl`` stops an update above 1.5 times its value, as stable-baselines3 does.
* Nodes divide the batch. A node's share of a minibatch is too small for statistics, so it normalises advantages over its rollout.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from statistics import fmean
from typing import Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor
from torch.nn import functional

from zpala.rl.algorithms.a2c import (
    BEGINS,
    LOG_PROBABILITIES,
    STATES_BEFORE,
    VALUES,
    PolicyGradient,
    PolicyGradientSettings,
    explained_variance,
)
from zpala.rl.learning.algorithm import Fixed, Statistics
from zpala.rl.learning.hyperparameters import Schedule, value_at
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.returns import Batch
from zpala.rl.models.distributions import Evaluated
from zpala.rl.models.networks import Output
from zpala.rl.rollout import PerStep, Rollout

# stable-baselines3, ppo.py: an update stops when the approximate KL exceeds this multiple of target_kl
KL_TOLERANCE = 1.5
STEPS_MIN = 4  # of a divided rollout
LSTM_STEPS_MIN = 32  # the gradient of an LSTM reaches back only to the beginning of its rollout
OBSERVATIONS, ACTIONS, RETURNS = "observations", "actions", "returns"
ADVANTAGES = "advantages"  # in ``fixed``, if they are normalised over the rollout
# tensors of the rollout in the loss
LEARNT = ACTIONS, LOG_PROBABILITIES, VALUES, RETURNS, ADVANTAGES
# of a minibatch: see ``PPOLoss``
NUMBERS = ("policy_loss", "value_loss", "entropy", "approx_kl", "clip_fraction", "grad_norm")
KL = NUMBERS.index("approx_kl")


class PPOSettings(PolicyGradientSettings):
    """Defaults: stable-baselines3's PPO, with its 2,048 env_steps per rollout from 16 environments."""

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
        description="Approximate env_steps per optimiser step; a rollout is split into equal parts.",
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


class PPOLoss(NamedTuple):
    """Scalars f32; ``total`` carries the graph."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor
    approx_kl: Tensor
    clip_fraction: Tensor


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
    advantages: Tensor | None = None,
) -> PPOLoss:
    """total = -mean(min(ratio A, clip(ratio) A)) + value_coefficient mean((R - V)^2) - entropy_coefficient mean(H(pi(.|s))), valid steps.

    ratio = pi(a|s) / pi_old(a|s), clip(ratio) = ratio limited to [1 - clip_range, 1 + clip_range], A = R - V_old, normalised to mean 0 and
    (population) standard deviation 1 with ``normalize_advantage``. With ``clip_range_values`` the squared error is the larger one of V and
    of V limited to [V_old - clip_range_values, V_old + clip_range_values].

    Args:
        evaluated: log pi(a|s) and H(pi(.|s)), f32[B] each, B at least 1.
        values, old_log_probabilities, old_values, returns: f32[B]; all but ``values`` without a graph.
        valid: bool[B]; where it is False, the others have any finite values.
        advantages: f32[B], which replace A as they are.
    """
    log_probabilities, entropies = evaluated
    weight = _weights(valid)
    advantage = returns - old_values
    if advantages is not None:
        advantage = advantages
    elif normalize_advantage:
        advantage = _normalized(advantage, weight)
    log_ratio = log_probabilities - old_log_probabilities
    ratio = log_ratio.exp()
    low: Any = 1.0 - clip_range
    high: Any = 1.0 + clip_range
    policy = -torch.dot(torch.min(ratio * advantage, ratio.clamp(low, high) * advantage), weight)
    squares = (returns - values).square()
    if clip_range_values is not None:
        limited = old_values + (values - old_values).clamp(-clip_range_values, clip_range_values)
        squares = torch.max(squares, (returns - limited).square())
    value = torch.dot(squares, weight)
    entropy = torch.dot(entropies, weight)
    with torch.no_grad():
        approx_kl = torch.dot(ratio - 1.0 - log_ratio, weight)
        clip_fraction = torch.dot(((ratio - 1.0).abs() > clip_range).float(), weight)
    total = policy + value_coefficient * value - entropy_coefficient * entropy
    return PPOLoss(total, policy, value, entropy, approx_kl, clip_fraction)


def _weights(valid: Tensor) -> Tensor:
    """Returns the weights f32[B] of a mean over the steps that are ``valid`` bool[B]."""
    weight = valid.to(torch.float32)
    return weight / weight.sum().clamp_(min=1.0)


def _normalized(advantage: Tensor, weight: Tensor) -> Tensor:
    if len(advantage) == 1:  # a single one would become 0
        return advantage
    advantage = advantage - torch.dot(advantage, weight)
    return advantage / (torch.dot(advantage.square(), weight).sqrt() + 1e-8)


class Minibatch(NamedTuple):
    """Steps to learn from. Their number B depends only on the rollout's size, so that few CUDA graphs are recorded."""

    # i64[B], cells of the flattened rollout; of a recurrent network i64[C], environments with all T steps, B = T * C
    chosen: Tensor
    valid: Tensor  # bool[B], False: a reset step, or padding
    clip_range: Tensor | None  # f32 scalar; None: that of the settings


class PPO(PolicyGradient):
    """Several epochs of minibatches per rollout. Averaged: all parameters. Local: the optimiser's state, the random stream.

    The rollout has the log-probability of every action and the value of every observation, as computed in ``act``.
    """

    Settings = PPOSettings
    settings: PPOSettings

    def per_step(self) -> dict[str, PerStep]:
        return {**super().per_step(), LOG_PROBABILITIES: PerStep(), VALUES: PerStep()}

    def shortest_rollout(self) -> int | None:
        """Returns about twice the horizon of the advantages, 1 / (1 - gamma lambda). A subclass with its own loop gets None."""
        if not self.SUPPORTS_UNEVEN_STEPS or type(self).update is not PPO.update:
            return None
        horizon = 1.0 / max(
            1.0 - self.settings.gamma * self.settings.gae_lambda, 1.0 / self.settings.num_steps
        )
        return max(
            math.floor(2.0 * horizon), LSTM_STEPS_MIN if self.network.state_size else STEPS_MIN
        )

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """``epochs`` passes over the valid steps of the rollout.

        The statistics are means over the minibatches that were used; ``minibatches`` counts them.
        """
        settings = self.settings
        if not rollout.valid.any():
            return Statistics(True, {})
        batch, fixed = self._batch(rollout), self._fixed(rollout)
        returns, variance = self.executor.run(self._look_back, batch, fixed)
        explained = float(variance)
        fixed = {
            **fixed,
            RETURNS: self.executor.hold(RETURNS, returns),
            ACTIONS: self.executor.hold(ACTIONS, batch.actions),
        }
        if self.share < 1.0 and settings.normalize_advantage:
            advantages = _normalized(
                (returns - fixed[VALUES]).flatten(), _weights(self._move(batch.valid).flatten())
            )
            fixed[ADVANTAGES] = self.executor.hold(ADVANTAGES, advantages.view_as(returns))
        clip_range = None
        if not isinstance(settings.clip_range, int | float):
            clip_range = torch.tensor(value_at(settings.clip_range, progress), dtype=torch.float32)
        sums, used, finite = [0.0] * len(NUMBERS), 0, True
        # together they have the steps of a whole minibatch
        divergences: deque[float] = deque(maxlen=round(1.0 / self.share))
        for found in self._gradients(rollout, clip_range, fixed):
            _, grad_norm, *numbers = found
            divergences.append(numbers[KL])
            if (
                settings.target_kl is not None
                and fmean(divergences) > KL_TOLERANCE * settings.target_kl
            ):
                break
            finite = apply_step(found, self.flat, self.optimizer, learning_rate)
            sums, used = [a + b for a, b in zip(sums, (*numbers, grad_norm), strict=True)], used + 1
            if not finite:
                break
            self.average()
        means = (
            {name: total / used for name, total in zip(NUMBERS, sums, strict=True)} if used else {}
        )
        return Statistics(
            finite, {**means, "explained_variance": explained, "minibatches": float(used)}
        )

    def _look_back(self, batch: Batch, fixed: Fixed) -> tuple[Tensor, Tensor]:
        """The returns f32[T, N], and the explained variance of the old values."""
        returns = self._returns(batch, fixed[VALUES])
        return returns, explained_variance(fixed[VALUES], returns, batch.valid)

    def _gradients(
        self, rollout: Rollout, clip_range: Tensor | None, fixed: Fixed
    ) -> Iterator[list[float]]:
        """Computes the gradient of every minibatch, in ``epochs`` random orders; yields the results of ``backward_and_clip``.

        Args:
            fixed: the rollout on the device, [T, N, ...] each.
        """
        recurrent = self.network.state_size > 0
        split, learn = (
            (self._environments, self._learn_sequences) if recurrent else (self._steps, self._learn)
        )
        # on the host, which needs their number
        valid = rollout.valid if recurrent else rollout.valid.flatten().nonzero().squeeze(-1)
        valid = self._move(valid)
        for _ in range(self.settings.epochs):
            for chosen, learnt in split(valid, rollout):
                yield self.executor.learn(
                    learn, Minibatch(chosen, learnt, clip_range), fixed
                ).tolist()

    def _steps(self, valid: Tensor, rollout: Rollout) -> Iterator[tuple[Tensor, Tensor]]:
        """One epoch: the cells ``valid`` i64[V] in nearly equal parts, padded to the size that they have in a rollout without resets."""
        size = math.ceil(rollout.valid.numel() / self._parts(rollout))
        order = valid[torch.randperm(len(valid), generator=self._generator, device=self.device)]
        places = torch.arange(size, device=self.device)
        everywhere = places < size
        parts = math.ceil(len(valid) / size)
        # nodes that make equally many steps end their updates together, and so begin their rollouts together
        if self.share < 1.0:
            parts = min(self._parts(rollout), len(valid))
        for part in order.tensor_split(parts):
            length = part.numel()
            if length == size:
                yield part, everywhere
            else:
                yield functional.pad(part, (0, size - length)), places < length

    def _environments(self, valid: Tensor, rollout: Rollout) -> Iterator[tuple[Tensor, Tensor]]:
        """One epoch of a recurrent network: a minibatch is the whole rollout of some environments, at least of one."""
        envs = valid.shape[1]
        order = torch.randperm(envs, generator=self._generator, device=self.device)
        for columns in order.tensor_split(min(self._parts(rollout), envs)):
            yield columns, valid[:, columns].flatten()

    def _parts(self, rollout: Rollout) -> int:
        """Returns the number of minibatches in an epoch, which doesn't depend on the number of nodes."""
        num_steps = self.settings.num_steps if self.share < 1.0 else rollout.num_steps
        return max(1, round(num_steps * rollout.num_envs / self.settings.minibatch_size))

    def _learn(self, minibatch: Minibatch, fixed: Fixed) -> Tensor:
        # Whole rows: indexing would copy byte by byte.
        output = self.network(fixed[OBSERVATIONS].flatten(0, 1).index_select(0, minibatch.chosen))
        steps = {
            name: fixed[name].flatten(0, 1)[minibatch.chosen] for name in LEARNT if name in fixed
        }
        return self._descent(output, steps, minibatch)

    def _learn_sequences(self, minibatch: Minibatch, fixed: Fixed) -> Tensor:
        columns = minibatch.chosen
        output = self.network.unroll(
            fixed[OBSERVATIONS][:, columns],
            fixed[BEGINS][:, columns],
            fixed[STATES_BEFORE][:, columns],
        )
        return self._descent(
            output,
            {name: fixed[name][:, columns].flatten(0, 1) for name in LEARNT if name in fixed},
            minibatch,
        )

    def _descent(self, output: Output, steps: Fixed, minibatch: Minibatch) -> Tensor:
        """The gradient, and the result of ``backward_and_clip`` with the statistics, from the network's output for ``steps`` [B, ...]."""
        settings = self.settings
        loss = ppo_loss(
            self.policy.evaluate(output.policy, steps[ACTIONS]),
            output.values,
            steps[LOG_PROBABILITIES],
            steps[VALUES],
            steps[RETURNS],
            minibatch.valid,
            clip_range=value_at(settings.clip_range, 0.0)
            if minibatch.clip_range is None
            else minibatch.clip_range,
            clip_range_values=settings.clip_range_values,
            entropy_coefficient=self._entropy_coefficient,
            value_coefficient=settings.value_coefficient,
            normalize_advantage=settings.normalize_advantage,
            advantages=steps.get(ADVANTAGES),
        )
        # the same with more nodes
        return backward_and_clip(self.flat, loss.total, settings.max_grad_norm, loss[1:])
