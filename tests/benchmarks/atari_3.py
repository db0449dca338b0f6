"""Compares the returns of ``python -m tests.benchmarks.scaling atari-5`` with those of published learners."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path

from tests.benchmarks.results import Result, markdown_table, number
from tests.benchmarks.same_run import COLOURS
from tests.benchmarks.scaling import ATARI_5_GAMES, longest_runs
from zpala.results.atari_scores import summarise

OURS = "zpala 0.5.0"
# Double Dunk is left out, because its return doesn't show whether an agent scores or only stalls.
GAMES = {rom: game for rom, game in ATARI_5_GAMES.items() if rom != "double_dunk"}

Returns = dict[str, float]  # by ROM


def learners(results: Sequence[Result], published: Sequence[Result]) -> dict[str, Returns]:
    """Returns the mean returns of zpala's runs with 16 nodes and of each published learner, the best Atari-3 first."""
    returns: dict[str, Returns] = {OURS: {}}
    for rom, game in GAMES.items():
        runs = longest_runs(results, game=f"sticky-{game}", nodes=16)
        returns[OURS][rom] = statistics.mean(run["after_final_averaging"][0] for run in runs)
    for row in published:
        returns[row["learner"]] = {rom: row["returns"][game] for rom, game in GAMES.items()}
    return {name: returns[name] for name in sorted(returns, key=lambda name: -percent(returns[name]))}


def percent(returns: Returns) -> float:
    return 100 * summarise(returns)["Atari-3"]


def table(returns: dict[str, Returns]) -> str:
    rows = [[name, *map(number, by_game.values())] for name, by_game in returns.items()]
    return markdown_table(["learner", *GAMES.values()], rows)


def draw(returns: dict[str, Returns], picture: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.0, 2.9), dpi=110, layout="constrained")
    axes = figure.subplots()
    colours = [COLOURS[0] if name == OURS else "0.7" for name in returns]
    bars = axes.barh(list(returns), list(map(percent, returns.values())), color=colours, height=0.65)
    axes.bar_label(bars, fmt="{:.0f} %", padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.1)
    axes.set(xlabel="Atari-3 after 2.5 million env_steps, % of human play\nGrey bars are published results.")
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(picture, metadata={"Software": None})
