"""Adaptive timeouts for calls of environment instances, and the backoff between retries. No I/O or clock."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from zpala.environments.settings import EnvironmentConfig
from zpala.system.child_process import START_LIMIT_S

PATIENCE = 4.0  # A call may take this multiple of the longest one so far.
FIRST_PAUSE_S = 0.25
LONGEST_PAUSE_S = 10.0  # This cap on the backoff bounds the recovery delay after an outage.


class EnvCallKind(Enum):
    """The kinds of environment calls that have a timeout. Each value completes "waiting for environment 3 ..."."""

    SPAWN = "to get its worker process"
    CREATE = "to be created"
    FIRST_RESET = "to finish the first reset"
    STEP = "to finish a step"
    RESET = "to reset"
    CONTROL = "to get an action from the controller"
    INSPECT = "to answer"
    CLOSE = "to close"


class EnvCallTimeouts:
    """Computes each environment call's timeout from ``environment.timeout_s`` and the longest call so far."""

    def __init__(self, settings: EnvironmentConfig) -> None:
        self._settings = settings
        self.longest_step_s = 0.0
        self.longest_s = 0.0

    def returned(self, call: EnvCallKind, seconds: float) -> None:
        """Records a finished environment call's duration, which may extend the timeouts. Any thread may call it."""
        if seconds > self.longest_step_s and call is EnvCallKind.STEP:
            self.longest_step_s = seconds
        if seconds > self.longest_s and call is not EnvCallKind.SPAWN:
            self.longest_s = seconds

    def limit_s(self, call: EnvCallKind) -> float:
        """Returns the current timeout in seconds for this kind of environment call."""
        settings = self._settings
        match call:
            case EnvCallKind.SPAWN:
                return START_LIMIT_S
            case EnvCallKind.STEP:
                return max(settings.timeout_s, PATIENCE * self.longest_step_s)
            case EnvCallKind.CLOSE | EnvCallKind.CONTROL:
                return settings.timeout_s
            case EnvCallKind.RESET:  # Many environments restart their solver for every episode.
                return max(settings.timeout_s, PATIENCE * self.longest_s)
            case _:
                return max(settings.start_limit_s, PATIENCE * self.longest_s)


@dataclass(slots=True)
class RestartBackoff:
    """The failure count and restart backoff of one environment instance, which carry over to its replacements."""

    is_up: bool = False  # whether it is in an episode
    attempts: int = 0
    failures: int = 0  # failures since the last successful step; a successful start doesn't reset the count
    failing_since: float = 0.0
    retry_at: float = -math.inf

    def is_due(self, now: float) -> bool:
        return not self.is_up and now >= self.retry_at

    def failed(self, now: float) -> None:
        """Records a failure. The first retry is immediate; later retries back off exponentially."""
        self.failures += 1
        if self.failures == 1:
            self.failing_since = self.retry_at = now
        else:
            doublings = min(self.failures - 2, 16)
            self.retry_at = now + min(FIRST_PAUSE_S * 2**doublings, LONGEST_PAUSE_S)


def outage_s(retry_states: Iterable[RestartBackoff], now: float) -> float:
    """Returns the seconds for which all environment instances have been failing, or 0 if any is not."""
    return now - max(retry_state.failing_since if retry_state.failures else now for retry_state in retry_states)
