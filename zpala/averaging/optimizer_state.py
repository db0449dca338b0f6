"""Copies the state of PyTorch optimisers, also of your own, to a process that joins late."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from zpala.averaging.flat_model import FlatModel

# numbers per parameter, as many floats as the smallest one takes in ``FlatModel.parameters``
SLOTS = 16
TENSORS_MAX = 14  # per parameter; a state has at most 16 vectors
NUMBERS = "numbers"
# the first slot: the parameter had no state, it is here, or it can't be copied
NONE, COPIED, LOST = 0.0, 1.0, -1.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Kept:
    """Names and examples of what an optimiser keeps for a parameter: tensors of its shape, numbers, and values that never change."""

    tensors: Mapping[str, Tensor]
    numbers: Mapping[str, Any]
    constants: Mapping[str, Any]

    @property
    def names(self) -> set[str]:
        return {*self.tensors, *self.numbers, *self.constants}


class OptimizerStates:
    """The state that ``optimizers`` keep for the parameters of ``model``, as float32 vectors.

    The first tensor that an optimiser keeps for a parameter, in the order of names, lies in the vector ``state 0`` where the parameter
    lies in that of the model, the second one in ``state 1``. Numbers, such as the step counter, are in ``numbers``.

    Attributes:
        names: of everything that is copied; equal in all processes that run the same program.
        sizes: length of each vector.
        steps: that the optimisers have made, 1 if they don't count them; 0 for new ones.
    """

    def __init__(self, optimizers: Sequence[Optimizer], model: FlatModel) -> None:
        self._optimizers = [_inner(optimizer) for optimizer in optimizers]
        self._model = model
        self._kept: dict[tuple[Any, ...], Kept | None] = {}
        self._warned = False
        found: list[Kept] = []
        self.steps = 0
        for optimizer, kept, parameter, _ in self._parameters():
            state = optimizer.state.get(parameter, {})
            # Fused optimisers need the layout of the parameters, which are views now, not channels-last any more.
            state.update(
                {
                    name: value.contiguous()
                    for name, value in state.items()
                    if isinstance(value, Tensor)
                }
            )
            if state:
                self.steps = max(self.steps, int(state.get("step", 1)))
            if kept is not None:
                found.append(kept)
        self.names = " ".join(sorted({name for kept in found for name in kept.names}))
        self.sizes = {
            f"state {i}": model.numel
            for i in range(max((len(kept.tensors) for kept in found), default=0))
        }
        if any(kept.names for kept in found):
            self.sizes[NUMBERS] = SLOTS * len(model.entries)

    def capture(self, vectors: Mapping[str, Tensor]) -> None:
        """Copies the state into ``vectors``, f32[sizes[name]]."""
        for optimizer, kept, parameter, index in self._parameters():
            own = optimizer.state.get(parameter, {})
            if kept is None or not kept.names or NUMBERS not in vectors:
                continue
            slots, places = self._places(vectors, index)
            slots[0] = NONE
            if own:
                slots[0] = (
                    COPIED
                    if _fits(own, kept, parameter) and len(kept.tensors) <= len(places)
                    else LOST
                )
            if slots[0] == COPIED:
                for name, place in zip(kept.tensors, places, strict=False):
                    place.copy_(own[name])
                for slot, name in enumerate(kept.numbers, start=1):
                    slots[slot] = float(own[name])

    def adopt(self, vectors: Mapping[str, Tensor]) -> None:
        """Gives the optimisers the state that ``capture`` has copied in another process."""
        for optimizer, kept, parameter, index in self._parameters():
            if kept is None or not kept.names or NUMBERS not in vectors:
                continue
            slots, places = self._places(vectors, index)
            if slots[0] == LOST:
                self._warn(optimizer)
            if slots[0] != COPIED:
                optimizer.state.pop(parameter, None)
                continue
            own = optimizer.state[parameter]
            for name, value in kept.constants.items():
                own.setdefault(name, value)
            for (name, example), place in zip(kept.tensors.items(), places, strict=False):
                if name not in own:
                    own[name] = torch.empty_like(
                        parameter, dtype=example.dtype, device=example.device, requires_grad=False
                    )
                own[name].copy_(place)
            for slot, (name, example) in enumerate(kept.numbers.items(), start=1):
                if isinstance(example, Tensor):
                    own[name] = torch.full_like(example, slots[slot].item())
                else:
                    own[name] = type(example)(slots[slot].item())

    def _places(self, vectors: Mapping[str, Tensor], index: int) -> tuple[Tensor, list[Tensor]]:
        """Where the numbers and tensors of a parameter are in ``vectors``."""
        entry = self._model.entries[index]
        tensors = [
            entry.view(vector) for name, vector in vectors.items() if name.startswith("state ")
        ]
        return vectors[NUMBERS][SLOTS * index : SLOTS * (index + 1)], tensors

    def _parameters(self) -> Iterator[tuple[Optimizer, Kept | None, Tensor, int]]:
        """Every parameter of the model that has an optimiser, with its index in ``FlatModel.entries``."""
        numbers = {
            tensor: number
            for number, tensor in enumerate(self._model.tensors())
            if tensor is not None
        }
        for place, optimizer in enumerate(self._optimizers):
            for group_number, group in enumerate(optimizer.param_groups):
                for parameter in group["params"]:
                    if parameter in numbers:
                        shape = tuple(
                            min(size, 2 + axis) for axis, size in enumerate(parameter.shape)
                        )
                        kind = (place, group_number, shape)
                        if kind not in self._kept:
                            self._kept[kind] = _kept(optimizer, group, parameter, shape)
                            if self._kept[kind] is None:
                                self._warn(optimizer)
                        yield optimizer, self._kept[kind], parameter, numbers[parameter]

    def _warn(self, optimizer: Optimizer) -> None:
        if not self._warned:
            self._warned = True
            text = "the state of the optimizer %s can't be copied: a process that joins late copies the model, but begins with a new optimizer"
            _log.warning(text, type(optimizer).__name__)


def _inner(optimizer: Optimizer) -> Optimizer:
    """The optimiser inside of a wrapper that only forwards to it, such as Accelerate's and Lightning's."""
    while (
        isinstance(inner := getattr(optimizer, "optimizer", None), Optimizer)
        and inner.state is optimizer.state
    ):
        optimizer = inner
    return optimizer


def _kept(
    optimizer: Optimizer, group: Mapping[str, Any], parameter: Tensor, shape: tuple[int, ...]
) -> Kept | None:
    """What ``optimizer`` keeps for a parameter such as ``parameter``; None: something that can't be copied.

    A step with a copy of the optimiser and a parameter of ``shape`` shows it. Optimisers that hold another one would change the model.
    """
    if any(isinstance(value, Optimizer) for value in vars(optimizer).values()):
        return None
    small = nn.Parameter(torch.zeros(shape, dtype=parameter.dtype, device=parameter.device))
    small.grad = torch.zeros_like(small)
    trial, trial_group = object.__new__(type(optimizer)), {**group, "params": [small]}
    vars(trial).update(vars(optimizer))
    # no state and no hooks
    vars(trial).update(
        vars(Optimizer([small], {})), defaults=optimizer.defaults, param_groups=[trial_group]
    )
    vars(trial).pop("step", None)  # a scheduler's, which counts the steps of the real one
    try:
        trial.step()
        state = trial.state[small]
    except Exception:  # such as Adagrad, which has made its state before
        state, shape = optimizer.state.get(parameter, {"unknown": ...}), tuple(parameter.shape)
    if any(
        (value == group.get(name)) is not True
        for name, value in trial_group.items()
        if name != "params" and value is not group.get(name)
    ):
        return None  # a part of the state is in the group
    tensors = {
        name: value
        for name, value in sorted(state.items())
        if isinstance(value, Tensor) and value.shape == shape
    }
    numbers = {
        name: value
        for name, value in sorted(state.items())
        if name not in tensors and _is_number(value)
    }
    constants = {
        name: value
        for name, value in state.items()
        if value is None or isinstance(value, bool | str)
    }
    kept = Kept(tensors, numbers, constants)
    return (
        kept
        if kept.names == state.keys() and len(tensors) <= TENSORS_MAX and len(numbers) < SLOTS
        else None
    )


def _is_number(value: object) -> bool:
    return (
        value.numel() == 1
        if isinstance(value, Tensor)
        else isinstance(value, int | float) and not isinstance(value, bool)
    )


def _fits(state: Mapping[str, Any], kept: Kept, parameter: Tensor) -> bool:
    return state.keys() == kept.names and all(
        state[name].shape == parameter.shape for name in kept.tensors
    )
