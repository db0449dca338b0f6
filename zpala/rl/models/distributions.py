"""Policies: the distribution over actions that the outputs f32[B, P] of a policy head describe, for each action space.

They have no parameters. Callers pass the noise, so that actions don't depend on how environments are grouped.

===============  =============  ===================================================================================
space            P              distribution
===============  =============  ===================================================================================
Discrete         n              softmax of n logits
MultiDiscrete    n_1 + .. n_K   K independent softmaxes; log-probabilities and entropies add up
Box              2 D            independent Gaussians: D means, then D log standard deviations; see ``Interval`` for their unit
Box, squashed    2 D            tanh of such a Gaussian, stretched to [low, high] (Haarnoja et al. 2018, appendix C)
===============  =============  ===================================================================================
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from zpala.rl.environments.action_spaces import NO_BOUND, ActionSpace, Box, Discrete, MultiDiscrete


class Evaluated(NamedTuple):
    """Both f32[B], with a graph if the outputs have one."""

    log_probabilities: Tensor
    entropies: Tensor


class Distribution(ABC):
    """A distribution over actions for every row of outputs.

    Attributes:
        outputs: P.
        noise_shape: of the noise for one action.
        latent: draws differ from actions; ``evaluate`` takes draws.
    """

    outputs: int
    noise_shape: tuple[int, ...]
    latent = False

    @abstractmethod
    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` f32[..., *noise_shape] with random numbers for ``draw``."""

    @abstractmethod
    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """One draw [B, ...] of the policy."""

    @abstractmethod
    def mode(self, outputs: Tensor) -> Tensor:
        """The most probable draw [B, ...]."""

    @abstractmethod
    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Log-probabilities (of a Box: densities) of ``draws`` and entropies."""

    def actions(self, draws: Tensor) -> Tensor:
        """The environment's actions for these draws."""
        return draws

    def choose(self, outputs: Tensor, sampler: torch.Generator | None) -> Tensor:
        """The environment's actions [B, ...] for ``outputs`` on the CPU: drawn with ``sampler``, or the most probable ones."""
        if sampler is None:
            return self.actions(self.mode(outputs))
        noise = torch.empty((len(outputs), *self.noise_shape), dtype=torch.float32)
        self.fill(noise, sampler)
        return self.actions(self.draw(outputs, noise))

    @abstractmethod
    def describe(self) -> str:
        """A short description, which must be equal on nodes that average."""


class Categorical(Distribution):
    """One of n actions."""

    def __init__(self, n: int) -> None:
        self.outputs = n
        self.noise_shape = (n,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        # Gumbel noise on the logits makes argmax a draw of the softmax.
        noise.exponential_(generator=generator).clamp_(
            min=torch.finfo(torch.float32).tiny
        ).log_().neg_()

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        return torch.argmax(outputs + noise, dim=-1)

    def mode(self, outputs: Tensor) -> Tensor:
        return outputs.argmax(dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        log_policy = torch.log_softmax(outputs, dim=-1)
        chosen = log_policy.gather(-1, draws.unsqueeze(-1)).squeeze(-1)
        return Evaluated(chosen, -(log_policy.exp() * log_policy).sum(-1))

    def describe(self) -> str:
        return str(self.outputs)


class MultiCategorical(Distribution):
    """K independent choices."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self._parts = [Categorical(n) for n in sizes]
        self._sizes = list(sizes)
        self.outputs = sum(sizes)
        self.noise_shape = (self.outputs,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        self._parts[0].fill(noise, generator)  # independent numbers, whatever they are for

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        return self.mode(outputs + noise)

    def mode(self, outputs: Tensor) -> Tensor:
        return torch.stack(
            [part.argmax(dim=-1) for part in torch.split(outputs, self._sizes, dim=-1)], dim=-1
        )

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        parts = [
            part.evaluate(of_part, draw)
            for part, of_part, draw in zip(
                self._parts,
                torch.split(outputs, self._sizes, dim=-1),
                draws.unbind(-1),
                strict=True,
            )
        ]
        return Evaluated(
            torch.stack([part.log_probabilities for part in parts]).sum(0),
            torch.stack([part.entropies for part in parts]).sum(0),
        )

    def describe(self) -> str:
        return "+".join(map(str, self._sizes))


class Interval:
    """``middle`` +- ``half``, f32[D] each, on any device."""

    def __init__(self, middle: Tensor, half: Tensor) -> None:
        self._here = {middle.device: (middle, half)}

    def stretched(self, units: Tensor) -> Tensor:
        """-1 .. 1 -> the interval."""
        middle, half = self._on(units.device)
        return torch.addcmul(middle, half, units)

    def in_units(self, numbers: Tensor) -> Tensor:
        """The interval -> -1 .. 1."""
        middle, half = self._on(numbers.device)
        return (numbers - middle) / half

    def _on(self, device: torch.device) -> tuple[Tensor, Tensor]:
        if device not in self._here:
            middle, half = next(iter(self._here.values()))
            self._here[device] = middle.to(device), half.to(device)
        return self._here[device]


def unusual_interval(low: Sequence[float], high: Sequence[float]) -> Interval | None:
    """The unit of a Gaussian for unusual bounds, else None.

    A policy starts with mean 0 and standard deviation 1. That suits infinite bounds, and bounds around 0 that are 0.2 to 20 apart. Between
    0 and 1000 it would only try the lowest thousandth, so the unit is half the width.
    """
    ends = torch.tensor([low, high], dtype=torch.float64)
    middle, half = ends.mean(0), (ends[1] - ends[0]) / 2.0
    usual = (
        ((half >= 0.1) & (half <= 10.0) & (ends[0] <= 0.0) & (ends[1] >= 0.0))
        | (ends.abs() >= NO_BOUND).any(0)
        | (half == 0.0)
    )
    if bool(usual.all()):
        return None
    return Interval(torch.where(usual, 0.0, middle).float(), torch.where(usual, 1.0, half).float())


class Gaussian(Distribution):
    """D independent Gaussians. The environment clips actions outside of the space, the policy doesn't.

    Args:
        interval: the unit of mean, deviation and densities; None: 1.
    """

    def __init__(self, dimensions: int, interval: Interval | None = None) -> None:
        self._dimensions = dimensions
        self._interval = interval
        self.outputs = 2 * dimensions
        self.noise_shape = (dimensions,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        noise.normal_(generator=generator)

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        mean, log_std = outputs.chunk(2, dim=-1)
        drawn = torch.addcmul(mean, log_std.exp(), noise)
        return drawn if self._interval is None else self._interval.stretched(drawn)

    def mode(self, outputs: Tensor) -> Tensor:
        mean = outputs[..., : self._dimensions]
        return mean if self._interval is None else self._interval.stretched(mean)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        mean, log_std = outputs.chunk(2, dim=-1)
        draws = draws if self._interval is None else self._interval.in_units(draws)
        error = (draws - mean) * torch.exp(-log_std)
        log_probabilities = -(0.5 * error.square() + log_std).sum(
            -1
        ) - 0.5 * self._dimensions * math.log(2.0 * math.pi)
        return Evaluated(
            log_probabilities,
            log_std.sum(-1) + 0.5 * self._dimensions * math.log(2.0 * math.pi * math.e),
        )

    def describe(self) -> str:
        return (
            f"gaussian {self._dimensions}"
            if self._interval is None
            else f"scaled gaussian {self._dimensions}"
        )


class SquashedGaussian(Gaussian):
    """low + (high - low) (tanh(u) + 1) / 2 with u from a ``Gaussian``. Draws are u, so that tanh is never inverted.

    Densities are those of the actions in units of half the space's width, log p(u) - sum log(1 - tanh(u)^2); the constant width doesn't
    affect ratios and gradients. The entropy has no closed form. Its estimate is the Gaussian's entropy plus the sum of log(1 - tanh(u)^2)
    at the draw. Estimate and gradient are unbiased, because the draw depends on mean and deviation (-log p of the draw would have no
    gradient on average).

    Raises:
        ValueError: the space has infinite bounds.
    """

    latent = True

    def __init__(self, low: Sequence[float], high: Sequence[float]) -> None:
        super().__init__(len(low))
        ends = torch.tensor([low, high], dtype=torch.float32)
        if bool((ends.abs() >= NO_BOUND).any()):
            raise ValueError(
                "network.squash_actions needs an action space with finite bounds. Set it to false"
            )
        # ``in_units`` of equal ends is 0
        self.bounds = Interval(ends.mean(0), ((ends[1] - ends[0]) / 2.0).clamp(min=1e-30))

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        gaussian = super().evaluate(outputs, draws)
        mean, log_std = outputs.chunk(2, dim=-1)
        noise = ((draws - mean) * torch.exp(-log_std)).detach()
        moving = torch.addcmul(mean, log_std.exp(), noise)
        return Evaluated(
            gaussian.log_probabilities - _log_slope(draws), gaussian.entropies + _log_slope(moving)
        )

    def sample_in_units(self, outputs: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        """Returns actions f32[B, D] in -1 .. 1 and their log-densities f32[B]. Gradients pass through the draw (reparameterisation)."""
        draws = self.draw(outputs, noise)
        log_std = outputs[..., self._dimensions :]
        gaussian = -(0.5 * noise.square() + log_std).sum(-1) - 0.5 * self._dimensions * math.log(
            2.0 * math.pi
        )
        return draws.tanh(), gaussian - _log_slope(draws)

    def actions(self, draws: Tensor) -> Tensor:
        return self.bounds.stretched(draws.tanh())

    def describe(self) -> str:
        return f"squashed {super().describe()}"


def _log_slope(draws: Tensor) -> Tensor:
    """The sum of log(1 - tanh(u)^2) = 2 (log 2 - u - softplus(-2 u)), which is exact where tanh rounds to 1."""
    return 2.0 * (math.log(2.0) - draws - functional.softplus(-2.0 * draws)).sum(-1)


def distribution_for(space: ActionSpace, *, squash: bool = False) -> Distribution:
    """The distribution for an action space.

    Args:
        squash: only for a Box, see ``SquashedGaussian``.
    """
    match space:
        case Discrete(n):
            return Categorical(n)
        case MultiDiscrete(sizes):
            return MultiCategorical(sizes)
        case Box(low, high):
            return (
                SquashedGaussian(low, high)
                if squash
                else Gaussian(len(low), unusual_interval(low, high))
            )
