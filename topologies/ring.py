"""Each node averages with the node before it and the node after it.

::

        0 ── 1 ── 2
        │         │
        5 ── 4 ── 3

The ring has the fewest connections and mixes parameters most slowly. The degree is 2 (1 for two
nodes), and the diameter is size / 2. Mixing takes about size^3 exchanges, so use it only for
small clusters.
"""


def neighbours(index: int, size: int) -> set[int]:
    """Returns the previous and the next node. The last node is next to the first."""
    return {(index - 1) % size, (index + 1) % size} - {index}
