"""Moving averages of an episode's past actions, which ``environment.action_memory`` adds to each observation.

If actions have a delayed effect, the observation isn't Markov. A critic then can't predict the rewards unless it
knows the past actions (Xia et al. 2024, arXiv 2307.12650).
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from gymnasium import spaces

from zpala.environments.spaces.actions import sizes, starts
from zpala.rl.action_spaces import NO_BOUND

PART = "past_actions"  # the name of the averages among the parts of an observation
TIME_CONSTANTS = (4, 16)  # in steps


class PastActionAverages:
    """Computes ``size`` exponential moving averages of past actions, which are 0 when an episode begins.

    A bounded continuous action is scaled to [-1, 1], and a discrete action is one-hot encoded.
    """

    def __init__(self, space: spaces.Space[Any]) -> None:
        self._is_continuous = isinstance(space, spaces.Box)
        if isinstance(space, spaces.Box):
            low, high = (np.ravel(bound).astype(np.float64) for bound in (space.low, space.high))
            is_bounded = (-low < NO_BOUND) & (high < NO_BOUND)
            low = np.where(is_bounded, low, -1.0)
            high = np.where(is_bounded, high, 1.0)
            components = np.arange(len(low))
            origins = (high + low) / 2
            units = np.where(low < high, (high - low) / 2, 1.0)
        else:
            components = np.repeat(np.arange(len(sizes(space))), sizes(space))
            origins = starts(space)[components] + np.concatenate([np.arange(count) for count in sizes(space)])
            units = np.ones(len(components))
        self._components = np.tile(components, len(TIME_CONSTANTS))
        self._origins = np.tile(origins, len(TIME_CONSTANTS)).astype(np.float32)
        self._units = np.tile(units, len(TIME_CONSTANTS)).astype(np.float32)
        self._rates = np.repeat(1 / np.array(TIME_CONSTANTS, np.float32), len(components))
        self.size = len(self._rates)

    def after(self, averages: Any, actions: Any, convert: Callable[[Any], Any] = np.asarray) -> Any:
        """Returns the ``averages`` f32[N, size], updated with the environment's ``actions`` f32[N, D].

        With ``torch.from_numpy`` as ``convert``, it computes with tensors, so that ONNX can export it.
        """
        values = (actions[:, convert(self._components)] - convert(self._origins)) / convert(self._units)
        if not self._is_continuous:
            values = values == 0
        rates = convert(self._rates)
        return averages - rates * averages + rates * values
