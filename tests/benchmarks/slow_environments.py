"""CartPole with a fixed time per step, so that the environments limit the speed of a node.

All environments of a node sleep together, once per step.
"""

import random
import time
from pathlib import Path
from typing import Any

import gymnasium
from gymnasium.vector import VectorEnv, VectorWrapper

CARTPOLE = f"{Path(__file__).resolve()}:cartpole"
LONGEST = 100.0  # the longest step, as a multiple of the mean step


class Slowed(VectorWrapper):
    """Sleeps before every step.

    Args:
        seconds: The mean duration of a step.
        pareto: The shape (above 1) of the Pareto distribution of the durations. With 0, all steps take equally long.
        real_time: Whether the time since the last step counts towards the duration, as for a robot or a free-running
            simulator.
    """

    def __init__(
        self, env: VectorEnv[Any, Any, Any], seconds: float, pareto: float = 0.0, real_time: bool = False
    ) -> None:
        super().__init__(env)
        self._seconds = seconds
        self._pareto = pareto
        self._real_time = real_time
        self._due_at = 0.0

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        times = min(LONGEST, (1 - 1 / self._pareto) * random.paretovariate(self._pareto)) if self._pareto else 1.0
        now = time.monotonic()
        self._due_at = max(now, (self._due_at if self._real_time else now) + times * self._seconds)
        time.sleep(self._due_at - now)
        return self.env.step(actions)


def cartpole(
    num_envs: int, step_s: float = 0.002, pareto: float = 0.0, real_time: bool = False
) -> VectorEnv[Any, Any, Any]:
    return Slowed(
        gymnasium.make_vec("CartPole-v1", num_envs=num_envs, vectorization_mode="vector_entry_point"),
        step_s,
        pareto,
        real_time,
    )
