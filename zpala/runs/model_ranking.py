"""Ranks models by their evaluations, in such a way that environment crashes can't improve a model's rank.

A crash shortens an episode, which raises a negative return. Leaving the episode out would favour a
model that crashes in hard situations. So a crashed episode counts as the worst episode of the
evaluations that are compared. If the share of crashed episodes is above ``CRASHED_MAX``, the model
with fewer crashes always wins.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from zpala.config.score_metrics import ScoreMetric
from zpala.gossip.episode_statistics import CRASHED_MAX

# One episode of an evaluation: "return", "crashed", and the environment's metrics such as
# "env/is_success".
Outcome = Mapping[str, float]


def is_measured(outcomes: Sequence[Outcome], measure: ScoreMetric) -> bool:
    return any(measure.name in outcome for outcome in outcomes)


def best_of(evaluations: Mapping[Path, Sequence[Outcome]], measure: ScoreMetric) -> Path | None:
    """Returns the model whose episodes have the best mean of ``measure``, if any has a value.

    The first of equally good models wins.
    """
    measured = {path: outcomes for path, outcomes in evaluations.items() if is_measured(outcomes, measure)}
    if not measured:
        return None
    values = [
        outcome[measure.name] for outcomes in measured.values() for outcome in outcomes if measure.name in outcome
    ]
    worst = min(map(measure.merit, values))
    return max(measured, key=lambda path: _sort_key(measured[path], measure, worst))


def _sort_key(outcomes: Sequence[Outcome], measure: ScoreMetric, worst: float) -> tuple[float, float, float]:
    """Returns a key that is larger for a better model. A crashed episode counts as ``worst`` in the mean.

    Models are ranked first by their crash rate, where all rates up to ``CRASHED_MAX`` tie. Then the mean of the metric
    ``measure`` decides, and then the exact crash rate.
    """
    crashes = [worst for outcome in outcomes if outcome["crashed"]]
    merits = [
        measure.merit(outcome[measure.name])
        for outcome in outcomes
        if measure.name in outcome and not outcome["crashed"]
    ]
    crashed_share = len(crashes) / len(outcomes)
    return -max(crashed_share, CRASHED_MAX), fmean(merits + crashes), -crashed_share
