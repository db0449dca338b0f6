"""Sets the attributes of an environment or of its wrappers, as a curriculum does."""

from collections.abc import Mapping
from copy import deepcopy
from inspect import getattr_static, isroutine
from typing import Any, NamedTuple

from zpala.environments.wrapping.unwrap import layers_of
from zpala.environments.wrapping.wrappers import RecordRawRewards

_MISSING = object()
ANY_NAME = "*"  # A wildcard: a class with a custom ``__setattr__`` may accept any name.


class AttributeOverride(NamedTuple):
    """A value that a training callback, such as a curriculum, has set for an attribute of the environments."""

    value: Any
    calls: int  # A counter of the assignments, so that setting the same value again counts as a change.


Arguments = Mapping[str, AttributeOverride]


class AttributeUpdater:
    """Sets the attributes that training callbacks, such as a curriculum, override on one environment instance."""

    def __init__(self, env: Any) -> None:
        self._env = env
        self._applied: dict[str, AttributeOverride] = {}
        self._originals: dict[str, Any] = {}

    def update(self, args: Arguments) -> None:
        """Applies new overrides, and restores the original value of each attribute that is no longer in ``args``.

        A missing attribute is left for the next call, because a reset may create it.
        """
        if not args and not self._applied:
            return
        for name in self._applied.keys() - args.keys():
            del self._applied[name]
            setattr(_owner_of(self._env, name), name, self._originals.pop(name))
        for name, argument in args.items():
            if self._applied.get(name) == argument:
                continue
            owner = _owner_of(self._env, name)
            if hasattr(owner, name):
                self._originals.setdefault(name, getattr(owner, name))
                setattr(owner, name, deepcopy(argument.value))
                self._applied[name] = argument

    def changeable(self) -> frozenset[str]:
        """Returns the names of the writable attributes of the environment and its wrappers, without calling getters."""
        names = set()
        for layer in layers_of(self._env):
            for name in object.__dir__(layer):
                if _stores(layer, name) and not isroutine(getattr_static(layer, name, None)):
                    names.add(name)
            if _has_own_setattr(layer) and hasattr(type(layer), "__getattr__"):
                names.add(ANY_NAME)
        return frozenset(names)


def _owner_of(env: Any, name: str) -> Any:
    """Returns the outermost wrapper that stores ``name``, or else the innermost environment."""
    *wrappers, innermost = layers_of(env)
    return next((wrapper for wrapper in wrappers if _stores(wrapper, name)), innermost)


def _stores(holder: Any, name: str) -> bool:
    """Returns whether ``name`` is a writable attribute of ``holder``, not a read-only or forwarded one."""
    if isinstance(holder, RecordRawRewards):
        return False
    attribute = getattr_static(holder, name, _MISSING)
    if isinstance(attribute, property):
        return attribute.fset is not None
    if attribute is _MISSING:
        return _has_own_setattr(holder) and hasattr(holder, name)
    return True


def _has_own_setattr(holder: Any) -> bool:
    return getattr_static(holder, "__setattr__") is not object.__setattr__
