r"""The default topology: all nodes average with each other, in clusters of up to 17 nodes.

::

        0 ───── 1
        │ \   / │
        │   X   │
        │ /   \ │
        3 ───── 2

Up to 17 nodes, the degree is size - 1 and the diameter is 1. A larger cluster uses the graph of
``exponential``, in which a node averages with the nodes 1, 2, 4, 8, ... places away. Its degree
is about 2 log2(size), so a node needs few connections, and parameters mix almost as fast.
"""

EVERYONE_MAX = 17


def neighbours(index: int, size: int) -> set[int]:
    """Returns all other nodes, or in a large cluster the nodes at distance 1, 2, 4, ..."""
    if size <= EVERYONE_MAX:
        return set(range(size)) - {index}
    distances = [1 << power for power in range(size.bit_length()) if 2 << power <= size]
    return {(index + sign * distance) % size for distance in distances for sign in (-1, 1)}
