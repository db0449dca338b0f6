"""The monotonic time at which the user's command began. A budget in time counts from it."""

import os
import time
from contextvars import ContextVar

STARTED_VARIABLE = "ZPALA_COMMAND_STARTED_AT"  # A launcher passes its own start to the nodes on its machine.

# It is a context variable, because several threads may call ``zpala.train``.
_started_at: ContextVar[float | None] = ContextVar("command_started_at", default=None)


def mark_command_start() -> None:
    """Records that a command begins now, unless it is a part of a launcher's command."""
    _started_at.set(float(os.environ.pop(STARTED_VARIABLE, time.monotonic())))


def command_started_at() -> float:
    """Returns the time of the last mark, or the current time without one."""
    started_at = _started_at.get()
    return time.monotonic() if started_at is None else started_at
