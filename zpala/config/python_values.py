"""Converts the values that a Python program passes as settings into those of a run file: numbers, strings, lists and tables."""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import date, time
from enum import Enum
from typing import Any

import gymnasium
import numpy as np
import torch

from zpala.callback import Callback
from zpala.config.options_and_variables import TABLES, table_of
from zpala.errors import ConfigError
from zpala.rl.registry import ALGORITHMS
from zpala.system.user_code.files import script_attribute
from zpala.system.user_code.objects import names_of

_LISTS_OF_CODE = ("environment.wrappers", "run.callbacks")


def as_settings(values: Mapping[str, object]) -> dict[str, object]:
    """Returns ``values``, which are by dotted name, with names in place of functions, classes and callbacks, and all others ``plain``.

    Raises:
        ConfigError: A value has no such form, or can't be pickled.
    """
    lists = {
        field: value
        for field, value in values.items()
        if field in _LISTS_OF_CODE and isinstance(value, list | tuple)
    }
    entries = {field: _shipped_name(value) for field, value in values.items() if field not in lists}
    for field, value in lists.items():
        entries.update({f"{field}[{index}]": entry for index, entry in enumerate(value)})

    code = {
        place: found
        for place, value in entries.items()
        if (found := _code(place, value)) is not None
    }
    names = names_of(code)
    settings = {place: names.get(place) or plain(place, value) for place, value in entries.items()}
    for field, value in lists.items():
        settings[field] = [settings.pop(f"{field}[{index}]") for index in range(len(value))]
    return settings


def plain(place: str, value: object) -> Any:
    """Returns ``value`` with Python's own numbers, strings in place of paths, and lists in place of arrays, tensors and tuples.

    Raises:
        ConfigError: ``value`` contains another object. The message begins with ``place``.
    """
    if isinstance(value, np.floating):
        return float(value)
    if isinstance(value, np.generic | np.ndarray | torch.Tensor):
        return plain(place, value.tolist())
    if isinstance(value, Enum) and isinstance(value, str | int):
        return value.value
    if value is None or isinstance(value, str | int | float | date | time):
        return value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list | tuple | range):
        return [plain(f"{place}[{index}]", entry) for index, entry in enumerate(value)]
    if isinstance(value, Mapping):
        return {plain(place, key): plain(f"{place}.{key}", entry) for key, entry in value.items()}
    kind = type(value).__name__
    if place == "environment.id":
        raise ConfigError(
            f"env: can't be an object of the type {kind}. Give a function that creates it: env=lambda: {kind}(...)."
        )
    raise ConfigError(
        f"{place}: can't be a {kind}. Use numbers, strings, lists and dicts, or bind it in your own code: env=lambda: Mine(argument)."
    )


def _shipped_name(value: object) -> object:
    """Returns "ppo" for the class ``PPO``, and all values but shipped algorithms unchanged."""
    return next((name for name, algorithm in ALGORITHMS.items() if algorithm is value), value)


def _code(place: str, value: object) -> Any:
    """Returns the object that needs a name for the setting ``place``, or None if ``value`` is data or a name already."""
    if place in TABLES or table_of(place) is not None:
        return None
    if isinstance(value, str):
        if place == "environment.id" and _is_registered_by_program(value):
            return value  # its pickle includes the registration
        return script_attribute(value)
    return value if callable(value) or isinstance(value, Callback) else None


def _is_registered_by_program(env_id: str) -> bool:
    """Returns whether ``env_id`` is in Gymnasium's registry with a class or function in place of an importable name."""
    if env_id not in gymnasium.registry:
        return False
    entry_point = gymnasium.registry[env_id].entry_point
    return callable(entry_point) or str(entry_point).startswith("__main__:")
