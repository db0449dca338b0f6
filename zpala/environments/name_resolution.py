"""Resolves the name of an environment to an Atari game, a Gymnasium id, or the user's factory.

* ``ALE/Pong-v5``, ``PongNoFrameskip-v4`` and ``pong`` all name the same Atari game. The ids
  differ in their registered arguments, such as sticky actions; see ``atari_arguments``.
* ``CartPole-v1`` is an id in Gymnasium's registry. So is ``package:Id-v0``, after ``package`` has
  been imported.
* ``module:factory`` and ``path/to/file.py:factory`` name a callable that returns a
  ``gymnasium.Env``, a ``VectorEnv`` or a ``ParallelEnv``.
"""

import difflib
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from types import ModuleType
from typing import Any

import ale_py  # The import also registers the Atari ids.
import gymnasium
from ale_py import roms
from gymnasium.envs.registration import EnvSpec

from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.system.user_code.imports import AttributeNotFound, load
from zpala.system.user_code.pickled_objects import registrations_of
from zpala.system.user_code.references import CodeReference

OLD_GYM = "give --env a function that converts the environment to a gymnasium.Env, as the package shimmy does"
_OLD_ATARI_ID = re.compile(
    r"(ale_py:)?(?P<game>(ALE/)?\w+?)(?P<ram>-ram)?(?P<variant>Deterministic|NoFrameskip)?(?P<version>-v\d)"
)


@dataclass(frozen=True, slots=True)
class AtariGame:
    """An Atari game. ``rom`` is ALE's name for it, such as "pong"."""

    rom: str

    @property
    def is_playable(self) -> bool:
        """Whether ALE supports the ROM. Loading any other would end the process."""
        return ale_py.ALEInterface.isSupportedROM(str(roms.get_rom_path(self.rom))) is not None


@dataclass(frozen=True, slots=True)
class EnvFactory:
    """A user's function or class that creates environments."""

    name: str  # The name omits the folder, so it is the same on all machines.
    make: Callable[..., Any]


def resolve(env_id: str) -> AtariGame | EnvFactory | str:
    """Returns the Atari game, the factory or the Gymnasium id (a string) that ``env_id`` names.

    It imports the module of a name with a colon, and raises ConfigError for an unknown name.
    """
    if is_atari_or_variant(env_id):
        registered = atari_registration(env_id)
        if registered is None:
            return AtariGame(env_id.removeprefix("ale_py:"))
        if registered.max_episode_steps or registered.additional_wrappers:
            raise UnsupportedEnvironment(
                f"environment {registered.id!r}: an Atari game can't be registered with a step limit or wrappers. "
                "Set environment.max_episode_steps or environment.wrappers instead"
            )
        if registered.kwargs.get("obs_type", "rgb") == "ram":
            raise UnsupportedEnvironment(f"environment {env_id!r}: name the game, and add --env-arg obs_type=ram")
        return AtariGame(str(registered.kwargs["game"]))
    if successor := _successor_of_retired(env_id):
        raise ConfigError(
            f"environment.id: ale-py has no id {env_id!r} any more. For the same task, use --env {successor}"
        )
    if ":" in env_id:
        return _resolve_in_module(env_id)
    _register_plugin(env_id)
    if env_id not in gymnasium.registry:
        raise ConfigError(_unknown_name_message(env_id))
    return env_id


def registration(env_id: str) -> EnvSpec:
    """Returns the registration of an environment that ``resolve`` finds to be a Gymnasium id."""
    named = str(resolve(env_id))
    with registrations_of(env_id):
        return gymnasium.registry[named]


def is_atari(env_id: str) -> bool:
    """Returns whether ``env_id`` names an Atari game. Unlike ``resolve``, it imports and unpickles nothing."""
    env_id = env_id.removeprefix("ale_py:")
    registered = gymnasium.registry.get(env_id)
    return _runs_on_ale(registered) if registered else env_id in roms.get_all_rom_ids()


def is_atari_or_variant(env_id: str) -> bool:
    """Returns whether ``env_id`` names an Atari game, or a program's pickled registration of one, which it loads."""
    return is_atari(env_id) or atari_registration(env_id) is not None


def is_in_gymnasium(env_id: str) -> bool:
    """Returns whether ``env_id`` is the id of one of Gymnasium's own environments. It imports nothing."""
    registered = gymnasium.registry.get(env_id)
    return registered is not None and str(registered.entry_point).startswith("gymnasium.")


def atari_registration(env_id: str) -> EnvSpec | None:
    """Returns the registration of an Atari id, which the user's program may have made. A ROM's name has none."""
    registered = gymnasium.registry.get(env_id.removeprefix("ale_py:"))
    if CodeReference.parse(env_id).is_stored:
        with suppress(ConfigError):  # ``resolve`` reports it.
            if isinstance(load(env_id), str):
                with registrations_of(env_id):
                    registered = gymnasium.registry[load(env_id)]
    return registered if registered and _runs_on_ale(registered) else None


def _runs_on_ale(registered: EnvSpec) -> bool:
    return str(registered.entry_point).startswith(ale_py.__name__)


def _successor_of_retired(env_id: str) -> str:
    """Returns the id and the options for the task of an Atari id that ale-py 0.9 had, or "" for any other name."""
    parts = _OLD_ATARI_ID.fullmatch(env_id)
    if parts is None or env_id in gymnasium.registry:
        return ""
    # The Deterministic ids had a fixed frame skip, which zpala's preprocessing gives to the NoFrameskip ids.
    successor = parts["game"] + ("NoFrameskip" if parts["variant"] else "") + parts["version"]
    if not is_atari(successor):
        return ""
    if (parts["game"], parts["variant"]) == ("SpaceInvaders", "Deterministic"):
        successor += " --env-arg frameskip=3"
    if parts["ram"]:
        successor += " --env-arg obs_type=ram"
    return successor


def _resolve_in_module(env_id: str) -> EnvFactory | str:
    reference = CodeReference.parse(env_id)
    if reference.arguments:
        raise ConfigError(f"environment {env_id!r}: its name takes no arguments. Give each with --env-arg KEY=VALUE.")
    try:
        loaded = load(env_id)
    except AttributeNotFound as error:
        return _registered_by(error.module, env_id)
    except ConfigError as error:
        raise ConfigError(f"environment {env_id!r}: {error}") from error
    if callable(loaded):
        return EnvFactory(reference.label, loaded)
    # If the user's program has pickled a Gymnasium registration, loading it returns the id.
    registered = loaded if reference.is_stored else reference.attribute
    if registered not in gymnasium.registry:
        raise ConfigError(
            f"environment {env_id!r}: {reference.attribute} is a {type(loaded).__name__}. "
            "Name a function or class that creates one."
        )
    return str(registered)


def _registered_by(module: ModuleType, env_id: str) -> str:
    """Returns the Gymnasium id after the colon in ``env_id``, or raises ConfigError."""
    reference = CodeReference.parse(env_id)
    attribute = reference.attribute
    _register_plugin(attribute)
    # Some packages register their environments only when a function is called.
    if attribute not in gymnasium.registry and hasattr(module, "register_envs"):
        module.register_envs()
    if attribute not in gymnasium.registry and hasattr(module, "register"):
        # The function may need arguments, like Gymnasium's own ``register``.
        with suppress(TypeError):
            module.register()
    if attribute in gymnasium.registry:
        return attribute
    callables = [name for name, value in vars(module).items() if callable(value) and not name.startswith("_")]
    close = difflib.get_close_matches(attribute, [*gymnasium.registry, *callables], n=3)
    hint = f" Did you mean {', '.join(close)}?" if close else ""
    if "gym" in sys.modules:
        hint += f" If it registers them in the older package gym, {OLD_GYM}."
    raise ConfigError(
        f"environment {env_id!r}: {reference.place} has no function {attribute!r} and registers "
        f"no environment of that name.{hint}"
    )


def plugins_of(env_id: str) -> metadata.EntryPoints:
    """Returns the installed Gymnasium plugins for the namespace of an id such as "MinAtar/Breakout-v1"."""
    return metadata.entry_points(group="gymnasium.envs", name=env_id.partition("/")[0])


def _register_plugin(env_id: str) -> None:
    if env_id in gymnasium.registry:
        return
    for plugin in plugins_of(env_id):
        try:
            plugin.load()()
        except Exception as error:  # A plugin can raise anything.
            raise ConfigError(
                f"environment {env_id!r}: {plugin.value} failed: {type(error).__name__}: {error}"
            ) from error


def _unknown_name_message(env_id: str) -> str:
    names = {name.lower(): name for name in [*gymnasium.registry, *roms.get_all_rom_ids()]}
    matches = difflib.get_close_matches(env_id.lower(), names, n=4, cutoff=0.6)
    atari_id = f"ale/{env_id.lower()}-v5"
    close = [names[name] for name in dict.fromkeys([atari_id, *matches]) if name in names]
    hint = f"Did you mean {', '.join(close)}?" if close else "No registered name is close to it."
    return (
        f"environment.id: unknown environment {env_id!r}. "
        f"{hint} Name environments of other packages package:ID, such as "
        "minigrid:MiniGrid-Empty-8x8-v0, and your own module:factory or path/to/file.py:factory."
    )
