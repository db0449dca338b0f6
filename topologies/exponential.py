"""Each node averages with the nodes 1, 2, 4, 8, ... places before and after it on a ring.

::

        node 0 of 16:   0 ─ 1   2       4               8       (and the same to the left)
                        ├───┘   │       │               │
                        ├───────┘       │               │
                        ├───────────────┘               │
                        └───────────────────────────────┘

Parameters mix almost as fast as in a complete graph, with few connections. The degree is about
2 log2(size) - 1, and the diameter about log2(size) / 2. Any number of nodes works.

Source: the exponential graph of "Stochastic Gradient Push" (Assran et al., 2019), made
symmetric.
"""


def neighbours(index: int, size: int) -> set[int]:
    """Returns the nodes at distance 1, 2, 4, ... up to half the ring, in both directions."""
    distances = [1 << power for power in range(size.bit_length()) if 2 << power <= size]
    distances = distances or [1]
    peers = {(index + sign * distance) % size for distance in distances for sign in (-1, 1)}
    return peers - {index}
