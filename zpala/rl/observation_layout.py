"""The layout of stored observations: images, and rows of bytes that hold several arrays."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

ALIGNMENT = 16  # Parts of a packed row start at multiples of this many bytes.
IMAGE_MIN = 8  # The smallest height and width of an image, in pixels.


def aligned(nbytes: int) -> int:
    return math.ceil(nbytes / ALIGNMENT) * ALIGNMENT


def is_image(shape: Sequence[int]) -> bool:
    """Returns whether ``shape`` is [channels, height, width], at least ``IMAGE_MIN`` per side."""
    return len(shape) == 3 and min(shape[1:]) >= IMAGE_MIN


@dataclass(frozen=True, slots=True)
class ObservationPart:
    """One array of a ``Dict`` or ``Tuple`` observation. The whole observation is stored as one row of bytes."""

    name: str  # the keys and indices that lead to the array, joined with dots
    shape: tuple[int, ...]
    dtype: np.dtype[Any]  # uint8 or float32
    offset: int  # the number of bytes in the row before the array
    divisor: str = ""  # the array's scaling divisor, formatted for messages; empty if it is unscaled

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def describe(self) -> str:
        """Returns the name, dtype, shape and any scaling divisor, such as "position float32[2] / 10"."""
        return f"{self.name} {describe_array(self.shape, self.dtype, self.divisor)}"


def describe_array(shape: Sequence[int], dtype: np.dtype[Any], divisor: str) -> str:
    """Formats an array's type and any scaling ``divisor`` for messages, such as "float32[2]" or "float32[2] / 10"."""
    description = f"{dtype}[{','.join(map(str, shape))}]"
    return f"{description} / {divisor}" if divisor else description


def unpack(parts: Sequence[ObservationPart], rows: NDArray[np.uint8]) -> dict[str, NDArray[Any]]:
    """Returns a view [..., *shape] of each of the ``parts`` in ``rows`` u8[..., row_bytes]."""
    views = {}
    for part in parts:
        flat = rows[..., part.offset : part.offset + part.nbytes].view(part.dtype)
        views[part.name] = flat.reshape(*rows.shape[:-1], *part.shape)
    return views
