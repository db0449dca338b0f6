"""The state machine of each simulator, and the rule for time. It has no I/O and no clock.

            started           send
  STARTING --------> IDLE <---------> STEPPING
    ^   |             |     stepped       |
    |   +-------------+-------------------+  failed: an exception, a NaN, a dead worker,
    |                 v                      or a call beyond ``Limits.limit_s``
    +------------- WAITING
     after a pause that grows with the failures since the simulator's last step

A simulator is never given up while any other works. ``Pool`` drives this machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from zpala.simulators.settings import EnvironmentConfig
from zpala.system.child_process import START_LIMIT_S

PATIENCE = 4.0  # A call may take this multiple of the longest one so far.
FIRST_PAUSE_S = 0.25
LONGEST_PAUSE_S = 10.0  # An outage costs at most this time more than it lasts.


class State(Enum):
    """The state of one simulator."""

    STARTING = "starting"
    IDLE = "idle"
    STEPPING = "stepping"
    WAITING = "waiting for another attempt"


class Call(Enum):
    """The kinds of calls whose time is limited. A value completes "waiting for environment 3"."""

    SPAWN = "to get its worker process"
    CREATE = "to be created"
    FIRST_RESET = "to make its first reset"
    STEP = "to finish a step"
    RESET = "to reset"
    INSPECT = "to answer"
    CLOSE = "to close"


class Limits:
    """Gives each call its timeout, from ``environment.timeout_s`` and from earlier calls."""

    def __init__(self, settings: EnvironmentConfig) -> None:
        self._settings = settings
        self.longest_step_s = 0.0
        self.longest_s = 0.0

    def returned(self, call: Call, seconds: float) -> None:
        """Records the duration of a call. Any thread may do this."""
        if seconds > self.longest_step_s and call is Call.STEP:
            self.longest_step_s = seconds
        if seconds > self.longest_s and call is not Call.SPAWN:
            self.longest_s = seconds

    def limit_s(self, call: Call) -> float:
        """Returns the seconds after which a call counts as hanging."""
        settings = self._settings
        match call:
            case Call.SPAWN:
                return START_LIMIT_S
            case Call.STEP:
                return max(settings.timeout_s, PATIENCE * self.longest_step_s)
            case Call.CLOSE:
                return settings.timeout_s
            case Call.RESET:  # Many simulators start anew for every episode.
                return max(settings.timeout_s, PATIENCE * self.longest_s)
            case _:
                return max(settings.start_limit_s, PATIENCE * self.longest_s)


@dataclass(slots=True)
class Life:
    """The state of one simulator, across the instances that replace each other.

    Attributes:
        attempts: The number of instances that have been asked to start.
        failures: The number of failures since the last step that counted.
        failing_since: The time of the first of these failures.
        retry_at: The time at which a waiting simulator is due.
    """

    state: State = State.WAITING
    attempts: int = 0
    failures: int = 0
    failing_since: float = 0.0
    retry_at: float = -math.inf

    @property
    def is_up(self) -> bool:
        """Whether the simulator is in an episode."""
        return self.state is State.IDLE or self.state is State.STEPPING

    def is_due(self, now: float) -> bool:
        """Returns whether the simulator has waited long enough for its next attempt."""
        return self.state is State.WAITING and now >= self.retry_at

    def start(self) -> None:
        """WAITING becomes STARTING."""
        self.state = State.STARTING
        self.attempts += 1

    def started(self) -> None:
        """STARTING becomes IDLE. The failures stay, because the first step may fail again."""
        self.state = State.IDLE

    def send(self) -> None:
        """IDLE becomes STEPPING."""
        self.state = State.STEPPING

    def stepped(self) -> None:
        """STEPPING becomes IDLE."""
        self.state = State.IDLE
        self.failures = 0

    def failed(self, now: float) -> None:
        """Any state becomes WAITING. The first attempt follows at once; later pauses double."""
        self.state = State.WAITING
        self.failures += 1
        if self.failures == 1:
            self.failing_since = self.retry_at = now
        else:
            doublings = min(self.failures - 2, 16)
            self.retry_at = now + min(FIRST_PAUSE_S * 2**doublings, LONGEST_PAUSE_S)

    def lost(self, now: float) -> None:
        """Any state becomes WAITING without a pause: another simulator has ended their process."""
        if self.state is not State.WAITING:
            self.state = State.WAITING
            self.retry_at = now


def outage_s(lives: Iterable[Life], now: float) -> float:
    """Returns the seconds for which all simulators have been failing, or 0 if any is not."""
    return now - max(life.failing_since if life.failures else now for life in lives)
