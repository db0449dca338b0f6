"""An environment that fails after some steps, as set by ``--env-arg fault=...``."""

import threading
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np


class Faulty(gymnasium.Env[np.ndarray, np.int64]):
    """Observation f32[3], two actions, games of ten steps. At step ``after`` of its life the fault happens.

    An exception then happens in every step of every instance, so that no replacement helps.
    """

    broken = False

    def __init__(self, fault: str, after: int) -> None:
        self.observation_space = gymnasium.spaces.Box(-1.0, 1.0, (3,), np.float32)
        self.action_space = gymnasium.spaces.Discrete(2)
        self._fault = fault
        self._after = after
        self._steps = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[np.ndarray, dict[str, Any]]:
        super().reset(seed=seed)
        return self._observation(), {}

    def step(self, action: np.int64) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        self._steps += 1
        if self._steps == self._after or (Faulty.broken and self._fault == "exception"):
            Faulty.broken = True
            print(f"step {self._steps}: {self._fault}", flush=True)
            match self._fault:
                case "exception":
                    raise RuntimeError("the joint of the arm is broken")
                case "disk":
                    Path("run/nodes/n0/checkpoints").touch()  # a file where the folder should be
                case "hang":
                    threading.Event().wait()
        return self._observation(), float(action), False, self._steps % 10 == 0, {}

    def _observation(self) -> np.ndarray:
        return self.np_random.uniform(-1.0, 1.0, 3).astype(np.float32)


def make(fault: str = "none", after: int = 50) -> Faulty:
    return Faulty(fault, after)
