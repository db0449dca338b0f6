"""Saves and loads the state of a node's environment instances and their wrappers.

As on one machine, every environment has its own ``NormalizeReward``. A new wrapper returns rewards up to a hundred
times as large as one that has seen many episodes, and with a shared batch all nodes would learn from them. So the
reward scale is part of the state transfer to a joining node.
"""

import math
from collections.abc import Sequence

import numpy as np

from zpala.environments.stepping.pool import EnvironmentPool
from zpala.environments.wrapping.wrapper_state import WrapperState, decoded

WRAPPERS = "wrappers"  # the name of the entry in the training state
# Gymnasium and stable-baselines3 keep the statistics of discounted returns in this attribute.
_ATTRIBUTE = ".return_rms"


class EnvWrapperStates:
    """Saves and loads the state of the environments' wrappers, such as the statistics of ``NormalizeReward``.

    A loaded state is buffered until ``pool`` starts. Afterwards, a peer's state is applied only while ``is_new``
    is true, which means that the node has neither resumed nor begun to train.
    """

    def __init__(self, *, is_new: bool) -> None:
        self.pool: EnvironmentPool | None = None
        self.is_new = is_new
        self._loaded: Sequence[WrapperState] = ()

    def state(self) -> Sequence[WrapperState]:
        return self._loaded if self.pool is None else self.pool.states()

    def load_state(self, states: Sequence[WrapperState]) -> None:
        if self.pool is None:
            self._loaded = states
        elif self.is_new and states:
            self.pool.load_state(states[0])

    def reward_scale(self) -> list[float] | None:
        """Returns the running count, mean and variance of the first environment's reward normaliser, or None."""
        if (name := self._name()) is None:
            return None
        entry = self.state()[0][name][0]
        return [float(np.nan_to_num(decoded(entry[field]))) for field in ("count", "mean", "var")]

    def load_reward_scale(self, numbers: Sequence[float] | None) -> None:
        if numbers is not None and self.pool is not None and (name := self._name()) is not None:
            count, mean, variance = map(float, numbers)
            if count >= 1.0 and variance > 0.0 and math.isfinite(count + mean + variance):
                self.load_state([{name: [{"count": count, "mean": mean, "var": variance}]}])

    def _name(self) -> str | None:
        """Returns the key, in the wrappers' saved state, of the first scalar reward normaliser (``return_rms``).

        It returns None if no wrapper has one.
        """
        states = self.state()
        for name, entries in (states[0] if states else {}).items():
            if name.endswith(_ATTRIBUTE) and not getattr(decoded(entries[0]["mean"]), "shape", ()):
                return name
        return None
