"""Ends an evaluation whose simulator hangs in the evaluation's own process.

Simulators in worker processes don't need this, because workers have their own timeouts.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

from zpala.errors import EnvironmentFailed, Interrupted
from zpala.rl.environments.workers import PATIENCE
from zpala.system.threads import call_in_thread

T = TypeVar("T")


def call_unless_it_hangs(function: Callable[[Callable[[], None]], T], timeout_s: float) -> T:
    """Calls ``function(alive)`` in a new thread, and stops waiting for it if it hangs.

    ``function`` must call ``alive()`` regularly to show that it makes progress. Its result is
    returned, and its exception is raised here.

    Raises:
        EnvironmentFailed: ``alive`` was not called for ``timeout_s`` seconds, plus ``PATIENCE``
            times the longest pause so far.
    """
    abandoned = threading.Event()
    called_at = checked_at = time.monotonic()
    longest_pause_s = 0.0

    def alive() -> None:
        """Records that ``function`` makes progress. Raises Interrupted if it was abandoned."""
        nonlocal called_at, longest_pause_s
        # After Ctrl-C, the thread must close its environments and stop playing.
        if abandoned.is_set():
            raise Interrupted
        now = time.monotonic()
        longest_pause_s = max(longest_pause_s, now - called_at)
        called_at = now

    def progress() -> bool:
        """Returns whether ``alive`` was called recently enough to keep waiting for ``function``."""
        nonlocal checked_at
        previous_check = checked_at
        checked_at = time.monotonic()
        return previous_check < called_at + PATIENCE * longest_pause_s

    try:
        return call_in_thread(lambda: function(alive), timeout_s, progress)
    except TimeoutError as error:
        raise EnvironmentFailed(
            f"{error}. With environment.workers, a simulator that hangs is replaced."
        ) from None
    finally:
        abandoned.set()
