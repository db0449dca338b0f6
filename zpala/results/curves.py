"""Reads the learning curves of runs, from their metrics.jsonl or from the CSV file of a plot."""

import csv
import io
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from zpala.errors import ConfigError, RunDirectoryError, list_names
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.phases import LEARNING, Phase
from zpala.results.atari_scores import game_name, protocol_of, recorded_environment
from zpala.results.estimates import Vector, standard_error
from zpala.results.experiments import (
    NODES,
    Experiment,
    differences_between_games,
    experiment_of,
    game_labels,
    origins_of,
    plan_of,
    variant_labels,
)
from zpala.results.metrics_index import CLUSTER_TIME, POINTS_MAX, MetricsIndex, number_of, thinned
from zpala.results.output_files import text_cell, text_of
from zpala.results.run_selection import SelectedRun, select_runs
from zpala.runs.absent_nodes import has_seen_end, run_ids
from zpala.runs.checkpoints import newest_state
from zpala.runs.directory import node_directories, read_facts
from zpala.runs.manifest import Manifest, newest_manifest, read_revisions
from zpala.runs.metrics_log import CONTROLLER_METRICS, EVAL, EVAL_CRASHED, EVAL_ENV_STEPS
from zpala.runs.rendezvous import started_runs
from zpala.system.paths import decode_text
from zpala.system.user_code.file_importer import file_label

NODE_RETURN = "charts/episodic_return"
CLUSTER_RETURN = "charts/cluster_return"
CRASHED = "charts/crashed_share"
GAP_S = 1.0  # A node that has missed less of the run's training time has no gap in its curve.
SPS = "sps"  # env_steps per second since the curve's previous point
# A CSV file begins with the name columns, followed by the numeric columns. Each numeric column maps to a metric.
NAME_COLUMNS = ("label", "run", "node")
NUMBER_COLUMNS = {
    "time_s": "time_s",
    "env_steps": "env_steps",
    "cluster_env_steps": "cluster_env_steps",
    "return": NODE_RETURN,
    "return_count": "charts/episodic_return_count",
    "cluster_return": CLUSTER_RETURN,
    "sps": SPS,
}
# A CSV file of several games also has these name columns.
GAME_COLUMNS = ("game", "protocol")

Row = Mapping[str, Any]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Curve:
    """The learning curve of one node, with a row of metrics for each point."""

    node: str  # the name of its directory
    rows: Sequence[Row]

    def metric(self, name: str) -> Vector:
        """Returns the metric ``name`` at each point, or NaN where it is not a finite number."""
        return np.array([number_of(row, name) for row in self.rows], np.float64)

    def newest(self, name: str) -> float | None:
        """Returns the last known value of the metric ``name``."""
        values = self.metric(name)
        known = values[~np.isnan(values)]
        return float(known[-1]) if len(known) else None

    def positions(self, over: str, metric: str = NODE_RETURN) -> Vector:
        """Returns the x values of ``metric``, in the unit ``over``: "env_steps", "env_steps_per_node" or "minutes"."""
        if over == "minutes":
            cluster_time_s = self.metric(CLUSTER_TIME)
            return np.where(np.isnan(cluster_time_s), self.metric("time_s"), cluster_time_s) / 60
        if over == "env_steps_per_node":
            # After a restart, the node's counter lacks the env_steps since its last checkpoint.
            return np.cumsum(np.fmax(np.diff(self.metric("env_steps"), prepend=0.0), 0.0))
        logged_at = self.metric("cluster_env_steps")
        if not metric.startswith(EVAL):
            return logged_at
        # An evaluation is logged some time after its model snapshot was taken, so use the snapshot's env_steps.
        evaluated_at = self.metric(EVAL_ENV_STEPS)
        return np.where(np.isnan(evaluated_at), logged_at, evaluated_at)

    def gaps(self) -> list[str]:
        """Returns a phrase for each part of the run before this node joined, or during which it was down."""
        # The run's time reaches the learner late, for example after a suspension. Catching up is no gap.
        lead_s = np.fmax.accumulate(np.maximum(self.metric(CLUSTER_TIME) - self.metric("time_s"), 0.0))
        missed_s = np.diff(lead_s, prepend=0.0)
        env_steps = self.positions("env_steps")
        minutes = self.positions("minutes")
        phrases = []
        for index in np.flatnonzero(missed_s > GAP_S):
            start = f"from {env_steps[index - 1]:,.0f} to" if index else "before"
            phrases.append(f"{start} {env_steps[index]:,.0f} env_steps (minute {minutes[index]:.1f})")
        return phrases


@dataclass(frozen=True, slots=True)
class RunCurves:
    """The learning curves of all nodes of one run.

    A run from a CSV file has only ``label``, ``name`` and ``curves``, and possibly its Atari game and protocol.
    """

    label: str  # Runs with the same label repeat one experiment, and share a line.
    name: str
    curves: tuple[Curve, ...]
    facts: tuple[str, ...] = ()  # the parts of the plot's title
    settings: Mapping[str, str] = field(default_factory=dict)  # the settings that identify the experiment
    hosts_text: str = ""  # empty unless hosts.txt lists nodes
    seed: int | None = None
    game: str = ""  # the result of ``game_name``, which non-Atari environments have, too
    protocol: str = ""  # the Atari protocol; empty for other environments
    directories: tuple[Path, ...] = ()  # the directories of the nodes whose files are at hand
    node_count: int = 0  # It includes the nodes whose files are on other machines.
    variant: str = ""  # the name of its variant in a study
    origins: frozenset[str] = frozenset()  # see ``origins_of``

    def experiment(self) -> Experiment:
        plan = plan_of(filter(None, map(newest_state, self.directories)))
        settings = {**self.settings, **plan, NODES: str(self.node_count)}
        return Experiment(self.variant, self.game, self.protocol, settings, self.origins)

    def coverage(self) -> list[str]:
        """Returns sentences that say what the curves cover, unless they are those of all nodes."""
        if len(self.curves) >= _trained_nodes(self.curves):
            return []
        names = list_names([node_curve.node for node_curve in self.curves])
        sentences = [f"The training return is that of all nodes; other metrics are only of {names}."]
        for node_curve in self.curves:
            if gaps := node_curve.gaps():
                sentences.append(f"{node_curve.node} has no data {list_names(gaps, 3)}.")
        if not has_seen_end(self.directories):
            sentences.append("The run may have continued after the last point.")
        return sentences


def curve(node: str, rows: Sequence[Row]) -> Curve:
    """Returns the curve through rows of a metrics.jsonl, which all have ``time_s`` and ``env_steps``.

    Speeds are computed from the counters, because a logged speed covers only its own interval.
    """
    logged = Curve(node, rows)
    elapsed_s = np.diff(logged.metric("time_s"), prepend=0.0)
    new_env_steps = np.diff(logged.metric("env_steps"), prepend=0.0)
    points = []
    for row, seconds, env_steps in zip(rows, elapsed_s, new_env_steps, strict=True):
        has_trained = str(row.get("phase", Phase.RUNNING)) in LEARNING and seconds > 0 and env_steps > 0
        speed = env_steps / seconds if has_trained else None
        points.append({"cluster_env_steps": row["env_steps"], **row, SPS: speed})
    return Curve(node, points)


def read_runs(
    paths: Sequence[Path],
    labels: Sequence[str] = (),
    *,
    unfinished: bool = False,
    warn: Callable[[str], None] = _log.warning,
) -> list[RunCurves]:
    """Reads studies, run directories and CSV files, and labels the runs by their variants or the settings that differ.

    Runs that differ only in their seeds and games get the same label. ``labels`` replaces the distinct labels, in the
    order of the runs. ``warn`` gets the lines that name the runs that are left out; see ``select_runs``.
    """
    selected, warnings = select_runs(paths, unfinished=unfinished)
    started, waiting = started_runs([run.path for run in selected], "metrics.jsonl")
    warnings += waiting
    names_collide = len({path.resolve().name for path in started}) < len(started)
    parts: list[RunCurves] = []
    for source in selected:
        if source.path not in started:
            continue
        if source.study:
            try:
                parts.append(_read_run_of_study(source))
            except RunDirectoryError as error:
                warnings.append(f"{source.name} is left out: {error}")
        elif source.path.suffix.lower() == ".csv":
            parts += _read_csv(source.path)
        else:
            parts.append(read_run(source.path, whole_path=names_collide))
    if not parts:
        raise RunDirectoryError(warnings[-1])
    runs = _merge_machines(parts)
    experiments = [run.experiment() for run in runs if run.settings]
    games, numbered = game_labels(experiments, [run.name for run in runs if run.settings])
    experiments = [experiment._replace(game=game) for experiment, game in zip(experiments, games, strict=True)]
    default_labels = variant_labels(experiments)
    for warning in (*warnings, *numbered, *differences_between_games(experiments, default_labels)):
        warn(warning)
    runs = [replace(run, label=default_labels.pop(0), game=games.pop(0)) if run.settings else run for run in runs]
    runs = _set_repeated_seeds_apart(runs)
    if not labels:
        return _set_protocols_apart(runs)
    lines = list(dict.fromkeys(run.label for run in runs))
    if len(labels) != len(lines):
        raise ConfigError(
            f"--label: {len(labels)} label(s) for {len(lines)} line(s): {'; '.join(lines)}. "
            "Give one --label for each line, in this order, or none."
        )
    return _set_protocols_apart([replace(run, label=labels[lines.index(run.label)]) for run in runs])


def _read_run_of_study(source: SelectedRun) -> RunCurves:
    run = read_run(source.path)
    # Only the newest settings count, so that a seed that was added to an extended study repeats the earlier ones.
    if newest := newest_manifest(run.directories[0]):
        run = replace(run, settings=experiment_of(newest), origins=origins_of(newest, source.study))
    return replace(run, label=source.name, name=source.name, variant=source.variant)


def read_run(run: Path, whole_path: bool = False, index_of: Callable[[Path], MetricsIndex] = MetricsIndex) -> RunCurves:
    """Reads one run directory, or raises RunDirectoryError if no node has logged a step.

    With an ``index_of`` that caches its results, a later call reads only the new rows.
    """
    nodes = node_directories(run)
    curves = tuple(curve(node.name, rows) for node in nodes if (rows := index_of(node / "metrics.jsonl").curve_rows()))
    if not curves:
        raise RunDirectoryError(
            f"{run}: no node of this run has logged a step yet. Wait for the first row of metrics.jsonl."
        )
    name = str(run) if whole_path else run.resolve().name
    manifests = [manifest for node in nodes for manifest in read_revisions(node)]
    if not manifests:  # only the metrics were copied
        return RunCurves(name, name, curves, directories=tuple(nodes))
    hosts = (run / "hosts.txt").read_text(encoding="utf-8") if (run / "hosts.txt").exists() else ""
    newest = manifests[-1].settings
    listed_nodes = 0
    with suppress(ConfigError):  # With a rendezvous, the file lists no nodes.
        listed_nodes = len(parse_hosts(hosts, "hosts.txt"))
    environments = [recorded_environment(manifest) for manifest in manifests]
    return RunCurves(
        label=name,
        name=name,
        curves=curves,
        facts=_title_parts(newest),
        settings=_learning_settings(manifests),
        hosts_text=hosts if listed_nodes else "",
        seed=newest.get("run.seed"),
        game=game_name(environments[-1]),
        protocol=" and ".join(dict.fromkeys(map(protocol_of, environments))),
        directories=tuple(nodes),
        node_count=max(_trained_nodes(curves), read_facts(run).nodes) or listed_nodes or len(curves),
        origins=origins_of(manifests[-1]),
    )


def _trained_nodes(curves: Sequence[Curve]) -> int:
    """Returns the logged number of nodes that have trained, or 0.

    hosts.txt can't tell it: the file may have spare lines, and a node's copy lacks the lines that were appended later.
    """
    return int(max((node_curve.newest("cluster_nodes") or 0 for node_curve in curves), default=0))


def _learning_settings(manifests: Sequence[Manifest]) -> dict[str, str]:
    """Returns a run's settings as strings. Values that differ between nodes or resumes are joined with "and"."""
    revisions = [experiment_of(manifest) for manifest in manifests]
    names = dict.fromkeys(name for revision in revisions for name in revision)
    return {name: " and ".join(dict.fromkeys(revision.get(name, "none") for revision in revisions)) for name in names}


def _title_parts(settings: Mapping[str, Any]) -> tuple[str, ...]:
    algorithm = str(settings.get("algorithm.name"))
    facts = [
        file_label(str(settings.get("environment.id"))),
        file_label(algorithm) if ":" in algorithm else algorithm.upper(),
    ]
    if settings.get("preset"):
        facts.append(f"preset {settings['preset']}")
    steps = settings.get("algorithm.num_steps")
    return (*facts, f"{steps} steps per update", f"seed {settings.get('run.seed')}")


def _merge_machines(parts: Sequence[RunCurves]) -> list[RunCurves]:
    """Merges those ``parts`` that were read from different machines' directories of the same run."""
    runs: list[RunCurves] = []
    for part in parts:
        for index, run in enumerate(runs):
            if _are_one_run(run, part):
                newest = max(run, part, key=lambda candidate: len(candidate.hosts_text))
                runs[index] = replace(
                    newest,
                    name=run.name,
                    curves=(*run.curves, *part.curves),
                    directories=(*run.directories, *part.directories),
                    node_count=max(run.node_count, part.node_count),
                )
                break
        else:
            runs.append(part)
    return runs


def _are_one_run(one: RunCurves, other: RunCurves) -> bool:
    ids, other_ids = run_ids(one.directories), run_ids(other.directories)
    if ids and other_ids and ids.isdisjoint(other_ids):
        return False
    # One hosts.txt may continue the other, because a node that joins late adds a line.
    shorter, longer = sorted([one.hosts_text, other.hosts_text], key=len)
    has_same_hosts = bool(shorter) and longer.startswith(shorter)
    nodes = [node_curve.node for node_curve in (*one.curves, *other.curves)]
    return has_same_hosts and one.facts == other.facts and len(set(nodes)) == len(nodes)


def _set_protocols_apart(runs: Sequence[RunCurves]) -> list[RunCurves]:
    """Adds the Atari protocol to a label that the user has given to runs of several protocols."""
    protocols: dict[str, set[str]] = {}
    for run in runs:
        protocols.setdefault(run.label, set()).update(filter(None, [run.protocol]))
    return [
        replace(run, label=f"{run.label}, {run.protocol}") if run.protocol and len(protocols[run.label]) > 1 else run
        for run in runs
    ]


def _set_repeated_seeds_apart(runs: Sequence[RunCurves]) -> list[RunCurves]:
    """Gives a run its own label, and so its own curve, if it repeats the settings and seed of an earlier run."""
    first_runs: dict[tuple[str, str, int | None], RunCurves] = {}
    result = []
    for run in runs:
        first = first_runs.setdefault((run.game, run.label, run.seed), run)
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


def by_game(runs: Sequence[RunCurves]) -> dict[str, list[RunCurves]]:
    """Groups runs by their Atari game or other environment.

    If the runs name fewer than two games, all form one group with the key "". A run from a CSV file may name none.
    """
    if len({run.game for run in runs if run.game}) < 2:
        return {"": list(runs)}
    return {game: [run for run in runs if run.game == game] for game in sorted({run.game for run in runs})}


def title(runs: Sequence[RunCurves]) -> str:
    """Returns a plot title such as "CartPole-v1, 16 steps per update (A2C / PPO)". Seeds that differ are left out."""
    runs = [run for run in runs if run.facts]
    if not runs:
        return ""
    shared = [fact for fact in runs[0].facts if all(fact in run.facts for run in runs)]
    differing = dict.fromkeys(
        ", ".join(fact for fact in run.facts if fact not in shared and not fact.startswith("seed ")) for run in runs
    )
    text = ", ".join(shared)
    if any(differing):
        text += f" ({' / '.join(filter(None, differing))})"
    return text


def crash_metrics(runs: Sequence[RunCurves]) -> list[str]:
    """Returns the names of the crash-rate metrics that exceed 0 at some point of a run."""
    curves = [node_curve for run in runs for node_curve in run.curves]
    return [
        name for name in (CRASHED, EVAL_CRASHED) if any((node_curve.metric(name) > 0).any() for node_curve in curves)
    ]


def metric_names(runs: Sequence[RunCurves], prefix: str = "") -> list[str]:
    """Returns the names of the numeric metrics with ``prefix``, those of the environment first."""
    rows = (row for run in runs for node_curve in run.curves for row in node_curve.rows)
    names = dict.fromkeys(
        name
        for row in rows
        for name, value in row.items()
        if "/" in name and name.startswith(prefix) and isinstance(value, int | float)
    )
    return sorted(names, key=lambda name: not name.startswith("env/"))


def controller_value(run: RunCurves, metric: str | None) -> float | None:
    """Returns the hand-written controller's logged value of ``metric`` (None: the episode return), if any."""
    name = "return" if metric in (None, NODE_RETURN, CLUSTER_RETURN) else str(metric)
    # Only each node's last row counts, because the controller may have changed when the run resumed.
    for node_curve in sorted(run.curves, key=lambda node_curve: -(node_curve.newest("cluster_env_steps") or 0)):
        last = Curve(node_curve.node, node_curve.rows[-1:])
        for candidate in (name, name.removeprefix(EVAL)):
            if (value := last.newest(CONTROLLER_METRICS + candidate)) is not None:
                return value
    return None


def mean_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector]:
    """Averages curves (x, y) with ascending x. At every x, only the curves that cover this x count."""
    known = [(x[~np.isnan(y)], y[~np.isnan(y)]) for x, y in points]
    known = [(x, y) for x, y in known if len(x)]
    if not known:
        return np.empty(0), np.empty(0)
    # An evenly spaced grid would miss the peaks of a curve with few points.
    grid = np.unique(np.concatenate([x for x, _ in known]))
    grid = grid[thinned(len(grid))]
    values = np.stack([np.interp(grid, x, y, left=np.nan, right=np.nan) for x, y in known])
    has_value = ~np.isnan(values).all(axis=0)
    return grid[has_value], np.nanmean(values[:, has_value], axis=0)


def seeds_curve(points: Sequence[tuple[Vector, Vector]]) -> tuple[Vector, Vector, Vector]:
    """Returns x, the mean of runs' curves (x, y), and its ``standard_error``. x ends with the shortest run."""
    known = [(x, y) for x, y in points if len(x)]
    grid = common_grid(known)
    if not len(grid):
        return (np.empty(0),) * 3
    values = interpolated(grid, known)
    return grid, values.mean(axis=-1), standard_error(values)


def common_grid(points: Sequence[tuple[Vector, Vector]], count: int = POINTS_MAX) -> Vector:
    """Returns ``count`` evenly spaced x in the range that all curves (x, y) cover. It is empty if there is none."""
    start = max((x[0] for x, _ in points), default=np.inf)
    end = min((x[-1] for x, _ in points), default=-np.inf)
    return np.linspace(start, end, count) if start <= end else np.empty(0)


def interpolated(grid: Vector, points: Sequence[tuple[Vector, Vector]]) -> Vector:
    """Returns the curves' values on the ``grid``, with a column for each curve."""
    return np.stack([np.interp(grid, x, y) for x, y in points], axis=1)


def csv_text(runs: Sequence[RunCurves], metric: str | None = None) -> str:
    """Returns the learning curves as CSV, with a line for each point of each node. A missing value is left empty."""
    further = [*metric_names(runs, "env/"), *metric_names(runs, EVAL), *crash_metrics(runs)]
    further += metric_names(runs, CONTROLLER_METRICS)
    if any(CLUSTER_TIME in node_curve.rows[-1] for run in runs for node_curve in run.curves):
        further.append(CLUSTER_TIME)
    if metric is not None:
        further.append(metric)
    columns = NUMBER_COLUMNS | {name: name for name in further}
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    game_columns = GAME_COLUMNS if len(by_game(runs)) > 1 else ()
    writer.writerow([*NAME_COLUMNS, *game_columns, *map(text_cell, columns)])
    for run in runs:
        game = (run.game, run.protocol) if game_columns else ()
        for node_curve in run.curves:
            names = [text_cell(name) for name in (run.label, run.name, node_curve.node, *game)]
            for values in zip(*map(node_curve.metric, columns.values()), strict=True):
                writer.writerow([*names, *map(_csv_field, values)])
    return text.getvalue()


def _csv_field(value: np.float64) -> str:
    if np.isnan(value):
        return ""
    return f"{value:.0f}" if value.is_integer() else f"{value:.7g}"


def _read_csv(path: Path) -> list[RunCurves]:
    runs: dict[tuple[str, str, str, str], dict[str, list[Row]]] = {}
    advice = "Name a .csv that zpala plot wrote."
    try:
        reader = csv.DictReader(io.StringIO(decode_text(path.read_bytes())))
        columns = [*NAME_COLUMNS, *NUMBER_COLUMNS]
        if not set(columns) <= set(reader.fieldnames or ()):
            raise RunDirectoryError(f"{path}: it lacks one of {','.join(columns)}. {advice}")
        for line in reader:
            label, run, node, game, protocol = (text_of(line.pop(name, "")) for name in NAME_COLUMNS + GAME_COLUMNS)
            row = {NUMBER_COLUMNS.get(name) or text_of(name): float(text or "nan") for name, text in line.items()}
            runs.setdefault((label, run, game, protocol), {}).setdefault(node, []).append(row)
    except (OSError, ValueError, TypeError, csv.Error) as error:
        raise RunDirectoryError(f"{path}: can't be read ({error}). {advice}") from None
    if not runs:
        raise RunDirectoryError(f"{path}: there are no points in it. {advice}")
    return [
        RunCurves(label, run, tuple(Curve(node, rows) for node, rows in nodes.items()), game=game, protocol=protocol)
        for (label, run, game, protocol), nodes in runs.items()
    ]
