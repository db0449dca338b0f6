"""Finds the trained models in a run directory, and averages those of its nodes."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from zpala.config.sections import Config, RunConfig
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.messages import FINISH_REASONS
from zpala.network.discovery import read_hosts
from zpala.runs.checkpoints import (
    BEST,
    Checkpoint,
    best_checkpoint,
    checkpoint_paths,
    is_checkpoint,
    load_checkpoint,
    named_folder,
    refers_to_best,
)
from zpala.runs.directory import directory_name, node_directories
from zpala.runs.meeting import facts_of, started_runs
from zpala.runs.record import Record, describe_differences, parse_record
from zpala.runs.trust import settings_for_playing
from zpala.simulators.wrapper_state import WrapperState

LATE_S = 600.0  # a checkpoint may be this much later than planned, besides the wait for an update
Parameters = Mapping[str, NDArray[np.float32]]

_log = logging.getLogger(__name__)


def find_agents(
    runs: Sequence[Path], node: str | None = None, checkpoint: str | None = None
) -> list[Path]:
    """Finds the folders from which to load the trained models that the user has selected.

    Args:
        runs: The directories of one run, one per machine if it had several. An entry may also be
            the folder of a node or checkpoint, or the shorthand ``<run directory>/best``.
        node: The only node to select, named as in hosts.txt or as its directory.
        checkpoint: The folder name of the checkpoint to select in each node, or "best" for the one
            checkpoint with the best evaluation.

    Returns:
        The folders of the checkpoints if any was named. Otherwise the directories of the nodes,
            which stand for their newest checkpoints.

    Raises:
        ConfigError: There is no such node or checkpoint.
        RunDirectoryError: A run doesn't exist or has no nodes, or the directories belong to
            different runs.
    """
    if any(map(refers_to_best, runs)):
        if checkpoint not in (None, BEST):
            raise ConfigError(
                f"--checkpoint {checkpoint}: RUN/{BEST} names another checkpoint. "
                "Give only one of them."
            )
        return find_agents([run.parent if refers_to_best(run) else run for run in runs], node, BEST)
    # The keys are resolved paths, because runs/latest is a second name of a run.
    by_path: dict[Path, tuple[str, Path]] = {}
    for run in runs:
        for name, directory in _model_folders(named_folder(run)):
            by_path[directory.resolve()] = (name, directory)
    names = [name for name, _ in by_path.values()]
    if len(set(names)) < len(names):
        raise RunDirectoryError(
            f"{' and '.join(map(str, runs))} have nodes with the same names, "
            "so they are different runs. Name one of them."
        )
    if node is not None and directory_name(node) not in names:
        raise ConfigError(
            f"{runs[0]}: there is no node {node!r}. Its nodes are {', '.join(names)}."
        )
    chosen = [
        directory
        for name, directory in by_path.values()
        if node is None or name == directory_name(node)
    ]
    if checkpoint is None:
        return chosen
    if checkpoint == BEST:
        best = _best_model(runs[0], [directory for _, directory in by_path.values()])
        if best.parents[1] not in chosen:
            raise ConfigError(
                f"--node {node}: the best model is that of the node {best.parents[1].name}. "
                "Leave out --node."
            )
        return [best]
    candidates = [directory / "checkpoints" / checkpoint for directory in chosen]
    named = [path for path in candidates if is_checkpoint(path)]
    if not named:
        folders = [directory / "checkpoints" for directory in chosen]
        names = sorted({path.name for folder in folders for path in checkpoint_paths(folder)})
        if best_checkpoint(chosen) is not None:
            names.insert(0, BEST)
        raise ConfigError(
            f"{runs[0]}: there is no checkpoint {checkpoint!r}. "
            f"It has {', '.join(names) or 'none'}."
        )
    return named


def _best_model(run: Path, directories: Sequence[Path]) -> Path:
    """Returns the checkpoint with the best evaluation in the node folders ``directories``.

    Warns if the run's hosts.txt has more nodes. ``run`` is used only in messages.

    Raises:
        ConfigError: There is no best model.
    """
    available = {directory.resolve().name for directory in directories}
    absent = ", ".join(
        name for name in _node_names(directories[0].resolve()) if name not in available
    )
    best = best_checkpoint(directories)
    if best is None and absent:
        raise ConfigError(
            f"{run}: there is no checkpoint {BEST!r}, because no evaluation took place on "
            f"{', '.join(sorted(available))}. With --eval-every, the first node of hosts.txt keeps "
            f"it. Use the run directory of another node: {absent}."
        )
    if best is None:
        raise ConfigError(
            f"{run}: there is no checkpoint {BEST!r}, because no evaluation has ended during "
            "training, or none had the metric of --best-by. "
            "Train with --eval-every, or use the newest checkpoint, which is the default."
        )
    if absent:
        _log.warning(
            "%s lacks the files of %s. "
            "If the first node was down for a time, another one may have a better model",
            run,
            absent,
        )
    return best


def _model_folders(folder: Path) -> list[tuple[str, Path]]:
    """Returns (node name, folder to load its model from) for each model in ``folder``.

    A run's directory gives one pair per node. The folder of a node or checkpoint gives one pair,
    with ``folder`` itself. Raises ConfigError or RunDirectoryError if it is none of these.
    """
    resolved = folder.resolve()
    if is_checkpoint(folder):
        name = resolved.parents[1].name if resolved.parent.name == "checkpoints" else resolved.name
        return [(name, folder)]
    if resolved.parent.name == "checkpoints":
        raise RunDirectoryError(
            f"{folder}: there is no such checkpoint. "
            "Of old ones, only one per run.checkpoint_keep_h hours is kept."
        )
    if resolved.parent.name == "nodes" and resolved.parent.is_dir():
        if not folder.is_dir():
            others = ", ".join(path.name for path in node_directories(resolved.parents[1]))
            raise ConfigError(f"{folder}: there is no such node. The run has {others}.")
        return [(resolved.name, folder)]
    return [(directory.name, directory) for directory in node_directories(folder)]


class Trained(NamedTuple):
    """A loaded model, with everything that is needed to run it in its environment.

    Attributes:
        config: The settings of its environment, network and algorithm.
        parameters: The network's parameters by name.
        wrapper_states: The state of the wrappers in each environment of the training.
        record: The settings, code and package versions that it was trained with.
    """

    config: Config
    parameters: dict[str, NDArray[np.float32]]
    wrapper_states: list[WrapperState]
    record: Record


def load_trained(
    run: Path,
    node: str | None = None,
    checkpoint: str | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
    *,
    trust: bool = False,
) -> Trained:
    """Loads a run's trained model and its settings. The parameters are the mean over the nodes.

    Nodes without a usable checkpoint are left out with a warning.

    Args:
        run: The directory of a run, a node or a checkpoint.
        node: The only node to use. The default is all nodes.
        checkpoint: "best" or the name of a checkpoint. The default is the newest.
        overrides: Values that replace the run's settings, by dotted name.
        trust: Whether the run's settings may execute code, even if this user has not trained with
            them on this machine.

    Raises:
        ConfigError: ``run`` has no such node or checkpoint.
        RunDirectoryError: ``run`` has no checkpoint, or would execute unknown code without
            ``trust``.
    """
    checkpoints = load_with_warnings(run, node, checkpoint)
    record = record_of(*checkpoints)
    config = settings_for_playing(record, run, overrides, trust=trust)
    return Trained(config, mean_parameters(checkpoints), wrapper_states_of(checkpoints), record)


def load_agents(
    runs: Sequence[Path], node: str | None = None, checkpoint: str | None = None
) -> tuple[list[Checkpoint], list[str]]:
    """Loads one checkpoint for each node of a run, and reports the nodes that are left out.

    Args:
        runs: The directories of the run, one per machine if it had several.
        node: The only node to load. The default is all nodes.
        checkpoint: "best" or the name of a checkpoint. The default is the newest.

    Returns:
        The checkpoints, and messages for the user about nodes whose checkpoints are missing or out
            of date.

    Raises:
        ConfigError: There is no such node or checkpoint.
        RunDirectoryError: The directories are not one run, or have no readable checkpoint.
    """
    directories = find_agents(runs, node, checkpoint)
    checkpoints, missing = load_checkpoints(directories)
    whole_runs = [run for run in map(named_folder, runs) if (run / "nodes").is_dir()]
    if whole_runs and all(map(facts_of, whole_runs)):  # Their nodes come and go.
        return checkpoints, []
    if node is not None or checkpoint == BEST or not whole_runs:
        return checkpoints, missing
    available = {name for directory in directories for name, _ in _model_folders(directory)}
    listed = dict.fromkeys(
        name for run in whole_runs for name in _node_names(node_directories(run)[0])
    )
    if absent := ", ".join(name for name in listed if name not in available):
        files = "no files" if checkpoint is None else f"no checkpoint {checkpoint!r}"
        run = whole_runs[0]
        missing.append(
            f"{run} has {files} of {absent}. "
            f"Copy the nodes of other machines into {run / 'nodes'}, if they have trained."
        )
    return checkpoints, missing


def are_separate_runs(runs: Sequence[Path]) -> bool:
    """Returns whether ``runs`` are several runs, not the directories of one on several machines."""
    folders = {named_folder(run.parent if refers_to_best(run) else run).resolve() for run in runs}
    if len(folders) < 2:
        return False
    if any(map(facts_of, folders)):  # All nodes of such a run share one directory.
        return True
    names = [name for folder in folders for name, _ in _model_folders(folder)]
    return len(set(names)) < len(names)


def load_seeds(
    runs: Sequence[Path], node: str | None = None, checkpoint: str | None = None
) -> tuple[dict[int, list[Checkpoint]], list[str]]:
    """Does ``load_agents`` for each of ``runs``, and returns the checkpoints by the run's seed.

    A run that repeats a seed is left out with a message. Raises RunDirectoryError if the runs
    differ in more than their seeds.
    """
    by_seed: dict[int, list[Checkpoint]] = {}
    runs, missing = started_runs(runs, "checkpoints/*")
    first: Record | None = None
    for run in runs:
        checkpoints, absent = load_agents([run], node, checkpoint)
        record = record_of(*checkpoints)
        first = first or record
        differences = first.differences(record)
        differences.pop("run.seed", None)
        if differences:
            raise RunDirectoryError(
                f"{runs[0]} and {run} differ in more than their seeds: "
                f"{describe_differences(differences)}. Evaluate one after the other."
            )
        seed = record.settings["run.seed"]
        if by_seed.setdefault(seed, checkpoints) is not checkpoints:
            absent = [f"{run} repeats the settings and the seed ({seed}) of another run."]
        missing += absent
    return dict(sorted(by_seed.items())), missing


def load_with_warnings(
    run: Path, node: str | None = None, checkpoint: str | None = None
) -> list[Checkpoint]:
    """Loads one checkpoint for each node of ``run``, and warns of nodes that are left out.

    ``node`` selects a single node. ``checkpoint`` is "best" or a checkpoint's name; the default is
    the newest.
    """
    checkpoints, missing = load_agents([run], node, checkpoint)
    for reason in missing:
        _log.warning("the model lacks a part of the run: %s", reason)
    return checkpoints


def load_checkpoints(directories: Sequence[Path]) -> tuple[list[Checkpoint], list[str]]:
    """Loads a checkpoint from each of ``directories``, and leaves out those that are out of date.

    Each directory is that of a checkpoint, or that of a node, whose newest checkpoint is loaded. A
    node is left out if it has no readable checkpoint, belongs to another run, was killed before the
    run finished or long before the others ended, or if the run was resumed without it.

    Returns:
        The checkpoints, and a message for each node that is left out.

    Raises:
        RunDirectoryError: No node has a checkpoint.
    """
    checkpoints = []
    missing = []
    for directory in directories:
        try:
            checkpoints.append(load_checkpoint(directory))
        except RunDirectoryError as error:
            missing.append(str(error))
    if not checkpoints:
        raise RunDirectoryError(missing[0])

    finished_at = max(
        (_cluster_env_steps(checkpoint) for checkpoint in checkpoints if _finished(checkpoint)),
        default=-1,
    )
    # A removed node may have the most env_steps, if the others have only just resumed.
    current = [checkpoint for checkpoint in checkpoints if _is_listed(checkpoint, checkpoint)]
    newest = max(current or checkpoints, key=_cluster_env_steps)
    interval_s = record_of(newest).settings.get("run.checkpoint_interval_s")
    if not isinstance(interval_s, float):
        interval_s = RunConfig().checkpoint_interval_s
    trained_s = max(map(_trained_s, checkpoints))
    recent = []
    for checkpoint in checkpoints:
        behind = _cluster_env_steps(newest) - _cluster_env_steps(checkpoint)
        # A node saves only after an update, and then knows its peers' steps up to their last one.
        recent_s = interval_s + LATE_S + 2 * _update_s(checkpoint)
        # Each machine may have its own hosts.txt, and that of a removed node still lists it.
        if checkpoint is not newest and not _is_listed(checkpoint, newest):
            reason = "the run's hosts.txt no longer has this node"
        elif _run_id(checkpoint) != _run_id(newest):
            reason = f"it belongs to another run than {newest.path}"
        elif not _finished(checkpoint) and _cluster_env_steps(checkpoint) <= finished_at:
            reason = "saved before the run was finished"
        elif behind * trained_s > recent_s * _cluster_env_steps(newest):
            # At the cluster's mean speed, the checkpoint is more than ``recent_s`` seconds behind.
            reason = f"{behind:,} env_steps of the cluster older than the newest checkpoint"
        else:
            recent.append(checkpoint)
            continue
        missing.append(f"{checkpoint.path}: {reason}. --node {checkpoint.node} evaluates it.")
    return recent, missing


def _trained_s(checkpoint: Checkpoint) -> float:
    return float(checkpoint.state.get("report", {}).get("time_s", 0.0))


def _update_s(checkpoint: Checkpoint) -> float:
    """Returns the mean time between two updates of the checkpoint's node, or 0.0 if unknown."""
    updates = int(checkpoint.state.get("updates", 0))
    return _trained_s(checkpoint) / updates if updates else 0.0


def _cluster_env_steps(checkpoint: Checkpoint) -> int:
    """Returns the environment steps of all nodes together at the time of ``checkpoint``.

    Use it to order checkpoints. Timestamps won't do, because the machines' clocks differ.
    """
    return int(checkpoint.state.get("cluster_env_steps", 0))


def _run_id(checkpoint: Checkpoint) -> str:
    """Returns the random id of the run that wrote ``checkpoint``, or "" if it has none."""
    return str(checkpoint.state.get("run", {}).get("nonce", ""))


def _finished(checkpoint: Checkpoint) -> bool:
    """Returns whether the run had finished at ``checkpoint``, and was not just interrupted.

    A run finishes when its budget is used up, it reaches its target, it stops early for lack of
    improvement, or the user asks it to stop.
    """
    return checkpoint.state.get("finish_reason") in FINISH_REASONS


def _is_listed(checkpoint: Checkpoint, other: Checkpoint) -> bool:
    """Returns whether the node of ``checkpoint`` is in the hosts.txt beside ``other``, if any."""
    names = _node_names(other.path.resolve().parent.parent)
    return not names or checkpoint.path.resolve().parent.parent.name in names


def _node_names(directory: Path) -> list[str]:
    """Returns the directory names of all nodes in the run that contains the node ``directory``.

    The list is empty if the run's hosts.txt can't be read.
    """
    try:
        _, hosts = read_hosts(directory.parent.parent / "hosts.txt")
    except ConfigError:
        return []
    return [directory_name(host.name) for host in hosts]


def record_of(*checkpoints: Checkpoint) -> Record:
    """Returns the settings, code and versions stored in the checkpoint with the most env_steps.

    May raise RunDirectoryError.
    """
    newest = max(checkpoints, key=_cluster_env_steps)
    return parse_record(newest.record, newest.path)


def mean_parameters(checkpoints: Sequence[Checkpoint]) -> dict[str, NDArray[np.float32]]:
    """Returns the mean of every parameter over the checkpoints.

    Raises:
        RunDirectoryError: The names or shapes of the parameters differ.
    """
    shapes = [
        {name: array.shape for name, array in checkpoint.model.items()}
        for checkpoint in checkpoints
    ]
    for checkpoint, shape in zip(checkpoints, shapes, strict=True):
        if shape != shapes[0]:
            raise RunDirectoryError(
                f"{checkpoint.path}: its network differs from that of {checkpoints[0].path}. "
                "Evaluate one with --node."
            )
    means = {}
    for name in checkpoints[0].model:
        stacked = np.stack([checkpoint.model[name] for checkpoint in checkpoints])
        means[name] = stacked.mean(axis=0, dtype=np.float64).astype(np.float32)
    return means


def wrapper_states_of(checkpoints: Sequence[Checkpoint]) -> list[WrapperState]:
    """Returns the saved wrapper states of all ``checkpoints`` in one list, one per environment.

    A wrapper's state is, for example, the running statistics of NormalizeReward.
    """
    return [state for checkpoint in checkpoints for state in checkpoint.wrapper_states]
