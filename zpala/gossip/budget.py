"""The budget of a run, in env_steps or in time, and the share of it that the run has used."""

import math
from typing import NamedTuple

from zpala.gossip.messages import NO_TIME, RunTime


class Budget(NamedTuple):
    """The limits of a run. None means no limit. With both, the one that is further along decides."""

    env_steps: int | None = None
    time_s: float | None = None

    def fraction(self, env_steps: int, time: RunTime = NO_TIME) -> float:
        """Returns the run's progress from 0 to 1, which all schedules follow. The run ends at 1.

        Starting shortens the time for training, but is no progress. Otherwise a short run would skip its exploration.
        """
        fractions = [0.0]
        if self.env_steps is not None:
            fractions.append(env_steps / self.env_steps)
        if self.time_s is not None:
            available_s = self.time_s - time.starting_s
            fractions.append(time.training_s / available_s if available_s > 0 else 1.0)
        return min(max(fractions), 1.0)

    def time_left_s(self, time: RunTime) -> float:
        """Returns the rest of the budget in time, or inf without one."""
        if self.time_s is None:
            return math.inf
        return max(0.0, self.time_s - time.starting_s - time.training_s)

    def expected_s(self, env_steps: int, time: RunTime, rate: float) -> float:
        """Estimates the seconds until the run ends, if it makes ``rate`` env_steps per second. It may be inf."""
        left_s = self.time_left_s(time)
        if self.env_steps is None:
            return left_s
        if env_steps >= self.env_steps:
            return 0.0
        return min(left_s, (self.env_steps - env_steps) / rate) if rate > 0 else left_s
