"""``zpala plot``: one picture of the learning curves of several runs, the plotted points as CSV beside it, and the speeds as a table.

matplotlib is the extra ``plot`` and is imported only when a picture is made. The same input gives the same bytes.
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
from zpala.system.tables_and_progress import METRICS_SHOWN, text_of

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# Okabe and Ito's colours, which colour-blind people can distinguish. One per line, repeated after the last.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
GREY = "#777777"  # explains a kind of line in the legend
# precedes a label until the legend exists: matplotlib leaves out labels that begin with "_"
GUARD = " "
FONT = "DejaVu Sans"  # comes with matplotlib
DOTS_PER_INCH = 110
INCHES = (6.2, 4.4)  # of one panel
# with the metadata that would vary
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
    sps: bool = False,
) -> str:
    """Draws ``runs`` into ``out`` (.png or .svg) and writes their points beside it (.csv); returns the text to print.

    Args:
        runs: run directories, or .csv files with the points of earlier pictures.
        out: existing files are replaced; None: only the table is made.
        labels: see ``curves.read_runs``.
        over: the horizontal axis, a name in ``AXES``.
        metric: drawn instead of the return, such as env/is_success or charts/episodic_length.
        sps: a second panel with the speed of the nodes.
    Raises:
        ConfigError: no run has ``metric``, or labels, the name of ``out`` or the installation do not allow it.
        RunDirectoryError: a run has nothing to draw, or ``out`` cannot be written.
    """
    if out is not None and out.suffix.lower() not in FORMATS:
        raise ConfigError(
            f"--out {out}: pictures are PNG or SVG files. Give a name that ends in .png or .svg."
        )
    if over not in AXES:
        raise ConfigError(f"over = {over!r}: the horizontal axis is one of {', '.join(AXES)}.")
    read = read_runs(runs, labels)
    if metric is not None and metric not in (names := metric_names(read)):
        near = [name for name in names if metric in name]
        text = (
            f"Did you mean {' or '.join(near)}?"
            if near
            else f"They have {', '.join(names) or 'no metrics'}."
        )
        raise ConfigError(f"--metric {metric}: the runs don't have it. {text}")
    text = "\n".join([table(read, metric), *summary(read, over, metric)])
    if out is None:
        return text
    points = out.with_suffix(".csv")
    try:
        create_folder_of(out)
        write_atomically(out, draw(read, out.suffix.lower(), over=over, metric=metric, sps=sps))
        write_atomically(points, csv_text(read, metric))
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
    sps: bool = False,
) -> bytes:
    """The picture: returns or ``metric``, and speeds (env_steps/s) if asked for, over ``over``.

    Several runs of one label are a thick line, their interquartile mean, in its 95 % interval; thin lines are the runs. Of a single run the
    thick line is the mean return of the cluster's last 100 episodes, a thin one that of a node's. The thick line of speeds and
    metrics is the mean of the nodes, as is that of returns of an older zpala.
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
    with (
        _drawing,
        rc_context(
            {
                **defaults,
                "svg.hashsalt": "zpala",
                "text.parse_math": False,
                "font.family": _fonts_for(names),
            }
        ),
    ):
        figure = Figure(
            figsize=(INCHES[0] * (1 + sps), INCHES[1]), dpi=DOTS_PER_INCH, layout="constrained"
        )
        FigureCanvasAgg(figure)
        axes = np.ravel(figure.subplots(1, 1 + sps))
        name, x = AXES[over]
        # a line through a single evaluation would be invisible
        marker = "." if metric and metric.startswith(EVAL) else ""
        _panel(
            axes[0],
            runs,
            _axis(over, metric),
            lambda curve: curve.metric(metric or "charts/episodic_return"),
            _shared(metric),
            marker,
        )
        axes[0].set_ylabel(
            f"{metric or 'return'}, mean of the last 100 episodes"
            if metric is None or metric.startswith("env/")
            else metric
        )
        if sps:
            _panel(axes[1], runs, x, lambda curve: curve.sps, lambda curve: curve.sps)
            axes[1].set_ylabel("env_steps per second (SPS) of a node")
            axes[1].set_ylim(bottom=0)
        for panel in axes:
            panel.set_xlabel(name)
            if over != "minutes":
                panel.xaxis.set_major_formatter(EngFormatter(sep=""))
        for entry in axes[0].legend(loc="best", fontsize="small").get_texts():
            entry.set_text(entry.get_text().removeprefix(GUARD))
        figure.suptitle(title(runs))
        file = io.BytesIO()
        figure.savefig(file, format=suffix[1:], metadata=dict(FORMATS[suffix]))
    return file.getvalue()


def summary(
    runs: Sequence[RunCurves], over: str = "env_steps", metric: str | None = None
) -> list[str]:
    """For every label with several runs a line: their return or ``metric`` at the end, where the shortest run ends."""
    name, _ = AXES[over]
    x = _axis(over, metric)
    digits, form, shared = (
        ",.1f" if over == "minutes" else ",.0f",
        ".1f" if metric is None else ".4g",
        _shared(metric),
    )
    lines = []
    for label, seeds in _lines(runs).items():
        reached, mean, low, high = iqm_curve([_run_curve(run, x, shared) for run in seeds])
        if len(seeds) > 1 and len(reached):
            interval = f"interquartile mean {mean[-1]:{form}}, 95 % interval {low[-1]:{form}} to {high[-1]:{form}}"
            lines.append(
                f"{label}: {metric or 'return'} of {len(seeds)} runs after {reached[-1]:{digits}} {name}: {interval}"
            )
    return lines


def table(runs: Sequence[RunCurves], metric: str | None = None) -> str:
    """One row per node: how far it came, its return and ``metric`` or the first of the environment, its speed and whether that lasted."""
    metrics = metric_names(runs, "env/") if metric is None else [metric]
    further = metrics[METRICS_SHOWN:]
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
    shown = Table(*columns, box=box.SIMPLE_HEAD, pad_edge=False)
    windows, lines = set(), _lines(runs)
    for column in shown.columns[2:]:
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
            games = [
                format_return(float(curve.returns[-1]), float(curve.crashed_shares[-1])),
                _number(curve.return_count[-1], ".0f"),
            ]
            games += [_number(_newest(curve.metric(name)), ".4g") for name in metrics]
            shown.add_row(
                run.label if len(lines[run.label]) == 1 else run.name,
                curve.node,
                *counts,
                *games,
                *speeds,
            )
    text = text_of(shown) + (f"\n--metric also shows {', '.join(further)}" if further else "")
    if not windows:
        return text
    spans = " to ".join(f"{window:,}" for window in sorted({min(windows), max(windows)}))
    return f"{text}\nSPS first and last: over the first and the last {spans} env_steps of a node; return: mean of its last episodes"


def _fonts_for(text: str) -> list[str]:
    """``FONT``, followed by installed font families that have the characters of ``text`` that it lacks, such as Chinese ones."""
    from matplotlib.font_manager import FontProperties, findfont, fontManager, get_font

    regular = {
        font.name for font in fontManager.ttflist if (font.style, font.weight) == ("normal", 400)
    }
    # it has a box for every character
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


def _lines(runs: Sequence[RunCurves]) -> dict[str, list[RunCurves]]:
    """The runs of every label."""
    found: dict[str, list[RunCurves]] = {}
    for run in runs:
        found.setdefault(run.label, []).append(run)
    return found


def _run_curve(run: RunCurves, x: Axis, shared: Axis) -> tuple[Vector, Vector]:
    return mean_curve([(x(curve), shared(curve)) for curve in run.curves])


def _panel(
    axes: Axes, runs: Sequence[RunCurves], x: Axis, y: Axis, shared: Axis, marker: str = ""
) -> None:
    """``y``: of a node; ``shared``: what every node knows of the cluster, drawn as one line."""
    others: dict[str, None] = {}  # what thin lines are
    for colour, (label, seeds) in zip(cycle(COLOURS), _lines(runs).items(), strict=False):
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
                label=f"{GUARD}{label} (mean of {len(seeds)} runs)",
            )
        else:
            thin = [
                (x(curve)[known], y(curve)[known])
                for curve in seeds[0].curves
                for known in [~np.isnan(y(curve))]
            ]
            axes.plot(*curves[0], color=colour, linewidth=2.2, marker=marker, label=GUARD + label)
        for line in thin if len(thin) > 1 else []:
            axes.plot(*line, color=colour, linewidth=0.8, marker=marker, alpha=0.5)
            others["each run" if len(seeds) > 1 else "each node"] = None
    for name in others:
        axes.plot([], [], color=GREY, linewidth=0.8, label=name)
    if "each run" in others:
        axes.fill_between([], [], color=GREY, alpha=0.2, linewidth=0, label="95 % interval")
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlim(left=0)


def _axis(over: str, metric: str | None) -> Axis:
    """The horizontal positions of the values of ``metric``."""
    if over == "env_steps":
        return lambda curve: curve.cluster_env_steps_of(metric)
    _, positions = AXES[over]
    return positions


def _newest(values: Vector) -> float:
    """The last value that is known; NaN if there is none."""
    known = values[~np.isnan(values)]
    return float(known[-1]) if len(known) else np.nan


def _shared(metric: str | None) -> Axis:
    """What is drawn of a run: the cluster's return, or the mean of ``metric`` over the nodes."""
    return _cluster_returns if metric is None else lambda curve: curve.metric(metric)


def _cluster_returns(curve: Curve) -> Vector:
    return curve.returns if np.isnan(curve.cluster_returns).all() else curve.cluster_returns


def _number(value: float, form: str) -> str:
    return "-" if np.isnan(value) else format(value, form)
