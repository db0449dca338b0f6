"""The simulators of ``tests.benchmarks.patience``.

They sleep instead of computing, so several commands can run beside each other.
"""

import time
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

START_S = 120.0
STEP_S = 20.0
EPISODE_STEPS = 45  # 15 minutes


class Slow(gymnasium.Env[Any, Any]):
    """A simulator that needs 2 minutes to start, 20 s per step and 15 minutes per episode.

    It doesn't declare the end of its episodes.
    """

    metadata = {"render_modes": ["rgb_array"], "render_fps": 5}  # noqa: RUF012 - Gymnasium's interface
    observation_space = gymnasium.spaces.Box(0.0, 1.0, (1,))
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, render_mode: str | None = None) -> None:
        self.render_mode = render_mode
        self._steps = 0
        time.sleep(START_S)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        """Begins an episode."""
        super().reset(seed=seed)
        self._steps = 0
        return self._observation(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        """Sleeps, and pays the action as the reward."""
        time.sleep(STEP_S)
        self._steps += 1
        return self._observation(), float(action), self._steps == EPISODE_STEPS, False, {}

    def render(self) -> Any:
        """Returns an image that gets brighter during the episode."""
        return np.full((64, 64, 3), 255 * self._steps // EPISODE_STEPS, np.uint8)

    def _observation(self) -> Any:
        return np.array([self._steps / EPISODE_STEPS], np.float32)


class Client(gymnasium.Wrapper[Any, Any, Any, Any]):
    """CartPole with 0.1 s per step, on a server that is away while the file ``away`` exists.

    Each step appends a line to ``steps``.
    """

    def __init__(self, away: str, steps: str) -> None:
        self._away, self._steps = Path(away), Path(steps)
        self._connect()
        super().__init__(gymnasium.make("CartPole-v1"))

    def reset(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        """Begins an episode on the server."""
        self._connect()
        return super().reset(**arguments)

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        """Makes a step on the server."""
        time.sleep(0.1)
        self._connect()
        with self._steps.open("a") as file:
            file.write("step\n")
        return super().step(action)

    def _connect(self) -> None:
        if self._away.exists():
            raise ConnectionError("the server doesn't answer")
