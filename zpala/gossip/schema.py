"""The layout of the flat parameter vector, with a fingerprint that nodes compare.

Names, shapes and offsets only: ``FlatVector`` builds the vector. Offsets and sizes count float32 elements, never bytes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import msgpack

ELEMENT_BYTES = 4  # float32, the only dtype that the vector has
FINGERPRINT_BYTES = 16


@dataclass(frozen=True)
class Schema:
    """The whole vector.

    Args:
        entries: (name, shape, offset, size) of every tensor, row-major, in ascending order without overlap. Gaps between them are padding,
            which stays 0.
        numel: length of the vector in elements, padding included.
        learnt_from: the offset of an entry, or ``numel``. The tensors before it are running statistics. They are averaged, too, but don't
            count for norms and distances, because their size differs from that of parameters. It follows from the names.
    """

    entries: Sequence[tuple[str, tuple[int, ...], int, int]]
    numel: int
    learnt_from: int = 0

    @property
    def nbytes(self) -> int:
        """Length of the vector in bytes, which is the length of every payload."""
        return self.numel * ELEMENT_BYTES

    @property
    def fingerprint(self) -> str:
        """32 hex digits, equal on two nodes exactly when names, order, shapes, offsets and length are equal, whatever their devices."""
        return hashlib.blake2b(
            msgpack.packb([self.entries, self.numel]), digest_size=FINGERPRINT_BYTES
        ).hexdigest()
