"""The parts that the pictures of the results share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes

BAND_POINTS = 200
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")


def draw_band(axes: Axes, curves: Sequence[Sequence[Sequence[float]]], colour: str, label: str) -> None:
    """Draws the mean and the range of ``curves`` where all of them have values. Each is a list of points (x, y)."""
    grid = np.linspace(max(curve[0][0] for curve in curves), min(curve[-1][0] for curve in curves), BAND_POINTS)
    values = np.array([np.interp(grid, *np.transpose(curve)) for curve in curves])
    axes.plot(grid, values.mean(axis=0), color=colour, linewidth=2, label=label)
    axes.fill_between(grid, values.min(axis=0), values.max(axis=0), color=colour, alpha=0.2, linewidth=0)
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
