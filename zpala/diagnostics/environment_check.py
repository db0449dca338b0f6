"""``zpala env check``: steps environments with random actions, and reports problems.

A problem is an error if it would stop a run or make it learn from wrong data. The report then names
wrappers or options that solve it. Every other problem is a warning.

The check runs in a child process, so that it can give a reason even if the environment crashes or
ends its process.
"""

from __future__ import annotations

import math
import os
import random
import re
import signal
import subprocess
import threading
import time
import warnings
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any

import gymnasium
import numpy as np
from gymnasium.utils.env_checker import check_env
from gymnasium.vector import VectorEnv

from zpala.config.sections import Config, EnvironmentConfig
from zpala.diagnostics.environment_report import Examination
from zpala.errors import ConfigError, UnsupportedEnvironment, describe_status
from zpala.node.build import check_parts
from zpala.node.probe import probe_environment, specification
from zpala.node.step_timing import SLOW_STEP_S, legal_action
from zpala.rl.environments.action_spaces import Box
from zpala.rl.environments.agents import Simulation
from zpala.rl.environments.instances import FIRST_OF_COMMANDS, Instance, temporary_instances
from zpala.rl.environments.make import helpful_wrappers, make_environments
from zpala.rl.environments.names import resolve
from zpala.rl.environments.observations import is_image, unpack
from zpala.rl.environments.plain import mask_of
from zpala.rl.environments.simulators import plain_environment
from zpala.rl.environments.stepping import MASK, EnvironmentSpec, Episode
from zpala.rl.environments.vector import VectorEnvironments
from zpala.rl.rollout import Rollout
from zpala.system.cgroups import available_cores
from zpala.system.child_process import START_LIMIT_S, ChildProcess
from zpala.system.line_buffer import KEPT_LINES, LINE_MAX, PIPE_BYTES, Lines
from zpala.system.memory import free_bytes
from zpala.system.stdio import end_process, print_error, separate_output
from zpala.system.threads import call_in_thread
from zpala.system.user_code.imports import describe

STEPS = 4_000  # Number of random steps, of all environments together.
LIMIT_S = 5.0  # Stepping ends after this time, so slow environments make fewer steps.
LARGE_OBSERVATION = 100.0  # Observations with a larger absolute value cause a warning.
LARGE_IMAGE = 160 * 160  # Images with more pixels cause a warning.
# The parent waits this much longer than environment.timeout_s, so that the child has time to report
# which call hangs.
MARGIN_S = 10.0
ADVICE_LIMIT_S = 20.0  # Timeout of the search for wrappers and options that solve an error.
_FIRST_SEED = 1_000
# Warnings of Gymnasium's checker that don't matter here.
_HARMLESS = re.compile(
    r"infinity|symmetric|unwrapped|render|passive|deprecat|"
    r"out of date|not having a spec|cannot be recreated"
)


class Stage(StrEnum):
    """The stages of ``zpala env check``. A value tells the user where a crash or hang occurred."""

    CREATING = "when it was imported or created"
    STEPPING = "when it was stepped"
    REPEATING = "when it was created and stepped again"
    CHECKING = "Gymnasium's checker"
    DONE = "done"


@dataclass(frozen=True)
class Alive:
    """A heartbeat from the child process of ``zpala env check``: the environment doesn't hang."""


@dataclass(frozen=True)
class Reached:
    """A progress message from the child process of ``zpala env check``: its stage and results."""

    stage: Stage
    findings: Examination


@dataclass(frozen=True)
class Rejected:
    """A message from the child process of ``zpala env check``: there is no such environment."""

    error: ConfigError


def _alive() -> None:
    """Does nothing. In the check's child process, it is replaced by a heartbeat to the parent."""


@dataclass(slots=True)
class RandomPlay:
    """The statistics from stepping several copies of an environment with random actions.

    Attributes:
        is_vector: Whether one vector environment has made the steps of all environments.
        checksums: For each step of environment 0, a checksum of everything that it returned.
        rewards: The rewards of all steps of all environments.
        episodes: The episodes that have ended.
        largest: The largest absolute value in each part of the observations, except uint8 parts.
        used_global_random: Whether the environments used Python's or NumPy's global generator.
        seconds: Duration of all steps.
        step_s: Median duration of one environment's step. On a busy machine, the mean would be much
            higher.
    """

    is_vector: bool
    checksums: list[int] = field(default_factory=list)
    rewards: list[float] = field(default_factory=list)
    episodes: list[Episode] = field(default_factory=list)
    largest: dict[str, float] = field(default_factory=dict)
    used_global_random: bool = False
    seconds: float = 0.0
    step_s: float = 0.0


def examine(
    config: EnvironmentConfig,
    steps: int = STEPS,
    reached: Callable[[Stage, Examination], None] = lambda stage, findings: None,
) -> Examination:
    """Steps an environment with random actions in this process, and reports its problems.

    It also tests whether the steps are repeatable, and runs Gymnasium's checker. Exceptions of the
    environment become errors in the report.

    Args:
        config: The settings of the environment.
        steps: Number of random steps, of all environments together.
        reached: A callback that gets the report so far before each stage of the check, because the
            stage may crash or hang.

    Raises:
        ConfigError: The environment's name is unknown.
    """
    findings = Examination(config.id, config.wrappers, num_envs=config.num_envs)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        masked = False
        stage = Stage.CREATING
        try:
            spec = specification(config)
            findings.observation = spec.observation()
            findings.action = spec.actions.describe()
            findings.num_envs = spec.fixed_num_envs or config.num_envs
            findings.agents = spec.agents
            masked = spec.masked is not None
            check_parts(Config(environment=config), spec)
            stage = Stage.STEPPING
            reached(Stage.STEPPING, findings)
            steps_per_env = max(2, steps // spec.node_columns(config.num_envs))
            played = _play(config, spec, config.num_envs, steps_per_env)
            _summarise(config, spec, played, findings)
            findings.warnings += [
                f"{part.name!r} is no action mask: the agent may take any action. Return one "
                "number for each action as info['action_mask']"
                for part in spec.parts
                if not masked and part.name.endswith(MASK) and not isinstance(spec.actions, Box)
            ]
            reached(Stage.REPEATING, findings)
            _check_repeatability(config, spec, played, findings)
        except Exception as error:  # The environment may raise any exception.
            # ``specification`` wraps the original error, to add the name of the setting.
            cause = error.__cause__ if stage == Stage.CREATING else None
            if type(cause) is ConfigError:  # The name is unknown, so there is nothing to report.
                raise
            findings.errors.append(describe(error))
            reached(stage, findings)
            timed_out = isinstance(error, TimeoutError) or isinstance(cause, TimeoutError)
            if isinstance(cause, UnsupportedEnvironment):
                findings.use = _find_wrappers(config)
            elif not timed_out and not isinstance(cause, ImportError):
                findings.use = _find_workers(config, max(2, steps // config.num_envs))
        # Gymnasium's checker ignores action masks, so it would take illegal actions.
        if not findings.errors and not masked:
            reached(Stage.CHECKING, findings)
            with temporary_instances(1) as (instance,):
                findings.warnings += _single_environment_warnings(config, instance)
    return findings


def _play(
    config: EnvironmentConfig, spec: EnvironmentSpec, num_envs: int, steps: int
) -> RandomPlay:
    """Steps ``num_envs`` new environments ``steps`` times with random actions; returns statistics.

    It stops early after ``LIMIT_S`` seconds. Environment i gets the same seed and actions for any
    ``num_envs``. The steps run in a new thread, as in training, to detect libraries that work only
    in the main thread.

    Raises:
        TimeoutError: An environment hangs.
    """
    returned = threading.Event()

    def progress() -> bool:
        """Returns whether an environment has returned since the last poll, and tells the parent."""
        has_returned = returned.is_set()
        if has_returned:
            returned.clear()
            _alive()
        return has_returned

    with temporary_instances(num_envs) as instances:
        return call_in_thread(
            lambda: _step_randomly(config, spec, instances, steps, returned.set),
            config.timeout_s,
            progress,
        )


def _step_randomly(
    config: EnvironmentConfig,
    spec: EnvironmentSpec,
    instances: list[Instance],
    steps: int,
    alive: Callable[[], None],
) -> RandomPlay:
    """Creates environments, steps them with random actions, closes them, and returns the results.

    Args:
        instances: The identity (index and folder) of each environment to create.
        steps: Number of steps in each environment. Stepping ends earlier after ``LIMIT_S``.
        alive: A function that is called whenever an environment returns from a call.
    """
    num_envs = len(instances)
    seeds = [_FIRST_SEED + i for i in range(num_envs)]
    masked = spec.masked is not None
    # There is no crash monitor here, because replacing a crashed simulator would hide the crash.
    environments = make_environments(
        config.id,
        num_envs,
        seeds=seeds,
        instances=instances,
        action_masks=masked,
        timeout_s=config.timeout_s,
        alive=alive,
        **config.options(),
    )
    try:
        columns = spec.columns(environments.num_envs)
        rollout = Rollout(spec, 1, columns)
        row = rollout.row(0, 0, columns)
        actions = np.stack(
            [spec.actions.sample(np.random.default_rng(i), steps) for i in range(columns)], axis=1
        )
        played = RandomPlay(isinstance(environments, VectorEnvironments) or spec.fixed_num_envs > 0)
        random_before = _global_random_state()
        environments.reset(rollout.observation(0, 0, columns))
        step_durations_s = []
        begin = time.perf_counter()
        for t in range(steps):
            if spec.masked is not None:
                masks = unpack(spec.masked, rollout.observation(min(t, 1), 0, columns))[MASK]
                actions[t] = [
                    legal_action(action, mask, spec.actions)
                    for action, mask in zip(actions[t], masks, strict=True)
                ]
            before = time.perf_counter()
            played.episodes += environments.step(actions[t], row)
            step_durations_s.append((time.perf_counter() - before) / num_envs)
            played.rewards += row.reward[row.valid].tolist()
            ended = bool(row.terminated[0] or row.truncated[0])
            outputs = [row.next_observation, row.reward, row.terminated, row.truncated]
            if ended:
                outputs.append(row.final_observation)
            played.checksums.append(zlib.crc32(b"".join(array[0].tobytes() for array in outputs)))
            observation = row.next_observation
            if spec.masked is not None:
                observation = unpack(spec.masked[:1], observation)["observation"]
            parts = unpack(spec.parts, observation) if spec.parts else {"": observation}
            for name, array in parts.items():
                if array.dtype != np.uint8:
                    played.largest[name] = max(
                        played.largest.get(name, 0.0), float(np.abs(array).max())
                    )
            if time.perf_counter() - begin > LIMIT_S:
                break
        played.used_global_random = _global_random_state() != random_before
        played.seconds = time.perf_counter() - begin
        played.step_s = float(np.median(step_durations_s))
        return played
    finally:
        environments.close()


def _global_random_state() -> tuple[object, ...]:
    """Returns the state of Python's and NumPy's global random generators."""
    state = np.random.get_state(legacy=False)["state"]
    return random.getstate(), bytes(state["key"]), state["pos"]


def _has_time_limit(config: EnvironmentConfig) -> bool:
    """Returns whether the settings or Gymnasium's registry set ``max_episode_steps``."""
    named = resolve(config.id)
    registered = gymnasium.registry[named].max_episode_steps if isinstance(named, str) else None
    return config.max_episode_steps is not None or registered is not None


def _summarise(
    config: EnvironmentConfig, spec: EnvironmentSpec, played: RandomPlay, findings: Examination
) -> None:
    """Writes reward, episode and speed statistics from the random steps into ``findings``.

    It adds warnings for episodes that don't end, large observations, large images and slow steps.
    """
    findings.steps = len(played.rewards)
    findings.episodes = len(played.episodes)
    findings.reward_min, findings.reward_max = min(played.rewards), max(played.rewards)
    findings.steps_per_s = findings.steps / played.seconds
    if played.episodes:
        lengths = [episode.length for episode in played.episodes]
        findings.length_min, findings.length_max = min(lengths), max(lengths)
        findings.return_mean = float(np.mean([episode.return_ for episode in played.episodes]))
    elif not _has_time_limit(config):
        findings.warnings.append(
            f"no episode ended within {len(played.checksums):,} steps. If they never do, set a "
            "limit: --set environment.max_episode_steps=1000"
        )
    for name, largest in played.largest.items():
        if largest > LARGE_OBSERVATION:
            prefix = f"{name!r}: " if name else ""
            findings.warnings.append(
                f"{prefix}observations reach {largest:,.6g}, and networks learn best from numbers "
                "around 1. Use --set network.normalize_observations=true"
            )
    unmasked_spec = spec.without_masks()
    is_single_array = not (spec.parts or played.is_vector or spec.parallel)
    if is_single_array and unmasked_spec.observation_dtype == np.uint8:
        resize_advice = 'for example with --wrapper "ResizeObservation((84, 84))"'
    else:
        resize_advice = "in the environment or in a wrapper of your own"
    for shape in [part.shape for part in spec.parts] or [unmasked_spec.observation_shape]:
        if is_image(shape) and math.prod(shape[1:]) > LARGE_IMAGE:
            findings.warnings.append(
                f"images of {shape[1]} x {shape[2]} pixels need a large, slow network. Shrink "
                f"them to about 84 x 84, {resize_advice}"
            )
    if (
        played.step_s > SLOW_STEP_S
        and not played.is_vector
        and not config.worker_count
        and available_cores() > 1
    ):
        findings.warnings.append(
            f"a step takes {1000 * played.step_s:.1f} ms. --workers N steps the environments in N "
            "processes"
        )


def _check_repeatability(
    config: EnvironmentConfig, spec: EnvironmentSpec, played: RandomPlay, findings: Examination
) -> None:
    """Replays environment 0 with the same seed and actions, and reports any difference.

    ``played`` has the results of the first pass. The environment now runs alone, unless it is part
    of a vector environment, whose members share their random numbers. ``findings`` gets an error if
    environments influence each other, and otherwise a warning that it is not deterministic.
    """

    def checksums_of_first(config: EnvironmentConfig, num_envs: int) -> list[int]:
        """Steps ``num_envs`` new environments, and returns a checksum per step of the first one."""
        random.seed(0)
        np.random.seed(0)
        return _play(config, spec, num_envs, len(played.checksums)).checksums

    def first_difference(one: list[int], other: list[int]) -> int | None:
        """Returns the first index at which both lists have different values, or None."""
        return next((t for t, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), None)

    together = played.checksums
    alone = checksums_of_first(config, config.num_envs if played.is_vector else 1)
    differing_step = first_difference(together, alone)
    if differing_step is None:
        return
    # The test below may need a Gymnasium wrapper around each environment. That is impossible for a
    # vector environment or for PettingZoo's.
    if not played.is_vector and not (played.used_global_random and spec.parallel):
        isolated = config
        # Global random numbers differ when other environments draw them too. That could hide other
        # shared state, so each environment gets its own generators.
        if played.used_global_random:
            isolated = config.model_copy(
                update={
                    "wrappers": (*config.wrappers, f"{__name__}:{IsolatedRandomState.__name__}")
                }
            )
            together = checksums_of_first(isolated, config.num_envs)
            alone = checksums_of_first(isolated, 1)
        influenced_step = first_difference(together, alone)
        if (
            influenced_step is not None
            and first_difference(alone, checksums_of_first(isolated, 1)) is None
        ):
            findings.errors.append(
                f"environments influence each other: step {influenced_step} of one differs when "
                "others are stepped beside it. Look for a class attribute or a global that they "
                "share"
            )
            findings.use = _find_workers(config, len(played.checksums))
            return
    findings.warnings.append(
        f"not deterministic: with the same seed and actions, step {differing_step} differs, so "
        "runs can't be repeated. Draw random numbers only from self.np_random, after "
        "super().reset(seed=seed)"
    )


class IsolatedRandomState(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Gives an environment its own state of Python's and NumPy's global random generators."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self._stored_state = random.Random(0).getstate(), np.random.RandomState(0).get_state()

    def reset(self, **options: Any) -> Any:
        """Resets the environment while its own random state is in the global generators."""
        self._swap_random_state()
        try:
            return self.env.reset(**options)
        finally:
            self._swap_random_state()

    def step(self, action: Any) -> Any:
        """Steps the environment while its own random state is in the global generators."""
        self._swap_random_state()
        try:
            return self.env.step(action)
        finally:
            self._swap_random_state()

    def _swap_random_state(self) -> None:
        """Exchanges the state of Python's and NumPy's global generators with the stored state."""
        others = random.getstate(), np.random.get_state()
        random.setstate(self._stored_state[0])
        np.random.set_state(self._stored_state[1])
        self._stored_state = others


def _find_wrappers(config: EnvironmentConfig) -> list[str]:
    """Tries wrappers on an unsupported environment, and returns ``--wrapper`` options that work."""
    try:
        with temporary_instances(1) as (instance,):
            env = plain_environment(
                config.id, config.args, config.max_episode_steps, config.wrappers, instance
            )
            if env is None:
                return []
            candidates = helpful_wrappers(env.observation_space)
            env.close()
    except Exception:  # The report already has the error.
        return []
    options = []
    for wrapper in candidates:
        wrapped = config.model_copy(update={"wrappers": (*config.wrappers, wrapper)})
        with suppress(Exception):  # An exception means that it doesn't help.
            spec = specification(wrapped)
            check_parts(Config(environment=wrapped), spec)
            _play(wrapped, spec, 2, 100)
            options.append(f'--wrapper "{wrapper}"')
    return options


def _find_workers(config: EnvironmentConfig, steps: int) -> list[str]:
    """Tests whether a failing environment works with one process per copy, for ``steps`` steps.

    If so, it returns the command-line options for that as one string in a list, and otherwise [].
    This helps if a process can hold only one such environment, or needs it in the main thread.
    """
    num_envs = config.num_envs
    if num_envs > 1 and config.worker_count < num_envs:
        with suppress(Exception):  # An exception means that it doesn't help.
            with_workers = config.model_copy(update={"workers": num_envs})
            _play(with_workers, specification(with_workers), num_envs, steps)
            return [
                f"--num-envs {num_envs} --set environment.workers={num_envs}: as many processes "
                "as environments"
            ]
    return []


def _single_environment_warnings(config: EnvironmentConfig, instance: Instance) -> list[str]:
    """Runs Gymnasium's ``check_env`` on one new environment, and returns the relevant warnings.

    It also warns of action masks with continuous actions. Vector and multi-agent environments are
    not checked. ``instance`` gives the environment its index and its folder.
    """
    env = plain_environment(
        config.id, config.args, config.max_episode_steps, config.wrappers, instance
    )
    if env is None:
        return []
    if isinstance(env, Simulation | VectorEnv):
        env.close()
        return []
    problems = []
    if (
        isinstance(env.action_space, gymnasium.spaces.Box)
        and mask_of(env, *env.reset(seed=_FIRST_SEED)) is not None
    ):
        problems.append("action masks are ignored: zpala uses them only for discrete actions")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        errors: list[BaseException] = []
        try:
            # The skipped checks would create a second environment.
            check_env(env, skip_render_check=True, skip_close_check=True)
        except (Exception, SystemExit) as error:
            # The checker raises AssertionError, and the environment may raise anything.
            errors = [error]
        finally:
            with suppress(Exception):
                env.close()
    texts = dict.fromkeys(
        _plain_text(text) for text in (*errors, *(warning.message for warning in warned))
    )
    return problems + [
        f"Gymnasium's checker: {text}" for text in texts if not _HARMLESS.search(text)
    ]


def _plain_text(value: object) -> str:
    """Returns ``value`` as one line of text, without a terminal's colour codes."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", str(value))
    return re.sub(r"\s+", " ", text).removeprefix("WARN: ").strip()


def examine_in_child(config: EnvironmentConfig, steps: int) -> Examination:
    """Steps an environment ``steps`` times at random in a child process, and reports its problems.

    A crash or hang becomes an entry in the report, and the environment's last output is printed on
    stderr. With ``workers = "auto"``, it uses as many worker processes as training would.

    Raises:
        ConfigError: The environment's name is unknown.
    """
    decision = None
    if config.workers == "auto":
        with suppress(ConfigError):  # The check itself explains this error.
            probe = probe_environment(Config(environment=config), FIRST_OF_COMMANDS)
            if not probe.failed:  # Workers would hide a failure that the check should report.
                config = config.model_copy(
                    update={"workers": probe.workers(config.num_envs, free_bytes())}
                )
                decision = f"{config.workers}, because {probe.reason}"
    output: deque[str] = deque(maxlen=KEPT_LINES)
    last = Reached(
        Stage.CREATING, Examination(config.id, config.wrappers, num_envs=config.num_envs)
    )
    with ChildProcess(
        _examine_for_parent, config, steps, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    ) as child:
        for message in _messages(child, config.timeout_s + MARGIN_S, output):
            if isinstance(message, Rejected):
                raise message.error
            last = message
        status = child.poll()
    stage, findings = last.stage, last.findings
    findings.workers = decision
    # With errors but no DONE, the output comes from a failed search for advice and would mislead.
    if stage is Stage.DONE or not findings.errors:
        for line in output:
            print_error(line)
    if stage is not Stage.DONE and not findings.errors:
        problems = findings.warnings if stage is Stage.CHECKING else findings.errors
        problems.append(f"{stage}: {_describe_failure(status, config.timeout_s)}")
    return findings


def _messages(
    child: ChildProcess, limit_s: float, output: deque[str]
) -> Iterator[Reached | Rejected]:
    """Yields the progress messages of the child process that checks an environment.

    It stops when the child exits, is silent for ``limit_s`` seconds, or has searched too long for
    the fix of an error. Meanwhile, the lines of the child's stderr are appended to ``output``.
    """
    assert child.stderr is not None  # noqa: S101  # It is a pipe.
    sources: list[Any] = [child.connection, child.stderr]
    lines = Lines(LINE_MAX)
    deadline = time.monotonic() + START_LIMIT_S
    advice_deadline = math.inf
    while time.monotonic() < min(deadline, advice_deadline):
        has_ended = child.poll() is not None
        ready: list[Any] = wait(sources, timeout=0.1)
        if has_ended and not ready:
            break
        if child.stderr in ready:
            data = os.read(child.stderr.fileno(), PIPE_BYTES)
            output.extend(lines.take(data))
            if not data:
                sources.remove(child.stderr)
        if child.connection in ready:
            try:
                message = child.connection.recv()
            except (EOFError, ConnectionError):
                sources.remove(child.connection)
                continue
            deadline = time.monotonic() + limit_s
            # After an error, the child searches for wrappers and options that solve it.
            if isinstance(message, Reached) and message.findings.errors:
                advice_deadline = min(advice_deadline, time.monotonic() + ADVICE_LIMIT_S)
            if not isinstance(message, Alive):
                yield message
    output.extend(lines.end())


def _describe_failure(status: int | None, timeout_s: float) -> str:
    """Returns a phrase that tells the user why the process that checks an environment has failed.

    ``status`` is its exit status, or None if it has hung for ``timeout_s`` seconds.
    """
    if status is None:
        return (
            f"it has not returned from a call for {timeout_s:g} s. If it is just slow, increase "
            "environment.timeout_s"
        )
    if status == 0:
        return "it called exit()"
    if status > 128:
        return describe_status(status)
    return f"it ended its process with exit status {status}"


def _examine_for_parent(parent: Connection, config: EnvironmentConfig, steps: int) -> None:
    """Runs in the child process: checks the environment, sends ``parent`` the report, and exits.

    It also sends heartbeats, and the report so far before each stage. ``steps`` is the number of
    random steps.
    """
    global _alive

    def reached(stage: Stage, findings: Examination) -> None:
        """Sends the current stage and the findings so far to the parent process."""
        parent.send(Reached(stage, findings))

    # With the default handler, the report names SIGTERM instead of the status of a stopped node.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    separate_output()
    _alive = partial(parent.send, Alive())
    _alive()
    try:
        reached(Stage.DONE, examine(config, steps, reached))
    except ConfigError as error:
        parent.send(Rejected(error))
    end_process(0)
