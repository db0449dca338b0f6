"""Creates the environments of an actor by name, and describes their spaces."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv, VectorEnv

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.action_spaces import CHOICES_MAX, action_space
from zpala.rl.environments.agents import AgentEnvironments, Simulation
from zpala.rl.environments.atari import AtariEnvironments, AtariSettings
from zpala.rl.environments.crashes import CrashMonitor
from zpala.rl.environments.instances import Instance, numbered_instances, temporary_folder
from zpala.rl.environments.names import AtariGame, Factory, resolve
from zpala.rl.environments.observations import ONE_HOT_MAX, Packing, describe_spaces
from zpala.rl.environments.plain import PlainEnvironments
from zpala.rl.environments.replacement import ReplacingEnvironments
from zpala.rl.environments.simulators import needs_single, plain_environment, vector_environment
from zpala.rl.environments.stepping import Environments, EnvironmentSpec
from zpala.rl.environments.vector import VectorEnvironments
from zpala.rl.environments.workers import Timeout, WorkerEnvironments
from zpala.rl.environments.wrappers import wrapper_label
from zpala.system.global_state import own_settings_kept
from zpala.system.programs import Programs


def make_environments(
    env_id: str,
    num_envs: int,
    *,
    seeds: list[int],
    instances: Sequence[Instance] = (),
    num_threads: int = 1,
    args: Mapping[str, object] | None = None,
    atari: AtariSettings | None = None,
    max_episode_steps: int | None = None,
    action_masks: bool = False,
    wrappers: Sequence[str] = (),
    workers: int = 0,
    node_envs: int | None = None,
    stepped: bool = True,
    monitor: CrashMonitor | None = None,
    timeout_s: float = 60.0,
    alive: Callable[[], None] = lambda: None,
) -> Environments:
    """Creates ``num_envs`` environments. Call it in the thread that steps them.

    Args:
        env_id: see ``names``.
        seeds: one in [0, 2**31) for each environment; a native vector environment that takes only one uses the first.
        instances: The identity of each environment. By default, indices count from 0 and the folders are among the temporary files.
        num_threads: Atari: threads of the C++ stepper, at least 1.
        args: keyword arguments of the constructor or factory (not for Atari).
        atari: protocol of Atari games.
        max_episode_steps: an episode is truncated after so many env_steps, at least 1. It replaces the limit that a Gymnasium id is
            registered with, is added to an Atari game's limit in frames and to limits of a factory's environments, and is an argument of a
            factory for vector environments.
        action_masks: store them with the observations: ``environment_spec`` finds out whether there are any.
        wrappers: see ``wrappers``; for plain environments. Returns of episodes stay those of the environment below them.
        workers: processes that step plain environments; 0: the calling thread does.
        node_envs: The setting ``num_envs``. If a factory doesn't return a vector environment of ``num_envs``, it is called with this
            number, and the result has any size: see ``EnvironmentSpec.own_size``.
        stepped: False: only the spaces are needed, so no worker starts.
        monitor: With a monitor, simulators that crash are replaced. Without one, a crash raises EnvironmentFailed.
        timeout_s: A worker that doesn't return from a call within this time has crashed. It grows with the longest call so far.
        alive: called whenever a simulator has been created, reset or stepped, so that the caller can detect hanging ones. While
            it waits for workers, it is called about ten times per second. It may raise ``Interrupted``.
    Raises:
        ConfigError, UnsupportedEnvironment: the text has the fix.
    """
    if num_envs < 1 or len(seeds) != num_envs:
        raise ValueError(f"{num_envs} environments need as many seeds, not {len(seeds)}")
    instances = instances or numbered_instances(0, num_envs, temporary_folder())
    named, args, atari = resolve(env_id), args or {}, atari or AtariSettings()
    is_atari = isinstance(named, AtariGame)
    if isinstance(named, AtariGame):
        words = ["atari", named.rom, *(f"{name}={value}" for name, value in asdict(atari).items())]
    else:
        words = [
            named.name if isinstance(named, Factory) else named,
            *(f"{key}={args[key]!r}" for key in sorted(args)),
        ]
    if max_episode_steps is not None:
        words.append(f"max_episode_steps={max_episode_steps}")
    words += map(wrapper_label, wrappers)

    def spec_of(
        observation: spaces.Space[Any],
        action: spaces.Space[Any],
        unwrapped: spaces.Space[Any] | None = None,
    ) -> EnvironmentSpec:
        packing, actions = _packing(env_id, observation), action_space(action)
        if actions is None:
            raise UnsupportedEnvironment(
                f"environment {env_id!r}: the action space is {action}; zpala supports Box, and up to {CHOICES_MAX:,} choices of Discrete, "
                "MultiDiscrete and MultiBinary. A factory can convert it with gymnasium.wrappers.TransformAction(env, function, space)."
            )
        stored = packing.shape, packing.dtype
        frame_skip = atari.frame_skip if is_atari else 1
        spec = EnvironmentSpec(
            env_id,
            *stored,
            actions,
            frame_skip,
            is_atari,
            " ".join(words),
            packing.parts,
            packing.divisor,
        )
        spec = replace(spec, spaces=describe_spaces(observation, action, unwrapped))
        return spec.with_masks() if action_masks else spec

    def numbered(environments: Environments) -> Environments:
        environments.indices = [instance.index for instance in instances]
        return environments

    making: dict[str, Any] = {"args": args, "max_episode_steps": max_episode_steps}
    single = "environment.wrappers" if wrappers else "environment.workers" if workers else ""
    make: Callable[..., Environments] = partial(
        make_environments,
        env_id,
        num_threads=num_threads,
        wrappers=wrappers,
        atari=atari,
        action_masks=action_masks,
        node_envs=node_envs,
        **making,
    )
    timeout = Timeout(timeout_s)
    programs = Programs(num_envs)

    def create_here(share: slice, seeds: list[int]) -> Environments:
        return make(len(seeds), seeds=seeds, instances=instances[share], alive=alive)

    def create_worker(share: slice, seeds: list[int]) -> Environments:
        return WorkerEnvironments(make, env_id, seeds, instances[share], timeout, alive)

    def create_simulator(environment: int) -> Any:
        with programs.started_by(environment):
            return plain_environment(
                env_id, wrappers=wrappers, instance=instances[environment], **making
            )

    if monitor is not None and not workers:
        return ReplacingEnvironments(create_here, seeds, 1, monitor, alive)
    vector = vector_environment(
        env_id,
        num_envs,
        num_threads=num_threads,
        atari=atari,
        single=single,
        instance=instances[0],
        node_envs=node_envs,
        **making,
    )
    if vector is None and workers and stepped:
        return ReplacingEnvironments(create_worker, seeds, min(workers, num_envs), monitor, alive)
    envs: list[Any] = (
        _create_simulators(create_simulator, num_envs, alive) if vector is None else [vector]
    )
    if not isinstance(envs[0], VectorEnv):
        # a wrapper may be the first to have one
        unwrapped = getattr(envs[0].unwrapped, "observation_space", None)
        spec = spec_of(envs[0].observation_space, envs[0].action_space, unwrapped)
        if isinstance(envs[0], Simulation):
            spec = replace(spec, agents=len(envs[0].possible_agents), parallel=True)
            return numbered(AgentEnvironments(envs, spec, seeds, alive, create_simulator, programs))
        return numbered(PlainEnvironments(envs, spec, seeds, alive, create_simulator, programs))
    alive()
    has_own_size = vector is None or vector.num_envs != num_envs
    vector = envs[0]
    if workers:
        vector.close()
        raise needs_single(env_id, "environment.workers")
    spec = spec_of(vector.single_observation_space, vector.single_action_space)
    if has_own_size:
        spec = replace(spec, own_size=vector.num_envs)
        seeds = [(seeds[0] + number) % 2**31 for number in range(vector.num_envs)]
        instances = [instances[0]] * vector.num_envs
    if is_atari:
        return numbered(
            AtariEnvironments(
                vector, spec, np.array(seeds), atari.life_loss, max_episode_steps, alive
            )
        )
    if (
        type(vector) is SyncVectorEnv
        and vector.observation_mode == "same"
        and vector.autoreset_mode == AutoresetMode.SAME_STEP
    ):
        # Its own loop returns the last observation of an episode only after the reset, which may have written into the same array.
        return numbered(PlainEnvironments(vector.envs, spec, seeds, alive))
    return numbered(VectorEnvironments(vector, spec, seeds[0], alive))


def _create_simulators(
    create: Callable[[int], Any], count: int, alive: Callable[[], None]
) -> list[Any]:
    """Creates ``count`` single environments, or only one if it turns out to be a vector environment."""
    envs: list[Any] = []
    try:
        for environment in range(count):
            envs.append(create(environment))
            alive()
            if isinstance(envs[0], VectorEnv):
                break
    except BaseException:
        for env in envs:
            with suppress(Exception):
                env.close()
        raise
    return envs


def environment_spec(
    env_id: str,
    args: Mapping[str, object] | None = None,
    atari: AtariSettings | None = None,
    max_episode_steps: int | None = None,
    wrappers: Sequence[str] = (),
    workers: int = 0,
    instance: Instance | None = None,
    node_envs: int | None = None,
) -> EnvironmentSpec:
    """The spec of an environment. Creates, resets and closes one. Raises the exceptions of ``make_environments``."""
    with probed_environment(
        env_id,
        instance=instance,
        args=args,
        atari=atari,
        max_episode_steps=max_episode_steps,
        wrappers=wrappers,
        workers=workers,
        node_envs=node_envs,
    ) as environments:
        return environments.spec


@contextmanager
def probed_environment(
    env_id: str, *, instance: Instance | None, **options: Any
) -> Iterator[Environments]:
    """Yields one environment in this process, whose spec has action masks if it offers any. ``options``: see ``make_environments``.

    A reset shows whether there are action masks; Atari games and Box actions have none.
    """
    environments = make_environments(
        env_id, 1, seeds=[0], instances=[instance] if instance else (), stepped=False, **options
    )
    with closing(environments), own_settings_kept():
        environments.learned()  # raises if a checkpoint couldn't have it
        if not environments.spec.atari and environments.offers_masks(seed=0):
            environments.spec = environments.spec.with_masks()
        yield environments


def _packing(env_id: str, space: spaces.Space[Any]) -> Packing:
    """How observations of ``space`` are stored."""
    try:
        return Packing(space)
    except ValueError as error:
        advice = " or ".join(f'--wrapper "{wrapper}"' for wrapper in helpful_wrappers(space))
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: {error}; zpala supports Box, Discrete, MultiDiscrete, MultiBinary, and Dict and Tuple of these. "
            + (
                f"Use {advice}"
                if advice
                else "Write a gymnasium.ObservationWrapper and name it: --wrapper path/to/file.py:Class"
            )
        ) from None


def helpful_wrappers(space: spaces.Space[Any]) -> list[str]:
    """Wrappers that convert unsupported observations of ``space`` to supported ones."""
    kept = (
        [key for key, inner in space.spaces.items() if _can_be_stored(inner)]
        if isinstance(space, spaces.Dict)
        else []
    )
    found = [f"FilterObservation({kept})"] if kept else []
    with suppress(NotImplementedError):  # a space of the user's own
        if (
            space.is_np_flattenable
            and spaces.flatdim(space) <= ONE_HOT_MAX
            and _can_be_stored(spaces.flatten_space(space))
        ):
            found.append("FlattenObservation")
    return found


def _can_be_stored(space: spaces.Space[Any]) -> bool:
    with suppress(ValueError):
        return bool(Packing(space).leaves)
    return False
