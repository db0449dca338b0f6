"""Action spaces, named as in Gymnasium, and the conversion of actions for the simulator.

| space             | one action in the rollout       | what the simulator receives          |
|-------------------|---------------------------------|--------------------------------------|
| ``Discrete``      | i64[], 0 .. n - 1               | the action plus the space's start    |
| ``MultiDiscrete`` | i64[K], each 0 .. sizes[k] - 1  | the action plus the space's start    |
| ``Box``           | f32[D], as the policy drew it   | the action clipped to [low, high]    |

The simulator always receives the shape and dtype of its own space. Actions for a Box of integers
are rounded. MultiBinary is treated as a MultiDiscrete whose sizes are all 2.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from gymnasium import spaces
from numpy.typing import ArrayLike, NDArray

Actions = NDArray[Any]  # A batch of actions [N, *space.shape] in the dtype of the space.

# Limit on the number of discrete choices, because the network has one output for each.
CHOICES_MAX = 1_000_000
# A bound of actions or observations that is at least this large counts as infinite. Spaces often
# use a huge number, such as the largest float32, to mean "no bound".
NO_BOUND = 2.0**30
_EXACT_INTEGER_MAX = 2.0**53  # float64 can't represent all integers above this value.


@dataclass(frozen=True, slots=True)
class Discrete:
    """An action space in which an action is one of ``n`` choices."""

    n: int
    shape: ClassVar[tuple[int, ...]] = ()  # The shape of one action in the rollout.
    dtype: ClassVar[torch.dtype] = torch.int64

    @property
    def sizes(self) -> tuple[int, ...]:
        """The tuple ``(n,)``, so that callers can treat this space like a ``MultiDiscrete``."""
        return (self.n,)

    def describe(self) -> str:
        """Returns the space as a string for messages, such as "discrete 4"."""
        return f"discrete {self.n}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns uniformly distributed random actions of the shape [*size]."""
        return rng.integers(0, self.n, size)


@dataclass(frozen=True, slots=True)
class MultiDiscrete:
    """An action space with K simultaneous choices. Choice k has ``sizes[k]`` possible values."""

    sizes: tuple[int, ...]
    dtype: ClassVar[torch.dtype] = torch.int64

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (K,) of one action, where K is the number of simultaneous choices."""
        return (len(self.sizes),)

    def describe(self) -> str:
        """Returns the space as a string for messages, such as "multi_discrete 3,2"."""
        return f"multi_discrete {','.join(map(str, self.sizes))}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns uniformly distributed random actions of the shape [*size, K]."""
        return rng.integers(0, self.sizes, (*size, *self.shape))


@dataclass(frozen=True, slots=True)
class Box:
    """A continuous action space of D numbers, flattened from the simulator's shape.

    ``low`` and ``high`` are infinite where there is no bound.
    """

    low: tuple[float, ...]
    high: tuple[float, ...]
    dtype: ClassVar[torch.dtype] = torch.float32

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (D,) of one flattened action."""
        return (len(self.low),)

    def describe(self) -> str:
        """Returns the size and bounds as a string for messages, such as "box 2: -1 to 1"."""
        return f"box {len(self.low)}: {format_numbers(self.low)} to {format_numbers(self.high)}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns random actions [*size, D], distributed like those of Gymnasium's ``Box``."""
        shape = (*size, *self.shape)
        low = np.broadcast_to(np.array(self.low, np.float32), shape)
        high = np.broadcast_to(np.array(self.high, np.float32), shape)
        return spaces.Box(low, high, seed=rng).sample()


ActionSpace = Discrete | MultiDiscrete | Box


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

    It adds the space's ``start`` to discrete actions, clips continuous ones, and restores the
    space's shape and dtype. It returns a copy, because a simulator may write into its actions.
    """
    shape = tuple(space.shape or ())
    dtype = np.dtype(space.dtype)
    if not isinstance(space, spaces.Box):
        start = starts(space)

        def add_start(actions: Actions) -> Actions:
            """Shifts actions that count from 0 to the space's start, in its shape and dtype."""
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
        """Clips actions to the Box, rounds them if it has integers, and restores its shape."""
        clipped: Actions = np.clip(actions.astype(clip_dtype), low, high)
        if is_integer:
            clipped = np.rint(clipped)
        return clipped.astype(dtype, copy=False).reshape(-1, *shape)

    return clip


def sizes(space: spaces.Space[Any]) -> tuple[int, ...]:
    """Returns the number of possible values of each component of ``space``, flattened.

    ``space`` is a Discrete, MultiDiscrete or MultiBinary space of Gymnasium.
    """
    if isinstance(space, spaces.MultiBinary):
        return (2,) * int(np.prod(space.shape))
    counts: Any = space.n if isinstance(space, spaces.Discrete) else space.nvec  # type: ignore[attr-defined]
    return tuple(map(int, np.ravel(counts)))


def starts(space: spaces.Space[Any]) -> NDArray[np.int64]:
    """Returns the lowest value of each component of a discrete ``space``, flattened."""
    return np.zeros(len(sizes(space)), np.int64) + np.ravel(getattr(space, "start", 0))


def format_numbers(numbers: ArrayLike) -> str:
    """Formats ``numbers`` as "(1, 2.5)", or as one number if all are equal.

    The machines of a run compare these strings to check that they have the same spaces.
    """
    distinct = np.unique(numbers)
    # An image has a bound for every pixel, so don't format all numbers if they are equal.
    shown = distinct if len(distinct) == 1 else np.ravel(numbers)
    strings = [f"{number:.7g}" for number in shown]
    if len(set(strings)) == 1:
        return strings[0]
    return f"({', '.join(strings)})"
