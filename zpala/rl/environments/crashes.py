"""Tells a simulator that fails now and then from a mistake in the user's code, and logs the crashes of a node.

A crash is an exception of a simulator, a value that is not finite, a timeout, or the end of a worker's process. Crashes end the run if

* ``REPLACEMENTS_MAX`` replacements of one instance in a row fail before their first step,
* all episodes so far have crashed in the same step, and no instance has got further, or
* clearly more than half of the recent episodes crash. A crash that the policy is penalised for doesn't count here.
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
_TOLERATED = 5  # crashes, beyond one for each environment, that both rules about episodes ignore
_TOLERATED_WITH_PENALTY = 200  # with a penalty, the policy must first find a safe action by chance
# no safe action is to be expected after these
_TYPOS = (NameError, AttributeError, TypeError, ImportError)
_RECENT_EPISODES = 1000
_DEVIATIONS = 3.0  # by which crashes must outnumber other episodes
_FIRST_LINES = 20  # crashes that are all logged
_LINE_INTERVAL_S = 30.0  # between the log lines of later crashes

_log = logging.getLogger(__name__)
_lock = ForkSafeLock()


@dataclass(frozen=True, slots=True)
class Crash:
    """The failure of one simulator. It has only text, so a worker can send it to a node that can't import the exception's class.

    Attributes:
        environment: The index in [0, n) of the environment that failed; None if it is unknown, as in a vector environment.
        text: One line with the instance, its step and the problem.
        traceback: The formatted exception; empty if there was none.
        in_step: Whether a step failed. Only then can an action be the cause.
        fatal: Whether the other environments of the same process or vector environment are lost, too.
        is_typo: Whether the type of the exception suggests a mistake in the code rather than a failure of the simulation.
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
        """Describes the exception ``error``. ``where`` begins the text."""
        text = f"{where} {type(error).__name__}: {error}{raised_at(error)}"
        return cls(
            environment,
            text,
            "".join(traceback.format_exception(error)).rstrip(),
            in_step,
            fatal,
            isinstance(error, _TYPOS),
        )

    def cause(self) -> SimulatorTraceback | None:
        """Returns the ``__cause__`` for an error about this crash."""
        return SimulatorTraceback(f"\n{self.traceback}") if self.traceback else None


class SimulatorTraceback(Exception):
    """Carries the traceback of a simulator as text, because the exception may have been raised in another process."""


class CrashMonitor:
    """The crashes of all environments of one node or evaluation. Any thread may use it. See the top of this file for the rules.

    Args:
        num_envs: The number of these environments.
        penalty: With a penalty, a crash in a step is a terminal step with the reward ``-penalty``.

    Attributes:
        has_finished: Whether any episode has ended without a crash.
    """

    def __init__(self, num_envs: int, penalty: float | None = None) -> None:
        self.penalty = penalty
        self.has_finished = False
        self._num_envs = num_envs
        # of the recent episodes, the newest first
        self._crashed: deque[bool] = deque(maxlen=_RECENT_EPISODES + 2 * num_envs)
        self._count = 0
        self._longest = 0  # steps of the longest episode, finished or not
        self._shortest_crashed = math.inf  # steps of the shortest episode that has crashed
        self._logged_places: set[tuple[str, ...]] = set()
        self._logged_at = -math.inf

    def penalises(self, crash: Crash) -> bool:
        """Whether ``crash`` becomes a terminal step with the penalty."""
        return self.penalty is not None and crash.in_step and crash.environment is not None

    def episodes_finished(self, count: int) -> None:
        """Counts episodes that have ended without a crash."""
        with _lock:
            self._crashed.extendleft([False] * count)
            self.has_finished = True

    def episode_reached(self, length: int) -> None:
        """Notes that a running episode has ``length`` steps. This matters only until ``has_finished``."""
        with _lock:
            self._longest = max(self._longest, length)

    def crashed(self, crash: Crash, length: int) -> None:
        """Logs and counts a crash after ``length`` steps of an episode. Raises EnvironmentFailed if the run must end."""
        with _lock:
            self._log(crash)
            self._crashed.appendleft(not self.penalises(crash))
            self._shortest_crashed = min(self._shortest_crashed, length)
            stuck = not self.has_finished and self._longest <= self._shortest_crashed
            tolerated = (
                _TOLERATED_WITH_PENALTY
                if self.penalises(crash) and not crash.is_typo
                else _TOLERATED
            )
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
        """Logs that a new instance could not be created or reset. Raises EnvironmentFailed after too many ``attempts`` in a row."""
        if attempts >= REPLACEMENTS_MAX:
            raise EnvironmentFailed(
                f"{crash.text}. {attempts} replacements in a row have failed before their first step"
            ) from crash.cause()
        with _lock:
            self._log(crash)

    def _most_episodes_crash(self) -> bool:
        """A sign test of the last N episodes, for every N. Crashed episodes end first, so the running ones count as good ones."""
        lead = np.cumsum(np.where(self._crashed, 1, -1)) - self._num_envs - _TOLERATED
        episodes = np.arange(1, len(lead) + 1)
        return bool((lead > _DEVIATIONS * np.sqrt(episodes)).any())

    def _advice(self, crash: Crash) -> str:
        if self.penalty is not None or not crash.in_step:
            return ""
        return ". If actions cause this, set environment.crash_penalty; if episodes never end, environment.max_episode_steps"

    def _log(self, crash: Crash) -> None:
        """Logs each traceback once. Messages often contain numbers, so only the places in the code are compared."""
        self._count += 1
        places = tuple(line for line in crash.traceback.splitlines() if line.startswith('  File "'))
        line = f"{crash.text}. Replacing it (crash {self._count:,})"
        if places and places not in self._logged_places:
            self._logged_places.add(places)
            _log.warning("%s\n%s", line, crash.traceback)
        elif self._count <= _FIRST_LINES or time.monotonic() - self._logged_at > _LINE_INTERVAL_S:
            self._logged_at = time.monotonic()
            _log.warning("%s", line)
