"""Your own network, named by file and class: residual layers (He et al. 2016, arXiv 1512.03385).

    zpala launch -n 2 --network examples/custom_network.py:Residual --network-arg blocks=3 --total-env-steps 200000

It can be any ``torch.nn.Module``. zpala creates it with the shape of an observation and the arguments, and adds the
heads for policy and value.
"""

import math

from torch import Tensor, nn


class Residual(nn.Module):
    """Observations f32[batch, *shape] -> features f32[batch, width]."""

    def __init__(self, shape: tuple[int, ...], width: int = 64, blocks: int = 2) -> None:
        super().__init__()
        self.first = nn.Linear(math.prod(shape), width)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, width), nn.ReLU()) for _ in range(blocks)
        )

    def forward(self, observations: Tensor) -> Tensor:
        x: Tensor = self.first(observations.flatten(1))
        for block in self.blocks:
            x = x + block(x)
        return x
