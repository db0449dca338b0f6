"""Exposes the training state to peers: the parameter vector for averaging, and the whole state for a state transfer."""

import json
import logging
from collections.abc import Mapping
from dataclasses import replace

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from zpala.gossip.parameter_layout import ParameterLayout
from zpala.node.state.training_state import LoadScope, SavedState, TrainingState

ENTRIES_BYTES_MAX = 4 * 2**20  # The largest entry is the consumer offsets of many logs.
COUNTER_MAX = 2**62  # A counter that outgrows int64 can't be saved any more.

_log = logging.getLogger(__name__)


class TrainingStateAdapter:
    """Adapts a node's ``TrainingState`` to ``AveragedModel``, so that gossip can average it and copy it to peers.

    Parameters and optimiser state are sent as vectors. The rest (``extra_state``) is sent as bytes: a line of JSON with
    the registered entries, then the algorithm's attributes as safetensors.
    """

    def __init__(self, state: TrainingState) -> None:
        algorithm = state.algorithm
        self._state = state
        self._flat = flat = algorithm.flat
        self._vectors = {"parameters": flat.parameters, **algorithm.optimizer.state}
        self.schema = ParameterLayout(flat.entries, flat.numel, flat.trainable_from, compares_statistics=False)
        self.device = algorithm.device
        self.state_sizes = {name: vector.numel() for name, vector in self._vectors.items()}
        self.extra_bytes_max = ENTRIES_BYTES_MAX + sum(tensor.nbytes for tensor in algorithm.run_state.state().values())

    def copy_parameters(self, out: Tensor) -> None:
        """Includes the optimiser's delayed step, so that peers average it before this node acts with it."""
        delayed_step = self._state.algorithm.optimizer.delayed_step
        out.copy_(self._flat.parameters if delayed_step is None else self._flat.parameters + delayed_step)

    def add(self, delta: Tensor) -> None:
        for part in self._flat.averaged():
            self._flat.parameters[part].add_(delta[part])

    def capture(self, state: Mapping[str, Tensor]) -> bytes:
        for name, vector in self._vectors.items():
            state[name].copy_(vector)
        source = self._state.current(LoadScope.RUN)
        # safetensors refuses tensors that share their memory or are not contiguous.
        copies = {
            name: tensor.cpu().clone(memory_format=torch.contiguous_format)
            for name, tensor in source.attributes.items()
        }
        return json.dumps(source.entries).encode() + b"\n" + save(copies)

    def load_peer_state(self, state: Mapping[str, Tensor], extra_state: bytes) -> None:
        parameters = {entry.name: entry.view(state["parameters"]) for entry in self._flat.entries}
        vectors = SavedState(
            LoadScope.RUN, parameters, {name: state[name] for name in self._state.algorithm.optimizer.state}
        )
        line, _, attributes = extra_state.partition(b"\n")
        try:
            self._state.load(replace(vectors, attributes=self._checked(load(attributes)), entries=json.loads(line)))
        except (ValueError, KeyError, OverflowError, RuntimeError, SafetensorError) as error:
            _log.warning("a peer's state is partly unusable, so this node may learn from steps twice: %.200r", error)
            self._state.load(vectors)

    def _checked(self, attributes: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Returns a peer's untrusted ``attributes`` (see ``Algorithm.keep``).

        It raises ValueError if a counter among them is out of range.
        """
        for name, own in self._state.algorithm.run_state.state().items():
            if name in attributes and own.dtype == torch.int64 and not own.shape:
                value = attributes[name]
                if value.is_complex() or not abs(value.item()) <= COUNTER_MAX:
                    raise ValueError(f"{name} is {value}")
        return attributes
