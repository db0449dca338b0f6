"""Records an environment's raw rewards below its wrappers, so that reported returns stay raw."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.returned_values import single_number, values_of


class InnerRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A wrapper that sums an environment's rewards before other wrappers scale or clip them.

    It is applied innermost, so that reported returns are those of the environment itself.
    """

    total = 0.0
    has_non_scalar_rewards = False

    def step(self, action: Any) -> Any:
        """Steps the environment, and adds its reward to the running sum ``total``."""
        returned = values_of("step", self.env.step(action))
        try:
            self.total += single_number(returned[1], "the step")
        except UnsupportedEnvironment:  # An outer wrapper may combine several rewards into one.
            self.has_non_scalar_rewards = True
        return returned

    def pop_raw_reward(self, reward: float = 0.0) -> float:
        """Returns the environment's total reward since the last call, and resets the total.

        These are the environment's own rewards, before any wrapper has changed them.

        Args:
            reward: The reward that the outer wrappers returned. It is returned instead if the
                environment's own rewards are not finite scalars.
        """
        total = self.total
        self.total = 0.0
        if self.has_non_scalar_rewards or not np.isfinite(total):
            return reward
        return total


def all_inner_rewards(envs: Sequence[gymnasium.Env[Any, Any]]) -> list[InnerRewards]:
    """Returns the wrapper that sums the unmodified rewards, for each of ``envs`` that has one."""
    return [wrapper for env in envs if (wrapper := _inner_rewards(env)) is not None]


def _inner_rewards(env: gymnasium.Env[Any, Any]) -> InnerRewards | None:
    """Searches the wrappers of ``env`` for the one that sums its unmodified rewards, or None."""
    while isinstance(env, gymnasium.Wrapper) and not isinstance(env, InnerRewards):
        env = env.env
    return env if isinstance(env, InnerRewards) else None
