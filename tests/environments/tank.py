"""A tank whose level follows a random target, and controllers for it. Tests also copy this file as a user's."""

from typing import Any

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict

STEPS = 10


class Tank(gymnasium.Env[Any, Any]):
    """With ``noise``, it draws from the global generator, and more often the further the valve is open."""

    observation_space = Dict(level=Box(-9.0, 9.0, (1,)), target=Box(0.0, 3.0, (1,)))
    action_space = Box(0.0, 1.0, (1,))

    def __init__(self, noise: float = 0.0, is_fixed: bool = False) -> None:
        self._noise = noise
        self._is_fixed = is_fixed

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._step = 0
        self._level = 0.0
        self._target = 1.0 if self._is_fixed else self.np_random.uniform(0.5, 1.5)
        if self._noise:
            self._target += self._noise * np.random.uniform()
        return self._observation(), {}

    def step(self, action: Any) -> Any:
        if self._noise:
            self.np_random.uniform(size=int(20 * action[0]))
            np.random.uniform(size=int(20 * action[0]))
        self._step += 1
        self._level = 0.5 * self._level + float(action[0])
        reward = -abs(self._level - self._target)
        return self._observation(), reward, False, self._step == STEPS, {"target": self._target}

    def _observation(self) -> Any:
        return {"level": np.array([self._level], np.float32), "target": np.array([self._target], np.float32)}


def steady(observation: Any) -> Any:
    """Opens the valve as far as the target needs in the long run."""
    return observation["target"] / 2


def shaky(observation: Any) -> Any:
    """Adds noise that no seed repeats."""
    return np.clip(steady(observation) + np.random.default_rng().normal(0.0, 0.1), 0.0, 1.0)
