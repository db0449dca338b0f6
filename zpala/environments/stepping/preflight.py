"""The preflight check: runs an environment briefly, to find its spaces and whether it needs worker processes.

The user's environment runs in a worker, unless the settings rule out workers. When a worker ends, so does
everything that its environment instance has left behind: programs, ports, licences and global state. A slow
environment instance that waits is started once, and makes at most two steps.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

import numpy as np
import psutil
from gymnasium.wrappers import TimeLimit
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter
from zpala.environments.adapters.create import is_vector, takes_instance, takes_num_envs
from zpala.environments.adapters.instance_identity import (
    BLOCK,
    FIRST_OF_COMMANDS,
    PARAMETER,
    TRAINING_MAX,
    temporary_instances,
)
from zpala.environments.adapters.loop_env import LoopEnv
from zpala.environments.name_resolution import AtariGame, registration, resolve
from zpala.environments.settings import WORKERS_MAX, EnvironmentConfig, SimulatorProfile
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.environments.stepping.actor_threads import ActorThread
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.worker import INTERRUPT_S
from zpala.environments.wrapping.unwrap import layers_of
from zpala.errors import ConfigError, EnvironmentFailed
from zpala.rl.spec import EnvironmentSpec
from zpala.system.memory import free_bytes
from zpala.system.user_code.references import CodeReference

# This limit is well above MuJoCo's steps, and above the cost of the messages to a worker.
SLOW_STEP_S = 0.002
COMPUTING_SHARE = 0.75  # A simulator computes if it needs a core for this share of its steps' time.
# A slower start needs workers, because a node otherwise starts its environment instances sequentially.
SLOW_START_S = 10.0
STEPS = 200  # The number of steps for which a fast environment is timed.
COMPARED_STEPS = 100  # The maximum number of steps in the test whether two instances can share a process.
CONTROLLER_STEPS = 2  # The number of steps that test the controller if the check makes no random steps.
FIRST_SEED = 1_000
WORKERS_ALWAYS = 16  # Lack of memory never limits the workers to fewer than this.
WORKER_BYTES = 100_000_000  # The memory of a worker without its environment instance, with a margin.
EMPTY_WORKER_BYTES = 50_000_000  # The memory of such a worker that it doesn't share with other processes.


@dataclass(slots=True)
class PreflightResult:
    """The findings of the short trial of an environment before a run, such as its spaces and number of workers."""

    format: StorageFormat
    workers: int  # If ``simulator.can_share``, the node's cores may change this number; see ``plan_node``.
    reason: str  # It explains ``workers``, and completes a sentence after "because".
    kept: ActorThread | None = field(default=None, repr=False)  # see ``PoolOptions.kept``
    start_s: float = 0.0  # the time that the environment instance needed to be created and reset
    failure: str = ""  # the error message if the instance crashed in the check's steps
    time_limit: int | None = None  # the maximum episode length, if the settings or a wrapper set one
    simulator: SimulatorProfile = SimulatorProfile()  # noqa: RUF009 - it is frozen

    @property
    def spec(self) -> EnvironmentSpec:
        return self.format.spec

    def take_kept(self) -> ActorThread | None:
        """Hands over the actor whose environment instance the preflight check left open, or None if there is none.

        Later calls return None. The caller must pass the actor to an environment pool.
        """
        kept, self.kept = self.kept, None
        return kept

    def close(self) -> None:
        """Closes the environment instance that the preflight check left open for reuse, unless a pool has taken it."""
        if (kept := self.take_kept()) is not None:
            kept.stop()
            kept.has_ended(INTERRUPT_S)


@contextmanager
def preflight_pool(
    settings: EnvironmentConfig,
    num_envs: int,
    options: PoolOptions,
    first_index: int = FIRST_OF_COMMANDS,
    evaluation: bool = False,
) -> Iterator[EnvironmentPool]:
    """Yields a started environment pool for a short trial, with fixed seeds and temporary folders.

    A crash of an environment raises an error instead of being retried.
    """
    seeds = [FIRST_SEED + environment for environment in range(num_envs)]
    with (
        temporary_instances(num_envs, first_index, evaluation=evaluation) as instances,
        EnvironmentPool(settings, instances, seeds, replace(options, strict=True, is_preflight=True)) as pool,
    ):
        pool.start()
        yield pool


def random_steps(pool: EnvironmentPool) -> Iterator[list[Episode]]:
    """Steps the pool's environments forever with random legal actions, and yields each step's ended episodes.

    An environment's actions don't depend on the number of environments in the pool.
    """
    observations = pool.row.next_observation
    generators = [np.random.default_rng(column) for column in range(len(observations))]
    while True:
        yield pool.step(pool.format.random_actions(observations, generators))


def first_results(pool: EnvironmentPool) -> NDArray[np.float32]:
    """Returns environment 0's latest observation, reward, ``terminated`` and ``truncated`` as one flat vector."""
    row = pool.row.part(slice(pool.format.spec.agents))
    results = (row.next_observation, row.reward, row.terminated, row.truncated)
    return np.concatenate([array.ravel() for array in results], dtype=np.float32)


def find_format(
    settings: EnvironmentConfig,
    first_index: int = FIRST_OF_COMMANDS,
    evaluation: bool = False,
    has_worked: Callable[[], bool] = lambda: False,
) -> StorageFormat:
    """Starts one environment instance briefly, and returns the storage format of its observations and actions.

    ``first_index`` and ``evaluation`` go into the instance's ``Instance``. For ``has_worked``, see ``CrashMonitor``.
    """
    with _smallest_pool(settings, first_index, PoolOptions(has_worked=has_worked), evaluation) as pool:
        return pool.format


def try_environment(
    settings: EnvironmentConfig,
    first_index: int = FIRST_OF_COMMANDS,
    *,
    deterministic: bool = False,
    keep: bool = False,
    nodes: int = 1,
    has_worked: Callable[[], bool] = lambda: False,
) -> PreflightResult:
    """Tries one environment instance briefly before a run, to find its spaces and to resolve ``workers = "auto"``.

    With ``deterministic``, the number of workers doesn't depend on measured times. With ``keep``, the environment
    instance stays open if training can reuse it. ``nodes`` is the number of nodes that share this machine's memory.
    ``first_index`` is the instance's ``Instance.index``. For ``has_worked``, see ``CrashMonitor``.

    Raises:
        ConfigError: The environment can't be created or is not supported, or the hand-written controller fails.
        EnvironmentFailed: Its first reset fails.
    """
    is_numbered = takes_instance(settings.id)
    if is_numbered and settings.num_envs > TRAINING_MAX:
        raise ConfigError(
            f"environment.num_envs: {settings.num_envs} is too many for an environment with the "
            f"parameter {PARAMETER}, because a node has {TRAINING_MAX} of its {BLOCK} indices for "
            f"training. Use at most {TRAINING_MAX}, and more nodes."
        )
    with _smallest_pool(settings, first_index, PoolOptions(has_worked=has_worked)) as pool:
        preflight = PreflightResult(pool.format, settings.worker_count, "the settings say so", start_s=pool.busy_s)
        fitting = min(WORKERS_MAX, max(WORKERS_ALWAYS, free_bytes() // nodes // WORKER_BYTES))
        alone: list[NDArray[np.float32]] = []
        is_decided = True
        if is_vector(settings) and is_shipped(settings) and not settings.worker_count:
            preflight.simulator = SimulatorProfile(step_s=0.0, computes=True)  # The network takes most of the time.
        if settings.workers == "auto" and is_vector(settings):
            preflight.reason = "a vector environment steps all its environments itself"
        elif settings.workers == "auto":
            try:
                preflight.reason, preflight.simulator = _need_for_workers(settings, pool, deterministic, alone)
            except EnvironmentFailed as error:
                preflight.failure = str(error)
                preflight.reason = f"it crashed in the preflight check: {error}"
            preflight.workers = settings.num_envs if preflight.reason else 0
            is_decided = 0 < preflight.workers <= fitting and not preflight.simulator.can_share
        if settings.is_corrected and not (alone or preflight.failure):
            try:
                for _ in range(CONTROLLER_STEPS):
                    pool.step(pool.format.spec.controller_actions(pool.row.next_observation))
            except EnvironmentFailed as error:
                preflight.failure = str(error)
        if not preflight.failure:
            preflight.time_limit = settings.max_episode_steps or pool.inspect(time_limit_of)
            memory_bytes = pool.inspect(_memory_of_instance) if pool.uses_workers else 0
            preflight.simulator = preflight.simulator.model_copy(update={"memory_bytes": memory_bytes})
        if is_decided:
            # An instance can't be reused if it has a temporary ``Instance`` folder, or if the run is deterministic:
            # the check's steps would change the result.
            is_reusable = pool.uses_workers and not (preflight.failure or is_numbered or deterministic)
            if keep and is_reusable and preflight.workers >= settings.num_envs:
                preflight.kept = pool.release()
            return preflight

    # Several environment instances would share a process, because they are fast, or cores or memory are short.
    is_optional = 0 < preflight.workers <= fitting
    if not is_shipped(settings) and (obstacle := _obstacle_to_sharing(settings, first_index, alone, is_optional)):
        if settings.num_envs > WORKERS_MAX:
            raise ConfigError(
                f"environment.num_envs: each environment needs a worker, because {obstacle}. Use "
                f"at most {WORKERS_MAX}, and more nodes."
            )
        simulator = preflight.simulator.model_copy(update={"can_share": False})
        return replace(preflight, workers=settings.num_envs, reason=obstacle, simulator=simulator)
    if preflight.workers:
        return replace(preflight, workers=min(preflight.workers, fitting))
    if deterministic:
        return replace(preflight, reason="a deterministic run doesn't depend on a measured speed")
    return replace(preflight, reason=f"a step takes less than {1000 * SLOW_STEP_S:g} ms")


def _need_for_workers(
    settings: EnvironmentConfig, pool: EnvironmentPool, deterministic: bool, results: list[NDArray[np.float32]]
) -> tuple[str, SimulatorProfile]:
    """Returns the reason why the environment needs worker processes, or "" if it doesn't, and the cost of its steps.

    It may make random steps, and appends each step's ``first_results`` to ``results``.
    """
    if takes_instance(settings.id):
        return f"the environment takes {PARAMETER}, so it holds resources of its own", SimulatorProfile()
    if settings.cores is not None:
        return f"each simulator uses {settings.cores} core(s)", SimulatorProfile(computes=True)
    if pool.busy_s > SLOW_START_S and not deterministic:
        return f"the environment needs {pool.busy_s:.0f} s to start", SimulatorProfile()
    durations = []
    cpu_times = []
    first_end = math.inf  # the number of steps until the first episode has ended
    for episodes in islice(random_steps(pool), STEPS):
        results.append(first_results(pool))
        durations.append(pool.busy_s)
        cpu_times.append(pool.cpu_s)
        if episodes:
            first_end = min(first_end, len(durations))
        # The longest call doesn't count, because an environment instance may load or compile something once.
        if sum(durations) - max(durations) > STEPS * SLOW_STEP_S:
            break
    else:
        if first_end == math.inf:
            for _ in range(2):
                pool.inspect(_reset)
                durations.append(pool.busy_s)
                cpu_times.append(pool.cpu_s)
    step_s = (sum(durations) - max(durations)) / (len(durations) - 1)
    cpu_s = (sum(cpu_times) - max(cpu_times)) / (len(cpu_times) - 1)
    measured = SimulatorProfile(step_s=step_s, computes=cpu_s >= COMPUTING_SHARE * step_s)
    if pool.inspect(_runs_its_own_loop):
        return "the simulator runs its own loop, which only the end of its process can interrupt", measured
    if pool.uses_workers and pool.inspect(_has_programs):
        return "the environment starts other programs, which end with its worker", measured
    if deterministic:
        return "", SimulatorProfile()
    shareable = measured.model_copy(update={"can_share": True})
    if step_s <= SLOW_STEP_S:
        return "", shareable
    # Instances that wait need no core, so each keeps a worker. So do those whose comparison would not cover an
    # episode, because shared state, such as a count of steps, may show only at its end.
    may_share = measured.computes and settings.num_envs > 1 and first_end <= COMPARED_STEPS
    reason = f"a step takes about {1000 * step_s:,.0f} ms, resets included"
    return reason, shareable if may_share else measured


def time_limit_of(simulator: EnvAdapter) -> int | None:
    """Returns the steps after which a ``TimeLimit`` wrapper ends an episode, or None without one."""
    wrappers = [layer for layer in layers_of(simulator.env) if isinstance(layer, TimeLimit)]
    return min((int(vars(wrapper)["_max_episode_steps"]) for wrapper in wrappers), default=None)


def _reset(simulator: EnvAdapter) -> None:
    simulator.reset()


def _memory_of_instance(simulator: EnvAdapter) -> int:
    """Returns the bytes that only this worker and its programs have, beyond those of an empty worker."""
    worker = psutil.Process()
    size = 0
    for process in (worker, *worker.children(recursive=True)):
        with suppress(psutil.Error, OSError):  # The program has ended, or the system hides its size.
            size += int(process.memory_full_info().uss)
    return max(0, size - EMPTY_WORKER_BYTES)


def _runs_its_own_loop(simulator: EnvAdapter) -> bool:
    return isinstance(getattr(simulator.env, "unwrapped", None), LoopEnv)


def _has_programs(simulator: EnvAdapter) -> bool:
    return bool(psutil.Process().children())


def _obstacle_to_sharing(
    settings: EnvironmentConfig, first_index: int, alone: list[NDArray[np.float32]], is_optional: bool
) -> str:
    """Returns why two environment instances can't share a thread of one process, or "" if they can.

    ``alone`` is the first instance's trajectory in a solo run; if it is empty, a solo run is made here. The instance
    must reproduce that trajectory beside a second instance. Only values that are reproducible in a solo run are
    compared, because the others may be noise. If sharing ``is_optional``, noise is an obstacle, too, because it could
    hide an influence.
    """
    alone = alone[:COMPARED_STEPS]
    steps = len(alone) or 2

    def play(num_envs: int) -> NDArray[np.float32]:
        options = PoolOptions(workers=1, avoids_main_thread=True)
        with preflight_pool(settings, num_envs, options, first_index) as pool:
            return np.array([first_results(pool) for _ in islice(random_steps(pool), steps)])

    try:
        together = play(2)
        expected: Any = np.array(alone) if alone else play(1)
        differs = together != expected
        if differs.any() and is_optional:
            return "it is slow, and gave other results beside a second environment in its process"
        if differs.any():
            differs &= (play(1) == expected).all(axis=0)
    except (ConfigError, EnvironmentFailed) as error:
        return f"two environments in another thread of one process failed: {error}"
    if differs.any():
        return "environments in one process influence each other"
    return ""


def _smallest_pool(
    settings: EnvironmentConfig, first_index: int, options: PoolOptions, evaluation: bool = False
) -> AbstractContextManager[EnvironmentPool]:
    workers = min(1, settings.worker_count)
    if settings.workers == "auto" and not is_shipped(settings):
        workers = 1
    # The user's vector environment may support only the run's ``num_envs``.
    num_envs = settings.num_envs if takes_num_envs(settings.id) else 1
    return preflight_pool(settings, num_envs, replace(options, workers=workers), first_index, evaluation)


def is_shipped(settings: EnvironmentConfig) -> bool:
    """Returns whether the environment and its wrappers are Gymnasium's own, or an Atari game.

    Such environments can share a process, and leave no subprocesses, open ports or global state behind.
    """
    named = resolve(settings.id)
    if any(CodeReference.parse(wrapper).place for wrapper in settings.wrappers):
        return False
    if isinstance(named, str):
        return str(registration(settings.id).entry_point).startswith("gymnasium.")
    return isinstance(named, AtariGame)
