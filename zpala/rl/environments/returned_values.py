"""Checks that the results of reset and step follow Gymnasium's interface."""

from __future__ import annotations

from typing import Any

import numpy as np

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.names import OLD_GYM

_VALUES = {
    "reset": ("observation", "info"),
    "step": ("observation", "reward", "terminated", "truncated", "info"),
}


def values_of(call: str, returned: Any, where: str = "") -> Any:
    """Checks the values that ``call``, "reset" or "step", returned. Raises UnsupportedEnvironment if they aren't Gymnasium's."""
    names = _VALUES[call]
    if not isinstance(returned, tuple | list) or len(returned) != len(names):
        size = f" of {len(returned)}" if isinstance(returned, tuple | list) else ""
        raise UnsupportedEnvironment(
            f"{where}the {call} returned a {type(returned).__name__}{size}, not Gymnasium's {len(names)} values ({', '.join(names)})"
            + ("" if where else f". If it was written for the older package gym, {OLD_GYM}")
        )
    return returned


def single_number(reward: Any, where: str) -> float:
    """Converts a reward to a float; accepts numbers and arrays with one element of Python, NumPy or torch."""
    try:
        if not isinstance(reward, int | float):
            reward = (reward if hasattr(reward, "item") else np.asarray(reward)).item()
        return float(reward)
    except (OverflowError, RuntimeError, TypeError, ValueError):
        text = f"{where} returned the reward {reward!r}, which is not a single number. Use a --wrapper that returns one"
        raise UnsupportedEnvironment(text) from None
