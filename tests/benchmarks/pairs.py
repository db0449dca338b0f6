"""Statistics for paired measurements. The order alternates (A-B, B-A, A-B, ...), so that a drift of the machine's speed cancels."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

# Student's t: the 97.5 % quantile for 1, 2, 3, ... degrees of freedom (NIST handbook of statistical methods, table 1.3.6.7.2).
_T_975 = (
    12.706,
    4.303,
    3.182,
    2.776,
    2.571,
    2.447,
    2.365,
    2.306,
    2.262,
    2.228,
    2.201,
    2.179,
    2.160,
    2.145,
    2.131,
    2.120,
    2.110,
)


@dataclass(frozen=True, slots=True)
class Ratio:
    """The median ratio of all pairs. ``low`` and ``high`` bound the geometric mean's 95 % confidence interval (None for one pair)."""

    median: float
    low: float | None
    high: float | None

    def __str__(self) -> str:
        return f"{self.median:.3f}" + (
            "" if self.low is None else f" (95 % interval {self.low:.3f} to {self.high:.3f})"
        )


def orders(pairs: int) -> list[str]:
    """Returns the order of the two sides in each pair: AB, BA, AB, ..."""
    return ["AB" if index % 2 == 0 else "BA" for index in range(pairs)]


def ratio(a: Sequence[float], b: Sequence[float]) -> Ratio:
    """Returns the ratio a : b of paired measurements. All values must be positive."""
    logarithms = [math.log(x / y) for x, y in zip(a, b, strict=True)]
    median = math.exp(statistics.median(logarithms))
    if len(logarithms) < 2:
        return Ratio(median, None, None)
    quantile = _T_975[min(len(logarithms) - 1, len(_T_975)) - 1]
    mean, half = statistics.fmean(logarithms), quantile * statistics.stdev(logarithms) / math.sqrt(len(logarithms))
    return Ratio(median, math.exp(mean - half), math.exp(mean + half))
