"""Action spaces, named as in Gymnasium, and the conversion of actions from the rollout for the simulator.

=================  ==============================  ==============================================================================
space              one action in the rollout       what the simulator receives
=================  ==============================  ==============================================================================
``Discrete``       i64[], 0 .. n - 1               the same, plus the space's ``start``
``MultiDiscrete``  i64[K], each 0 .. sizes[k] - 1  plus ``start``, in its shape and type. MultiBinary is this with sizes of 2
``Box``            f32[D], as the policy drew it   clipped to [low, high], whole numbers rounded, in its shape and type
=================  ==============================  ==============================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from gymnasium import spaces
from numpy.typing import ArrayLike, NDArray

Actions = NDArray[Any]  # [N, *space.shape] of the space's dtype

CHOICES_MAX = 1_000_000  # the network has an output for each
# bounds from here on stand for missing ones, such as the largest float32; also of observations
NO_BOUND = 2.0**30
_WHOLE_MAX = 2.0**53  # float64 can't represent all whole numbers above it


@dataclass(frozen=True, slots=True)
class Discrete:
    """One of ``n`` choices."""

    n: int
    shape: ClassVar[tuple[int, ...]] = ()  # of one action in the rollout
    dtype: ClassVar[torch.dtype] = torch.int64

    @property
    def sizes(self) -> tuple[int, ...]:
        return (self.n,)

    def describe(self) -> str:
        return f"discrete {self.n}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Random actions [*size], uniformly distributed."""
        return rng.integers(0, self.n, size)


@dataclass(frozen=True, slots=True)
class MultiDiscrete:
    """Several choices at once: the k-th is one of ``sizes[k]``."""

    sizes: tuple[int, ...]
    dtype: ClassVar[torch.dtype] = torch.int64

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.sizes),)

    def describe(self) -> str:
        return f"multi_discrete {','.join(map(str, self.sizes))}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Random actions [*size, K], uniformly distributed."""
        return rng.integers(0, self.sizes, (*size, *self.shape))


@dataclass(frozen=True, slots=True)
class Box:
    """D numbers, flattened from the simulator's shape. ``low`` and ``high`` are infinite where there is no bound."""

    low: tuple[float, ...]
    high: tuple[float, ...]
    dtype: ClassVar[torch.dtype] = torch.float32

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.low),)

    def describe(self) -> str:
        return f"box {len(self.low)}: {in_words(self.low)} to {in_words(self.high)}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Random actions [*size, D], distributed as in Gymnasium."""
        low, high = (
            np.broadcast_to(np.array(bounds, np.float32), (*size, *self.shape))
            for bounds in (self.low, self.high)
        )
        return spaces.Box(low, high, seed=rng).sample()


ActionSpace = Discrete | MultiDiscrete | Box


def action_space(space: spaces.Space[Any]) -> ActionSpace | None:
    """The agent's action space for a simulator with actions of ``space``; None: unsupported."""
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete | spaces.MultiBinary):
        if not 0 < sum(sizes(space)) <= CHOICES_MAX:
            return None
        return (
            Discrete(int(space.n))
            if isinstance(space, spaces.Discrete)
            else MultiDiscrete(sizes(space))
        )
    if not isinstance(space, spaces.Box) or 0 in space.shape:
        return None
    low, high = (tuple(map(float, bounds.reshape(-1))) for bounds in (space.low, space.high))
    if np.issubdtype(space.dtype, np.integer) and max(map(abs, (*low, *high))) > _WHOLE_MAX:
        return None
    return Box(low, high)


def for_simulator(space: spaces.Space[Any]) -> Callable[[Actions], Actions]:
    """A function that converts N actions of the rollout for a simulator with the action space ``space``.

    The result is a copy, because a simulator may write into its actions.
    """
    shape, dtype = tuple(space.shape or ()), np.dtype(space.dtype)
    if not isinstance(space, spaces.Box):
        start = starts(space)
        return lambda actions: (
            (actions.reshape(-1, len(start)) + start).astype(dtype, copy=False).reshape(-1, *shape)
        )
    # In the type of the space, because conversion changes bounds: 0.1 as a float32 is above 0.1.
    between = np.result_type(np.float32, space.dtype)
    low, high = space.low.reshape(-1).astype(between), space.high.reshape(-1).astype(between)
    whole = bool(np.issubdtype(space.dtype, np.integer))

    def clip(actions: Actions) -> Actions:
        clipped: Actions = np.clip(actions.astype(between), low, high)
        return (
            (np.rint(clipped) if whole else clipped).astype(dtype, copy=False).reshape(-1, *shape)
        )

    return clip


def sizes(space: spaces.Space[Any]) -> tuple[int, ...]:
    """The number of values of each component of a Discrete, MultiDiscrete or MultiBinary ``space``, flattened."""
    if isinstance(space, spaces.MultiBinary):
        return (2,) * int(np.prod(space.shape))
    counts: Any = space.n if isinstance(space, spaces.Discrete) else space.nvec  # type: ignore[attr-defined]
    return tuple(map(int, np.ravel(counts)))


def starts(space: spaces.Space[Any]) -> NDArray[np.int64]:
    """The lowest value of each of these components."""
    return np.zeros(len(sizes(space)), np.int64) + np.ravel(getattr(space, "start", 0))


def in_words(numbers: ArrayLike) -> str:
    """``numbers`` as text that nodes compare; only one if all are equal."""
    distinct = np.unique(numbers)  # the bounds of an image are many
    found = [f"{number:.7g}" for number in (distinct if len(distinct) == 1 else np.ravel(numbers))]
    return found[0] if len(set(found)) == 1 else f"({', '.join(found)})"
