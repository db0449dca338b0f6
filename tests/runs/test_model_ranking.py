"""Which of two evaluations is better, with and without crashes."""

from pathlib import Path

import pytest

from zpala.config.score_metrics import ScoreMetric
from zpala.runs.model_ranking import Outcome, best_of

FIRST, SECOND = Path("first"), Path("second")


def played(*returns: float) -> list[Outcome]:
    return [{"return": return_, "crashed": False, "env/waiting": -return_} for return_ in returns]


def crashed(*returns: float) -> list[Outcome]:
    return [{"return": return_, "crashed": True} for return_ in returns]


@pytest.mark.parametrize("measure", [ScoreMetric("return"), ScoreMetric("env/waiting", lower_is_better=True)], ids=str)
@pytest.mark.parametrize(
    ("better", "worse"),
    [
        pytest.param(played(-1, -5), played(-4, -4), id="the mean decides"),
        pytest.param(
            played(*[-10] * 9, -100), played(*[-11] * 9) + crashed(-1), id="a crash doesn't avoid the hard episode"
        ),
        pytest.param(played(*[-10] * 10), played(*[-10] * 9) + crashed(-1), id="of equal ones, that without a crash"),
        pytest.param(played(*[-10] * 9) + crashed(-1), played(*[-50] * 10), id="a rare crash doesn't disqualify"),
        pytest.param(played(*[-50] * 10), played(*[-10] * 8) + crashed(-1, -1), id="frequent crashes do"),
    ],
)
def test_the_better_evaluation_wins_in_either_order(
    better: list[Outcome], worse: list[Outcome], measure: ScoreMetric
) -> None:
    assert best_of({FIRST: better, SECOND: worse}, measure) == FIRST
    assert best_of({FIRST: worse, SECOND: better}, measure) == SECOND


def test_an_evaluation_without_the_metric_is_never_the_best() -> None:
    assert best_of({FIRST: played(1.0)}, ScoreMetric("env/wating")) is None
    assert best_of({FIRST: crashed(9.0), SECOND: played(1.0)}, ScoreMetric("env/waiting")) == SECOND
