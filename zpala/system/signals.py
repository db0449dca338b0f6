"""The signals that end a zpala process, and the exit status that follows each of them."""

import os
import signal
from collections.abc import Callable, Sequence

from zpala.errors import ExitCode

# Some tools signal both a process and its group, so one Ctrl-C may arrive twice within this time.
SAME_SIGNAL_S = 0.5


def ending_signals() -> tuple[signal.Signals, ...]:
    """Returns the signals that ask zpala to stop. Under ``nohup``, SIGHUP is not among them."""
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return signals
    return (*signals, signal.SIGHUP)


def signal_name(number: int) -> str:
    return "Ctrl-C" if number == signal.SIGINT else signal.Signals(number).name


def exit_status_after(number: int) -> int:
    """Returns the exit status of a process that signal ``number`` stops, usually 128 + number.

    It is 75 after SIGTERM and SIGUSR1, because batch schedulers restart a job that ends with 75.
    """
    return int(ExitCode.STOPPED) if number in (signal.SIGTERM, signal.SIGUSR1) else 128 + number


def end_on_signals(numbers: Sequence[int] = (), before: Callable[[], None] = lambda: None) -> None:
    """Installs handlers that exit without Python's cleanup, for ``numbers`` or by default for ``ending_signals()``.

    ``before`` is called before the exit. It must neither block nor raise.
    """

    def end(number: int, frame: object) -> None:
        before()
        os._exit(exit_status_after(number))

    for number in numbers or ending_signals():
        signal.signal(number, end)
