"""Environments that observe whether their process has PyTorch. This module itself doesn't import it."""

import sys
from typing import Any

import gymnasium
import numpy as np


class Plain(gymnasium.Env[Any, Any]):
    observation_space = gymnasium.spaces.Box(0.0, 1.0, (2,))
    action_space = gymnasium.spaces.Discrete(2)
    number = 0.0

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        return self.step(0)[0], {}

    def step(self, action: Any) -> Any:
        return np.array(["torch" in sys.modules, self.number], np.float32), 0.0, False, False, {}


class ImportsLate(Plain):
    def __init__(self) -> None:
        import torch

        self.number = torch.rand(()).item()
