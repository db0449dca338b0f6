"""``zpala plot``: prints a table of the nodes and the latest returns, and draws the learning curves of runs.

It also writes the plotted points as CSV.
"""

from collections import Counter
from collections.abc import Callable, Container, Sequence
from pathlib import Path

import numpy as np
from rich import box
from rich.table import Table

from zpala.errors import ConfigError
from zpala.results.curve_figure import AXES, Panel, SummaryRow, draw_curves, panels_of
from zpala.results.curves import (
    NAME_COLUMNS,
    SPS,
    Curve,
    RunCurves,
    common_grid,
    csv_text,
    interpolated,
    metric_names,
    read_runs,
    seeds_curve,
)
from zpala.results.estimates import Vector
from zpala.results.experiments import describe_variants
from zpala.results.figures import check_picture
from zpala.results.output_files import points_file, writing
from zpala.results.run_selection import name_runs, unfinished_state
from zpala.results.score_summary import GameReturns, Summary, summarise
from zpala.results.score_table import ScoreTable
from zpala.runs.absent_nodes import best_elsewhere
from zpala.runs.metrics_log import EVAL, format_return
from zpala.runs.progress import NodeMetrics, progress_of
from zpala.system.tables_and_progress import METRICS_SHOWN, render_table

# The bootstrap repeats for every point of the curves across games.
SUMMARY_POINTS = 50
RESAMPLES = 2_000


def plot_runs(
    runs: Sequence[Path],
    *,
    out: Path | None,
    labels: Sequence[str] = (),
    over: str = "env_steps",
    metric: str | None = None,
    baseline: float | None = None,
    sps: bool = False,
    unfinished: bool = False,
) -> str:
    """Draws studies or ``runs`` into the file ``out``, if given, and returns tables of results to print.

    The options are those of ``zpala plot``.
    """
    if out is not None:
        check_picture(out)
    if over not in AXES:
        raise ConfigError(f"over = {over!r}: the horizontal axis is one of {', '.join(AXES)}.")
    notes: list[str] = []
    run_curves = read_runs(runs, labels, unfinished=unfinished, warn=notes.append)
    states = _unfinished_runs(run_curves)
    notes += name_runs((name, f"counted, though {state}") for name, state in states.items())
    notes += [f"{run.name}: {' '.join(sentences)}" for run in run_curves if (sentences := run.coverage())]
    evaluators = [
        f"{run.name}: evaluations are logged beside the best model, and {elsewhere}."
        for run in run_curves
        if metric and metric.startswith(EVAL) and (elsewhere := best_elsewhere(run.directories))
    ]
    if metric is not None and metric not in (names := metric_names(run_curves)):
        if evaluators:
            hint = " ".join(evaluators)
        elif similar := [name for name in names if metric in name]:
            hint = f"Did you mean {' or '.join(similar)}?"
        else:
            hint = f"They have {', '.join(names) or 'no metrics'}."
        raise ConfigError(f"--metric {metric}: the runs don't have it. {hint}")
    panels = panels_of(run_curves, over, metric)
    lines = []
    for panel in panels:
        heading = [panel.game] if panel.game else []
        lines += [*heading, _table(panel), *_describe_seeds(panel), *panel.controllers()]
    row = SummaryRow(Summary(baseline=""))
    if metric is None and len({run.label for run in run_curves}) < len(run_curves):
        x, games = _returns_of_games(run_curves, panels[0], states, notes.append)
        if games and (summary := summarise(games, RESAMPLES)).bands:
            row = SummaryRow(summary, x)
            quantity = f"training return after {x[-1]:{_x_format(over)}} {AXES[over]}"
            lines += ["", ScoreTable(quantity, games, summary).text()]
    known = [run for run in run_curves if run.settings]
    lines += describe_variants([run.experiment() for run in known], [run.label for run in known])
    text = "\n".join([*lines, *notes, *evaluators])
    if out is None:
        return text
    points = points_file(out, NAME_COLUMNS)
    draw_curves(out, run_curves, panels, row, [*notes, *row.summary.warnings], baseline=baseline, sps=sps)
    with writing(points) as path:
        path.write_text(csv_text(run_curves, metric), encoding="utf-8")
    return f"{text}\npicture: {out}\npoints:  {points}"


def _unfinished_runs(runs: Sequence[RunCurves]) -> dict[str, str]:
    """Returns the ``unfinished_state`` of the runs that share a line or a summary with others, by name."""
    counts = Counter(run.label for run in runs)
    states = {run.name: unfinished_state(run.directories) for run in runs if run.settings and counts[run.label] > 1}
    return {name: state for name, state in states.items() if state}


def _returns_of_games(
    runs: Sequence[RunCurves], panel: Panel, unfinished: Container[str], warn: Callable[[str], None]
) -> tuple[Vector, list[GameReturns]]:
    """Returns x in the range that all ``runs`` cover, and the training returns of each label and game there."""
    groups: dict[tuple[str, str], list[tuple[RunCurves, tuple[Vector, Vector]]]] = {}
    without_return = []
    for run in runs:
        line = panel.run_line(run)
        if len(line[0]):
            groups.setdefault((run.label, run.game if panel.game else ""), []).append((run, line))
        else:
            without_return.append((run.name, "left out of the means (no episode has ended)"))
    for sentence in name_runs(without_return):
        warn(sentence)
    x = common_grid([line for seeds in groups.values() for _, line in seeds], SUMMARY_POINTS)
    if not len(x):
        if groups:
            warn("there is no summary, because a run ends before another has its first return")
        return x, []
    games = []
    for (label, game), seeds in groups.items():
        returns = interpolated(x, [line for _, line in seeds])
        is_unfinished = any(run.name in unfinished for run, _ in seeds)
        name = game or next((run.game for run in runs if run.game), "return")
        games.append(
            GameReturns(label, name, seeds[0][0].protocol, returns, [run.seed for run, _ in seeds], is_unfinished)
        )
    return x, games


def _x_format(over: str) -> str:
    return ",.1f" if over == "minutes" else ",.0f"


def _table(panel: Panel) -> str:
    """Returns a table with the progress, return, metrics and speed of every node."""
    metrics = metric_names(panel.runs, "env/") if panel.metric is None else [panel.metric]
    shown = metrics[:METRICS_SHOWN]
    table = Table("run", "node", box=box.SIMPLE_HEAD, pad_edge=False)
    for column in ("env_steps", "minutes", "training return", "episodes", *shown, "SPS"):
        table.add_column(column, justify="right")
    for run in panel.runs:
        for curve in run.curves:
            progress = progress_of([NodeMetrics(curve.rows[-1])])
            table.add_row(
                run.label if len(panel.experiments[run.label]) == 1 else run.name,
                curve.node,
                _cell(curve.newest("env_steps"), ",.0f"),
                _cell(curve.metric("time_s")[-1] / 60, ".1f"),
                progress.return_text,
                _cell(progress.episodes, ".0f"),
                *(_cell(curve.newest(name), ".4g") for name in shown),
                _cell(_mean_speed(curve), ",.0f"),
            )
    text = render_table(table)
    if hidden := metrics[METRICS_SHOWN:]:
        text += f"\n--metric also shows {', '.join(hidden)}"
    return text


def _mean_speed(curve: Curve) -> float | None:
    """Returns a node's mean env_steps per second, up to the last point of ``curve`` at which it was training."""
    is_training = ~np.isnan(curve.metric(SPS))
    speeds = curve.metric("env_steps")[is_training] / curve.metric("time_s")[is_training]
    return speeds[-1] if len(speeds) else None


def _cell(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def _describe_seeds(panel: Panel) -> list[str]:
    """Returns a line of text for each experiment with several runs, with their mean at the end of the shortest run."""
    formatted = format_return if panel.metric is None else "{:.4g}".format
    lines = []
    for label, seeds in panel.experiments.items():
        curves = [line for line in map(panel.run_line, seeds) if len(line[0])]
        if len(curves) < 2:
            continue
        reached, mean, error = seeds_curve(curves)
        if len(reached):
            uncertainty = "" if np.isnan(error[-1]) else f", standard error {formatted(error[-1])}"
            lines.append(
                f"{label}: {panel.metric or 'training return'} of {len(curves)} runs after "
                f"{reached[-1]:{_x_format(panel.over)}} {AXES[panel.over]}: mean {formatted(mean[-1])}{uncertainty}"
            )
    return lines
