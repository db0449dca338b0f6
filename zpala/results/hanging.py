"""Ends an evaluation whose simulator hangs in the evaluation's own process. Workers have their own timeouts."""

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
    """Calls ``function(alive)`` in a new thread, as a run calls its environments. Returns its result or raises its exception.

    Raises:
        EnvironmentFailed: ``alive`` was not called for ``timeout_s`` seconds beyond a multiple of the longest pause so far.
    """
    abandoned = threading.Event()
    called_at = seen_at = time.monotonic()
    longest_s = 0.0

    def alive() -> None:
        nonlocal called_at, longest_s
        # after Ctrl-C, the thread must close its environments and not play on
        if abandoned.is_set():
            raise Interrupted
        now = time.monotonic()
        longest_s = max(longest_s, now - called_at)
        called_at = now

    def progress() -> bool:
        nonlocal seen_at
        before, seen_at = seen_at, time.monotonic()
        return before < called_at + PATIENCE * longest_s

    try:
        return call_in_thread(lambda: function(alive), timeout_s, progress)
    except TimeoutError as error:
        raise EnvironmentFailed(
            f"{error}. With environment.workers, a simulator that hangs is replaced."
        ) from None
    finally:
        abandoned.set()
