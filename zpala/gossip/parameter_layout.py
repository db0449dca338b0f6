"""The layout of the flat parameter vector, with a fingerprint that nodes compare.

This module knows only names, shapes and offsets; ``FlatVector`` builds the vector. Offsets and
sizes count float32 elements, never bytes.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import msgpack

ELEMENT_BYTES = 4  # The vector contains only float32.
FINGERPRINT_BYTES = 16


@dataclass(frozen=True)
class ParameterLayout:
    """The layout of the vector that holds all tensors of a model."""

    # The (name, shape, offset, size) of every tensor, in ascending order and without overlap.
    # Tensors are stored row-major. Gaps between them are padding, which stays 0.
    entries: Sequence[tuple[str, tuple[int, ...], int, int]]
    numel: int
    # The tensors before this offset are running statistics. They are averaged, too, but don't count
    # for norms and distances, because their magnitude differs from that of parameters.
    trainable_from: int = 0
    # False for the sums of an observation normaliser. They grow with the steps and with every new state, so
    # ``plausibility`` must not compare them.
    compares_statistics: bool = True

    @property
    def nbytes(self) -> int:
        return self.numel * ELEMENT_BYTES

    @property
    def fingerprint(self) -> str:
        """A digest of all names, shapes and offsets, and of the length, as 32 hex digits."""
        layout = msgpack.packb([self.entries, self.numel])
        return hashlib.blake2b(layout, digest_size=FINGERPRINT_BYTES).hexdigest()
