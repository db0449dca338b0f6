"""Tracks the subprocesses of each environment instance, so that they can be killed after the instance crashes.

Linux lists child processes per thread, but several instances can share a thread. So the list is compared before
and after an instance's call.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil


class EnvSubprocessTracker:
    """Tracks the subprocesses of ``count`` environment instances. Only the thread that steps them may use it."""

    def __init__(self, count: int) -> None:
        self.any_started = False
        self._started: list[set[int]] = [set() for _ in range(count)]

    @contextmanager
    def started_by(self, simulator: int) -> Iterator[None]:
        """Assigns the subprocesses that this thread starts in the block to environment instance ``simulator``."""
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
        """Kills the subprocesses of environment instance ``simulator``, and their descendants, after the block.

        If this instance has more subprocesses than every other instance, none is killed. One of them may be shared
        by all instances, such as a display server.
        """
        programs = self._started[simulator] & _children_of_this_thread()
        other_counts = [len(started) for number, started in enumerate(self._started) if number != simulator]
        if other_counts and len(programs) > max(other_counts):
            programs = set()
        # List the descendants now, because the block may end a parent and orphan its children.
        to_kill = []
        for pid in programs:
            with suppress(psutil.Error):
                program = psutil.Process(pid)
                to_kill += [program, *program.children(recursive=True)]
        try:
            yield
        finally:
            for program in to_kill:
                with suppress(psutil.Error):
                    program.kill()


def _children_of_this_thread() -> set[int]:
    try:
        return set(map(int, Path("/proc/thread-self/children").read_bytes().split()))
    except OSError:  # A kernel without CONFIG_PROC_CHILDREN lacks the file.
        return set()
