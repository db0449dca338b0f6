"""CartPole whose rewards are multiplied by the environment variable ZPALA_TEST_REWARD_FACTOR."""

from __future__ import annotations

import os
from typing import Any

import gymnasium


def make() -> gymnasium.Env[Any, Any]:
    factor = float(os.environ["ZPALA_TEST_REWARD_FACTOR"])
    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda reward: factor * float(reward))
