r"""Each node averages with the nodes whose index differs from its own in one bit.

::

          6 ────── 7
         /│       /│
        2 ────── 3 │
        │ 4 ─────│ 5
        │/       │/
        0 ────── 1

The nodes are the corners of a cube with log2(size) dimensions, so the degree and the diameter
are log2(size). The size must be 1, 2, 4, 8, ...; ``exponential`` is similar and takes any size.
"""


def neighbours(index: int, size: int) -> set[int]:
    """Returns the nodes whose index differs from ``index`` in exactly one bit.

    Raises:
        ValueError: ``size`` is not a power of two.
    """
    dimensions = size.bit_length() - 1
    if size != 1 << dimensions:
        raise ValueError(
            f"a hypercube needs a power of two, {1 << dimensions} or {2 << dimensions} nodes; "
            "'exponential' takes any size"
        )
    return {index ^ (1 << dimension) for dimension in range(dimensions)}
