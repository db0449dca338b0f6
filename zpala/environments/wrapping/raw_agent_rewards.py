"""Records the raw rewards of a ``ParallelEnv``, before its wrappers change them.

This module needs the optional package PettingZoo, so import it only for such an environment.
"""

import math
from collections.abc import Hashable, Mapping
from typing import Any

from pettingzoo.utils.wrappers import BaseParallelWrapper

from zpala.environments.step_validation import single_number, values_of
from zpala.errors import UnsupportedEnvironment


class RecordRawAgentRewards(BaseParallelWrapper):  # type: ignore[misc]
    """The innermost wrapper of a ``ParallelEnv``: it sums each agent's raw rewards, and keeps the raw observations."""

    def __init__(self, env: Any) -> None:
        super().__init__(env)
        self._totals: dict[Hashable, float] = {}
        self._has_non_scalar_rewards = False
        self.own_observations: Any = {}

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        returned = values_of("reset", super().reset(seed=seed, options=options), "as a ParallelEnv, ")
        self.own_observations = returned[0]
        return returned

    def step(self, actions: Any) -> Any:
        returned = values_of("step", self.env.step(actions), "as a ParallelEnv, ")
        self.own_observations = returned[0]
        try:
            for agent, reward in returned[1].items():
                total = self._totals.get(agent, 0.0)
                self._totals[agent] = total + single_number(reward, "the step")
        except UnsupportedEnvironment:  # An outer wrapper may combine several rewards into one.
            self._has_non_scalar_rewards = True
        return returned

    def pop_raw_rewards(self, rewards: Mapping[Hashable, Any]) -> Mapping[Hashable, Any]:
        """Returns each agent's raw reward sum since the last call, or ``rewards`` if these aren't finite scalars."""
        totals = self._totals
        self._totals = {}
        if self._has_non_scalar_rewards or not math.isfinite(sum(totals.values())):
            return rewards
        return totals
