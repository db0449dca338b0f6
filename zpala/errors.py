"""The errors that zpala raises, and the exit statuses of its commands."""

import difflib
import signal
from collections.abc import Iterable, Sequence
from enum import IntEnum


class ExitCode(IntEnum):
    """Exit statuses, by which a batch script can tell invalid input from other failures."""

    FINISHED = 0
    UNEXPECTED = 1
    USAGE = 2
    NETWORK = 3
    NUMERICAL = 5
    OUTVOTED = 6
    ENVIRONMENT = 7
    DUPLICATE = 8
    TARGET_MISSED = 10
    STOPPED = 75
    HANGUP = 129
    INTERRUPTED = 130

    @property
    def meaning(self) -> str:
        """The explanation of this status for the user, in one line."""
        return _MEANINGS[self]


FINISHED_CODES = (ExitCode.FINISHED, ExitCode.TARGET_MISSED)
_MEANINGS = {
    ExitCode.FINISHED: "success: budget used, target reached or command completed",
    ExitCode.UNEXPECTED: (
        "failure whose cause is in the log: an exception, too little memory, a missing or broken "
        "GPU, or a final checkpoint that can't be written"
    ),
    ExitCode.USAGE: (
        "invalid input: option, run file, topology, environment, run directory, or settings that differ between nodes"
    ),
    ExitCode.NETWORK: (
        "network: port in use, no line for this machine in hosts.txt, another run on these "
        "addresses, start timeout, or a token or key that is missing, unsafe or refused"
    ),
    ExitCode.NUMERICAL: "numerical: loss or gradient is not finite",
    ExitCode.OUTVOTED: "outvoted: the node's learning rate, steps or parameters were repeatedly far above most nodes'",
    ExitCode.ENVIRONMENT: "environment: an environment failed or timed out",
    ExitCode.DUPLICATE: "duplicate: this node is already running elsewhere",
    ExitCode.TARGET_MISSED: ("target missed: budget used before the target was reached; the final checkpoint is saved"),
    ExitCode.STOPPED: (
        "stopped by zpala stop, SIGTERM or SIGUSR1, with a checkpoint if it has trained; to "
        "continue, repeat the command"
    ),
    ExitCode.HANGUP: "terminal closed (SIGHUP); start with nohup to prevent this",
    ExitCode.INTERRUPTED: "interrupted by Ctrl-C (SIGINT), or by zpala stop with --peers dir:",
}
_CRASH_SIGNALS = {signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL}


def describe_status(status: int) -> str:
    """Explains the exit status of a node's process. The status 128 + N means signal N."""
    if status in _MEANINGS:
        return ExitCode(status).meaning
    signal_number = status - 128
    if signal_number not in set(signal.Signals):
        return "unknown status: code other than zpala ended the process"
    text = f"killed by signal {signal_number} ({signal.Signals(signal_number).name})"
    if signal_number == signal.SIGKILL:
        return f"{text}; if dmesg says that memory has run out, use fewer nodes or environments"
    if signal_number in _CRASH_SIGNALS:
        return (
            f"{text}: native code of the environment or a library crashed. With --workers, such a simulator is replaced"
        )
    return text


class Error(Exception):
    """Base class of zpala's errors.

    The message is one paragraph for the user. It says what is wrong, then what to do.

    Args:
        message: The message.
        exit_code: An exit status that replaces the default of the class.

    Attributes:
        exit_code: Exit status of a command that ends with this error.

    Example:
        ```python
        try:
            zpala.evaluate("runs/latest")
        except zpala.Error as error:
            print(error)
        ```
    """

    exit_code: int = ExitCode.UNEXPECTED

    def __init__(self, message: str, exit_code: int | None = None) -> None:
        super().__init__(message)
        if exit_code is not None:
            self.exit_code = exit_code


class ConfigError(Error, ValueError):
    """The user's input is invalid.

    The input may be a setting, an option, a run file, hosts.txt, a topology, or the name of an
    environment or algorithm. This error is also a ``ValueError``, so pydantic and typer add the
    name of the setting or option whose check raised it.
    """

    exit_code = ExitCode.USAGE


class UnsupportedEnvironment(ConfigError):
    """The environment exists, but zpala can't use its spaces, wrappers or returned values."""


class RunDirectoryError(Error):
    """A run's file is missing, damaged or not writable, or the directory belongs to another run."""

    exit_code = ExitCode.USAGE


class NetworkError(Error):
    """A node can't open its port or join its peers.

    The port is in use, hosts.txt has no free line or several lines for this machine, or the peers
    did not start in time.
    """

    exit_code = ExitCode.NETWORK


class NoMachine(NetworkError):
    """A node on Ray has lost its machine, or has none yet. Its process and its files there don't come back."""


class SlurmStateUnknown(NetworkError):
    """The state of a run's jobs can't be obtained from Slurm, so they may still be queued or running."""


class SlurmUnanswered(SlurmStateUnknown):
    """A Slurm command got no answer from slurmctld. The command may have taken effect anyway."""


class SecurityError(Error):
    """The connections between nodes can't be secured.

    The token or key is missing, invalid or stored unsafely, or the peers refuse it.
    """

    exit_code = ExitCode.NETWORK


class EnvironmentFailed(Error):
    """An environment failed, and replacing it with a new one didn't help.

    It raised an exception, returned a value that is not finite, or did not return in time.
    """

    exit_code = ExitCode.ENVIRONMENT


class Interrupted(Exception):
    """Raised to end a blocking wait early, after a signal or at the memory limit.

    It is not an ``Error``, because the node catches it and shuts down normally.
    """


def list_names(names: Sequence[object], limit: int = 8) -> str:
    """Joins the first ``limit`` names for a message, and counts the rest: "a, b and 3 more"."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(map(str, names[:limit])) + more


def suggest_names(word: str, names: Iterable[str]) -> str:
    """Returns a sentence that suggests the ``names`` closest to ``word``, or lists them all."""
    known = sorted(names)
    close = difflib.get_close_matches(word, known)
    return f"Did you mean {' or '.join(close)}?" if close else f"Known: {', '.join(known)}."
