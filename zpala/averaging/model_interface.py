"""The interface through which a ``GossipConnection`` reads and changes a model."""

from collections.abc import Mapping
from typing import Protocol

import torch
from torch import Tensor

from zpala.gossip.parameter_layout import ParameterLayout


class AveragedModel(Protocol):
    """The interface of a model that gossip averages with peers, and copies to a node that joins or falls behind.

    The copied *state* has named float32 vectors for the parameters and the optimiser's state. Any other training state,
    such as counters, is serialised as bytes: the *extra state*.
    """

    schema: ParameterLayout
    device: torch.device
    state_sizes: dict[str, int]  # the length of every float32 vector, "parameters" first
    extra_bytes_max: int  # the size limit of the extra state, or 0 if the model has none

    def copy_parameters(self, out: Tensor) -> None:
        """Copies the parameters into ``out``, f32[numel]."""

    def add(self, delta: Tensor) -> None:
        """Adds ``delta``, f32[numel] on the model's device, to the parameters."""

    def capture(self, state: Mapping[str, Tensor]) -> bytes:
        """Copies the parameters and the optimiser's state into the vectors ``state``, for sending to a peer.

        It returns the remaining training state, such as counters, as bytes.
        """

    def load_peer_state(self, state: Mapping[str, Tensor], extra_state: bytes) -> None:
        """Loads a peer's parameters and optimiser state (``state``), and its remaining training state (the bytes)."""
