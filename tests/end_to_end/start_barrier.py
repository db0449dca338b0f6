"""Callbacks that keep a fast node from spending a small budget before its peers have begun.

Each waits until ``nodes`` processes have left a file in ``folder``, so empty that folder before the next attempt.
"""

import os
from pathlib import Path

import zpala
from tests.waiting import wait_until


class _Barrier(zpala.Callback):
    def __init__(self, folder: str, nodes: int) -> None:
        self._folder = Path(folder)
        self._nodes = nodes

    def _wait(self) -> None:
        self._folder.mkdir(exist_ok=True)
        (self._folder / str(os.getpid())).touch()
        wait_until(lambda: len(list(self._folder.iterdir())) >= self._nodes)


class AllStart(_Barrier):
    """Lets no node train before all nodes have the model."""

    def on_run_start(self) -> None:
        self._wait()


class AllUpdate(_Barrier):
    """Lets no node make its second update before all have made one. Nodes that share a batch would block each other."""

    def on_update(self) -> None:
        self._wait()
