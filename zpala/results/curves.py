"""Reads the learning curves of runs, from their metrics.jsonl or from points saved earlier.

A curve has at most ``POINTS_MAX`` points, plus one for every evaluation. Speeds are computed from
the counters of two rows, because the logged speeds cover intervals of different lengths.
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
from zpala.runs.meeting import facts_of, started_runs
from zpala.runs.metrics_log import EVAL, EVAL_CRASHED, EVAL_ENV_STEPS, EVAL_RETURN, read_rows
from zpala.runs.record import Record, read_revisions
from zpala.system.paths import decode_text
from zpala.system.user_code.files import file_label

POINTS_MAX = 400  # points in the curve of one node
RESAMPLES = 2_000  # number of resamples for a bootstrap interval
SPEED_WINDOW = 100_000  # env_steps for measuring a node's speed at the start and at the end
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
OPTIONAL_COLUMNS = {"label", "cluster_return"}  # columns that older files don't have
# These settings may differ between repetitions of an experiment.
_REPETITION_SETTINGS = ("run.seed", "run.target", "run.target_return")

Vector = NDArray[np.float64]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Speed:
    """The speed of one node, in env_steps per second.

    Attributes:
        overall: Speed over the whole training.
        first: Speed over the first ``window`` env_steps.
        last: Speed over the last ``window`` env_steps.
        window: Number of env_steps over which ``first`` and ``last`` are measured.
    """

    overall: float
    first: float
    last: float
    window: int

    @property
    def lasting(self) -> float:
        """The speed at the end of training divided by that at the start; 1 means no slowdown."""
        return self.last / self.first


@dataclass(frozen=True, slots=True)
class Curve:
    """The learning curve of one node, as vectors with one value per point, or NaN if missing.

    Attributes:
        node: Name of the node's directory.
        time_s: Seconds since this node began to train.
        env_steps: Number of env_steps of this node.
        cluster_env_steps: Number of env_steps of all nodes.
        returns: Mean raw return of the node's last episodes, at most 100.
        return_count: Number of episodes in that mean.
        cluster_returns: Mean raw return of the cluster's last 100 episodes.
        sps: env_steps per second since the previous point.
        distances: Relative distance to the model of the last peer that the node averaged with.
        speed: The summary of the node's speed, or None if there are too few rows.
        rows: The row of metrics.jsonl for each point.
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
        """Returns the logged metric ``name``, such as ``env/is_success``, at each point, or NaN."""
        return _column(self.rows, name)

    @property
    def crashed_shares(self) -> Vector:
        """At each point, the share of the node's recent episodes that a simulator crash ended."""
        return self.metric("charts/crashed_share")

    @property
    def cluster_crashed_shares(self) -> Vector:
        """At each point, the share of all nodes' recent episodes that a simulator crash ended."""
        return self.metric("charts/cluster_crashed_share")

    def cluster_env_steps_of(self, metric: str | None) -> Vector:
        """Returns the x values for plotting ``metric``: the env_steps of all nodes at each point.

        For a metric from evaluations, it is the count at which the evaluated model was taken,
        because the result is logged later. None stands for the training return.
        """
        if metric is None or not metric.startswith(EVAL):
            return self.cluster_env_steps
        evaluated_at = self.metric(EVAL_ENV_STEPS)
        return np.where(np.isnan(evaluated_at), self.cluster_env_steps, evaluated_at)


@dataclass(frozen=True, slots=True)
class RunCurves:
    """The learning curves of all nodes of one run, with the run's labels for a plot.

    Attributes:
        label: The run's label in the legend. Runs with the same label repeat one experiment.
        name: The name or path of the run directory.
        curves: One curve per node.
        facts: The parts of the plot's title, such as the environment and the algorithm.
        settings: The settings that affect learning, except the seed and the target. Empty for a
            .csv file.
        cluster: The content of the run's hosts.txt, followed by ``facts``. Directories from several
            machines belong to one run if these match. Empty for a .csv file.
        seed: The run's seed, or None for a .csv file.
    """

    label: str
    name: str
    curves: tuple[Curve, ...]
    facts: tuple[str, ...] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    cluster: tuple[str, ...] = ()
    seed: int | None = None


def read_runs(runs: Sequence[Path], labels: Sequence[str] = ()) -> list[RunCurves]:
    """Reads the curves of ``runs``, and gives each run a label.

    A label lists the settings in which a run differs from the others, so runs that differ only in
    their seeds get the same label. A .csv file keeps the labels that it contains.

    Args:
        runs: Run directories, which may still be written to, and .csv files from ``zpala plot``.
        labels: Replacements for the labels: one for each distinct label in the order of the runs,
            or none at all.

    Raises:
        ConfigError: The number of ``labels`` is wrong.
        RunDirectoryError: A path is neither a run directory nor such a .csv file, or no node has
            made a step yet.
    """
    runs, waiting = started_runs(runs, "metrics.jsonl")
    for message in waiting:
        _log.warning("%s", message)
    names_collide = len({run.resolve().name for run in runs}) < len(runs)
    unmerged: list[RunCurves] = []
    for path in runs:
        if path.suffix.lower() == ".csv":
            unmerged.extend(read_points(path))
        else:
            unmerged.append(read_run(path, whole_path=names_collide))
    run_curves = _merge_machines(unmerged)
    for run in run_curves:
        _warn_of_absent_nodes(run)
    default_labels = iter(_labels([run.settings for run in run_curves if run.settings]))
    run_curves = [
        replace(run, label=next(default_labels)) if run.settings else run for run in run_curves
    ]
    run_curves = _set_repeated_seeds_apart(run_curves)
    lines = list(dict.fromkeys(run.label for run in run_curves))
    if labels and len(labels) != len(lines):
        raise ConfigError(
            f"--label: {len(labels)} label(s) for {len(lines)} line(s): {'; '.join(lines)}. "
            "Give one --label for each line, in this order, "
            "or none."
        )
    return (
        [replace(run, label=labels[lines.index(run.label)]) for run in run_curves]
        if labels
        else run_curves
    )


def _set_repeated_seeds_apart(runs: Sequence[RunCurves]) -> list[RunCurves]:
    """Gives a run a line of its own if it repeats the settings and the seed of an earlier one."""
    first_runs: dict[tuple[str, int | None], RunCurves] = {}
    result = []
    for run in runs:
        first = first_runs.setdefault((run.label, run.seed), run)
        if first is run or run.seed is None:
            result.append(run)
            continue
        _log.warning(
            "%s has the settings and the seed (%s) of %s, so it gets a line of its own. "
            "zpala launch --seeds makes independent runs",
            run.name,
            run.seed,
            first.name,
        )
        result.append(replace(run, label=f"{run.label} ({run.name})"))
    return result


def _warn_of_absent_nodes(run: RunCurves) -> None:
    """Warns of nodes that are in the run's hosts.txt, but whose metrics were not found."""
    if not run.cluster:
        return
    drawn = {curve.node for curve in run.curves}
    listed = [
        directory_name(host.name) for host in parse_hosts(run.cluster[0], f"{run.name}/hosts.txt")
    ]
    if absent := ", ".join(name for name in listed if name not in drawn):
        _log.warning(
            "%s has no metrics of %s. "
            "Also name the run directories of other machines, if they have trained",
            run.name,
            absent,
        )


def _merge_machines(parts: Sequence[RunCurves]) -> list[RunCurves]:
    """Joins curves that were read from different machines' directories of the same run.

    Two parts belong to one run if their hosts.txt and title parts match, and they have no node in
    common. The result has one entry per run.
    """
    runs: list[RunCurves] = []
    for part in parts:
        nodes = {curve.node for curve in part.curves}
        for index, run in enumerate(runs):
            run_nodes = {curve.node for curve in run.curves}
            if _is_same_cluster(run.cluster, part.cluster) and nodes.isdisjoint(run_nodes):
                newest = max(run, part, key=lambda candidate: len(candidate.cluster[0]))
                runs[index] = replace(
                    run,
                    curves=(*run.curves, *part.curves),
                    settings=newest.settings,
                    cluster=newest.cluster,
                )
                break
        else:
            runs.append(part)
    return runs


def _is_same_cluster(one: tuple[str, ...], other: tuple[str, ...]) -> bool:
    """Returns whether two run directories hold the same run, judging by hosts.txt and settings.

    Each tuple has the text of hosts.txt, followed by the parts of the plot's title, such as the
    environment and the seed. One hosts.txt may continue the other, because a node that joins late
    adds lines.
    """
    return (
        bool(one and other)
        and one[1:] == other[1:]
        and (one[0].startswith(other[0]) or other[0].startswith(one[0]))
    )


def read_run(run: Path, whole_path: bool = False) -> RunCurves:
    """Reads the learning curves of all nodes in one run directory; ``read_runs`` adds the label.

    With ``whole_path``, the run is named after its path instead of its directory's name. Raises
    RunDirectoryError if no node has logged a step.
    """
    rows = {
        directory.name: _training_rows(directory / "metrics.jsonl")
        for directory in node_directories(run)
    }
    curves = tuple(curve(node, node_rows) for node, node_rows in rows.items() if node_rows)
    if not curves:
        raise RunDirectoryError(
            f"{run}: no node of this run has logged a step yet. "
            "Wait for the first row of metrics.jsonl."
        )
    records = [
        record for directory in node_directories(run) for record in read_revisions(directory)
    ]
    name = str(run) if whole_path else run.resolve().name
    if not records:  # only the metrics were copied
        return RunCurves(name, name, curves)
    facts = _title_parts(records[-1].settings)
    hosts = (run / "hosts.txt").read_text(encoding="utf-8") if (run / "hosts.txt").exists() else ""
    settings = _learning_settings(records)
    host_lines = [line for line in hosts.splitlines() if line.partition("#")[0].strip()]
    meeting = facts_of(run)
    settings["nodes"] = len(host_lines) or (meeting and meeting.nodes) or len(curves)
    cluster = (hosts, *facts) if host_lines else ()
    return RunCurves(
        "", name, curves, facts, settings, cluster, records[-1].settings.get("run.seed")
    )


def _learning_settings(records: Sequence[Record]) -> dict[str, Any]:
    """Returns the settings that affect learning in one run, except seed and target, as strings.

    ``records`` hold the settings of every node, also those before a resume. If a value differs
    between them, the string lists all variants.
    """
    revisions = [record.learning() for record in records]
    names = dict.fromkeys(
        name for revision in revisions for name in revision if name not in _REPETITION_SETTINGS
    )
    return {
        name: " and ".join(dict.fromkeys(str(revision.get(name)) for revision in revisions))
        for name in names
    }


def _labels(runs: Sequence[Mapping[str, Any]]) -> list[str]:
    """Returns a legend label for each run, such as ``ppo, 4 nodes``, from its settings by name.

    The labels have only the few settings that distinguish the runs from each other.
    """
    chosen: list[str] = []
    preferred = ("environment.id", "algorithm.name", "nodes", "preset")

    def texts(names: Sequence[str]) -> list[str]:
        """Returns each run's legend label if it showed only the settings ``names``."""
        return [", ".join(_setting(name, run.get(name)) for name in names) for run in runs]

    for name in dict.fromkeys((*preferred, *(name for run in runs for name in run))):
        if len(set(texts([*chosen, name]))) > len(set(texts(chosen))):
            chosen.append(name)
    return texts(chosen or ["nodes"])


def _setting(name: str, value: object) -> str:
    """Formats one setting for a label in the legend, such as "4 nodes", "ppo" or "gamma 0.99"."""
    if name == "nodes":
        return f"{value} node{'' if value == 1 else 's'}"
    if name in ("environment.id", "algorithm.name", "preset"):
        return str(value)
    return f"{name.rpartition('.')[2]} {value}"


def read_points(path: Path) -> list[RunCurves]:
    """Reads learning curves back from a .csv file that ``zpala plot`` wrote, one entry per run.

    The file has no settings and no title, so ``settings`` and ``facts`` stay empty.
    """
    runs: dict[tuple[str, str], dict[str, list[dict[str, Any]]]] = {}
    try:
        with io.StringIO(decode_text(path.read_bytes())) as file:
            reader = csv.DictReader(file)
            columns = set(reader.fieldnames or ())
            required = set(COLUMNS) - OPTIONAL_COLUMNS
            allowed = {*COLUMNS, *(name for name in columns if "/" in name)}
            if not required <= columns <= allowed:
                raise RunDirectoryError(
                    f"{path}, line 1: the columns are not {','.join(COLUMNS)}. "
                    "Name a .csv that zpala plot wrote."
                )
            for point in reader:
                nodes = runs.setdefault((point.get("label", point["run"]), point["run"]), {})
                nodes.setdefault(point["node"], []).append(
                    _row_from_csv(point, f"{path}, line {reader.line_num}")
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
    """Builds the learning curve of the node named ``node`` from the rows of its metrics.jsonl.

    It keeps at most ``POINTS_MAX`` evenly spaced rows, plus all rows with an evaluation. There must
    be at least one row, and each must have ``time_s`` and ``env_steps``.
    """
    evaluations = [index for index, row in enumerate(rows) if EVAL_RETURN in row]
    kept = [rows[index] for index in sorted({*_thinned(len(rows)), *evaluations})]
    time_s = _column(kept, "time_s")
    env_steps = _column(kept, "env_steps")
    elapsed_s = np.diff(time_s, prepend=0.0)
    new_env_steps = np.diff(env_steps, prepend=0.0)
    running = np.array([row.get("phase", "running") == "running" for row in kept])
    trained = running & (elapsed_s > 0) & (new_env_steps > 0)
    sps = np.divide(new_env_steps, elapsed_s, out=np.full(len(kept), np.nan), where=trained)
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
    """Returns at most ``POINTS_MAX`` evenly spaced indexes from 0 to ``count - 1``, inclusive."""
    return [round(position) for position in np.linspace(0, count - 1, min(count, POINTS_MAX))]


def crash_metrics(runs: Sequence[RunCurves]) -> list[str]:
    """Returns the names of the crash metrics that are above 0 somewhere in ``runs``.

    There are two such metrics: the shares of crashed episodes in training and in evaluations.
    """
    curves = [node_curve for run in runs for node_curve in run.curves]
    return [
        name
        for name in ("charts/crashed_share", EVAL_CRASHED)
        if any((node_curve.metric(name) > 0).any() for node_curve in curves)
    ]


def metric_names(runs: Sequence[RunCurves], prefix: str = "") -> list[str]:
    """Returns the names of the numeric metrics logged in ``runs`` that begin with ``prefix``.

    The environment's own metrics, ``env/...``, come first.
    """
    rows = (row for run in runs for node_curve in run.curves for row in node_curve.rows)
    names = dict.fromkeys(
        name
        for row in rows
        for name, value in row.items()
        if "/" in name and isinstance(value, int | float)
    )
    return sorted(
        (name for name in names if name.startswith(prefix)),
        key=lambda name: not name.startswith("env/"),
    )


def speed(rows: Sequence[Mapping[str, Any]], window: int = SPEED_WINDOW) -> Speed | None:
    """Returns a node's env_steps per second: overall, and in its first and last ``window`` steps.

    ``rows`` are those of its metrics.jsonl; with fewer than two, the result is None. The time after
    the last update doesn't count. A run that is shorter than two windows is divided into halves.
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
    first_window_end_s, last_window_start_s = np.interp(
        [window, env_steps[-1] - window], env_steps, time_s
    )
    return Speed(
        float(env_steps[-1] / time_s[-1]),
        window / float(first_window_end_s),
        window / float(time_s[-1] - last_window_start_s),
        window,
    )


def mean_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector]:
    """Returns the mean (x, y) of several nodes' curves, each of which has ascending x.

    At every x, the mean includes only the nodes that have a value there.
    """
    known = [(x[~np.isnan(y)], y[~np.isnan(y)]) for x, y in points]
    known = [(x, y) for x, y in known if len(x)]
    if not known:
        return np.empty(0), np.empty(0)
    # An evenly spaced grid would miss the peaks of a curve with few points.
    grid = np.unique(np.concatenate([x for x, _ in known]))
    grid = grid[_thinned(len(grid))]
    values = np.stack([np.interp(grid, x, y, left=np.nan, right=np.nan) for x, y in known])
    has_value = ~np.isnan(values)
    count = has_value.sum(axis=0)
    return grid[count > 0], np.where(has_value, values, 0.0).sum(axis=0)[count > 0] / count[
        count > 0
    ]


def iqm_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector, Vector, Vector]:
    """Returns the interquartile mean of several runs' curves, with its 95 % interval.

    The method is that of rliable (Agarwal et al. 2021, arXiv 2108.13264). The mean leaves out the
    lowest and the highest quarter of the runs, rounded down. The interval reaches from percentile
    2.5 to 97.5 of that mean over bootstrap resamples of the runs.

    Args:
        points: One curve (x, y) per run, with ascending x.

    Returns:
        x, the mean, and the lower and upper end of the interval. x ends with the shortest run.
    """
    known = [(x, y) for x, y in points if len(x)]
    if not known:
        return (np.empty(0),) * 4
    start = max(x[0] for x, _ in known)
    end = min(x[-1] for x, _ in known)
    if start > end:
        return (np.empty(0),) * 4
    grid = np.linspace(start, end, POINTS_MAX)
    values = np.stack([np.interp(grid, x, y) for x, y in known], axis=1)
    resamples = np.random.default_rng(0).integers(0, len(known), (RESAMPLES, len(known)))
    ends = [np.percentile(_interquartile_mean(row[resamples]), (2.5, 97.5)) for row in values]
    return grid, _interquartile_mean(values), *np.array(ends).T


def _interquartile_mean(values: Vector) -> Vector:
    """Returns the interquartile mean over the last axis."""
    count = values.shape[-1]
    mean: Vector = np.sort(values, axis=-1)[..., count // 4 : count - count // 4].mean(axis=-1)
    return mean


def csv_text(runs: Sequence[RunCurves], metric: str | None = None) -> str:
    """Returns the learning curves as CSV, with one line for each point of each node.

    The fixed ``COLUMNS`` are followed by the environment's metrics, those of evaluations, the share
    of crashed episodes, and the extra ``metric``. A missing value is an empty field.
    """
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    recorded = [*metric_names(runs, "env/"), *metric_names(runs, EVAL), *crash_metrics(runs)]
    metrics = list(dict.fromkeys([*recorded, *([metric] if metric else [])]))
    writer.writerow([*COLUMNS, *metrics])
    for run in runs:
        for node_curve in run.curves:
            vectors = (
                node_curve.time_s,
                node_curve.env_steps,
                node_curve.cluster_env_steps,
                node_curve.returns,
                node_curve.return_count,
                node_curve.cluster_returns,
                node_curve.sps,
            )
            formats = (
                ".1f",
                ".0f",
                ".0f",
                ".3f",
                ".0f",
                ".3f",
                ".1f",
                *(".0f" if name == EVAL_ENV_STEPS else ".6g" for name in metrics),
            )
            for values in zip(*vectors, *map(node_curve.metric, metrics), strict=True):
                numbers = (
                    "" if np.isnan(value) else format(value, number_format)
                    for value, number_format in zip(values, formats, strict=True)
                )
                writer.writerow([run.label, run.name, node_curve.node, *numbers])
    return text.getvalue()


def title(runs: Sequence[RunCurves]) -> str:
    """Returns a plot's title, such as "CartPole-v1, 16 steps per update (A2C / PPO)".

    Settings that all runs share come first, and those that differ follow in brackets. Differing
    seeds are left out, and so are runs from .csv files.
    """
    runs = [run for run in runs if run.facts]
    if not runs:
        return ""
    shared = [fact for fact in runs[0].facts if all(fact in run.facts for run in runs)]
    differing = dict.fromkeys(
        ", ".join(fact for fact in run.facts if fact not in shared and not fact.startswith("seed "))
        for run in runs
    )
    text = ", ".join(shared)
    if any(differing):
        text += f" ({' / '.join(filter(None, differing))})"
    return text


def _training_rows(path: Path) -> list[dict[str, Any]]:
    """Reads a node's metrics.jsonl, and returns its rows with ``time_s`` and ``env_steps`` above 0.

    A node that was killed and resumed logs the steps after its last checkpoint a second time. The
    later rows then replace the earlier ones. The last evaluations of a run have equal env_steps and
    time, and all of their rows are kept. A missing file has no rows.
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
        position = (row["env_steps"], row["time_s"])
        while kept and (kept[-1]["env_steps"], kept[-1]["time_s"]) >= position:
            if EVAL_RETURN in row and kept[-1]["env_steps"] == row["env_steps"]:
                break
            kept.pop()
        kept.append(row)
    return [row for row in kept if row["env_steps"] > 0]


def _row_from_csv(point: Mapping[str, str | None], place: str) -> dict[str, Any]:
    """Converts a line of a plot's .csv file, by column name, back to a row of metrics.jsonl.

    A line without a speed is marked as logged after the end of training. ``place`` names the file
    and line in the RunDirectoryError for an invalid number.
    """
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
    """Returns the value of ``key`` in every row as a vector, with NaN where it is not a number."""
    values = [row.get(key) for row in rows]
    numbers = [value if isinstance(value, int | float) else np.nan for value in values]
    return np.array([value if abs(value) < 1e308 else np.nan for value in numbers], np.float64)


def _title_parts(settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns a plot title's parts: environment, algorithm, preset, steps per update and seed."""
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
