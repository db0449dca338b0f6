"""Two stormwater ponds with valves, in EPA's SWMM: the scenario theta of pystorms (arXiv 2110.12289).

The outflow must stay below 0.5 m3/s, and the ponds must not flood.
"""

from typing import Any

import gymnasium
import numpy as np
import pystorms
from numpy.typing import NDArray

ROUTING_STEPS = 60  # for one decision
GRAVITY = 9.81


class Ponds(gymnasium.Env[NDArray[np.float32], NDArray[np.float32]]):
    """Observes the two depths in metres, and sets the two valves."""

    def __init__(self) -> None:
        self.observation_space = gymnasium.spaces.Box(0, 2, (2,), np.float32)
        self.action_space = gymnasium.spaces.Box(0, 1, (2,), np.float32)
        self._scenario: Any = None

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[NDArray[np.float32], dict[str, Any]]:
        super().reset(seed=seed)
        self.close()
        self._scenario = pystorms.scenarios.theta()
        self._scenario.env.terminate = lambda: None  # pystorms' own way to end leaves pyswmm locked.
        return self._scenario.state().astype(np.float32), {}

    def step(self, action: NDArray[np.float32]) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        costs = self._scenario.data_log["performance_measure"]
        earlier = len(costs)
        depths = np.zeros(2)
        is_over = False
        for _ in range(ROUTING_STEPS):
            depths = self._scenario.state()
            if is_over := self._scenario.step(np.asarray(action, float), log=False):
                break
        return depths.astype(np.float32), -float(sum(costs[earlier:])), False, is_over, {}

    def close(self) -> None:
        if self._scenario is not None:
            self._scenario.env.sim.close()  # pyswmm allows one open simulation in a process.
            self._scenario = None


def equal_filling(depths: NDArray[np.float32]) -> Any:
    """Shares the allowed outflow between the ponds, in proportion to their depths."""
    flows = 0.48 * depths / (depths.sum() + 1e-9)
    return np.clip(flows / np.sqrt(2 * GRAVITY * depths + 1e-9), 0, 1)
