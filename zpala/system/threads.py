"""Background threads that signal readiness, stop on request, and propagate their exceptions to a supervisor."""

import logging
import threading
from collections.abc import Callable

from zpala.errors import Error
from zpala.system.process_tuning import flush_denormals

POLL_INTERVAL_S = 0.1  # interval at which a wait checks whether it should end

_log = logging.getLogger(__name__)


class ThreadErrorCollector:
    """Collects the errors that end background threads, so that another thread can raise them."""

    def __init__(self) -> None:
        self.failures: list[Error] = []

    def report(self, failure: Error) -> None:
        self.failures.append(failure)

    def raise_if_failed(self) -> None:
        if self.failures:
            raise self.failures[0]


class BackgroundThread:
    """A background thread that runs ``body(self)``, and reports its errors to ``supervisor``.

    ``body`` must call ``ready()`` once, and return soon after the event ``stopping`` is set. The
    thread is a daemon, so that it doesn't keep the process alive if it hangs.
    """

    def __init__(self, name: str, body: Callable[[BackgroundThread], None], supervisor: ThreadErrorCollector) -> None:
        self.name = name
        self.stopping = threading.Event()
        self._body = body
        self._supervisor = supervisor
        self._started = threading.Event()  # set when the body is ready or has failed before that
        self._start_error: Error | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self, limit_s: float = 10.0) -> None:
        """Starts the thread, and waits until it is ready. Raises an Error if it fails or times out first."""
        self._thread.start()
        if not self._started.wait(limit_s):
            self.stopping.set()
            raise Error(f"{self.name}: not ready within {limit_s:g} s")
        if self._start_error is not None:
            raise self._start_error

    def ready(self) -> None:
        """Signals that the thread is ready, which unblocks ``start``."""
        self._started.set()

    def join(self, limit_s: float = 10.0) -> None:
        """Asks the thread to stop, and waits for its end. Raises an Error after ``limit_s`` s."""
        self.stopping.set()
        if self._thread.ident is not None:
            self._thread.join(limit_s)
        if self._thread.is_alive():
            raise Error(f"{self.name}: did not stop within {limit_s:g} s")

    def _run(self) -> None:
        flush_denormals()
        try:
            self._body(self)
            if not self.stopping.is_set():
                raise RuntimeError("ended unexpectedly")
        except BaseException as error:
            exit_code = error.exit_code if isinstance(error, Error) else None
            failure = Error(f"{self.name}: {type(error).__name__}: {error}", exit_code)
            failure.__cause__ = error
            if self._started.is_set():
                _log.error("%s failed: %s: %s", self.name, type(error).__name__, error)
                self._supervisor.report(failure)
            else:
                self._start_error = failure
                self._started.set()
