"""The arrays into which environments write a step. Worker processes use them without PyTorch."""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from zpala.rl.spec import EnvironmentSpec


class EnvStepOutputs(NamedTuple):
    """The output arrays that receive the results of one step of n environments.

    They are usually views of one time step of the rollout, so the environments write in place.
    """

    next_observation: NDArray[Any]  # [n, ...]
    reward: NDArray[np.float32]  # [n], not clipped.
    terminated: NDArray[np.bool_]  # [n]
    truncated: NDArray[np.bool_]  # [n]
    valid: NDArray[np.bool_]  # [n], False for a reset, a crash or an absent agent.
    final_observation: NDArray[Any]  # [n, ...], written only where terminated or truncated.
    raw_reward: NDArray[np.float32]  # [n], the reward before any wrapper. Defined only for valid steps.

    @classmethod
    def zeros(cls, spec: EnvironmentSpec, columns: int) -> EnvStepOutputs:
        """Returns new arrays for one step of ``columns`` environments, outside any rollout."""
        observations = (columns, *spec.observation_shape)
        return cls(
            next_observation=np.zeros(observations, spec.observation_dtype),
            reward=np.zeros(columns, np.float32),
            terminated=np.zeros(columns, np.bool_),
            truncated=np.zeros(columns, np.bool_),
            valid=np.zeros(columns, np.bool_),
            final_observation=np.zeros(observations, spec.observation_dtype),
            raw_reward=np.zeros(columns, np.float32),
        )

    def part(self, columns: slice) -> EnvStepOutputs:
        """Returns views of all output arrays for only the environments in the slice ``columns``."""
        if columns.start == 0 and columns.stop == len(self.valid):
            return self
        return EnvStepOutputs._make([array[columns] for array in self])
