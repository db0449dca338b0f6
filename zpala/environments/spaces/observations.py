"""Encodes each observation, of any space, as the single array that the rollout stores.

* An image of uint8 from 0 to 255 stays uint8. The network divides it by 255.
* A Box of other integers becomes float32. Each number is divided by the largest absolute value that
  its bounds allow, if that is above 1.
* A Box of floats becomes float32. An image with finite bounds is divided by its largest bound.
* MultiBinary becomes float32 zeros and ones.
* Discrete becomes a one-hot vector of float32. MultiDiscrete becomes several, concatenated.
* Dict and Tuple become a packed row, uint8[row_bytes]. It holds their parts in the order of their
  keys, each converted as above. A part is named by its keys and indices, such as "camera.0".

Bounds of 2^30 and more count as infinite, because Gymnasium uses them for missing bounds. Vectors
of uint8 from 0 to 255 are not divided: such numbers are often codes, as in MiniGrid, and would
hardly differ after a division by 255.

Images are stored as [channels, height, width]. A Box counts as an image in two cases:

* It has three or more axes, and two of them, height and width, are at least ``IMAGE_MIN`` long. All
  other axes, such as colours and stacked frames, are merged into the channels. If several pairs of
  axes are long enough, neighbouring axes are preferred, then equal lengths, then the larger area.
* It has two axes, and all its numbers have the same finite bounds: a grey image. Floats may lack
  the upper bound: a depth image. With other bounds, it may be a stack of values from different sensors.

The offsets of parts and the length of a row are multiples of 16 bytes, so that every part can be
viewed as float32.
"""

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.environments.spaces.action_memory import PART
from zpala.environments.spaces.actions import sizes, starts
from zpala.errors import UnsupportedEnvironment
from zpala.rl.action_spaces import NO_BOUND, format_numbers
from zpala.rl.observation_layout import IMAGE_MIN, ObservationPart, aligned, unpack

ONE_HOT_MAX = 100_000  # The largest length of a one-hot vector.
SINGLE_PART = "observation"  # the part name of a single-array observation when action memory is on
Keys = tuple[str | int, ...]  # the keys and indices that lead to an array in a Dict or Tuple


class ObservationEncoder:
    """Converts each observation of a Gymnasium space to one array of ``shape`` and ``dtype``.

    ``memory_size`` reserves room at the array's end for that many moving averages of past actions, which ``pack``
    leaves unchanged. ``depth_images`` is the setting of that name. The constructor raises ValueError if a subspace
    can't be encoded.
    """

    def __init__(self, space: spaces.Space[Any], memory_size: int = 0, depth_images: bool = True) -> None:
        self.leaves = [_leaf_for(path, leaf, depth_images) for path, leaf in leaves(space)]
        if not self.leaves:
            raise ValueError(f"the observation space {space} is empty")
        first = self.leaves[0]
        self.parts: tuple[ObservationPart, ...] = ()  # A single array without action memory has no parts.
        self.shape = first.shape
        self.dtype = first.dtype
        self.divisor = first.divisor
        self._needs_no_conversion = isinstance(space, spaces.Box) and self.shape == space.shape and not self.divisor
        if isinstance(space, spaces.Dict | spaces.Tuple) or memory_size:
            arrays = [(leaf.name or SINGLE_PART, leaf.shape, leaf.dtype, leaf.divisor) for leaf in self.leaves]
            if memory_size:
                if PART in [leaf.name for leaf in self.leaves]:
                    raise ValueError(f"the observation has a part {PART!r}, and action_memory needs that name")
                arrays.append((PART, (memory_size,), np.dtype(np.float32), ""))
            offset = 0
            for name, shape, dtype, divisor in arrays:
                part = ObservationPart(name, shape, dtype, offset, divisor)
                self.parts += (part,)
                offset += aligned(part.nbytes)
            self._needs_no_conversion = False
            self.shape = (offset,)
            self.dtype = np.dtype(np.uint8)
            self.divisor = ""

    def pack(self, observations: Any, rows: NDArray[Any]) -> None:
        """Checks and converts N observations, and writes them into ``rows`` [N, ...].

        Every array in ``observations`` has the shape [N, ...]. If N is 1, that axis is optional.
        """
        if (
            self._needs_no_conversion
            and type(observations) is np.ndarray
            and observations.dtype == self.leaves[0].space_dtype
            and observations.shape in (self.shape, rows.shape)
        ):
            # This shortcut is several times as fast as the checks in ``LeafEncoder.read``.
            rows[...] = observations
            return
        for leaf, into in zip(self.leaves, self._views(rows), strict=True):
            leaf.write(leaf.read(observations, len(rows)), into)

    def not_finite(self, rows: NDArray[Any]) -> str:
        """Describes the first NaN or infinity in the stored ``rows``, or returns ""."""
        if not self.parts and (rows.itemsize == 1 or np.count_nonzero(np.isfinite(rows)) == rows.size):
            return ""  # This is the fast path for single-array observations.
        for leaf, view in zip(self.leaves, self._views(rows), strict=True):
            if view.dtype != np.uint8 and np.count_nonzero(np.isfinite(view)) < view.size:
                return f"{leaf.label} has the value {view[~np.isfinite(view)][0]}"
        return ""

    def _views(self, rows: NDArray[Any]) -> Iterable[NDArray[Any]]:
        return unpack(self.parts[: len(self.leaves)], rows).values() if self.parts else [rows]


def leaves(space: spaces.Space[Any], path: Keys = ()) -> Iterator[tuple[Keys, spaces.Space[Any]]]:
    """Yields the path and the space of each array in nested ``Dict`` and ``Tuple`` spaces.

    Keys are sorted, so that a network gets the same input whatever their order in the ``Dict``.
    """
    if isinstance(space, spaces.Dict):
        # A Dict may have both integers and strings as keys.
        for key in sorted(space.spaces, key=lambda key: (isinstance(key, str), key)):
            yield from leaves(space[key], (*path, key))
    elif isinstance(space, spaces.Tuple):
        for index, inner in enumerate(space.spaces):
            yield from leaves(inner, (*path, index))
    else:
        yield path, space


class LeafEncoder(ABC):
    """Checks one array of an observation, and converts it to the stored ``shape`` and ``dtype``."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any] = np.dtype(np.float32)
    divisor = ""  # the number that the array is divided by, for messages

    def __init__(self, path: Keys, space_shape: tuple[int, ...], space_dtype: np.dtype[Any]) -> None:
        self._path = path
        self.name = ".".join(map(str, path))
        self.label = _label(path)
        self.space_shape = space_shape
        self.space_dtype = space_dtype

    @abstractmethod
    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        """Converts ``values`` [N, *space_shape], and writes them to ``into`` [N, *shape]."""

    def read(self, observations: Any, count: int) -> NDArray[Any]:
        """Extracts this array [count, *space_shape] from the nested ``observations``.

        It raises UnsupportedEnvironment if the array is missing or doesn't fit its space.
        """
        for key in self._path:
            is_sequence = isinstance(observations, tuple | list)
            keys = range(len(observations)) if is_sequence else observations
            # The type of the key doesn't tell a Tuple from a Dict, which may have integer keys.
            if not isinstance(keys, Mapping | range) or key not in keys:
                raise UnsupportedEnvironment(
                    f"the observation is {observations!r}, its space says that it has the part {key!r}"
                )
            observations = observations[key]
        array = np.asarray(observations)
        expected = (count, *self.space_shape)
        if array.shape == self.space_shape and count == 1:
            array = array[np.newaxis]
        elif array.shape != expected:
            if [n for n in array.shape if n != 1] != [n for n in expected if n != 1]:
                raise UnsupportedEnvironment(
                    f"{self.label} has the shape {array.shape}, "
                    f"its space says {self.space_shape if count == 1 else expected}"
                )
            array = array.reshape(expected)
        if array.dtype == self.space_dtype:
            return array
        if array.dtype.kind not in "biuf":
            raise UnsupportedEnvironment(f"{self.label} has the type {array.dtype}, its space says {self.space_dtype}")
        # A cast to integers would silently turn fractions between 0 and 1 into 0.
        if self.space_dtype.kind != "f":
            with np.errstate(invalid="ignore"):
                lost = array != array.astype(self.space_dtype)
            if np.any(lost):
                raise UnsupportedEnvironment(
                    f"{self.label} has the value {array[lost][0]} ({array.dtype}), its space says {self.space_dtype}"
                )
        return array


class BoxEncoder(LeafEncoder):
    """Converts an array of a Box or MultiBinary space."""

    def __init__(self, path: Keys, space: spaces.Box | spaces.MultiBinary, depth_images: bool = True) -> None:
        super().__init__(path, tuple(space.shape), np.dtype(space.dtype))
        if isinstance(space, spaces.Box):
            low, high = space.low, space.high
        else:
            low, high = np.zeros(self.space_shape), np.ones(self.space_shape)
        is_bytes = self.space_dtype == np.uint8 and bool((low == 0).all() and (high == 255).all())
        self.order = _image_order(self.space_shape, low, high, depth_images and self.space_dtype.kind == "f")
        self.shape = self.space_shape or (1,)
        if self.order is not None:
            ordered = [self.space_shape[axis] for axis in self.order]
            self.shape = (math.prod(ordered[:-2]), *ordered[-2:])
        self.divisors: NDArray[np.float32] = np.ones((), np.float32)
        if is_bytes and self.order is not None:
            self.dtype = np.dtype(np.uint8)
        elif self.order is not None or (self.space_dtype.kind != "f" and not is_bytes):
            largest = np.maximum(np.abs(low.astype(np.float64)), np.abs(high.astype(np.float64)))
            largest = largest.reshape(self.shape)
            if self.order is not None:
                largest = np.asarray(largest.max())
            is_scaled = (largest > 1.0) & (largest < NO_BOUND)
            self.divisors = np.where(is_scaled, largest, 1.0).astype(np.float32)
            if (self.divisors != 1.0).any():
                self.divisor = format_numbers(self.divisors)

    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        if self.order is not None:
            values = values.transpose(0, *(axis + 1 for axis in self.order))
        values = values.reshape(into.shape)
        if self.divisor:
            np.divide(values, self.divisors, out=into, casting="unsafe")
        else:
            into[...] = values


class OneHotEncoder(LeafEncoder):
    """Converts a Discrete or MultiDiscrete observation to concatenated one-hot vectors."""

    def __init__(self, path: Keys, space: spaces.Discrete | spaces.MultiDiscrete[Any]) -> None:
        super().__init__(path, tuple(space.shape or ()), np.dtype(space.dtype))
        count = sizes(space)
        start = starts(space)
        # An element of the result is 1 if the component ``number`` has the value ``value``.
        self.number = np.repeat(np.arange(len(count)), count)
        self.value = np.concatenate([np.arange(first, first + n) for first, n in zip(start, count, strict=True)])
        self.shape = (len(self.value),)

    def write(self, values: NDArray[Any], into: NDArray[Any]) -> None:
        values = values.reshape(len(into), -1)
        one_hot = values[:, self.number] == self.value
        if np.count_nonzero(one_hot) != values.size:
            raise UnsupportedEnvironment(f"{self.label} has the value {values.tolist()}, which its space does not have")
        into[...] = one_hot


def describe_spaces(
    observation: spaces.Space[Any], action: spaces.Space[Any], unwrapped: spaces.Space[Any] | None
) -> dict[str, str]:
    """Returns the shape and bounds of the action space and of each observation array, by label.

    ``unwrapped`` is the observation space without the wrappers.
    """
    described = {"action space": _describe(action)}
    for path, leaf in leaves(observation):
        name = " ".join(["observation space", *map(str, path)])
        described[name] = _describe(leaf)
    if isinstance(unwrapped, spaces.Dict) and isinstance(observation, spaces.Box):
        # The order of the keys matters, because FlattenObservation follows it.
        described["observation space"] += f", made of {_key_list(unwrapped)}"
    return described


def _describe(space: spaces.Space[Any]) -> str:
    """Formats the shape and bounds of a Box or discrete space, such as "Box[4] from -1 to 1".

    Unlike the space's ``repr``, the result is the same in all versions of NumPy and Gymnasium.
    """
    if isinstance(space, spaces.Box):
        bounds = f"from {format_numbers(space.low)} to {format_numbers(space.high)}"
        return f"Box{list(space.shape)} {bounds}"
    return f"Discrete{list(sizes(space))} from {format_numbers(starts(space))}"


def _key_list(space: spaces.Space[Any]) -> str:
    """Returns the keys of nested ``Dict`` spaces, unsorted, such as ``(goal, agent(x, y))``."""
    if not isinstance(space, spaces.Dict):
        return ""
    keys = [f"{key}{_key_list(inner)}" for key, inner in space.spaces.items()]
    return f"({', '.join(keys)})"


def _label(path: Keys) -> str:
    return f"the observation {'.'.join(map(str, path))!r}" if path else "the observation"


def _leaf_for(path: Keys, space: spaces.Space[Any], depth_images: bool) -> LeafEncoder:
    label = _label(path)
    if isinstance(space, spaces.Discrete | spaces.MultiDiscrete):
        if sum(sizes(space)) > ONE_HOT_MAX:
            raise ValueError(f"{label} is {space}, which has more than {ONE_HOT_MAX:,} values")
        return OneHotEncoder(path, space)
    if not isinstance(space, spaces.Box | spaces.MultiBinary):
        raise ValueError(f"{label} is of the type {type(space).__name__}")
    if 0 in space.shape:
        raise ValueError(f"{label} has the shape {space.shape}, so it contains no numbers")
    return BoxEncoder(path, space, depth_images)


def _image_order(
    shape: tuple[int, ...], low: NDArray[Any], high: NDArray[Any], may_be_depth: bool
) -> tuple[int, ...] | None:
    """Returns the axes of an image with its channels first, or None if the Box is no image."""
    if len(shape) == 2:
        same_bounds = (low == low[0, 0]).all() and (high == high[0, 0]).all()
        is_bounded = abs(float(low[0, 0])) < NO_BOUND and (may_be_depth or abs(float(high[0, 0])) < NO_BOUND)
        return (0, 1) if min(shape) >= IMAGE_MIN and same_bounds and is_bounded else None

    def preference(pair: tuple[int, int]) -> tuple[int, ...]:
        first, second = pair
        return second == first + 1, shape[first] == shape[second], shape[first] * shape[second], first

    long_axes = [axis for axis, length in enumerate(shape) if length >= IMAGE_MIN]
    if len(long_axes) < 2:
        return None
    height_and_width = max(itertools.combinations(long_axes, 2), key=preference)
    channels = [axis for axis in range(len(shape)) if axis not in height_and_width]
    return (*channels, *height_and_width)
