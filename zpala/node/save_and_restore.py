"""Saves checkpoints and resumes from them. Used by the main thread.

The state is copied in memory and written by another thread, so that the learner doesn't wait. A
replay buffer is too large for a copy: while it is saved, the learner waits, however long that
takes.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from zpala.averaging.connection import Connection
from zpala.config.sections import Config
from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.arguments import History
from zpala.gossip.events import RunRecord
from zpala.gossip.messages import Decision, EndReason, Progress
from zpala.node.build import Parts
from zpala.node.metrics import Report
from zpala.rl.learning.hyperparameters import schedules, value_at
from zpala.rl.models.networks import Network
from zpala.runs.checkpoints import (
    Checkpoint,
    CheckpointFolder,
    Content,
    checkpoint_paths,
    cluster_env_steps_of,
    load_checkpoint,
)
from zpala.runs.directory import Resume, node_path
from zpala.runs.record import (
    Differences,
    Record,
    check_observation_parts,
    describe_differences,
    warn_of_changes,
)
from zpala.runs.trained_models import record_of
from zpala.simulators.wrapper_state import WrapperState
from zpala.system.user_code.files import file_label
from zpala.system.waiting import waiting_for

WRITE_LIMIT_S = 12.0  # timeout of the last checkpoint

_log = logging.getLogger(__name__)


class Saver:
    """Writes the checkpoints of one node.

    Args:
        capture: Returns a copy of the state. Its argument is the reason why training has ended, or
            None while training continues.
        interval_s: The time between two checkpoints.
        every_updates: The number of updates between two checkpoints. If it is set, it replaces
            ``interval_s``, and the learner waits until each checkpoint is written.
        last: The checkpoint that the node resumed from.
    """

    def __init__(
        self,
        folder: CheckpointFolder,
        capture: Callable[[EndReason | None], Content],
        *,
        interval_s: float,
        every_updates: int | None,
        last: Path | None = None,
    ) -> None:
        self._folder = folder
        self._capture = capture
        self._interval_s = interval_s
        self._every_updates = every_updates
        self._tried_at = time.monotonic()
        self.last = last  # The writer thread sets this to the newest checkpoint.
        self.failed = False  # whether the newest checkpoint is not written, or not yet
        self._writer: threading.Thread | None = None

    def due(self, updates: int) -> bool:
        """Returns whether a checkpoint is due. ``updates`` is the node's total, across resumes."""
        if self._every_updates is not None:
            return updates % self._every_updates == 0
        return time.monotonic() - self._tried_at >= self._interval_s and not self._busy()

    def save(self) -> None:
        """Writes a checkpoint in a background thread. A failure is only logged.

        It waits for that thread if the checkpoint has a replay buffer, or ``every_updates`` is set.
        """
        content = self._start(None)
        if content is not None and (self._every_updates is not None or content.replay):
            self._wait(None)

    def finish(self, reason: EndReason) -> Path | None:
        """Writes the last checkpoint, and returns the newest one that exists.

        It never raises: ``failed`` tells whether the last checkpoint is lost.
        """
        self._wait(WRITE_LIMIT_S)
        if not self._busy():
            content = self._start(reason)
            self._wait(None if content is not None and content.replay else WRITE_LIMIT_S)
        if self._busy():
            _log.error(
                "writing a checkpoint takes longer than %g s: %s",
                WRITE_LIMIT_S,
                self._describe_last(),
            )
        return self.last

    def _start(self, reason: EndReason | None) -> Content | None:
        """Copies the node's state, and starts a thread that writes it as a checkpoint.

        Returns the copy. If the state can't be read or is not finite, it logs an error and returns
        None. ``reason`` tells why training has ended, and is None during training.
        """
        self._tried_at = time.monotonic()
        self.failed = True
        try:
            content = self._capture(reason)
        except Exception as error:  # For example, a lost GPU can't be read any more.
            _log.error(
                "can't read the learner's state (%s: %s): %s",
                type(error).__name__,
                error,
                self._describe_last(),
            )
            return None
        if not all(np.isfinite(array).all() for array in content.model.values()):
            _log.error(
                "the parameters are not finite, so no checkpoint is written: %s",
                self._describe_last(),
            )
            return None
        final = reason is not None
        self._writer = threading.Thread(
            target=self._write, args=(content, final), name="checkpoint", daemon=True
        )
        self._writer.start()
        return content

    def _write(self, content: Content, final: bool) -> None:
        """Writes a checkpoint in the writer thread, and updates ``last`` and ``failed``.

        ``final`` marks the checkpoint at the end of training. A failure is only logged.
        """
        try:
            self.last = self._folder.write(content, final=final)
            self.failed = False
        except Exception as error:  # A checkpoint that can't be written never ends a run.
            with suppress(OSError):
                # The final checkpoint of an earlier process may have been moved.
                self.last = self._folder.newest()
            _log.warning("can't write a checkpoint (%s): %s", error, self._describe_last())

    def _describe_last(self) -> str:
        """Returns a phrase for error messages that names the last checkpoint, if there is one."""
        return f"the last checkpoint is {self.last}" if self.last else "there is no checkpoint yet"

    def _busy(self) -> bool:
        """Returns whether a checkpoint is being written."""
        return self._writer is not None and self._writer.is_alive()

    def _wait(self, limit_s: float | None) -> None:
        """Waits until the checkpoint is written, or for ``limit_s`` seconds if that is set."""
        if self._writer is not None:
            with waiting_for("the checkpoint to be written"):
                self._writer.join(limit_s)


def content_of(
    record: Record,
    parts: Parts,
    connection: Connection,
    report: Report,
    progress: Progress,
    reason: EndReason | None,
    wrapper_states: Sequence[WrapperState],
    callbacks: Mapping[str, Any],
    *,
    complete: bool = True,
) -> Content:
    """Copies the state of a node for a checkpoint.

    The copy has the parameters, the optimiser, the algorithm's local state, the node's counters,
    and the cluster's count of env_steps.

    Args:
        progress: The progress of this process. ``report`` has that of earlier processes.
        wrapper_states: The state of the environments' wrappers.
        callbacks: The states of the callbacks, as JSON.
        complete: Whether to include the parts that only resuming needs.
    """
    run = connection.record
    counts = []
    if run is not None:
        # The proxy's count for this process is from the last snapshot, so the exact one replaces
        # it.
        this_process = (run.rank, run.incarnation)
        counts = [list(count) for count in run.counts if count[:2] != this_process]
        counts.append([*this_process, progress.env_steps])
    state = {
        "finish_reason": reason or "running",
        "env_steps": report.env_steps(progress.env_steps),
        "cluster_env_steps": connection.view.other_env_steps + progress.env_steps,
        "updates": report.updates(progress.updates),
        "version": connection.version,
        "optimizer_steps": connection.optimizer_steps,
        "drained": connection.drained or "",
        "report": report.state(time.monotonic()),
        "run": {
            "nonce": "" if run is None else run.run_id.hex(),
            "counts": counts,
            "decision": connection.decision,
        },
        "callbacks": callbacks,
        "network": parts.network,
        "task": record.task,
        "best_by": record.settings["run.best_by"],
    }
    model = {name: _copied(view) for name, view in parts.flat.named_parameters().items()}
    if not complete:
        return Content(model, {}, state, wrapper_states=wrapper_states, record=record.to_toml())
    local = parts.algorithm.local_state()
    return Content(
        model=model,
        optimizer={
            slot: _copied(vector) for slot, vector in parts.algorithm.optimizer.state.items()
        },
        state=state,
        local={name: _copied(tensor) for name, tensor in local.items()},
        wrapper_states=wrapper_states,
        record=record.to_toml(),
        replay={name: tensor.numpy() for name, tensor in parts.algorithm.replay_state().items()},
    )


def _copied(tensor: Tensor) -> Any:
    """Returns a copy of ``tensor`` as a NumPy array."""
    return tensor.detach().cpu().clone().numpy()


def find_checkpoint(run: Path, node: str, resume: Resume) -> Checkpoint | None:
    """Loads the checkpoint from which ``node`` resumes. Returns None if it doesn't resume.

    Raises:
        RunDirectoryError: There is no checkpoint although ``resume`` is ``MUST``, or none can be
            read.
    """
    path = node_path(run, node)
    if resume is Resume.NEVER:
        return None
    if resume is Resume.AUTO and not checkpoint_paths(path / "checkpoints"):
        return None
    return load_checkpoint(path, complete=True)


def check_resumable(checkpoint: Checkpoint, record: Record, network: Network) -> None:
    """Raises ConfigError if a run with ``record`` and ``network`` can't resume ``checkpoint``.

    Algorithm, optimiser, network and kind of observation must be the same.
    """
    trained = record_of(checkpoint)
    check_observation_parts(trained, record, str(checkpoint.path))
    for name in ("algorithm.name", "algorithm.optimizer"):
        before = file_label(trained.settings[name])
        now = file_label(record.settings[name])
        if before != now:
            raise ConfigError(
                f"{checkpoint.path}: {name} can't change when resuming: it was {before!r} and is "
                f"now {now!r}."
            )
    shapes = {name: tuple(parameter.shape) for name, parameter in network.named_parameters()}
    if shapes != {name: array.shape for name, array in checkpoint.model.items()}:
        changes = _describe_changes(trained.differences(record))
        raise ConfigError(
            f"{checkpoint.path}: the checkpoint doesn't match the network's parameters. {changes}"
        )


def furthest_checkpoint(run: Path, own: Checkpoint | None) -> Checkpoint | None:
    """Returns the intact checkpoint of ``run`` with the most env_steps, if it is beyond ``own``."""
    reached = -1 if own is None else own.state["cluster_env_steps"]
    paths = [path for node in run.glob("nodes/*/checkpoints") for path in checkpoint_paths(node)]
    env_steps = {path: cluster_env_steps_of(path) for path in paths}
    for path in sorted(paths, key=env_steps.__getitem__, reverse=True):
        if env_steps[path] > reached:
            with suppress(RunDirectoryError):  # Its node may be writing or removing it.
                return load_checkpoint(path, complete=True)
    return None


def restore(
    checkpoint: Checkpoint, config: Config, record: Record, parts: Parts, report: Report | None
) -> History:
    """Loads the parameters, optimiser and counters of ``checkpoint`` into ``parts`` and ``report``.

    Without a ``report``, the checkpoint is another node's, whose counters and random generators are
    not taken. It logs the settings that have changed, and doesn't load the replay buffer.

    Returns:
        The state that the connection to the peers starts from: the step counts of model and
        optimiser, and the run's identity.

    Raises:
        ConfigError: The checkpoint belongs to another network or algorithm.
    """
    check_resumable(checkpoint, record, parts.algorithm.network)
    trained = record_of(checkpoint)
    warn_of_changes(trained, record, str(checkpoint.path))
    changed = trained.differences(record)
    state = checkpoint.state
    try:
        parts.flat.load({name: torch.from_numpy(array) for name, array in checkpoint.model.items()})
        for slot, vector in parts.algorithm.optimizer.state.items():
            vector.copy_(torch.from_numpy(checkpoint.optimizer[slot]))
        parts.algorithm.optimizer.steps = int(state["optimizer_steps"])
        if report is None:
            parts.algorithm.adopted()
        else:
            parts.algorithm.load_local_state(
                {name: torch.from_numpy(array) for name, array in checkpoint.local.items()}
            )
            report.load_state(state["report"], int(state["env_steps"]), int(state["updates"]))
            if trained.task != record.task:
                report.forget_episodes()
        run = state["run"]
        counts = tuple((rank, incarnation, steps) for rank, incarnation, steps in run["counts"])
        # Only callbacks set these arguments of the environments. Without this condition, a run that
        # needs no trust could pass some.
        decision = Decision(*run.get("decision", ())) if config.run.callbacks else Decision()
        resumed = RunRecord(
            run_id=bytes.fromhex(run["nonce"]),
            rank=0,
            incarnation=0,
            counts=counts,
            decision=decision,
        )
        history = History(int(state["version"]), parts.algorithm.optimizer.steps, resumed)
    except (ValueError, KeyError, TypeError, RuntimeError) as error:
        raise ConfigError(
            f"{checkpoint.path}: the checkpoint doesn't match the settings ({error}). "
            f"{_describe_changes(changed)}"
        ) from error
    counted = f"{state['env_steps']:,} env_steps, {state['updates']} updates"
    if report is None:
        counted = f"{state['cluster_env_steps']:,} env_steps of all nodes"
    _log.info("resuming from %s: %s", checkpoint.path, counted)
    if changed:
        _log.info("%s", _describe_changes(changed))
    if "run.total_env_steps" in changed:
        budget_before, _ = changed["run.total_env_steps"]
        warn_of_jumps(config, int(str(budget_before)), int(state["cluster_env_steps"]))
    return history


def warn_of_jumps(config: Config, budget_before: int, cluster_env_steps: int) -> None:
    """Warns if a resumed run's schedules jump because ``run.total_env_steps`` has changed.

    ``budget_before`` is the old value of that setting. The steps of all nodes so far,
    ``cluster_env_steps``, are now another fraction of it. The old fraction is not kept, because a
    finished run would then train on with its last learning rate, which is often 0.
    """
    budget = config.run.total_env_steps
    before = min(cluster_env_steps / budget_before, 1.0)
    now = min(cluster_env_steps / budget, 1.0)
    jumps = []
    for name, schedule in schedules(config.algorithm).items():
        old, new = value_at(schedule, before), value_at(schedule, now)
        if old != new:
            jumps.append(f"algorithm.{name} jumps from {old:.3g} to {new:.3g}")
    if config.run.callbacks and before != now:
        jumps.append("callbacks see the new progress")
    if jumps:
        _log.warning(
            "the budget is now %s env_steps instead of %s, so the progress of the run changes "
            "from %.0f %% to %.0f %%: %s. To keep a value, set it to that number: --set "
            "algorithm.NAME=VALUE",
            f"{budget:,}",
            f"{budget_before:,}",
            100 * before,
            100 * now,
            "; ".join(jumps),
        )


def _describe_changes(changed: Differences) -> str:
    """Returns a sentence that lists the changed settings."""
    if not changed:
        return "No setting has changed since the checkpoint."
    return f"Changed since the checkpoint: {describe_differences(changed)}."
