"""The graph of nodes that average with each other: one set of neighbours for each rank."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

DIGEST_BYTES = 16


@dataclass(frozen=True, slots=True)
class Topology:
    """A graph over ``size`` nodes. ``name``: as the user gave it; ``source``: its file."""

    name: str
    source: str
    size: int
    adjacency: tuple[frozenset[int], ...]

    def neighbours(self, index: int) -> frozenset[int]:
        """The ranks that node ``index`` (0 to size - 1) can average with."""
        return self.adjacency[index]

    def digest(self) -> str:
        """32 hex digits, equal exactly for equal graphs."""
        text = ";".join(",".join(map(str, sorted(row))) for row in self.adjacency)
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()
