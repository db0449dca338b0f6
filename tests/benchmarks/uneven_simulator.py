"""An environment whose steps take uneven times, as those of real simulators do. It sleeps, so it needs no core."""

import random
import time
from typing import Any

import gymnasium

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
