"""Creates an environment once before a run, to find its spaces and whether it needs workers.

The user's environment is probed in a child process, unless it is known to run without workers. When
the child ends, so does everything that the simulator has left behind: its programs, ports, licences
and global state.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection

import gymnasium

from zpala.config.sections import Config, EnvironmentConfig
from zpala.errors import ConfigError, EnvironmentFailed, Error, UnsupportedEnvironment
from zpala.node.step_timing import SLOW_STEP_S, slow_step_s
from zpala.rl.environments.instances import (
    BLOCK,
    PARAMETER,
    TRAINING_MAX,
    Instance,
    temporary_instances,
)
from zpala.rl.environments.make import environment_spec, probed_environment
from zpala.rl.environments.names import AtariGame, resolve
from zpala.rl.environments.simulators import takes_instance, takes_num_envs
from zpala.rl.environments.stepping import Environments, EnvironmentSpec
from zpala.rl.environments.vector import VectorEnvironments
from zpala.rl.rollout import Rollout
from zpala.system.child_process import START_LIMIT_S, ChildProcess, has_children, start_fork_server
from zpala.system.threads import POLL_INTERVAL_S, call_in_thread
from zpala.system.user_code.imports import describe, install_advice, raised_at

# A slower start calls for workers: without them, a node's environments start one after the other.
SLOW_START_S = 10.0
CLOSE_S = 10.0  # time that the child has to end after its result, before it is killed
WORKERS_MAX = 128
WORKERS_ALWAYS = 16  # Lack of memory never limits the workers to fewer than this.
WORKER_BYTES = 100_000_000  # memory of a worker without its simulator, with a margin


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of a trial of an environment: its spaces, and whether it needs worker processes.

    Attributes:
        spec: The environment's spaces and limits.
        needs_workers: Whether ``environment.workers = "auto"`` runs it in worker processes.
        reason: The reason for that decision, for the log.
        failed: Whether the environment crashed or hung before the probe could decide.
    """

    spec: EnvironmentSpec
    needs_workers: bool
    reason: str
    failed: bool = False

    def workers(self, num_envs: int, free_bytes: int) -> int:
        """Returns the number of worker processes for ``environment.workers = "auto"``.

        That is 0 if the environment needs none. Otherwise it is one per environment, as far as
        ``WORKERS_MAX`` and the free memory allow.
        """
        if not self.needs_workers:
            return 0
        return min(num_envs, WORKERS_MAX, max(WORKERS_ALWAYS, free_bytes // WORKER_BYTES))


@dataclass(frozen=True, slots=True)
class _ProbeTask:
    """The instructions for a probe, which is a trial of an environment before a run.

    Attributes:
        config: The settings of the environment.
        instances: An index and a directory for each of the one or two trial environments.
        decides: Whether to find out if worker processes are needed, besides finding the spaces.
        measures: Whether measured times may influence that decision.
    """

    config: EnvironmentConfig
    instances: list[Instance]
    decides: bool = False
    measures: bool = False


def specification(
    config: EnvironmentConfig,
    instance: Instance | None = None,
    call: Callable[..., EnvironmentSpec] = call_in_thread,
) -> EnvironmentSpec:
    """Creates the environment of ``config`` briefly, and returns its spaces and limits.

    Args:
        instance: The index and directory for that environment. The default is a temporary one.
        call: Takes a function that creates the environment and a timeout, and runs the function.
            The default uses a new thread, as training does. It isn't used for a user's environment
            with worker processes, which is created in a child process.

    Raises:
        ConfigError: The name is unknown, zpala doesn't support the environment, or its constructor
            raises an exception or hangs.
    """
    with creation_errors(config):
        resolve(config.id)  # This imports its module here, because some expect the main thread.
        in_child = config.worker_count > 0 and not _is_shipped(config)
    with temporary_instances(1) as (temporary,):
        if in_child:
            return _probe_in_child(_ProbeTask(config, [instance or temporary])).spec
        with creation_errors(config):
            return call(
                lambda: environment_spec(
                    config.id, instance=instance or temporary, **config.options()
                ),
                config.timeout_s,
            )


def probe_environment(config: Config, first: int) -> Probe:
    """Creates the environment on trial, to find its spaces and whether it needs worker processes.

    Args:
        first: The first of the one or two indices that the trial environments get. A simulator may
            derive its port from its index.

    Raises:
        ConfigError: The environment can't be created or isn't supported, or it takes an index and
            ``num_envs`` exceeds the indices of a node.
    """
    settings = config.environment
    with creation_errors(settings):
        resolve(settings.id)
        is_numbered = takes_instance(settings.id)
    if is_numbered and settings.num_envs > TRAINING_MAX:
        raise ConfigError(
            f"environment.num_envs: {settings.num_envs} is too many for an environment with the "
            f"parameter {PARAMETER}, because a node has {TRAINING_MAX} of its {BLOCK} indices for "
            f"training. Use at most {TRAINING_MAX}, and more nodes."
        )
    with temporary_instances(min(2, settings.num_envs), first) as instances:
        if settings.workers != "auto":
            return Probe(
                specification(settings, instances[0]), settings.workers > 0, "the settings say so"
            )
        task = _ProbeTask(settings, instances, decides=True, measures=not config.run.deterministic)
        return _probe_in_thread(task) if _is_shipped(settings) else _probe_in_child(task)


def _is_shipped(config: EnvironmentConfig) -> bool:
    """Returns whether the environment is Gymnasium's own or an Atari game, without custom wrappers.

    Such an environment leaves no programs or global state behind, so its trial needs no child
    process.
    """
    named = resolve(config.id)
    if any(":" in wrapper.partition("(")[0] for wrapper in config.wrappers):
        return False
    if isinstance(named, str):
        return str(gymnasium.registry[named].entry_point).startswith("gymnasium.")
    return isinstance(named, AtariGame)


@contextmanager
def creation_errors(config: EnvironmentConfig) -> Iterator[None]:
    """Turns exceptions from importing or creating an environment into a ConfigError with advice."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"environment.id: {error}") from error
    except TimeoutError as error:
        raise ConfigError(f"environment.id: {config.id!r}: {error}") from error
    except (Exception, SystemExit) as error:
        given = ", ".join(f"{name}={value!r}" for name, value in config.args.items())
        advice = install_advice(error) or (
            "If it needs other arguments, set them with --env-arg, or write a function that "
            "creates it"
        )
        raise ConfigError(
            f"environment.id: {config.id!r} can't be created with {given or 'no arguments'}: "
            f"{type(error).__name__}: {error}{raised_at(error)}. {advice}."
        ) from error


# ---- the decision --------------------------------------------------------------------------------


def _open(
    task: _ProbeTask, instance: Instance, alive: Callable[[], None]
) -> AbstractContextManager[Environments]:
    """Returns a context manager that creates one trial environment, and closes it.

    ``instance`` has the environment's index and directory. ``alive`` is called whenever the
    environment has returned from a call, to show that it doesn't hang.
    """
    return probed_environment(
        task.config.id, instance=instance, alive=alive, **task.config.options()
    )


def _is_vector(task: _ProbeTask, environments: Environments) -> bool:
    """Returns whether the environment is vectorised: one object steps many environments."""
    spec = environments.spec
    return (
        spec.atari
        or spec.fixed_num_envs > 0
        or isinstance(environments, VectorEnvironments)
        or takes_num_envs(task.config.id)
    )


def _decide_by_speed(task: _ProbeTask, environments: Environments) -> Probe:
    """Times the environment's steps, and decides that it needs worker processes if they are slow.

    A vector environment is not timed and gets none. The same holds for any environment in a
    deterministic run (``task.measures`` is false).
    """
    spec = environments.spec
    if _is_vector(task, environments):
        return Probe(spec, False, "a vector environment steps all its environments itself")
    if not task.measures:
        return Probe(
            spec,
            False,
            "a deterministic run doesn't depend on a measured speed; --workers N helps if steps "
            "are slow",
        )
    try:
        step_s = slow_step_s(environments)
    except EnvironmentFailed as error:
        return Probe(
            spec, True, f"the probe crashed before it knew the speed: {error}", failed=True
        )
    except UnsupportedEnvironment:  # The run will report it.
        return Probe(spec, False, "the environment's results are not supported")
    if step_s is None:
        return Probe(spec, False, f"a step takes less than {1000 * SLOW_STEP_S:g} ms")
    return Probe(spec, True, f"a step takes about {1000 * step_s:,.0f} ms, resets included")


def _decide(
    task: _ProbeTask, environments: Environments, start_s: float, alive: Callable[[], None]
) -> Probe:
    """Decides whether the user's environment needs worker processes.

    It does if it is slow, takes ``zpala_instance`` (for its own port or files), or starts programs,
    or if a second copy fails in another thread. Call it in the main thread of the trial's child
    process.

    Args:
        start_s: The seconds that creating ``environments`` took.
        alive: Is called whenever the second environment has returned from a call.
    """
    spec = environments.spec
    if _is_vector(task, environments):
        return _decide_by_speed(task, environments)
    if takes_instance(task.config.id):
        return Probe(
            spec, True, f"the environment takes {PARAMETER}, so it holds resources of its own"
        )
    if task.measures and start_s > SLOW_START_S:
        return Probe(spec, True, f"the environment needs {start_s:.0f} s to start")
    probe = _decide_by_speed(task, environments)
    if probe.needs_workers:
        return probe
    if has_children():
        return Probe(spec, True, "the environment starts other programs, which end with its worker")
    if len(task.instances) == 1:
        environments.close()
    try:
        call_in_thread(lambda: _reset_another(task, alive), task.config.timeout_s)
    except (Exception, SystemExit) as error:
        return Probe(
            spec,
            True,
            f"a second environment in another thread of the same process failed: {describe(error)}",
        )
    return probe


def _reset_another(task: _ProbeTask, alive: Callable[[], None]) -> None:
    """Tests whether a second copy of the environment can be created and reset in this thread.

    It raises for environments that need the main thread, or a process of their own. ``alive`` is
    called whenever the environment has returned from a call.
    """
    with _open(task, task.instances[-1], alive) as environments:
        columns = environments.spec.columns(1)
        environments.reset(Rollout(environments.spec, 1, columns).observation(0, 0, columns))


# ---- where the probe runs ------------------------------------------------------------------------


def _probe_in_thread(task: _ProbeTask) -> Probe:
    """Creates the environment in a thread, and times it to decide whether it needs workers."""
    returned = threading.Event()

    def probe() -> Probe:
        with _open(task, task.instances[0], returned.set) as environments:
            return _decide_by_speed(task, environments)

    def progress() -> bool:
        """Returns whether the environment has returned from a call since the last check."""
        has_returned = returned.is_set()
        returned.clear()
        return has_returned

    with creation_errors(task.config):
        return call_in_thread(probe, task.config.timeout_s, progress)


@dataclass(frozen=True, slots=True)
class _Alive:
    """A heartbeat from the process that tries out an environment: the environment doesn't hang."""


@dataclass(frozen=True, slots=True)
class _Rejected:
    """A message from the process that tries out an environment: it can't be created.

    ``cause`` is a separate field, because pickling ``error`` drops it.
    """

    error: ConfigError
    cause: BaseException | None


def _probe_in_child(task: _ProbeTask) -> Probe:
    """Creates the environment in a child process, to find its spaces and if it needs workers.

    If it crashes or hangs after its spaces are known, it gets worker processes, because only with
    them does a node survive that. Raises ConfigError if it can't be created.
    """
    config = task.config
    spec: EnvironmentSpec | None = None
    with ChildProcess(_probe_for_parent, task, start_method=start_fork_server(__name__)) as child:
        for message in _messages(child, config.timeout_s):
            if isinstance(message, _Rejected):
                raise message.error from message.cause
            if isinstance(message, EnvironmentSpec):
                spec = message
            if isinstance(message, Probe):
                child.wait(CLOSE_S)
                return message
        status = child.poll()
    if status is None:
        failure = f"the environment has not returned from a call for {config.timeout_s:g} s"
    else:
        failure = f"the environment ended its process with exit status {status}"
    if spec is not None:
        return Probe(spec, True, f"in the probe, {failure}", failed=True)
    if status is None:
        with creation_errors(config):
            raise TimeoutError(f"{failure}. If it is just slow, increase environment.timeout_s")
    raise ConfigError(
        f"environment.id: {config.id!r} can't be created: {failure}. Examine it with zpala env "
        "check."
    )


def _messages(child: ChildProcess, limit_s: float) -> Iterator[object]:
    """Yields the child's messages until it ends or is silent for ``limit_s`` seconds."""
    deadline = time.monotonic() + START_LIMIT_S
    try:
        while time.monotonic() < deadline:
            # The child's own programs may keep the connection open after the child has ended.
            has_ended = child.poll() is not None
            if child.connection.poll(POLL_INTERVAL_S):
                yield child.connection.recv()
                deadline = time.monotonic() + limit_s
            elif has_ended:
                return
    except (EOFError, ConnectionError):
        child.wait(CLOSE_S)


def _probe_for_parent(parent: Connection, task: _ProbeTask) -> None:
    """Creates the environment on trial in a child process, and sends the findings to ``parent``.

    It sends heartbeats, the environment's spaces, and then whether it needs worker processes
    (``Probe``), or else an error. It closes the environment last, because that may hang.
    """
    sent_at = -math.inf

    def alive() -> None:
        """Tells the parent that the environment doesn't hang, at most once per poll interval."""
        nonlocal sent_at
        # Messages are rare, because a full connection would delay the measured steps.
        if time.monotonic() - sent_at > POLL_INTERVAL_S:
            sent_at = time.monotonic()
            parent.send(_Alive())

    try:
        with creation_errors(task.config):
            resolve(task.config.id)
            alive()
            began = time.monotonic()
            with _open(task, task.instances[0], alive) as environments:
                parent.send(environments.spec)
                if task.decides:
                    parent.send(_decide(task, environments, time.monotonic() - began, alive))
                else:
                    parent.send(Probe(environments.spec, True, "the settings say so"))
    except ConfigError as error:
        is_portable = (
            isinstance(error.__cause__, Error) or type(error.__cause__) is ModuleNotFoundError
        )
        parent.send(_Rejected(error, error.__cause__ if is_portable else None))


# ---- from zpala launch to its nodes --------------------------------------------------------------

_launchers_probe: Probe | None = None


def inherit_probe(probe: Probe) -> None:
    """Stores ``zpala launch``'s findings about the environment in a global of this process.

    The node then uses these spaces and this need for worker processes, instead of creating a trial
    environment itself.
    """
    global _launchers_probe
    _launchers_probe = probe


def inherited_probe() -> Probe | None:
    """Returns the environment's spaces and need for workers, as ``zpala launch`` has found them.

    Returns None if no launcher has passed them to this process.
    """
    return _launchers_probe
