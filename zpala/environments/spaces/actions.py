"""Converts Gymnasium's action spaces for the policy, and the policy's actions for the environment.

| space             | one action in the rollout       | what the environment receives        |
|-------------------|---------------------------------|--------------------------------------|
| ``Discrete``      | i64[], 0 .. n - 1               | the action plus the space's start    |
| ``MultiDiscrete`` | i64[K], each 0 .. sizes[k] - 1  | the action plus the space's start    |
| ``Box``           | f32[D], as the policy drew it   | the action clipped to [low, high]    |

The environment always receives the shape and dtype of its own space. Actions for a Box of integers are rounded.
MultiBinary is treated as a MultiDiscrete whose sizes are all 2.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.rl.action_spaces import Actions, ActionSpace, Box, Discrete, MultiDiscrete

# Limit on the number of discrete choices, because the network has one output for each.
CHOICES_MAX = 1_000_000
_EXACT_INTEGER_MAX = 2.0**53  # float64 can't represent all integers above this value.


def action_space(space: spaces.Space[Any]) -> ActionSpace | None:
    """Converts a Gymnasium action space to zpala's. Returns None if zpala doesn't support it."""
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete | spaces.MultiBinary):
        if not 0 < sum(sizes(space)) <= CHOICES_MAX:
            return None
        if isinstance(space, spaces.Discrete):
            return Discrete(int(space.n))
        return MultiDiscrete(sizes(space))
    if not isinstance(space, spaces.Box) or 0 in space.shape:
        return None
    low = tuple(map(float, space.low.reshape(-1)))
    high = tuple(map(float, space.high.reshape(-1)))
    if np.issubdtype(space.dtype, np.integer) and max(map(abs, (*low, *high))) > _EXACT_INTEGER_MAX:
        return None
    return Box(low, high)


def for_simulator(space: spaces.Space[Any]) -> Callable[[Actions], Actions]:
    """Returns a function that converts a batch of the policy's actions to Gymnasium's ``space``.

    That function returns a copy, because an environment may modify its actions in place.
    """
    shape = tuple(space.shape or ())
    dtype = np.dtype(space.dtype)
    if not isinstance(space, spaces.Box):
        start = starts(space)

        def add_start(actions: Actions) -> Actions:
            shifted: Actions = actions.reshape(-1, len(start)) + start
            return shifted.astype(dtype, copy=False).reshape(-1, *shape)

        return add_start

    # Clip with at least the precision of the space, because a conversion changes the bounds: 0.1 as
    # a float32 is above 0.1.
    clip_dtype = np.result_type(np.float32, space.dtype)
    low = space.low.reshape(-1).astype(clip_dtype)
    high = space.high.reshape(-1).astype(clip_dtype)
    is_integer = bool(np.issubdtype(space.dtype, np.integer))

    def clip(actions: Actions) -> Actions:
        clipped: Actions = actions.astype(clip_dtype, copy=False).clip(low, high)
        if is_integer:
            clipped = np.rint(clipped)
        return clipped.astype(dtype, copy=False).reshape(-1, *shape)

    return clip


def sizes(space: spaces.Space[Any]) -> tuple[int, ...]:
    """Returns the number of values of each component of a discrete ``space``, flattened."""
    if isinstance(space, spaces.MultiBinary):
        return (2,) * int(np.prod(space.shape))
    counts: Any = space.n if isinstance(space, spaces.Discrete) else space.nvec  # type: ignore[attr-defined]
    return tuple(map(int, np.ravel(counts)))


def starts(space: spaces.Space[Any]) -> NDArray[np.int64]:
    """Returns the lowest value of each component of a discrete ``space``, flattened."""
    return np.zeros(len(sizes(space)), np.int64) + np.ravel(getattr(space, "start", 0))
