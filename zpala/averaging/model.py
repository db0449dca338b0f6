"""The interface through which a ``Connection`` reads and changes a model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import torch
from torch import Tensor

from zpala.gossip.schema import Schema


class Model(Protocol):
    """A model in training. Its *state* is the parameters together with the optimiser's vectors."""

    schema: Schema
    device: torch.device
    state_sizes: dict[str, int]  # the length of every float32 vector, "parameters" first

    def copy_parameters(self, out: Tensor) -> None:
        """Copies the parameters into ``out``, f32[numel]."""

    def add(self, delta: Tensor) -> None:
        """Adds ``delta``, f32[numel] on the model's device, to the parameters."""

    def capture(self, state: Mapping[str, Tensor]) -> None:
        """Copies the model's state into ``state``, for a node that joins."""

    def adopt(self, state: Mapping[str, Tensor]) -> None:
        """Replaces the model's state by a peer's ``state``."""


class LiveModel:
    """A ``Model`` whose whole state is in flat ``vectors``, as that of a node is.

    ``averaged`` returns the slices of the vector "parameters" that peers may change.
    """

    def __init__(
        self,
        schema: Schema,
        vectors: Mapping[str, Tensor],
        averaged: Callable[[], Sequence[slice]] = lambda: [slice(None)],
    ) -> None:
        self._vectors = vectors
        self._parameters = vectors["parameters"]
        self._averaged = averaged
        self.schema = schema
        self.device = self._parameters.device
        self.state_sizes = {name: vector.numel() for name, vector in vectors.items()}

    def copy_parameters(self, out: Tensor) -> None:
        out.copy_(self._parameters)

    def add(self, delta: Tensor) -> None:
        for part in self._averaged():
            self._parameters[part].add_(delta[part])

    def capture(self, state: Mapping[str, Tensor]) -> None:
        for name, vector in self._vectors.items():
            state[name].copy_(vector)

    def adopt(self, state: Mapping[str, Tensor]) -> None:
        for name, vector in self._vectors.items():
            vector.copy_(state[name])
