"""Finds the programs that each of several simulators in one thread has started, so that those of a crashed one can be killed.

Linux lists the children of every thread. Elsewhere no program is found, and the simulator's ``close`` must end it.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


class Programs:
    """The child processes of ``count`` simulators. Only the thread that calls the simulators may use it.

    Attributes:
        any_started: Whether any simulator has ever started a program.
    """

    def __init__(self, count: int) -> None:
        self.any_started = False
        self._started: list[set[int]] = [set() for _ in range(count)]

    @contextmanager
    def started_by(self, simulator: int) -> Iterator[None]:
        """Assigns the programs that this thread starts within the block to ``simulator``."""
        before = _children_of_this_thread()
        try:
            yield
        finally:
            now = _children_of_this_thread()
            self._started[simulator] = (self._started[simulator] & now) | (now - before)
            if now - before:
                self.any_started = True

    @contextmanager
    def killed_after(self, simulator: int) -> Iterator[None]:
        """Kills the programs of ``simulator``, and all that they have started, at the end of the block.

        If it has started more programs than any other simulator, one of them may serve all, such as a display. Then none is killed.
        """
        own = self._started[simulator] & _children_of_this_thread()
        others = [
            len(started) for number, started in enumerate(self._started) if number != simulator
        ]
        is_shared = bool(others) and len(own) > max(others)
        # before the block, which may end a parent and orphan its children
        doomed = [] if is_shared else _with_descendants(own)
        try:
            yield
        finally:
            for pid in doomed:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)


def _children_of_this_thread() -> set[int]:
    return _listed_in(Path("/proc/thread-self/children"))


def _with_descendants(pids: Iterable[int]) -> list[int]:
    family = list(pids)
    for pid in family:  # it grows
        with suppress(OSError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                family.extend(_listed_in(thread / "children"))
    return family


def _listed_in(file: Path) -> set[int]:
    try:
        return {int(word) for word in file.read_bytes().split()}
    except OSError:
        return set()
