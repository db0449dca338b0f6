"""``zpala env check``: steps environments with random actions, exactly as a node does, and reports what it finds.

An error would stop a run or make it learn from wrong data; the report has wrappers that solve it. Everything else is a warning.
The check runs in a child process, so that it ends with a reason whatever the environment does to its process.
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

STEPS = 4_000  # of all environments together
LIMIT_S = 5.0  # slow environments take fewer steps within this time
LARGE_OBSERVATION = 100.0
LARGE_IMAGE = 160 * 160  # pixels
# beyond environment.timeout_s, after which the child itself names the call that hangs
MARGIN_S = 10.0
ADVICE_LIMIT_S = 20.0  # for the search for wrappers and options that help, when there is an error
_FIRST_SEED = 1_000
# Warnings of Gymnasium's checker that don't matter here.
_HARMLESS = re.compile(
    r"infinity|symmetric|unwrapped|render|passive|deprecat|out of date|not having a spec|cannot be recreated"
)


class Stage(StrEnum):
    """The stages of a check. A value tells the user when the environment crashed or hung."""

    CREATING = "when it was imported or created"
    STEPPING = "when it was stepped"
    REPEATING = "when it was created and stepped again"
    CHECKING = "Gymnasium's checker"
    DONE = "done"


@dataclass(frozen=True)
class Alive:
    """The child's message that an environment has returned from a call."""


@dataclass(frozen=True)
class Reached:
    """The child's message that it begins ``stage``, with the findings so far."""

    stage: Stage
    findings: Examination


@dataclass(frozen=True)
class Rejected:
    """The child's message that there is no such environment."""

    error: ConfigError


def _alive() -> None:
    """Called when environments have returned from a call; ``_examine_for_parent`` replaces it."""


@dataclass(slots=True)
class Played:
    """Steps of n environments. ``first``: of environment 0, a checksum of everything that each step returned."""

    vector: bool
    first: list[int] = field(default_factory=list)
    rewards: list[float] = field(default_factory=list)
    episodes: list[Episode] = field(default_factory=list)
    largest: dict[str, float] = field(default_factory=dict)  # absolute values of vectors, by part
    global_random: bool = False  # whether Python's or NumPy's global random numbers were used
    seconds: float = 0.0
    # the median of one environment's step: on a busy machine much less than the mean
    step_s: float = 0.0


def examine(
    config: EnvironmentConfig,
    steps: int = STEPS,
    reached: Callable[[Stage, Examination], None] = lambda stage, found: None,
) -> Examination:
    """Checks the environment that ``config`` names.

    Args:
        reached: called with the findings so far before every stage, which may crash or hang.

    Raises:
        ConfigError: the name is unknown.
    """
    found = Examination(config.id, config.wrappers, num_envs=config.num_envs)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        masked = False
        stage = Stage.CREATING
        try:
            spec = specification(config)
            found.observation, found.action = spec.observation(), spec.actions.describe()
            found.num_envs = spec.own_size or config.num_envs
            found.agents = spec.agents
            masked = spec.masked is not None
            check_parts(Config(environment=config), spec)
            stage = Stage.STEPPING
            reached(Stage.STEPPING, found)
            played = _play(
                config, spec, config.num_envs, max(2, steps // spec.node_columns(config.num_envs))
            )
            _summarise(config, spec, played, found)
            found.warnings += [
                f"{part.name!r} is no action mask: the agent may take any action. Return one number for each action as info['action_mask']"
                for part in spec.parts
                if not masked and part.name.endswith(MASK) and not isinstance(spec.actions, Box)
            ]
            reached(Stage.REPEATING, found)
            _repeat(config, spec, played, found)
        except Exception as error:  # of the environment
            # ``specification`` has added the setting's name to it
            cause = error.__cause__ if stage == Stage.CREATING else None
            if type(cause) is ConfigError:  # the name is unknown, so there is nothing to report on
                raise
            found.errors.append(describe(error))
            reached(stage, found)
            if isinstance(cause, UnsupportedEnvironment):
                found.use = _find_wrappers(config)
            elif not isinstance(cause, TimeoutError | ImportError) and not isinstance(
                error, TimeoutError
            ):
                found.use = _find_workers(config, max(2, steps // config.num_envs))
        if not found.errors and not masked:  # it takes any action
            reached(Stage.CHECKING, found)
            with temporary_instances(1) as (instance,):
                found.warnings += _warnings_alone(config, instance)
    return found


def _play(config: EnvironmentConfig, spec: EnvironmentSpec, n: int, steps: int) -> Played:
    """Makes ``steps`` random steps in n environments, fewer if ``LIMIT_S`` passes. Environment i has the same seed and actions for any n.

    Runs in a new thread, as in a node, because some libraries work only in the main thread. Raises TimeoutError if an environment hangs.
    """
    returned = threading.Event()

    def progress() -> bool:
        if progress := returned.is_set():
            returned.clear()
            _alive()
        return progress

    with temporary_instances(n) as instances:
        return call_in_thread(
            lambda: _steps(config, spec, instances, steps, returned.set), config.timeout_s, progress
        )


def _steps(
    config: EnvironmentConfig,
    spec: EnvironmentSpec,
    instances: list[Instance],
    steps: int,
    alive: Callable[[], None],
) -> Played:
    n = len(instances)
    seeds = [_FIRST_SEED + i for i in range(n)]
    masked = spec.masked is not None
    # without a monitor, so a crash is reported and not hidden by a replacement
    environments = make_environments(
        config.id,
        n,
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
        played = Played(isinstance(environments, VectorEnvironments) or spec.own_size > 0)
        random_before = _global_random()
        environments.reset(rollout.observation(0, 0, columns))
        begin, taken = time.perf_counter(), []
        for t in range(steps):
            if spec.masked is not None:
                masks = unpack(spec.masked, rollout.observation(min(t, 1), 0, columns))[MASK]
                actions[t] = [
                    legal_action(action, mask, spec.actions)
                    for action, mask in zip(actions[t], masks, strict=True)
                ]
            before = time.perf_counter()
            played.episodes += environments.step(actions[t], row)
            taken.append((time.perf_counter() - before) / n)
            played.rewards += row.reward[row.valid].tolist()
            ended = bool(row.terminated[0] or row.truncated[0])
            seen = [
                row.next_observation,
                row.reward,
                row.terminated,
                row.truncated,
                *([row.final_observation] if ended else []),
            ]
            played.first.append(zlib.crc32(b"".join(array[0].tobytes() for array in seen)))
            shown = (
                row.next_observation
                if spec.masked is None
                else unpack(spec.masked[:1], row.next_observation)["observation"]
            )
            parts = unpack(spec.parts, shown) if spec.parts else {"": shown}
            for name, array in parts.items():
                if array.dtype != np.uint8:
                    played.largest[name] = max(
                        played.largest.get(name, 0.0), float(np.abs(array).max())
                    )
            if time.perf_counter() - begin > LIMIT_S:
                break
        played.global_random = _global_random() != random_before
        played.seconds, played.step_s = time.perf_counter() - begin, float(np.median(taken))
        return played
    finally:
        environments.close()


def _global_random() -> tuple[object, ...]:
    """The state of the random numbers that all code of a process shares."""
    state = np.random.get_state(legacy=False)["state"]
    return random.getstate(), bytes(state["key"]), state["pos"]


def _has_limit(config: EnvironmentConfig) -> bool:
    """Whether a time limit ends every episode."""
    named = resolve(config.id)
    registered = gymnasium.registry[named].max_episode_steps if isinstance(named, str) else None
    return config.max_episode_steps is not None or registered is not None


def _summarise(
    config: EnvironmentConfig, spec: EnvironmentSpec, played: Played, found: Examination
) -> None:
    found.steps, found.episodes = len(played.rewards), len(played.episodes)
    found.reward_min, found.reward_max = min(played.rewards), max(played.rewards)
    found.steps_per_s = found.steps / played.seconds
    if played.episodes:
        lengths = [episode.length for episode in played.episodes]
        found.length_min, found.length_max = min(lengths), max(lengths)
        found.return_mean = float(np.mean([episode.return_ for episode in played.episodes]))
    elif not _has_limit(config):
        found.warnings.append(
            f"no episode ended within {len(played.first):,} steps. If they never do, set a limit: --set environment.max_episode_steps=1000"
        )
    for name, largest in played.largest.items():
        if largest > LARGE_OBSERVATION:
            found.warnings.append(
                f"{f'{name!r}: ' if name else ''}observations reach {largest:,.6g}, and networks learn best from numbers around 1. "
                "Use --set network.normalize_observations=true"
            )
    seen = spec.without_masks()
    resizable = (
        not (spec.parts or played.vector or spec.parallel) and seen.observation_dtype == np.uint8
    )
    resize = (
        'for example with --wrapper "ResizeObservation((84, 84))"'
        if resizable
        else "in the environment or in a wrapper of your own"
    )
    for shape in [part.shape for part in spec.parts] or [seen.observation_shape]:
        if is_image(shape) and math.prod(shape[1:]) > LARGE_IMAGE:
            found.warnings.append(
                f"images of {shape[1]} x {shape[2]} pixels need a large, slow network. Shrink them to about 84 x 84, {resize}"
            )
    if (
        played.step_s > SLOW_STEP_S
        and not played.vector
        and not config.worker_count
        and available_cores() > 1
    ):
        found.warnings.append(
            f"a step takes {1000 * played.step_s:.1f} ms. --workers N steps the environments in N processes"
        )


def _repeat(
    config: EnvironmentConfig, spec: EnvironmentSpec, played: Played, found: Examination
) -> None:
    """Repeats environment 0 with the same seed and actions; alone, unless a vector environment shares its random numbers."""

    def first_steps(config: EnvironmentConfig, n: int) -> list[int]:
        random.seed(0)
        np.random.seed(0)
        return _play(config, spec, n, len(played.first)).first

    def first_difference(one: list[int], other: list[int]) -> int | None:
        return next((t for t, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), None)

    together, alone = played.first, first_steps(config, config.num_envs if played.vector else 1)
    differs = first_difference(together, alone)
    if differs is None:
        return
    # Gymnasium's wrappers can't separate those
    if not played.vector and not (played.global_random and spec.parallel):
        apart = config
        # which differ because others draw them, too, but may hide that they share more
        if played.global_random:
            apart = config.model_copy(
                update={"wrappers": (*config.wrappers, f"{__name__}:{OwnRandomNumbers.__name__}")}
            )
            together, alone = first_steps(apart, config.num_envs), first_steps(apart, 1)
        influenced = first_difference(together, alone)
        if influenced is not None and first_difference(alone, first_steps(apart, 1)) is None:
            found.errors.append(
                f"environments influence each other: step {influenced} of one differs when others are stepped beside it. Look for a class "
                "attribute or a global that they share"
            )
            found.use = _find_workers(config, len(played.first))
            return
    found.warnings.append(
        f"not deterministic: with the same seed and actions, step {differs} differs, so runs can't be repeated. Draw random numbers "
        "only from self.np_random, after super().reset(seed=seed)"
    )


class OwnRandomNumbers(gymnasium.Wrapper[Any, Any, Any, Any]):
    """An environment that doesn't share Python's and NumPy's global random numbers with others."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self._own = random.Random(0).getstate(), np.random.RandomState(0).get_state()

    def reset(self, **options: Any) -> Any:
        self._exchange()
        try:
            return self.env.reset(**options)
        finally:
            self._exchange()

    def step(self, action: Any) -> Any:
        self._exchange()
        try:
            return self.env.step(action)
        finally:
            self._exchange()

    def _exchange(self) -> None:
        others = random.getstate(), np.random.get_state()
        random.setstate(self._own[0])
        np.random.set_state(self._own[1])
        self._own = others


def _find_wrappers(config: EnvironmentConfig) -> list[str]:
    """Options for wrappers with which the environment works."""
    try:
        with temporary_instances(1) as (instance,):
            env = plain_environment(
                config.id, config.args, config.max_episode_steps, config.wrappers, instance
            )
            if env is None:
                return []
            candidates = helpful_wrappers(env.observation_space)
            env.close()
    except Exception:  # the error is known already
        return []
    found = []
    for wrapper in candidates:
        with_it = config.model_copy(update={"wrappers": (*config.wrappers, wrapper)})
        with suppress(Exception):  # then it doesn't help
            spec = specification(with_it)
            check_parts(Config(environment=with_it), spec)
            _play(with_it, spec, 2, 100)
            found.append(f'--wrapper "{wrapper}"')
    return found


def _find_workers(config: EnvironmentConfig, steps: int) -> list[str]:
    """The option that helps if a process can have only one such environment, or needs it in the main thread."""
    n = config.num_envs
    if n > 1 and config.worker_count < n:
        with suppress(Exception):  # then it doesn't help
            with_workers = config.model_copy(update={"workers": n})
            _play(with_workers, specification(with_workers), n, steps)
            return [
                f"--num-envs {n} --set environment.workers={n}: as many processes as environments"
            ]
    return []


def _warnings_alone(config: EnvironmentConfig, instance: Instance) -> list[str]:
    """Warnings about a single environment: ignored action masks, and those of Gymnasium's checker."""
    env = plain_environment(
        config.id, config.args, config.max_episode_steps, config.wrappers, instance
    )
    if env is None:
        return []
    if isinstance(env, Simulation | VectorEnv):
        env.close()
        return []
    found = []
    if (
        isinstance(env.action_space, gymnasium.spaces.Box)
        and mask_of(env, *env.reset(seed=_FIRST_SEED)) is not None
    ):
        found.append("action masks are ignored: zpala uses them only for discrete actions")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        refusal: list[BaseException] = []
        try:
            # that would create a second one
            check_env(env, skip_render_check=True, skip_close_check=True)
        except (Exception, SystemExit) as error:
            # AssertionError and whatever the environment raises
            refusal = [error]
        finally:
            with suppress(Exception):
                env.close()
    texts = dict.fromkeys(
        _plain_text(text) for text in (*refusal, *(warning.message for warning in warned))
    )
    return found + [f"Gymnasium's checker: {text}" for text in texts if not _HARMLESS.search(text)]


def _plain_text(value: object) -> str:
    """In one line, without the colours of a terminal."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", str(value))
    return re.sub(r"\s+", " ", text).removeprefix("WARN: ").strip()


def examine_in_child(config: EnvironmentConfig, steps: int) -> Examination:
    """Runs ``examine`` in a child process, and prints the last output of the environment on stderr.

    With ``workers = "auto"``, the environments get the workers that a run would give them.

    Raises:
        ConfigError: The name is unknown.
    """
    decision = None
    if config.workers == "auto":
        with suppress(ConfigError):  # the check explains it
            probe = probe_environment(Config(environment=config), FIRST_OF_COMMANDS)
            if not probe.failed:  # workers would hide the failure that the check is to report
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
    # otherwise the output is that of a failed search for advice
    if stage is Stage.DONE or not findings.errors:
        for line in output:
            print_error(line)
    if stage is not Stage.DONE and not findings.errors:
        problems = findings.warnings if stage is Stage.CHECKING else findings.errors
        problems.append(f"{stage}: {_failure(status, config.timeout_s)}")
    return findings


def _messages(
    child: ChildProcess, limit_s: float, output: deque[str]
) -> Iterator[Reached | Rejected]:
    """Yields the child's messages until it ends or is silent for ``limit_s`` seconds. Appends the lines of its stderr to ``output``."""
    assert child.stderr is not None  # noqa: S101  # it is a pipe
    sources: list[Any] = [child.connection, child.stderr]
    lines = Lines(LINE_MAX)
    deadline, advice_deadline = time.monotonic() + START_LIMIT_S, math.inf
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
            # the child now looks for wrappers and options that help
            if isinstance(message, Reached) and message.findings.errors:
                advice_deadline = min(advice_deadline, time.monotonic() + ADVICE_LIMIT_S)
            if not isinstance(message, Alive):
                yield message
    output.extend(lines.end())


def _failure(status: int | None, timeout_s: float) -> str:
    """Explains why a child didn't finish its check. ``status`` is its exit status, or None if it hangs."""
    if status is None:
        return f"it has not returned from a call for {timeout_s:g} s. If it is just slow, increase environment.timeout_s"
    if status == 0:
        return "it called exit()"
    if status > 128:
        return describe_status(status)
    return f"it ended its process with exit status {status}"


def _examine_for_parent(parent: Connection, config: EnvironmentConfig, steps: int) -> None:
    """Runs in the child, and sends the findings as they come."""
    global _alive

    def reached(stage: Stage, findings: Examination) -> None:
        parent.send(Reached(stage, findings))

    # so that the report names the signal, and not the exit status of a stopped node
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    separate_output()
    _alive = partial(parent.send, Alive())
    _alive()
    try:
        reached(Stage.DONE, examine(config, steps, reached))
    except ConfigError as error:
        parent.send(Rejected(error))
    end_process(0)
