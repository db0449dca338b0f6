"""A source in the middle of a channel cancels the noise of its inflow: beacon's ``burgers`` (arXiv 2402.17402)."""

import importlib
import sys
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from numpy.typing import NDArray


class Burgers(gymnasium.Env[NDArray[np.float32], NDArray[np.float32]]):
    """Observes five velocities upstream of the source. ``beacon`` is the folder of a clone at the commit 9e6e205."""

    def __init__(self, beacon: str) -> None:
        sys.path.append(str(Path(beacon, "beacon", "burgers").resolve()))
        self._channel = importlib.import_module("burgers").burgers()
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (5,), np.float32)
        self.action_space = gymnasium.spaces.Box(-1.0, 1.0, (1,), np.float32)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[NDArray[np.float32], dict[str, Any]]:
        super().reset(seed=seed)
        if seed is not None:
            np.random.seed(seed % 2**32)  # beacon uses the global generator.
        return self._channel.reset()[0].astype(np.float32), {}

    def step(self, action: NDArray[np.float32]) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        observation, reward, _, truncated, _ = self._channel.step(action.tolist())
        return observation.astype(np.float32), float(reward), False, truncated, {}
