"""Records an environment's raw rewards below its wrappers, so that reported returns stay raw."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.returned_values import single_number, values_of


class InnerRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    """The innermost wrapper. It sums the environment's raw rewards, if they are single numbers."""

    total = 0.0
    has_non_scalar_rewards = False

    def step(self, action: Any) -> Any:
        """Steps the environment, and adds its raw reward to ``total``."""
        returned = values_of("step", self.env.step(action))
        try:
            self.total += single_number(returned[1], "the step")
        except UnsupportedEnvironment:  # An outer wrapper may combine several rewards into one.
            self.has_non_scalar_rewards = True
        return returned

    def pop_raw_reward(self, reward: float = 0.0) -> float:
        """Returns the sum of the raw rewards since the last call, and resets the sum.

        Args:
            reward: The reward that the wrappers returned. It is the result if the raw rewards are
                not single, finite numbers.
        """
        total = self.total
        self.total = 0.0
        if self.has_non_scalar_rewards or not np.isfinite(total):
            return reward
        return total


def all_inner_rewards(envs: Sequence[gymnasium.Env[Any, Any]]) -> list[InnerRewards]:
    """Returns the ``InnerRewards`` wrapper of every environment that has one."""
    return [wrapper for env in envs if (wrapper := _inner_rewards(env)) is not None]


def _inner_rewards(env: gymnasium.Env[Any, Any]) -> InnerRewards | None:
    """Returns the ``InnerRewards`` among the wrappers of ``env``, or None."""
    while isinstance(env, gymnasium.Wrapper) and not isinstance(env, InnerRewards):
        env = env.env
    return env if isinstance(env, InnerRewards) else None
