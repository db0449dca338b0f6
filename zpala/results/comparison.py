"""Compares an agent with the controller, from the returns of the same episodes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from zpala.runs.ranking import Outcome

CONFIDENCE = 0.95
ROUNDING = 1e-9  # Returns count as equal if they differ by less than this share of their size.
_GRID_POINTS = 20_000


@dataclass(frozen=True, slots=True)
class Comparison:
    """The paired difference between the returns of an agent and of the controller.

    A crashed episode counts as the worst episode of both, so that crashes help neither.

    Attributes:
        verdict: "better" or "worse" if the interval excludes 0, and otherwise "not distinguishable".
        agent: The agent's mean return.
        controller: The controller's mean return.
        interval: The 95 % confidence interval of ``agent - controller``, by Student's t. It is None for a
            single pair, and for a deterministic simulator, in which all episodes are the same.
        pairs: The number of differences.
        unit: "episodes", or "seeds" if each difference is the mean of one run.

    Example:
        ```python
        comparison = zpala.evaluate("runs/latest", controller=0).comparison
        print(comparison.verdict, comparison.interval)
        ```
    """

    verdict: Literal["better", "worse", "not distinguishable"]
    agent: float
    controller: float
    interval: tuple[float, float] | None
    pairs: int
    unit: Literal["episodes", "seeds"] = "episodes"

    def describe(self, agent: str = "the agent") -> str:
        """Returns the verdict and its figures in plain words."""
        relation = "not distinguishable from" if self.verdict == "not distinguishable" else f"{self.verdict} than"
        if self.interval is not None:
            low, high = self.interval
            certainty = f"95 % interval {low:+.3g} to {high:+.3g}, from {self.pairs} {self.unit}"
        elif self.pairs > 1:
            certainty = f"no interval, because all {self.pairs} {self.unit} are the same"
        else:
            certainty = "one episode gives no interval"
        return (
            f"{agent} is {relation} the controller: return {self.agent:.4g} against {self.controller:.4g}, "
            f"a difference of {self.agent - self.controller:+.3g} ({certainty})"
        )


def compare(agents: Sequence[Sequence[Outcome]], controller: Sequence[Outcome]) -> Comparison:
    """Compares the episodes of one agent, or of the agents of several seeds, with the controller's in their order."""
    returns = np.array([[outcome["return"] for outcome in outcomes] for outcomes in (controller, *agents)])
    crashed = np.array([[outcome["crashed"] for outcome in outcomes] for outcomes in (controller, *agents)], np.bool_)
    returns[crashed] = returns.min()
    are_seeds = len(agents) > 1
    differences = returns[1:] - returns[0]
    samples = differences.mean(axis=1) if are_seeds else differences[0]
    mean = float(samples.mean())
    margin = ROUNDING * float(np.abs(returns).max())
    varies = are_seeds or np.ptp(returns, axis=1).max() > margin
    interval = None
    if len(samples) == 1:
        margin = math.inf
    elif varies:
        margin += t_quantile(len(samples) - 1) * float(samples.std(ddof=1)) / math.sqrt(len(samples))
        interval = (mean - margin, mean + margin)
    verdict: Literal["better", "worse", "not distinguishable"] = "not distinguishable"
    if abs(mean) > margin:
        verdict = "better" if mean > 0 else "worse"
    unit: Literal["episodes", "seeds"] = "seeds" if are_seeds else "episodes"
    return Comparison(verdict, float(returns[1:].mean()), float(returns[0].mean()), interval, len(samples), unit)


def t_quantile(degrees: int) -> float:
    """Returns the t that Student's distribution exceeds in size with the probability 1 - ``CONFIDENCE``.

    With t = sqrt(degrees) tan(x), the density of x is proportional to cos(x)^(degrees - 1).
    """
    edges = np.linspace(0.0, math.pi / 2, _GRID_POINTS)
    mass = np.cumsum(np.cos((edges[:-1] + edges[1:]) / 2) ** (degrees - 1))
    return math.sqrt(degrees) * math.tan(np.interp(CONFIDENCE * mass[-1], mass, edges[1:]))
