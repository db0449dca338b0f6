"""``zpala env check``: steps environments with random actions, and reports problems.

A problem is an error if it would stop a run or make it learn from wrong data. Every other problem
is a warning. The user's environment instances run in worker processes, so the report names the cause even
if an instance hangs or exits its process.
"""

import math
import re
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import islice

import numpy as np
from gymnasium.utils.env_checker import check_env
from numpy.typing import NDArray

from zpala.config.sections import Config
from zpala.config.task_preset import preset_for
from zpala.diagnostics.environment_report import EnvironmentCheckReport
from zpala.environments.adapters.base import MASK_METHOD, EnvAdapter, SingleEnvAdapter, mask_of
from zpala.environments.adapters.create import has_step_limit, is_vector
from zpala.environments.name_resolution import resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.actor_threads import ActorThread
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.preflight import (
    first_results,
    is_shipped,
    preflight_pool,
    random_steps,
    try_environment,
)
from zpala.errors import ConfigError, EnvironmentFailed
from zpala.node.setup.build import check_parts
from zpala.node.setup.ignored_settings import describe_flattened_images
from zpala.rl.action_spaces import Box
from zpala.rl.observation_layout import is_image, unpack
from zpala.rl.spec import MASK, EnvironmentSpec
from zpala.system.cgroups import available_cores
from zpala.system.tables_and_progress import progress

STEPS = 4_000  # Number of random steps, of all environments together.
EPISODE_STEPS = 100_000  # Maximum number of steps to wait for the end of an episode.
COMPARED_STEPS = 100  # Number of steps that must be reproducible with the same seed and actions.
LIMIT_S = 5.0  # Stepping ends after this time, so slow environments make fewer steps.
SLOW_S = 5.0  # An environment that needs longer to start and step once is checked only briefly.
LARGE_OBSERVATION = 100.0  # Observations with a larger absolute value cause a warning.
LARGE_IMAGE = 160 * 160  # Images with more pixels cause a warning.
# Warnings of Gymnasium's checker that don't matter here.
_HARMLESS = re.compile(
    r"infinity|symmetric|unwrapped|render|passive|deprecat|"
    r"out of date|not having a spec|cannot be recreated"
)


def examine(
    settings: EnvironmentConfig,
    steps: int = STEPS,
    show: Callable[[str], object] = lambda line: None,
    *,
    episode: bool = False,
    in_process: bool = False,
) -> EnvironmentCheckReport:
    """Checks the environment with ``steps`` random steps in total, and passes each new report line to ``show``.

    With ``episode``, the first environment instance continues until an episode ends. With ``in_process``,
    instances that training would step in a thread run in this process. Problems go into the report; only an
    unknown or unimportable environment name raises ConfigError.
    """
    resolve(settings.id)
    if settings.cores is not None and not is_vector(settings):
        # Two instances are needed to see whether they influence each other.
        fitting = settings.fitting(max(available_cores(), 2 * settings.cores))
        settings = settings.model_copy(update={"num_envs": fitting})
    check = _Check(settings, steps, show, in_process)
    try:
        check.run(episode)
    except (ConfigError, EnvironmentFailed) as error:
        check.report.errors.append(str(error))
    check.show_new_lines()
    show(check.report.verdict())
    return check.report


@dataclass(slots=True)
class _Play:
    """The statistics from stepping one environment pool with random actions."""

    results: list[NDArray[np.float32]] = field(default_factory=list)  # see ``first_results``
    durations: list[float] = field(default_factory=list)  # seconds per step, measured in the thread that steps
    rewards: list[float] = field(default_factory=list)
    episodes: list[Episode] = field(default_factory=list)
    largest: dict[str, float] = field(default_factory=dict)  # largest absolute value of each part of the observation
    truncations: list[bool] = field(default_factory=list)  # for each truncated step, whether it was also terminated


class _Check:
    """Steps one environment instance alone, then ``num_envs`` together, then one alone again, and compares them."""

    def __init__(
        self, settings: EnvironmentConfig, steps: int, show: Callable[[str], object], in_process: bool
    ) -> None:
        self.report = EnvironmentCheckReport(settings.id, settings.wrappers, num_envs=settings.num_envs)
        self._settings = settings
        self._steps = steps
        self._show = show
        self._shown: set[str] = set()
        self._in_process = in_process
        self._workers = settings.worker_count

    def show_new_lines(self) -> None:
        for line in self.report.lines():
            if line not in self._shown:
                self._shown.add(line)
                self._show(line)

    def run(self, episode: bool) -> None:
        """Runs all checks and fills the report. It raises the first error of an environment instance.

        With ``episode``, the first environment is stepped until an episode ends.
        """
        settings, report = self._settings, self.report
        start_s, kept = self._choose_workers()
        size = settings.num_envs if is_vector(settings) else 1
        with self._started(size, kept) as pool:
            start_s = max(start_s, pool.busy_s)
            spec = pool.format.spec
            self._describe(spec)
            steps = max(2, self._steps // spec.num_slots(settings.num_envs))
            alone = self._play(pool, steps, episode)
            step_s = float(np.median(alone.durations))
        report.steps_per_s = len(alone.rewards) / len(alone.durations) / max(step_s, 1e-9)
        if start_s + step_s > SLOW_S:
            self._summarise(alone)
            report.not_checked.append(
                "several simulators together, repeatability and Gymnasium's checker, because a "
                f"start takes {start_s:,.1f} s and a step {step_s:,.1f} s"
            )
            return

        together = alone if size == settings.num_envs else self._play_together(steps)
        self._summarise(max(together, alone, key=lambda play: (len(play.episodes), len(play.rewards))))
        with self._started(size) as pool:
            self._compare(alone, self._play(pool, len(alone.results)), together)
            try:
                with self._phase("running Gymnasium's checker"):
                    report.warnings += pool.inspect(_checker_warnings)
            except EnvironmentFailed as error:  # Only a warning, because training doesn't make the checker's calls.
                report.warnings.append(f"Gymnasium's checker: {error}")

    def _choose_workers(self) -> tuple[float, ActorThread | None]:
        """Resolves ``workers = "auto"`` with a short trial of the environment (the preflight check), as training does.

        Returns the environment's start-up seconds and, if it was slow, its actor thread for reuse.
        """
        if self._settings.workers != "auto":
            return 0.0, None
        with self._phase("trying the environment"):
            preflight = try_environment(self._settings, keep=True)
            if preflight.start_s <= SLOW_S:
                preflight.close()  # The reproducibility check needs fresh instances.
        if preflight.failure:
            self._describe(preflight.spec)
            raise EnvironmentFailed(preflight.failure)
        self._workers = preflight.workers
        self.report.workers = f"{preflight.workers}, because {preflight.reason}"
        return preflight.start_s, preflight.take_kept()

    @contextmanager
    def _phase(self, text: str) -> Iterator[None]:
        self.show_new_lines()
        with progress(text):
            yield

    @contextmanager
    def _started(self, num_envs: int, kept: ActorThread | None = None) -> Iterator[EnvironmentPool]:
        """Yields a started environment pool. ``kept`` is an actor whose open environment instance it reuses.

        The user's code gets a worker process for isolation, unless ``in_process`` is set.
        """
        workers = self._workers
        if not (workers or self._in_process or is_shipped(self._settings)):
            workers = 1
        options = PoolOptions(workers=workers, kept=kept, avoids_main_thread=not self._workers)
        with ExitStack() as stack:
            with self._phase("starting the environment"):
                pool = stack.enter_context(preflight_pool(self._settings, num_envs, options))
            yield pool

    def _play(self, pool: EnvironmentPool, steps: int, episode: bool = False) -> _Play:
        """Makes ``steps`` random steps, or as many as fit into ``LIMIT_S``, but at least two.

        With ``episode``, it then goes on until an episode has ended.
        """
        play = _Play()
        row, spec = pool.row, pool.format.spec.bare()
        with self._phase("stepping with random actions"):
            deadline = time.monotonic() + LIMIT_S
            for episodes in islice(random_steps(pool), max(steps, EPISODE_STEPS)):
                play.episodes += episodes
                play.truncations += row.terminated[row.truncated & row.valid].tolist()
                play.durations.append(pool.busy_s)
                play.rewards += row.reward[row.valid].tolist()
                if len(play.results) < COMPARED_STEPS:
                    play.results.append(first_results(pool))
                observations = pool.format.bare(row.next_observation)
                parts = unpack(spec.parts, observations) if spec.parts else {"": observations}
                for name, array in parts.items():
                    if array.dtype != np.uint8:
                        largest = float(np.abs(array).max())
                        play.largest[name] = max(play.largest.get(name, 0.0), largest)
                if episode and not play.episodes:
                    continue
                made = len(play.durations)
                if made >= steps or (made >= 2 and time.monotonic() > deadline):
                    break
        return play

    def _play_together(self, steps: int) -> _Play:
        try:
            with self._started(self._settings.num_envs) as pool:
                return self._play(pool, steps)
        except (ConfigError, EnvironmentFailed) as error:
            if self._workers >= self._settings.num_envs:
                raise
            raise EnvironmentFailed(
                f"{str(error).rstrip('.')}. One environment alone has worked. If a process can "
                f"hold only one, {self._one_worker_each()}"
            ) from error

    def _one_worker_each(self) -> str:
        return f"give each a worker: --set environment.workers={self._settings.num_envs}"

    def _describe(self, spec: EnvironmentSpec) -> None:
        """Adds the observation and action spaces and their problems to the report.

        It raises ConfigError if no network fits them.
        """
        report = self.report
        report.observation = spec.observation()
        report.action = spec.actions.describe()
        report.agents = spec.agents
        config = Config(environment=self._settings)
        report.preset = preset_for(config, spec)
        check_parts(config, spec)
        report.warnings += describe_flattened_images(config, spec)
        if spec.masked is None and not isinstance(spec.actions, Box):
            report.warnings += [
                f"{part.name!r} is no action mask: the agent may take any action. Return one "
                "number for each action as info['action_mask']"
                for part in spec.parts
                if part.name.endswith(MASK)
            ]
        spec = spec.bare()
        advice = "in the environment or in a wrapper of your own"
        is_single_array = not (spec.parts or spec.parallel or is_vector(self._settings))
        if is_single_array and spec.observation_dtype == np.uint8:
            advice = 'for example with --wrapper "ResizeObservation((84, 84))"'
        for shape in [part.shape for part in spec.parts] or [spec.observation_shape]:
            if is_image(shape) and math.prod(shape[1:]) > LARGE_IMAGE:
                report.warnings.append(
                    f"images of {shape[1]} x {shape[2]} pixels need a large, slow network. Shrink "
                    f"them to about 84 x 84, {advice}"
                )

    def _summarise(self, play: _Play) -> None:
        """Adds the reward range and episode statistics to the report, and warns about large observation values."""
        report = self.report
        report.steps = len(play.rewards)
        report.reward_min = min(play.rewards, default=None)
        report.reward_max = max(play.rewards, default=None)
        report.episodes = len(play.episodes)
        if play.episodes:
            lengths = [episode.length for episode in play.episodes]
            report.length_min, report.length_max = min(lengths), max(lengths)
            report.return_mean = float(np.mean([episode.return_ for episode in play.episodes]))
        elif len(play.durations) >= EPISODE_STEPS and not has_step_limit(self._settings):
            report.warnings.append(
                f"no episode ended within {len(play.durations):,} steps. If they never do, set "
                "environment.max_episode_steps"
            )
        else:
            made = len(play.durations)
            advice = ". --episode waits for one" if made < EPISODE_STEPS else ""
            report.not_checked.append(f"the end of an episode, because none came within {made:,} steps{advice}")
        if play.truncations and all(play.truncations):
            report.warnings.append(
                "the last step of an episode is both terminated and truncated. zpala treats it as "
                "terminated, and learns that no reward follows. At a time limit, set only truncated"
            )
        for name, largest in play.largest.items():
            if largest > LARGE_OBSERVATION:
                prefix = f"{name!r}: " if name else ""
                report.warnings.append(
                    f"{prefix}observations reach {largest:,.6g}, and networks learn best from "
                    "numbers around 1. Use --set network.normalize_observations=true"
                )

    def _compare(self, alone: _Play, again: _Play, together: _Play) -> None:
        """Reports if the first environment's trajectory differs when it is repeated, or when others run beside it."""
        if (step := _first_difference(alone, again)) is not None:
            self.report.warnings.append(
                f"not deterministic: with the same seed and actions, step {step} differs, so runs "
                "can't be repeated. Draw random numbers only from self.np_random, after "
                "super().reset(seed=seed)"
            )
        elif (step := _first_difference(alone, together)) is not None:
            remedy = "Look for a file or a server that they share"
            if self._workers < self._settings.num_envs:
                remedy = f"Look for a class attribute or a global that they share, or {self._one_worker_each()}"
            self.report.errors.append(
                f"environments influence each other: step {step} of one differs when others are "
                f"stepped beside it. {remedy}"
            )


def _first_difference(one: _Play, other: _Play) -> int | None:
    pairs = enumerate(zip(one.results, other.results, strict=False))
    return next((step for step, pair in pairs if not np.array_equal(*pair)), None)


def _checker_warnings(simulator: EnvAdapter) -> list[str]:
    """Runs Gymnasium's ``check_env`` in the instance's own thread, and returns the relevant warnings.

    Vector, multi-agent and masked environments are skipped: the checker supports only single environments, and
    ignores action masks.
    """
    spec = simulator.format.spec
    if not isinstance(simulator, SingleEnvAdapter) or spec.masked is not None:
        return []
    problems = []
    if isinstance(spec.actions, Box) and (
        simulator.env.has_wrapper_attr(MASK_METHOD) or mask_of(*simulator.reset()) is not None
    ):
        problems.append("action masks are ignored: zpala uses them only for discrete actions")
    errors = []
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("default")
        try:
            # The skipped checks would create a second environment.
            check_env(simulator.env, skip_render_check=True, skip_close_check=True)
        except Exception as error:  # The environment may raise anything.
            errors.append(error)
    texts = dict.fromkeys(map(_plain_text, [*errors, *(warning.message for warning in warned)]))
    return problems + [f"Gymnasium's checker: {text}" for text in texts if not _HARMLESS.search(text)]


def _plain_text(value: object) -> str:
    """Returns ``value`` as one line of text, without a terminal's colour codes."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", str(value))
    return re.sub(r"\s+", " ", text).removeprefix("WARN: ").strip()
