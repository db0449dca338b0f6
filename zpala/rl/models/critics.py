"""SAC's two critics Q(s, a).

Their fully connected layers are stacked, so that one batched matrix product computes a layer of
both critics.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from zpala.rl.models.trunks import ACTIVATIONS, Activation, Trunk


class TwinLinear(nn.Module):
    """One linear layer for each of SAC's two critics: f32[2, B, inputs] -> f32[2, B, outputs]."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2, inputs, outputs, dtype=torch.float32))
        self.bias = nn.Parameter(torch.zeros(2, 1, outputs, dtype=torch.float32))

    def forward(self, x: Tensor) -> Tensor:
        """Applies each critic's layer to its own half of ``x`` f32[2, B, inputs]."""
        if self.weight.shape[-1] == 1:  # On a CPU, batched products with one column are slow.
            return (x * self.weight.mT).sum(-1, keepdim=True) + self.bias
        # baddbmm would first copy the bias into every row, which takes as long as the product.
        return torch.bmm(x, self.weight) + self.bias


class TwinMLP(nn.Module):
    """The MLPs of SAC's two critics, which each map features and an action to a Q-value.

    A hidden layer consists of a linear layer, dropout, layer normalisation and the activation
    function, as in DroQ.

    Args:
        inputs: The number of features and action dimensions together.
        hidden_sizes: The widths of the hidden layers.
        activation: The name of the activation function.
        layer_norm: Whether to normalise the hidden layers. The normalisation has no parameters.
    """

    def __init__(
        self, inputs: int, hidden_sizes: Sequence[int], activation: Activation, layer_norm: bool
    ) -> None:
        super().__init__()
        self.hidden_sizes = list(hidden_sizes)
        self._sizes = [inputs, *hidden_sizes]
        self._activation = activation
        self._layer_norm = layer_norm
        self.hidden = nn.ModuleList(TwinLinear(a, b) for a, b in itertools.pairwise(self._sizes))
        self.value = TwinLinear(hidden_sizes[-1], 1)

    def forward(self, features: Tensor, actions: Tensor, dropout: Tensor | None = None) -> Tensor:
        """Returns the Q-values f32[2, B] of both critics.

        Args:
            features: f32[2, B, F], each critic's encoding of the observations.
            actions: f32[B, D], the actions scaled to -1 .. 1.
            dropout: f32[2, B, sum(hidden_sizes)], a factor for every hidden unit, or None for no
                dropout.
        """
        x = torch.cat([features, actions.expand(2, -1, -1)], dim=-1)
        masks = () if dropout is None else torch.split(dropout, self.hidden_sizes, dim=-1)
        for number, layer in enumerate(self.hidden):
            x = layer(x)
            if masks:
                x = x * masks[number]
            if self._layer_norm:
                x = functional.layer_norm(x, x.shape[-1:])
            x = ACTIVATIONS[self._activation](x)
        values: Tensor = self.value(x)
        return values.squeeze(-1)

    def initialise(self, generator: torch.Generator) -> None:
        """Sets the weights to random orthogonal matrices, with the gain sqrt 2 in hidden layers."""
        for layer in self.modules():
            if isinstance(layer, TwinLinear):
                gain = 1.0 if layer is self.value else math.sqrt(2.0)
                for weight in layer.weight:
                    nn.init.orthogonal_(weight, gain=gain, generator=generator)

    def describe_layers(self) -> str:
        """Returns the layer sizes and the activation as a string, such as "14-256-256 relu"."""
        normalisation = " layer norm" if self._layer_norm else ""
        return f"{'-'.join(map(str, self._sizes))}{normalisation} {self._activation}"


class Critics(nn.Module):
    """SAC's two Q-networks, each with its own MLP and its own encoder (trunk) for every image.

    The MLP gets the vector part of the observation, the trunks' features and the action.

    Args:
        trunks: For each of the two critics, one trunk per image. A user's network is one trunk for
            the whole observation.
        mlp: The MLPs of both critics.
    """

    def __init__(self, trunks: Sequence[Sequence[Trunk]], mlp: TwinMLP) -> None:
        super().__init__()
        self._trunks = trunks
        self.trunks = nn.ModuleList(nn.ModuleList(critic_trunks) for critic_trunks in trunks)
        self.mlp = mlp

    def forward(
        self, parts: Sequence[Tensor], actions: Tensor, dropout: Tensor | None = None
    ) -> Tensor:
        """Returns both critics' Q-values f32[2, B] for ``actions`` f32[B, D] in -1 .. 1.

        ``parts`` is the observation: its vector part f32[B, V], then its images. ``dropout`` has a
        factor for every hidden unit, or is None.
        """
        values: Tensor = self.mlp(self.features(parts), actions, dropout)
        return values

    def features(self, parts: Sequence[Tensor]) -> Tensor:
        """Encodes observations for both critics, and returns the features f32[2, B, F].

        ``parts`` is the observation's vector part f32[B, V], then its images. Each critic encodes
        the images with its own layers, and appends the results to the vector.
        """
        vector, *images = parts
        features = [vector.expand(2, -1, -1)]
        for image, first, second in zip(images, *self._trunks, strict=True):
            features.append(torch.stack([first(image), second(image)]))
        return torch.cat(features, dim=-1)

    def describe_layers(self) -> str:
        """Returns one critic's layer sizes and activations, such as "14-256-256 relu"."""
        return ", ".join(
            [*(trunk.describe_layers() for trunk in self._trunks[0]), self.mlp.describe_layers()]
        )
