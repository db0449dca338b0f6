"""Creates Gymnasium environments by name: a vector environment if possible, else single ones."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import gymnasium
from gymnasium.envs.registration import load_env_creator
from gymnasium.vector import VectorEnv
from gymnasium.wrappers import TimeLimit

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.atari import AtariSettings, atari_vector
from zpala.rl.environments.instances import PARAMETER, Instance
from zpala.rl.environments.layers import is_parallel, is_turn_based
from zpala.rl.environments.names import OLD_GYM, AtariGame, Factory, resolve
from zpala.rl.environments.supersuit_vector import as_gymnasium_vector
from zpala.rl.environments.wrappers import wrap, wrap_agents
from zpala.system.global_state import preserve_global_state
from zpala.system.user_code.objects import registrations_of


def vector_environment(
    env_id: str,
    num_envs: int,
    *,
    num_threads: int = 1,
    args: Mapping[str, object] | None = None,
    atari: AtariSettings | None = None,
    max_episode_steps: int | None = None,
    single: str = "",
    instance: Instance | None = None,
    node_envs: int | None = None,
) -> VectorEnv[Any, Any, Any] | None:
    """Creates a Gymnasium ``VectorEnv`` for ``env_id``, if it has a vectorised implementation.

    Atari games, ids with a vector entry point and factories that take ``num_envs`` have one. For
    Atari games, ``max_episode_steps`` is not applied here; ``AtariEnvironments`` applies it.
    ``make_environments`` describes the arguments that are not listed below.

    Args:
        single: The name of a setting that rules out a vector environment, such as
            "environment.wrappers", or an empty string.
        instance: The index and folder of the first environment, for a factory that asks for them.
        node_envs: The size to ask a factory for if it can't create ``num_envs`` environments.

    Returns:
        The vector environment, or None if the caller must create single environments instead.

    Raises:
        ConfigError: No environment has this name.
        UnsupportedEnvironment: The environment doesn't work with these settings.
    """
    resolved = resolve(env_id)
    atari = atari or AtariSettings()
    is_vector_factory = isinstance(resolved, Factory) and _is_vector_factory(resolved)
    if single and (isinstance(resolved, AtariGame) or is_vector_factory):
        raise needs_single_error(env_id, single)
    if isinstance(resolved, AtariGame):
        if args:
            raise UnsupportedEnvironment(
                f"environment {env_id!r}: Atari takes no args ({', '.join(args)}); "
                "its settings are in [environment]"
            )
        return atari_vector(resolved.rom, num_envs, num_threads, atari)
    if atari.life_loss:
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: life_loss works only for Atari games. "
            "Your own environment can set terminated when a life is lost"
        )
    options: dict[str, Any] = dict(args or {})
    if max_episode_steps is not None:
        options["max_episode_steps"] = max_episode_steps
    if isinstance(resolved, str):
        registered = gymnasium.registry[resolved]
        if (
            single
            or registered.vector_entry_point is None
            or (max_episode_steps is not None and registered.max_episode_steps is None)
        ):
            return None
        with _gymnasium_constructor(env_id):
            return gymnasium.make_vec(
                resolved, num_envs=num_envs, vectorization_mode="vector_entry_point", **options
            )
    if not _is_vector_factory(resolved):
        return None
    options |= _instance_argument(env_id, instance)
    if node_envs is None or node_envs == num_envs:
        return _vector_of(env_id, resolved, num_envs, options)
    with suppress(Exception):  # A factory with a fixed size may reject others with any exception.
        env = _vector_of(env_id, resolved, num_envs, options)
        if env.num_envs == num_envs:
            return env
        env.close()
    return _vector_of(env_id, resolved, node_envs, options)


def _vector_of(
    env_id: str, factory: Factory, num_envs: int, args: Mapping[str, Any]
) -> VectorEnv[Any, Any, Any]:
    """Calls ``factory`` with ``num_envs`` and ``args``, and checks that it returns a VectorEnv."""
    with preserve_global_state(), registrations_of(env_id):
        env = factory.make(num_envs=num_envs, **args)
    if not isinstance(env, VectorEnv) or env.num_envs < 1:
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: a factory that takes num_envs must return a "
            "gymnasium.vector.VectorEnv with at least one "
            f"environment, not {env!r}{_vector_advice(env)}"
        )
    return as_gymnasium_vector(env)


def _vector_advice(env: object) -> str:
    """Returns a hint for an error if ``env`` looks like a stable-baselines3 VecEnv, else ""."""
    if hasattr(env, "step_async"):
        return '. With SuperSuit, use base_class="gymnasium", or return the ParallelEnv itself'
    return ""


def needs_single_error(env_id: str, setting: str) -> UnsupportedEnvironment:
    """Returns the error for a ``setting`` that doesn't work with a vector environment."""
    resolved = resolve(env_id)
    instead = "name a factory that returns one gymnasium.Env"
    if isinstance(resolved, AtariGame):
        game = resolved.rom.title().replace("_", "")
        instead = f"use --env gymnasium:make --env-arg id=ALE/{game}-v5"
    return UnsupportedEnvironment(
        f"environment {env_id!r} steps all its environments in one call, "
        f"so {setting} can't be used. Leave it out, or {instead}"
    )


def plain_environment(
    env_id: str,
    args: Mapping[str, object] | None = None,
    max_episode_steps: int | None = None,
    wrappers: Sequence[str] = (),
    instance: Instance | None = None,
) -> Any:
    """Creates one non-vectorised environment by name, inside the ``wrappers``.

    ``args`` are passed to its constructor. So is ``instance``, its index and folder, if it asks for
    that. This function doesn't check whether zpala supports the spaces.

    Returns:
        A ``gymnasium.Env``, which is a ``Simulation`` for a multi-agent environment. The result is
            None for Atari games and for factories that take ``num_envs``, which exist only as
            vector environments. If another factory returns a ``VectorEnv``, that is the result.

    Raises:
        ConfigError: No environment has this name.
        UnsupportedEnvironment: zpala can't use the environment with these settings.
    """
    resolved = resolve(env_id)
    options: dict[str, Any] = dict(args or {})
    if isinstance(resolved, AtariGame):
        return None
    if isinstance(resolved, Factory) and _is_vector_factory(resolved):
        return None
    if isinstance(resolved, str):
        if max_episode_steps is not None:
            options["max_episode_steps"] = max_episode_steps
        options.setdefault("disable_env_checker", True)  # zpala has its own checks.
        with _gymnasium_constructor(env_id):
            env = gymnasium.make(resolved, **options, **_instance_argument(env_id, instance))
        return wrap(env, wrappers)
    with preserve_global_state(), registrations_of(env_id):
        env = resolved.make(**options, **_instance_argument(env_id, instance))
    if isinstance(env, VectorEnv):
        if wrappers or max_episode_steps is not None:
            env.close()
            setting = "environment.wrappers" if wrappers else "environment.max_episode_steps"
            raise needs_single_error(env_id, setting)
        return as_gymnasium_vector(env)
    if is_parallel(env):
        return wrap_agents(env, wrappers, max_episode_steps)
    if is_turn_based(env):
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: the factory returned an AECEnv, whose agents take turns. "
            "Name the module's parallel_env instead, or "
            "return pettingzoo.utils.aec_to_parallel(env). "
            "For a game against an opponent, see examples/board_game.py"
        )
    if not isinstance(env, gymnasium.Env):
        advice = _vector_advice(env)
        if not advice and hasattr(env, "step"):
            advice = f". For environments of the older package gym, {OLD_GYM}"
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: the factory must return a gymnasium.Env, "
            f"a gymnasium.vector.VectorEnv or a pettingzoo.ParallelEnv, not {env!r}{advice}"
        )
    if max_episode_steps is not None:
        env = TimeLimit(env, max_episode_steps)
    return wrap(env, wrappers)


def takes_num_envs(env_id: str) -> bool:
    """Returns whether ``env_id`` names a function or class with a parameter ``num_envs``.

    Such a factory creates a whole vector environment in one call.
    """
    resolved = resolve(env_id)
    return isinstance(resolved, Factory) and _is_vector_factory(resolved)


def takes_instance(env_id: str) -> bool:
    """Returns whether the factory or class of ``env_id`` has the parameter ``zpala_instance``.

    Through it, a simulator receives a unique index and its own folder.
    """
    resolved = resolve(env_id)
    if isinstance(resolved, AtariGame):
        return False
    make: Any
    if isinstance(resolved, Factory):
        make = resolved.make
    else:
        make = gymnasium.registry[resolved].entry_point
    if isinstance(make, str):
        with _gymnasium_constructor(env_id):
            make = load_env_creator(make)
    return make is not None and PARAMETER in inspect.signature(make).parameters


def _instance_argument(env_id: str, instance: Instance | None) -> dict[str, Any]:
    """Returns ``{"zpala_instance": instance}`` if the environment's constructor takes it, or {}.

    ``instance`` has the simulator's unique index and folder. If it is passed, the folder is
    created.
    """
    if instance is None or not takes_instance(env_id):
        return {}
    instance.directory.mkdir(parents=True, exist_ok=True)
    return {PARAMETER: instance}


@contextmanager
def _gymnasium_constructor(env_id: str) -> Iterator[None]:
    """Guards a block that imports or constructs the Gymnasium environment ``env_id``.

    Afterwards it restores global state that the block has changed, such as the working directory.
    Gymnasium's error about a missing package becomes an UnsupportedEnvironment.
    """
    try:
        with preserve_global_state(), registrations_of(env_id):
            yield
    except gymnasium.error.DependencyNotInstalled as error:
        raise UnsupportedEnvironment(
            f"environment {env_id!r} needs a package that is not installed: {error}"
        ) from error


def _is_vector_factory(factory: Factory) -> bool:
    """Returns whether ``factory`` has a parameter ``num_envs``, and so creates a VectorEnv."""
    return "num_envs" in inspect.signature(factory.make).parameters
