"""The smallest ``AveragedModel``: one vector and its extra state."""

from collections.abc import Mapping

from torch import Tensor

from zpala.gossip.parameter_layout import ParameterLayout


class VectorModel:
    def __init__(self, vector: Tensor, extra_state: bytes = b"") -> None:
        numel = len(vector)
        self.vector = vector
        self.extra_state = extra_state
        self.schema = ParameterLayout((("x", (numel,), 0, numel),), numel)
        self.device = vector.device
        self.state_sizes = {"parameters": numel}
        self.extra_bytes_max = len(extra_state)

    def copy_parameters(self, out: Tensor) -> None:
        out.copy_(self.vector)

    def add(self, delta: Tensor) -> None:
        self.vector.add_(delta)

    def capture(self, state: Mapping[str, Tensor]) -> bytes:
        state["parameters"].copy_(self.vector)
        return self.extra_state

    def load_peer_state(self, state: Mapping[str, Tensor], extra_state: bytes) -> None:
        self.vector.copy_(state["parameters"])
        self.extra_state = extra_state
