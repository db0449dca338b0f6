"""Trunks: the layers between an observation and the heads of a network.

Initial weights are orthogonal with the gain sqrt 2, and biases are 0. A trunk can change them in
``adjust_initial_weights``.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.nn import functional

from zpala.rl.models.activation_cache import CachedConv2d, CachedLinear, ImageScaling
from zpala.rl.models.settings import NetworkConfig
from zpala.rl.observation_layout import ObservationPart, is_image

ACTIVATIONS = {"tanh": torch.tanh_, "relu": torch.relu_}  # The in-place versions are faster.

# The dtype is explicit, because an environment may have changed PyTorch's default.
linear = partial(nn.Linear, dtype=torch.float32)
_convolution = partial(CachedConv2d, dtype=torch.float32)


def as_numbers(x: Tensor) -> Tensor:
    """Converts bytes to float32 in [0, 1], and returns other tensors unchanged."""
    return x.to(torch.float32) * (1.0 / 255.0) if x.dtype is torch.uint8 else x


def part_of(rows: Tensor | Mapping[str, Tensor], part: ObservationPart) -> Tensor:
    """Extracts the array ``part`` as [B, size] from observations, given as rows of bytes or as tensors by name."""
    if isinstance(rows, Mapping):
        return rows[part.name].flatten(1)
    part_bytes = rows[:, part.offset : part.offset + part.nbytes]
    return part_bytes.view(torch.float32) if part.dtype == "float32" else part_bytes


class Trunk(nn.Module, ABC):
    """The base class of feature extractors, the layers between observations and heads."""

    VALUE_GAIN: ClassVar[float] = 1.0  # the norm of the initial weights from the features to each value
    name: str  # as in the setting ``network.name``
    size: int  # the number of features

    @abstractmethod
    def forward(self, observation: Any) -> Tensor:
        """Returns features f32[B, size] for B observations: a tensor, or (vector, *images)."""

    @abstractmethod
    def describe_layers(self) -> str:
        """Returns a short description: the layer sizes, input first, and the activation."""

    def adjust_initial_weights(self) -> None:
        """A hook for changing the weights after orthogonal initialisation. It is empty here."""


class MLP(Trunk):
    """Fully connected layers on the flattened observation. Bytes are scaled to [0, 1]."""

    name = "mlp"

    def __init__(self, inputs: int, config: NetworkConfig) -> None:
        super().__init__()
        self.size = config.hidden_sizes[-1]
        self._activation_name = config.activation
        self._activation = ACTIVATIONS[config.activation]
        self._sizes = [inputs, *config.hidden_sizes]
        self.hidden = nn.ModuleList(linear(a, b) for a, b in itertools.pairwise(self._sizes))

    def forward(self, observation: Tensor) -> Tensor:
        x = as_numbers(observation.flatten(1))
        for layer in self.hidden:
            x = self._activation(layer(x))
        return x

    def describe_layers(self) -> str:
        return f"{'-'.join(map(str, self._sizes))} {self._activation_name}"


class ImageTrunk(Trunk):
    """The base class of trunks for images of the shape (channels, height, width)."""

    hidden: CachedLinear
    _channels: list[int]  # the channel counts of the image, then of each convolution or stage

    def __init__(self) -> None:
        super().__init__()
        self.scaled = ImageScaling()

    def describe_layers(self) -> str:
        """Returns the channels, then the linear layer's sizes, such as "4-16-32-2592-256 relu"."""
        return f"{'-'.join(map(str, self._channels))}-{self.hidden.in_features}-{self.size} relu"


class ResidualBlock(nn.Module):
    """A residual block: x + f(x), where f is ReLU, convolution, ReLU, convolution."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.convolution1 = _convolution(channels, channels, 3, 1, padding=1)
        self.convolution2 = _convolution(channels, channels, 3, 1, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.convolution2(functional.relu(self.convolution1(functional.relu(x))))
        return x + y


class ConvTrunk(ImageTrunk):
    """A trunk of convolutions and one linear layer, all with ReLU."""

    CONVOLUTIONS: ClassVar[tuple[tuple[int, int, int], ...]]  # (channels, kernel size, stride)
    BLOCK_AFTER: ClassVar[tuple[int, int, int] | None] = None  # the convolution that a ``ResidualBlock`` follows
    UNITS: ClassVar[int]  # the width of the linear layer
    SIDE_MIN: ClassVar[int]  # the shortest side of an image, in pixels, that gets these layers
    convolution1: CachedConv2d
    convolution2: CachedConv2d  # The network for the smallest images has only one convolution.

    def __init__(self, observation_shape: Sequence[int]) -> None:
        super().__init__()
        channels, height, width = observation_shape
        convolutions, self.size = self.layout(min(height, width))
        self._channels = [channels, *(layer[0] for layer in convolutions)]
        self._layers: list[nn.Module] = []
        padding = self.padding(height, convolutions), self.padding(width, convolutions)
        height += 2 * padding[0]
        width += 2 * padding[1]
        for number, (outputs, kernel_size, stride) in enumerate(convolutions, start=1):
            inputs = self._channels[number - 1]
            self._append(f"convolution{number}", _convolution(inputs, outputs, kernel_size, stride, padding))
            if (outputs, kernel_size, stride) == self.BLOCK_AFTER:
                self._append("block", ResidualBlock(outputs))
            padding = (0, 0)
            height = (height - kernel_size) // stride + 1
            width = (width - kernel_size) // stride + 1
        self.hidden = CachedLinear(self._channels[-1] * height * width, self.size, dtype=torch.float32)

    def _append(self, name: str, layer: nn.Module) -> None:
        self.add_module(name, layer)
        self._layers.append(layer)

    @classmethod
    def layout(cls, side: int) -> tuple[tuple[tuple[int, int, int], ...], int]:
        """Returns the convolutions and the width of the linear layer for images with this shorter ``side``.

        Below ``SIDE_MIN``, all trunks have the layers for small images that ``NatureCNN`` describes.
        """
        if side >= cls.SIDE_MIN:
            return cls.CONVOLUTIONS, cls.UNITS
        if side >= 20:
            return ((32, 3, 1), (64, 3, 2), (64, 3, 2)), 512
        return ((16, 3, 1),), 128

    @staticmethod
    def padding(side: int, convolutions: Sequence[tuple[int, int, int]]) -> int:
        """Returns the number of zeros at each end of a ``side`` of the image. The published networks have none."""
        return 0

    def forward(self, observation: Tensor) -> Tensor:
        return functional.relu(self.hidden(self._convolved(observation)), inplace=True)

    def _convolved(self, observation: Tensor) -> Tensor:
        x = self.scaled(observation)
        for layer in self._layers[:-1]:
            x = functional.relu(layer(x), inplace=True)
        return functional.relu(self._layers[-1](x).flatten(1), inplace=True)


class NatureCNN(ConvTrunk):
    """Three convolutions and a linear layer of 512 (Mnih et al. 2015, doi 10.1038/nature14236).

    Its kernels need at least 36 x 36 pixels. Smaller images get the same channels with kernels of 3
    x 3. Below 20 pixels it becomes MinAtar's network, which learns those games much faster: one
    convolution of 16 channels and a linear layer of 128 (Young and Tian 2019, arXiv 1903.03176).
    """

    name = "nature_cnn"
    CONVOLUTIONS = ((32, 8, 4), (64, 4, 2), (64, 3, 1))
    UNITS = 512
    SIDE_MIN = 36


class NipsCNN(ConvTrunk):
    """Two convolutions and a linear layer of 256 (Mnih et al. 2013, arXiv 1312.5602).

    A3C and PAAC use this network, too. Images below 20 x 20 pixels get the layers of ``NatureCNN``.
    """

    name = "nips_cnn"
    CONVOLUTIONS = ((16, 8, 4), (32, 4, 2))
    UNITS = 256
    SIDE_MIN = 20


class SmallCNN(ConvTrunk):
    """Narrow convolutions, and a linear layer with layer normalisation (Ba et al. 2016, arXiv 1607.06450).

    It has a tenth of the parameters of ``NatureCNN``, so gossip exchanges and SOAP steps are cheap. A residual block
    follows the second of three strided convolutions, where an Atari frame has shrunk to 9 x 9.
    """

    name = "small_cnn"
    CONVOLUTIONS = ((16, 8, 4), (32, 4, 2), (32, 3, 2))
    BLOCK_AFTER: ClassVar[tuple[int, int, int] | None] = CONVOLUTIONS[1]
    UNITS = 256
    VALUE_GAIN = 0.025  # Normalised features are large, and large initial values would swamp the first rewards.
    SIDE_MIN = 36

    @staticmethod
    def padding(side: int, convolutions: Sequence[tuple[int, int, int]]) -> int:
        """Returns the padding with which the strided convolutions cover every pixel.

        Without padding, they cover 84 pixels exactly, but skip the last 12 of 96.
        """
        receptive_field = 1
        total_stride = 1
        for _, kernel_size, stride in convolutions:
            receptive_field += (kernel_size - 1) * total_stride
            total_stride *= stride
        missing = (receptive_field - side) % total_stride
        return (missing + 1) // 2

    def adjust_initial_weights(self) -> None:
        for layer in self._layers:
            if isinstance(layer, ResidualBlock):
                layer.convolution2.weight *= 1 / 3  # The block starts near the identity.

    def forward(self, observation: Tensor) -> Tensor:
        return functional.relu(functional.layer_norm(self.hidden(self._convolved(observation)), (self.size,)))


class PlainCNN(SmallCNN):
    """``SmallCNN`` without its residual block."""

    name = "plain_cnn"
    BLOCK_AFTER = None


class ResNetStage(nn.Module):
    """One stage of ``ImpalaResNet``: a convolution, max pooling and two residual blocks.

    The pooling halves height and width. All kernels are 3 x 3 and padded.
    """

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.convolution = _convolution(inputs, outputs, 3, 1, padding=1)
        self.block1 = ResidualBlock(outputs)
        self.block2 = ResidualBlock(outputs)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(self.convolution(x), kernel_size=3, stride=2, padding=1)
        y: Tensor = self.block2(self.block1(x))
        return y


class ImpalaResNet(ImageTrunk):
    """The deep network of Espeholt et al. 2018 (IMPALA, arXiv 1802.01561, figure 3).

    It has fifteen convolutions in three stages of 16, 32 and 32 channels, then a linear layer of
    256.

    Some weights start smaller, because every block would otherwise double the variance. The weights of a convolution
    whose input has no ReLU are divided by sqrt 2. The weights of a block's second convolution are divided by the square
    root of the number of blocks (a part of Fixup, Zhang et al. 2019, arXiv 1901.09321).
    """

    name = "impala_resnet"
    size = 256
    CHANNELS = (16, 32, 32)

    def __init__(self, observation_shape: Sequence[int]) -> None:
        super().__init__()
        channels, height, width = observation_shape
        self._channels = [channels, *self.CHANNELS]
        self.stages = nn.ModuleList(ResNetStage(a, b) for a, b in itertools.pairwise(self._channels))
        for _ in self.CHANNELS:
            height, width = (height + 1) // 2, (width + 1) // 2
        self.hidden = CachedLinear(self._channels[-1] * height * width, self.size, dtype=torch.float32)

    def adjust_initial_weights(self) -> None:
        stages = [module for module in self.stages if isinstance(module, ResNetStage)]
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


class CombinedTrunk(Trunk):
    """A trunk for the tuple (vector, *images): one MLP gets the vector and all images' features."""

    def __init__(self, vector_size: int, images: Sequence[Trunk], config: NetworkConfig) -> None:
        super().__init__()
        self.images = nn.ModuleList(images)
        self.together = MLP(vector_size + sum(trunk.size for trunk in images), config)
        self.size = self.together.size
        self.name = "+".join([*(trunk.name for trunk in images), "mlp"])

    def forward(self, observation: Any) -> Tensor:
        vector, *images = observation
        features = [trunk(image) for trunk, image in zip(self.images, images, strict=True)]
        together: Tensor = self.together(torch.cat([vector, *features], dim=-1))
        return together

    def describe_layers(self) -> str:
        images = [trunk.describe_layers() for trunk in self.images if isinstance(trunk, Trunk)]
        return ", ".join([*images, self.together.describe_layers()])


IMAGE_TRUNKS: Mapping[str, type[ConvTrunk | ImpalaResNet]] = {
    "auto": NatureCNN,
    "nature_cnn": NatureCNN,
    "nips_cnn": NipsCNN,
    "small_cnn": SmallCNN,
    "plain_cnn": PlainCNN,
    "impala_resnet": ImpalaResNet,
}


def image_trunk(name: str, shape: Sequence[int]) -> type[ConvTrunk | ImpalaResNet] | None:
    """Returns the CNN class ``name``, or None if ``name`` isn't a built-in CNN or ``shape`` isn't an image."""
    return IMAGE_TRUNKS.get(name) if is_image(shape) else None
