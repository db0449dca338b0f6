"""The signals that end a zpala process, and the exit status that follows each of them."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence

from zpala.errors import ExitCode

# tools signal a process and its group, so Ctrl-C may come twice within this time
SAME_SIGNAL_S = 0.5


def ending_signals() -> tuple[signal.Signals, ...]:
    """Signals that stop a process cleanly: SIGINT, SIGTERM, SIGUSR1, and SIGHUP unless it is ignored (nohup)."""
    hangup = (signal.SIGHUP,) if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN else ()
    return (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, *hangup)


def signal_name(number: int) -> str:
    """What a person calls signal ``number``."""
    return "Ctrl-C" if number == signal.SIGINT else signal.Signals(number).name


def status_after(number: int) -> int:
    """The exit status after signal ``number``. Batch schedulers restart a job that ends with 75."""
    return int(ExitCode.STOPPED) if number in (signal.SIGTERM, signal.SIGUSR1) else 128 + number


def end_on_signals(numbers: Sequence[int] = ()) -> None:
    """Makes signals (``numbers``, or all that end a node) end the process at once, with their exit status, until others handle them."""
    for number in numbers or ending_signals():
        signal.signal(number, lambda number, frame: os._exit(status_after(number)))
