"""Running statistics of vector observations. They are parameters without a gradient, so that gossip and checkpoints include them.

They are sums instead of mean and variance, because averaging two nodes' sums merges their statistics: (a/2 + b/2) / (m/2 + n/2) is the mean
of all m + n observations. The sums are those of x - origin: float32 can't hold squares of 101,325 precisely enough to show a deviation of
80. All nodes have the same origin, because they start with the parameters of one node.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

HORIZON = 1_000_000.0  # observations of one node after which an old one weighs 1 / e
CLIP = 10.0
# added to the variance: smaller deviations than 1e-8 are errors of a simulator's arithmetic
EPSILON = 1e-16
ROUNDING = 2.0**-22  # relative to the mean: smaller deviations are rounding errors of float32
# largest distance from the origin that counts: the squares of larger ones are infinite in float32
FAR = 1e15
FOLD = 10_000  # observations
# prefix of the names of running statistics among a network's parameters
STATISTICS = "inputs.normalizer."


class Normalizer(nn.Module):
    """(x - mean) / std of every element, limited to +-10 (as OpenAI baselines' VecNormalize and stable-baselines3's).

    ``weight``, ``total`` and ``squares`` are the weighted sums of 1, x - origin and (x - origin)^2, divided by ``HORIZON`` so that they
    have the size of a parameter. An observation's weight falls from 1 by a factor of 1 - 1 / HORIZON with every later one, so that the
    statistics follow a changing policy. Elements that never vary become 0. Before the first ``observe``, the result is x - origin, limited
    to +-1.

    The sums of a small rollout would be lost in rounding. So the node first collects observations in float64, and adds them when they are a
    hundredth of all before, or ``FOLD``.

    Args:
        size: D, elements of an observation.
    Attributes:
        fixed: ignore new observations.
    """

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size
        self.fixed = False
        self.origin = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self.weight = nn.Parameter(torch.zeros(1, dtype=torch.float32), requires_grad=False)
        self.total = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self.squares = nn.Parameter(torch.zeros(size, dtype=torch.float32), requires_grad=False)
        self._collected: Tensor  # f64[1 + 2 D], sums of 1, x - origin and (x - origin)^2
        self.register_buffer(
            "_collected", torch.zeros(1 + 2 * size, dtype=torch.float64), persistent=False
        )
        self._waiting = self._folded = 0  # observations collected, and added

    def forward(self, x: Tensor) -> Tensor:
        """f32[B, D] -> f32[B, D]."""
        mean, scale = self.statistics()
        limit = torch.full_like(self.weight, CLIP).where(self.weight > 0.0, 1.0)
        # in this order, which rounds least
        return ((x - self.origin - mean) * scale).clamp(-limit, limit)

    def statistics(self) -> tuple[Tensor, Tensor]:
        """Mean of x - origin and 1 / standard deviation, f32[D] each; 0 and 1 before the first observation, 1 / std is 0 where nothing
        varies."""
        seen = self.weight > 0.0
        weight = torch.where(seen, self.weight, 1.0)
        mean, square = self.total / weight, self.squares / weight
        variance = square - mean.square()
        varies = variance > 1e-6 * square
        rounding = ROUNDING * (self.origin + mean)
        scale = torch.where(varies, (variance + rounding.square() + EPSILON).rsqrt(), 0.0)
        return mean, torch.where(seen, scale, 1.0)

    @torch.no_grad()
    def start(self, x: Tensor) -> None:
        """Takes the origin from the first observations ``x`` f32[B, D] of a run: their median, which isn't far from all later ones."""
        self.origin.copy_(x.median(0).values)

    @torch.no_grad()
    def observe(self, x: Tensor, valid: Tensor) -> None:
        """Adds ``x`` f32[B, D] where ``valid`` bool[B]."""
        if self.fixed:
            return
        x = torch.where(valid.unsqueeze(-1), x.double() - self.origin.double(), 0.0).clamp(
            -FAR, FAR
        )
        self._collected += torch.cat(
            [valid.sum().double().unsqueeze(0), x.sum(0), x.square().sum(0)]
        )
        self._waiting += len(valid)
        if self._waiting < min(FOLD, self._folded // 100):
            return
        count = self._collected[0]
        kept = torch.exp(-count / HORIZON)
        share = torch.where(count > 0.0, (1.0 - kept) / count.clamp(min=1.0), 0.0)
        collected = torch.split(self._collected, [1, self.size, self.size])
        for sums, added in zip((self.weight, self.total, self.squares), collected, strict=True):
            sums.copy_(sums.double() * kept + share * added)
        self._collected.zero_()
        self._folded, self._waiting = self._folded + self._waiting, 0

    def state(self) -> Tensor:
        """The collected observations that aren't in the parameters yet, f64[3 + 2 D]."""
        return torch.cat(
            [
                self._collected.cpu(),
                torch.tensor([self._folded, self._waiting], dtype=torch.float64),
            ]
        )

    def load_state(self, state: Tensor) -> None:
        """Restores what ``state`` returned."""
        self._collected.copy_(state[:-2])
        self._folded, self._waiting = int(state[-2]), int(state[-1])
