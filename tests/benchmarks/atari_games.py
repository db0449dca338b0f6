"""Draws the tables that compare the preset ``pala`` with published learners on Atari games with sticky actions."""

import random
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.benchmarks.results import RESULTS, Result, markdown_table, number, read_results, select
from zpala.environments.settings import EnvironmentConfig
from zpala.results.atari_scores import game_name, subset_scores

OURS = {"sampled": "zpala", "greedy": "zpala, greedy actions"}
DRAW_SEED = 0

Returns = Mapping[str, float]  # by game


@dataclass(frozen=True, slots=True)
class Experiment:
    games: Sequence[str]
    env_steps: int


def published_returns(env_steps: int) -> dict[str, Returns]:
    """Returns the published returns after ``env_steps``, by learner."""
    rows = select(read_results(RESULTS / "atari-published.jsonl"), env_steps=env_steps)
    return {row["learner"]: row["returns"] for row in rows}


ATARI_3 = Experiment(("BattleZone", "NameThisGame", "Phoenix"), 2_500_000)
# The draw is among the 13 games that have PPO's return after 1 million env_steps.
DRAWN_GAMES = random.Random(DRAW_SEED).sample(sorted(published_returns(1_000_000)["PPO"]), 7)
FURTHER = Experiment(sorted(set(DRAWN_GAMES) - {"DemonAttack"}), 1_000_000)  # That game helped to tune the preset.


def runs_by_game(results: Sequence[Result], experiment: Experiment) -> dict[str, list[Result]]:
    return {game: select(results, game=game, budget=experiment.env_steps) for game in experiment.games}


def mean_return(runs: Sequence[Result], play: str) -> float:
    return statistics.fmean(statistics.fmean(run[play]) for run in runs)


def atari_3_percent(returns: Returns) -> float:
    by_rom = {game_name(EnvironmentConfig(id=f"ALE/{game}-v5")): value for game, value in returns.items()}
    return 100 * float(subset_scores(by_rom)["Atari-3"])


def atari_3_learners(results: Sequence[Result]) -> dict[str, Returns]:
    """Returns the published learners and zpala, the best first."""
    runs = runs_by_game(results, ATARI_3)
    learners = published_returns(ATARI_3.env_steps)
    learners |= {name: {game: mean_return(runs[game], play) for game in runs} for play, name in OURS.items()}
    return {name: learners[name] for name in sorted(learners, key=lambda name: -atari_3_percent(learners[name]))}


def atari_3_table(results: Sequence[Result]) -> str:
    rows = [
        [name, *(number(returns[game]) for game in ATARI_3.games), f"{atari_3_percent(returns):.0f} %"]
        for name, returns in atari_3_learners(results).items()
    ]
    return markdown_table(["learner", *ATARI_3.games, "Atari-3"], rows)


def further_table(results: Sequence[Result]) -> str:
    """Compares zpala with PPO's training return on each of the drawn games."""
    runs = runs_by_game(results, FURTHER)
    published = published_returns(FURTHER.env_steps)["PPO"]
    rows = [[name, *(number(mean_return(runs[game], play)) for game in runs)] for play, name in OURS.items()]
    rows.append(["PPO", *(number(published[game]) for game in runs)])
    return markdown_table(["learner", *runs], rows)
