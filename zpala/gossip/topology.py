"""The graph of nodes that average with each other, and the rule that repairs it while nodes are missing."""

import hashlib
from collections.abc import Set
from dataclasses import dataclass

DIGEST_BYTES = 16
FILE_SUFFIXES = (".py", ".edges", ".edgelist")


@dataclass(frozen=True, slots=True)
class Topology:
    """The graph that says which nodes average with each other."""

    name: str  # the name that the user gave
    source: str  # the file that defines the topology
    size: int
    adjacency: tuple[frozenset[int], ...]

    def neighbours(self, index: int) -> frozenset[int]:
        return self.adjacency[index]

    def eccentricity(self, rank: int) -> int:
        """Returns the number of hops from ``rank`` to the farthest node."""
        hops = 0
        visited = level = {rank}
        while level := set().union(*(self.adjacency[other] for other in level)) - visited:
            visited |= level
            hops += 1
        return hops

    def repair_peers(self, rank: int, live: Set[int]) -> tuple[set[int], set[int]]:
        """Returns the neighbours of ``rank`` among the ``live`` nodes, and the missing nodes that affect this result.

        The nearest live node takes over the edges of a missing node; in a tie, the lowest rank does.
        This contracts edges of the graph. So the live nodes stay connected, no path gets longer, the
        number of edges doesn't grow, and a ring or a star keeps its shape.
        """
        live = {rank, *live}
        neighbours: set[int] = set()
        missing: set[int] = set()
        visited = {rank}
        taken_over = [rank]
        while taken_over:
            for other in self.adjacency[taken_over.pop()] - visited:
                visited.add(other)
                substitute, passed_over = self._nearest(other, live)
                missing |= passed_over
                if substitute == rank:
                    taken_over.append(other)
                else:
                    neighbours.add(substitute)
        return neighbours, missing

    def _nearest(self, start: int, live: set[int]) -> tuple[int, set[int]]:
        """Returns the live node nearest to ``start``, and the missing nodes that would be chosen instead if live."""
        nearer: set[int] = set()
        level = {start}
        while level.isdisjoint(live):
            nearer |= level
            level = set().union(*(self.adjacency[rank] for rank in level)) - nearer
        nearest = min(level & live)
        return nearest, nearer | {rank for rank in level if rank < nearest}

    def digest(self) -> str:
        """Returns a hash of the graph's edges as 32 hex digits, which nodes compare."""
        text = ";".join(",".join(map(str, sorted(row))) for row in self.adjacency)
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()
