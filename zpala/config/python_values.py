"""Converts the settings that a Python program passes to the types that a run file can hold."""

import os
from collections.abc import Mapping
from datetime import date, time
from enum import Enum
from typing import Any

import gymnasium
import numpy as np
import torch

from zpala.callback import Callback
from zpala.config.cli_options import TABLES, table_of
from zpala.errors import ConfigError
from zpala.rl.algorithm_lookup import ALGORITHMS
from zpala.system.user_code.file_importer import script_attribute
from zpala.system.user_code.pickled_objects import names_of

_LISTS_OF_CODE = ("environment.wrappers", "run.callbacks")


def as_settings(values: Mapping[str, object]) -> dict[str, object]:
    """Converts the settings of a Python program, by dotted name, to values that TOML can store.

    Functions, classes and callbacks become names by which other processes can load them. A value
    that can't be converted or pickled raises ConfigError.
    """
    lists = {
        field: value for field, value in values.items() if field in _LISTS_OF_CODE and isinstance(value, list | tuple)
    }
    entries = {field: _shipped_name(value) for field, value in values.items() if field not in lists}
    for field, value in lists.items():
        entries.update({f"{field}[{index}]": entry for index, entry in enumerate(value)})

    code = {
        place: code_object
        for place, value in entries.items()
        if (code_object := _code_object(place, value)) is not None
    }
    names = names_of(code)
    settings = {place: names.get(place) or to_builtin_types(place, value) for place, value in entries.items()}
    for field, value in lists.items():
        settings[field] = [settings.pop(f"{field}[{index}]") for index in range(len(value))]
    return settings


def to_builtin_types(place: str, value: object) -> Any:
    """Converts NumPy's numbers, paths, arrays and tensors in ``value`` to Python's built-in types.

    Any other object raises a ConfigError, which begins with the setting's name ``place``.
    """
    if isinstance(value, np.floating):
        return float(value)
    if isinstance(value, np.generic | np.ndarray | torch.Tensor):
        return to_builtin_types(place, value.tolist())
    if isinstance(value, Enum) and isinstance(value, str | int):
        return value.value
    if value is None or isinstance(value, str | int | float | date | time):
        return value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list | tuple | range):
        return [to_builtin_types(f"{place}[{index}]", entry) for index, entry in enumerate(value)]
    if isinstance(value, Mapping):
        return {to_builtin_types(place, key): to_builtin_types(f"{place}.{key}", entry) for key, entry in value.items()}
    type_name = type(value).__name__
    if place == "environment.id":
        raise ConfigError(
            f"env: can't be an object of the type {type_name}. Give a function that creates it: "
            f"env=lambda: {type_name}(...)."
        )
    raise ConfigError(
        f"{place}: can't be a {type_name}. Use numbers, strings, lists and dicts, or bind it in "
        "your own code: env=lambda: Mine(argument)."
    )


def _shipped_name(value: object) -> object:
    """Returns the name of a built-in algorithm, such as "ppo" for ``PPO``, or else ``value``."""
    return next((name for name, algorithm in ALGORITHMS.items() if algorithm is value), value)


def _code_object(place: str, value: object) -> Any:
    """Returns the user's function, class or callback that the setting's ``value`` is or names, or None for data.

    A string counts as code only if it names something in the main script, or an environment that
    only this program has registered. ``place`` is the setting's name.
    """
    if place in TABLES or table_of(place) is not None:
        return None
    if isinstance(value, str):
        if place == "environment.id" and _is_registered_by_program(value):
            return value  # Its pickle includes the registration.
        return script_attribute(value)
    return value if callable(value) or isinstance(value, Callback) else None


def _is_registered_by_program(env_id: str) -> bool:
    """Returns whether other processes can't import the Gymnasium id's entry point: a callable, or in ``__main__``."""
    if env_id not in gymnasium.registry:
        return False
    entry_point = gymnasium.registry[env_id].entry_point
    return callable(entry_point) or str(entry_point).startswith("__main__:")
