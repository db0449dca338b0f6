"""Draws learning curves, with a panel for each game, and below them the statistics across games.

Several runs with one label are a thick line for their mean, a band for its standard error, and a thin line per run.
A single run has a thin line per node. Its thick line is the mean return of the cluster's last 100 episodes, or for
other metrics the mean over the nodes.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from zpala.results.atari_scores import SUBSETS, game_title
from zpala.results.curves import (
    CLUSTER_RETURN,
    NODE_RETURN,
    SPS,
    Curve,
    RunCurves,
    by_game,
    controller_value,
    mean_curve,
    seeds_curve,
    title,
)
from zpala.results.estimates import Vector
from zpala.results.figures import COLOURS, DOTS_PER_INCH, GREY, drawing
from zpala.results.score_summary import HUMAN, IMPROVEMENT, IQM, MEDIAN, Summary
from zpala.runs.metrics_log import EVAL, EVAL_RETURN

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes
    from matplotlib.figure import FigureBase
    from matplotlib.text import Text

AXES = {
    "env_steps": "env_steps of all nodes",
    "env_steps_per_node": "env_steps per node",
    "minutes": "minutes of training",
}
INCHES = (6.2, 4.4)  # width and height of the panel of a single game
# Three of these panels fit the width of a paper with readable text.
SMALL_INCHES = (3.0, 2.3)
SMALL_DOTS_PER_INCH = 200
LINE_INCHES = 0.25  # the height of a line of the legend, or of one variant's interval
NOTE_CHARACTERS_PER_INCH = 17
NOTES_MAX = 3  # More notes would leave no room for the panels. The printed text has all of them.
# matplotlib leaves out labels that begin with "_", so labels have a prefix until the legend exists.
LABEL_PREFIX = " "
_BAND = "mean ± standard error"
_FRONT = 3  # the z-order of the thick lines
_LINE_STYLES = ("-", "--", ":", "-.")

Styles = Mapping[str, tuple[str, str]]  # the colour and line style of each label


@dataclass(frozen=True, slots=True)
class Panel:
    """One subplot: the curves of ``metric``, or of the episode return if that is None, against the x axis ``over``."""

    experiments: Mapping[str, Sequence[RunCurves]]  # the runs by their label
    over: str
    metric: str | None
    game: str = ""  # empty unless the plot has several games

    @property
    def runs(self) -> list[RunCurves]:
        return [run for seeds in self.experiments.values() for run in seeds]

    def run_line(self, run: RunCurves) -> tuple[Vector, Vector]:
        return mean_curve([self._line(curve, CLUSTER_RETURN) for curve in run.curves])

    def node_lines(self, run: RunCurves) -> list[tuple[Vector, Vector]]:
        return [self._line(curve, NODE_RETURN) for curve in run.curves]

    def controllers(self) -> dict[str, float]:
        """Returns the metric of each experiment's hand-written controller (mean over seeds), by legend label."""
        values = {}
        for label, seeds in self.experiments.items():
            if known := [value for run in seeds if (value := controller_value(run, self.metric)) is not None]:
                values[label] = float(np.mean(known))
        if len({f"{value:.4g}" for value in values.values()}) == 1:
            return {f"controller ({value:.4g})": value for value in values.values()}
        return {f"controller of {label} ({value:.4g})": value for label, value in values.items()}

    def _line(self, curve: Curve, default_metric: str) -> tuple[Vector, Vector]:
        name = self.metric or default_metric
        x, y = curve.positions(self.over, name), curve.metric(name)
        return x[~np.isnan(y)], y[~np.isnan(y)]


@dataclass(frozen=True, slots=True)
class SummaryRow:
    """The statistics below the games: curves over ``x``, or without it the intervals of an evaluation."""

    summary: Summary
    x: Vector | None = None

    @property
    def statistics(self) -> list[str]:
        return [name for name in (MEDIAN, IQM, IMPROVEMENT) if name in self.summary.bands]


def panels_of(runs: Sequence[RunCurves], over: str = "env_steps", metric: str | None = None) -> list[Panel]:
    panels = []
    for game, group in by_game(runs).items():
        experiments: dict[str, list[RunCurves]] = {}
        for run in group:
            experiments.setdefault(run.label, []).append(run)
        panels.append(Panel(experiments, over, metric, game))
    return panels


def draw_curves(
    out: Path,
    runs: Sequence[RunCurves],
    panels: Sequence[Panel],
    row: SummaryRow,
    notes: Sequence[str],
    *,
    baseline: float | None = None,
    sps: bool = False,
) -> None:
    """Draws the ``panels`` of ``runs`` into ``out``. ``notes`` go below them, and ``baseline`` is a horizontal line."""
    labels = dict.fromkeys(run.label for run in runs)
    line_styles = (style for style in cycle(_LINE_STYLES) for _ in COLOURS)
    styles = dict(zip(labels, zip(cycle(COLOURS), line_styles, strict=False), strict=False))
    has_games = len(panels) > 1
    columns = _columns(len(panels))
    if sps:
        panels = [shown for panel in panels for shown in (panel, replace(panel, metric=SPS))]
        columns = 2 * math.ceil(columns / 2)
    rows = math.ceil(len(panels) / columns)
    has_summary = has_games and bool(row.statistics)
    width, height = SMALL_INCHES if has_games else INCHES
    width *= max(columns, len(row.statistics)) if has_games else columns
    heights = [height * rows]
    if has_summary:
        heights.append(height if row.x is not None else 1.0 + LINE_INCHES * len(labels))
    lines = [line for note in notes[:NOTES_MAX] for line in _note_lines(note, width)]
    legend_columns = _legend_columns([*labels, "each run", _BAND], width)
    legend_rows = math.ceil((len(labels) + 2) / legend_columns) if has_games else 0
    margins = LINE_INCHES * (len(lines) / 2 + legend_rows)
    with drawing(out, width, sum(heights) + margins, SMALL_DOTS_PER_INCH if has_games else DOTS_PER_INCH) as figure:
        if lines:
            figure.supxlabel("\n".join(lines), fontsize="x-small", color=GREY)
        parts = figure.subfigures(len(heights), squeeze=False, height_ratios=heights)[:, 0]
        games = []
        for index, panel in enumerate(panels):
            axes = parts[0].add_subplot(rows, columns, index + 1)
            _draw_panel(axes, panel, styles, baseline, has_y_label=sps or index % columns == 0)
            games.append(axes)
        if has_summary:
            _draw_summary(parts[1], row, styles, panels[0].over)
        if has_games:
            entries = _legend_entries(games, lambda label: label.startswith(LABEL_PREFIX))
            figure.legend(entries.values(), entries, loc="outside upper center", ncols=legend_columns, frameon=False)
            _remove_prefixes(figure.legends[0].get_texts())
        else:
            figure.suptitle(title(runs))


def _columns(games: int) -> int:
    if games <= 4:
        return games
    return 3 if games <= 9 else 6


def _legend_columns(labels: Sequence[str], width: float) -> int:
    inches = [0.7 + 0.08 * len(label) for label in labels]
    return len(labels) if sum(inches) < width else max(1, int(width / max(inches)))


def _note_lines(note: str, width: float) -> list[str]:
    return textwrap.wrap(note, int(NOTE_CHARACTERS_PER_INCH * width), max_lines=3, break_on_hyphens=False)


def _draw_panel(axes: Axes, panel: Panel, styles: Styles, baseline: float | None, *, has_y_label: bool) -> None:
    """Draws the curves of one game. A panel of steps per second has no legend and no horizontal lines."""
    from matplotlib.ticker import EngFormatter

    _draw_lines(axes, panel, styles)
    _label_x_axis(axes, panel.over)
    if not any(np.size(line.get_xdata()) for line in axes.lines):
        text = "no value yet" if panel.metric else "no episode has ended"
        axes.text(0.5, 0.5, text, color=GREY, horizontalalignment="center", transform=axes.transAxes)
        axes.tick_params(length=0, labelbottom=False, labelleft=False)
        axes.grid(visible=False)
    if has_y_label:
        axes.set_ylabel(_quantity(panel))
    if panel.game:
        axes.set_title(game_title(panel.game, panel.runs[0].protocol), fontsize="medium", fontweight="bold")
        if max(map(abs, axes.get_ylim())) > 1000:
            axes.yaxis.set_major_formatter(EngFormatter(sep=""))
    if panel.metric == SPS:
        axes.set_ylim(bottom=0)
        return
    levels = panel.controllers() | ({} if baseline is None else {f"baseline ({baseline:g})": baseline})
    for style, (label, level) in zip(cycle(_LINE_STYLES[1:]), levels.items(), strict=False):
        axes.axhline(level, color=GREY, linestyle=style, linewidth=1.2, label=label)
    # Several games share the legend of their curves.
    if entries := _legend_entries([axes], lambda label: label in levels or not panel.game):
        _remove_prefixes(axes.legend(entries.values(), entries, loc="best", fontsize="small").get_texts())


def _draw_lines(axes: Axes, panel: Panel, styles: Styles) -> None:
    marker = "." if panel.metric and panel.metric.startswith(EVAL) else ""
    thick, thin, alpha = (1.6, 0.5, 0.35) if panel.game else (2.2, 0.8, 0.5)
    thin_labels: dict[str, None] = {}  # legend entries for the thin lines, as an ordered set
    has_band = False
    for label, seeds in panel.experiments.items():
        colour, line_style = styles[label]
        text = LABEL_PREFIX + label
        lines = [panel.run_line(run) for run in seeds]
        if len(seeds) > 1:
            x, y, error = seeds_curve(lines)
            axes.fill_between(x, y - error, y + error, color=colour, alpha=0.2, linewidth=0)
            has_band |= not np.isnan(error).all()
            text += "" if panel.game else f" (mean of {len(seeds)} runs)"
        else:
            x, y = lines[0]
            lines = panel.node_lines(seeds[0])
        dots = _marker(x, marker if len(seeds) == 1 else "")
        axes.plot(x, y, color=colour, linestyle=line_style, linewidth=thick, marker=dots, label=text, zorder=_FRONT)
        if len(lines) > 1:
            thin_labels["each run" if len(seeds) > 1 else "each node"] = None
            for line in lines:
                axes.plot(*line, color=colour, linewidth=thin, marker=_marker(line[0], marker), alpha=alpha)
    for name in thin_labels:
        axes.plot([], [], color=GREY, linewidth=thin, label=LABEL_PREFIX + name)
    if has_band:
        axes.fill_between([], [], color=GREY, alpha=0.2, linewidth=0, label=LABEL_PREFIX + _BAND)


def _marker(x: Vector, default: str) -> str:
    """Returns a marker if the line has a single x, at which it would be invisible."""
    return "." if len(x) and x[0] == x[-1] else default


def _draw_summary(part: FigureBase, row: SummaryRow, styles: Styles, over: str) -> None:
    from matplotlib.ticker import MaxNLocator

    summary = row.summary
    bands = [band for name in row.statistics for band in summary.bands[name].values()]
    has_intervals = any(not np.isnan(band.low).all() for band in bands)
    heading = f"{'Evaluation' if row.x is None else 'Training'} return across games"
    part.suptitle(f"{heading}, with 95 % bootstrap intervals" if has_intervals else heading, fontsize="medium")
    for index, name in enumerate(row.statistics):
        axes = part.add_subplot(1, len(row.statistics), index + 1)
        heading = f"P(better than {summary.baseline})" if name == IMPROVEMENT else name.capitalize()
        axes.set_title(textwrap.fill(heading, 30), fontsize="medium", fontweight="bold")
        scale = axes.xaxis if row.x is None else axes.yaxis
        if row.x is None:
            _draw_intervals(axes, summary, name, styles, has_names=index == 0)
            scale.set_major_locator(MaxNLocator(4, steps=[1, 2, 2.5, 5, 10]))
        else:
            _draw_bands(axes, row.x, summary, name, styles)
            _label_x_axis(axes, over)
        if name == IMPROVEMENT:
            scale.set_label_text("probability")
        elif summary.scale == HUMAN:
            scale.set_label_text(f"{HUMAN}, %")
            scale.set_major_formatter(lambda value, position: f"{100 * value:z.6g}")
        else:
            scale.set_label_text(summary.scale)


def _draw_intervals(axes: Axes, summary: Summary, statistic: str, styles: Styles, *, has_names: bool) -> None:
    for position, (label, (colour, _)) in enumerate(styles.items()):
        if band := summary.bands[statistic].get(label):
            value, low, high = (values[-1] for values in band)
            axes.plot([low, high], [position] * 2, color=colour, linewidth=9, alpha=0.35, solid_capstyle="butt")
            axes.plot(value, position, color=colour, marker="o", clip_on=False)
    names = [textwrap.fill(label, 24, max_lines=2, placeholder="…") for label in styles]
    axes.set_yticks(range(len(styles)), names if has_names else [""] * len(styles))
    axes.set_ylim(len(styles) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.grid(visible=True, axis="x", linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right", "left"]].set_visible(False)
    if statistic == IMPROVEMENT:
        axes.axvline(0.5, color=GREY, linestyle=":", linewidth=1.2)
        axes.set_xlim(0, 1)


def _draw_bands(axes: Axes, x: Vector, summary: Summary, statistic: str, styles: Styles) -> None:
    for label, band in summary.bands[statistic].items():
        colour, line_style = styles[label]
        axes.fill_between(x, band.low, band.high, color=colour, alpha=0.2, linewidth=0)
        axes.plot(x, band.value, color=colour, linestyle=line_style, linewidth=1.6)
    if statistic == IMPROVEMENT:
        axes.axhline(0.5, color=GREY, linestyle=":", linewidth=1.2)
        axes.set_ylim(-0.03, 1.03)
    # The subsets estimate the median of all games.
    subsets = [name for name in SUBSETS if name in summary.bands and statistic == MEDIAN]
    for name, line_style in zip(subsets, _LINE_STYLES[1:], strict=False):
        for label, band in summary.bands[name].items():
            axes.plot(x, band.value, color=styles[label][0], linestyle=line_style, linewidth=1.0)
        axes.plot([], [], color=GREY, linestyle=line_style, linewidth=1.0, label=name)
    if subsets:
        axes.legend(loc="best", fontsize="small", frameon=False)


def _legend_entries(all_axes: Sequence[Axes], is_wanted: Callable[[str], bool]) -> dict[str, Artist]:
    """Returns the handles of the wanted labels, by label. The grey entries, which explain the others, come last."""
    entries: dict[str, Artist] = {}
    for axes in all_axes:
        handles, labels = axes.get_legend_handles_labels()
        entries |= {label: handle for handle, label in zip(handles, labels, strict=True) if is_wanted(label)}
    return dict(sorted(entries.items(), key=lambda entry: entry[1].get_zorder() < _FRONT))


def _remove_prefixes(texts: Iterable[Text]) -> None:
    for text in texts:
        text.set_text(text.get_text().removeprefix(LABEL_PREFIX))


def _quantity(panel: Panel) -> str:
    if panel.metric == SPS:
        return "SPS of a node" if panel.game else "env_steps per second (SPS) of a node"
    if panel.metric is None or panel.metric.startswith("env/"):
        return f"{panel.metric or 'training return'}{'' if panel.game else ', mean of the last 100 episodes'}"
    return "evaluation return" if panel.metric == EVAL_RETURN else panel.metric


def _label_x_axis(axes: Axes, over: str) -> None:
    from matplotlib.ticker import EngFormatter

    axes.set_xlabel(AXES[over])
    axes.set_xlim(left=0)
    if over != "minutes":
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
