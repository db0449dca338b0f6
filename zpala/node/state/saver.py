"""Writes the training state into checkpoints. Used by the main thread.

The state is copied in memory and written by another thread, so that the learner doesn't block. A replay buffer is too
large to copy, so the learner blocks, without a timeout, while one is saved.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from zpala.config.sections import RunConfig
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.messages import EndReason
from zpala.gossip.plausibility import VOTING_SWITCH
from zpala.node.state.env_wrapper_states import WRAPPERS
from zpala.node.state.replay_checkpoints import ReplayCheckpointer
from zpala.node.state.training_state import LoadScope, TrainingState
from zpala.runs.checkpoints import (
    CheckpointContent,
    CheckpointFolder,
)
from zpala.runs.manifest import Manifest
from zpala.system.wait_notices import waiting_for

WRITE_LIMIT_S = 12.0  # timeout of the last checkpoint

_log = logging.getLogger(__name__)


class CheckpointSaver:
    """Writes the checkpoints of one node. A failure is logged, and never ends the run.

    ``capture`` returns a copy of the state. Its argument is the reason why training has ended, or
    None while it continues. ``last`` is the checkpoint that the node has resumed from.
    """

    def __init__(
        self,
        run: RunConfig,
        folder: CheckpointFolder,
        capture: Callable[[EndReason | None], CheckpointContent],
        replay: ReplayCheckpointer,
        last: Path | None,
    ) -> None:
        self.last = last  # The writer thread sets this to the newest checkpoint.
        self.failed = False  # whether the newest checkpoint has failed or is still being written
        self._run = run
        self._folder = folder
        self._capture = capture
        self._replay = replay
        self._tried_at = time.monotonic()
        self._writer: threading.Thread | None = None

    def due(self) -> bool:
        waited_s = time.monotonic() - self._tried_at
        return waited_s >= self._run.checkpoint_interval_s and not self._busy()

    def save(self) -> None:
        """Writes a checkpoint in a background thread. It blocks only if the checkpoint includes the replay buffer."""
        if self._start(None):
            self._wait(None)

    def finish(self, reason: EndReason, *, is_suspected: bool = False) -> None:
        """Writes the final checkpoint. Afterwards, ``failed`` tells whether writing it has failed.

        If the model ``is_suspected`` of a fault, it gets a name that no resume or command chooses by itself.
        """
        self._wait(WRITE_LIMIT_S)
        if not self._busy():
            has_replay = self._start(reason, is_suspected=is_suspected)
            self._wait(None if has_replay else WRITE_LIMIT_S)
        if self._busy():
            self._log_failure(f"writing a checkpoint takes longer than {WRITE_LIMIT_S:g} s")

    def _start(self, reason: EndReason | None, *, is_suspected: bool = False) -> bool:
        """Copies the state and starts the writer thread. Returns whether the checkpoint includes a replay buffer."""
        self._tried_at = time.monotonic()
        self.failed = True
        try:
            content = self._capture(reason)
        except Exception as error:  # For example, a lost GPU can't be read any more.
            self._log_failure(f"can't read the learner's state ({type(error).__name__}: {error})")
            return False
        if not all(np.isfinite(array).all() for array in content.model.values()):
            self._log_failure("the parameters are not finite, so no checkpoint is written")
            return False
        final = reason is not None
        if not is_suspected:
            content = replace(content, replay=self._replay.to_save(self._tried_at, final=final))
        write = partial(self._write, content, final=final, is_suspected=is_suspected)
        self._writer = threading.Thread(target=write, name="checkpoint", daemon=True)
        self._writer.start()
        return bool(content.replay)

    def _write(self, content: CheckpointContent, *, final: bool, is_suspected: bool) -> None:
        try:
            if is_suspected:
                _log.warning(
                    "this node's model may be broken, so it is saved in %s instead of the final checkpoint. Commands "
                    "use it only if you give them that folder. %s",
                    self._folder.write_suspected(content),
                    VOTING_SWITCH,
                )
            else:
                self.last = self._folder.write(content, final=final)
            self.failed = False
        except Exception as error:
            with suppress(OSError):
                # The final checkpoint of an earlier process may have been moved.
                self.last = self._folder.newest()
            self._log_failure(f"can't write a checkpoint ({error})", logging.WARNING)
        if content.replay:
            self._replay.written(self._tried_at, time.monotonic())

    def _log_failure(self, text: str, level: int = logging.ERROR) -> None:
        last = f"the last checkpoint is {self.last}" if self.last else "there is no checkpoint yet"
        _log.log(level, "%s: %s", text, last)

    def _busy(self) -> bool:
        return self._writer is not None and self._writer.is_alive()

    def _wait(self, limit_s: float | None) -> None:
        if self._writer is not None:
            with waiting_for("the checkpoint to be written"):
                self._writer.join(limit_s)


def content_of(
    state: TrainingState, progress: ProgressCounters, manifest: Manifest, *, complete: bool, **facts: object
) -> CheckpointContent:
    """Copies the training state for a checkpoint. ``complete`` adds the optimiser's and the algorithm's own state.

    The checkpoint's state.json also gets the fields ``facts``, and a summary for the commands that read a run.
    """
    source = state.current(LoadScope.NODE)
    entries = dict(source.entries)
    wrapper_states = entries.pop(WRAPPERS)
    summary = {
        "env_steps": progress.node_env_steps,
        "cluster_env_steps": progress.cluster_env_steps,
        "updates": progress.node_updates,
        "budget": progress.budget.env_steps or 0,
        "budget_s": round(progress.budget.time_s or 0),
        "network": state.algorithm.network.describe(),
        "task": manifest.task,
        "evaluation_task": manifest.evaluation_task,
        "best_by": manifest.settings["run.best_by"],
    }
    return CheckpointContent(
        model=_copied(source.parameters),
        optimizer=_copied(source.optimizer if complete else {}),
        local=_copied(source.attributes if complete else {}),
        # This raises TypeError if an entry's name collides with another key.
        state=dict(**facts, **summary, **entries),
        wrapper_states=wrapper_states,
        manifest=manifest.to_toml(),
    )


def _copied(tensors: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    return {name: tensor.detach().cpu().clone().numpy() for name, tensor in tensors.items()}
