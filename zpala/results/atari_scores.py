"""Human-normalised scores of Atari games, and the benchmarks Atari-3 and Atari-5.

atari_scores.csv has the scores of random play and of a professional human tester, in episodes that
begin with up to 30 no-ops (Wang et al. 2016, arXiv 1511.06581).
"""

import csv
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from zpala.environments.adapters.atari_arguments import atari_arguments, atari_protocol
from zpala.environments.name_resolution import AtariGame, is_atari, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.results.estimates import Vector
from zpala.runs.manifest import Manifest

# The weights of Aitchison et al. 2023, "Atari-5: Distilling the Arcade Learning Environment down to Five Games"
# (arXiv 2210.02019). In Double Dunk, random and human play differ by only two points, so it can inflate Atari-5.
ATARI_3 = {"battle_zone": 0.3706, "name_this_game": 0.5133, "phoenix": 0.1015}
ATARI_5 = {"battle_zone": 0.3820, "double_dunk": 0.0679, "name_this_game": 0.3108, "phoenix": 0.1241, "qbert": 0.0805}
SUBSETS = {"Atari-3": ATARI_3, "Atari-5": ATARI_5}


def game_name(settings: EnvironmentConfig) -> str:
    """Returns an Atari ROM's name with any non-default mode and difficulty, or another environment's label."""
    # Resolving a non-Atari id could import the user's code.
    game = resolve(settings.id) if is_atari(settings.id) else None
    if not isinstance(game, AtariGame):
        return settings.label
    variant = atari_arguments(settings).model_dump(include={"mode", "difficulty"})
    return ", ".join([game.rom, *(f"{name} {value}" for name, value in variant.items() if value)])


def game_title(game: str, protocol: str) -> str:
    """Returns a ``game_name`` for tables and figures: "Battle Zone" for the ROM battle_zone."""
    return " ".join(word.capitalize() for word in game.split("_")) if protocol else game


def protocol_of(settings: EnvironmentConfig) -> str:
    """Describes the rules under which an Atari game is played, such as sticky actions. Other environments give ""."""
    return atari_protocol(settings) if is_atari(settings.id) else ""


def recorded_environment(manifest: Manifest) -> EnvironmentConfig:
    """Returns the environment's id, arguments, wrappers and time limit from ``manifest``, without loading any code."""
    settings = manifest.settings
    return EnvironmentConfig.model_construct(
        id=str(settings.get("environment.id")),
        args=settings.get("environment.args") or {},
        wrappers=tuple(settings.get("environment.wrappers") or ()),
        max_episode_steps=settings.get("environment.max_episode_steps"),
    )


def human_normalized(game: str, score: float) -> float | None:
    """Returns ``to_human_scale`` of a ``game_name``'s score, or None if the game has no reference scores."""
    return float(to_human_scale(game, np.asarray(score))) if game in reference_scores() else None


def to_human_scale(game: str, scores: Vector) -> Vector:
    random, human = reference_scores()[game]
    return (scores - random) / (human - random)


@cache
def reference_scores() -> Mapping[str, tuple[float, float]]:
    """Returns the scores of random play and of the human, by game."""
    rows = csv.DictReader(Path(__file__).with_suffix(".csv").read_text(encoding="utf-8").splitlines())
    return {row["game"]: (float(row["random"]), float(row["human"])) for row in rows}


def subset_scores(returns: Mapping[str, ArrayLike]) -> dict[str, Vector]:
    """Returns the score of each of the ``SUBSETS`` whose games all have ``returns``.

    A subset estimates the median of all 57 games. In percent, its score is 10^s - 1, where s is the weighted
    sum of log10(1 + max(0, human-normalised score in percent)). Here, 1 stands for 100 %.
    """
    scores = {}
    for name, weights in SUBSETS.items():
        if weights.keys() <= returns.keys():
            percents = [100 * to_human_scale(game, np.asarray(returns[game])).clip(min=0) for game in weights]
            exponent = np.dot(list(weights.values()), np.log10(1 + np.array(percents)))
            scores[name] = (10**exponent - 1) / 100
    return scores
