"""Runs an ``EnvRunner`` in another process, called a worker.

Workers are for environment instances that are slow, need a process of their own, or may hang or crash in native
code. An actor sends a ``RunnerRequest``, and the worker answers with a ``WorkerReply`` before each call of an
environment instance and at the end. So a worker that dies loses only the call that it was making.

This module and its imports must not import PyTorch at their top level; see ``optional_torch.py``.
"""

import os
import signal
import socket
import struct
import threading
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from threadpoolctl import threadpool_limits

from zpala.environments.name_resolution import resolve
from zpala.environments.stepping.env_runner import Announce, EnvRunner, RunnerReply, RunnerRequest, RunnerSpec
from zpala.environments.stepping.timeouts import EnvCallKind
from zpala.errors import ConfigError
from zpala.rl.seeding import seed_process
from zpala.rl.step_outputs import EnvStepOutputs
from zpala.system.child_process import ChildProcess, MemoryRole, start_fork_server
from zpala.system.optional_torch import defer_torch, torch_unless_deferred, user_code_imports_torch
from zpala.system.process_tuning import flush_denormals
from zpala.system.signals import ending_signals
from zpala.system.threads import POLL_INTERVAL_S

# Grace period for an interrupted call to return, after which the call is abandoned.
INTERRUPT_S = 2.0
_INTERRUPT = signal.SIGUSR2  # It raises KeyboardInterrupt in the worker's active call.
_THREAD_VARIABLES = tuple(f"{name}_NUM_THREADS" for name in ("OMP", "OPENBLAS", "MKL", "NUMBA"))


class WorkerReply(NamedTuple):
    """A worker process's partial or complete reply to a request, with the environment call that it makes next."""

    reply: RunnerReply  # the results so far
    columns: slice  # the slots of the instance that has just stepped
    row: EnvStepOutputs | None  # the step's values for these slots
    next_call: tuple[int, EnvCallKind] | None  # None means that the reply is complete.


class WorkerLost(Exception):
    """The worker process has died, or the wait for its environment call was aborted. The message gives the cause."""


class WorkerProcess:
    """The handle through which an actor thread controls a worker process.

    A wait for the worker's next message is aborted when ``is_abandoned`` returns True.
    """

    def __init__(self, job: RunnerSpec, announce: Announce, is_abandoned: Callable[[], bool]) -> None:
        self.reply = RunnerReply.empty(job)  # the newest results of the current request
        self._job = job
        self._announce = announce
        self._is_abandoned = is_abandoned
        self._is_busy = False
        # Workers share the memory of the modules that the fork server has imported.
        modules = ["torch", __name__] if user_code_imports_torch() else [__name__]
        self._process = ChildProcess(_main, job, start_method=start_fork_server(*modules))
        _limit_transfers(self._process.connection, job.settings.start_limit_s)

    def serve(self, request: RunnerRequest, row: EnvStepOutputs | None) -> None:
        """Runs ``request`` in the worker process, and copies the step results into the rollout row ``row``.

        If it raises ``WorkerLost``, ``self.reply`` and ``row`` keep the results of the completed environment calls.
        """
        self.reply = RunnerReply.empty(self._job)
        self._is_busy = True
        with suppress(OSError):  # The worker has ended, and ``_receive`` reports that.
            self._process.connection.send(request)
        while self._is_busy:
            progress = self._receive()
            self.reply = progress.reply
            if row is not None and progress.row is not None:
                for destination, values in zip(row, progress.row, strict=True):
                    destination[progress.columns] = values
            if progress.next_call is None:
                self._is_busy = False
            else:
                self._announce(*progress.next_call)
        if request.steps:  # Until its first step, a simulator may still be loading its data.
            self._process.memory_role = MemoryRole.REPLACEABLE

    @property
    def kill_reason(self) -> str:
        """The reason why the node's memory limit has killed the worker, or "" if it hasn't."""
        return self._process.kill_reason

    def close(self) -> None:
        """Lets the worker close its environment instances, and then kills it and its child processes."""
        with self._process, suppress(Exception):  # The signal may have cut a message in two.
            if self._is_busy:
                self._process.send_signal(_INTERRUPT)
            self._process.connection.send(None)
            deadline = time.monotonic() + INTERRUPT_S if self._is_busy else None
            while True:  # The loop ends when ``_receive`` raises ``WorkerLost``.
                next_call = self._receive(deadline).next_call
                if next_call is not None and next_call[1] is EnvCallKind.CLOSE:
                    self._announce(*next_call)
                    deadline = None

    def _receive(self, deadline: float | None = None) -> WorkerReply:
        """Waits for the worker's next message. Raises WorkerLost if the worker dies or ``deadline`` passes.

        The pool enforces the timeouts of environment calls through ``is_abandoned``, which has the same effect.
        """
        connection = self._process.connection
        has_ended = False
        with suppress(EOFError, OSError):
            while not has_ended:
                if connection.poll(POLL_INTERVAL_S):
                    progress: WorkerReply = connection.recv()
                    return progress
                if self._is_abandoned() or (deadline and time.monotonic() > deadline):
                    raise WorkerLost("it was given up")
                # A fork of the worker may keep the connection open after the worker's end.
                has_ended = self._process.poll() is not None and not connection.poll()
        status = self._process.wait(5 * POLL_INTERVAL_S)
        if status is None:
            raise WorkerLost("its worker no longer answers")
        if status - 128 in set(signal.Signals):
            raise WorkerLost(f"its worker was killed by {signal.Signals(status - 128).name}")
        raise WorkerLost(f"its worker ended with exit status {status}")


def _limit_transfers(connection: Connection, limit_s: float) -> None:
    """Makes ``send`` and ``recv`` raise OSError if a message stalls for ``limit_s`` seconds."""
    with socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as duplicate:
        duplicate.setblocking(True)  # The user's code may have set a default timeout.
        timeval = struct.pack("ll", int(min(limit_s + 1, 1e6)), 0)
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            duplicate.setsockopt(socket.SOL_SOCKET, option, timeval)


# ---- in the worker -------------------------------------------------------------------------------


def _main(actor: Connection, job: RunnerSpec) -> None:
    """Sets up the worker process, and answers the requests of the parent's actor thread until it sends None."""
    # Job schedulers send these signals to all processes, but the node decides when a worker ends.
    for number in ending_signals():
        signal.signal(number, lambda *_: None)
    defer_torch()
    flush_denormals()
    if (cores := job.settings.cores) is not None:
        # The variables limit the threads of libraries and programs that are loaded later.
        os.environ.update(dict.fromkeys(_THREAD_VARIABLES, str(cores)))
        threadpool_limits(cores)
        if torch := torch_unless_deferred():
            torch.set_num_threads(cores)
    server = _Server(actor, job)
    if job.avoids_main_thread:
        thread = threading.Thread(target=server.run)
        server.import_module()
        thread.start()
        thread.join()  # The actor enforces the timeout by killing this process.
    else:
        signal.signal(_INTERRUPT, server.interrupt)
        server.run()


class _Server:
    """The worker process's request loop: it passes requests to an ``EnvRunner``, and sends the results back."""

    def __init__(self, actor: Connection, job: RunnerSpec) -> None:
        self._actor = actor
        self._job = job
        self._runner = EnvRunner(job, self._announce)
        self._reply = RunnerReply.empty(job)
        self._row: EnvStepOutputs | None = None
        self._stepping: int | None = None  # the environment instance whose step has not been sent yet
        self._expected: tuple[int, EnvCallKind] | None = None  # a call that the actor has already announced
        self._is_closing = False
        warnings.showwarning = self._keep_warning

    def import_module(self) -> None:
        """Imports the environment's module. A ConfigError is reported later, when an instance is created."""
        self._announce(0, EnvCallKind.CREATE)
        added = []
        with warnings.catch_warnings(), suppress(ConfigError):
            warnings.simplefilter("ignore")  # The parent process has already shown the import's warnings.
            filters = list(warnings.filters)
            resolve(self._job.settings.id)
            added = [entry for entry in warnings.filters if entry not in filters]
        warnings.filters = [*added, *warnings.filters]

    def run(self) -> None:
        """Answers requests, and closes the environment instances at the end."""
        try:
            with suppress(KeyboardInterrupt, EOFError, OSError):
                while (request := self._actor.recv()) is not None:
                    self._serve(request)
        finally:
            self._is_closing = True
            self._runner.close()
            self._actor.close()

    def interrupt(self, *_: object) -> None:
        """Raises KeyboardInterrupt to abort the current environment call, unless the worker is already closing."""
        if not self._is_closing:
            raise KeyboardInterrupt

    def _serve(self, request: RunnerRequest) -> None:
        self._reply = RunnerReply.empty(self._job)
        if self._runner.format is None:
            seed_process(request.starts[0].seeds[0])
            self.import_module()
        elif self._row is None:
            self._row = self._runner.format.empty_row(self._job.simulators * self._job.size)
        self._expected = (request.steps[0], EnvCallKind.STEP) if request.steps else None
        self._runner.serve(request, self._row, self._reply)
        self._send(None)

    def _announce(self, simulator: int, call: EnvCallKind) -> None:
        if (simulator, call) != self._expected:
            self._send((simulator, call))
        if call in (EnvCallKind.STEP, EnvCallKind.RESET) or (call is EnvCallKind.CONTROL and self._expected):
            self._stepping = simulator

    def _send(self, next_call: tuple[int, EnvCallKind] | None) -> None:
        columns = slice(0)
        row = None
        if self._stepping is not None and self._row is not None:
            width = len(self._row.valid) // self._job.simulators
            columns = slice(self._stepping * width, (self._stepping + 1) * width)
            row = self._row.part(columns)
            self._stepping = None
        try:
            self._actor.send(WorkerReply(self._reply, columns, row, next_call))
        except OSError:
            self.interrupt()  # The actor is gone. Raising OSError would count as an instance's crash.

    def _keep_warning(self, message: Any, category: type[Warning], *_: Any, **__: Any) -> None:
        self._reply.warnings.append(f"{category.__name__}: {message}")
