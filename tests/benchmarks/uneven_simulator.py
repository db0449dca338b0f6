"""Environments whose steps take uneven times, as those of real simulators do. They sleep, so they need no processor."""

import random
import time
from typing import Any

import gymnasium
import numpy as np

SLOW_SHARE = 0.05
SLOW_FACTOR = 50.0


class Uneven(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A step takes ``step_s`` seconds, and a random ``SLOW_SHARE`` of the steps take ``SLOW_FACTOR`` times as long."""

    def __init__(self, id: str, step_s: float) -> None:
        super().__init__(gymnasium.make(id))
        self._step_s = step_s
        self._random = random.Random()  # not the task's generator, so that the episodes don't depend on the durations

    def step(self, action: Any) -> Any:
        factor = SLOW_FACTOR if self._random.random() < SLOW_SHARE else 1.0
        time.sleep(factor * self._step_s)
        return super().step(action)


class Solver(gymnasium.Env[Any, Any]):
    """In each of 20 steps, action 0 guesses for a reward of 0.5.

    Action 1 runs a solver that takes ``SLOW_FACTOR`` times as long.

    The observation shows whether the problem is hard, as a fifth of them are. Then the solver earns 3, otherwise
    nothing. Rewards are noisy. The best policy has a mean return of 20; one that avoids slow steps has 10.
    """

    observation_space = gymnasium.spaces.Discrete(2)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, step_s: float) -> None:
        self._step_s = step_s

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self._steps = 0
        return self._next_problem(), {}

    def step(self, action: Any) -> Any:
        if action == 1:
            time.sleep(SLOW_FACTOR * self._step_s)
            reward = 3.0 if self._is_hard else 0.0
        else:
            time.sleep(self._step_s)
            reward = 0.5
        self._steps += 1
        return self._next_problem(), reward + self.np_random.normal(), self._steps == 20, False, {}

    def _next_problem(self) -> int:
        self._is_hard = self.np_random.random() < 0.2
        return int(self._is_hard)


class Roads(gymnasium.Env[Any, Any]):
    """The first action chooses a road for the next 10 steps. The safe road earns 0.5 per step.

    On the other road, a random ``SLOW_SHARE`` of the steps are slow and earn 20, and the others nothing. That road is
    better, with a mean return of 10 against 5, but only if the rewards of slow steps reach the first action.
    """

    observation_space = gymnasium.spaces.Box(0, 1, (3,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, step_s: float) -> None:
        self._step_s = step_s

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self._steps = 0
        self._road: int | None = None
        return self._observation(), {}

    def step(self, action: Any) -> Any:
        reward, factor = 0.0, 1.0
        if self._road is None:
            self._road = int(action)
        elif self._road == 0:
            reward = 0.5
        elif self.np_random.random() < SLOW_SHARE:
            reward, factor = 20.0, SLOW_FACTOR
        time.sleep(factor * self._step_s)
        self._steps += 1
        return self._observation(), reward, self._steps == 11, False, {}

    def _observation(self) -> Any:
        return np.array([self._road == 0, self._road == 1, self._steps / 11], np.float32)
