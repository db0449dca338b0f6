"""Learning curves of runs, from their metrics.jsonl or from points saved earlier. Reads only.

A curve has at most ``POINTS_MAX`` points, and one for every evaluation. Speeds are computed from the counters of two rows, because logged
speeds are of intervals of different length.
"""

from __future__ import annotations

import csv
import io
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.hosts import parse_hosts
from zpala.runs.directory import directory_name, node_directories
from zpala.runs.metrics_log import EVAL, EVAL_CRASHED, EVAL_ENV_STEPS, EVAL_RETURN, read_rows
from zpala.runs.record import Record, read_revisions
from zpala.system.paths import decode_text
from zpala.system.user_code.files import file_label

POINTS_MAX = 400  # of one node
RESAMPLES = 2_000  # for a bootstrap interval
SPEED_WINDOW = 100_000  # env_steps of one node at either end of its run
COLUMNS = (
    "label",
    "run",
    "node",
    "time_s",
    "env_steps",
    "cluster_env_steps",
    "return",
    "return_count",
    "cluster_return",
    "sps",
)
NEWER = {"label", "cluster_return"}  # columns that older files don't have
# these settings may differ between repetitions of an experiment
_REPEATED = ("run.seed", "run.target", "run.target_return")

Vector = NDArray[np.float64]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Speed:
    """env_steps per second of one node: over its whole training, its first ``window`` env_steps and its last ones."""

    overall: float
    first: float
    last: float
    window: int

    @property
    def lasting(self) -> float:
        """Last over first: 1 when the node is as fast at the end as at the beginning."""
        return self.last / self.first


@dataclass(frozen=True, slots=True)
class Curve:
    """One node's points, all vectors of one length; NaN where a row has no such value.

    ``time_s``: seconds since this node began to train; ``returns``: mean raw return of its last (at most 100) episodes, ``return_count``
    of them; ``cluster_returns``: of the cluster's last 100 episodes; ``sps``: env_steps per second since the point before;
    ``distances``: relative distance to the model of the last peer that it averaged with; ``rows``: the rows of metrics.jsonl.
    """

    node: str
    time_s: Vector
    env_steps: Vector
    cluster_env_steps: Vector
    returns: Vector
    return_count: Vector
    cluster_returns: Vector
    sps: Vector
    distances: Vector
    speed: Speed | None
    rows: Sequence[Mapping[str, Any]]

    def metric(self, name: str) -> Vector:
        """Any number of the rows, such as env/is_success."""
        return _column(self.rows, name)

    @property
    def crashed_shares(self) -> Vector:
        """The share of crashed episodes among those of ``returns``."""
        return self.metric("charts/crashed_share")

    @property
    def cluster_crashed_shares(self) -> Vector:
        """The share of crashed episodes among those of ``cluster_returns``."""
        return self.metric("charts/cluster_crashed_share")

    def cluster_env_steps_of(self, metric: str | None) -> Vector:
        """The cluster's env_steps that the values of ``metric`` belong to. An evaluation is of an older model than its row."""
        if metric is None or not metric.startswith(EVAL):
            return self.cluster_env_steps
        evaluated_at = self.metric(EVAL_ENV_STEPS)
        return np.where(np.isnan(evaluated_at), self.cluster_env_steps, evaluated_at)


@dataclass(frozen=True, slots=True)
class RunCurves:
    """All nodes of one run.

    Attributes:
        label: runs with the same label are repetitions of one experiment.
        facts: parts of the title.
        settings: everything that affects learning, without the settings that may differ between repetitions; empty for a .csv.
        cluster: its hosts.txt and facts, to find the directories of one run on several machines; empty for a .csv.
    """

    label: str
    name: str
    curves: tuple[Curve, ...]
    facts: tuple[str, ...] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    cluster: tuple[str, ...] = ()


def read_runs(runs: Sequence[Path], labels: Sequence[str] = ()) -> list[RunCurves]:
    """Reads the curves of ``runs``: run directories, which may still be written, and .csv files that ``zpala plot`` made.

    Runs that differ only in their seeds get the same label: the settings in which they differ from the others. A .csv has the labels of its
    runs.

    Args:
        labels: one for each different label, in the order of the runs, or none.
    Raises:
        ConfigError: another number of labels is needed.
        RunDirectoryError: neither a run directory nor such a .csv, or no node has made a step yet.
    """
    # runs/latest may be one of the others
    runs = list({run.resolve(): run for run in runs}.values())
    alike = len({run.resolve().name for run in runs}) < len(runs)
    read = _joined(
        [
            found
            for run in runs
            for found in (
                read_points(run) if run.suffix.lower() == ".csv" else [read_run(run, alike)]
            )
        ]
    )
    for run in read:
        _warn_of_absent_nodes(run)
    found_labels = iter(_labels([run.settings for run in read if run.settings]))
    read = [replace(run, label=next(found_labels)) if run.settings else run for run in read]
    lines = list(dict.fromkeys(run.label for run in read))
    if labels and len(labels) != len(lines):
        raise ConfigError(
            f"--label: {len(labels)} label(s) for {len(lines)} line(s): {'; '.join(lines)}. Give one --label for each line, in this order, "
            "or none."
        )
    return [replace(run, label=labels[lines.index(run.label)]) for run in read] if labels else read


def _warn_of_absent_nodes(run: RunCurves) -> None:
    """Logs the nodes that the hosts.txt of ``run`` lists, and that have no curve."""
    if not run.cluster:
        return
    drawn = {curve.node for curve in run.curves}
    listed = [
        directory_name(host.name) for host in parse_hosts(run.cluster[0], f"{run.name}/hosts.txt")
    ]
    if absent := ", ".join(name for name in listed if name not in drawn):
        _log.warning(
            "%s has no metrics of %s. Also name the run directories of other machines, if they have trained",
            run.name,
            absent,
        )


def _joined(read: Sequence[RunCurves]) -> list[RunCurves]:
    """The runs, each with the nodes of all machines. Nodes with the same name belong to different runs."""
    runs: list[RunCurves] = []
    for found in read:
        nodes = {curve.node for curve in found.curves}
        for index, run in enumerate(runs):
            if _together(run.cluster, found.cluster) and not nodes & {
                curve.node for curve in run.curves
            }:
                last = max(run, found, key=lambda one: len(one.cluster[0]))
                runs[index] = replace(
                    run,
                    curves=(*run.curves, *found.curves),
                    settings=last.settings,
                    cluster=last.cluster,
                )
                break
        else:
            runs.append(found)
    return runs


def _together(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    """Whether these ``clusters`` are one: a node that joined late has further lines in its hosts.txt."""
    return (
        bool(one and other)
        and one[1:] == other[1:]
        and (one[0].startswith(other[0]) or other[0].startswith(one[0]))
    )


def read_run(run: Path, whole_path: bool = False) -> RunCurves:
    """The curves of one run directory, without a label; ``whole_path``: it is called by its path instead of its name."""
    rows = {
        directory.name: _training_rows(directory / "metrics.jsonl")
        for directory in node_directories(run)
    }
    curves = tuple(curve(node, found) for node, found in rows.items() if found)
    if not curves:
        raise RunDirectoryError(
            f"{run}: no node of this run has logged a step yet. Wait for the first row of metrics.jsonl."
        )
    records = [
        record for directory in node_directories(run) for record in read_revisions(directory)
    ]
    name = str(run) if whole_path else run.resolve().name
    if not records:  # only the metrics were copied
        return RunCurves(name, name, curves)
    facts = _facts(records[-1].settings)
    hosts = (run / "hosts.txt").read_text(encoding="utf-8") if (run / "hosts.txt").exists() else ""
    settings = _experiment(records)
    settings["nodes"] = sum(
        bool(line.partition("#")[0].strip()) for line in hosts.splitlines()
    ) or len(curves)
    return RunCurves("", name, curves, facts, settings, (hosts, *facts) if hosts else ())


def _experiment(records: Sequence[Record]) -> dict[str, Any]:
    """The values that affect learning in one run, as texts by name. A value that differs between nodes or revisions lists all."""
    revisions = [record.learning() for record in records]
    names = dict.fromkeys(
        name for revision in revisions for name in revision if name not in _REPEATED
    )
    return {
        name: " and ".join(dict.fromkeys(str(revision.get(name)) for revision in revisions))
        for name in names
    }


def _labels(runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """For every run the few settings that distinguish it from the others: ``ppo, 4 nodes``."""
    chosen: list[str] = []
    first = ("environment.id", "algorithm.name", "nodes", "preset")

    def texts(names: Sequence[str]) -> list[str]:
        return [", ".join(_setting(name, run.get(name)) for name in names) for run in runs]

    for name in dict.fromkeys((*first, *(name for run in runs for name in run))):
        if len(set(texts([*chosen, name]))) > len(set(texts(chosen))):
            chosen.append(name)
    return texts(chosen or ["nodes"])


def _setting(name: str, value: object) -> str:
    if name == "nodes":
        return f"{value} node{'' if value == 1 else 's'}"
    return (
        str(value)
        if name in ("environment.id", "algorithm.name", "preset")
        else f"{name.rpartition('.')[2]} {value}"
    )


def read_points(path: Path) -> list[RunCurves]:
    """The runs of a .csv from ``csv_text``. It has no settings, so ``facts`` is empty."""
    runs: dict[tuple[str, str], dict[str, list[dict[str, Any]]]] = {}
    try:
        with io.StringIO(decode_text(path.read_bytes())) as file:
            reader = csv.DictReader(file)
            if (
                not set(COLUMNS) - NEWER
                <= set(reader.fieldnames or ())
                <= {*COLUMNS, *(name for name in reader.fieldnames or () if "/" in name)}
            ):
                raise RunDirectoryError(
                    f"{path}, line 1: the columns are not {','.join(COLUMNS)}. Name a .csv that zpala plot wrote."
                )
            for point in reader:
                nodes = runs.setdefault((point.get("label", point["run"]), point["run"]), {})
                nodes.setdefault(point["node"], []).append(
                    _point_row(point, f"{path}, line {reader.line_num}")
                )
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        raise RunDirectoryError(
            f"{path}: cannot be read ({error}). Name a .csv that zpala plot wrote."
        ) from None
    if not runs:
        raise RunDirectoryError(
            f"{path}: there are no points in it. Name a .csv that zpala plot wrote."
        )
    return [
        RunCurves(*names, tuple(curve(node, rows) for node, rows in nodes.items()))
        for names, nodes in runs.items()
    ]


def curve(node: str, rows: Sequence[Mapping[str, Any]]) -> Curve:
    """The thinned points of ``rows`` (at least one, each with ``time_s`` and ``env_steps``)."""
    evaluations = [index for index, row in enumerate(rows) if EVAL_RETURN in row]
    kept = [rows[index] for index in sorted({*_thinned(len(rows)), *evaluations})]
    time_s, env_steps = _column(kept, "time_s"), _column(kept, "env_steps")
    elapsed_s, made = np.diff(time_s, prepend=0.0), np.diff(env_steps, prepend=0.0)
    trained = (
        np.array([row.get("phase", "running") == "running" for row in kept])
        & (elapsed_s > 0)
        & (made > 0)
    )
    sps = np.divide(made, elapsed_s, out=np.full(len(kept), np.nan), where=trained)
    cluster = _column(kept, "cluster_env_steps")
    return Curve(
        node,
        time_s,
        env_steps,
        np.where(np.isnan(cluster), env_steps, cluster),
        _column(kept, "charts/episodic_return"),
        _column(kept, "charts/episodic_return_count"),
        _column(kept, "charts/cluster_return"),
        sps,
        _column(kept, "gossip/consensus_distance"),
        speed(rows),
        kept,
    )


def _thinned(count: int) -> list[int]:
    """At most ``POINTS_MAX`` evenly spaced indexes of ``count`` points, with the first and the last."""
    return [round(position) for position in np.linspace(0, count - 1, min(count, POINTS_MAX))]


def crash_metrics(runs: Sequence[RunCurves]) -> list[str]:
    """The names of the shares of crashed episodes, in training and in evaluations, that are above 0 somewhere in ``runs``."""
    curves = [one for run in runs for one in run.curves]
    return [
        name
        for name in ("charts/crashed_share", EVAL_CRASHED)
        if any((one.metric(name) > 0).any() for one in curves)
    ]


def metric_names(runs: Sequence[RunCurves], prefix: str = "") -> list[str]:
    """The metrics that ``Curve.metric`` has in at least one run, those of the environment first."""
    rows = (row for run in runs for one in run.curves for row in one.rows)
    found = dict.fromkeys(
        name
        for row in rows
        for name, value in row.items()
        if "/" in name and isinstance(value, int | float)
    )
    return sorted(
        (name for name in found if name.startswith(prefix)),
        key=lambda name: not name.startswith("env/"),
    )


def speed(rows: Sequence[Mapping[str, Any]], window: int = SPEED_WINDOW) -> Speed | None:
    """Speeds of a node's training, without the time after its last update.

    A run shorter than two windows is divided into halves. None with fewer than two rows.
    """
    training = [row for row in rows if row.get("phase", "running") == "running"]
    while len(training) > 1 and training[-1]["env_steps"] == training[-2]["env_steps"]:
        training.pop()  # training was over
    time_s, env_steps = (
        np.concatenate([[0.0], _column(training, key)]) for key in ("time_s", "env_steps")
    )
    if len(training) < 2 or env_steps[-1] <= 0 or time_s[-1] <= 0:
        return None
    window = int(min(window, env_steps[-1] // 2))
    into, out_of = np.interp([window, env_steps[-1] - window], env_steps, time_s)
    return Speed(
        float(env_steps[-1] / time_s[-1]),
        window / float(into),
        window / float(time_s[-1] - out_of),
        window,
    )


def mean_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector]:
    """Mean of several nodes' curves (x, y), x ascending: at every x the mean over the nodes that have a value there."""
    known = [(x[~np.isnan(y)], y[~np.isnan(y)]) for x, y in points]
    known = [(x, y) for x, y in known if len(x)]
    if not known:
        return np.empty(0), np.empty(0)
    # an even grid would miss the peaks of a curve with few points
    grid = np.unique(np.concatenate([x for x, _ in known]))
    grid = grid[_thinned(len(grid))]
    values = np.stack([np.interp(grid, x, y, left=np.nan, right=np.nan) for x, y in known])
    present = ~np.isnan(values)
    count = present.sum(axis=0)
    return grid[count > 0], np.where(present, values, 0.0).sum(axis=0)[count > 0] / count[count > 0]


def iqm_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector, Vector, Vector]:
    """Interquartile mean of several runs' curves (x, y), x ascending, and its 95 % interval: x, mean, low, high.

    As in rliable (Agarwal et al. 2021, arXiv 2108.13264): the mean without the lowest and the highest quarter of the runs, rounded down,
    and the percentiles 2.5 and 97.5 of that mean over bootstrap resamples of the runs. x ends where the shortest run ends.
    """
    known = [(x, y) for x, y in points if len(x)]
    start, end = (
        (max(x[0] for x, _ in known), min(x[-1] for x, _ in known)) if known else (0.0, -1.0)
    )
    if start > end:
        return (np.empty(0),) * 4
    grid = np.linspace(start, end, POINTS_MAX)
    values = np.stack([np.interp(grid, x, y) for x, y in known], axis=1)
    resamples = np.random.default_rng(0).integers(0, len(known), (RESAMPLES, len(known)))
    ends = [np.percentile(_interquartile_mean(row[resamples]), (2.5, 97.5)) for row in values]
    return grid, _interquartile_mean(values), *np.array(ends).T


def _interquartile_mean(values: Vector) -> Vector:
    """Over the last axis."""
    count = values.shape[-1]
    mean: Vector = np.sort(values, axis=-1)[..., count // 4 : count - count // 4].mean(axis=-1)
    return mean


def csv_text(runs: Sequence[RunCurves], metric: str | None = None) -> str:
    """All points as CSV, one line each; a missing value is empty.

    After ``COLUMNS`` come the metrics of the environments, those of evaluations, the share of crashed episodes, and ``metric``.
    """
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    recorded = [*metric_names(runs, "env/"), *metric_names(runs, EVAL), *crash_metrics(runs)]
    metrics = list(dict.fromkeys([*recorded, *([metric] if metric else [])]))
    writer.writerow([*COLUMNS, *metrics])
    for run in runs:
        for one in run.curves:
            vectors = (
                one.time_s,
                one.env_steps,
                one.cluster_env_steps,
                one.returns,
                one.return_count,
                one.cluster_returns,
                one.sps,
            )
            forms = (
                ".1f",
                ".0f",
                ".0f",
                ".3f",
                ".0f",
                ".3f",
                ".1f",
                *(".0f" if name == EVAL_ENV_STEPS else ".6g" for name in metrics),
            )
            for values in zip(*vectors, *map(one.metric, metrics), strict=True):
                numbers = (
                    "" if np.isnan(value) else format(value, form)
                    for value, form in zip(values, forms, strict=True)
                )
                writer.writerow([run.label, run.name, one.node, *numbers])
    return text.getvalue()


def title(runs: Sequence[RunCurves]) -> str:
    """The facts that all runs share, and in brackets those that differ. Leaves out different seeds and runs without facts."""
    runs = [run for run in runs if run.facts]
    if not runs:
        return ""
    shared = [fact for fact in runs[0].facts if all(fact in run.facts for run in runs)]
    own = dict.fromkeys(
        ", ".join(fact for fact in run.facts if fact not in shared and not fact.startswith("seed "))
        for run in runs
    )
    return ", ".join(shared) + (f" ({' / '.join(filter(None, own))})" if any(own) else "")


def _training_rows(path: Path) -> list[dict[str, Any]]:
    """The rows that count env_steps, from the first step on.

    A killed and resumed node repeats the env_steps after its last checkpoint. The first ones are left out. The last evaluations of a run
    have rows with equal env_steps and time, which all stay.
    """
    if not path.exists():
        return []
    rows = [
        row
        for row in read_rows(path)
        if all(isinstance(row.get(key), int | float) for key in ("time_s", "env_steps"))
    ]
    kept: list[dict[str, Any]] = []
    for row in rows:
        while kept and (kept[-1]["env_steps"], kept[-1]["time_s"]) >= (
            row["env_steps"],
            row["time_s"],
        ):
            if EVAL_RETURN in row and kept[-1]["env_steps"] == row["env_steps"]:
                break
            kept.pop()
        kept.append(row)
    return [row for row in kept if row["env_steps"] > 0]


def _point_row(point: Mapping[str, str | None], place: str) -> dict[str, Any]:
    """Converts a line of a .csv back to a row of metrics.jsonl. A point without a speed is after the end of training."""
    try:
        texts = {
            column: text
            for column, text in point.items()
            if column not in COLUMNS[:3] and text != ""
        }
        numbers = {column: float(text) for column, text in texts.items()}  # type: ignore[arg-type]
        row: dict[str, Any] = {"time_s": numbers["time_s"], "env_steps": numbers["env_steps"]}
    except (KeyError, TypeError, ValueError):
        raise RunDirectoryError(
            f"{place}: time_s and env_steps have to be numbers, the others numbers or nothing."
        ) from None
    names = {
        "cluster_env_steps": "cluster_env_steps",
        "return": "charts/episodic_return",
        "return_count": "charts/episodic_return_count",
        "cluster_return": "charts/cluster_return",
    }
    row |= {
        names.get(column, column): value
        for column, value in numbers.items()
        if column in names or "/" in column
    }
    return row | {"phase": "running" if "sps" in numbers else "draining"}


def _column(rows: Sequence[Mapping[str, Any]], key: str) -> Vector:
    values = [row.get(key) for row in rows]
    return np.array(
        [value if isinstance(value, int | float) else np.nan for value in values], np.float64
    )


def _facts(settings: Mapping[str, Any]) -> tuple[str, ...]:
    algorithm = str(settings.get("algorithm.name"))
    facts = [
        file_label(str(settings.get("environment.id"))),
        file_label(algorithm) if ":" in algorithm else algorithm.upper(),
    ]
    if settings.get("preset"):
        facts.append(f"preset {settings['preset']}")
    return (
        *facts,
        f"{settings.get('algorithm.num_steps')} steps per update",
        f"seed {settings.get('run.seed')}",
    )
