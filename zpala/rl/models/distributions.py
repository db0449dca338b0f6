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

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from zpala.rl.action_spaces import NO_BOUND, ActionSpace, Box, Discrete, MultiDiscrete

# The logit or value of a forbidden action. It is finite, because entropies and targets multiply
# it by 0.
ILLEGAL = -1e30


class LogProbsAndEntropy(NamedTuple):
    """The log-probabilities f32[B] of sampled actions, and the entropies f32[B] of their distributions."""

    log_probabilities: Tensor
    entropies: Tensor


class Distribution(ABC):
    """The base class of action distributions, whose parameters are the policy network's outputs.

    A draw is a sample of the distribution. It is the action itself, unless ``latent`` is True.
    """

    outputs: int  # the number P of outputs that the policy head must have
    noise_shape: tuple[int, ...]  # the shape of the noise for one draw
    latent = False

    @property
    def draw_shape(self) -> tuple[int, ...]:
        """The shape of one raw sample, which the rollout stores if samples differ from actions (``latent``)."""
        return self.noise_shape

    @abstractmethod
    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        """Fills ``noise`` f32[..., *noise_shape] with the random numbers for sampling actions."""

    def noise(self, size: Sequence[int], generator: torch.Generator, device: torch.device | str) -> Tensor:
        """Returns the random numbers f32[*size, *noise_shape] from which ``draw`` computes samples."""
        noise = torch.empty((*size, *self.noise_shape), dtype=torch.float32, device=device)
        self.fill(noise, generator)
        return noise

    @abstractmethod
    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        """Returns raw samples [B, ...] for the policy's ``outputs``. All randomness is in ``noise``."""

    @abstractmethod
    def mode(self, outputs: Tensor) -> Tensor:
        """Returns the distribution's mode [B, ...] for the policy's ``outputs``, before any conversion to actions."""

    @abstractmethod
    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        """Returns the log-probabilities or log-densities of ``draws``, and the entropies."""

    def max_entropies(self, outputs: Tensor) -> Tensor | None:
        """Returns the entropies f32[B] of uniform distributions over the legal actions; None for continuous ones."""
        return None

    def actions(self, draws: Tensor) -> Tensor:
        """Converts the distribution's raw samples ``draws`` to actions for the environment, for example with tanh."""
        return draws

    def choose(self, outputs: Tensor, sampler: torch.Generator | None) -> Tensor:
        """Samples actions [B, ...] with ``sampler``, or returns the most probable ones for None."""
        if sampler is None:
            return self.actions(self.mode(outputs))
        noise = self.noise((len(outputs),), sampler, outputs.device)
        return self.actions(self.draw(outputs, noise))

    @abstractmethod
    def describe(self) -> str:
        """Returns the type and size, such as "gaussian 6", which must be equal on all nodes."""


class Categorical(Distribution):
    """A softmax distribution over n actions."""

    def __init__(self, n: int) -> None:
        self.outputs = n
        self.noise_shape = (n,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        # The argmax of logits plus Gumbel noise is a sample of their softmax. Gumbel noise is the
        # negative logarithm of exponential noise.
        noise.exponential_(generator=generator)
        noise.clamp_(min=torch.finfo(torch.float32).tiny)
        noise.log_().neg_()

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        return torch.argmax(outputs + noise, dim=-1)

    def mode(self, outputs: Tensor) -> Tensor:
        return outputs.argmax(dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        log_policy = torch.log_softmax(outputs, dim=-1)
        chosen = log_policy.gather(-1, draws.unsqueeze(-1)).squeeze(-1)
        return LogProbsAndEntropy(chosen, -(log_policy.exp() * log_policy).sum(-1))

    def max_entropies(self, outputs: Tensor) -> Tensor:
        return (outputs != ILLEGAL).sum(-1).clamp(min=1).log()

    def describe(self) -> str:
        return str(self.outputs)


class MultiCategorical(Distribution):
    """K independent softmax distributions, one for each choice of a MultiDiscrete space."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self._parts = [Categorical(n) for n in sizes]
        self._sizes = list(sizes)
        self.outputs = sum(sizes)
        self.noise_shape = (self.outputs,)

    def fill(self, noise: Tensor, generator: torch.Generator) -> None:
        self._parts[0].fill(noise, generator)  # All choices need the same type of noise.

    def draw(self, outputs: Tensor, noise: Tensor) -> Tensor:
        return self.mode(outputs + noise)

    def mode(self, outputs: Tensor) -> Tensor:
        logits = torch.split(outputs, self._sizes, dim=-1)
        return torch.stack([part.argmax(dim=-1) for part in logits], dim=-1)

    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        logits = torch.split(outputs, self._sizes, dim=-1)
        parts = [
            part.evaluate(part_logits, draw)
            for part, part_logits, draw in zip(self._parts, logits, draws.unbind(-1), strict=True)
        ]
        return LogProbsAndEntropy(
            torch.stack([part.log_probabilities for part in parts]).sum(0),
            torch.stack([part.entropies for part in parts]).sum(0),
        )

    def max_entropies(self, outputs: Tensor) -> Tensor:
        logits = torch.split(outputs, self._sizes, dim=-1)
        entropies = [part.max_entropies(part_logits) for part, part_logits in zip(self._parts, logits, strict=True)]
        return torch.stack(entropies).sum(0)

    def describe(self) -> str:
        return "+".join(map(str, self._sizes))


class ActionRescaling:
    """Rescales actions linearly between -1 .. 1 and ``middle`` +- ``half``, on any device."""

    def __init__(self, middle: Tensor, half: Tensor) -> None:
        self._by_device = {middle.device: (middle, half)}

    def stretched(self, units: Tensor) -> Tensor:
        """Rescales from -1 .. 1 to the action range."""
        middle, half = self._on(units.device)
        return torch.addcmul(middle, half, units)

    def in_units(self, numbers: Tensor) -> Tensor:
        """Rescales from the action range to -1 .. 1."""
        middle, half = self._on(numbers.device)
        return (numbers - middle) / half

    def shifted(self, numbers: Tensor, units: Tensor) -> Tensor:
        """Returns the actions ``numbers`` plus the offsets ``units``, which are in units of half the action range."""
        return torch.addcmul(numbers, self._on(units.device)[1], units)

    def _on(self, device: torch.device) -> tuple[Tensor, Tensor]:
        if device not in self._by_device:
            middle, half = next(iter(self._by_device.values()))
            with torch.inference_mode(False):  # autograd may need the copies later
                self._by_device[device] = middle.to(device), half.to(device)
        return self._by_device[device]


def unusual_interval(low: Sequence[float], high: Sequence[float]) -> ActionRescaling | None:
    """Returns a rescaling for action bounds that don't suit a standard Gaussian, or None if all do.

    Outputs of magnitude 1 suit infinite bounds, and bounds around 0 that are 0.2 to 20 apart.
    Between 0 and 1000 they would only reach the lowest thousandth. So in such dimensions, the result
    maps -1 .. 1 to ``low`` .. ``high``.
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
    return ActionRescaling(torch.where(usual, 0.0, middle).float(), torch.where(usual, 1.0, half).float())


class Gaussian(Distribution):
    """D independent Gaussians. Samples may leave the action space; the environment clips them.

    With an ``interval``, samples are rescaled from -1 .. 1 to that action range. Means, standard deviations and
    densities refer to the unscaled samples.
    """

    def __init__(self, dimensions: int, interval: ActionRescaling | None = None) -> None:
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

    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        mean, log_std = outputs.chunk(2, dim=-1)
        if self._interval is not None:
            draws = self._interval.in_units(draws)
        noise = (draws - mean) * torch.exp(-log_std)
        log_probabilities = self._log_density(noise, log_std)
        entropies = log_std.sum(-1) + 0.5 * self._dimensions * math.log(2.0 * math.pi * math.e)
        return LogProbsAndEntropy(log_probabilities, entropies)

    def initial(self, space: Box) -> tuple[Tensor, Tensor]:
        """Returns the means and log standard deviations f32[D] with which a policy for ``space`` starts.

        With two bounds, the mean is their midpoint. If the midpoint is not 0, the standard deviation is half the range.
        With one bound, the mean is the value nearest to 0 that is at least one standard deviation inside the bound.
        """
        ends = torch.tensor([space.low, space.high], dtype=torch.float32)
        is_bounded = (ends.abs() < NO_BOUND).all(0)
        low, high = ends if self._interval is None else self._interval.in_units(ends)
        means = torch.where(is_bounded, (low + high) / 2.0, torch.zeros_like(low).clamp(low + 1.0, high - 1.0))
        is_shifted = is_bounded & (means != 0.0) & (low < high)
        return means, torch.where(is_shifted, ((high - low) / 2.0).log(), 0.0)

    def describe(self) -> str:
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
    """

    latent = True

    def __init__(self, low: Sequence[float], high: Sequence[float]) -> None:
        super().__init__(len(low))
        ends = torch.tensor([low, high], dtype=torch.float32)
        if bool((ends.abs() >= NO_BOUND).any()):
            raise ValueError("network.squash_actions needs an action space with finite bounds. Set it to false")
        # The clamp makes ``in_units`` return 0, not NaN, where low equals high.
        self.bounds = ActionRescaling(ends.mean(0), ((ends[1] - ends[0]) / 2.0).clamp(min=1e-30))

    def evaluate(self, outputs: Tensor, draws: Tensor) -> LogProbsAndEntropy:
        gaussian = super().evaluate(outputs, draws)
        mean, log_std = outputs.chunk(2, dim=-1)
        noise = ((draws - mean) * torch.exp(-log_std)).detach()
        reparameterised = torch.addcmul(mean, log_std.exp(), noise)
        log_probabilities = gaussian.log_probabilities - _log_tanh_derivative(draws)
        entropies = gaussian.entropies + _log_tanh_derivative(reparameterised)
        return LogProbsAndEntropy(log_probabilities, entropies)

    def sample_in_units(self, outputs: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        """Returns actions f32[B, D] in -1 .. 1 and their log-densities, both with gradients."""
        draws = super().draw(outputs, noise)
        log_std = outputs[..., self._dimensions :]
        gaussian_log_density = self._log_density(noise, log_std)
        return draws.tanh(), gaussian_log_density - _log_tanh_derivative(draws)

    def actions(self, draws: Tensor) -> Tensor:
        return self.bounds.stretched(draws.tanh())

    def describe(self) -> str:
        return f"squashed {super().describe()}"


def _log_tanh_derivative(draws: Tensor) -> Tensor:
    """Returns the sum of log(1 - tanh(u)^2), in a form that stays exact where tanh rounds to 1."""
    return 2.0 * (math.log(2.0) - draws - functional.softplus(-2.0 * draws)).sum(-1)


def distribution_for(space: ActionSpace, *, squash: bool = False) -> Distribution:
    match space:
        case Discrete(n):
            return Categorical(n)
        case MultiDiscrete(sizes):
            return MultiCategorical(sizes)
        case Box(low, high):
            if squash:
                return SquashedGaussian(low, high)
            return Gaussian(len(low), unusual_interval(low, high))
