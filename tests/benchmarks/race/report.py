"""The table and the picture of the race."""

import math
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev

from tests.benchmarks.pictures import draw_band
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


def mean_of_zpala(results: Sequence[Result], game: str) -> float:
    return fmean(fmean(run["evaluation"]) for run in select(results, kind="run", game=game, contestant="zpala"))


def table(results: Sequence[Result]) -> str:
    """Returns a column for each game. A cell has each seed's mean return, and its standard error over the episodes."""
    games = games_of(results)

    def returns(**fields: object) -> list[str]:
        runs_of_games = (select(results, game=game, **fields) for game in games)
        return [", ".join(return_text(run["evaluation"]) for run in runs) or "no run" for runs in runs_of_games]

    minutes = results[0]["limit_s"] / 60
    rows = [
        [contestant.title, f"{minutes * contestant.time_share:g}", *returns(kind="run", contestant=name)]
        for name, contestant in CONTESTANTS.items()
    ]
    rows.append(["random play", "", *returns(kind="random")])
    return markdown_table(["learner", "minutes", *games], rows)


def training_curve(run: Result) -> list[tuple[float, float]]:
    """Returns the mean time in seconds and the mean return of the games that have ended in each part of the run."""
    parts = defaultdict(list)
    for seconds, return_ in run["games"]:
        parts[min(int(CURVE_POINTS * seconds / run["seconds"]), CURVE_POINTS - 1)].append((seconds, return_))
    return [
        (fmean(seconds for seconds, _ in games), fmean(return_ for _, return_ in games))
        for _, games in sorted(parts.items())
    ]


def in_minutes(curve: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    return [(seconds / 60, mean) for seconds, mean in curve]


def draw(results: Sequence[Result], picture: Path) -> None:
    """Draws a panel for each game, with training returns as lines and bands, and evaluation returns as dots."""
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    games = games_of(results)
    figure = Figure(figsize=(9, 3.8), dpi=100, layout="constrained")
    (panels,) = figure.subplots(1, len(games), squeeze=False)
    colours = {
        name: f"C{index}" for index, name in enumerate(CONTESTANTS) if select(results, kind="run", contestant=name)
    }
    for game, axes in zip(games, panels, strict=True):
        for name, colour in colours.items():
            if runs := select(results, kind="run", game=game, contestant=name):
                draw_band(axes, [in_minutes(training_curve(run)) for run in runs], colour, name)
                dots = in_minutes([(run["seconds"], fmean(run["evaluation"])) for run in runs])
                axes.plot(*zip(*dots, strict=True), "o", color=colour, markersize=4)
        if (level := best_peer_return(results, game)) is not None:
            axes.axhline(level, color="grey", linestyle=":")
        axes.set(title=game, xlabel="minutes, including start-up", xlim=(0, None))
    panels[0].set(ylabel="return of whole games")
    legend = [Line2D([], [], color=colour, label=CONTESTANTS[name].title) for name, colour in colours.items()]
    legend += [
        Line2D([], [], color="grey", label="training"),
        Line2D([], [], color="grey", linestyle="", marker="o", markersize=4, label="evaluation"),
        Line2D([], [], color="grey", linestyle=":", label="best peer's final return"),
    ]
    figure.legend(handles=legend, loc="outside upper center", ncols=4, frameon=False)
    figure.savefig(picture, metadata={"Software": None})
