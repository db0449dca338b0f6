"""Finds the trained models in a run directory, and averages those of its nodes."""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from zpala.config.sections import Config, RunConfig
from zpala.environments.wrapping.wrapper_state import WrapperState
from zpala.errors import ConfigError, RunDirectoryError, list_names
from zpala.gossip.events import INHERITED
from zpala.gossip.messages import FINISH_REASONS, VerdictState
from zpala.gossip.plausibility import DISTANCE_FACTOR, FIRST_DISTANCE, VOTING_SWITCH
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.absent_nodes import absent_hosts, best_elsewhere, has_seen_end, listed_hosts, run_ids
from zpala.runs.checkpoints import (
    BEST,
    Checkpoint,
    archived_paths,
    best_checkpoint,
    checkpoint_paths,
    is_checkpoint,
    load_checkpoint,
    named_folder,
    refers_to_best,
)
from zpala.runs.code_trust import settings_of_agent
from zpala.runs.directory import check_run_format, directory_name, node_directories, read_facts
from zpala.runs.manifest import Manifest, parse_manifest
from zpala.runs.process_status import read_process_facts
from zpala.runs.rendezvous import facts_of
from zpala.system.stdio import printable

LATE_S = 600.0  # tolerated delay of a checkpoint, in addition to the wait for an update
_UNTRUSTED = (VerdictState.SUSPECTED, VerdictState.DISPUTED, VerdictState.OUTVOTED, VerdictState.ENDED)
Parameters = Mapping[str, NDArray[np.float32]]

_log = logging.getLogger(__name__)


class TrainedModel(NamedTuple):
    """A loaded model, with everything that is needed to run it in its environment."""

    config: Config
    parameters: Parameters
    wrapper_states: Sequence[WrapperState]  # one for each environment of the training
    manifest: Manifest


def load_trained(
    run: Path,
    node: str | None = None,
    checkpoint: str | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
    *,
    trust: bool = False,
) -> TrainedModel:
    """Loads a run's model and the settings to run it. The parameters of several nodes are averaged."""
    checkpoints = load_with_warnings(run, node, checkpoint)
    manifest = manifest_of(*checkpoints)
    config = settings_of_agent(manifest, run, overrides, trust=trust)
    return TrainedModel(config, mean_parameters(checkpoints), wrapper_states_of(checkpoints), manifest)


def load_with_warnings(run: Path, node: str | None = None, checkpoint: str | None = None) -> list[Checkpoint]:
    checkpoints, missing = load_agents([run], node, checkpoint)
    for reason in missing:
        _log.warning("missing: %s", reason)
    return checkpoints


def load_agents(
    runs: Sequence[Path], node: str | None = None, checkpoint: str | None = None
) -> tuple[list[Checkpoint], list[str]]:
    """Returns a checkpoint of each node of a run, and messages about the nodes that are left out.

    Args:
        runs: The directories of one run, from one or more of its machines. An entry may also be
            the folder of a node or checkpoint, or RUN/best.
        node: The only node to load, named as in hosts.txt or as its directory.
        checkpoint: The name of a folder in each node's checkpoints, or "best" for the one
            checkpoint with the best evaluation. The default is each node's newest.
    """
    if any(map(refers_to_best, runs)):
        if checkpoint not in (None, BEST):
            raise ConfigError(f"--checkpoint {checkpoint}: RUN/{BEST} names another checkpoint. Give only one of them.")
        checkpoint = BEST
    runs = [_named_run(run) for run in runs]
    for run in runs:
        _check_format_around(run)
    folders = _select(runs, node, checkpoint)
    checkpoints, missing = _load(list(folders.values()))
    checkpoints, outvoted = _leave_out(checkpoints, [_describe_verdict(saved) for saved in checkpoints])
    checkpoints, outdated = _select_current(checkpoints)
    checkpoints, distant = _leave_out(checkpoints, _describe_outliers(checkpoints))
    damaged = [
        f"the newest checkpoint is damaged, so {saved.path} stands in, at {_cluster_env_steps(saved):,} env_steps."
        for saved in checkpoints
        if saved.is_fallback
    ]
    missing += outvoted + outdated + distant + damaged
    whole_runs = [run for run in runs if (run / "nodes").is_dir()]
    if whole_runs and all(map(facts_of, whole_runs)):  # With a rendezvous, membership is dynamic.
        return checkpoints, outvoted + distant + damaged
    if node is not None or checkpoint == BEST:
        return checkpoints, missing
    nodes = [directory for run in whole_runs for directory in node_directories(run)]
    if lacking := list_names(sorted({directory.name for directory in nodes} - folders.keys())):
        missing.append(f"{whole_runs[0]} has no checkpoint {checkpoint!r} of {lacking}.")
    if absent := list_names([host.name for host in absent_hosts(nodes) if directory_name(host.name) not in folders]):
        missing.append(f"{whole_runs[0]} has no files of {absent}. {_describe_choice(checkpoints, nodes)}")
    return checkpoints, missing


def _describe_choice(checkpoints: Sequence[Checkpoint], nodes: Sequence[Path]) -> str:
    """Returns sentences that say which models are used when only ``nodes`` are at hand, and where better ones are."""
    names = list_names([saved.node for saved in checkpoints])
    model = "the model" if len(checkpoints) == 1 else "the average"
    text = f"zpala uses {model} of {names}"
    if not has_seen_end(nodes):
        env_steps = max(map(_cluster_env_steps, checkpoints))
        text += f" at {env_steps:,} env_steps. The run had not finished then, so other nodes may have a newer one"
    elif manifest_of(*checkpoints).settings.get("gossip.enabled"):
        text += ". That is enough, because nodes average their models"
    if elsewhere := best_elsewhere(nodes):
        text += f". Note that {elsewhere}"
    return f"{text}."


def are_separate_runs(runs: Sequence[Path]) -> bool:
    """Returns True if ``runs`` are different runs, and False if they are one run's directories from its machines."""
    folders = {_named_run(run).resolve() for run in runs}
    if len(folders) < 2:
        return False
    if any(map(facts_of, folders)):  # All nodes of such a run share one directory.
        return True
    models = [_model_folders(folder) for folder in folders]
    ids = list(filter(None, (run_ids(nodes.values()) for nodes in models)))
    names = [name for nodes in models for name in nodes]
    return len(set(names)) < len(names) or any(ids[0].isdisjoint(other) for other in ids)


def node_count(checkpoints: Sequence[Checkpoint]) -> int:
    """Returns the number of nodes in the run of ``checkpoints``, including those that have failed or are elsewhere."""
    newest = max(checkpoints, key=_cluster_env_steps)
    run = newest.path.resolve().parent.parent.parent.parent  # RUN/nodes/NODE/checkpoints/NAME
    # A checkpoint that was copied out of its run only knows the nodes that have trained.
    ranks = {rank for rank, _, _ in newest.summary.run.counts if rank != INHERITED}
    return len(listed_hosts(run)) or read_facts(run).nodes or len(ranks) or len(checkpoints)


def manifest_of(*checkpoints: Checkpoint) -> Manifest:
    """Returns the manifest of the checkpoint with the most env_steps."""
    newest = max(checkpoints, key=_cluster_env_steps)
    return parse_manifest(newest.manifest, newest.path)


def mean_parameters(checkpoints: Sequence[Checkpoint]) -> Parameters:
    shapes = [{name: array.shape for name, array in saved.model.items()} for saved in checkpoints]
    for checkpoint, shape in zip(checkpoints, shapes, strict=True):
        if shape != shapes[0]:
            raise RunDirectoryError(
                f"{checkpoint.path}: its network differs from that of {checkpoints[0].path}. Evaluate one with --node."
            )
    means = {}
    for name in checkpoints[0].model:
        stacked = np.stack([checkpoint.model[name] for checkpoint in checkpoints])
        means[name] = stacked.mean(axis=0, dtype=np.float64).astype(np.float32)
    return means


def wrapper_states_of(checkpoints: Sequence[Checkpoint]) -> list[WrapperState]:
    return [state for checkpoint in checkpoints for state in checkpoint.wrapper_states]


def _named_run(path: Path) -> Path:
    return named_folder(path.parent if refers_to_best(path) else path)


def _check_format_around(folder: Path) -> None:
    """Raises RunDirectoryError if ``folder``, a run, a node or a checkpoint, has a format that can't be read.

    The checkpoints of the oldest formats have other files, so they would only look missing or damaged.
    """
    if not is_checkpoint(folder):
        resolved = folder.resolve()
        check_run_format(resolved.parents[1] if resolved.parent.name == "checkpoints" else folder)


def _select(runs: Sequence[Path], node: str | None, checkpoint: str | None) -> dict[str, Path]:
    """Returns the folder to load for each selected node: a checkpoint, or the node's directory."""
    folders: dict[str, Path] = {}
    for run in runs:
        for name, folder in _model_folders(run).items():
            # The paths are resolved, because runs/latest is a second name of a run.
            if folders.setdefault(name, folder).resolve() != folder.resolve():
                raise RunDirectoryError(
                    f"{' and '.join(map(str, runs))} have nodes with the same names, "
                    "so they are different runs. Name one of them."
                )
    chosen = {name: folder for name, folder in folders.items() if node is None or name == directory_name(node)}
    if not chosen:
        raise ConfigError(f"{runs[0]}: there is no node {node!r}. Its nodes are {', '.join(folders)}.")
    if checkpoint is None:
        return chosen
    if checkpoint == BEST:
        best = _best_model(runs[0], folders)
        owner = best.parents[1]
        if owner not in chosen.values():
            raise ConfigError(f"--node {node}: the best model is that of the node {owner.name}. Leave out --node.")
        return {owner.name: best}
    candidates = {name: folder / "checkpoints" / checkpoint for name, folder in chosen.items()}
    if named := {name: path for name, path in candidates.items() if is_checkpoint(path)}:
        return named
    paths = [path for folder in chosen.values() for path in checkpoint_paths(folder / "checkpoints")]
    paths += [path for folder in chosen.values() for path in archived_paths(folder / "checkpoints")]
    names = sorted({path.name for path in paths})
    if best_checkpoint(chosen.values()) is not None:
        names.insert(0, BEST)
    raise ConfigError(f"{runs[0]}: there is no checkpoint {checkpoint!r}. It has {', '.join(names) or 'none'}.")


def _model_folders(folder: Path) -> dict[str, Path]:
    """Maps the names of nodes to the folders of their models. ``folder`` is a run, a node or a checkpoint."""
    resolved = folder.resolve()
    is_in_node = resolved.parent.name == "checkpoints"
    if is_checkpoint(folder):
        return {resolved.parents[1].name if is_in_node else resolved.name: folder}
    if is_in_node:
        raise RunDirectoryError(
            f"{folder}: there is no such checkpoint. A node keeps only run.checkpoint_limit of them."
        )
    if resolved.parent.name == "nodes" and resolved.parent.is_dir():
        if not folder.is_dir():
            others = ", ".join(path.name for path in node_directories(resolved.parents[1]))
            raise ConfigError(f"{folder}: there is no such node. The run has {others}.")
        return {resolved.name: folder}
    return {directory.name: directory for directory in node_directories(folder)}


def _best_model(run: Path, nodes: Mapping[str, Path]) -> Path:
    """Returns the checkpoint of ``nodes`` with the best evaluation, and warns if other nodes have evaluated, too."""
    elsewhere = best_elsewhere(nodes.values())
    best = best_checkpoint(nodes.values())
    kept = [path for node in nodes.values() if is_checkpoint(path := node / "checkpoints" / BEST)]
    if best is None and kept:
        raise ConfigError(
            f"{run}: no model has an evaluation with the run's current environment, controller, --eval-arg and "
            f"--best-by. For the best model of earlier evaluations, name its folder: {kept[0]}"
        )
    if best is None and elsewhere:
        raise ConfigError(
            f"{run}: {elsewhere}. Use that directory, or leave out {BEST!r} to use the newest model of "
            f"{list_names(sorted(nodes))} instead."
        )
    if best is None:
        raise ConfigError(
            f"{run}: there is no checkpoint {BEST!r}, because no evaluation has ended during "
            "training, or none had the metric of --best-by. "
            "Train with --eval-every, or use the newest checkpoint, which is the default."
        )
    if elsewhere:
        _log.warning("%s: zpala uses the best model of %s, but %s", run, best.parts[-3], elsewhere)
    return best


def _load(folders: Sequence[Path]) -> tuple[list[Checkpoint], list[str]]:
    """Loads a checkpoint from each folder. Returns the readable ones, and the errors of the others."""
    checkpoints = []
    missing = []
    for folder in folders:
        try:
            checkpoints.append(load_checkpoint(folder))
        except RunDirectoryError as error:
            missing.append(str(error))
    if not checkpoints:
        raise RunDirectoryError(missing[0])
    return checkpoints, missing


def _leave_out(checkpoints: list[Checkpoint], reasons: Sequence[str]) -> tuple[list[Checkpoint], list[str]]:
    """Returns the checkpoints whose reason is "", and a message for each other one. It never leaves out all."""
    if all(reasons):
        return checkpoints, []
    pairs = list(zip(checkpoints, reasons, strict=True))
    messages = [f"{saved.path}: {reason}. --node {saved.node} evaluates it." for saved, reason in pairs if reason]
    return [saved for saved, reason in pairs if not reason], messages


def _describe_verdict(checkpoint: Checkpoint) -> str:
    """Returns why the other nodes did not trust the node of ``checkpoint``, or "" if they did."""
    process = read_process_facts(checkpoint.path.resolve().parent.parent)
    if process is not None and process.verdict in _UNTRUSTED:
        return printable(process.evidence) or "its node was unlike the others when it ended"
    return "its node was unlike the others when it saved" if checkpoint.summary.verdict in _UNTRUSTED else ""


def _describe_outliers(checkpoints: Sequence[Checkpoint]) -> list[str]:
    """Returns for each checkpoint how it is far from the majority, or "" if it isn't. Two have no majority."""
    shapes = [{name: array.shape for name, array in saved.model.items()} for saved in checkpoints]
    is_voting = manifest_of(*checkpoints).settings.get("gossip.voting", True)
    if len(checkpoints) < 3 or not is_voting or any(shape != shapes[0] for shape in shapes):
        return [""] * len(checkpoints)
    square_distances = np.zeros(len(checkpoints))  # from the element-wise median of the parameters
    square_norm = 0.0
    for name in shapes[0]:
        if not name.startswith(STATISTICS):
            stacked = np.stack([saved.model[name].ravel() for saved in checkpoints]).astype(np.float64)
            median = np.median(stacked, axis=0)
            square_distances += np.square(stacked - median).sum(axis=1)
            square_norm += float(np.square(median).sum())
    distances = np.sqrt(square_distances / (square_norm or 1.0))
    usual = np.sort(distances)[len(checkpoints) // 2]
    limit = DISTANCE_FACTOR * max(usual, FIRST_DISTANCE)
    text = "its distance from the other models is {:.3g}, where {:.3g} is usual. {}"
    return [text.format(distance, usual, VOTING_SWITCH) if distance > limit else "" for distance in distances]


def _select_current(checkpoints: list[Checkpoint]) -> tuple[list[Checkpoint], list[str]]:
    """Leaves out the checkpoints that are stale, or come from another run or a removed node, and says why."""
    finished = [saved for saved in checkpoints if saved.summary.finish_reason in FINISH_REASONS]
    finished_at = max(map(_cluster_env_steps, finished), default=-1)
    # A removed node may have the most env_steps, if the others have only just resumed.
    listed = [saved for saved in checkpoints if _is_listed(saved, saved)]
    newest = max(listed or checkpoints, key=_cluster_env_steps)
    interval_s = manifest_of(newest).settings.get("run.checkpoint_interval_s")
    if not isinstance(interval_s, float):
        interval_s = RunConfig().checkpoint_interval_s
    trained_s = max(saved.summary.report.time_s for saved in checkpoints)
    reasons = []
    for checkpoint in checkpoints:
        state = checkpoint.summary
        behind = newest.summary.cluster_env_steps - state.cluster_env_steps
        # A node saves only after an update, and its count of a peer's env_steps may lag by another update.
        update_s = state.report.time_s / state.updates if state.updates else 0.0
        recent_s = interval_s + LATE_S + 2 * update_s
        # Each machine may have its own hosts.txt, and that of a removed node still lists it.
        if checkpoint is not newest and not _is_listed(checkpoint, newest):
            reason = "the run's hosts.txt no longer has this node"
        elif state.run.nonce != newest.summary.run.nonce:
            reason = f"it belongs to another run than {newest.path}"
        elif state.finish_reason not in FINISH_REASONS and state.cluster_env_steps <= finished_at:
            reason = "saved before the run was finished"
        elif behind * trained_s > recent_s * newest.summary.cluster_env_steps:
            # At the cluster's mean speed, the checkpoint is more than ``recent_s`` seconds behind.
            reason = f"{behind:,} env_steps of the cluster older than the newest checkpoint"
        else:
            reason = ""
        reasons.append(reason)
    return _leave_out(checkpoints, reasons)


def _cluster_env_steps(checkpoint: Checkpoint) -> int:
    return checkpoint.summary.cluster_env_steps


def _is_listed(checkpoint: Checkpoint, other: Checkpoint) -> bool:
    """Returns whether the hosts.txt of ``other``'s run lists the node of ``checkpoint``, or lists no node at all."""
    other_node = other.path.resolve().parent.parent
    names = [directory_name(host.name) for host in listed_hosts(other_node.parent.parent)]
    return not names or checkpoint.path.resolve().parent.parent.name in names
