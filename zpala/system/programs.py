"""Tracks which simulator has started which programs, to kill the programs of a crashed one.

Several simulators can share a thread, and Linux lists the children of every thread. On other
systems no program is found, and the simulator's ``close`` must end its programs.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


class Programs:
    """Tracks the subprocesses that each environment instance starts, to kill them after its crash.

    Only the thread that calls the instances ("simulators") may use this object.

    Args:
        count: The number of instances.

    Attributes:
        any_started: Whether any instance has ever started a subprocess.
    """

    def __init__(self, count: int) -> None:
        self.any_started = False
        self._started: list[set[int]] = [set() for _ in range(count)]

    @contextmanager
    def started_by(self, simulator: int) -> Iterator[None]:
        """Assigns the subprocesses that start in the ``with`` block to one environment instance.

        ``simulator`` is the instance's index. Only subprocesses of the calling thread are seen.
        """
        before = _children_of_this_thread()
        try:
            yield
        finally:
            after = _children_of_this_thread()
            started = after - before
            self._started[simulator] = (self._started[simulator] & after) | started
            if started:
                self.any_started = True

    @contextmanager
    def killed_after(self, simulator: int) -> Iterator[None]:
        """Kills an environment instance's subprocesses and their descendants after the block.

        ``simulator`` is the instance's index. If it has more subprocesses than each of the other
        instances, one of them may serve all instances, such as a display server. Then none is
        killed.
        """
        programs = self._started[simulator] & _children_of_this_thread()
        other_counts = [
            len(started) for number, started in enumerate(self._started) if number != simulator
        ]
        is_shared = bool(other_counts) and len(programs) > max(other_counts)
        # List the descendants now, because the block may end a parent and orphan its children.
        to_kill = [] if is_shared else _with_descendants(programs)
        try:
            yield
        finally:
            for pid in to_kill:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)


def _children_of_this_thread() -> set[int]:
    """Returns the ids of the child processes that the calling thread has started (Linux only)."""
    return _read_pids(Path("/proc/thread-self/children"))


def _with_descendants(pids: Iterable[int]) -> list[int]:
    """Returns ``pids`` and the process ids of all their children, grandchildren and so on."""
    family = list(pids)
    for pid in family:  # the list grows during the loop
        with suppress(OSError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                family.extend(_read_pids(thread / "children"))
    return family


def _read_pids(file: Path) -> set[int]:
    """Returns the process ids in a ``children`` file of /proc, or an empty set if unreadable."""
    try:
        return {int(word) for word in file.read_bytes().split()}
    except OSError:
        return set()
