"""Converts the settings that a Python program passes to the types that a run file can hold."""

import functools
import os
from collections.abc import Mapping
from datetime import date, time
from enum import Enum
from typing import Any

import numpy as np
import torch

from zpala.callback import Callback
from zpala.config.cli_options import TABLES, table_of
from zpala.config.toml_files import TOO_DEEP, is_too_deep
from zpala.environments.registrations import ids_only_here
from zpala.errors import ConfigError
from zpala.rl.algorithm_lookup import ALGORITHMS
from zpala.system.user_code.file_importer import script_attribute
from zpala.system.user_code.imports import load
from zpala.system.user_code.pickled_objects import names_of
from zpala.system.user_code.references import CodeReference

_LISTS_OF_CODE = ("environment.wrappers", "run.callbacks")


def as_settings(values: Mapping[str, object]) -> dict[str, object]:
    """Converts the settings of a Python program, by dotted name, to values that TOML can store.

    Functions, classes and callbacks become names by which other processes can load them. A value
    that can't be converted or pickled raises ConfigError. If the environment needs this program's
    Gymnasium registrations, it is pickled with them.
    """
    for place, value in values.items():
        if is_too_deep(value):
            raise ConfigError(f"{place}: {TOO_DEEP}. Flatten it.")
    settings = _converted(values)
    env_id = settings.get("environment.id")
    if not isinstance(env_id, str):
        return settings
    args = {key: value for key, value in settings.items() if key.startswith("environment.args")}
    ids = ids_only_here(env_id, args)
    if not ids:
        return settings
    return _converted(values, _with_registrations(values["environment.id"], ids))


def _with_registrations(env: Any, ids: list[str]) -> Any:
    """Returns a form of the environment ``env`` whose pickle includes the registrations of the Gymnasium ``ids``."""
    if isinstance(env, str) and CodeReference.parse(env).attribute in ids:
        return ids[0]
    factory = functools.partial(load(env) if isinstance(env, str) else env)
    vars(factory)["ids"] = ids
    return factory


def _converted(values: Mapping[str, object], stored_env: object = None) -> dict[str, object]:
    """Does the work of ``as_settings``. ``stored_env`` is pickled in place of the environment in ``values``."""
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
    if stored_env is not None:
        code["environment.id"] = entries["environment.id"] = stored_env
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

    A string counts as code only if it names something in the main script. ``place`` is the setting's name.
    """
    if place in TABLES or table_of(place) is not None:
        return None
    if isinstance(value, str):
        return script_attribute(value)
    return value if callable(value) or isinstance(value, Callback) else None
