"""Node 0 averages with all other nodes, and they average only with node 0.

::

            1
            │
        4 ─ 0 ─ 2
            │
            3

The degree is size - 1 for node 0 and 1 for the others, and the diameter is 2. A node takes part
in one exchange at a time, so node 0 is the bottleneck. Use this topology only for comparisons.
"""


def neighbours(index: int, size: int) -> set[int]:
    """Returns all other nodes for node 0, and only node 0 for any other node."""
    return set(range(1, size)) if index == 0 else {0}
