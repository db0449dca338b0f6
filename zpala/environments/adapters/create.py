"""Creates an environment instance from the settings, and describes its spaces."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import gymnasium
from gymnasium.envs.registration import load_env_creator
from gymnasium.vector import VectorEnv
from gymnasium.wrappers import TimeLimit

from zpala.environments.adapters.atari import AtariVectorAdapter, SingleAtariAdapter, atari_vector
from zpala.environments.adapters.atari_arguments import atari_arguments, atari_protocol, beyond_vector
from zpala.environments.adapters.base import EnvAdapter, SingleEnvAdapter
from zpala.environments.adapters.instance_identity import PARAMETER, Instance
from zpala.environments.adapters.multi_agent import PettingZooAdapter
from zpala.environments.adapters.vector import NAME_ONE_ENVIRONMENT, VectorEnvAdapter
from zpala.environments.name_resolution import OLD_GYM, AtariGame, EnvFactory, registration, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.spaces.observations import describe_spaces
from zpala.environments.spaces.storage_format import StorageFormat, spec_of
from zpala.environments.wrapping.unwrap import is_parallel, is_turn_based
from zpala.environments.wrapping.wrappers import wrap, wrap_agents, wrapper_label
from zpala.errors import UnsupportedEnvironment
from zpala.rl.action_spaces import Box
from zpala.system.global_state import preserve_global_state
from zpala.system.process_tuning import with_batch_threads
from zpala.system.user_code.pickled_objects import registrations_of
from zpala.system.user_code.signatures import signature_of


def is_vector(settings: EnvironmentConfig) -> bool:
    """Returns whether one vector environment steps all environments, or raises ConfigError.

    Factories that take ``num_envs`` exist only in this form. Atari games and Gymnasium ids use their vector
    implementation unless the settings need single environments.
    """
    named = resolve(settings.id)
    if isinstance(named, AtariGame):
        return not beyond_vector(settings)
    needs_single = bool(settings.wrappers or settings.worker_count)
    if isinstance(named, str):
        registered = registration(settings.id)
        lacks_limit = settings.max_episode_steps and not registered.max_episode_steps
        return not (registered.vector_entry_point is None or needs_single or lacks_limit or settings.needs_seeds)
    if not takes_num_envs(settings.id):
        return False
    if needs_single:
        setting, empty = ("environment.wrappers", "[]") if settings.wrappers else ("environment.workers", "0")
        raise UnsupportedEnvironment(
            f"environment {settings.id!r} steps all its environments in one call, "
            f"so {setting} can't be used. Set it to {empty}, or {NAME_ONE_ENVIRONMENT}"
        )
    return True


def takes_num_envs(env_id: str) -> bool:
    """Returns whether ``env_id`` names the user's factory of a vector environment."""
    named = resolve(env_id)
    return isinstance(named, EnvFactory) and "num_envs" in signature_of(named.make).parameters


def has_step_limit(settings: EnvironmentConfig) -> bool:
    """Returns whether the settings or Gymnasium's registry set ``max_episode_steps``."""
    named = resolve(settings.id)
    registered = registration(settings.id).max_episode_steps if isinstance(named, str) else None
    return bool(settings.max_episode_steps or registered)


def takes_instance(env_id: str) -> bool:
    named = resolve(env_id)
    if isinstance(named, AtariGame):
        return False
    make: Any = named.make if isinstance(named, EnvFactory) else registration(env_id).entry_point
    if isinstance(make, str):
        with _constructing(env_id):
            make = load_env_creator(make)
    return make is not None and PARAMETER in signature_of(make).parameters


def create_simulator(
    settings: EnvironmentConfig,
    instance: Instance,
    num_envs: int = 1,
    threads: int = 1,
    *,
    yields_cores: bool = False,
    seed: int = 0,
) -> EnvAdapter:
    """Creates one environment instance inside its wrappers. Call it in the thread that will step it.

    ``num_envs`` is the size of a vector environment, and ``threads`` applies only to Atari games. With
    ``yields_cores``, these threads don't interrupt the threads that choose actions meanwhile. A factory that takes
    ``num_envs`` and ``seed`` gets ``seed``, unless ``environment.args`` has one.
    """
    named = resolve(settings.id)
    if isinstance(named, AtariGame):
        if not named.is_playable:
            raise UnsupportedEnvironment("ale-py has this game's ROM, but can't play it. Choose another game")
        if settings.action_memory:
            raise UnsupportedEnvironment("action_memory doesn't work for Atari games, whose frames are stacked instead")
        if is_vector(settings):
            games = partial(atari_vector, named.rom, num_envs, threads, settings)
            return AtariVectorAdapter(with_batch_threads(games) if yields_cores else games(), settings)
        with _constructing(settings.id):
            return SingleAtariAdapter(named.rom, settings)
    if settings.life_loss:
        raise UnsupportedEnvironment(
            "life_loss works only for Atari games. Set environment.life_loss = false. "
            "Your own environment can set terminated when a life is lost"
        )

    args = dict(settings.args)
    if takes_instance(settings.id):
        instance.directory.mkdir(parents=True, exist_ok=True)
        args[PARAMETER] = instance
    vector = is_vector(settings)
    step_limit = settings.max_episode_steps
    if step_limit is not None and (vector or isinstance(named, str)):
        args["max_episode_steps"] = step_limit
        step_limit = None
    if vector:
        args["num_envs"] = num_envs
    is_seeded = vector and isinstance(named, EnvFactory) and "seed" in signature_of(named.make).parameters
    is_seeded = is_seeded and "seed" not in args
    if is_seeded:
        args["seed"] = seed
    env: Any
    with _constructing(settings.id):
        if isinstance(named, EnvFactory):
            env = named.make(**args)
        elif vector:
            env = gymnasium.make_vec(named, vectorization_mode="vector_entry_point", **args)
        else:  # zpala has its own checks.
            env = gymnasium.make(named, **{"disable_env_checker": True, **args})
    try:
        if vector:
            return _vector_simulator(env, num_envs, is_seeded=is_seeded, is_training=not instance.evaluation)
        return _wrapped(env, settings, step_limit)
    except BaseException:
        with suppress(Exception):  # It may hold a licence that the next attempt needs.
            env.close()
        raise


def _vector_simulator(env: Any, num_envs: int, *, is_seeded: bool, is_training: bool) -> EnvAdapter:
    if not isinstance(env, VectorEnv):
        raise UnsupportedEnvironment(
            f"a factory that takes num_envs must return a gymnasium.vector.VectorEnv, not {env!r}. "
            f"Otherwise, {NAME_ONE_ENVIRONMENT}"
        )
    simulator = VectorEnvAdapter(env, is_seeded=is_seeded, is_training=is_training)
    if env.num_envs != num_envs:
        raise UnsupportedEnvironment(
            f"for num_envs={num_envs}, the factory returned {env.num_envs} environments. Return as "
            f"many as it asks for, or {NAME_ONE_ENVIRONMENT}"
        )
    return simulator


def _wrapped(env: Any, settings: EnvironmentConfig, step_limit: int | None) -> EnvAdapter:
    if isinstance(env, gymnasium.Env):
        env = env if step_limit is None else TimeLimit(env, step_limit)
        return SingleEnvAdapter(wrap(env, settings.wrappers))
    if is_parallel(env):
        env, inner = wrap_agents(env, settings.wrappers)
        return PettingZooAdapter(env, step_limit, inner)
    if is_turn_based(env):
        raise UnsupportedEnvironment(
            "the factory returned an AECEnv, whose agents take turns. Name the module's "
            "parallel_env instead, or return pettingzoo.utils.aec_to_parallel(env). "
            "For a game against an opponent, return a gymnasium.Env whose step also makes the opponent's move"
        )
    if isinstance(env, VectorEnv) or hasattr(env, "step_async"):
        raise UnsupportedEnvironment(
            "the factory returned a vector environment, but has no parameter num_envs. Add it, or "
            f"{NAME_ONE_ENVIRONMENT}"
        )
    advice = f". For environments of the older package gym, {OLD_GYM}" if hasattr(env, "step") else ""
    raise UnsupportedEnvironment(
        "the factory must return a gymnasium.Env, a gymnasium.vector.VectorEnv or a "
        f"pettingzoo.ParallelEnv, not {env!r}{advice}"
    )


def describe_simulator(settings: EnvironmentConfig, simulator: EnvAdapter) -> StorageFormat:
    """Returns an environment's provisional storage format. It lacks action masks, which only a reset reveals."""
    observation, action = simulator.observation_space, simulator.action_space
    named = resolve(settings.id)
    is_atari = isinstance(named, AtariGame)
    unwrapped = None
    if isinstance(simulator, SingleEnvAdapter) and not is_atari:
        # The innermost environment may have no observation space, if a wrapper defines it.
        unwrapped = getattr(simulator.env.unwrapped, "observation_space", None)
    spec = replace(
        spec_of(
            settings.id, observation, action, action_memory=settings.action_memory, depth_images=settings.depth_images
        ),
        protocol=_protocol(settings),
        spaces=describe_spaces(observation, action, unwrapped),
        agents=len(simulator.agents) or 1,
        parallel=bool(simulator.agents),
        is_batched=simulator.is_batched and not is_atari,
    )
    if is_atari:
        arguments = atari_arguments(settings)
        has_grey_frames = arguments.grayscale and arguments.obs_type != "ram" and not settings.wrappers
        spec = replace(spec, frame_skip=arguments.frames_per_step, atari=has_grey_frames)
    return StorageFormat(spec, observation, action, simulator.agents)


def final_format(settings: EnvironmentConfig, simulator: EnvAdapter, first: Any) -> StorageFormat:
    """Returns the storage format with room for an action mask and the hand-written controller's action, if needed.

    ``first`` is the result of the first reset, which shows whether the environment has action masks.
    """
    format = simulator.format
    spec = format.spec
    if not isinstance(spec.actions, Box) and simulator.has_mask(first, sum(spec.actions.sizes)):
        spec = spec.with_masks()
    if settings.is_corrected:
        spec = spec.with_controller(settings.max_correction)
    return StorageFormat(spec, format.observation_space, format.action_space, format.agents)


def _protocol(settings: EnvironmentConfig) -> str:
    """Returns one line with the environment's name and arguments, so nodes can check that they share one task."""
    named = resolve(settings.id)
    if isinstance(named, AtariGame):
        return f"atari {named.rom}, {atari_protocol(settings)}, life_loss={settings.life_loss}"
    words = [named.name if isinstance(named, EnvFactory) else named]
    words += [f"{key}={settings.args[key]!r}" for key in sorted(settings.args)]
    if settings.max_episode_steps is not None:
        words.append(f"max_episode_steps={settings.max_episode_steps}")
    words += map(wrapper_label, settings.wrappers)
    return " ".join(words)


@contextmanager
def _constructing(env_id: str) -> Iterator[None]:
    """Wraps an environment's construction: it undoes changes to global state, and explains a missing package."""
    try:
        with preserve_global_state(), registrations_of(env_id):
            yield
    except gymnasium.error.DependencyNotInstalled as error:
        raise UnsupportedEnvironment(f"it needs a package that is not installed: {error}") from None
