"""Names of environments: an Atari game, a Gymnasium id, or the user's factory.

=============================================  ==============================================================================
``ALE/Pong-v5``, ``PongNoFrameskip-v4``,       the Atari game. The versions differ only in settings, and settings come from
``pong``                                       ``AtariSettings`` alone: all of these names mean the same
``CartPole-v1``, ``package:Id-v0``             registered in Gymnasium, the second after importing ``package``
``module:factory``, ``path/to/file.py:factory``  a callable that returns a ``gymnasium.Env``, a ``VectorEnv`` or a ``ParallelEnv``
=============================================  ==============================================================================
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from types import ModuleType
from typing import Any

import ale_py  # registers the Atari ids
import gymnasium
from ale_py import roms

from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.system.user_code.files import file_label
from zpala.system.user_code.imports import NotDefined, load
from zpala.system.user_code.objects import is_stored_object

PACKAGE_EXAMPLE = "minigrid:MiniGrid-Empty-8x8-v0"
OLD_GYM = "use --env examples/old_gym.py:make --env-arg id=PACKAGE:NAME"


@dataclass(frozen=True, slots=True)
class AtariGame:
    rom: str  # such as "pong"


@dataclass(frozen=True, slots=True)
class Factory:
    name: str  # as agreed with the other nodes: no path of this machine
    make: Callable[..., Any]


def resolve(env_id: str) -> AtariGame | Factory | str:
    """Resolves ``env_id``; a string is an id of Gymnasium's registry. Imports the module of a ``module:...`` name.

    Raises:
        ConfigError: nothing has this name.
        UnsupportedEnvironment: an Atari id whose observations are RAM.
    """
    if ":" in env_id:
        return _resolve_in_module(env_id)
    if env_id in roms.get_all_rom_ids():
        return AtariGame(env_id)
    _register_plugin(env_id)
    registered = gymnasium.registry.get(env_id)
    if registered is None:
        raise ConfigError(_unknown(env_id))
    if str(registered.entry_point).startswith(ale_py.__name__):
        if registered.kwargs.get("obs_type", "rgb") == "ram":
            raise UnsupportedEnvironment(
                f"environment {env_id!r} has RAM observations; zpala supports only images for Atari"
            )
        return AtariGame(str(registered.kwargs["game"]))
    return env_id


def _resolve_in_module(env_id: str) -> Factory | str:
    attribute = env_id.rpartition(":")[2]
    try:
        loaded = load(env_id)
    except NotDefined as error:
        return _registered_by(error.module, env_id)
    except ConfigError as error:
        raise ConfigError(f"environment {env_id!r}: {error}") from error
    if callable(loaded):
        return Factory(file_label(env_id), loaded)
    # a program can store an id with its registration
    registered = loaded if is_stored_object(env_id) else attribute
    if registered not in gymnasium.registry:
        raise ConfigError(
            f"environment {env_id!r}: {attribute} is a {type(loaded).__name__}. Name a function or class that creates one."
        )
    return str(registered)


def _registered_by(module: ModuleType, env_id: str) -> str:
    """Returns the id at the end of ``env_id``, after ``module`` has registered it."""
    module_name, _, attribute = env_id.rpartition(":")
    _register_plugin(attribute)
    # not called by the import
    if attribute not in gymnasium.registry and hasattr(module, "register_envs"):
        module.register_envs()
    if attribute not in gymnasium.registry and hasattr(module, "register"):
        with suppress(TypeError):  # it needs arguments, as Gymnasium's own function of that name
            module.register()
    if attribute in gymnasium.registry:
        return attribute
    callables = [
        name for name, value in vars(module).items() if callable(value) and not name.startswith("_")
    ]
    close = difflib.get_close_matches(attribute, [*gymnasium.registry, *callables], n=3)
    hint = f" Did you mean {', '.join(close)}?" if close else ""
    hint += (
        f" If it registers them in the older package gym, {OLD_GYM}."
        if "gym" in sys.modules
        else ""
    )
    raise ConfigError(
        f"environment {env_id!r}: {module_name} has no function {attribute!r} and registers no environment of that name.{hint}"
    )


def _register_plugin(env_id: str) -> None:
    """Imports the package with the namespace of ``env_id`` ("MinAtar" of "MinAtar/Breakout-v1"), which registers its environments."""
    for plugin in (
        ()
        if env_id in gymnasium.registry
        else metadata.entry_points(group="gymnasium.envs", name=env_id.partition("/")[0])
    ):
        try:
            plugin.load()()
        except Exception as error:  # whatever it raises is its own error
            raise ConfigError(
                f"environment {env_id!r}: {plugin.value} failed: {type(error).__name__}: {error}"
            ) from error


def _unknown(env_id: str) -> str:
    names = {name.lower(): name for name in [*gymnasium.registry, *roms.get_all_rom_ids()]}
    close = [
        names[name] for name in difflib.get_close_matches(env_id.lower(), names, n=4, cutoff=0.6)
    ]
    hint = f"Did you mean {', '.join(close)}?" if close else "No registered name is close to it."
    return (
        f"unknown environment {env_id!r}. {hint} Name environments of other packages package:ID, such as "
        f"{PACKAGE_EXAMPLE}, and your own module:factory or path/to/file.py:factory."
    )
