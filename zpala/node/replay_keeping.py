"""Decides which checkpoints get the replay buffer, and loads it when a node resumes.

The learner waits while the buffer is written. With ``keep_replay = "auto"``, that may take only a
small share of the time since the last write. So a small buffer is in every checkpoint, and a large
one in some. Only the main thread uses this module.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor

from zpala.config.sections import Config
from zpala.errors import RunDirectoryError
from zpala.rl.learning.off_policy import ReplaySettings
from zpala.rl.learning.replay_buffer import bytes_needed
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.checkpoints import checkpoint_with_replay, task_of, verified_replay

BYTES_PER_S = 100e6  # assumed speed of the disk
SHORT_S = 1.0  # A buffer that is written within this time is in every checkpoint.
TIME_SHARE = 0.02  # longest time for writing, as a share of the time for collecting
DISK_SHARE = 0.5  # largest share of the free disk space that a buffer may take

_ALWAYS = "--set algorithm.keep_replay=true"

_log = logging.getLogger(__name__)


class ReplayKeeping:
    """Decides which of a node's checkpoints get the replay buffer, and loads it for resuming.

    It follows ``algorithm.keep_replay``. Algorithms without that setting decide for themselves.

    Args:
        node: The node's directory.
        now: The current time, in monotonic seconds.
    """

    def __init__(self, config: Config, node: Path, now: float) -> None:
        self._config = config
        self._node = node
        self._setting = (
            config.algorithm.keep_replay if isinstance(config.algorithm, ReplaySettings) else None
        )
        self._written_at = now
        self._warned_of_disk = False

    def announce(self, spec: EnvironmentSpec) -> None:
        """Tells the user in the log if some or all checkpoints will lack the replay buffer.

        The environment's ``spec`` serves to estimate the buffer's final size.
        """
        settings = self._config.algorithm
        run = self._config.run
        if not isinstance(settings, ReplaySettings) or self._setting is True:
            return
        if self._setting is False:
            _log.info(
                "checkpoints don't contain the replay buffer, because algorithm.keep_replay is "
                "false"
            )
            return
        columns = spec.columns(self._config.environment.num_envs)
        size = bytes_needed(spec, min(settings.capacity, run.total_env_steps), columns)
        if self._fits_on_disk(size) and (pause_s := self._pause_s(size)):
            _log.log(
                logging.WARNING if pause_s > run.checkpoint_interval_s else logging.INFO,
                "the replay buffer grows to %.1f GB. To save time, a checkpoint then contains it "
                "only every %.0f minutes. With %s, all checkpoints do",
                size / 1e9,
                pause_s / 60,
                _ALWAYS,
            )

    def admit(self, size: int, now: float) -> bool:
        """Returns whether the current checkpoint should include a replay buffer of ``size`` bytes.

        With ``keep_replay = "auto"``, the buffer must fit on the disk, and a large one is written
        only at long intervals. A true result records ``now`` as the time of the last write.
        """
        if self._setting != "auto":
            return True
        if now - self._written_at < self._pause_s(size) or not self._fits_on_disk(size):
            return False
        self._written_at = now
        return True

    def load(self, checkpoint: Path, task: str) -> Mapping[str, Tensor]:
        """Returns the tensors of the node's newest saved replay buffer, mapped into memory.

        The result is empty if there is no usable buffer. It warns of that, and of a buffer that
        comes from another checkpoint.

        Args:
            checkpoint: The checkpoint that the node resumes from.
            task: The checksum of the current environment. With ``keep_replay = "auto"``, a buffer
                from another environment isn't used.
        """
        source = checkpoint_with_replay(self._node / "checkpoints")
        if source is None and self._setting is None:
            return {}
        if self._setting is False:
            return _empty("algorithm.keep_replay is false")
        if source is None:
            return _empty(f"no checkpoint contains one. With {_ALWAYS}, all checkpoints do")
        if self._setting == "auto" and task_of(source) != task:
            return _empty(
                "the environment has changed, so the saved rewards may be wrong. To use them, "
                f"resume with {_ALWAYS}"
            )
        try:
            state = load_file(verified_replay(source))
        except RunDirectoryError as error:
            return _empty(str(error))
        if source.name != checkpoint.name:
            _log.warning(
                "%s doesn't contain the replay buffer: continuing with that of %s",
                checkpoint,
                source,
            )
        return state

    def _pause_s(self, size: int) -> float:
        """Returns the seconds that must pass between two writes of a buffer of ``size`` bytes.

        It is 0 in a deterministic run, which needs the buffer in every checkpoint.
        """
        write_s = size / BYTES_PER_S
        if write_s <= SHORT_S or self._config.run.deterministic:
            return 0.0
        return write_s / TIME_SHARE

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


def _empty(reason: str) -> Mapping[str, Tensor]:
    """Warns that the replay buffer starts empty for ``reason``, and returns an empty dict."""
    _log.warning("starting with an empty replay buffer: %s", reason)
    return {}
