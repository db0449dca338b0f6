"""The training state of a node: everything that goes into a checkpoint or into a state transfer to a joining node.

Each component of the node registers a getter and a setter for its state (``state_registry.py`` lists them). The node's
own checkpoint, another node's checkpoint, a live peer and ``run.init_from`` all supply a ``SavedState`` to ``load``.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

import torch
from pydantic import TypeAdapter
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, follow_new_parameters


class LoadScope(IntEnum):
    """Says how widely a value of the training state is shared: with live peers, only through files, or not at all.

    The scopes are ordered from the most to the least shared. A ``SavedState`` has the values up to its own scope.
    """

    RUN = 1  # The entry belongs to the model: any node loads it from a checkpoint or a live peer.
    RUN_FILES = 2  # Like RUN, but only from files, because a peer's untrusted input must not reach the user's code.
    NODE = 3  # Only the node that has saved the entry loads it.


@dataclass(frozen=True, slots=True)
class SavedState:
    """A training state from a checkpoint, a peer or an earlier run. Loading it changes only the values that it has."""

    scope: LoadScope
    parameters: Mapping[str, Tensor]
    optimizer: Mapping[str, Tensor] = field(default_factory=dict)
    attributes: Mapping[str, Tensor] = field(default_factory=dict)  # see ``Algorithm.keep``
    entries: Mapping[str, Any] = field(default_factory=dict)  # JSON, by the names of ``TrainingState.add``


class _Entry(NamedTuple):
    scope: LoadScope
    give: Callable[[], Any]
    take: Callable[[Any], None]


class TrainingState:
    """Combines the state of ``algorithm`` with the named entries that other components of the node register.

    The algorithm's state is its parameters, its optimiser state, and the attributes named in ``Algorithm.keep``.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm
        # These are called after the model of another node or run has been loaded.
        self.on_load: list[Callable[[], None]] = [lambda: follow_new_parameters(algorithm)]
        self._entries: dict[str, _Entry] = {}

    def add(self, name: str, scope: LoadScope, give: Callable[[], Any], take: Callable[[Any], None]) -> None:
        """Registers a named value to be saved and loaded with the training state.

        The getter ``give`` returns the value as JSON. The setter ``take`` loads a value, or raises ValueError.
        """
        if name in self._entries:
            raise ValueError(f"the training state already has an entry {name}. Choose another name.")
        self._entries[name] = _Entry(scope, give, take)

    def add_attribute(self, name: str, scope: LoadScope, owner: object, attribute: str, value_type: Any) -> None:
        """Adds an attribute of ``owner`` to the training state. Loaded values are validated against ``value_type``."""
        check = TypeAdapter(value_type).validate_python
        self.add(name, scope, lambda: getattr(owner, attribute), lambda value: setattr(owner, attribute, check(value)))

    def current(self, scope: LoadScope) -> SavedState:
        """Returns the training state with the values of ``scope`` and of more widely shared scopes, without copying."""
        algorithm = self.algorithm
        attributes = algorithm.run_state.state()
        if scope is LoadScope.NODE:
            attributes |= algorithm.node_state.state()
        entries = {name: entry.give() for name, entry in self._entries.items() if entry.scope <= scope}
        return SavedState(scope, algorithm.flat.named_parameters(), algorithm.optimizer.state, attributes, entries)

    @torch.no_grad()
    def load(self, source: SavedState) -> None:
        """Loads ``source`` into the state, or raises ValueError if ``source`` doesn't fit."""
        algorithm = self.algorithm
        try:
            algorithm.flat.load({**algorithm.flat.named_parameters(), **source.parameters})
            for name, vector in source.optimizer.items():
                algorithm.optimizer.state[name].copy_(vector)
            algorithm.run_state.load(source.attributes)
            if source.scope is LoadScope.NODE:
                algorithm.node_state.load(source.attributes)
            for name, entry in self._entries.items():
                if entry.scope <= source.scope and name in source.entries:
                    entry.take(source.entries[name])
        except (KeyError, TypeError, RuntimeError) as error:
            raise ValueError(error) from error
        if source.scope is not LoadScope.NODE:
            for listener in self.on_load:
                listener()
