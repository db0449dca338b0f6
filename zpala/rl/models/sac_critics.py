"""SAC's two critics Q(s, a).

Their fully connected layers are stacked, so that one batched matrix product computes a layer of
both critics.
"""

import itertools
import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from zpala.rl.models.settings import NetworkConfig
from zpala.rl.models.trunks import ACTIVATIONS, Trunk


class TwinLinear(nn.Module):
    """One linear layer for each of SAC's two critics: f32[2, B, inputs] -> f32[2, B, outputs]."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2, inputs, outputs, dtype=torch.float32))
        self.bias = nn.Parameter(torch.zeros(2, 1, outputs, dtype=torch.float32))

    def forward(self, x: Tensor) -> Tensor:
        if self.weight.shape[-1] == 1:  # On a CPU, batched products with one column are slow.
            return (x * self.weight.mT).sum(-1, keepdim=True) + self.bias
        # baddbmm would first copy the bias into every row, which takes as long as the product.
        return torch.bmm(x, self.weight) + self.bias


class TwinMLP(nn.Module):
    """The MLPs of both critics, which each map ``inputs`` numbers to a Q-value.

    A hidden layer consists of a linear layer, optional layer normalisation without parameters, and
    the activation function, as in DroQ.
    """

    def __init__(self, inputs: int, config: NetworkConfig) -> None:
        super().__init__()
        self._sizes = [inputs, *config.hidden_sizes]
        self._activation = config.activation
        self._layer_norm = config.critic_layer_norm
        self.hidden = nn.ModuleList(TwinLinear(a, b) for a, b in itertools.pairwise(self._sizes))
        self.value = TwinLinear(self._sizes[-1], 1)

    def forward(self, features: Tensor, actions: Tensor) -> Tensor:
        """Returns the Q-values f32[2, B] of features f32[2, B, F] and actions f32[B, D]."""
        x = torch.cat([features, actions.expand(2, -1, -1)], dim=-1)
        for layer in self.hidden:
            x = layer(x)
            if self._layer_norm:
                x = functional.layer_norm(x, x.shape[-1:])
            x = ACTIVATIONS[self._activation](x)
        values: Tensor = self.value(x)
        return values.squeeze(-1)

    def detached(self, features: Tensor, actions: Tensor) -> Tensor:
        """Returns the result of ``forward``, with a gradient that reaches only ``actions``."""
        parameters = {name: parameter.detach() for name, parameter in self.named_parameters()}
        inputs = (features.detach(), actions)
        values: Tensor = functional_call(self, parameters, inputs, tie_weights=False)
        return values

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


class TwinQNetworks(nn.Module):
    """Two Q-networks, each with its own MLP and its own trunk for every image.

    The MLP gets the vector part of the observation, the trunks' features and the action. A user's
    network is one trunk for the whole observation.
    """

    def __init__(self, trunks: Sequence[Sequence[Trunk]], mlp: TwinMLP) -> None:
        super().__init__()
        self._trunks = trunks
        self.trunks = nn.ModuleList(nn.ModuleList(critic_trunks) for critic_trunks in trunks)
        self.mlp = mlp

    def forward(self, parts: Sequence[Tensor], actions: Tensor) -> Tensor:
        """Returns the Q-values f32[2, B] of actions f32[B, D] between -1 and 1.

        ``parts`` are the preprocessed observations: a vector f32[B, V], then any images.
        """
        values: Tensor = self.mlp(self.features(parts), actions)
        return values

    def features(self, parts: Sequence[Tensor]) -> Tensor:
        """Returns both critics' features f32[2, B, F] for ``parts``: an observation's vector f32[B, V], then images."""
        vector, *images = parts
        features = [vector.expand(2, -1, -1)]
        for image, first, second in zip(images, *self._trunks, strict=True):
            features.append(torch.stack([first(image), second(image)]))
        return torch.cat(features, dim=-1)

    def describe_layers(self) -> str:
        return ", ".join([*(trunk.describe_layers() for trunk in self._trunks[0]), self.mlp.describe_layers()])
