"""Human-normalised scores of Atari games, and their summary over several games.

atari_scores.csv has the scores of random play and of a professional human tester, in episodes that
begin with up to 30 no-ops (Wang et al. 2016, arXiv 1511.06581).
"""

import csv
import math
import statistics
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from zpala.environments.adapters.atari_arguments import atari_arguments, atari_protocol
from zpala.environments.name_resolution import AtariGame, is_atari, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.runs.manifest import Manifest

# The weights of Aitchison et al. 2023, "Atari-5: Distilling the Arcade Learning Environment down to Five Games"
# (arXiv 2210.02019). In Double Dunk, random and human play differ by only two points, so it can inflate Atari-5.
ATARI_3 = {"battle_zone": 0.3706, "name_this_game": 0.5133, "phoenix": 0.1015}
ATARI_5 = {"battle_zone": 0.3820, "double_dunk": 0.0679, "name_this_game": 0.3108, "phoenix": 0.1241, "qbert": 0.0805}
SUBSETS = {"Atari-3": ATARI_3, "Atari-5": ATARI_5}
# These settings may differ between repetitions of an experiment.
_REPETITION_SETTINGS = ("run.seed", "run.target", "run.target_return")


def game_name(settings: EnvironmentConfig) -> str:
    """Returns an Atari ROM's name with any non-default mode and difficulty, or another environment's label."""
    # Resolving a non-Atari id could import the user's code.
    game = resolve(settings.id) if is_atari(settings.id) else None
    if not isinstance(game, AtariGame):
        return settings.label
    variant = atari_arguments(settings).model_dump(include={"mode", "difficulty"})
    return ", ".join([game.rom, *(f"{name} {value}" for name, value in variant.items() if value)])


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


def experiment_of(manifest: Manifest) -> dict[str, object]:
    """Returns the settings that all repetitions of an experiment share, so without the seed and the stop targets.

    For Atari, the protocol (such as sticky actions) replaces the game's id, arguments and spaces, so that all games
    share one experiment.
    """
    settings = {name: value for name, value in manifest.learning().items() if name not in _REPETITION_SETTINGS}
    protocol = protocol_of(recorded_environment(manifest))
    if not protocol:
        return settings
    shared = {name: value for name, value in settings.items() if name not in (*manifest.spaces, "environment.args")}
    return shared | {"environment.id": protocol}


def human_normalized(game: str, score: float) -> float | None:
    """Returns (score - random) / (human - random) for a ``game_name``, or None if it has no reference scores."""
    if game not in reference_scores():
        return None
    random, human = reference_scores()[game]
    return (score - random) / (human - random)


@cache
def reference_scores() -> Mapping[str, tuple[float, float]]:
    """Returns the scores of random play and of the human, by game."""
    rows = csv.DictReader(Path(__file__).with_suffix(".csv").read_text(encoding="utf-8").splitlines())
    return {row["game"]: (float(row["random"]), float(row["human"])) for row in rows}


def summarise(returns: Mapping[str, float]) -> dict[str, float]:
    """Returns the "median" of the human-normalised ``returns`` by game, and the score of each complete subset.

    The ``SUBSETS`` estimate the median of all 57 games. In percent, a score is 10^s - 1, where s is the weighted
    sum of log10(1 + max(0, human-normalised score in percent)). Here, 1 stands for 100 %.
    """
    scores = {game: score for game, value in returns.items() if (score := human_normalized(game, value)) is not None}
    summary = {"median": statistics.median(scores.values())} if scores else {}
    for name, weights in SUBSETS.items():
        if weights.keys() <= scores.keys():
            exponent = sum(weight * math.log10(1 + 100 * max(0, scores[game])) for game, weight in weights.items())
            summary[name] = (10**exponent - 1) / 100
    return summary


def describe_summary(heading: str, returns: Mapping[str, float], runs: Mapping[str, int]) -> list[str]:
    """Returns lines to print: ``heading``, each game's return and number of ``runs``, and the normalised median."""
    lines = ["", f"{heading}:"]
    width = max(map(len, returns))
    for game, value in returns.items():
        count = f"{runs[game]} run{'' if runs[game] == 1 else 's'}"
        lines.append(f"  {game:<{width}}  {value:>11,.1f}  {human_normalized(game, value):>8.1%}  {count}")
    summary = ", ".join(f"{name} {score:.1%}" for name, score in summarise(returns).items())
    lines.append(f"  human-normalised: {summary}")
    for name, weights in SUBSETS.items():
        absent = [game for game in weights if game not in returns]
        if len(absent) == 1:
            lines.append(f"  {name} also needs {absent[0]}.")
    return lines
