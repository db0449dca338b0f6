"""Normalises the returns of several games, and summarises each variant across them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from zpala.results.atari_scores import SUBSETS, game_title, reference_scores, subset_scores, to_human_scale
from zpala.results.estimates import (
    Band,
    Vector,
    across_games,
    interquartile_mean,
    median_of_means,
    probability_of_improvement,
)

MEDIAN = "median"
IQM = "interquartile mean"
IMPROVEMENT = "probability of improvement"
HUMAN = "human-normalised"
MIN_MAX = "min-max-normalised"

Returns = Mapping[str, Mapping[str, Vector]]  # by variant and game


class GameReturns(NamedTuple):
    """The returns of one variant on one game."""

    variant: str
    game: str
    protocol: str  # empty unless it is an Atari game
    returns: Vector  # [points, runs]; a table shows the last point
    seeds: Sequence[int | None]
    is_unfinished: bool = False  # whether a run that has not finished is among them
    is_edited: bool = False  # whether a run has played with other code than that of its training

    @property
    def title(self) -> str:
        return game_title(self.game, self.protocol)


@dataclass(frozen=True, slots=True)
class Summary:
    """The statistics of all variants across games."""

    baseline: str  # the variant that the others are compared with
    scale: str = ""  # HUMAN or MIN_MAX, or "" if no scores are normalised
    bands: Mapping[str, Mapping[str, Band]] = field(default_factory=dict)  # by statistic and variant
    warnings: Sequence[str] = ()


def summarise(games: Sequence[GameReturns], resamples: int) -> Summary:
    """Returns every statistic that ``games`` allow. The first variant is the baseline."""
    returns: dict[str, dict[str, Vector]] = {}
    for entry in games:
        returns.setdefault(entry.variant, {})[entry.game] = entry.returns
    baseline, *others = returns
    scale, scores = _normalised(returns)
    bands: dict[str, dict[str, Band]] = {name: {} for name in (MEDIAN, IQM, *SUBSETS, IMPROVEMENT)}
    warnings = []
    all_games = {entry.game for entry in games}
    for variant, by_game in scores.items():
        shared = _shared_games(variant, scores)
        if len(shared) > 1:
            samples = [by_game[game] for game in shared]
            bands[MEDIAN][variant] = across_games(median_of_means, samples, resamples)
            bands[IQM][variant] = across_games(interquartile_mean, samples, resamples)
            if len(shared) < len(all_games):
                warnings.append(f"the median and the {IQM} of {variant} cover only {', '.join(shared)}")
        elif len(by_game) > 1:
            warnings.append(f"{variant} has no median and no {IQM}: they need two games that all variants have")
        means = {game: values.mean(axis=-1) for game, values in returns[variant].items()}
        for name, value in subset_scores(means).items():
            bands[name][variant] = Band(value, np.full_like(value, np.nan), np.full_like(value, np.nan))
    for variant in others:
        shared = [game for game in returns[variant] if game in returns[baseline]]
        samples = [returns[variant][game] for game in shared]
        baseline_samples = [returns[baseline][game] for game in shared]
        if min(sum(values.shape[-1] for values in side) for side in (samples, baseline_samples)) > 1:
            bands[IMPROVEMENT][variant] = probability_of_improvement(samples, baseline_samples, resamples)
            if len(shared) < len(all_games):
                warnings.append(f"the {IMPROVEMENT} of {variant} covers only {', '.join(shared)}")
    bands = {name: by_variant for name, by_variant in bands.items() if by_variant}
    return Summary(baseline, scale if MEDIAN in bands else "", bands, warnings)


def _normalised(returns: Returns) -> tuple[str, Returns]:
    """Returns a scale, and the scores on it. Games that have no place on it are left out.

    Only Atari has published reference scores. The range of the runs themselves can still compare variants, but says
    nothing about a single one.
    """
    games = {game for by_game in returns.values() for game in by_game}
    if len(games & reference_scores().keys()) > 1:
        return HUMAN, {
            variant: {
                game: to_human_scale(game, values) for game, values in by_game.items() if game in reference_scores()
            }
            for variant, by_game in returns.items()
        }
    scores: dict[str, dict[str, Vector]] = {variant: {} for variant in returns}
    for game in sorted(games):
        by_variant = {variant: by_game[game] for variant, by_game in returns.items() if game in by_game}
        pooled = np.concatenate(list(by_variant.values()), axis=-1)
        if len(by_variant) > 1:
            for variant, values in by_variant.items():
                scores[variant][game] = _min_max(values, pooled.min(), pooled.max())
    return MIN_MAX, scores


def _min_max(values: Vector, lowest: float, highest: float) -> Vector:
    return (values - lowest) / (highest - lowest) if highest > lowest else np.full_like(values, 0.5)


def _shared_games(variant: str, scores: Returns) -> list[str]:
    """Returns the games that ``variant`` shares with all variants that it can be compared with.

    Otherwise a variant would gain by lacking a hard game.
    """
    rivals = [by_game for by_game in scores.values() if by_game.keys() & scores[variant].keys()]
    return [game for game in scores[variant] if all(game in by_game for by_game in rivals)]
