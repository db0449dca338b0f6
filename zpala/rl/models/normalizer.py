"""Normalises observations with running statistics.

The statistics are parameters without a gradient, so that gossip and checkpoints include them.

They are sums instead of mean and variance, because averaging two nodes' sums merges their
statistics: (a/2 + b/2) / (m/2 + n/2) is the mean of all m + n observations.

The sums are those of x - origin. Without that shift, float32 couldn't hold the squares of values
near 101,325 precisely enough to show a deviation of 80. All nodes have the same origin, because
they start with the parameters of one node.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from zpala.rl.models.activation_cache import ImageScaling

# An observation's weight falls to 1 / e after a node has seen this many further observations.
HORIZON = 1_000_000.0
CLIP = 10.0  # The largest absolute value of a normalised observation.
# This is added to the variance, because deviations below 1e-8 are an environment's rounding errors.
EPSILON = 1e-16
# Deviations below this fraction of the mean are rounding errors of float32.
ROUNDING = 2.0**-22
# Distances from the origin are clipped to this value, so that their squares are finite in float32.
DISTANCE_MAX = 1e15
# Collected observations are added to the parameters at the latest when there are this many.
COLLECTED_MAX = 10_000
# An element is extreme at this many standard deviations from its mean. It counts as a new state once that has happened
# in more than a share of the observations so far, or more than a number of times.
EXTREME = 100.0
NEW_STATE_SHARE = 0.1
NEW_STATE_COUNT = 512
# The prefix of the names of running statistics among a network's parameters.
STATISTICS = "inputs.normalizer."


class Normalizer(nn.Module):
    """Computes (x - mean) / std for every element of an observation, clipped to +-10.

    VecNormalize of OpenAI baselines and of stable-baselines3 does the same. Elements that never
    vary become 0. Before the first ``count``, the result is x - origin, clipped to +-1.

    ``weight``, ``total`` and ``squares`` are the weighted sums of 1, x - origin and (x - origin)^2.
    They are divided by ``HORIZON``, so that they are about as large as other parameters. An
    observation's weight starts at 1 and falls by the factor 1 - 1 / HORIZON with every later
    observation, so that the statistics follow a changing policy.

    The sums of one small rollout would be lost in rounding. So observations are first collected in
    float64. They are added to the parameters when their number reaches a hundredth of all earlier
    ones, or ``COLLECTED_MAX``.

    A few extreme values, such as those of a broken sensor, would raise the variance until all usual values become 0.
    So an extreme value counts as one standard deviation, until such values are frequent.
    """

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size
        self.fixed = False  # whether the statistics are frozen
        self.origin = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self.weight = nn.Parameter(torch.zeros(1, dtype=torch.float32), requires_grad=False)
        self.total = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self.squares = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self._collected: Tensor  # f64[1 + 2 D], the sums of 1, x - origin and (x - origin)^2.
        self.register_buffer("_collected", torch.zeros(1 + 2 * size, dtype=torch.float64), persistent=False)
        self._extremes: Tensor  # f64[D], the number of extreme values, which decays like the sums.
        self.register_buffer("_extremes", torch.zeros(size, dtype=torch.float64), persistent=False)
        self._collected_count = 0  # The number of observations in ``_collected``.
        self._added_count = 0  # The number of observations that are already in the parameters.

    def forward(self, x: Tensor) -> Tensor:
        mean, scale = self.statistics()
        limit = torch.full_like(self.weight, CLIP).where(self.weight > 0.0, 1.0)
        # This order of the subtractions has the smallest rounding error.
        return ((x - self.origin - mean) * scale).clamp(-limit, limit)

    def statistics(self) -> tuple[Tensor, Tensor]:
        """Returns the running mean minus ``origin``, and 1 / std, each f32[D].

        Before the first observation, they are 0 and 1. For elements that never vary, 0 replaces 1 / std.
        """
        seen = self.weight > 0.0
        weight = torch.where(seen, self.weight, 1.0)
        mean = self.total / weight
        square = self.squares / weight
        variance = square - mean.square()
        varies = variance > 1e-6 * square
        rounding = ROUNDING * (self.origin + mean)
        scale = torch.where(varies, (variance + rounding.square() + EPSILON).rsqrt(), 0.0)
        return mean, torch.where(seen, scale, 1.0)

    @torch.no_grad()
    def start(self, x: Tensor) -> None:
        """Sets the centring offset ``origin`` to the median of a run's first observations ``x`` f32[B, D]."""
        self.origin.copy_(x.cpu().median(0).values)  # CUDA has no deterministic kernel for it.

    @torch.no_grad()
    def collect(self, x: Tensor, valid: Tensor, limit: float | Tensor = math.inf) -> None:
        """Collects the observations ``x`` f32[B, D] where ``valid``. Call ``count`` afterwards.

        Extreme values whose size exceeds ``limit`` never count as new states.
        """
        if self.fixed:
            return
        valid_count = valid.sum().double().unsqueeze(0)
        x = torch.where(valid.unsqueeze(-1), self._distances(x, valid, valid_count, limit), 0.0)
        self._collected += torch.cat([valid_count, x.sum(0), x.square().sum(0)])

    @torch.no_grad()
    def count(self, observations: int) -> None:
        """Counts the B observations of the last ``collect``, and updates the statistics if there are enough."""
        if self.fixed:
            return
        self._collected_count += observations
        if self._collected_count < min(COLLECTED_MAX, self._added_count // 100):
            return
        count = self._collected[0]
        decay = torch.exp(-count / HORIZON)
        new_weight = torch.where(count > 0.0, (1.0 - decay) / count.clamp(min=1.0), 0.0)
        collected = torch.split(self._collected, [1, self.size, self.size])
        for sums, added in zip((self.weight, self.total, self.squares), collected, strict=True):
            sums.copy_(sums.double() * decay + new_weight * added)
        self._collected.zero_()
        self._extremes *= decay
        self._added_count += self._collected_count
        self._collected_count = 0

    def _distances(self, x: Tensor, valid: Tensor, valid_count: Tensor, limit: float | Tensor) -> Tensor:
        """Returns x - origin as f64[B, D], with rare extreme values at one standard deviation from the mean."""
        mean, scale = self.statistics()
        # An element that has never varied has no standard deviation, so its size takes that place.
        has_varied = (self.weight > 0.0) & (scale > 0.0)
        std = torch.where(has_varied, 1.0 / scale, (self.origin + mean).abs().clamp(min=1.0))
        distances = (x.double() - self.origin.double()).clamp(-DISTANCE_MAX, DISTANCE_MAX)
        deviations = distances - mean
        is_extreme = valid.unsqueeze(-1) & (deviations.abs() > EXTREME * std)
        is_above_limit = x.abs() > limit
        new_extremes = (is_extreme & ~is_above_limit).sum(0)
        self._extremes += new_extremes
        count = HORIZON * self.weight + self._collected[0] + valid_count
        is_rare = self._extremes <= (NEW_STATE_SHARE * count).clamp(1.0, NEW_STATE_COUNT)
        self._extremes *= is_rare | (new_extremes > 0)  # The count starts anew once the statistics cover a new state.
        # Even among new states, a single value may be wrong. So the largest counts at most as much as the next.
        sizes = torch.where(is_extreme, deviations.abs(), 0.0)
        second_largest = torch.cat([sizes, sizes.new_zeros(2, self.size)]).topk(2, dim=0).values[1]
        counted = torch.where(is_rare | is_above_limit, std, sizes.minimum(second_largest.maximum(EXTREME * std)))
        return torch.where(is_extreme, mean + counted * deviations.sign(), distances)


class BackgroundSubtraction(ImageScaling):
    """Computes ``GAIN`` (x - mean) for images x in [0, 1], with a running mean for each pixel.

    Frames of a game differ in few pixels, and the static pixels only add noise to the gradient. All pixels share one
    gain, because dividing by a per-pixel standard deviation would amplify pixels that hardly ever change.
    """

    GAIN = 8.0
    RATE = 1e-3  # the weight of each rollout in the mean
    SAMPLES = 16  # Successive frames are so similar that a subsample of at most this size represents a rollout.

    def __init__(self, shape: Sequence[int]) -> None:
        super().__init__()
        channels, height, width = shape
        self.fixed = False
        self.weight = nn.Parameter(torch.zeros(1, dtype=torch.float32), requires_grad=False)
        # The channels come last, as in the images on a CPU.
        self.total = nn.Parameter(torch.zeros(height, width, channels, dtype=torch.float32), requires_grad=False)

    def _scale(self, x: Tensor, factor: float) -> Tensor:
        mean = self.total / self.weight.clamp(min=1e-12)
        return x.sub_(mean.permute(2, 0, 1)).mul_(self.GAIN * factor)

    def start(self, images: Tensor) -> None:
        self.collect(images, images.new_ones(len(images), dtype=torch.bool))

    @torch.no_grad()
    def collect(self, images: Tensor, valid: Tensor, limit: float | Tensor = math.inf) -> None:
        """Adds the ``images`` [B, C, H, W] where ``valid`` to the mean, with their pixels clipped to +-``limit``."""
        if not self.fixed:
            stride = math.ceil(len(images) / self.SAMPLES) | 1  # An even stride would miss environments.
            weights = valid[::stride].float() / len(valid[::stride])
            self.weight.lerp_(weights.sum(), self.RATE)
            pixels = images[::stride].float()
            if isinstance(limit, Tensor) or limit < math.inf:
                pixels = pixels.clamp(min=-limit).clamp(max=limit)
            self.total.lerp_(torch.tensordot(weights, pixels, dims=1).permute(1, 2, 0), self.RATE)
