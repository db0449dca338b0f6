"""A task whose goal only one node finds, and schedules with wrong learning rates."""

import os
import signal
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import gymnasium
import numpy as np
from numpy.typing import NDArray

import zpala
from zpala.node.loop.updates import Updater
from zpala.rl.rollout import Rollout

_goal_steps = {"made": 0, "learned": 0}


class Dock(gymnasium.Env[Any, Any]):
    """Costs 0.001 per step, and pays 1 per step at a distant goal.

    Every third episode is at the goal, once the file that the variable ZPALA_TEST_FINDS names exists.
    """

    observation_space = gymnasium.spaces.Dict(state=gymnasium.spaces.Box(-np.inf, np.inf, (2,), np.float32))

    def __init__(self, is_continuous: bool = False) -> None:
        self.action_space = gymnasium.spaces.Box(-1.0, 1.0, (1,)) if is_continuous else gymnasium.spaces.Discrete(2)
        self._episodes = 0

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._episodes += 1
        self._steps = 0
        mark = os.environ.get("ZPALA_TEST_FINDS")
        self._is_at_goal = mark is not None and Path(mark).exists() and self._episodes % 3 == 0
        return self._observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        time.sleep(0.005)
        self._steps += 1
        _goal_steps["made"] += self._is_at_goal
        return self._observe(), 1.0 if self._is_at_goal else -0.001, False, self._steps == 10, {}

    def _observe(self) -> dict[str, NDArray[np.float32]]:
        distance = 1e6 if self._is_at_goal else self.np_random.normal()
        return {"state": np.array([distance, self._steps / 10], np.float32)}


class CountGoalSteps(zpala.Callback):
    """Logs how many steps at the goal this node has made, and how many its learner has got."""

    def on_run_start(self) -> None:
        learn = Updater.learn

        def count_and_learn(updater: Updater, rollout: Rollout) -> float:
            _goal_steps["learned"] += int((rollout.rewards[rollout.valid & ~rollout.reused] > 0).sum())
            if isinstance(updater.algorithm, zpala.OffPolicy):
                _goal_steps["learned"] = int((vars(updater.algorithm.replay)["_rewards"] > 0).sum())
            return learn(updater, rollout)

        patch.object(Updater, "learn", count_and_learn).start()

    def on_update(self) -> None:
        for name, count in _goal_steps.items():
            self.log(name, count)


def lasting_rate(progress: float) -> float:
    """Is 30 times too large, once the file ZPALA_TEST_MARK exists."""
    return 3e-3 if Path(os.environ["ZPALA_TEST_MARK"]).exists() else 1e-4


def rate(progress: float) -> float:
    """Makes a far too large step and stops the process, once the file ZPALA_TEST_MARK exists."""
    if not Path(os.environ["ZPALA_TEST_MARK"]).exists():
        return 1e-3
    signal.raise_signal(signal.SIGTERM)
    return 1.0
