"""The interface through which a ``GossipConnection`` reads and changes a model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import torch
from torch import Tensor

from zpala.gossip.parameter_layout import ParameterLayout


class AveragedModel(Protocol):
    """A model in training. Its *state* is the parameters, the optimiser's vectors, and the bytes of *extra state*."""

    schema: ParameterLayout
    device: torch.device
    state_sizes: dict[str, int]  # the length of every float32 vector, "parameters" first
    extra_bytes_max: int  # the size limit of the extra state, or 0 if the model has none

    def copy_parameters(self, out: Tensor) -> None:
        """Copies the parameters into ``out``, f32[numel]."""

    def add(self, delta: Tensor) -> None:
        """Adds ``delta``, f32[numel] on the model's device, to the parameters."""

    def capture(self, state: Mapping[str, Tensor]) -> bytes:
        """Copies the model's vectors into ``state`` for a state transfer to a peer, and returns the extra state."""

    def load_peer_state(self, state: Mapping[str, Tensor], extra_state: bytes) -> None:
        """Replaces the model's state by a peer's ``state``."""
