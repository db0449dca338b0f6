"""Converts observations of any space to one array each, as the rollout stores them.

=================================  ====================================================================================================
space                              stored as
=================================  ====================================================================================================
image of uint8 from 0 to 255       uint8, as it came; the network divides by 255
Box of other whole numbers         float32, each number divided by the largest absolute value that its bounds allow, if that is above 1
Box of floats                      float32, as it came; an image with finite bounds is divided by the largest
MultiBinary                        float32, 0 or 1
Discrete, MultiDiscrete            float32, 1 at the value's place and 0 elsewhere; of several numbers, one such block after the other
Dict, Tuple                        uint8[row_bytes]: its parts in the order of their keys, each as above, named by key or index ("camera.0")
=================================  ====================================================================================================

Bounds of 2^30 and more count as infinite, because Gymnasium uses them for missing bounds. Vectors of uint8 from 0 to 255 are not divided:
such numbers are often codes, as in MiniGrid, and would hardly differ after a division by 255.

Images are stored as [channels, height, width]. An image is a Box of

* three axes, channels first or last, where height and width are at least ``IMAGE_MIN``. Two neighbouring axes of one length are height and
  width; if there are none, the shorter one of the first and the last axis has the channels.
* four axes, a stack of such images: all their channels, one image after the other.
* two axes, a grey one, if all its numbers have the same finite bounds. Others may be stacked values of different sensors.

Offsets of parts and the length of a row are multiples of 16 bytes, so that all parts can be views of float32.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.action_spaces import NO_BOUND, in_words, sizes, starts

ALIGNMENT = 16  # bytes
IMAGE_MIN = 8  # pixels, of height and width
ONE_HOT_MAX = 100_000  # longest one-hot vector


def aligned(nbytes: int) -> int:
    """The next multiple of ``ALIGNMENT``."""
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def is_image(shape: Sequence[int]) -> bool:
    """Whether a stored array of this shape is an image."""
    return len(shape) == 3 and min(shape[1:]) >= IMAGE_MIN


@dataclass(frozen=True, slots=True)
class ObservationPart:
    """One array of an observation: ``dtype`` uint8 or float32, ``offset`` bytes from the beginning of the row.

    Attributes:
        divisor: of its numbers, as text; empty: not divided.
    """

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    offset: int
    divisor: str = ""

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def describe(self) -> str:
        return f"{self.name} {describe_array(self.shape, self.dtype, self.divisor)}"


def describe_array(shape: Sequence[int], dtype: np.dtype[Any], divisor: str) -> str:
    """Type, shape and divisor of a stored array, as nodes compare them."""
    return f"{dtype}[{','.join(map(str, shape))}]{f' / {divisor}' if divisor else ''}"


def unpack(parts: Sequence[ObservationPart], rows: NDArray[np.uint8]) -> dict[str, NDArray[Any]]:
    """The parts of packed ``rows`` u8[..., row_bytes] by name, [..., *shape] each: views."""
    found = {}
    for part in parts:
        flat = rows[..., part.offset : part.offset + part.nbytes].view(part.dtype)
        found[part.name] = flat.reshape(*rows.shape[:-1], *part.shape)
    return found


class Packing:
    """How observations of a space are stored.

    Attributes:
        shape, dtype: of one stored observation.
        parts: of a ``Dict`` or ``Tuple``; empty where an observation is one array.
        divisor: see ``ObservationPart``.
    Raises:
        ValueError: a part of the space can't be stored; the text says which.
    """

    def __init__(self, space: spaces.Space[Any]) -> None:
        self.leaves = [_stored(path, leaf) for path, leaf in leaves(space)]
        if not self.leaves:
            raise ValueError(f"the observation space {space} is empty")
        first = self.leaves[0]
        self.parts: tuple[ObservationPart, ...] = ()
        self.shape, self.dtype, self.divisor = first.shape, first.dtype, first.divisor
        self._as_given = (
            isinstance(space, spaces.Box) and self.shape == space.shape and not self.divisor
        )
        if isinstance(space, spaces.Dict | spaces.Tuple):
            offset = 0
            for leaf in self.leaves:
                part = ObservationPart(leaf.name, leaf.shape, leaf.dtype, offset, leaf.divisor)
                self.parts += (part,)
                offset += aligned(part.nbytes)
            self.shape, self.dtype, self.divisor = (offset,), np.dtype(np.uint8), ""

    def pack(self, observations: Any, rows: NDArray[Any]) -> None:
        """Writes N observations, every array [N, ...], into ``rows`` [N, *shape]. A single one needs no first axis.

        Raises:
            UnsupportedEnvironment: they don't match the space.
        """
        if (
            self._as_given
            and type(observations) is np.ndarray
            and observations.dtype == self.dtype
            and observations.shape == self.shape
        ):
            # several times as fast as the checks, if the observations are valid
            rows[...] = observations
            return
        for leaf, into in zip(self.leaves, self._views(rows), strict=True):
            leaf.write(leaf.read(observations, len(rows)), into)

    def not_finite(self, rows: NDArray[Any]) -> str:
        """The first number in ``rows`` [N, *shape] that is NaN or infinite, as the beginning of a sentence; empty if there is none."""
        for leaf, view in zip(self.leaves, self._views(rows), strict=True):
            if view.dtype != np.uint8 and not np.isfinite(view).all():
                return f"{leaf.called} has the value {view[~np.isfinite(view)][0]}"
        return ""

    def _views(self, rows: NDArray[Any]) -> Iterable[NDArray[Any]]:
        return unpack(self.parts, rows).values() if self.parts else [rows]


def leaves(
    space: spaces.Space[Any], above: tuple[str | int, ...] = ()
) -> Iterator[tuple[tuple[str | int, ...], spaces.Space[Any]]]:
    """Every space inside ``space`` that is no ``Dict`` or ``Tuple``, with the keys and indices that lead there.

    Keys are sorted, so that a network gets the same input whatever their order in the ``Dict``.
    """
    if isinstance(space, spaces.Dict):
        for key in sorted(space.spaces, key=_key_order):
            yield from leaves(space[key], (*above, key))
    elif isinstance(space, spaces.Tuple):
        for index, inner in enumerate(space.spaces):
            yield from leaves(inner, (*above, index))
    else:
        yield above, space


def _key_order(key: str | int) -> tuple[bool, str | int]:
    """Sorts integers before strings, because a ``Dict`` may have both."""
    return isinstance(key, str), key


class Leaf(ABC):
    """One array of an observation.

    Attributes:
        given, given_dtype: as the space has it.
        shape, dtype, divisor: as it is stored, see ``ObservationPart``.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any] = np.dtype(np.float32)
    divisor = ""

    def __init__(
        self, path: tuple[str | int, ...], given: tuple[int, ...], given_dtype: np.dtype[Any]
    ) -> None:
        self._path, self.name = path, ".".join(map(str, path))
        self.called = f"the observation {self.name!r}" if path else "the observation"
        self.given, self.given_dtype = given, given_dtype

    @abstractmethod
    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        """Stores N values [N, *given] as [N, *shape]."""

    def read(self, observations: Any, count: int) -> NDArray[Any]:
        """Its array [count, *given] in ``observations``. Raises UnsupportedEnvironment for wrong shapes and lossy conversions."""
        for key in self._path:
            places = (
                range(len(observations)) if isinstance(observations, tuple | list) else observations
            )
            # a Dict may have whole numbers as its keys
            if not isinstance(places, Mapping | range) or key not in places:
                raise UnsupportedEnvironment(
                    f"the observation is {observations!r}, its space says that it has the part {key!r}"
                )
            observations = observations[key]
        array = np.asarray(observations)
        expected = (count, *self.given)
        if array.shape == self.given and count == 1:
            array = array[np.newaxis]
        elif array.shape != expected:
            if [n for n in array.shape if n != 1] != [n for n in expected if n != 1]:
                raise UnsupportedEnvironment(
                    f"{self.called} has the shape {array.shape}, its space says {self.given if count == 1 else expected}"
                )
            array = array.reshape(expected)
        if array.dtype == self.given_dtype:
            return array
        if array.dtype.kind not in "biuf":
            raise UnsupportedEnvironment(
                f"{self.called} has the type {array.dtype}, its space says {self.given_dtype}"
            )
        if self.given_dtype.kind != "f":  # fractions of 0 to 1 would all become 0
            with np.errstate(invalid="ignore"):
                lost = array != array.astype(self.given_dtype)
            if np.any(lost):
                raise UnsupportedEnvironment(
                    f"{self.called} has the value {array[lost][0]} ({array.dtype}), its space says {self.given_dtype}"
                )
        return array


class Numbers(Leaf):
    """A Box or MultiBinary: an image's axes are put into ``order``, then everything is divided by ``divisors``."""

    def __init__(self, path: tuple[str | int, ...], space: spaces.Box | spaces.MultiBinary) -> None:
        super().__init__(path, tuple(space.shape), np.dtype(space.dtype))
        low, high = (
            (space.low, space.high)
            if isinstance(space, spaces.Box)
            else (np.zeros(self.given), np.ones(self.given))
        )
        is_bytes = self.given_dtype == np.uint8 and bool((low == 0).all() and (high == 255).all())
        self.order = _image_order(self.given, low, high)
        self.shape = self.given or (1,)
        if self.order is not None:
            ordered = [self.given[axis] for axis in self.order]
            self.shape = (math.prod(ordered[:-2]), *ordered[-2:])
        self.divisors: NDArray[np.float32] = np.ones((), np.float32)
        if is_bytes and self.order is not None:
            self.dtype = np.dtype(np.uint8)
        elif self.order is not None or (self.given_dtype.kind != "f" and not is_bytes):
            largest = np.maximum(
                np.abs(low.astype(np.float64)), np.abs(high.astype(np.float64))
            ).reshape(self.shape)
            if self.order is not None:
                largest = largest.max()
            self.divisors = np.where((largest > 1.0) & (largest < NO_BOUND), largest, 1.0).astype(
                np.float32
            )
            if (self.divisors != 1.0).any():
                self.divisor = in_words(self.divisors)

    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        if self.order is not None:
            values = values.transpose(0, *(axis + 1 for axis in self.order))
        values = values.reshape(into.shape)
        if self.divisor:
            np.divide(values, self.divisors, out=into, casting="unsafe")
        else:
            into[...] = values


class Choices(Leaf):
    """Numbers with few values each, as one-hot vectors: a cell is 1 where its ``number`` has its ``value``."""

    def __init__(
        self, path: tuple[str | int, ...], space: spaces.Discrete | spaces.MultiDiscrete[Any]
    ) -> None:
        super().__init__(path, tuple(space.shape or ()), np.dtype(space.dtype))
        count, start = sizes(space), starts(space)
        self.number = np.repeat(np.arange(len(count)), count)
        self.value = np.concatenate(
            [np.arange(first, first + n) for first, n in zip(start, count, strict=True)]
        )
        self.shape = (len(self.value),)

    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        values = values.reshape(len(into), -1)
        marks = values[:, self.number] == self.value
        if np.count_nonzero(marks) != values.size:
            raise UnsupportedEnvironment(
                f"{self.called} has the value {values.tolist()}, which its space does not have"
            )
        into[...] = marks


def describe_spaces(
    observation: spaces.Space[Any], action: spaces.Space[Any], unwrapped: spaces.Space[Any] | None
) -> dict[str, str]:
    """Describes the action space and every part of the observation space. ``unwrapped`` is the observation space without wrappers."""
    described = {"action space": _describe(action)}
    for path, leaf in leaves(observation):
        name = " ".join(["observation space", *map(str, path)])
        described[name] = _describe(leaf)
    if isinstance(unwrapped, spaces.Dict) and isinstance(observation, spaces.Box):
        # FlattenObservation follows the order of the keys
        described["observation space"] += f", made of {_key_list(unwrapped)}"
    return described


def _describe(space: spaces.Space[Any]) -> str:
    """Describes a space that is no ``Dict`` or ``Tuple``. Unlike its ``repr``, the text is equal in all versions of NumPy and Gymnasium."""
    if isinstance(space, spaces.Box):
        return f"Box{list(space.shape)} from {in_words(space.low)} to {in_words(space.high)}"
    return f"Discrete{list(sizes(space))} from {in_words(starts(space))}"


def _key_list(space: spaces.Space[Any]) -> str:
    """The keys of nested ``Dict`` spaces in their own order, such as ``(goal, agent(x, y))``."""
    if not isinstance(space, spaces.Dict):
        return ""
    keys = [f"{key}{_key_list(inner)}" for key, inner in space.spaces.items()]
    return f"({', '.join(keys)})"


def _stored(path: tuple[str | int, ...], space: spaces.Space[Any]) -> Leaf:
    """How one array of an observation is stored."""
    what = f"the observation {'.'.join(map(str, path))!r}" if path else "the observation"
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        if sum(sizes(space)) > ONE_HOT_MAX:
            raise ValueError(f"{what} is {space}, which has more than {ONE_HOT_MAX:,} values")
        return Choices(path, space)
    if not isinstance(space, spaces.Box | spaces.MultiBinary):
        raise ValueError(f"{what} is of the type {type(space).__name__}")
    if 0 in space.shape:
        raise ValueError(f"{what} has the shape {space.shape}, so it contains no numbers")
    return Numbers(path, space)


def _image_order(
    shape: tuple[int, ...], low: NDArray[Any], high: NDArray[Any]
) -> tuple[int, ...] | None:
    """The axes of an image in the order (stack, channels, height, width); None: it is no image."""
    if len(shape) == 2:
        same_bounds = (low == low[0, 0]).all() and (high == high[0, 0]).all()
        same_bounds &= max(abs(float(low[0, 0])), abs(float(high[0, 0]))) < NO_BOUND
        return (0, 1) if min(shape) >= IMAGE_MIN and same_bounds else None
    if len(shape) not in (3, 4):
        return None
    first, middle, last = shape[-3:]
    channels_last = middle != last and (first == middle or last < first)
    if min((first, middle) if channels_last else (middle, last)) < IMAGE_MIN:
        return None
    order = (2, 0, 1) if channels_last else (0, 1, 2)
    return order if len(shape) == 3 else (0, *(axis + 1 for axis in order))
