"""The timeouts that several backends share."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zpala.config.sections import Config

CHECKPOINT_S = 60.0  # time that a node gets for its checkpoint, before it is killed
REPLAY_CHECKPOINT_S = 600.0  # the same, if the checkpoint includes a replay buffer
CLOSE_S = 5.0  # longest wait for a connection, process or thread that has been told to end


def checkpoint_limit_s(config: Config) -> float:
    return REPLAY_CHECKPOINT_S if getattr(config.algorithm, "keep_replay", False) else CHECKPOINT_S


def stop_limit_s(config: Config) -> float:
    """Returns the time that a node gets after a signal, to save a checkpoint and close its environments."""
    return checkpoint_limit_s(config) + config.environment.timeout_s
