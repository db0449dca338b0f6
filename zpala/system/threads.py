"""Threads that report their start, stop on request, and pass their exceptions on."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

import torch

from zpala.errors import Error

POLL_INTERVAL_S = 0.1  # interval at which a wait checks whether it should end

_log = logging.getLogger(__name__)


class Supervisor:
    """Collects the errors that end background threads, so that another thread can raise them.

    Any thread may use it.
    """

    def __init__(self) -> None:
        self.failures: list[Error] = []

    def report(self, failure: Error) -> None:
        """Records the error that ended a thread."""
        self.failures.append(failure)

    def raise_if_failed(self) -> None:
        """Raises the first error that a background thread has reported, if there is one."""
        if self.failures:
            raise self.failures[0]


class Worker:
    """A background thread that runs ``body(worker)``, stops on request and reports its errors.

    It is a daemon, so a thread that hangs doesn't keep the process alive.

    Args:
        name: The thread's name, with which its error messages begin.
        body: A function that calls ``worker.ready()`` once, and returns soon after
            ``worker.stopping`` is set.
        supervisor: The object that receives the error if the body fails after it was ready.
    """

    def __init__(self, name: str, body: Callable[[Worker], None], supervisor: Supervisor) -> None:
        self.name = name
        self.stopping = threading.Event()
        self._body = body
        self._supervisor = supervisor
        self._started = threading.Event()  # set when the body is ready or has failed before that
        self._start_error: Error | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self, limit_s: float = 10.0) -> None:
        """Starts the thread, and waits until its function ``body`` has called ``ready()``.

        Raises:
            Error: The body failed before it was ready, or ``limit_s`` seconds have passed.
        """
        self._thread.start()
        if not self._started.wait(limit_s):
            self.stopping.set()
            raise Error(f"{self.name}: not ready within {limit_s:g} s")
        if self._start_error is not None:
            raise self._start_error

    def ready(self) -> None:
        """Signals that the thread has finished its setup, so ``start`` returns in the caller.

        The thread's own function calls this.
        """
        self._started.set()

    def join(self, limit_s: float = 10.0) -> None:
        """Asks the thread to stop, and waits for its end. Raises an Error after ``limit_s`` s."""
        self.stopping.set()
        if self._thread.ident is not None:
            self._thread.join(limit_s)
        if self._thread.is_alive():
            raise Error(f"{self.name}: did not stop within {limit_s:g} s")

    def _run(self) -> None:
        """Runs the thread's function, and reports it if the function raises or ends too early.

        Too early means before the thread was asked to stop. An error before ``ready()`` is raised
        by ``start``. A later one is logged and goes to the supervisor.
        """
        torch.set_flush_denormal(True)  # arithmetic on denormal numbers is tens of times slower
        try:
            self._body(self)
            if not self.stopping.is_set():
                raise RuntimeError("ended unexpectedly")
        except BaseException as error:
            if self._started.is_set():
                _log.error("%s failed: %s: %s", self.name, type(error).__name__, error)
                self._supervisor.report(self._failure_from(error))
            else:
                self._start_error = self._failure_from(error)
                self._started.set()

    def _failure_from(self, error: BaseException) -> Error:
        """Wraps ``error`` in a zpala error that names the thread and has the same exit code."""
        exit_code = error.exit_code if isinstance(error, Error) else None
        failure = Error(f"{self.name}: {type(error).__name__}: {error}", exit_code)
        failure.__cause__ = error
        return failure
