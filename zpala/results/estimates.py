"""Estimates from the scores of independent runs, with their uncertainty.

The statistics across games, and their stratified bootstrap, are those of Agarwal et al. 2021, "Deep Reinforcement
Learning at the Edge of the Statistical Precipice" (arXiv 2108.13264).

The last axis of every array has one entry per run. Earlier axes, such as the points of a curve, are kept.
SciPy imports ``scipy.stats`` at its first use, so the plot of a single run doesn't need its 65 MB.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy
from numpy.typing import NDArray

CONFIDENCE = 0.95
# The mean of two runs, plus and minus its standard error, is just their range. So is their bootstrap interval.
RUNS_MIN = 3
# The bootstrap interval of three runs of a single game is still their range.
TOTAL_RUNS_MIN = 5
_BATCH_SCORES = 500_000  # limits the memory of the resamples

Vector = NDArray[np.float64]
Games = Sequence[Vector]  # the scores of each game; their numbers of runs may differ


class Band(NamedTuple):
    """A statistic and the ends of its uncertainty. The ends are NaN where the runs can't give them."""

    value: Vector
    low: Vector
    high: Vector


def standard_error(scores: Vector) -> Vector:
    """Returns the standard error of the runs' mean, or NaN with fewer than ``RUNS_MIN`` runs."""
    if scores.shape[-1] < RUNS_MIN:
        return np.full(scores.shape[:-1], np.nan)
    return np.asarray(scipy.stats.sem(scores, axis=-1))


def t_quantile(degrees: int) -> float:
    """Returns the two-sided critical value of Student's t distribution at the level ``CONFIDENCE``."""
    return float(scipy.special.stdtrit(degrees, (1 + CONFIDENCE) / 2))


def median_of_means(games: Games) -> Vector:
    return np.asarray(np.median([scores.mean(axis=-1) for scores in games], axis=0))


def interquartile_mean(games: Games) -> Vector:
    """Returns the mean of all games' runs, without the lowest and the highest quarter, rounded down.

    Each game has the same weight, so a failed run doesn't shift the result towards the other games. With equal numbers
    of runs, this is ``scipy.stats.trim_mean``, which takes no weights.
    """
    counts = np.array([scores.shape[-1] for scores in games])
    pooled = np.concatenate(games, axis=-1)
    order = np.argsort(pooled, axis=-1)
    weights = np.repeat(1 / (len(games) * counts), counts)[order]
    cut = (counts.sum() // 4) / counts.sum()
    kept_weights = np.diff(np.clip(weights.cumsum(axis=-1), cut, 1 - cut), prepend=cut, axis=-1)
    return np.asarray(np.average(np.take_along_axis(pooled, order, axis=-1), weights=kept_weights, axis=-1))


def across_games(statistic: Callable[[Games], Vector], games: Games, resamples: int) -> Band:
    """Returns ``statistic`` of one variant's ``games``, with its stratified bootstrap interval."""
    return _bootstrap(statistic, games, resamples if has_enough_runs(games) else 0)


def probability_of_improvement(variant: Games, baseline: Games, resamples: int) -> Band:
    """Returns the probability that a run of ``variant`` beats a run of ``baseline`` on a random game.

    Both have the same games in the same order. A tie counts half.
    """

    def probability(samples: Games) -> Vector:
        pairs = zip(samples[: len(variant)], samples[len(variant) :], strict=True)
        return np.asarray(np.mean([_share_of_wins(*pair) for pair in pairs], axis=0))

    has_interval = has_enough_runs(variant) and has_enough_runs(baseline)
    return _bootstrap(probability, [*variant, *baseline], resamples if has_interval else 0)


def has_enough_runs(games: Games) -> bool:
    """Returns whether one variant's ``games`` have enough runs for a bootstrap interval."""
    counts = [scores.shape[-1] for scores in games]
    return min(counts) >= RUNS_MIN and sum(counts) >= TOTAL_RUNS_MIN


def _share_of_wins(scores: Vector, others: Vector) -> Vector:
    wins = scipy.stats.mannwhitneyu(scores, others, method="asymptotic", axis=-1).statistic
    return np.asarray(wins / (scores.shape[-1] * others.shape[-1]))


def _bootstrap(statistic: Callable[[Games], Vector], samples: Games, resamples: int) -> Band:
    """Resamples the runs within each of the ``samples``, and returns the percentile interval of ``statistic``."""
    value = statistic(samples)
    if not resamples:
        return Band(value, np.full_like(value, np.nan), np.full_like(value, np.nan))
    low, high = scipy.stats.bootstrap(
        samples,
        lambda *resampled, axis: statistic(resampled),
        n_resamples=resamples,
        batch=max(1, _BATCH_SCORES // sum(scores.size for scores in samples)),
        axis=-1,
        confidence_level=CONFIDENCE,
        method="percentile",
        rng=np.random.default_rng(0),
    ).confidence_interval
    # All resamples agree if, for example, every run of a variant beats the baseline's. That is no certainty.
    has_width = ~np.isclose(low, high, rtol=1e-9, atol=1e-12)
    return Band(value, np.where(has_width, low, np.nan), np.where(has_width, high, np.nan))
