"""The spaces of the policy's actions, named as in Gymnasium. PyTorch is imported late, for worker processes."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

if TYPE_CHECKING:
    import torch

Actions = NDArray[Any]  # A batch of actions [N, *space.shape] in the dtype of the space.

# A bound of actions or observations that is at least this large counts as infinite. Spaces often
# use a huge number, such as the largest float32, to mean "no bound".
NO_BOUND = 2.0**30


@dataclass(frozen=True, slots=True)
class Discrete:
    """An action space in which an action is one of ``n`` choices."""

    n: int
    shape: ClassVar[tuple[int, ...]] = ()  # The shape of one action in the rollout.

    @property
    def dtype(self) -> torch.dtype:
        import torch

        return torch.int64

    @property
    def sizes(self) -> tuple[int, ...]:
        """The tuple ``(n,)``, so that callers can treat this space like a ``MultiDiscrete``."""
        return (self.n,)

    def describe(self) -> str:
        return f"discrete {self.n}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns uniformly distributed random actions of the shape [*size]."""
        return rng.integers(0, self.n, size)


@dataclass(frozen=True, slots=True)
class MultiDiscrete:
    """An action space with K simultaneous choices. Choice k has ``sizes[k]`` possible values."""

    sizes: tuple[int, ...]

    @property
    def dtype(self) -> torch.dtype:
        import torch

        return torch.int64

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.sizes),)

    def describe(self) -> str:
        return f"multi_discrete {','.join(map(str, self.sizes))}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns uniformly distributed random actions of the shape [*size, K]."""
        return rng.integers(0, self.sizes, (*size, *self.shape))


@dataclass(frozen=True, slots=True)
class Box:
    """A continuous action space of D numbers, flattened from the environment's shape.

    ``low`` and ``high`` are infinite where there is no bound.
    """

    low: tuple[float, ...]
    high: tuple[float, ...]

    @property
    def dtype(self) -> torch.dtype:
        import torch

        return torch.float32

    @property
    def shape(self) -> tuple[int, ...]:
        return (len(self.low),)

    @property
    def is_bounded(self) -> bool:
        return max(map(abs, (*self.low, *self.high))) < NO_BOUND

    def describe(self) -> str:
        return f"box {len(self.low)}: {format_numbers(self.low)} to {format_numbers(self.high)}"

    def sample(self, rng: np.random.Generator, *size: int) -> Actions:
        """Returns random actions [*size, D]: uniform in bounded dimensions, and clipped normal in the others."""
        low, high = np.array(self.low), np.array(self.high)
        is_bounded = np.isfinite(low) & np.isfinite(high)
        shape = (*size, *self.shape)
        uniform = rng.uniform(np.where(is_bounded, low, 0), np.where(is_bounded, high, 1), shape)
        normal = rng.normal(size=shape).clip(low, high)
        return np.where(is_bounded, uniform, normal).astype(np.float32)


ActionSpace = Discrete | MultiDiscrete | Box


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
