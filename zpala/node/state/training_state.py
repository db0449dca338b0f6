"""The one training state of a node: all that a checkpoint keeps, and all that a late node copies.

Each part of the node registers a function that gives its state, and one that takes it (``entries.py`` lists them).
A checkpoint, another node's checkpoint, a live peer and ``run.init_from`` are all a ``SavedState`` for ``load``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

import torch
from pydantic import TypeAdapter
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, follow_new_parameters


class StateScope(IntEnum):
    """Says whose state an entry is. A source has the entries of its scope, and of those listed before it."""

    RUN = 1  # The entry belongs to the model: any node takes it from a checkpoint or a live peer.
    RUN_FILES = 2  # The same, but only from files, because nothing that a peer sends may reach the user's code.
    NODE = 3  # Only the node that has saved the entry takes it.


@dataclass(frozen=True, slots=True)
class SavedState:
    """A state to load. Whatever it lacks stays unchanged."""

    scope: StateScope
    parameters: Mapping[str, Tensor]
    optimizer: Mapping[str, Tensor] = field(default_factory=dict)
    attributes: Mapping[str, Tensor] = field(default_factory=dict)  # see ``Algorithm.keep``
    entries: Mapping[str, Any] = field(default_factory=dict)  # JSON, by the names of ``TrainingState.add``


class _Entry(NamedTuple):
    scope: StateScope
    give: Callable[[], Any]
    take: Callable[[Any], None]


class TrainingState:
    """Has the parameters, the optimiser and the kept attributes of ``algorithm``, and the entries of other parts."""

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm
        # These are called after the model of another node or run has been loaded.
        self.on_load: list[Callable[[], None]] = [lambda: follow_new_parameters(algorithm)]
        self._entries: dict[str, _Entry] = {}

    def add(self, name: str, scope: StateScope, give: Callable[[], Any], take: Callable[[Any], None]) -> None:
        """Registers an entry. ``give`` returns it as JSON, and ``take`` raises ValueError if it doesn't fit."""
        if name in self._entries:
            raise ValueError(f"the training state already has an entry {name}. Choose another name.")
        self._entries[name] = _Entry(scope, give, take)

    def add_attribute(self, name: str, scope: StateScope, owner: object, attribute: str, value_type: Any) -> None:
        """Registers an attribute of ``owner``, whose loaded values are checked against ``value_type``."""
        check = TypeAdapter(value_type).validate_python
        self.add(name, scope, lambda: getattr(owner, attribute), lambda value: setattr(owner, attribute, check(value)))

    def current(self, scope: StateScope) -> SavedState:
        """Returns the state up to ``scope``. Its tensors are not copied."""
        algorithm = self.algorithm
        attributes = algorithm.run_state.state()
        if scope is StateScope.NODE:
            attributes |= algorithm.node_state.state()
        entries = {name: entry.give() for name, entry in self._entries.items() if entry.scope <= scope}
        return SavedState(scope, algorithm.flat.named_parameters(), algorithm.optimizer.state, attributes, entries)

    @torch.no_grad()
    def load(self, source: SavedState) -> None:
        """Replaces the state by that of ``source``, or raises ValueError if that doesn't fit."""
        algorithm = self.algorithm
        try:
            algorithm.flat.load({**algorithm.flat.named_parameters(), **source.parameters})
            for name, vector in source.optimizer.items():
                algorithm.optimizer.state[name].copy_(vector)
            algorithm.run_state.load(source.attributes)
            if source.scope is StateScope.NODE:
                algorithm.node_state.load(source.attributes)
            for name, entry in self._entries.items():
                if entry.scope <= source.scope and name in source.entries:
                    entry.take(source.entries[name])
        except (KeyError, TypeError, RuntimeError) as error:
            raise ValueError(error) from error
        if source.scope is not StateScope.NODE:
            for listener in self.on_load:
                listener()
