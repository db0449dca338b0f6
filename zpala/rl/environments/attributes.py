"""Reads and sets the attributes of an environment or of its wrappers, as a curriculum does."""

from __future__ import annotations

from inspect import getattr_static
from typing import Any

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.inner_rewards import InnerRewards
from zpala.rl.environments.layers import wrapped_by
from zpala.rl.environments.stepping import EnvironmentSpec

MISSING = object()  # The placeholder for an attribute that doesn't exist.


def owner_of(env: Any, name: str) -> Any:
    """Returns the wrapper or environment within ``env`` on which to set the attribute ``name``.

    That is the outermost wrapper that stores the attribute, or else the innermost environment.
    """
    while (inner := wrapped_by(env)) is not None:
        if not isinstance(env, InnerRewards) and _stores(env, name):
            break
        env = inner
    return env


def _stores(holder: Any, name: str) -> bool:
    """Returns whether ``holder`` has the attribute ``name`` and can change it.

    The result is False if ``holder`` only exposes the attribute, through a read-only property or
    through ``__getattr__``.
    """
    attribute = getattr_static(holder, name, MISSING)
    if isinstance(attribute, property):
        return attribute.fset is not None
    if attribute is MISSING:
        has_custom_setattr = getattr_static(holder, "__setattr__") is not object.__setattr__
        return has_custom_setattr and hasattr(holder, name)
    return True


def attribute_of(spec: EnvironmentSpec, env: Any, name: str) -> Any:
    """Returns the value of the attribute ``name`` of ``env`` or its wrappers.

    ``spec`` only names the environment in the error.

    Raises:
        UnsupportedEnvironment: The attribute doesn't exist or can't be changed.
    """
    owner = owner_of(env, name)
    value = check_changeable(spec, name, getattr(owner, name, MISSING))
    if not _stores(owner, name):
        raise UnsupportedEnvironment(
            f"environment {spec.id!r}: {name!r} can only be read, "
            f"through a property or __getattr__ of {type(owner).__name__}. "
            "Write a property with a setter"
        )
    return value


def set_attributes(env: Any, pending: dict[str, Any]) -> None:
    """Sets the attributes ``pending`` of ``env`` or its wrappers, and empties ``pending``."""
    for name, value in pending.items():
        setattr(owner_of(env, name), name, value)
    pending.clear()


def check_changeable(spec: EnvironmentSpec, name: str, value: Any) -> Any:
    """Returns ``value``, read from an environment's attribute ``name``, if it can be replaced.

    ``spec`` only names the environment in the error.

    Raises:
        UnsupportedEnvironment: ``value`` is callable, or is ``MISSING`` because the environment has
            no such attribute.
    """
    if value is MISSING or callable(value):
        problem = "has no attribute" if value is MISSING else "has a method, not an attribute,"
        raise UnsupportedEnvironment(
            f"environment {spec.id!r} {problem} {name!r}. "
            "Set it in __init__ of the environment or a wrapper"
        )
    return value
