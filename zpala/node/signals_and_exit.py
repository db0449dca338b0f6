"""Shuts a node down: signals, exit statuses, error messages, and a timeout for the shutdown itself."""

import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

import torch

from zpala.errors import ConfigError, Error, ExitCode, Interrupted, RunDirectoryError
from zpala.system.logging_setup import restore_loggers
from zpala.system.signals import SAME_SIGNAL_S, ending_signals, exit_status_after, signal_name

PREPARATION_LIMIT_S = 3.0
EXIT_LIMIT_S = 6.0
STOP_FILE_S = 0.5  # interval between two checks for the file of ``zpala stop``

_log = logging.getLogger(__name__)


class ShutdownHandler:
    """Handles the signals of a node, and logs the exception that ends it.

    Use it as a context manager around the node's whole lifetime, in the main thread.

    SIGINT, SIGTERM, SIGUSR1 and, unless nohup ignores it, SIGHUP set the attribute ``signal``, which the node's waits
    poll. A second Ctrl-C ends the process at once, unless it comes within ``SAME_SIGNAL_S``. Repeats of the other
    signals are ignored, because schedulers send them again while the checkpoint is written.
    """

    def __init__(self) -> None:
        self.signal: int | None = None  # the first signal
        # While the node is being built, a signal raises ``KeyboardInterrupt``, because the main
        # thread may be in the constructor of an environment.
        self.preparing = False
        self.exit_code = int(ExitCode.UNEXPECTED)
        self.abandoned = False  # A thread hangs in an environment, and would block a normal exit.
        # This file counts as SIGTERM. ``zpala stop`` writes it if the node's port doesn't answer.
        self.stop_file: Path | None = None
        # The exit status of an early end, and its cause. A signal or ``stop`` replaces them.
        self.early_status = int(ExitCode.UNEXPECTED)
        self.cause = "memory limit"
        self._is_stopped = False
        self._next_look_at = 0.0
        self._signalled_at = 0.0
        self._timer: threading.Timer | None = None
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> ShutdownHandler:
        self._handlers = {number: signal.signal(number, self._handle) for number in ending_signals()}
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        """Sets the exit status, and logs and suppresses any exception but ``RunDirectoryError``."""
        self.record_error(error_type, error, traceback)
        if isinstance(error, Exception) and not isinstance(error, RunDirectoryError | Interrupted):
            log_error(error)
        elif error is not None and self.signal is not None:
            moment = "" if self._is_stopped else " before the run started"
            _log.log(self.level, "%s%s", self.cause, moment)
        if self.abandoned:
            for stream in (sys.stdout, sys.stderr):
                with suppress(OSError, ValueError, AttributeError):
                    stream.flush()
            os._exit(self.exit_code)
        if self._timer is not None:
            self._timer.cancel()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        return error is not None and not isinstance(error, RunDirectoryError)

    def record_error(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Sets ``exit_code`` from ``error``. It has the signature of ``__exit__``."""
        if isinstance(error, KeyboardInterrupt | Interrupted):
            self.exit_code = self.early_status
        elif error is not None:
            self.exit_code = exit_code_of(error)

    @property
    def level(self) -> int:
        """The logging level for the message about why the node has ended early (``cause``)."""
        is_failure = self.early_status in (ExitCode.UNEXPECTED, ExitCode.NETWORK)
        return logging.ERROR if is_failure else logging.WARNING

    def stop(self, exit_code: int, cause: str) -> None:
        """Ends the node as SIGTERM does, but with ``exit_code``. Any thread may call it."""
        if not self._is_stopped:
            self._is_stopped = True
            self.early_status = int(exit_code)
            self.cause = cause
        os.kill(os.getpid(), signal.SIGTERM)

    def is_requested(self, now: float) -> bool:
        """Returns whether a signal has come, or ``stop_file`` exists."""
        if self.stop_file is not None and now >= self._next_look_at:
            self._next_look_at = now + STOP_FILE_S
            if self.stop_file.exists():
                self._handle(signal.SIGTERM, None)
        return self.signal is not None

    def wait_for_signal(self, limit_s: float) -> bool:
        """Returns whether a signal has come, or comes within ``limit_s`` seconds.

        Ctrl-C also reaches the processes that environments have started, and their failure may be
        noticed before the signal.
        """
        deadline = time.monotonic() + limit_s
        while self.signal is None and time.monotonic() < deadline:
            time.sleep(0.02)
        return self.signal is not None

    def end_within(self, seconds: float = EXIT_LIMIT_S) -> None:
        """Starts a timer that kills the process if it is still running after ``seconds``."""
        self._timer = threading.Timer(seconds, lambda: os._exit(self.exit_code))
        self._timer.daemon = True
        self._timer.start()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self.signal is None:
            self.signal = number
            self._signalled_at = now
            if not self._is_stopped:
                self.early_status = exit_status_after(number)
                self.cause = f"received {signal_name(number)}"
            if self.preparing:
                self.exit_code = self.early_status
                self.end_within(PREPARATION_LIMIT_S)
                raise KeyboardInterrupt
        elif number == signal.SIGINT and now - self._signalled_at > SAME_SIGNAL_S:
            os._exit(128 + number)


def exit_code_of(error: BaseException) -> int:
    return error.exit_code if isinstance(error, Error) else ExitCode.UNEXPECTED


def log_error(error: Exception) -> None:
    """Logs one paragraph for an error that the user can correct, and a traceback for a bug."""
    restore_loggers()
    match error:
        case Error():
            _log.error("%s", error, exc_info=_error_in_code(error))
        case torch.OutOfMemoryError():
            _log.error("CUDA is out of memory: %s Reduce --num-envs, or use --device cpu.", error)
        case torch.AcceleratorError():
            _log.error("the CUDA device failed: %s", error)
        case _:
            _log.error("unexpected error: %s: %s", type(error).__name__, error, exc_info=error)


def _error_in_code(error: Error) -> BaseException | None:
    """Returns the exception of an environment, callback or thread that has caused ``error``, for its traceback."""
    if isinstance(error, ConfigError):
        return None
    cause = error.__cause__
    while isinstance(cause, Error):
        cause = cause.__cause__
    return cause
