"""Logs the crashes of environment instances, and decides whether they end the command.

An instance that has worked is always retried. A command ends only if

* no environment instance has worked for ``outage_limit_s``,
* none has ever worked, and each has failed twice, or
* no episode has ever finished, because all crash in the same step.
"""

import logging
import math
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NoReturn

from zpala.environments.settings import EnvironmentConfig
from zpala.environments.step_validation import NonFiniteError
from zpala.environments.stepping.timeouts import EnvCallKind, RestartBackoff, outage_s
from zpala.errors import ConfigError, EnvironmentFailed, UnsupportedEnvironment
from zpala.system.user_code.imports import describe, install_advice
from zpala.system.wait_notices import NOTICE_INTERVAL_S

# The rule "all episodes crash in the same step" tolerates one crash per environment, plus this many.
_TOLERATED = 5
# With a crash penalty, random exploration needs time to find a safe action.
_TOLERATED_WITH_PENALTY = 200
# These exceptions suggest a mistake in the code, which neither waiting nor another action avoids.
_TYPO_ERRORS = (NameError, AttributeError, TypeError, ImportError)
_ALWAYS_LOGGED = 20  # Later crashes are logged at most once in ``NOTICE_INTERVAL_S``.
_ARGS_ADVICE = "If it needs other arguments, set them with --env-arg, or write a function that creates it"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Crash:
    """One environment instance's failure: an exception, a NaN, a timeout or a dead worker.

    It stores the exception as strings, because the worker's parent may be unable to import the exception's class.
    """

    simulator: int  # its index within its actor
    call: EnvCallKind
    problem: str
    traceback: str = ""
    culprits: Sequence[int] = (0,)  # the instance's environments whose actions may be the cause
    is_typo: bool = False
    is_unsupported: bool = False  # zpala has rejected the instance, so a retry wouldn't help.
    ended_worker: bool = False  # The process is gone, with all its environment instances.
    is_timeout: bool = False  # The pool has killed the worker, because the call took too long.
    advice: str = ""  # the remedy if the environment instance can't be created

    @classmethod
    def of(cls, error: BaseException, simulator: int, call: EnvCallKind, is_vector: bool) -> Crash:
        """Builds a ``Crash`` from the exception of an environment call.

        For a vector environment, ``culprits`` (the sub-environments at fault) is known only for a ``NonFiniteError``.
        """
        if isinstance(error, NonFiniteError):
            problem = f"{error}, which is not a finite number"
            return cls(simulator, call, problem, culprits=error.culprits)
        return cls(
            simulator,
            call,
            problem=describe(error),
            traceback="".join(traceback.format_exception(error)).rstrip(),
            culprits=() if is_vector else (0,),
            is_typo=isinstance(error, _TYPO_ERRORS),
            # An error with a cause comes from the user's code, such as a wrapper's constructor.
            is_unsupported=isinstance(error, ConfigError) and error.__cause__ is None,
            advice="" if isinstance(error, ConfigError) else install_advice(error) or _ARGS_ADVICE,
        )

    @property
    def cause(self) -> SimulatorTraceback | None:
        return SimulatorTraceback(f"\n{self.traceback}") if self.traceback else None


def controller_error(settings: EnvironmentConfig, problem: str, where: str) -> ConfigError:
    return ConfigError(f"controller {settings.controller_label}: {problem.removesuffix('.')}. That was in {where}.")


class SimulatorTraceback(Exception):
    """Carries an environment instance's traceback as a string, because it may come from another process."""


class CrashMonitor:
    """Logs the crashes of one environment pool, and decides whether to retry or to end the zpala command.

    With ``strict``, the first crash ends the command. A failed start is still retried if ``has_worked`` reports
    that an environment instance of this run has stepped, on another node or before a resume.
    """

    def __init__(
        self, settings: EnvironmentConfig, num_envs: int, strict: bool, has_worked: Callable[[], bool]
    ) -> None:
        self.has_started = False  # whether an instance has started, in this pool or in the preflight check
        self.has_stepped = False
        self.has_finished = False  # whether an episode has ended without a crash
        self._settings = settings
        self._num_envs = num_envs
        self._strict = strict
        self._has_worked = has_worked
        self._count = 0
        self._crashed_episodes = 0
        self._shortest_crashed = math.inf
        self._logged_places: set[tuple[str, ...]] = set()
        self._logged_at = -math.inf

    def episode_crashed(self, length: int) -> None:
        self._crashed_episodes += 1
        self._shortest_crashed = min(self._shortest_crashed, length)

    def judge(self, crash: Crash, where: str, retry_states: Sequence[RestartBackoff], longest: int, now: float) -> None:
        """Logs an environment's crash, or raises the error that ends the zpala command if it shouldn't be retried.

        ``where`` is the message's prefix, which names the environment. ``longest`` is the length of the longest
        episode so far, finished or not.
        """
        if crash.call is EnvCallKind.CONTROL:
            if crash.is_timeout or not crash.ended_worker:  # A retry wouldn't help.
                raise controller_error(self._settings, crash.problem, where) from crash.cause
            # The controller may not be at fault: the OOM killer, for example, can kill a worker at any time.
            where += f", in the controller {self._settings.controller_label}"
        is_start = crash.call not in (EnvCallKind.STEP, EnvCallKind.RESET, EnvCallKind.CONTROL, EnvCallKind.INSPECT)
        if crash.is_unsupported:
            raise UnsupportedEnvironment(f"{where}: {crash.problem}")
        if crash.call is EnvCallKind.INSPECT or (self._strict and not is_start):
            self._fail(crash, where)
        is_proven = not self._strict and (self.has_stepped or (is_start and self.has_started))
        # Environment instances that start together may compete for a port, so each gets a second attempt.
        have_all_failed = self._strict or all(retry_state.failures >= 2 for retry_state in retry_states)
        if have_all_failed and not is_proven and (crash.is_typo or not self._has_worked()):
            self._fail(crash, where)
        if (failing_s := outage_s(retry_states, now)) > self._settings.outage_limit_s:
            reason = f". No simulator has worked for {failing_s:,.0f} s. To wait longer, increase environment.timeout_s"
            self._fail(crash, where, reason)
        if not is_start and self._is_stuck(crash, longest):
            reason = f". All {self._crashed_episodes} episodes so far have crashed in this step"
            if self._settings.crash_penalty is None:
                reason += (
                    ". If actions cause this, set environment.crash_penalty; if episodes never "
                    "end, environment.max_episode_steps"
                )
            self._fail(crash, where, reason)
        self._log(crash, where, now)

    def _is_stuck(self, crash: Crash, longest: int) -> bool:
        tolerated = _TOLERATED
        if self._settings.crash_penalty is not None and not crash.is_typo:
            tolerated = _TOLERATED_WITH_PENALTY
        return (
            not self.has_finished
            and longest <= self._shortest_crashed
            and self._crashed_episodes > self._num_envs + tolerated
        )

    def _fail(self, crash: Crash, where: str, reason: str = "") -> NoReturn:
        """Raises the crash as EnvironmentFailed, or as ConfigError if the instance can't be created at all."""
        if crash.call is not EnvCallKind.CREATE or reason:
            raise EnvironmentFailed(f"{where}: {crash.problem}{reason}") from crash.cause
        args = self._settings.args
        given = ", ".join(f"{name}={value!r}" for name, value in args.items()) or "no arguments"
        raise ConfigError(
            f"environment.id: {self._settings.id!r} can't be created with {given}: "
            f"{crash.problem}{f'. {crash.advice}' if crash.advice else ''}."
        ) from crash.cause

    def _log(self, crash: Crash, where: str, now: float) -> None:
        """Logs a warning, with each traceback only once.

        Tracebacks are compared by their files and lines, because messages often contain numbers.
        """
        self._count += 1
        places = tuple(line for line in crash.traceback.splitlines() if line.startswith('  File "'))
        line = f"{where}: {crash.problem}. Replacing it (crash {self._count:,})"
        if places and places not in self._logged_places:
            self._logged_places.add(places)
            _log.warning("%s\n%s", line, crash.traceback)
        elif self._count <= _ALWAYS_LOGGED or now - self._logged_at > NOTICE_INTERVAL_S:
            self._logged_at = now
            _log.warning("%s", line)
