"""The graph of nodes that average with each other: one set of neighbours for each rank."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

DIGEST_BYTES = 16


@dataclass(frozen=True, slots=True)
class Topology:
    """The graph that says which nodes average with each other."""

    name: str  # the name that the user gave
    source: str  # the file that defines the topology
    size: int
    adjacency: tuple[frozenset[int], ...]

    def neighbours(self, index: int) -> frozenset[int]:
        return self.adjacency[index]

    def digest(self) -> str:
        """Returns a hash of the graph's edges as 32 hex digits, which nodes compare."""
        text = ";".join(",".join(map(str, sorted(row))) for row in self.adjacency)
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()
