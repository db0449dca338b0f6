r"""A ring in which every node also has a shortcut to a distant node.

::

        0 ──── 1 ──── 2
        │ \           │
        │   \         │       Shortcuts of 8 nodes, from each in turn:
        7     \       3       0-5 (drawn), 1-4, 2-0, 3-7, 4-6, 5-2, 6-1, 7-5
        │       \     │
        │         \   │
        6 ──────── 5 ─ 4

Paths are short with few connections: the mean degree is about 4 for any size, and the diameter
is about log(size). The shortcuts depend only on the size, so all nodes compute the same graph
without messages.

Source: "Collective dynamics of small-world networks" (Watts and Strogatz, 1998). Here, edges
are added instead of moved.
"""

from functools import cache


def neighbours(index: int, size: int) -> set[int]:
    """Returns the two neighbours on the ring, and the nodes that share a shortcut with this one."""
    ring = {(index - 1) % size, (index + 1) % size}
    return (ring | set(_arrivals(size)[index]) | {_shortcut(index, size)}) - {index}


@cache
def _arrivals(size: int) -> list[list[int]]:
    """Returns, for each node, the nodes whose shortcuts end there."""
    arrivals: list[list[int]] = [[] for _ in range(size)]
    for start in range(size):
        arrivals[_shortcut(start, size)].append(start)
    return arrivals


def _shortcut(start: int, size: int) -> int:
    """Returns the node at which the shortcut from ``start`` ends.

    It is 2 to size - 2 places further on the ring. Knuth's multiplicative hash picks the distance.
    """
    if size < 4:
        return start
    scattered = (start + 1) * 2654435761 % 2**32 * (size - 3) >> 32
    return (start + 2 + scattered) % size
