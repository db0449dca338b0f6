"""The table and the picture of the race."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev

from tests.benchmarks.race.contestants import CONTESTANTS
from tests.benchmarks.results import Result, markdown_table, number, select

CURVE_POINTS = 15
CLEAR_ERRORS = 2.0  # A peer is clearly above random play if it leads by this many standard errors.


def standard_error(returns: Sequence[float]) -> float:
    return stdev(returns) / math.sqrt(len(returns))


def return_text(returns: Sequence[float]) -> str:
    return f"{number(fmean(returns))} ± {number(standard_error(returns))}"


def games_of(results: Sequence[Result]) -> list[str]:
    return list(dict.fromkeys(run["game"] for run in select(results, kind="run")))


def best_peer_return(results: Sequence[Result], game: str) -> float | None:
    """Returns the highest final return of the other libraries, or None unless that is clearly above random play."""
    peers = [run["evaluation"] for run in select(results, kind="run", game=game) if run["contestant"] != "zpala"]
    if not peers:
        return None
    best = max(peers, key=fmean)
    (random,) = (result["evaluation"] for result in select(results, kind="random", game=game))
    error = math.hypot(standard_error(best), standard_error(random))
    return fmean(best) if fmean(best) - fmean(random) > CLEAR_ERRORS * error else None


def evaluations(run: Result) -> list[tuple[float, float]]:
    """Returns the seconds and the mean evaluation return of each snapshot, and then of the final policy."""
    return [(policy["seconds"], fmean(policy["evaluation"])) for policy in (*run.get("snapshots", ()), run)]


def seconds_to_reach(run: Result, level: float) -> float | None:
    """Returns the time of the first policy that reaches ``level``, if the next one, unless there is none, does too.

    Without the second condition, the luckiest of many noisy evaluations would count.
    """
    points = evaluations(run)
    for index, (seconds, _) in enumerate(points):
        if all(mean >= level for _, mean in points[index : index + 2]):
            return seconds
    return None


def lead_cells(run: Result, level: float | None) -> list[str]:
    if run["contestant"] != "zpala":
        return ["", ""]
    if level is None:
        return ["no peer is clearly above random play", ""]
    seconds = seconds_to_reach(run, level)
    if seconds is None:
        return ["not reached", ""]
    return [f"{seconds / 60:.1f}", f"{run['limit_s'] / seconds:.1f}"]


def table(results: Sequence[Result]) -> str:
    """Returns a row for each run. Returns are means with their standard errors over the evaluation's episodes."""
    rows = []
    for game in games_of(results):
        level = best_peer_return(results, game)
        for name, contestant in CONTESTANTS.items():
            for run in select(results, kind="run", game=game, contestant=name):
                title = contestant.title
                if len(contestant.seeds) > 1:
                    title += f", seed {run['seed']}"
                figures = [f"{run['env_steps']:,}", return_text(run["evaluation"]), *lead_cells(run, level)]
                rows.append([game, title, *figures])
        for random in select(results, kind="random", game=game):
            rows.append([game, "random play", "", return_text(random["evaluation"]), "", ""])
    headings = ["game", "library", "env_steps", "final return", "minutes to the best peer's return", "times sooner"]
    return markdown_table(headings, rows)


def training_curve(run: Result) -> list[tuple[float, float]]:
    """Returns the mean time in seconds and the mean return of the games that have ended in each part of the run."""
    parts = defaultdict(list)
    for seconds, return_ in run["games"]:
        parts[min(int(CURVE_POINTS * seconds / run["limit_s"]), CURVE_POINTS - 1)].append((seconds, return_))
    return [
        (fmean(seconds for seconds, _ in games), fmean(return_ for _, return_ in games))
        for _, games in sorted(parts.items())
    ]


def draw(results: Sequence[Result], picture: Path) -> None:
    """Draws a panel for each game, with training returns as lines and evaluation returns as dots."""
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    games = games_of(results)
    figure = Figure(figsize=(9, 3.8), dpi=100, layout="constrained")
    (panels,) = figure.subplots(1, len(games), squeeze=False)
    colours = {name: f"C{index}" for index, name in enumerate(CONTESTANTS)}
    for game, axes in zip(games, panels, strict=True):
        for run in select(results, kind="run", game=game):
            for points, style in ((training_curve(run), "-"), (evaluations(run), "o")):
                minutes = [seconds / 60 for seconds, _ in points]
                axes.plot(minutes, [mean for _, mean in points], style, color=colours[run["contestant"]], markersize=4)
        if (level := best_peer_return(results, game)) is not None:
            axes.axhline(level, color="grey", linestyle=":")
        axes.set(title=game, xlabel="minutes, including start-up", xlim=(0, None))
        axes.grid(visible=True, linewidth=0.5, alpha=0.4)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(ylabel="return of whole games")
    legend = [Line2D([], [], color=colour, label=CONTESTANTS[name].title) for name, colour in colours.items()]
    legend += [
        Line2D([], [], color="grey", label="training"),
        Line2D([], [], color="grey", linestyle="", marker="o", markersize=4, label="evaluation"),
        Line2D([], [], color="grey", linestyle=":", label="best peer's final return"),
    ]
    figure.legend(handles=legend, loc="outside upper center", ncols=4, frameon=False)
    figure.savefig(picture, metadata={"Software": None})
