"""The statistics across games, against those of rliable."""

import numpy as np
import pytest

from zpala.results.estimates import across_games, interquartile_mean, median_of_means, probability_of_improvement

# One row per game, and one column per run.
VARIANT = [
    [0.31, 0.45, 0.25, 0.26, 0.19],
    [0.48, 0.76, 0.57, 0.35, 0.62],
    [0.64, 0.47, 0.82, 0.89, 0.56],
    [1.47, 1.11, 1.09, 0.82, 1.22],
    [1.73, 1.25, 1.23, 2.66, 1.8],
    [2.1, 2.43, 2.25, 3.32, 1.29],
]
BASELINE = [
    [0.28, 0.27, 0.4, 0.32, 0.31],
    [0.4, 0.33, 0.59, 0.44, 0.33],
    [0.9, 1.07, 0.52, 0.8, 0.88],
    [0.62, 1.15, 0.92, 0.83, 0.6],
    [1.78, 3.23, 2.21, 1.31, 0.9],
    [1.37, 2.52, 1.75, 2.19, 1.29],
]
SMALL_VARIANT = [[0.29, 0.45, 0.32], [0.63, 1.49, 0.76], [2.37, 2.69, 3.36]]
SMALL_BASELINE = [[0.53, 0.22, 0.16], [0.86, 1.36, 0.76], [1.31, 2.16, 1.34]]


def games(rows):
    return [np.array(row, float) for row in rows]


@pytest.mark.parametrize(
    ("variant", "baseline", "expected"),
    [
        (VARIANT, BASELINE, [(0.909, 0.8, 1.025), (0.92625, 0.85125, 1.040625), (0.546667, 0.406667, 0.683333)]),
        (SMALL_VARIANT, SMALL_BASELINE, [(0.96, 0.63, 1.49), (1.14, 0.942, 1.458), (0.685185, 0.444444, 0.907407)]),
    ],
)
def test_the_estimates_are_those_of_rliable(variant, baseline, expected):
    """rliable 1.2.0 gave these values: ``get_interval_estimates`` with ``aggregate_median`` and ``aggregate_iqm``
    (20,000 resamples), and with ``probability_of_improvement`` (2,000). Both pairs of tables have ties.
    """
    bands = [
        across_games(median_of_means, games(variant), 20_000),
        across_games(interquartile_mean, games(variant), 20_000),
        probability_of_improvement(games(variant), games(baseline), 20_000),
    ]
    for band, (value, low, high) in zip(bands, expected, strict=True):
        assert band.value == pytest.approx(value, abs=1e-6)
        assert (band.low, band.high) == pytest.approx((low, high), abs=0.05 * (high - low))


def test_a_game_with_more_runs_weighs_no_more():
    assert interquartile_mean(games([[0, 0], [1] * 6])) == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("rows", "has_interval"),
    [
        ([[1, 2]] * 9, False),
        ([[1, 2, 3, 4, 5], [1, 2]], False),
        ([[1, 2, 3, 4]], False),
        ([[1, 2, 3, 4, 5]], True),
        ([[1, 2, 3]] * 2, True),
    ],
)
def test_too_few_runs_give_no_interval(rows, has_interval):
    many = games([range(7)] * len(rows))
    for band in (across_games(interquartile_mean, games(rows), 99), probability_of_improvement(many, games(rows), 99)):
        assert np.isfinite(band.value)
        assert np.isfinite([band.low, band.high]).tolist() == [has_interval] * 2


def test_runs_that_all_beat_the_baseline_are_no_certainty():
    band = probability_of_improvement(games([[4, 5, 6]] * 2), games([[1, 2, 3]] * 2), 99)
    assert band.value == 1
    assert np.isnan(band.low)
