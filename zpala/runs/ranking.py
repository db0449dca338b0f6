"""Compares the evaluations of models, so that crashes of the simulator can't help a model.

A crash shortens an episode, which raises a negative return. Leaving the episode out would favour a
model that crashes in hard situations. So a crashed episode counts as the worst episode of the
evaluations that are compared. If the share of crashed episodes is above ``CRASHED_MAX``, the model
with fewer crashes always wins.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from zpala.config.measures import Measure
from zpala.gossip.returns import CRASHED_MAX

# One episode of an evaluation: "return", "crashed", and the environment's metrics such as
# "env/is_success".
Outcome = Mapping[str, float]


def is_measured(outcomes: Sequence[Outcome], measure: Measure) -> bool:
    """Returns whether any episode in ``outcomes`` has a value for the metric ``measure``."""
    return any(measure.name in outcome for outcome in outcomes)


def best_of(evaluations: Mapping[Path, Sequence[Outcome]], measure: Measure) -> Path | None:
    """Returns the path of the model with the best mean of a metric, or None if none has the metric.

    A crashed episode gets the worst value of all models' episodes. A model whose fraction of
    crashed episodes exceeds ``CRASHED_MAX`` loses to any with a smaller fraction. The first of
    equally good models wins.

    Args:
        evaluations: For each model's path, the return and metrics of its evaluation episodes.
        measure: The metric to rank by, and whether lower is better.
    """
    measured = {
        path: outcomes for path, outcomes in evaluations.items() if is_measured(outcomes, measure)
    }
    if not measured:
        return None
    values = [
        outcome[measure.name]
        for outcomes in measured.values()
        for outcome in outcomes
        if measure.name in outcome
    ]
    worst = min(map(measure.merit, values))
    return max(measured, key=lambda path: _sort_key(measured[path], measure, worst))


def _sort_key(
    outcomes: Sequence[Outcome], measure: Measure, worst: float
) -> tuple[float, float, float]:
    """Returns a key for ranking a model by its evaluation episodes. A higher key is better.

    Args:
        outcomes: The return and metrics of each episode.
        measure: The metric to rank by, and whether lower is better.
        worst: The value that a crashed episode counts as, negated if lower is better.

    Returns:
        Three criteria, the most important first: few crashes, where all fractions up to
            ``CRASHED_MAX`` are equal; a good mean of the metric; few crashes, to break ties.
    """
    crashes = [worst for outcome in outcomes if outcome["crashed"]]
    merits = [
        measure.merit(outcome[measure.name])
        for outcome in outcomes
        if measure.name in outcome and not outcome["crashed"]
    ]
    crashed_share = len(crashes) / len(outcomes)
    return -max(crashed_share, CRASHED_MAX), fmean(merits + crashes), -crashed_share
