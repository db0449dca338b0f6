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
from zpala.rl.environments.simulators import (
    needs_single_error,
    plain_environment,
    vector_environment,
)
from zpala.rl.environments.stepping import Environments, EnvironmentSpec
from zpala.rl.environments.vector import VectorEnvironments
from zpala.rl.environments.workers import Timeout, WorkerEnvironments
from zpala.rl.environments.wrappers import wrapper_label
from zpala.system.global_state import preserve_global_state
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
    """Creates a batch of ``num_envs`` environments that reset and step together.

    Call it in the thread that will step them.

    Args:
        env_id: A Gymnasium id, an Atari game, ``module:factory`` or ``path/to/file.py:factory``.
        num_envs: The number of environments.
        seeds: One seed in [0, 2**31) for each environment. A vector environment that takes only one
            seed uses the first.
        instances: A unique index (for a port) and a folder for each simulator. By default, indices
            count from 0 and the folders are temporary.
        num_threads: The number of threads that step Atari games, at least 1.
        args: Keyword arguments for the constructor or factory. Atari games take none.
        atari: The settings of Atari games.
        max_episode_steps: An episode is truncated after this many steps, at least 1. It replaces
            the limit that a Gymnasium id is registered with. It applies in addition to an Atari
            game's limit in frames, and to the limits of a factory's environments. A factory of
            vector environments receives it as an argument.
        action_masks: Whether to store action masks with the observations. ``environment_spec``
            finds out whether the environment has any.
        wrappers: Names of wrappers for single environments; see the module ``wrappers``. Episode
            returns still sum the raw rewards of the environment below them.
        workers: The number of processes that step single environments. With 0, the calling thread
            steps them.
        node_envs: The total number of environments of this node, of which this call may create only
            a share. If a factory doesn't return a vector environment of the size ``num_envs``, it
            is called again with this number, and the result may have any size.
        stepped: False if the caller needs only the spaces. Then no worker starts.
        monitor: With a monitor, simulators that crash are replaced. Without one, a crash raises
            EnvironmentFailed.
        timeout_s: A worker that doesn't return from a call within this time counts as crashed. The
            timeout grows with the longest call so far.
        alive: A heartbeat callback, with which the caller can detect a hanging simulator. It is
            called after each creation, reset and step, and about ten times per second while waiting
            for workers. It may raise ``Interrupted``.

    Raises:
        ConfigError: No environment has this name.
        UnsupportedEnvironment: zpala can't use the environment. The message says what to change.
    """
    if num_envs < 1 or len(seeds) != num_envs:
        raise ValueError(f"{num_envs} environments need as many seeds, not {len(seeds)}")
    instances = instances or numbered_instances(0, num_envs, temporary_folder())
    resolved = resolve(env_id)
    args = args or {}
    atari = atari or AtariSettings()
    is_atari = isinstance(resolved, AtariGame)
    protocol = _protocol(resolved, args, atari, max_episode_steps, wrappers)

    def spec_of(
        observation: spaces.Space[Any],
        action: spaces.Space[Any],
        unwrapped: spaces.Space[Any] | None = None,
    ) -> EnvironmentSpec:
        """Builds the spec. ``unwrapped`` is the observation space without the wrappers."""
        packing = _packing(env_id, observation)
        actions = action_space(action)
        if actions is None:
            raise UnsupportedEnvironment(
                f"environment {env_id!r}: the action space is {action}; "
                f"zpala supports Box, and up to {CHOICES_MAX:,} choices of Discrete, "
                "MultiDiscrete and MultiBinary. A factory can convert it with "
                "gymnasium.wrappers.TransformAction(env, function, space)."
            )
        spec = EnvironmentSpec(
            id=env_id,
            observation_shape=packing.shape,
            observation_dtype=packing.dtype,
            actions=actions,
            frame_skip=atari.frame_skip if is_atari else 1,
            atari=is_atari,
            protocol=protocol,
            parts=packing.parts,
            divisor=packing.divisor,
            spaces=describe_spaces(observation, action, unwrapped),
        )
        return spec.with_masks() if action_masks else spec

    def with_indices(environments: Environments) -> Environments:
        """Gives ``environments`` the indices of their instances for messages, and returns it."""
        environments.indices = [instance.index for instance in instances]
        return environments

    shared_options: dict[str, Any] = {"args": args, "max_episode_steps": max_episode_steps}
    setting_for_single_envs = ""
    if wrappers:
        setting_for_single_envs = "environment.wrappers"
    elif workers:
        setting_for_single_envs = "environment.workers"
    make: Callable[..., Environments] = partial(
        make_environments,
        env_id,
        num_threads=num_threads,
        wrappers=wrappers,
        atari=atari,
        action_masks=action_masks,
        node_envs=node_envs,
        **shared_options,
    )
    timeout = Timeout(timeout_s)
    programs = Programs(num_envs)

    def create_here(share: slice, seeds: list[int]) -> Environments:
        """Creates the slice ``share`` of the environments in this process."""
        return make(len(seeds), seeds=seeds, instances=instances[share], alive=alive)

    def create_worker(share: slice, seeds: list[int]) -> Environments:
        """Starts a worker process for the slice ``share`` of the environments."""
        return WorkerEnvironments(make, env_id, seeds, instances[share], timeout, alive)

    def create_simulator(environment: int) -> Any:
        """Creates the single environment with this index, and tracks programs that it starts."""
        with programs.started_by(environment):
            return plain_environment(
                env_id, wrappers=wrappers, instance=instances[environment], **shared_options
            )

    if monitor is not None and not workers:
        return ReplacingEnvironments(create_here, seeds, 1, monitor, alive)
    vector = vector_environment(
        env_id,
        num_envs,
        num_threads=num_threads,
        atari=atari,
        single=setting_for_single_envs,
        instance=instances[0],
        node_envs=node_envs,
        **shared_options,
    )
    if vector is None and workers and stepped:
        return ReplacingEnvironments(create_worker, seeds, min(workers, num_envs), monitor, alive)
    envs: list[Any] = [vector]
    if vector is None:
        envs = _create_simulators(create_simulator, num_envs, alive)
    if not isinstance(envs[0], VectorEnv):
        # The innermost environment may have no observation space, if a wrapper defines it.
        unwrapped = getattr(envs[0].unwrapped, "observation_space", None)
        spec = spec_of(envs[0].observation_space, envs[0].action_space, unwrapped)
        if isinstance(envs[0], Simulation):
            spec = replace(spec, agents=len(envs[0].possible_agents), parallel=True)
            return with_indices(
                AgentEnvironments(envs, spec, seeds, alive, create_simulator, programs)
            )
        return with_indices(PlainEnvironments(envs, spec, seeds, alive, create_simulator, programs))
    alive()
    has_fixed_size = vector is None or vector.num_envs != num_envs
    vector = envs[0]
    if workers:
        vector.close()
        raise needs_single_error(env_id, "environment.workers")
    spec = spec_of(vector.single_observation_space, vector.single_action_space)
    if has_fixed_size:
        spec = replace(spec, fixed_num_envs=vector.num_envs)
        seeds = [(seeds[0] + number) % 2**31 for number in range(vector.num_envs)]
        instances = [instances[0]] * vector.num_envs
    if is_atari:
        games = AtariEnvironments(
            vector, spec, np.array(seeds), atari.life_loss, max_episode_steps, alive
        )
        return with_indices(games)
    if (
        type(vector) is SyncVectorEnv
        and vector.observation_mode == "same"
        and vector.autoreset_mode == AutoresetMode.SAME_STEP
    ):
        # Step its environments directly. SyncVectorEnv returns the last observation of an episode
        # only after the reset, which may have overwritten that array.
        return with_indices(PlainEnvironments(vector.envs, spec, seeds, alive))
    return with_indices(VectorEnvironments(vector, spec, seeds[0], alive))


def _protocol(
    resolved: AtariGame | Factory | str,
    args: Mapping[str, object],
    atari: AtariSettings,
    max_episode_steps: int | None,
    wrappers: Sequence[str],
) -> str:
    """Returns the environment's name and all its settings as one line.

    The machines of a run compare this line to check that they train on the same environment.
    """
    if isinstance(resolved, AtariGame):
        words = ["atari", resolved.rom]
        words += [f"{name}={value}" for name, value in asdict(atari).items()]
    else:
        words = [resolved.name if isinstance(resolved, Factory) else resolved]
        words += [f"{key}={args[key]!r}" for key in sorted(args)]
    if max_episode_steps is not None:
        words.append(f"max_episode_steps={max_episode_steps}")
    words += map(wrapper_label, wrappers)
    return " ".join(words)


def _create_simulators(
    create: Callable[[int], Any], count: int, alive: Callable[[], None]
) -> list[Any]:
    """Returns a list of ``count`` environments, each created by ``create(index)``.

    It calls the heartbeat callback ``alive`` after each one, and stops after the first if that is a
    vector environment. After an error, it closes those that it has created.
    """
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
    """Returns the description of an environment's observations, actions and settings.

    To find them, it creates one environment, may reset it, and closes it. For the arguments and
    errors, see ``make_environments``.
    """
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
    """Creates one environment in this process for inspection, and closes it after the block.

    It first finds out whether the environment has action masks, which may take a reset, and records
    that in its ``spec``. ``instance`` gives the simulator its index and folder. ``options`` are
    passed to ``make_environments``.
    """
    environments = make_environments(
        env_id, 1, seeds=[0], instances=[instance] if instance else (), stepped=False, **options
    )
    with closing(environments), preserve_global_state():
        # Fail early if a checkpoint couldn't store the wrappers' state.
        environments.wrapper_states()
        if not environments.spec.atari and environments.offers_masks(seed=0):
            environments.spec = environments.spec.with_masks()
        yield environments


def _packing(env_id: str, space: spaces.Space[Any]) -> Packing:
    """Returns the converter that stores observations of ``space`` in the rollout.

    For an unsupported space, it raises UnsupportedEnvironment and suggests a wrapper.
    """
    try:
        return Packing(space)
    except ValueError as error:
        options = " or ".join(f'--wrapper "{wrapper}"' for wrapper in helpful_wrappers(space))
        if options:
            advice = f"Use {options}"
        else:
            advice = (
                "Write a gymnasium.ObservationWrapper and name it: --wrapper path/to/file.py:Class"
            )
        raise UnsupportedEnvironment(
            f"environment {env_id!r}: {error}; zpala supports Box, Discrete, MultiDiscrete, "
            f"MultiBinary, and Dict and Tuple of these. {advice}"
        ) from None


def helpful_wrappers(space: spaces.Space[Any]) -> list[str]:
    """Returns the names of wrappers that would make an unsupported observation space usable."""
    wrappers = []
    if isinstance(space, spaces.Dict):
        supported_keys = [key for key, inner in space.spaces.items() if _can_be_stored(inner)]
        if supported_keys:
            wrappers.append(f"FilterObservation({supported_keys})")
    with suppress(NotImplementedError):  # A user's subclass of Space may not support flattening.
        if (
            space.is_np_flattenable
            and spaces.flatdim(space) <= ONE_HOT_MAX
            and _can_be_stored(spaces.flatten_space(space))
        ):
            wrappers.append("FlattenObservation")
    return wrappers


def _can_be_stored(space: spaces.Space[Any]) -> bool:
    """Returns whether zpala can convert observations of ``space`` to the rollout's format."""
    with suppress(ValueError):
        return bool(Packing(space).leaves)
    return False
