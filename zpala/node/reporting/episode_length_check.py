"""Compares the length of episodes with each environment instance's share of the run's budget.

The budget is divided among all instances. With too many instances, few episodes end, and the agent never sees the later
parts of an episode. The episodes that do end have lasted for much of the run, so their returns are stale.
"""

import logging

from zpala.experience.progress_counters import ProgressCounters

EPISODES_MIN = 2  # An environment instance should finish at least this many episodes.
# Episodes may end long before their time limit, so the limit is trusted only if none has ended in this time.
FIRST_EPISODE_S = 10.0

_log = logging.getLogger(__name__)


class EpisodeLengthCheck:
    """Warns if each environment instance's share of the run's env_steps allows too few episodes.

    ``time_limit`` is the maximum episode length.
    """

    def __init__(self, progress: ProgressCounters, time_limit: int | None) -> None:
        self._progress = progress
        self._time_limit = time_limit
        self._simulators = 1  # the largest number of environment instances that the run has had at once
        self._agents = 1.0
        self._steps = 0.0
        self._has_warned = False

    def see(self, simulators: int, agents: float, steps: float) -> None:
        """Records the number of environment instances (``simulators``) of all nodes.

        ``steps`` and ``agents`` are the mean numbers of steps and of active agents per instance of this node.
        """
        self._simulators = max(self._simulators, simulators)
        self._agents = agents
        self._steps = steps

    def span(self, length: float, env_steps: int) -> float:
        """Returns the fraction of the run's ``env_steps`` that all nodes make during an episode of ``length`` steps."""
        return min(1.0, length * self._simulators * self._agents / max(1, env_steps))

    def check(self, elapsed_s: float) -> None:
        """Warns once if the budget leaves too few episodes per environment. Call it only until an episode ends."""
        total_steps = int(self._progress.expected_env_steps / self._agents)
        allowed = total_steps // self._simulators
        limit = self._time_limit
        is_limit_too_long = limit is not None and allowed < EPISODES_MIN * limit
        is_overdue = self._steps > 0 and EPISODES_MIN * self._steps >= allowed
        if self._has_warned or not (is_overdue or (is_limit_too_long and elapsed_s >= FIRST_EPISODE_S)):
            return
        self._has_warned = True
        length = f"No episode has ended within {self._steps:,.0f} steps"
        fitting = total_steps // (EPISODES_MIN * (limit or max(1, allowed)))
        if limit is not None:
            length = f"An episode has up to {limit:,} steps"
        is_timed = self._progress.expected_env_steps != self._progress.budget.env_steps
        advice = "Increase run.time" if is_timed else "Increase run.total_env_steps"
        if fitting and not is_timed:  # In a given time, fewer instances may make fewer steps.
            advice += f", or reduce environment.num_envs so that all nodes together have at most {fitting:,}"
        text = "each of %d simulator(s) gets only %s steps of the budget, and may finish hardly any episode. %s. %s"
        _log.warning(text, self._simulators, f"{allowed:,}", length, advice)
