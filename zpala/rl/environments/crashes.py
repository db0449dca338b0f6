"""Logs the crashes of a node's simulators, and decides when they end the run.

A simulator that fails now and then is replaced, but a mistake in the user's code must end the run.
A crash is an exception of a simulator, a value that is not finite, a timeout, or the end of a
worker's process. Crashes end the run if

* ``REPLACEMENTS_MAX`` replacements of one instance in a row fail before their first step,
* all episodes so far have crashed in the same step, and no instance has got further, or
* clearly more than half of the recent episodes crash. A crash that the policy is penalised for
  doesn't count here.
"""

from __future__ import annotations

import logging
import math
import time
import traceback
from collections import deque
from dataclasses import dataclass

import numpy as np

from zpala.errors import EnvironmentFailed
from zpala.system.locks import ForkSafeLock
from zpala.system.user_code.imports import raised_at

REPLACEMENTS_MAX = 6
# The two rules about episodes ignore one crash per environment, and this many more.
_TOLERATED = 5
# With a crash penalty, random exploration needs time to find a safe action.
_TOLERATED_WITH_PENALTY = 200
# These exceptions suggest a mistake in the code, which no safe action would avoid.
_TYPO_ERRORS = (NameError, AttributeError, TypeError, ImportError)
_RECENT_EPISODES = 1000
# Crashes must outnumber the other episodes by this many standard deviations to end the run.
_DEVIATIONS = 3.0
_ALWAYS_LOGGED = 20  # Each of the first N crashes is logged.
_LOG_INTERVAL_S = 30.0  # Later crashes are logged at most once in this interval.

_log = logging.getLogger(__name__)
_lock = ForkSafeLock()


@dataclass(frozen=True, slots=True)
class Crash:
    """A record of one simulator's failure: an exception, a NaN, a timeout or a dead process.

    It describes the exception with strings only, so that a worker process can send it to a parent
    that can't import the exception's class.

    Attributes:
        environment: The index in [0, n) of the environment that failed. It is None if that is
            unknown, as in a vector environment.
        text: One line that names the environment, its step and the problem.
        traceback: The formatted exception, or an empty string if there was none.
        in_step: Whether a step failed, rather than a reset or the creation. Only then can an action
            be the cause.
        fatal: Whether the other environments of the same process or vector environment are lost,
            too.
        is_typo: Whether the type of the exception suggests a mistake in the code rather than a
            failure of the simulation.
    """

    environment: int | None
    text: str
    traceback: str = ""
    in_step: bool = False
    fatal: bool = False
    is_typo: bool = False

    @classmethod
    def of(
        cls,
        error: BaseException,
        environment: int | None,
        where: str,
        *,
        in_step: bool = False,
        fatal: bool = False,
    ) -> Crash:
        """Creates the record of a simulator's failure from the exception ``error``.

        Args:
            error: The exception that the simulator raised.
            environment: The index of the environment that failed, or None if it is unknown.
            where: The start of the message, which names the environment and its step.
            in_step: Whether a step failed, rather than a reset or the creation.
            fatal: Whether the other environments of its process or vector environment are lost.
        """
        return cls(
            environment,
            text=f"{where} {type(error).__name__}: {error}{raised_at(error)}",
            traceback="".join(traceback.format_exception(error)).rstrip(),
            in_step=in_step,
            fatal=fatal,
            is_typo=isinstance(error, _TYPO_ERRORS),
        )

    def cause(self) -> SimulatorTraceback | None:
        """Returns the traceback as an exception for ``raise ... from``, or None without one."""
        return SimulatorTraceback(f"\n{self.traceback}") if self.traceback else None


class SimulatorTraceback(Exception):
    """Carries a simulator's traceback as a string, because it may come from another process."""


class CrashMonitor:
    """Counts and logs simulator crashes, and raises EnvironmentFailed if they are too frequent.

    That is the case if several replacements in a row fail to start, if all episodes crash in the
    same step, or if clearly most recent episodes crash. All environments of one node or evaluation
    share a monitor, and any thread may use it.

    Args:
        num_envs: The number of environments that report to this monitor.
        penalty: If given, a crash in a step becomes a terminal step with the reward ``-penalty``.

    Attributes:
        has_finished: Whether any episode has ended without a crash.
    """

    def __init__(self, num_envs: int, penalty: float | None = None) -> None:
        self.penalty = penalty
        self.has_finished = False
        self._num_envs = num_envs
        # Whether each of the recent episodes crashed, the newest first.
        self._crashed: deque[bool] = deque(maxlen=_RECENT_EPISODES + 2 * num_envs)
        self._count = 0
        self._longest_length = 0  # The length of the longest episode, finished or not.
        # The length of the shortest episode that has crashed.
        self._shortest_crashed_length = math.inf
        self._logged_places: set[tuple[str, ...]] = set()
        self._logged_at = -math.inf

    def penalises(self, crash: Crash) -> bool:
        """Returns whether the agent gets a negative terminal reward for ``crash``.

        It does if a crash penalty is set, and the crash happened in a step of a known environment.
        """
        return self.penalty is not None and crash.in_step and crash.environment is not None

    def episodes_finished(self, count: int) -> None:
        """Records that ``count`` more episodes have ended without a crash."""
        with _lock:
            self._crashed.extendleft([False] * count)
            self.has_finished = True

    def episode_reached(self, length: int) -> None:
        """Updates the longest episode length seen so far with a running episode's ``length``.

        The monitor uses it to detect that all episodes crash in the same step.
        """
        with _lock:
            self._longest_length = max(self._longest_length, length)

    def crashed(self, crash: Crash, length: int) -> None:
        """Logs and counts a crash that happened after ``length`` steps of an episode.

        Raises:
            EnvironmentFailed: The crashes are so frequent that the run must end.
        """
        with _lock:
            self._log(crash)
            self._crashed.appendleft(not self.penalises(crash))
            self._shortest_crashed_length = min(self._shortest_crashed_length, length)
            stuck = not self.has_finished and self._longest_length <= self._shortest_crashed_length
            tolerated = _TOLERATED
            if self.penalises(crash) and not crash.is_typo:
                tolerated = _TOLERATED_WITH_PENALTY
            if stuck and len(self._crashed) > self._num_envs + tolerated:
                problem = f"All {len(self._crashed)} episodes so far have crashed in this step"
                raise EnvironmentFailed(
                    f"{crash.text}. {problem}{self._advice(crash)}"
                ) from crash.cause()
            if self._most_episodes_crash():
                raise EnvironmentFailed(
                    f"{crash.text}. Most episodes crash{self._advice(crash)}"
                ) from crash.cause()

    def replacement_failed(self, crash: Crash, attempts: int) -> None:
        """Logs a failure to create or reset a simulator, or gives up after too many of them.

        Raises:
            EnvironmentFailed: ``attempts``, the number of failures in a row, has reached the limit.
        """
        if attempts >= REPLACEMENTS_MAX:
            raise EnvironmentFailed(
                f"{crash.text}. {attempts} replacements in a row have failed before "
                "their first step"
            ) from crash.cause()
        with _lock:
            self._log(crash)

    def _most_episodes_crash(self) -> bool:
        """Returns whether significantly more than half of the recent episodes have crashed.

        It applies a sign test to the last N episodes, for every N. Episodes that crash end sooner
        than others, so every running episode counts as a good one.
        """
        lead = np.cumsum(np.where(self._crashed, 1, -1)) - self._num_envs - _TOLERATED
        episodes = np.arange(1, len(lead) + 1)
        return bool((lead > _DEVIATIONS * np.sqrt(episodes)).any())

    def _advice(self, crash: Crash) -> str:
        """Returns a sentence for the error message that suggests settings against such crashes.

        It names ``crash_penalty`` and ``max_episode_steps``. The result is empty if a crash penalty
        is already set, or if ``crash`` did not happen in a step.
        """
        if self.penalty is not None or not crash.in_step:
            return ""
        return (
            ". If actions cause this, set environment.crash_penalty; "
            "if episodes never end, environment.max_episode_steps"
        )

    def _log(self, crash: Crash) -> None:
        """Counts a crash, and logs a warning. After the first crashes, repeats are rate-limited.

        A traceback is shown only the first time. Tracebacks are compared by their files and lines,
        because messages often contain numbers.
        """
        self._count += 1
        places = tuple(line for line in crash.traceback.splitlines() if line.startswith('  File "'))
        line = f"{crash.text}. Replacing it (crash {self._count:,})"
        if places and places not in self._logged_places:
            self._logged_places.add(places)
            _log.warning("%s\n%s", line, crash.traceback)
        elif self._count <= _ALWAYS_LOGGED or time.monotonic() - self._logged_at > _LOG_INTERVAL_S:
            self._logged_at = time.monotonic()
            _log.warning("%s", line)
