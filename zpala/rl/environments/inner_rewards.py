"""Records an environment's own rewards below its wrappers, so that reported returns stay raw."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.returned_values import single_number, values_of


class InnerRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    """The innermost wrapper: sums the rewards of the environment itself, if each is a single number."""

    total, several = 0.0, False

    def step(self, action: Any) -> Any:
        returned = values_of("step", self.env.step(action))
        try:
            self.total += single_number(returned[1], "the step")
        except UnsupportedEnvironment:  # a wrapper may make one number of several
            self.several = True
        return returned

    def taken(self, reward: float = 0.0) -> float:
        """The sum since the last call; if the environment's rewards aren't finite numbers, ``reward``, which the wrappers returned."""
        total, self.total = self.total, 0.0
        return total if np.isfinite(total) and not self.several else reward


def all_inner_rewards(envs: Sequence[gymnasium.Env[Any, Any]]) -> list[InnerRewards]:
    return [wrapper for env in envs if (wrapper := _inner_rewards(env)) is not None]


def _inner_rewards(env: gymnasium.Env[Any, Any]) -> InnerRewards | None:
    while isinstance(env, gymnasium.Wrapper) and not isinstance(env, InnerRewards):
        env = env.env
    return env if isinstance(env, InnerRewards) else None
