"""CartPole whose rewards are multiplied by the environment variable ZPALA_TEST_REWARD_FACTOR, and a schedule."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import gymnasium


def make() -> gymnasium.Env[Any, Any]:
    factor = float(os.environ["ZPALA_TEST_REWARD_FACTOR"])
    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda reward: factor * float(reward))


def rate(progress: float) -> float:
    """Makes a far too large step and stops the process, once the file ZPALA_TEST_MARK exists."""
    if not Path(os.environ["ZPALA_TEST_MARK"]).exists():
        return 1e-3
    signal.raise_signal(signal.SIGTERM)
    return 1.0
