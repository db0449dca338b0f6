"""Trunks: the layers between an observation and the heads of a network.

Weights are orthogonal with gain sqrt 2, biases 0; a trunk can change them in ``emphasise``.
"""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from zpala.rl.environments.observations import IMAGE_MIN, ObservationPart, is_image
from zpala.rl.models.activation_cache import Convolution, Linear, Scaling

Activation = Literal["tanh", "relu"]
ACTIVATIONS = {"tanh": torch.tanh_, "relu": torch.relu_}  # in place: faster

# Between 1 / the standard deviation of Pong's pixels (scaled to [0, 1]) over picture and time, 5, and 1 / that of one pixel over time, 40.
CONTRAST = 10.0

# An environment may have changed torch's default dtype.
linear, _convolution = (
    partial(nn.Linear, dtype=torch.float32),
    partial(Convolution, dtype=torch.float32),
)


def as_numbers(x: Tensor) -> Tensor:
    """Bytes as f32 in [0, 1], everything else as it is."""
    return x.to(torch.float32) * (1.0 / 255.0) if x.dtype is torch.uint8 else x


def part_of(rows: Tensor | Mapping[str, Tensor], part: ObservationPart) -> Tensor:
    """The values of ``part`` in packed ``rows`` u8[B, row_bytes], or by name if ``rows`` is a mapping, as in ``zpala export``."""
    if isinstance(rows, Mapping):
        return rows[part.name].flatten(1)
    found = rows[:, part.offset : part.offset + part.nbytes]
    return found.view(torch.float32) if part.dtype == "float32" else found


class Trunk(nn.Module, ABC):
    """Observations, prepared by ``network.Inputs``, -> features f32[B, ``size``].

    Attributes:
        name: as ``network.name`` in the run file.
    """

    name: str
    size: int

    @abstractmethod
    def forward(self, observation: Any) -> Tensor:
        """Observations [B, ...] (of ``Combined`` a tuple) -> f32[B, ``size``]."""

    @abstractmethod
    def layers(self) -> str:
        """A short description: sizes from the channels of the observation on, and the activation."""

    def emphasise(self) -> None:
        """Changes initial weights, after all of them have been set."""


class MLP(Trunk):
    """Fully connected layers on the flattened observation; bytes are scaled to [0, 1].

    Args:
        hidden_sizes: widths of the hidden layers, at least one.
    """

    name = "mlp"

    def __init__(
        self, observation_shape: Sequence[int], hidden_sizes: Sequence[int], activation: Activation
    ) -> None:
        super().__init__()
        self.size = hidden_sizes[-1]
        self._activation_name = activation
        self._activation = ACTIVATIONS[activation]
        self._sizes = [math.prod(observation_shape), *hidden_sizes]
        self.hidden = nn.ModuleList(linear(a, b) for a, b in itertools.pairwise(self._sizes))

    def forward(self, observation: Tensor) -> Tensor:
        x = as_numbers(observation.flatten(1))
        for layer in self.hidden:
            x = self._activation(layer(x))
        return x

    def layers(self) -> str:
        return f"{'-'.join(map(str, self._sizes))} {self._activation_name}"


class ImageTrunk(Trunk):
    """Base of trunks for images (channels, height, width).

    Args:
        channels_last: memory layout of the activations; parameters stay contiguous, results are equal up to rounding.
    Attributes:
        SIZE_MIN: of height and width, in pixels.
    """

    SIZE_MIN: ClassVar[int] = IMAGE_MIN

    def __init__(self, channels_last: bool) -> None:
        super().__init__()
        self.scaled = Scaling(channels_last)


class Convolutions(ImageTrunk):
    """Convolutions without padding, then a linear layer, all with ReLU.

    Frames of a game differ in few pixels; the others only add noise to the policy's gradient. With ``contrast`` the weights of every hidden
    unit start with mean 0, so that an even background gives 0, and those of the first layer are ten times larger (``CONTRAST``). This
    replaces standardised pixels, which would need shared statistics. Learning rates published for RMSprop don't apply.
    examples/docs/results/README.md shows the effect.

    Args:
        contrast: initial weights as above; otherwise orthogonal.
    Attributes:
        CONVOLUTIONS: (channels, kernel size, stride) of each.
        UNITS: width of the linear layer.
    """

    CONVOLUTIONS: ClassVar[tuple[tuple[int, int, int], ...]]
    UNITS: ClassVar[int]
    convolution1: Convolution
    convolution2: Convolution  # not in every network

    def __init__(
        self,
        observation_shape: Sequence[int],
        *,
        channels_last: bool = False,
        contrast: bool = False,
    ) -> None:
        super().__init__(channels_last)
        self.contrast = contrast
        channels, height, width = observation_shape
        convolutions, self.size = self.layout(min(height, width))
        self._channels = [channels, *(layer[0] for layer in convolutions)]
        self._convolutions: list[Convolution] = []
        for inputs, (outputs, kernel_size, stride) in zip(
            self._channels[:-1], convolutions, strict=True
        ):
            self._convolutions.append(_convolution(inputs, outputs, kernel_size, stride))
            self.add_module(f"convolution{len(self._convolutions)}", self._convolutions[-1])
            height, width = ((pixels - kernel_size) // stride + 1 for pixels in (height, width))
        self.hidden = Linear(self._channels[-1] * height * width, self.size, dtype=torch.float32)

    @classmethod
    def layout(cls, side: int) -> tuple[tuple[tuple[int, int, int], ...], int]:
        """Convolutions and units for images whose shorter side has so many pixels."""
        return cls.CONVOLUTIONS, cls.UNITS

    def forward(self, observation: Tensor) -> Tensor:
        x = self.scaled(observation)
        for convolution in self._convolutions[:-1]:
            x = functional.relu(convolution(x), inplace=True)
        x = functional.relu(self._convolutions[-1](x).flatten(1), inplace=True)
        return functional.relu(self.hidden(x), inplace=True)

    def emphasise(self) -> None:
        if self.contrast:
            layers: list[nn.Conv2d | nn.Linear] = [*self._convolutions, self.hidden]
            for layer in layers:
                layer.weight -= layer.weight.mean(tuple(range(1, layer.weight.dim())), keepdim=True)
            self.convolution1.weight *= CONTRAST

    def layers(self) -> str:
        return f"{'-'.join(map(str, self._channels))}-{self.hidden.in_features}-{self.size} relu"


class NatureCNN(Convolutions):
    """Three convolutions and a linear layer of 512 (Mnih et al. 2015, doi 10.1038/nature14236).

    Its kernels need 36 x 36 pixels. Smaller images get the same channels with kernels of 3 x 3. Below 20 pixels it is MinAtar's network:
    one convolution of 16 channels and a linear layer of 128 (Young and Tian 2019, arXiv 1903.03176), which learns those games much faster.
    """

    name = "nature_cnn"
    CONVOLUTIONS, UNITS = ((32, 8, 4), (64, 4, 2), (64, 3, 1)), 512
    SMALL = ((32, 3, 1), (64, 3, 2), (64, 3, 2))

    @classmethod
    def layout(cls, side: int) -> tuple[tuple[tuple[int, int, int], ...], int]:
        return (
            (cls.CONVOLUTIONS if side >= 36 else cls.SMALL, cls.UNITS)
            if side >= 20
            else (((16, 3, 1),), 128)
        )


class NipsCNN(Convolutions):
    """Two convolutions and a linear layer of 256 (Mnih et al. 2013, arXiv 1312.5602; also A3C's and PAAC's). Images of at least 20 x 20."""

    name = "nips_cnn"
    SIZE_MIN = 20
    CONVOLUTIONS, UNITS = ((16, 8, 4), (32, 4, 2)), 256


class Block(nn.Module):
    """x + f(x), where f is ReLU, convolution, ReLU, convolution."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.convolution1 = _convolution(channels, channels, 3, 1, padding=1)
        self.convolution2 = _convolution(channels, channels, 3, 1, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.convolution2(functional.relu(self.convolution1(functional.relu(x))))
        return x + y


class Stage(nn.Module):
    """A convolution, a pool that halves height and width, then two residual blocks of two convolutions each; all 3 x 3 and padded."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.convolution = _convolution(inputs, outputs, 3, 1, padding=1)
        self.block1 = Block(outputs)
        self.block2 = Block(outputs)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(self.convolution(x), kernel_size=3, stride=2, padding=1)
        y: Tensor = self.block2(self.block1(x))
        return y


class ImpalaResNet(ImageTrunk):
    """The deep network of Espeholt et al. 2018 (IMPALA, arXiv 1802.01561, figure 3).

    Fifteen convolutions in three stages of 16, 32 and 32 channels, then a linear layer of 256.

    Two kinds of weights start smaller, because every block would double the variance: convolutions whose input has no ReLU by the root of
    2, the second convolution of a block by the root of the number of blocks (a part of Fixup, Zhang et al. 2019, arXiv 1901.09321).
    """

    name = "impala_resnet"
    size = 256
    CHANNELS = (16, 32, 32)

    def __init__(
        self,
        observation_shape: Sequence[int],
        *,
        channels_last: bool = False,
        contrast: bool = False,
    ) -> None:
        if contrast:
            raise ValueError(
                "initial_weights = contrast works only for nature_cnn and nips_cnn: padded convolutions see an edge in every image"
            )
        super().__init__(channels_last)
        channels, height, width = observation_shape
        self._channels = [channels, *self.CHANNELS]
        self.stages = nn.ModuleList(Stage(a, b) for a, b in itertools.pairwise(self._channels))
        for _ in self.CHANNELS:
            height, width = (height + 1) // 2, (width + 1) // 2
        self.hidden = Linear(self._channels[-1] * height * width, self.size, dtype=torch.float32)

    def emphasise(self) -> None:
        stages = [module for module in self.stages if isinstance(module, Stage)]
        blocks = [block for stage in stages for block in (stage.block1, stage.block2)]
        for stage in stages:
            stage.convolution.weight *= 0.5**0.5
        for block in blocks:
            block.convolution2.weight *= len(blocks) ** -0.5

    def forward(self, observation: Tensor) -> Tensor:
        x = self.scaled(observation)
        for stage in self.stages:
            x = stage(x)
        return functional.relu(self.hidden(functional.relu(x).flatten(1)))

    def layers(self) -> str:
        return f"{'-'.join(map(str, self._channels))}-{self.hidden.in_features}-{self.size} relu"


class Combined(Trunk):
    """One vector and several images (see ``network.Inputs``): a trunk for every image, then an MLP on all features.

    Args:
        parts: of an observation.
        images: the trunk of every part that is an image, by the part's name, in their order.
    """

    def __init__(
        self,
        parts: Sequence[ObservationPart],
        images: Mapping[str, Trunk],
        hidden_sizes: Sequence[int],
        activation: Activation,
    ) -> None:
        super().__init__()
        self.images = nn.ModuleList(images.values())
        self._parts = [part for part in parts if part.name not in images]
        numbers = sum(math.prod(part.shape) for part in self._parts)
        self.together = MLP(
            (numbers + sum(trunk.size for trunk in images.values()),), hidden_sizes, activation
        )
        self.size = self.together.size
        self.name = "+".join([*(trunk.name for trunk in images.values()), "mlp"])

    def forward(self, observation: Any) -> Tensor:
        vector, *images = observation
        features = [trunk(image) for trunk, image in zip(self.images, images, strict=True)]
        together: Tensor = self.together(torch.cat([vector, *features], dim=-1))
        return together

    def layers(self) -> str:
        images = [trunk.layers() for trunk in self.images if isinstance(trunk, Trunk)]
        return ", ".join([*images, self.together.layers()])


IMAGE_TRUNKS: Mapping[str, type[NatureCNN | NipsCNN | ImpalaResNet]] = {
    "auto": NatureCNN,
    "nature_cnn": NatureCNN,
    "nips_cnn": NipsCNN,
    "impala_resnet": ImpalaResNet,
}


def image_trunk(name: str, shape: Sequence[int]) -> type[NatureCNN | NipsCNN | ImpalaResNet] | None:
    """The trunk ``name`` for images of ``shape``; None if they are no images or too small for it."""
    kind = IMAGE_TRUNKS.get(name)
    return (
        kind if kind is not None and is_image(shape) and min(shape[1:]) >= kind.SIZE_MIN else None
    )
