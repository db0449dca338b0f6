"""``zpala plot``: draws the learning curves of several runs in one figure.

It also writes the plotted points as CSV, and prints a table of the nodes. matplotlib comes with the
extra ``plot``, and is imported only to draw. The same input always gives the same bytes.

Several runs with one label are drawn as a thick line for their interquartile mean, a band for its
95 % interval, and a thin line per run. A single run has a thin line per node. Its thick line is the
mean return of the cluster's last 100 episodes, or for other metrics the mean over the nodes.

Each game has its own panel. An extra panel has the summary of Atari games' human-normalised scores.
"""

from __future__ import annotations

import importlib.util
import logging
import math
import textwrap
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain, cycle
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from rich import box
from rich.table import Table

from zpala.errors import ConfigError
from zpala.results.atari_scores import describe_summary, reference_scores, summarise
from zpala.results.curves import (
    CLUSTER_RETURN,
    NAME_COLUMNS,
    NODE_RETURN,
    SPS,
    Curve,
    RunCurves,
    Vector,
    by_game,
    common_grid,
    controller_value,
    csv_text,
    interpolated,
    interquartile_mean,
    iqm_curve,
    mean_curve,
    metric_names,
    read_runs,
    title,
)
from zpala.results.output_files import points_file, writing
from zpala.runs.absent_nodes import best_elsewhere
from zpala.runs.metrics_log import EVAL, EVAL_RETURN
from zpala.runs.progress import NodeMetrics, progress_of
from zpala.system.tables_and_progress import METRICS_SHOWN, render_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Okabe and Ito's colours, which colour-blind people can distinguish.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
GREY = "#777777"  # The legend explains the thin lines and the bands in this colour.
# matplotlib leaves out labels that begin with "_", so labels have a prefix until the legend exists.
LABEL_PREFIX = " "
DOTS_PER_INCH = 110
INCHES = (6.2, 4.4)  # width and height of one panel
NOTE_CHARACTERS = 110  # characters in a line of a note below one panel
NOTES_MAX = 3  # More notes would leave no room for the panels. The printed text has all of them.
COLUMNS_MAX = 3  # panels in one row
# The suffixes of image files, each with the metadata to leave out because it would vary.
FORMATS: Mapping[str, Mapping[str, None]] = {".png": {"Software": None}, ".svg": {"Date": None}}
AXES = {
    "env_steps": "env_steps of all nodes",
    "env_steps_per_node": "env_steps per node",
    "minutes": "minutes of training",
}

_log = logging.getLogger(__name__)
_drawing = threading.Lock()  # matplotlib's settings belong to the whole process


@dataclass(frozen=True, slots=True)
class _Panel:
    """One subplot: the curves of ``metric``, or of the episode return if that is None, against the x axis ``over``."""

    experiments: Mapping[str, Sequence[RunCurves]]  # the runs by their label
    over: str
    metric: str | None
    game: str = ""  # empty unless the plot has several games

    def run_line(self, run: RunCurves) -> tuple[Vector, Vector]:
        return mean_curve([self._line(curve, CLUSTER_RETURN) for curve in run.curves])

    def node_lines(self, run: RunCurves) -> list[tuple[Vector, Vector]]:
        return [self._line(curve, NODE_RETURN) for curve in run.curves]

    def _line(self, curve: Curve, default_metric: str) -> tuple[Vector, Vector]:
        name = self.metric or default_metric
        x, y = curve.positions(self.over, name), curve.metric(name)
        return x[~np.isnan(y)], y[~np.isnan(y)]


@dataclass(frozen=True, slots=True)
class _Benchmark:
    """The training returns of one experiment on several Atari games, over the range that all its runs cover."""

    label: str
    protocol: str
    x: Vector
    returns: Mapping[str, Vector]  # by game, the interquartile mean of its runs at each x
    runs: Mapping[str, int]  # the number of runs of each game

    @property
    def name(self) -> str:
        return self.label if self.protocol in self.label else f"{self.label}, {self.protocol}"

    def returns_at(self, index: int) -> dict[str, float]:
        return {game: float(values[index]) for game, values in self.returns.items()}


def plot_runs(
    runs: Sequence[Path],
    *,
    out: Path | None,
    labels: Sequence[str] = (),
    over: str = "env_steps",
    metric: str | None = None,
    baseline: float | None = None,
    sps: bool = False,
) -> str:
    """Draws ``runs`` into the file ``out``, if given, and returns a table of results to print.

    The options are those of ``zpala plot``.
    """
    if out is not None:
        check_picture(out)
    if over not in AXES:
        raise ConfigError(f"over = {over!r}: the horizontal axis is one of {', '.join(AXES)}.")
    run_curves = read_runs(runs, labels)
    notes = [f"{run.name}: {' '.join(sentences)}" for run in run_curves if (sentences := run.coverage())]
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
    games = by_game(run_curves)
    panels = [_Panel(_by_label(group), over, metric, game) for game, group in games.items()]
    lines = []
    for panel in panels:
        heading = [panel.game] if panel.game else []
        table = _table(games[panel.game], panel)
        lines += [*heading, table, *_summary(panel), *_controllers(panel)]
    benchmarks = _benchmarks(panels) if metric is None else []
    for benchmark in benchmarks:
        reached = f"{benchmark.x[-1]:{_x_format(over)}} {AXES[over]}"
        caption = f"{benchmark.name}: training return after {reached}, interquartile mean of the runs"
        lines += describe_summary(caption, benchmark.returns_at(-1), benchmark.runs)
    text = "\n".join([*lines, *notes, *evaluators])
    if out is None:
        return text
    points = points_file(out, NAME_COLUMNS)
    if sps:
        panels = [shown for panel in panels for shown in (panel, replace(panel, metric=SPS))]
    colours = dict(zip(_by_label(run_curves), cycle(COLOURS), strict=False))
    _draw(out, title(run_curves), notes, panels, benchmarks, colours, baseline)
    with writing(points) as path:
        path.write_text(csv_text(run_curves, metric), encoding="utf-8")
    return f"{text}\npicture: {out}\npoints:  {points}"


def _by_label(runs: Sequence[RunCurves]) -> dict[str, list[RunCurves]]:
    experiments: dict[str, list[RunCurves]] = {}
    for run in runs:
        experiments.setdefault(run.label, []).append(run)
    return experiments


def _benchmarks(panels: Sequence[_Panel]) -> list[_Benchmark]:
    """Groups the Atari games' return curves by experiment label and Atari protocol.

    Games without human and random reference scores, and runs without a return, are left out.
    """
    lines: dict[tuple[str, str], dict[str, list[tuple[Vector, Vector]]]] = {}
    for panel in panels:
        if panel.game not in reference_scores():
            continue
        for run in chain.from_iterable(panel.experiments.values()):
            line = panel.run_line(run)
            if len(line[0]):
                lines.setdefault((run.label, run.protocol), {}).setdefault(panel.game, []).append(line)
    benchmarks = []
    for (label, protocol), games in lines.items():
        x = common_grid(list(chain.from_iterable(games.values())))
        if not len(x):
            _log.warning("%s has no summary, because a run ends before another has its first return", label)
            continue
        returns = {game: interquartile_mean(interpolated(x, seeds)) for game, seeds in games.items()}
        benchmarks.append(_Benchmark(label, protocol, x, returns, {game: len(seeds) for game, seeds in games.items()}))
    return benchmarks


def _x_format(over: str) -> str:
    return ",.1f" if over == "minutes" else ",.0f"


def _table(runs: Sequence[RunCurves], panel: _Panel) -> str:
    """Returns a table with the progress, return, metrics and speed of every node."""
    metrics = metric_names(runs, "env/") if panel.metric is None else [panel.metric]
    shown = metrics[:METRICS_SHOWN]
    table = Table("run", "node", box=box.SIMPLE_HEAD, pad_edge=False)
    for column in ("env_steps", "minutes", "training return", "episodes", *shown, "SPS"):
        table.add_column(column, justify="right")
    for run in runs:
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


def _summary(panel: _Panel) -> list[str]:
    """Returns a line of text for each experiment with several runs, with their IQM at the end of the shortest run."""
    x_format = _x_format(panel.over)
    y_format = ".1f" if panel.metric is None else ".4g"
    lines = []
    for label, seeds in panel.experiments.items():
        if len(seeds) == 1:
            continue
        reached, mean, low, high = iqm_curve([panel.run_line(run) for run in seeds])
        if len(reached):
            lines.append(
                f"{label}: {panel.metric or 'training return'} of {len(seeds)} runs after "
                f"{reached[-1]:{x_format}} {AXES[panel.over]}: "
                f"interquartile mean {mean[-1]:{y_format}}, "
                f"95 % interval {low[-1]:{y_format}} to {high[-1]:{y_format}}"
            )
    return lines


def _controllers(panel: _Panel) -> dict[str, float]:
    """Returns the subplot's metric for each experiment's hand-written controller (mean over seeds), by legend label."""
    values = {}
    for label, seeds in panel.experiments.items():
        if known := [value for run in seeds if (value := controller_value(run, panel.metric)) is not None]:
            values[label] = float(np.mean(known))
    if len({f"{value:.4g}" for value in values.values()}) == 1:
        return {f"controller ({value:.4g})": value for value in values.values()}
    return {f"controller of {label} ({value:.4g})": value for label, value in values.items()}


def check_picture(out: Path) -> None:
    if out.suffix.lower() not in FORMATS:
        raise ConfigError(f"--out {out}: plots are PNG or SVG files. Give a name that ends in .png or .svg.")
    if importlib.util.find_spec("matplotlib") is None:
        raise ConfigError("zpala plot --out needs matplotlib. Install it: pip install 'zpala[plot]'.")


@contextmanager
def drawing(out: Path, width: float, height: float) -> Iterator[Figure]:
    """Yields an empty figure of this size in inches, and then saves it as ``out``."""
    with writing(out) as path, _style():
        from matplotlib.figure import Figure

        figure = Figure(figsize=(width, height), dpi=DOTS_PER_INCH, layout="constrained")
        yield figure
        figure.savefig(path, metadata=dict(FORMATS[path.suffix.lower()]))


@contextmanager
def _style() -> Iterator[None]:
    from matplotlib import rc_context, rcParamsDefault

    # The user's choice of fonts stays, because the default font has no Chinese characters.
    kept = ("backend", "toolbar", "font.family", "font.sans-serif")
    style = {key: value for key, value in rcParamsDefault.items() if not key.startswith(kept)}
    with _drawing, rc_context({**style, "svg.hashsalt": "zpala", "text.parse_math": False}):
        yield


def _draw(
    out: Path,
    heading: str,
    notes: Sequence[str],
    panels: Sequence[_Panel],
    benchmarks: Sequence[_Benchmark],
    colours: Mapping[str, str],
    baseline: float | None,
) -> None:
    """Draws the subplots ``panels``, and one more for the human-normalised Atari scores in ``benchmarks``.

    ``notes`` go below them. ``baseline`` is drawn as a horizontal line. A subplot of steps per second has no legend
    and no such line.
    """
    count = len(panels) + 1 if benchmarks else len(panels)
    has_speeds = panels[-1].metric == SPS
    columns = 2 if has_speeds or count == 4 else min(count, COLUMNS_MAX)
    rows = math.ceil(count / columns)
    with drawing(out, INCHES[0] * columns, INCHES[1] * rows) as figure:
        figure.suptitle(heading)
        if notes:
            lines = [textwrap.fill(note, NOTE_CHARACTERS * columns) for note in notes[:NOTES_MAX]]
            figure.supxlabel("\n".join(lines), fontsize="x-small", color=GREY)
        grid = figure.add_gridspec(rows, columns)
        for index, panel in enumerate(panels):
            axes = figure.add_subplot(grid[index], title=panel.game)
            _draw_lines(axes, panel, colours)
            _label_y_axis(axes, panel.metric)
            _label_x_axis(axes, panel.over)
            if panel.metric == SPS:
                continue
            levels = _controllers(panel) | ({} if baseline is None else {f"baseline ({baseline:g})": baseline})
            for style, (label, level) in zip(cycle(("--", ":", "-.")), levels.items(), strict=False):
                axes.axhline(level, color=GREY, linestyle=style, linewidth=1.2, label=label)
            _add_legend(axes)
        if benchmarks:
            axes = figure.add_subplot(grid[len(panels)], title="summary")
            _draw_benchmarks(axes, benchmarks, colours)
            _label_x_axis(axes, panels[0].over)
            _add_legend(axes)


def _add_legend(axes: Axes) -> None:
    for entry in axes.legend(loc="best", fontsize="small").get_texts():
        entry.set_text(entry.get_text().removeprefix(LABEL_PREFIX))


def _draw_benchmarks(axes: Axes, benchmarks: Sequence[_Benchmark], colours: Mapping[str, str]) -> None:
    for benchmark in benchmarks:
        summaries = [summarise(benchmark.returns_at(index)) for index in range(len(benchmark.x))]
        for name, line_style in zip(summaries[0], ("-", "--", ":"), strict=False):
            percent = [100 * summary[name] for summary in summaries]
            text = f"median of {len(benchmark.returns)}" if name == "median" else name
            axes.plot(
                benchmark.x,
                percent,
                color=colours[benchmark.label],
                linestyle=line_style,
                linewidth=2.2,
                label=f"{LABEL_PREFIX}{benchmark.name}: {text}",
            )
    axes.set_ylabel("human-normalised training return, in %")


def _draw_lines(axes: Axes, panel: _Panel, colours: Mapping[str, str]) -> None:
    # Evaluations get markers, because a line through a single point would be invisible.
    marker = "." if panel.metric and panel.metric.startswith(EVAL) else ""
    thin_labels: dict[str, None] = {}  # legend entries for the thin lines, as an ordered set
    for label, seeds in panel.experiments.items():
        colour = colours[label]
        if len(seeds) > 1:
            thin = [panel.run_line(run) for run in seeds]
            reached, mean, low, high = iqm_curve(thin)
            axes.fill_between(reached, low, high, color=colour, alpha=0.2, linewidth=0)
            text = f"{LABEL_PREFIX}{label} (interquartile mean of {len(seeds)} runs)"
            axes.plot(reached, mean, color=colour, linewidth=2.2, label=text)
        else:
            thin = panel.node_lines(seeds[0])
            x, y = panel.run_line(seeds[0])
            axes.plot(x, y, color=colour, linewidth=2.2, marker=marker, label=LABEL_PREFIX + label)
        if len(thin) > 1:
            thin_labels["each run" if len(seeds) > 1 else "each node"] = None
            for line in thin:
                axes.plot(*line, color=colour, linewidth=0.8, marker=marker, alpha=0.5)
    for name in thin_labels:
        axes.plot([], [], color=GREY, linewidth=0.8, label=name)
    if "each run" in thin_labels:
        axes.fill_between([], [], color=GREY, alpha=0.2, linewidth=0, label="95 % interval")


def _label_y_axis(axes: Axes, metric: str | None) -> None:
    if metric == SPS:
        axes.set_ylabel("env_steps per second (SPS) of a node")
        axes.set_ylim(bottom=0)
    elif metric is None or metric.startswith("env/"):
        axes.set_ylabel(f"{metric or 'training return'}, mean of the last 100 episodes")
    else:
        axes.set_ylabel("evaluation return" if metric == EVAL_RETURN else metric)


def _label_x_axis(axes: Axes, over: str) -> None:
    from matplotlib.ticker import EngFormatter

    axes.set_xlabel(AXES[over])
    axes.set_xlim(left=0)
    if over != "minutes":
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
