"""Saves and loads a replay buffer that the experience log doesn't back, and decides which checkpoints include it.

The learner blocks while the buffer is written. With ``keep_replay = "auto"``, writing may take only a small share of
the time. So a small buffer is in every checkpoint, and a large buffer only in some and in the final one.
"""

import logging
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import cast

from safetensors.torch import load_file
from torch import Tensor

from zpala.errors import RunDirectoryError
from zpala.experience.replay import LogReplayBuffer
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy
from zpala.runs.checkpoints import Tensors, checkpoint_with_replay, task_of, verified_replay

TIME_SHARE = 0.02  # largest share of the time that writing the buffer may take
QUICK_S = 1.0  # A checkpoint that takes less always contains the buffer.
DISK_SHARE = 0.5  # largest share of the free disk space that a buffer may take

_ALWAYS = "--set algorithm.keep_replay=true"

_log = logging.getLogger(__name__)


class ReplayCheckpointer:
    """Saves the replay buffer in checkpoints and loads it, according to the setting ``algorithm.keep_replay``.

    It does nothing if ``algorithm`` has no replay buffer, or samples its transitions from the experience log.
    """

    def __init__(self, algorithm: Algorithm, node: Path) -> None:
        has_own_buffer = isinstance(algorithm, OffPolicy) and not isinstance(algorithm.replay, LogReplayBuffer)
        self._algorithm = cast(OffPolicy, algorithm) if has_own_buffer else None
        self._setting = getattr(algorithm.settings, "keep_replay", False)
        self._node = node
        self._due_at = -math.inf
        self._warned_of_disk = False

    def to_save(self, now: float, *, final: bool) -> Tensors:
        """Returns the replay buffer's arrays, uncopied, or {} if the checkpoint at the time ``now`` leaves them out."""
        state = {} if self._algorithm is None else self._algorithm.replay_state()
        size = sum(tensor.nbytes for tensor in state.values())
        is_due = final or now >= self._due_at
        if state and self._setting == "auto" and not (is_due and self._fits_on_disk(size)):
            _log.info("this checkpoint leaves out the replay buffer of %.3g GB", size / 1e9)
            return {}
        return {name: tensor.numpy() for name, tensor in state.items()}

    def written(self, began: float, now: float) -> None:
        """Schedules the replay buffer's next save, so that writing it takes at most ``TIME_SHARE`` of the time.

        A checkpoint that took less than ``QUICK_S`` doesn't delay the next save.
        """
        duration = now - began
        self._due_at = now if duration < QUICK_S else now + duration / TIME_SHARE

    def load(self, checkpoint: Path, task: str) -> None:
        """Loads the newest saved replay buffer of a node that resumes from ``checkpoint``.

        ``task`` is the checksum of the environment's code and settings, which reveals a changed environment.
        """
        if self._algorithm is not None:
            self._algorithm.load_replay_state(self._read(checkpoint, task))

    def _read(self, checkpoint: Path, task: str) -> Mapping[str, Tensor]:
        """Returns the saved replay buffer, memory-mapped. If none is usable, it warns and returns an empty one."""
        source = checkpoint_with_replay(self._node / "checkpoints")
        if self._setting is False:
            return _start_empty("algorithm.keep_replay is false")
        if source is None:
            return _start_empty(f"no checkpoint contains one. With {_ALWAYS}, all checkpoints do")
        if self._setting == "auto" and task_of(source) != task:
            return _start_empty(
                "the environment has changed, so the saved rewards may be wrong. The next checkpoint, even that of "
                f"Ctrl-C, deletes the saved buffer. To use it, copy the run now, and resume the copy with {_ALWAYS}"
            )
        try:
            state = load_file(verified_replay(source))
        except RunDirectoryError as error:
            return _start_empty(str(error))
        if source.name != checkpoint.name:
            text = "%s doesn't contain the replay buffer: continuing with that of %s"
            _log.warning(text, checkpoint, source)
        return state

    def _fits_on_disk(self, size: int) -> bool:
        """Returns whether ``size`` bytes fit in half of the free disk space. Warns once if not."""
        try:
            free = shutil.disk_usage(self._node).free
        except OSError:  # Writing the checkpoint will report the error.
            return True
        fits = size <= DISK_SHARE * free
        if not fits and not self._warned_of_disk:
            self._warned_of_disk = True
            text = (
                "checkpoints don't contain a replay buffer of %.3g GB, because the disk has only "
                "%.3g GB free. To try anyway, use %s"
            )
            _log.warning(text, size / 1e9, free / 1e9, _ALWAYS)
        return fits


def _start_empty(reason: str) -> Mapping[str, Tensor]:
    _log.warning("starting with an empty replay buffer: %s", reason)
    return {}
