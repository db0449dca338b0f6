"""``zpala plot``: draws the learning curves of several runs in one figure.

It also writes the plotted points as CSV, and prints a table of the nodes' speeds. matplotlib comes
with the extra ``plot``, and is imported only to draw. The same input always gives the same bytes.
"""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from rich import box
from rich.table import Table

from zpala.errors import ConfigError, RunDirectoryError
from zpala.results.curves import (
    Curve,
    RunCurves,
    Vector,
    csv_text,
    iqm_curve,
    mean_curve,
    metric_names,
    read_runs,
    title,
)
from zpala.runs.directory import create_folder_of, write_atomically
from zpala.runs.metrics_log import EVAL, format_return
from zpala.system.tables_and_progress import METRICS_SHOWN, render_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# Okabe and Ito's colours, which colour-blind people can distinguish. Each label gets one, and they
# repeat after the last.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
GREY = "#777777"  # The legend explains the thin lines and the bands in this colour.
# matplotlib leaves out labels that begin with "_", so labels have a prefix until the legend exists.
LABEL_PREFIX = " "
FONT = "DejaVu Sans"  # comes with matplotlib
DOTS_PER_INCH = 110
INCHES = (6.2, 4.4)  # width and height of one panel
# The suffixes of image files, each with the metadata to leave out because it would vary.
FORMATS: Mapping[str, Mapping[str, None]] = {".png": {"Software": None}, ".svg": {"Date": None}}

_drawing = threading.Lock()  # matplotlib's settings belong to the whole process

Axis = Callable[[Curve], Vector]
AXES: Mapping[str, tuple[str, Axis]] = {
    "env_steps": ("env_steps of all nodes", lambda curve: curve.cluster_env_steps),
    "env_steps_per_node": ("env_steps per node", lambda curve: curve.env_steps),
    "minutes": ("minutes of training", lambda curve: curve.time_s / 60),
}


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
    """Draws the learning curves of ``runs`` to a file, and returns a table of results to print.

    Args:
        runs: Run directories, or .csv files with the points of earlier plots.
        out: The .png or .svg file to write. The points go to a .csv file of the same name. Existing
            files are replaced. With None, only the table is made.
        labels: Names for the lines in the legend, see ``curves.read_runs``.
        over: The horizontal axis: "env_steps", "env_steps_per_node" or "minutes".
        metric: The metric to draw instead of the return, such as ``env/is_success`` or
            ``charts/episodic_length``.
        baseline: The height of a horizontal line, such as the return without control.
        sps: Whether to add a second panel with the speed of the nodes.

    Raises:
        ConfigError: No run has ``metric``, matplotlib is missing, or ``labels``, ``over`` or the
            suffix of ``out`` is wrong.
        RunDirectoryError: A run has nothing to draw, or ``out`` cannot be written.
    """
    if out is not None and out.suffix.lower() not in FORMATS:
        raise ConfigError(
            f"--out {out}: plots are PNG or SVG files. Give a name that ends in .png or .svg."
        )
    if over not in AXES:
        raise ConfigError(f"over = {over!r}: the horizontal axis is one of {', '.join(AXES)}.")
    run_curves = read_runs(runs, labels)
    if metric is not None and metric not in (names := metric_names(run_curves)):
        similar = [name for name in names if metric in name]
        if similar:
            hint = f"Did you mean {' or '.join(similar)}?"
        else:
            hint = f"They have {', '.join(names) or 'no metrics'}."
        raise ConfigError(f"--metric {metric}: the runs don't have it. {hint}")
    text = "\n".join([table(run_curves, metric), *summary(run_curves, over, metric)])
    if out is None:
        return text
    points = out.with_suffix(".csv")
    try:
        create_folder_of(out)
        suffix = out.suffix.lower()
        image = draw(run_curves, suffix, over=over, metric=metric, baseline=baseline, sps=sps)
        write_atomically(out, image)
        write_atomically(points, csv_text(run_curves, metric))
    except OSError as error:
        raise RunDirectoryError(
            f"{out}: cannot be written ({error.strerror}). Give another --out."
        ) from None
    return f"{text}\npicture: {out}\npoints:  {points}"


def draw(
    runs: Sequence[RunCurves],
    suffix: str = ".png",
    *,
    over: str = "env_steps",
    metric: str | None = None,
    baseline: float | None = None,
    sps: bool = False,
) -> bytes:
    """Returns the learning curves as an image in the format ``suffix``, ".png" or ".svg".

    ``over`` is the x axis, a name in ``AXES``. ``metric`` is drawn instead of the return, and
    ``sps`` adds a panel with the nodes' env_steps per second. ``baseline`` is a horizontal line.

    Several runs with one label are drawn as a thick line for their interquartile mean, a band for
    its 95 % interval, and a thin line per run. For a single run, the thick line is the mean return
    of the cluster's last 100 episodes, and a thin line is that of one node. For speeds and metrics,
    the thick line is the mean over the nodes. The same holds for the returns of runs from an older
    zpala.
    """
    try:
        from matplotlib import rc_context, rcParamsDefault
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
        from matplotlib.ticker import EngFormatter
    except ImportError as error:
        raise ConfigError(
            f"zpala plot --out needs matplotlib ({error}). Install it: pip install 'zpala[plot]'."
        ) from None
    defaults = {
        key: value
        for key, value in rcParamsDefault.items()
        if not key.startswith(("backend", "toolbar"))
    }
    names = "".join([title(runs), metric or "", *(run.label for run in runs)])
    style = {
        **defaults,
        "svg.hashsalt": "zpala",
        "text.parse_math": False,
    }
    panel_count = 2 if sps else 1
    with _drawing, rc_context({**style, "font.family": _fonts_for(names)}):
        figure = Figure(
            figsize=(INCHES[0] * panel_count, INCHES[1]), dpi=DOTS_PER_INCH, layout="constrained"
        )
        FigureCanvasAgg(figure)
        axes = np.ravel(figure.subplots(1, panel_count))
        name, x = AXES[over]
        # Evaluations get markers, because a line through a single point would be invisible.
        marker = "." if metric and metric.startswith(EVAL) else ""
        _draw_panel(
            axes[0],
            runs,
            _axis(over, metric),
            lambda curve: curve.metric(metric or "charts/episodic_return"),
            _run_y_values(metric),
            marker,
        )
        axes[0].set_ylabel(
            f"{metric or 'return'}, mean of the last 100 episodes"
            if metric is None or metric.startswith("env/")
            else metric
        )
        if baseline is not None:
            label = f"baseline ({baseline:g})"
            axes[0].axhline(baseline, color=GREY, linestyle="--", linewidth=1.2, label=label)
        if sps:
            _draw_panel(axes[1], runs, x, lambda curve: curve.sps, lambda curve: curve.sps)
            axes[1].set_ylabel("env_steps per second (SPS) of a node")
            axes[1].set_ylim(bottom=0)
        for panel in axes:
            panel.set_xlabel(name)
            if over != "minutes":
                panel.xaxis.set_major_formatter(EngFormatter(sep=""))
        for entry in axes[0].legend(loc="best", fontsize="small").get_texts():
            entry.set_text(entry.get_text().removeprefix(LABEL_PREFIX))
        figure.suptitle(title(runs))
        file = io.BytesIO()
        figure.savefig(file, format=suffix[1:], metadata=dict(FORMATS[suffix]))
    return file.getvalue()


def summary(
    runs: Sequence[RunCurves], over: str = "env_steps", metric: str | None = None
) -> list[str]:
    """Returns one line of text for each experiment that was repeated, with its final result.

    Runs with the same label are repetitions. The line has the interquartile mean of their return or
    ``metric``, and its 95 % interval. Both are taken where the shortest run ends on the x axis
    ``over``, such as "env_steps" or "minutes".
    """
    name, _ = AXES[over]
    x = _axis(over, metric)
    x_format = ",.1f" if over == "minutes" else ",.0f"
    y_format = ".1f" if metric is None else ".4g"
    shared = _run_y_values(metric)
    lines = []
    for label, seeds in _runs_by_label(runs).items():
        reached, mean, low, high = iqm_curve([_run_curve(run, x, shared) for run in seeds])
        if len(seeds) > 1 and len(reached):
            interval = (
                f"interquartile mean {mean[-1]:{y_format}}, "
                f"95 % interval {low[-1]:{y_format}} to {high[-1]:{y_format}}"
            )
            lines.append(
                f"{label}: {metric or 'return'} of {len(seeds)} runs after "
                f"{reached[-1]:{x_format}} {name}: {interval}"
            )
    return lines


def table(runs: Sequence[RunCurves], metric: str | None = None) -> str:
    """Returns a table with the progress, return, metrics and speed of every node.

    It shows ``metric``, or else the environment's first metrics. The speeds at the start and at the
    end tell whether a node has slowed down.
    """
    metrics = metric_names(runs, "env/") if metric is None else [metric]
    hidden_metrics = metrics[METRICS_SHOWN:]
    del metrics[METRICS_SHOWN:]
    columns = (
        "run",
        "node",
        "env_steps",
        "minutes",
        "return",
        "episodes",
        *metrics,
        "SPS",
        "SPS first",
        "SPS last",
        "last/first",
    )
    rich_table = Table(*columns, box=box.SIMPLE_HEAD, pad_edge=False)
    windows = set()
    by_label = _runs_by_label(runs)
    for column in rich_table.columns[2:]:
        column.justify = "right"
    for run in runs:
        for curve in run.curves:
            speeds = ["-"] * 4
            if curve.speed is not None:
                windows.add(curve.speed.window)
                speeds = [
                    f"{value:,.0f}"
                    for value in (curve.speed.overall, curve.speed.first, curve.speed.last)
                ]
                speeds.append(f"{curve.speed.lasting:.3f}")
            counts = (f"{curve.env_steps[-1]:,.0f}", f"{curve.time_s[-1] / 60:.1f}")
            episode_cells = [
                format_return(float(curve.returns[-1]), float(curve.crashed_shares[-1])),
                _number(curve.return_count[-1], ".0f"),
            ]
            episode_cells += [_number(_newest(curve.metric(name)), ".4g") for name in metrics]
            rich_table.add_row(
                run.label if len(by_label[run.label]) == 1 else run.name,
                curve.node,
                *counts,
                *episode_cells,
                *speeds,
            )
    text = render_table(rich_table)
    if hidden_metrics:
        text += f"\n--metric also shows {', '.join(hidden_metrics)}"
    if not windows:
        return text
    spans = " to ".join(f"{window:,}" for window in sorted({min(windows), max(windows)}))
    return (
        f"{text}\nSPS first and last: over the first and the last {spans} env_steps of a node; "
        "return: mean of its last episodes"
    )


def _fonts_for(text: str) -> list[str]:
    """Returns ``FONT``, followed by installed font families that ``text`` needs in addition.

    For example, ``FONT`` has no Chinese characters.
    """
    from matplotlib.font_manager import FontProperties, findfont, fontManager, get_font

    regular = {
        font.name for font in fontManager.ttflist if (font.style, font.weight) == ("normal", 400)
    }
    # The font "Last Resort" has every character, but only as a box.
    others = sorted(name for name in regular if not name.startswith("Last Resort"))
    missing = set(text)
    families = []
    for family in (FONT, *others):
        font = get_font(findfont(FontProperties(family=[family])))
        covered = {character for character in missing if font.get_char_index(ord(character))}
        if covered or family == FONT:
            families.append(family)
        missing -= covered
        if not missing:
            break
    return families


def _runs_by_label(runs: Sequence[RunCurves]) -> dict[str, list[RunCurves]]:
    """Groups the runs by their label in the legend; each group repeats one experiment."""
    by_label: dict[str, list[RunCurves]] = {}
    for run in runs:
        by_label.setdefault(run.label, []).append(run)
    return by_label


def _run_curve(run: RunCurves, x: Axis, shared: Axis) -> tuple[Vector, Vector]:
    """Returns the line (x, y) to draw for a run, which is the mean of its nodes' lines.

    The functions ``x`` and ``shared`` take a node's curve, and return its x and y values.
    """
    return mean_curve([(x(curve), shared(curve)) for curve in run.curves])


def _draw_panel(
    axes: Axes, runs: Sequence[RunCurves], x: Axis, y: Axis, shared: Axis, marker: str = ""
) -> None:
    """Draws one thick line per label into ``axes``, with thin lines for its runs or nodes.

    Args:
        axes: The panel to draw into.
        runs: The runs to draw.
        x: A function that returns the x values of a node's curve.
        y: A function that returns the y values for the thin line of a node.
        shared: A function that returns the y values to average over the nodes for a run's line.
        marker: The matplotlib marker for the points.
    """
    thin_labels: dict[str, None] = {}  # legend entries for the thin lines, as an ordered set
    for colour, (label, seeds) in zip(cycle(COLOURS), _runs_by_label(runs).items(), strict=False):
        curves = [_run_curve(run, x, shared) for run in seeds]
        if len(seeds) > 1:
            thin = curves
            reached, mean, low, high = iqm_curve(curves)
            axes.fill_between(reached, low, high, color=colour, alpha=0.2, linewidth=0)
            axes.plot(
                reached,
                mean,
                color=colour,
                linewidth=2.2,
                label=f"{LABEL_PREFIX}{label} (interquartile mean of {len(seeds)} runs)",
            )
        else:
            thin = []
            for curve in seeds[0].curves:
                known = ~np.isnan(y(curve))
                thin.append((x(curve)[known], y(curve)[known]))
            axes.plot(
                *curves[0], color=colour, linewidth=2.2, marker=marker, label=LABEL_PREFIX + label
            )
        for line in thin if len(thin) > 1 else []:
            axes.plot(*line, color=colour, linewidth=0.8, marker=marker, alpha=0.5)
            thin_labels["each run" if len(seeds) > 1 else "each node"] = None
    for name in thin_labels:
        axes.plot([], [], color=GREY, linewidth=0.8, label=name)
    if "each run" in thin_labels:
        axes.fill_between([], [], color=GREY, alpha=0.2, linewidth=0, label="95 % interval")
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlim(left=0)


def _axis(over: str, metric: str | None) -> Axis:
    """Returns a function that takes a node's curve, and gives the x values for plotting ``metric``.

    ``over`` is their unit: "env_steps" of all nodes, "env_steps_per_node" or "minutes".
    """
    if over == "env_steps":
        return lambda curve: curve.cluster_env_steps_of(metric)
    _, positions = AXES[over]
    return positions


def _newest(values: Vector) -> float:
    """Returns the last value that is not NaN, or NaN if there is none."""
    known = values[~np.isnan(values)]
    return float(known[-1]) if len(known) else np.nan


def _run_y_values(metric: str | None) -> Axis:
    """Returns a function that takes a node's curve, and gives the y values for its run's line.

    They are those of ``metric``, or with None the mean return of all nodes' recent episodes.
    """
    return _cluster_returns if metric is None else lambda curve: curve.metric(metric)


def _cluster_returns(curve: Curve) -> Vector:
    """Returns the mean return of all nodes at each point, or the node's own if none was logged."""
    return curve.returns if np.isnan(curve.cluster_returns).all() else curve.cluster_returns


def _number(value: float, form: str) -> str:
    """Formats ``value`` with the format spec ``form``, or returns "-" for NaN."""
    return "-" if np.isnan(value) else format(value, form)
