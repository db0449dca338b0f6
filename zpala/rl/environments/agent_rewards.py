"""Records the rewards of a ``ParallelEnv`` below its wrappers. Import it only for such an environment, because it needs PettingZoo."""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping
from typing import Any

from pettingzoo.utils.wrappers import BaseParallelWrapper

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.returned_values import single_number, values_of


class InnerAgentRewards(BaseParallelWrapper):  # type: ignore[misc]
    """The innermost wrapper: sums the rewards of each agent, as ``InnerRewards`` does for a single one."""

    def __init__(self, env: Any) -> None:
        super().__init__(env)
        self._totals: dict[Hashable, float] = {}
        self._several = False

    def step(self, actions: Any) -> Any:
        returned = values_of("step", self.env.step(actions), "as a ParallelEnv, ")
        try:
            for agent, reward in returned[1].items():
                self._totals[agent] = self._totals.get(agent, 0.0) + single_number(
                    reward, "the step"
                )
        except UnsupportedEnvironment:  # a wrapper may make one number of several
            self._several = True
        return returned

    def taken(self, rewards: Mapping[Hashable, Any]) -> Mapping[Hashable, Any]:
        """The sums since the last call; if the environment's rewards aren't finite numbers, ``rewards``, which the wrappers returned."""
        totals, self._totals = self._totals, {}
        return totals if math.isfinite(sum(totals.values())) and not self._several else rewards
