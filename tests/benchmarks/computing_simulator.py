"""CartPole with steps that keep a core busy."""

import time
from typing import Any, SupportsFloat

import gymnasium


def make(step_s: float = 0.001) -> gymnasium.Env[Any, Any]:
    def compute(reward: SupportsFloat) -> SupportsFloat:
        end = time.thread_time() + step_s
        while time.thread_time() < end:
            pass
        return reward

    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), compute)
