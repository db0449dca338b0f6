"""Finds the checkpoint from which a node continues, checks it, and loads it into the training state."""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from zpala.config.budgets import budget_of, describe_budget, describe_spent_budget
from zpala.config.sections import Config
from zpala.environments.adapters.atari_buttons import changed_buttons, describe_buttons
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.budget import Budget
from zpala.gossip.messages import NO_TIME, RunTime
from zpala.node.state.env_wrapper_states import WRAPPERS
from zpala.node.state.training_state import LoadScope, SavedState, TrainingState
from zpala.rl.learning.hyperparameters import schedules, value_at
from zpala.rl.models.networks import Network
from zpala.runs.checkpoints import (
    Checkpoint,
    checkpoint_paths,
    cluster_env_steps_of,
    load_checkpoint,
)
from zpala.runs.directory import ResumeMode, node_path
from zpala.runs.manifest import Differences, Manifest, check_observation_parts, describe_differences, warn_of_changes
from zpala.runs.trained_models import manifest_of
from zpala.system.user_code.file_importer import file_label

_log = logging.getLogger(__name__)


def _as_tensors(arrays: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {name: torch.from_numpy(array) for name, array in arrays.items()}


def all_checkpoints(run: Path) -> list[Path]:
    return [path for folder in run.glob("nodes/*/checkpoints") for path in checkpoint_paths(folder)]


def find_checkpoint(run: Path, node: str, resume: ResumeMode) -> Checkpoint | None:
    """Loads the checkpoint from which ``node`` resumes. Returns None if it doesn't resume."""
    path = node_path(run, node)
    if resume is ResumeMode.NEVER or not checkpoint_paths(path / "checkpoints"):
        return None
    return load_checkpoint(path, complete=True)


def action_head(names: Iterable[str]) -> list[str]:
    """Returns those of a network's parameter ``names`` that have one row for each discrete action."""
    return [name for name in names if name.rpartition(".")[0] in ("policy", "advantage")]


def check_resumable(checkpoint: Checkpoint, manifest: Manifest, network: Network) -> None:
    """Raises ConfigError unless this run's algorithm, optimiser, network and observations match the checkpoint's."""
    trained = manifest_of(checkpoint)
    check_observation_parts(trained, manifest, str(checkpoint.path))
    for name in ("algorithm.name", "algorithm.optimizer"):
        before = file_label(trained.settings[name])
        now = file_label(manifest.settings[name])
        if before != now and not trained.other_python(name):  # The user must name that class anew.
            raise ConfigError(
                f"{checkpoint.path}: {name} can't change when resuming: it was {before!r} and is now {now!r}."
            )
    if bool(trained.controller) != bool(manifest.controller):
        raise ConfigError(
            f"{checkpoint.path}: a policy can't begin or cease to correct a controller when it resumes. Keep "
            "--controller and --compare-only as they were, or start a new run, in which sac can use --steps-from."
        )
    shapes = {name: tuple(parameter.shape) for name, parameter in network.named_parameters()}
    if shapes != {name: array.shape for name, array in checkpoint.model.items()}:
        changes = _describe_changes(trained.differences(manifest))
        raise ConfigError(f"{checkpoint.path}: the checkpoint doesn't match the network's parameters. {changes}")
    games = trained.settings["environment.id"], manifest.settings["environment.id"]
    if (head := action_head(shapes)) and (buttons := changed_buttons(*games, shapes[head[0]][0])):
        raise ConfigError(
            f"{checkpoint.path}: the actions of {games[1]} press other buttons than those of {games[0]}: "
            f"{describe_buttons(buttons)}. Start a new run with --init-from, which rearranges the weights, "
            "and leave out run.init_state."
        )


def furthest_checkpoint(run: Path, own: Checkpoint | None) -> Checkpoint | None:
    """Returns the intact checkpoint of ``run`` with the most env_steps, if it has more than ``own``."""
    reached = -1 if own is None else own.state["cluster_env_steps"]
    env_steps = {path: cluster_env_steps_of(path) for path in all_checkpoints(run)}
    for path in sorted(env_steps, key=env_steps.__getitem__, reverse=True):
        if env_steps[path] > reached:
            with suppress(RunDirectoryError):  # The checkpoint's node may be writing or removing it.
                return load_checkpoint(path, complete=True)
    return None


def restore(checkpoint: Checkpoint, scope: LoadScope, state: TrainingState, config: Config, manifest: Manifest) -> None:
    """Loads ``checkpoint`` into ``state``, and logs the settings that have changed.

    ``scope`` is ``NODE`` for this node's checkpoint, and ``RUN_FILES`` for that of another node or run.

    It raises ConfigError if the checkpoint belongs to another network or algorithm.
    """
    check_resumable(checkpoint, manifest, state.algorithm.network)
    trained = manifest_of(checkpoint)
    warn_of_changes(trained, manifest, str(checkpoint.path))
    changed = trained.differences(manifest)
    source = SavedState(
        scope,
        parameters=_as_tensors(checkpoint.model),
        optimizer=_as_tensors(checkpoint.optimizer),
        attributes=_as_tensors(checkpoint.local),
        entries={**checkpoint.state, WRAPPERS: checkpoint.wrapper_states},
    )
    try:
        if missing := state.algorithm.optimizer.state.keys() - source.optimizer.keys():
            raise ValueError(f"it lacks the optimiser's {', '.join(sorted(missing))}")
        state.load(source)
    except ValueError as error:
        raise ConfigError(
            f"{checkpoint.path}: the checkpoint doesn't match the settings ({error}). {_describe_changes(changed)}"
        ) from error
    summary = checkpoint.summary
    counted = f"{summary.cluster_env_steps:,} env_steps of all nodes"
    if scope is LoadScope.NODE:
        counted = f"{summary.env_steps:,} env_steps, {summary.updates} updates"
    _log.info("resuming from %s: %s", checkpoint.path, counted)
    if changed:
        _log.info("%s", _describe_changes(changed))
    if scope is LoadScope.NODE and config.run.init_state and "run.init_from" in changed:
        _log.warning("run.init_from has no effect on a run that resumes. To go back to it, give another --run-dir")
    if (budget_before := budget_of(trained.settings)) != config.run.budget:
        warn_of_jumps(config, budget_before, summary.cluster_env_steps, summary.time)


def warn_of_jumps(config: Config, budget_before: Budget, cluster_env_steps: int, time: RunTime = NO_TIME) -> None:
    """Warns if a resumed run's schedules jump because its budget has changed, or if the new budget is already spent.

    The env_steps of all nodes and the ``time`` so far are now a different fraction of the budget. The old fraction is
    not kept, because a finished run would then continue with its last learning rate, which is often 0.
    """
    budget = config.run.budget
    if spent := describe_spent_budget(budget, cluster_env_steps, time):
        _log.warning("the run ends at once, because it %s", spent)
        return
    before = budget_before.fraction(cluster_env_steps, time)
    now = budget.fraction(cluster_env_steps, time)
    jumps = []
    for name, schedule in schedules(config.algorithm).items():
        old, new = value_at(schedule, before), value_at(schedule, now)
        if old != new:
            jumps.append(f"algorithm.{name} jumps from {old:.3g} to {new:.3g}")
    if config.run.callbacks and before != now:
        jumps.append("callbacks see the new progress")
    if jumps:
        _log.warning(
            "the budget is now %s instead of %s, so the progress of the run changes "
            "from %.0f %% to %.0f %%: %s. To keep a value, set it to that number: --set "
            "algorithm.NAME=VALUE",
            describe_budget(budget),
            describe_budget(budget_before),
            100 * before,
            100 * now,
            "; ".join(jumps),
        )


def _describe_changes(changed: Differences) -> str:
    if not changed:
        return "No setting has changed since the checkpoint."
    return f"Changed since the checkpoint: {describe_differences(changed)}."
