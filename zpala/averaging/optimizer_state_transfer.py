"""Copies the state of PyTorch optimisers, including custom ones, to a process that joins late.

An optimiser has no state before its first step, so a dummy step finds the layout. The sizes are
then known before any message arrives, and a peer can't choose the names or shapes of tensors. The
dummy step also reveals optimisers that keep a part of their state in the parameter groups. Those groups
can't be copied, because they hold the learning rate, which local schedulers control.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from zpala.averaging.flat_model import FlatModel

# Each parameter has this many slots for scalars. The smallest parameter takes as many floats in
# ``FlatModel.parameters``.
SLOTS = 16
TENSORS_MAX = 14  # limit of state tensors per parameter, because a state has at most 16 vectors
NUMBERS = "numbers"  # name of the vector that holds the slots
# The first slot of a parameter has one of these values.
NONE = 0.0  # The optimiser has no state for the parameter.
COPIED = 1.0  # The state is in the vectors.
LOST = -1.0  # The state can't be copied.

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StateLayout:
    """The entries of an optimiser's state for one parameter, each with an example value."""

    tensors: Mapping[str, Tensor]  # These entries have the shape of the parameter.
    numbers: Mapping[str, Any]
    constants: Mapping[str, Any]

    @property
    def names(self) -> set[str]:
        return {*self.tensors, *self.numbers, *self.constants}


class OptimizerStateCopier:
    """Copies the state of ``optimizers`` to and from float32 vectors with the lengths ``sizes``.

    The state tensors of a parameter are sorted by name. The first one goes into the vector
    ``state 0``, the second into ``state 1``, and so on, at the offset that the parameter has in the
    vector of ``model``. Scalars, such as the step counter, go into the vector ``numbers``.
    """

    def __init__(self, optimizers: Sequence[Optimizer], model: FlatModel) -> None:
        self._optimizers = [_unwrapped(optimizer) for optimizer in optimizers]
        self._model = model
        self._layouts: dict[tuple[Any, ...], StateLayout | None] = {}
        self._warned = False
        layouts: list[StateLayout] = []
        self.steps = 0  # the optimiser steps so far; 1 if an optimiser has state but no step counter
        for optimizer, layout, parameter, _ in self._parameters():
            state = optimizer.state.get(parameter, {})
            # Fused optimisers need their state in the memory layout of the parameters. Those are
            # contiguous views now, even if they were channels-last before.
            for name, value in state.items():
                if isinstance(value, Tensor):
                    state[name] = value.contiguous()
            if state:
                self.steps = max(self.steps, int(state.get("step", 1)))
            if layout is not None:
                layouts.append(layout)
        self.names = " ".join(sorted({name for layout in layouts for name in layout.names}))
        tensor_count = max((len(layout.tensors) for layout in layouts), default=0)
        self.sizes = {f"state {i}": model.numel for i in range(tensor_count)}
        if any(layout.names for layout in layouts):
            self.sizes[NUMBERS] = SLOTS * len(model.entries)

    def capture(self, vectors: Mapping[str, Tensor]) -> None:
        for optimizer, layout, parameter, index in self._parameters():
            state = optimizer.state.get(parameter, {})
            if layout is None or not layout.names or NUMBERS not in vectors:
                continue
            slots, places = self._places(vectors, index)
            if not state:
                slots[0] = NONE
            elif not _fits(state, layout, parameter) or len(layout.tensors) > len(places):
                slots[0] = LOST
            else:
                slots[0] = COPIED
                for name, place in zip(layout.tensors, places, strict=False):
                    place.copy_(state[name])
                for slot, name in enumerate(layout.numbers, start=1):
                    slots[slot] = float(state[name])

    def load(self, vectors: Mapping[str, Tensor]) -> None:
        for optimizer, layout, parameter, index in self._parameters():
            if layout is None or not layout.names or NUMBERS not in vectors:
                continue
            slots, places = self._places(vectors, index)
            if slots[0] == LOST:
                self._warn(optimizer)
            if slots[0] != COPIED:
                optimizer.state.pop(parameter, None)
                continue
            state = optimizer.state[parameter]
            for name, value in layout.constants.items():
                state.setdefault(name, value)
            for (name, example), place in zip(layout.tensors.items(), places, strict=False):
                if name not in state:
                    state[name] = torch.empty_like(
                        parameter, dtype=example.dtype, device=example.device, requires_grad=False
                    )
                state[name].copy_(place)
            for slot, (name, example) in enumerate(layout.numbers.items(), start=1):
                if isinstance(example, Tensor):
                    state[name] = torch.full_like(example, slots[slot].item())
                else:
                    state[name] = type(example)(slots[slot].item())

    def _places(self, vectors: Mapping[str, Tensor], index: int) -> tuple[Tensor, list[Tensor]]:
        """Returns the views into ``vectors`` for the parameter ``index``: its optimiser scalars and state tensors."""
        entry = self._model.entries[index]
        tensors = [entry.view(vector) for name, vector in vectors.items() if name.startswith("state ")]
        return vectors[NUMBERS][SLOTS * index : SLOTS * (index + 1)], tensors

    def _parameters(self) -> Iterator[tuple[Optimizer, StateLayout | None, Tensor, int]]:
        """Yields (optimiser, layout of the optimiser state, parameter, index in the model) per optimised parameter."""
        indices = {tensor: index for index, tensor in enumerate(self._model.tensors()) if tensor is not None}
        for optimizer_number, optimizer in enumerate(self._optimizers):
            for group_number, group in enumerate(optimizer.param_groups):
                for parameter in group["params"]:
                    if parameter not in indices:
                        continue
                    # The dummy step uses a tiny parameter with the same number of dimensions.
                    shape = tuple(min(size, 2 + axis) for axis, size in enumerate(parameter.shape))
                    key = (optimizer_number, group_number, shape)
                    if key not in self._layouts:
                        self._layouts[key] = _state_layout(optimizer, group, parameter, shape)
                        if self._layouts[key] is None:
                            self._warn(optimizer)
                    yield optimizer, self._layouts[key], parameter, indices[parameter]

    def _warn(self, optimizer: Optimizer) -> None:
        if not self._warned:
            self._warned = True
            text = (
                "the state of the optimizer %s can't be copied: a process that joins late copies "
                "the model, but begins with a new optimizer"
            )
            _log.warning(text, type(optimizer).__name__)


def _unwrapped(optimizer: Optimizer) -> Optimizer:
    """Returns the optimiser inside a forwarding wrapper, such as Accelerate's or Lightning's."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer) and inner.state is optimizer.state:
        optimizer = inner
    return optimizer


def _state_layout(
    optimizer: Optimizer, group: Mapping[str, Any], parameter: Tensor, shape: tuple[int, ...]
) -> StateLayout | None:
    """Finds the layout of a parameter's optimiser state by a dummy step with a copy of the optimiser.

    The step uses a small parameter of ``shape``. The result is None if the state can't be copied.
    That includes an optimiser that wraps another optimiser, because its dummy step would change the model.
    """
    if any(isinstance(value, Optimizer) for value in vars(optimizer).values()):
        return None
    small = nn.Parameter(torch.zeros(shape, dtype=parameter.dtype, device=parameter.device))
    small.grad = torch.zeros_like(small)
    dummy = object.__new__(type(optimizer))
    dummy_group = {**group, "params": [small]}
    vars(dummy).update(vars(optimizer))
    # The attributes of a new optimiser replace the state and the hooks.
    vars(dummy).update(vars(Optimizer([small], {})), defaults=optimizer.defaults, param_groups=[dummy_group])
    vars(dummy).pop("step", None)  # A scheduler wraps ``step`` to count the real optimiser's steps.
    try:
        dummy.step()
        state = dummy.state[small]
    except Exception:  # For example, Adagrad creates its state before the first step.
        state = optimizer.state.get(parameter, {"unknown": ...})
        shape = tuple(parameter.shape)
    for name, value in dummy_group.items():
        if name == "params" or value is group.get(name):
            continue
        if (value == group.get(name)) is not True:  # Comparing tensors doesn't return a bool.
            return None  # The step has changed the group, so a part of the state is there.
    tensors = {
        name: value for name, value in sorted(state.items()) if isinstance(value, Tensor) and value.shape == shape
    }
    numbers = {name: value for name, value in sorted(state.items()) if name not in tensors and _is_number(value)}
    constants = {name: value for name, value in state.items() if value is None or isinstance(value, bool | str)}
    layout = StateLayout(tensors, numbers, constants)
    if layout.names != state.keys() or len(tensors) > TENSORS_MAX or len(numbers) >= SLOTS:
        return None
    return layout


def _is_number(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1
    return isinstance(value, int | float) and not isinstance(value, bool)


def _fits(state: Mapping[str, Any], layout: StateLayout, parameter: Tensor) -> bool:
    return state.keys() == layout.names and all(state[name].shape == parameter.shape for name in layout.tensors)
