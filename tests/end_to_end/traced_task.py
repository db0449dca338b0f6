"""A simulator that writes down every step, and a controller for it. Nodes import them.

Observations are random, so a checksum identifies a step wherever it travels.
"""

import hashlib
import json
import os
import time
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
from gymnasium.spaces import Box

import zpala

STEP_S = 0.03
EPISODE_STEPS = 7
SPACES: dict[str, Box[Any]] = {
    "vectors": Box(0.0, 255.0, (8,), np.float32),
    "images": Box(0, 255, (8, 8, 3), np.uint8),
    "large images": Box(0, 255, (8, 8, 256), np.uint8),  # Many channels need a smaller network than many pixels.
}


def checksum(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def name_of(observation: np.ndarray) -> str:
    """Returns the checksum of an observation as zpala stores it, which is with the channels first."""
    return checksum(np.moveaxis(observation, -1, 0).tobytes())


def append(file: Path, **entry: object) -> None:
    with file.open("a") as stream:
        print(json.dumps(entry), file=stream)


def controller(observation: np.ndarray) -> np.ndarray:
    return np.array([0.25 if observation.flat[1] < 128 else 0.75], np.float32)


class Traced(gymnasium.Env[Any, Any]):
    """Appends each step to a file in ``folder``. The reward is the action."""

    action_space = Box(0.0, 1.0, (1,))

    def __init__(self, folder: str, observations: str, zpala_instance: zpala.Instance) -> None:
        self.observation_space = SPACES[observations]
        self._index = zpala_instance.index
        self._file = Path(folder) / f"{os.getpid()}-{self._index}.steps"
        self._generator = np.random.default_rng()  # It has no seed, so that no observation occurs twice.
        self._steps = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        self._steps = 0
        return self._observe(), {}

    def step(self, action: Any) -> Any:
        time.sleep(STEP_S)
        self._steps += 1
        observation = self._observation
        reward = float(action[0])
        append(
            self._file,
            name=name_of(observation),
            successor=name_of(self._observe()),
            reward=reward,
            correction=reward - float(controller(observation)[0]),
            pid=os.getpid(),
            instance=self._index,
        )
        return self._observation, reward, False, self._steps == EPISODE_STEPS, {}

    def _observe(self) -> np.ndarray:
        space = self.observation_space
        self._observation: np.ndarray = self._generator.integers(256, size=space.shape or ()).astype(space.dtype)
        return self._observation
