"""Warns once per run if it doesn't learn: all episodes have the same return, or the policy is still almost uniform."""

import logging
import math
from collections.abc import Mapping

import numpy as np

from zpala.experience.progress_counters import ProgressCounters
from zpala.rl.action_spaces import Box
from zpala.rl.rollout import Rollout

# A run is judged once, after these env_steps, but not before a quarter of its budget, and at the latest after half.
# Healthy runs of Pong are flat for 200,000 env_steps with the preset pala, and for 3 of paac's 80 million.
JUDGED_ENV_STEPS = 500_000
TRIAL_BUDGET = 100_000  # A run with a smaller budget is often only a trial, so it is not judged.
ENTROPY_WINDOW = 0.2  # The entropy is averaged over this last share of the env_steps before the judgement.
# Good policies keep much of their entropy if many actions are equally good, so a lower share would name healthy runs.
UNIFORM_SHARE = 0.95

REWARD_ADVICE = "Check the reward, reward steps towards the goal, or start some episodes nearer to it"
ENTROPY_ADVICE = (
    "make the rewards larger and more frequent, or raise the budget. Unless the preset pala trains on Atari, first "
    "lower algorithm.entropy_coefficient"
)

_log = logging.getLogger(__name__)


class LearningCheck:
    """Follows a run's returns and entropy, and judges them once.

    Returns are compared instead of rewards, because a constant reward can be learned from if it ends with the episode.
    """

    def __init__(self, progress: ProgressCounters) -> None:
        self.returns_differ = False  # It is part of the training state, because a solved task has equal returns, too.
        self._progress = progress
        self._first_return: float | None = None
        self._entropy = 0.0  # the sum over the updates in the window
        self._uniform_entropy = 0.0  # the same sum for a uniform policy
        self._is_pending = False  # A process that starts after the judgement doesn't repeat it.
        self._has_judged = False  # An older model of a peer can set the run's env_steps back.

    @property
    def _judged_at(self) -> int:
        budget = self._progress.expected_env_steps
        return max(budget // 4, min(JUDGED_ENV_STEPS, budget // 2))

    def see_return(self, value: float) -> None:
        """Records the return of an episode, or the mean return of the last episodes of all nodes."""
        if self._first_return is None:
            self._first_return = value
        if not math.isclose(value, self._first_return, rel_tol=1e-6):
            self.returns_differ = True

    def see_update(self, rollout: Rollout, statistics: Mapping[str, float]) -> None:
        # The window ends with the judgement itself, because a fast peer's env_steps may skip all before it.
        is_late = self._progress.cluster_env_steps >= (1 - ENTROPY_WINDOW) * self._judged_at
        is_in_window = is_late and not self._has_judged
        if is_in_window and "entropy" in statistics and (uniform := uniform_entropy(rollout)):
            self._entropy += statistics["entropy"]
            self._uniform_entropy += uniform

    def warn_if_due(self, *, is_lowest_rank: bool) -> None:
        """Judges the run when it passes the env_steps for that. Only the node with the lowest rank warns."""
        env_steps = self._progress.cluster_env_steps
        if env_steps < self._judged_at:
            self._is_pending = True
        elif self._is_pending and not self._has_judged:
            self._has_judged = True
            if is_lowest_rank and self._progress.expected_env_steps >= TRIAL_BUDGET:
                self._judge(env_steps)

    def _judge(self, env_steps: int) -> None:
        if self._first_return is not None and not self.returns_differ:
            _log.warning(
                "after %s env_steps, every episode has had the return %g. Unless that is the best return, the agent "
                "has found no reward to learn from. %s",
                f"{env_steps:,}",
                self._first_return,
                REWARD_ADVICE,
            )
        elif self._entropy > UNIFORM_SHARE * self._uniform_entropy:
            _log.warning(
                "after %s env_steps, the agent still acts almost at random: its entropy is %.0f %% of the maximum. "
                "If the return is too low, %s",
                f"{env_steps:,}",
                100 * self._entropy / self._uniform_entropy,
                ENTROPY_ADVICE,
            )


def uniform_entropy(rollout: Rollout) -> float:
    """Returns the mean entropy of a uniform choice among the valid steps' legal actions, or 0 for continuous ones."""
    spec = rollout.spec
    if isinstance(spec.actions, Box) or not rollout.valid_steps():
        return 0.0
    sizes = spec.actions.sizes
    if spec.masked is None:
        return sum(map(math.log, sizes))
    arrays = rollout.arrays()
    start = spec.masked.mask.offset
    is_legal = arrays["observations"][:-1, :, start : start + sum(sizes)][arrays["valid"]] != 0
    counts = np.add.reduceat(is_legal, np.cumsum((0, *sizes[:-1])), axis=1, dtype=np.int64)
    return float(np.log(counts.clip(min=1)).sum(axis=1).mean())
