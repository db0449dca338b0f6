"""The nodes form a grid that is as square as possible, and each row and column is a ring.

::

        │    │    │    │
      ─ 0 ── 1 ── 2 ── 3 ─
        │    │    │    │
      ─ 4 ── 5 ── 6 ── 7 ─
        │    │    │    │
      ─ 8 ── 9 ── 10 ─ 11 ─
        │    │    │    │

The degree is 4, and the diameter is about sqrt(size). The number of rows is the largest divisor
of the size that is at most its square root, so a prime size gives a single ring.
"""

from math import isqrt


def neighbours(index: int, size: int) -> set[int]:
    """Returns the nodes to the left, to the right, above and below, wrapping around the edges."""
    rows = max(divisor for divisor in range(1, isqrt(size) + 1) if size % divisor == 0)
    columns = size // rows
    row, column = divmod(index, columns)
    beside = {row * columns + (column + step) % columns for step in (-1, 1)}
    above_and_below = {(row + step) % rows * columns + column for step in (-1, 1)}
    return (beside | above_and_below) - {index}
