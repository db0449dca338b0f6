"""The callback with which ``scaling.py`` overrides the behaviour of its nodes."""

import os
from contextlib import suppress
from pathlib import Path
from unittest import mock

import psutil

import zpala


class Overrides(zpala.Callback):
    """Sets a node's exchanges per update, writes checkpoints by env_steps, and ends the run early.

    Args:
        end: The fraction of the budget at which the run ends. A smaller budget would shorten the schedule, too.
        checkpoints: Number of evenly spaced checkpoints until then.
        exchanges: The exchanges per update.
        core_claims: A folder in which each node claims a core for itself, or "" if the nodes share the cores.
    """

    def __init__(self, end: float, checkpoints: int, exchanges: float, core_claims: str) -> None:
        self._end = end
        self._checkpoints = checkpoints
        self._core_claims = core_claims
        self._written = 0
        mock.patch("zpala.node.state.saver.CheckpointSaver.due", self._take_due_checkpoint).start()
        mock.patch("zpala.node.node.batch_grows", return_value=True).start()
        # A mock with a return value would record every call.
        mock.patch("zpala.gossip.partners.exchanges_per_update", lambda nodes: exchanges).start()  # noqa: PT008

    def on_run_start(self) -> None:
        if self._core_claims:
            core = self._claim_core()
            for thread in psutil.Process().threads():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(thread.id, {core})

    def on_update(self) -> None:
        if self.progress >= self._end and self._written >= self._checkpoints:
            self.stop()

    def _due_checkpoints(self) -> int:
        return min(int(self.progress / self._end * self._checkpoints), self._checkpoints)

    def _take_due_checkpoint(self) -> bool:
        written = self._written
        self._written = max(written, self._due_checkpoints())
        return self._written > written

    def _claim_core(self) -> int:
        for core in sorted(os.sched_getaffinity(0)):
            with suppress(FileExistsError):
                Path(self._core_claims, f"core{core}").touch(exist_ok=False)
                return core
        raise RuntimeError("there are fewer cores than nodes")
