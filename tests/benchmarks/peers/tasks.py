"""The simulators of the comparison, which record the time of every step in the same way for all trainers."""

import os
import time
from pathlib import Path
from typing import Any

import gymnasium

STEPS_VARIABLE = "STEPS_FILE"
BEACON_VARIABLE = "BEACON"
UNEVEN_STEP_S = 0.03


class NotesSteps(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Appends the monotonic time at the end of each step to the file that ``STEPS_VARIABLE`` names."""

    def step(self, action: Any) -> Any:
        result = super().step(action)
        with Path(os.environ[STEPS_VARIABLE]).open("a") as file:
            file.write(f"{time.monotonic()}\n")
        return result


def make(task: str) -> gymnasium.Env[Any, Any]:
    """Returns the "film", or the "uneven" Pendulum that sleeps."""
    if task == "film":
        from examples.falling_film import FallingFilm

        return NotesSteps(FallingFilm(os.environ[BEACON_VARIABLE]))
    from tests.benchmarks.uneven_simulator import Uneven

    return NotesSteps(Uneven("Pendulum-v1", UNEVEN_STEP_S))
