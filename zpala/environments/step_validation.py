"""Checks that the results of reset and step follow Gymnasium's interface."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from zpala.environments.name_resolution import OLD_GYM
from zpala.errors import UnsupportedEnvironment

REWARD_MAX = float(np.finfo(np.float32).max)
_VALUES = {"reset": ("observation", "info"), "step": ("observation", "reward", "terminated", "truncated", "info")}


class NonFiniteError(Exception):
    """An environment instance has returned NaN or infinity. ``culprits`` indexes the affected environments."""

    def __init__(self, problem: str, culprits: Sequence[int] = (0,)) -> None:
        super().__init__(problem)
        self.culprits = culprits


def values_of(call: str, returned: Any, where: str = "") -> Any:
    """Returns ``returned`` after checking its length: 2 values if ``call`` is "reset", and 5 if it is "step"."""
    names = _VALUES[call]
    if type(returned) is tuple and len(returned) == len(names):
        return returned
    if not isinstance(returned, tuple | list) or len(returned) != len(names):
        size = f" of {len(returned)}" if isinstance(returned, tuple | list) else ""
        advice = "" if where else f". If it was written for the older package gym, {OLD_GYM}"
        raise UnsupportedEnvironment(
            f"{where}the {call} returned a {type(returned).__name__}{size}, "
            f"not Gymnasium's {len(names)} values ({', '.join(names)}){advice}"
        )
    return returned


def single_number(reward: Any, where: str) -> float:
    """Converts a number, or an array or tensor with one element, to a float."""
    if isinstance(reward, float):  # NumPy's float64 is a subclass of float.
        return float(reward)
    try:
        if not isinstance(reward, int | float):
            reward = (reward if hasattr(reward, "item") else np.asarray(reward)).item()
        return float(reward)
    except OverflowError, RuntimeError, TypeError, ValueError:
        raise UnsupportedEnvironment(
            f"{where} returned the reward {reward!r}, which is not a single number. Use a --wrapper that returns one"
        ) from None


def finite_reward(reward: Any, where: str) -> float:
    """Converts a reward as ``single_number`` does. Raises NonFiniteError unless float32 can hold it."""
    number = single_number(reward, where)
    if not abs(number) <= REWARD_MAX:
        raise NonFiniteError(f"the reward is {number}")
    return number
