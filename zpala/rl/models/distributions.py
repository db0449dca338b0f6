"""The distributions over actions that the outputs f32[B, P] of a policy head describe.

* Discrete: a softmax of P = n logits.
* MultiDiscrete: K independent softmaxes, with P = n_1 + ... + n_K. Their log-probabilities and
  their entropies add up.
* Box: D independent Gaussians. The P = 2 D outputs are D means, then D log standard deviations.
  ``unusual_interval`` explains their unit.
* Box, squashed: the tanh of such a Gaussian, scaled to [low, high] (Haarnoja et al. 2018, appendix
  C).

Distributions have no parameters. Callers pass the noise, so that actions don't depend on how
environments are grouped into batches.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from zpala.rl.action_spaces import NO_BOUND, ActionSpace, Box, Discrete, MultiDiscrete


class Evaluated(NamedTuple):
    """The log-probabilities of B sampled actions, and the entropies of their distributions.

    Both are f32[B], and are differentiable if the policy's outputs are.
    """

    log_probabilities: Tensor
    entropies: Tensor


class Distribution(ABC):
    """The base class of action distributions, whose parameters are the policy network's outputs.

    A draw is a sample of the distribution. It is the action itself, unless ``latent`` is True.

    Attributes:
        outputs: The number P of outputs that the policy head must have.
        noise_shape: The shape of the noise that ``draw`` needs for one action.
        latent: Whether draws differ from actions. ``actions`` converts them, and ``evaluate``
            always takes draws.
    """

    outputs: int
    noise_shape: tuple[int, ...]
    latent = False

    @abstractmethod
    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` f32[..., *noise_shape] with the random numbers for sampling actions."""

    @abstractmethod
    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """Samples [B, ...] from the distributions that the policy's ``outputs`` f32[B, P] describe.

        All randomness is in ``noise``, which comes from ``fill``. A squashed policy's samples still
        need the method ``actions`` to become actions.
        """

    @abstractmethod
    def mode(self, outputs: Tensor) -> Tensor:
        """Returns the most probable sample [B, ...] for each row of the policy's ``outputs``."""

    @abstractmethod
    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Returns the log-probabilities of the samples ``draws``, and the entropies.

        ``outputs`` come from the policy head. For a Box, the results are log-densities.
        """

    def actions(self, draws: Tensor) -> Tensor:
        """Converts the distribution's samples ``draws`` to actions for the environment.

        By default, it returns them unchanged. A squashed Gaussian applies tanh and scales them.
        """
        return draws

    def choose(self, outputs: Tensor, sampler: torch.Generator | None) -> Tensor:
        """Samples actions [B, ...] with ``sampler``, or returns the most probable ones for None.

        ``outputs`` f32[B, P] are the policy's logits or Gaussian parameters, on the CPU.
        """
        if sampler is None:
            return self.actions(self.mode(outputs))
        noise = torch.empty((len(outputs), *self.noise_shape), dtype=torch.float32)
        self.fill(noise, sampler)
        return self.actions(self.draw(outputs, noise))

    @abstractmethod
    def describe(self) -> str:
        """Returns the distribution's type and size as a string, such as "gaussian 6".

        Nodes can only average their parameters if these strings are equal.
        """


class Categorical(Distribution):
    """A softmax distribution over n actions."""

    def __init__(self, n: int) -> None:
        self.outputs = n
        self.noise_shape = (n,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` with Gumbel noise, which is added to the logits to sample actions."""
        # The argmax of logits plus Gumbel noise is a sample of their softmax. Gumbel noise is the
        # negative logarithm of exponential noise.
        noise.exponential_(generator=generator)
        noise.clamp_(min=torch.finfo(torch.float32).tiny)
        noise.log_().neg_()

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """Samples actions i64[B] as the argmax of the logits ``outputs`` plus Gumbel ``noise``."""
        return torch.argmax(outputs + noise, dim=-1)

    def mode(self, outputs: Tensor) -> Tensor:
        """Returns the actions i64[B] with the largest logits in ``outputs``."""
        return outputs.argmax(dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Returns log-probabilities of the actions ``draws``, and entropies, from logits."""
        log_policy = torch.log_softmax(outputs, dim=-1)
        chosen = log_policy.gather(-1, draws.unsqueeze(-1)).squeeze(-1)
        return Evaluated(chosen, -(log_policy.exp() * log_policy).sum(-1))

    def describe(self) -> str:
        """Returns the number of actions as a string."""
        return str(self.outputs)


class MultiCategorical(Distribution):
    """K independent softmax distributions, one for each choice of a MultiDiscrete space."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self._parts = [Categorical(n) for n in sizes]
        self._sizes = list(sizes)
        self.outputs = sum(sizes)
        self.noise_shape = (self.outputs,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` with Gumbel noise, which is added to the logits to sample actions."""
        self._parts[0].fill(noise, generator)  # All choices need the same type of noise.

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """Samples actions i64[B, K] from the logits ``outputs`` with Gumbel ``noise``."""
        return self.mode(outputs + noise)

    def mode(self, outputs: Tensor) -> Tensor:
        """Returns the most probable actions i64[B, K] for the concatenated logits ``outputs``."""
        logits = torch.split(outputs, self._sizes, dim=-1)
        return torch.stack([part.argmax(dim=-1) for part in logits], dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Returns the log-probabilities of the actions ``draws`` i64[B, K], and the entropies.

        ``outputs`` are the concatenated logits. Both results are sums over the K components.
        """
        logits = torch.split(outputs, self._sizes, dim=-1)
        parts = [
            part.evaluate(part_logits, draw)
            for part, part_logits, draw in zip(self._parts, logits, draws.unbind(-1), strict=True)
        ]
        return Evaluated(
            torch.stack([part.log_probabilities for part in parts]).sum(0),
            torch.stack([part.entropies for part in parts]).sum(0),
        )

    def describe(self) -> str:
        """Returns the number of options in each component of an action, such as "3+2"."""
        return "+".join(map(str, self._sizes))


class Interval:
    """Rescales actions linearly between -1 .. 1 and the range ``middle`` +- ``half``.

    ``middle`` and ``half`` are f32[D]. They are copied to the device of the arguments when needed.
    """

    def __init__(self, middle: Tensor, half: Tensor) -> None:
        self._by_device = {middle.device: (middle, half)}

    def stretched(self, units: Tensor) -> Tensor:
        """Rescales ``units`` from -1 .. 1 to the action range: middle + half width * x."""
        middle, half = self._on(units.device)
        return torch.addcmul(middle, half, units)

    def in_units(self, numbers: Tensor) -> Tensor:
        """Rescales ``numbers`` from the action range to -1 .. 1: (x - middle) / half width."""
        middle, half = self._on(numbers.device)
        return (numbers - middle) / half

    def _on(self, device: torch.device) -> tuple[Tensor, Tensor]:
        """Returns the interval's middle and half width on ``device``, and caches these copies."""
        if device not in self._by_device:
            middle, half = next(iter(self._by_device.values()))
            self._by_device[device] = middle.to(device), half.to(device)
        return self._by_device[device]


def unusual_interval(low: Sequence[float], high: Sequence[float]) -> Interval | None:
    """Returns a rescaling for action bounds that don't suit a standard Gaussian, or None if all do.

    A policy starts with mean 0 and standard deviation 1. That suits infinite bounds, and bounds
    around 0 that are 0.2 to 20 apart. Between 0 and 1000 it would only try the lowest thousandth.
    So in such dimensions, the result maps -1 .. 1 to ``low`` .. ``high``.
    """
    ends = torch.tensor([low, high], dtype=torch.float64)
    middle = ends.mean(0)
    half = (ends[1] - ends[0]) / 2.0
    has_usual_width = (half >= 0.1) & (half <= 10.0)
    contains_zero = (ends[0] <= 0.0) & (ends[1] >= 0.0)
    is_unbounded = (ends.abs() >= NO_BOUND).any(0)
    usual = (has_usual_width & contains_zero) | is_unbounded | (half == 0.0)
    if bool(usual.all()):
        return None
    return Interval(torch.where(usual, 0.0, middle).float(), torch.where(usual, 1.0, half).float())


class Gaussian(Distribution):
    """D independent Gaussians. Samples may leave the action space; the environment clips them.

    Args:
        dimensions: The number D of action dimensions.
        interval: The interval that draws are scaled to, or None for no scaling. Means, standard
            deviations and densities refer to the unscaled draws.
    """

    def __init__(self, dimensions: int, interval: Interval | None = None) -> None:
        self._dimensions = dimensions
        self._interval = interval
        self.outputs = 2 * dimensions
        self.noise_shape = (dimensions,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` with standard normal numbers, from which ``draw`` samples actions."""
        noise.normal_(generator=generator)

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """Returns the samples mean + std * ``noise`` f32[B, D], rescaled to any ``interval``.

        ``outputs`` has D means, then D log standard deviations. The constructor's ``interval`` is
        the action range that -1 .. 1 stands for.
        """
        mean, log_std = outputs.chunk(2, dim=-1)
        drawn = torch.addcmul(mean, log_std.exp(), noise)
        return drawn if self._interval is None else self._interval.stretched(drawn)

    def mode(self, outputs: Tensor) -> Tensor:
        """Returns the most probable actions f32[B, D]: the means in the first half of ``outputs``.

        If the constructor got an ``interval``, they are rescaled from -1 .. 1 to that range.
        """
        mean = outputs[..., : self._dimensions]
        return mean if self._interval is None else self._interval.stretched(mean)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Returns the log-densities of the actions ``draws``, and the entropies, both f32[B].

        ``outputs`` has the means, then the log standard deviations. If actions are rescaled to the
        action range, both results refer to the Gaussian before that rescaling.
        """
        mean, log_std = outputs.chunk(2, dim=-1)
        if self._interval is not None:
            draws = self._interval.in_units(draws)
        noise = (draws - mean) * torch.exp(-log_std)
        log_probabilities = self._log_density(noise, log_std)
        entropies = log_std.sum(-1) + 0.5 * self._dimensions * math.log(2.0 * math.pi * math.e)
        return Evaluated(log_probabilities, entropies)

    def describe(self) -> str:
        """Returns "gaussian D" for D action dimensions, or "scaled gaussian D" with rescaling."""
        if self._interval is None:
            return f"gaussian {self._dimensions}"
        return f"scaled gaussian {self._dimensions}"

    def _log_density(self, noise: Tensor, log_std: Tensor) -> Tensor:
        """Returns the log-densities f32[B] of the draws ``mean + std * noise``."""
        log_normaliser = 0.5 * self._dimensions * math.log(2.0 * math.pi)
        return -(0.5 * noise.square() + log_std).sum(-1) - log_normaliser


class SquashedGaussian(Gaussian):
    """A Gaussian whose draws u become the actions low + (high - low) (tanh(u) + 1) / 2.

    Draws are kept as u, so that tanh is never inverted.

    Densities are those of the actions in units of half the space's width: log p(u) - sum log(1 -
    tanh(u)^2). The constant width doesn't affect ratios and gradients.

    The entropy has no closed form. It is estimated as the Gaussian's entropy plus the sum of log(1
    - tanh(u)^2) at the draw. The estimate and its gradient are unbiased, because the draw is
    treated as a function of mean and standard deviation. (The simpler estimate, -log p of a fixed
    draw, would have no gradient on average.)

    Raises:
        ValueError: The space has infinite bounds.
    """

    latent = True

    def __init__(self, low: Sequence[float], high: Sequence[float]) -> None:
        super().__init__(len(low))
        ends = torch.tensor([low, high], dtype=torch.float32)
        if bool((ends.abs() >= NO_BOUND).any()):
            raise ValueError(
                "network.squash_actions needs an action space with finite bounds. Set it to false"
            )
        # The clamp makes ``in_units`` return 0, not NaN, where low equals high.
        self.bounds = Interval(ends.mean(0), ((ends[1] - ends[0]) / 2.0).clamp(min=1e-30))

    def evaluate(self, outputs: Tensor, draws: Tensor) -> Evaluated:
        """Returns log-densities and estimated entropies for ``draws``, the samples before tanh."""
        gaussian = super().evaluate(outputs, draws)
        mean, log_std = outputs.chunk(2, dim=-1)
        noise = ((draws - mean) * torch.exp(-log_std)).detach()
        reparameterised = torch.addcmul(mean, log_std.exp(), noise)
        log_probabilities = gaussian.log_probabilities - _log_tanh_derivative(draws)
        entropies = gaussian.entropies + _log_tanh_derivative(reparameterised)
        return Evaluated(log_probabilities, entropies)

    def sample_in_units(self, outputs: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        """Samples actions f32[B, D] in -1 .. 1, and returns them with their log-densities f32[B].

        An action is tanh(mean + std * ``noise``), where ``outputs`` has the means, then the log
        standard deviations. Gradients pass through it (the reparameterisation trick).
        """
        draws = self.draw(outputs, noise)
        log_std = outputs[..., self._dimensions :]
        gaussian_log_density = self._log_density(noise, log_std)
        return draws.tanh(), gaussian_log_density - _log_tanh_derivative(draws)

    def actions(self, draws: Tensor) -> Tensor:
        """Applies tanh to the Gaussian samples ``draws``, and scales them to [low, high]."""
        return self.bounds.stretched(draws.tanh())

    def describe(self) -> str:
        """Returns "squashed gaussian D" for D action dimensions."""
        return f"squashed {super().describe()}"


def _log_tanh_derivative(draws: Tensor) -> Tensor:
    """Returns tanh's correction to a log-density: log(1 - tanh(u)^2), summed over the last axis.

    ``draws`` are the Gaussian samples u. The equal form 2 (log 2 - u - softplus(-2 u)) stays exact
    where tanh rounds to 1.
    """
    return 2.0 * (math.log(2.0) - draws - functional.softplus(-2.0 * draws)).sum(-1)


def distribution_for(space: ActionSpace, *, squash: bool = False) -> Distribution:
    """Returns the policy's distribution for an action space: categorical or Gaussian.

    Args:
        space: The action space.
        squash: Whether tanh keeps continuous actions within their bounds. Other spaces ignore it.
    """
    match space:
        case Discrete(n):
            return Categorical(n)
        case MultiDiscrete(sizes):
            return MultiCategorical(sizes)
        case Box(low, high):
            if squash:
                return SquashedGaussian(low, high)
            return Gaussian(len(low), unusual_interval(low, high))
