"""Creates Gymnasium environments by name: a vector environment if there is one, else single ones."""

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
from zpala.system.global_state import own_settings_kept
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
    """The vector environment below ``make_environments``, of any spaces; Atari's time limit is not in it.

    Args:
        single: the setting that needs single environments, if there is one.
        instance: The identity of the first environment, for a factory that asks for it.
        node_envs: See ``make_environments``.
    Returns:
        None if there is none, so that ``make_environments`` steps single ones.
    Raises:
        ConfigError, UnsupportedEnvironment.
    """
    named, atari = resolve(env_id), atari or AtariSettings()
    if single and (
        isinstance(named, AtariGame) or (isinstance(named, Factory) and _is_vector_factory(named))
    ):
        raise needs_single(env_id, single)
    if isinstance(named, AtariGame):
        if args:
            raise UnsupportedEnvironment(
                f"environment {env_id!r}: Atari takes no args ({', '.join(args)}); its settings are in [environment]"
            )
        return atari_vector(named.rom, num_envs, num_threads, atari)
    if atari.life_loss:
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: life_loss works only for Atari games. Your own environment can set terminated when a life is lost"
        )
    given: dict[str, Any] = dict(args or {})
    if max_episode_steps is not None:
        given["max_episode_steps"] = max_episode_steps
    if isinstance(named, str):
        registered = gymnasium.registry[named]
        if (
            single
            or registered.vector_entry_point is None
            or (max_episode_steps is not None and registered.max_episode_steps is None)
        ):
            return None
        with _packages_named(env_id):
            return gymnasium.make_vec(
                named, num_envs=num_envs, vectorization_mode="vector_entry_point", **given
            )
    if not _is_vector_factory(named):
        return None
    given |= _identity(env_id, instance)
    if node_envs is None or node_envs == num_envs:
        return _vector_of(env_id, named, num_envs, given)
    with suppress(Exception):  # of any type: the factory may reject every other size
        env = _vector_of(env_id, named, num_envs, given)
        if env.num_envs == num_envs:
            return env
        env.close()
    return _vector_of(env_id, named, node_envs, given)


def _vector_of(
    env_id: str, factory: Factory, num_envs: int, args: Mapping[str, Any]
) -> VectorEnv[Any, Any, Any]:
    with own_settings_kept(), registrations_of(env_id):
        env = factory.make(num_envs=num_envs, **args)
    if not isinstance(env, VectorEnv) or env.num_envs < 1:
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: a factory that takes num_envs must return a gymnasium.vector.VectorEnv with at least one "
            f"environment, not {env!r}{_vector_advice(env)}"
        )
    return as_gymnasium_vector(env)


def _vector_advice(env: object) -> str:
    if hasattr(env, "step_async"):
        return '. With SuperSuit, use base_class="gymnasium", or return the ParallelEnv itself'
    return ""


def needs_single(env_id: str, setting: str) -> UnsupportedEnvironment:
    """The error for a ``setting`` that doesn't work with the vector environment ``env_id``."""
    named = resolve(env_id)
    instead = "name a factory that returns one gymnasium.Env"
    if isinstance(named, AtariGame):
        instead = (
            f"use --env gymnasium:make --env-arg id=ALE/{named.rom.title().replace('_', '')}-v5"
        )
    return UnsupportedEnvironment(
        f"environment {env_id!r} steps all its environments in one call, so {setting} can't be used. Leave it out, or {instead}"
    )


def plain_environment(
    env_id: str,
    args: Mapping[str, object] | None = None,
    max_episode_steps: int | None = None,
    wrappers: Sequence[str] = (),
    instance: Instance | None = None,
) -> Any:
    """A single environment, of any spaces, for ``make_environments`` without a vector environment.

    Returns:
        A ``gymnasium.Env``; for many agents, that is a ``Simulation``. None for Atari and for factories that take ``num_envs``, and a
        ``VectorEnv`` if another factory returns one.
    Raises:
        ConfigError, UnsupportedEnvironment.
    """
    named = resolve(env_id)
    given: dict[str, Any] = dict(args or {})
    if isinstance(named, AtariGame) or (isinstance(named, Factory) and _is_vector_factory(named)):
        return None
    if isinstance(named, str):
        if max_episode_steps is not None:
            given["max_episode_steps"] = max_episode_steps
        with _packages_named(env_id):  # without Gymnasium's checker: zpala has its own checks
            env = gymnasium.make(
                named, **{"disable_env_checker": True, **given}, **_identity(env_id, instance)
            )
        return wrap(env, wrappers)
    with own_settings_kept(), registrations_of(env_id):
        env = named.make(**given, **_identity(env_id, instance))
    if isinstance(env, VectorEnv):
        if wrappers or max_episode_steps is not None:
            env.close()
            raise needs_single(
                env_id, "environment.wrappers" if wrappers else "environment.max_episode_steps"
            )
        return as_gymnasium_vector(env)
    if is_parallel(env):
        return wrap_agents(env, wrappers, max_episode_steps)
    if is_turn_based(env):
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: the factory returned an AECEnv, whose agents take turns. Name the module's parallel_env instead, or "
            "return pettingzoo.utils.aec_to_parallel(env). For a game against an opponent, see examples/board_game.py"
        )
    if not isinstance(env, gymnasium.Env):
        advice = (
            f". For environments of the older package gym, {OLD_GYM}"
            if hasattr(env, "step")
            else ""
        )
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: the factory must return a gymnasium.Env, a gymnasium.vector.VectorEnv or a "
            f"pettingzoo.ParallelEnv, not {env!r}{_vector_advice(env) or advice}"
        )
    return wrap(env if max_episode_steps is None else TimeLimit(env, max_episode_steps), wrappers)


def takes_num_envs(env_id: str) -> bool:
    """Whether ``env_id`` names a factory of vector environments."""
    named = resolve(env_id)
    return isinstance(named, Factory) and _is_vector_factory(named)


def takes_instance(env_id: str) -> bool:
    """Whether the factory or the registered class of ``env_id`` has the parameter for its ``Instance``."""
    named = resolve(env_id)
    if isinstance(named, AtariGame):
        return False
    make = named.make if isinstance(named, Factory) else gymnasium.registry[named].entry_point
    if isinstance(make, str):
        with _packages_named(env_id):
            make = load_env_creator(make)
    return make is not None and PARAMETER in inspect.signature(make).parameters


def _identity(env_id: str, instance: Instance | None) -> dict[str, Any]:
    """The keyword argument with ``instance``, if the environment asks for it. Creates its directory then."""
    if instance is None or not takes_instance(env_id):
        return {}
    instance.directory.mkdir(parents=True, exist_ok=True)
    return {PARAMETER: instance}


@contextmanager
def _packages_named(env_id: str) -> Iterator[None]:
    """For Gymnasium's own constructors. A missing package becomes an ``UnsupportedEnvironment``."""
    try:
        with own_settings_kept(), registrations_of(env_id):
            yield
    except gymnasium.error.DependencyNotInstalled as error:
        raise UnsupportedEnvironment(
            f"environment {env_id!r} needs a package that is not installed: {error}"
        ) from error


def _is_vector_factory(factory: Factory) -> bool:
    return "num_envs" in inspect.signature(factory.make).parameters
