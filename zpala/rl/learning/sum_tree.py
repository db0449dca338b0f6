"""A sum tree, which draws many slots at once in proportion to their priorities."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray


def tree_bytes(size: int) -> int:
    return 2 * _leaf_count(size) * np.dtype(np.float64).itemsize


class Priorities:
    """Samples from ``size`` slots in proportion to their priorities, which start at 0."""

    def __init__(self, size: int) -> None:
        self._leaves = _leaf_count(size)
        # Tree node i is the sum of the nodes 2i and 2i + 1. Slot s is the node ``leaves + s``.
        self._sums = np.full(2 * self._leaves, 0.0)

    @property
    def total(self) -> float:
        return float(self._sums[1])

    def get(self, slots: NDArray[np.int64]) -> NDArray[np.float64]:
        priorities: NDArray[np.float64] = self._sums[self._leaves + slots]
        return priorities

    def set(self, slots: NDArray[np.int64], priorities: NDArray[Any] | float) -> None:
        """Sets the priorities at the indices ``slots``. For a repeated index, the last counts."""
        nodes = self._leaves + slots
        self._sums[nodes] = priorities
        while nodes.size and nodes[0] > 1:
            nodes = np.unique(nodes >> 1)
            self._sums[nodes] = self._sums[2 * nodes] + self._sums[2 * nodes + 1]

    def draw(self, count: int, generator: torch.Generator) -> NDArray[np.int64]:
        """Samples ``count`` indices in proportion to their priorities, with stratified sampling.

        One comes from each of ``count`` equal parts of the total priority (Schaul et al. 2016,
        arXiv 1511.05952, appendix B.2.1).
        """
        uniform = torch.rand(count, generator=generator, dtype=torch.float64).numpy()
        return self.find((np.arange(count) + uniform) * (self.total / count))

    def find(self, points: NDArray[np.float64]) -> NDArray[np.int64]:
        """Returns for each point the first index at which the cumulative priority exceeds it.

        The ``points`` are in [0, total). One that is larger by rounding gets the last index with a
        priority above 0.
        """
        remaining = points.copy()
        nodes = np.ones(len(points), dtype=np.int64)
        for _ in range(self._leaves.bit_length() - 1):
            nodes *= 2
            left_sums = self._sums[nodes]
            goes_right = (remaining >= left_sums) & (self._sums[nodes + 1] > 0.0)
            remaining -= np.where(goes_right, left_sums, 0.0)
            nodes += goes_right  # the right child follows the left one
        return nodes - self._leaves


def _leaf_count(size: int) -> int:
    """Returns the smallest power of two that is at least ``size``."""
    return 1 << (size - 1).bit_length()
