"""Warns of large rewards, and of a reward or a loss that is far larger than usual, because they can ruin a critic."""

import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.rl.algorithms.sac import SAC
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.rollout import Rollout

# The usual size is this quantile of the absolute values of a process's first rewards or losses. Zeros are left out,
# because a sparse reward is not an outlier.
USUAL_SHARE = 0.9
FIRST_REWARDS = 300
FIRST_LOSSES = 5
REWARD_FACTOR = 1e4
LOSS_FACTOR = 1e6  # Losses are squared errors, and grow with the returns. So the usual loss counts as at least 1.
# Rewards are large if their root mean square exceeds this. That of Pendulum and LunarLander stays below it.
LARGE_REWARD = 20.0
LARGE_REWARD_STEPS = 1_000  # The root mean square is judged after this number of steps.

_log = logging.getLogger(__name__)


class _Sizes:
    """Tracks the usual absolute value of a series of numbers, and the number that is furthest from 0."""

    def __init__(self, count: int) -> None:
        self.usual = np.inf
        self.extreme = 0.0
        self.extreme_at = 0  # the run's env_steps when the extreme came
        self._count = count
        self._first: list[float] = []

    def add(self, numbers: NDArray[Any], env_steps: int) -> None:
        sizes = np.abs(numbers)
        if sizes.max(initial=0.0) > abs(self.extreme):
            self.extreme = float(numbers[sizes.argmax()])
            self.extreme_at = env_steps
        if len(self._first) < self._count:
            self._first += sizes[sizes > 0.0].tolist()
            if len(self._first) >= self._count:
                self.usual = float(np.quantile(self._first, USUAL_SHARE, method="lower"))


class RewardLossOutlierCheck:
    """Warns once of an extreme reward, unless the algorithm ``clips_rewards``, and once of an exploding loss."""

    def __init__(self, *, clips_rewards: bool) -> None:
        self._rewards = _Sizes(FIRST_REWARDS)
        self._losses: dict[str, _Sizes] = defaultdict(lambda: _Sizes(FIRST_LOSSES))
        self._is_done_with_rewards = clips_rewards
        self._warned_of_loss = False

    def check(self, rollout: Rollout, statistics: Mapping[str, float], env_steps: int) -> None:
        """Warns of outliers in the rewards and losses of one learning update, citing the run's total ``env_steps``."""
        arrays = rollout.arrays()
        rewards = self._rewards
        # NormalizeReward would hide an extreme reward, and make all later ones tiny.
        rewards.add(arrays["raw_rewards"][arrays["valid"]], env_steps)
        if abs(rewards.extreme) > REWARD_FACTOR * rewards.usual and not self._is_done_with_rewards:
            self._is_done_with_rewards = True
            _log.warning(
                "a reward of %.3g, in the update at %s env_steps, dwarfs the usual ones, which are at most %.3g in "
                "size. Learning may then ignore those. Limit it, unless a wrapper does so already",
                rewards.extreme,
                f"{rewards.extreme_at:,}",
                rewards.usual,
            )
        for name, value in statistics.items():
            if name.endswith("loss") and not self._warned_of_loss:
                self._check_loss(name, value, env_steps)

    def _check_loss(self, name: str, value: float, env_steps: int) -> None:
        losses = self._losses[name]
        if losses.usual == np.inf:
            losses.add(np.array([value]), env_steps)
        elif abs(value) > LOSS_FACTOR * max(1.0, losses.usual):
            self._warned_of_loss = True
            text = "losses/%s has exploded from %.3g to %.3g at %s env_steps. Look for extreme rewards, or reduce --lr"
            _log.warning(text, name, losses.usual, value, f"{env_steps:,}")


class RewardSizeCheck:
    """Warns once if the rewards from which ``algorithm`` learns are large, unless it clips or scales them."""

    def __init__(self, algorithm: Algorithm) -> None:
        settings = algorithm.settings
        self._can_scale = hasattr(settings, "scale_rewards")
        is_correcting_sac = isinstance(algorithm, SAC) and algorithm.network.inputs.controller is not None
        self._is_done = settings.clip_rewards or getattr(settings, "scale_rewards", False) or is_correcting_sac
        self._is_first = True
        self._squares = 0.0
        self._count = 0

    def check(self, rollout: Rollout) -> None:
        if self._is_done or self._is_first:  # The first rewards of a new NormalizeReward are up to 100.
            self._is_first = False
            return
        arrays = rollout.arrays()
        rewards = arrays["rewards"][arrays["valid"]].astype(np.float64)
        self._squares += float(rewards @ rewards)
        self._count += len(rewards)
        if self._count >= LARGE_REWARD_STEPS and self._squares > self._count * LARGE_REWARD**2:
            self._is_done = True
            _log.warning(
                "the rewards have a root mean square of %.3g, and networks learn best from numbers around 1. "
                "If the return doesn't rise, add %s",
                (self._squares / self._count) ** 0.5,
                "--set algorithm.scale_rewards=true" if self._can_scale else "a wrapper that divides them by that",
            )
