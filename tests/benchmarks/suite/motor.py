"""The currents of a permanent-magnet motor follow random references: gym-electric-motor (doi 10.21105/joss.02498)."""

from copy import deepcopy
from functools import cache
from typing import Any

import gym_electric_motor
import numpy as np
from gymnasium.wrappers import FlattenObservation, TimeLimit
from numpy.typing import NDArray

TASK = "Cont-CC-PMSM-v0"
EPISODE_STEPS = 200
REFERENCES = 2  # the last numbers of an observation


def make() -> Any:
    # The package derives the penalty for too high a current from the agent's discount factor.
    motor = gym_electric_motor.make(TASK, visualization=(), reward_function={"gamma": 0.99}, disable_env_checker=True)
    return TimeLimit(FlattenObservation(motor), EPISODE_STEPS)


@cache
def _tuned_controller() -> Any:
    from gem_controllers import GemController

    return GemController.make(make().unwrapped, TASK, block_diagram=False, plot_references=False)


class PI:
    """The package's own current controller, which it tunes from the motor's parameters, for one episode."""

    def __init__(self) -> None:
        self._controller = deepcopy(_tuned_controller())
        self._controller.reset()

    def __call__(self, observation: NDArray[Any]) -> Any:
        return np.clip(self._controller.control(observation[:-REFERENCES], observation[-REFERENCES:]), -1.0, 1.0)
