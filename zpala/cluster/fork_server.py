"""Starts nodes in a fraction of a second: one process imports PyTorch, then forks a copy of itself for every node.

A new interpreter needs three seconds of a core before its first log line, mostly for that import. The server is a separate process, because
a forked copy of a process with threads or environments may hang. ``python -m zpala fork-server FD`` is the server; nodes end with it (see
``start.die_with_parent``), and it ends with its caller.

If a run needs functions or classes that only the caller's program has, the server is a copy of that program (``Copy``).
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from io import TextIOWrapper
from pathlib import Path
from typing import Any, NoReturn, TextIO

from zpala.system.child_process import PARENT_VARIABLE, die_with_parent
from zpala.system.signals import end_on_signals, ending_signals
from zpala.system.stdio import output_lock
from zpala.system.torch_variables import prepare_import
from zpala.system.user_code.files import script_lock

AVAILABLE = sys.platform == "linux"  # elsewhere a copy of a process that has loaded PyTorch can crash
START_LIMIT_S = 300.0  # importing PyTorch from a network drive takes minutes
_MESSAGE_BYTES = 1 << 16
_TICK_S = 0.02  # interval at which the server checks for ended nodes


class ForkedProcess:
    """A process started by the server, with some methods of ``subprocess.Popen``."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server = server
        self.pid = pid

    @property
    def returncode(self) -> int | None:
        """None while it runs; negative after a signal."""
        return self._server.ended.get(self.pid)

    def poll(self) -> int | None:
        self._server.receive(0.0)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Raises ``subprocess.TimeoutExpired`` after ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            self._server.receive(_TICK_S)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


class Copy:
    """A copy of this process that runs ``function`` and ends, with some methods of ``subprocess.Popen``.

    A new thread makes it: OpenMP would wait for the threads that it had in another one, and a copy has none of them. The thread stays until
    the copy ends, because the kernel ends the copy with it. Raises OSError if the system refuses another process.
    """

    def __init__(self, function: Callable[[], object]) -> None:
        self.pid = 0
        self._error: OSError | None = None
        self._forked = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(function,), name="copy of this process", daemon=True)
        self._thread.start()
        self._forked.wait()
        if self._error is not None:
            raise self._error

    def poll(self) -> int | None:
        return None if self._thread.is_alive() else 0

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)

    def wait(self, timeout: float) -> int:
        """Its exit status. Call this once: before, no other process gets its number."""
        self._thread.join(timeout)
        with suppress(ChildProcessError):  # the program ignores SIGCHLD
            return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return 0

    def _run(self, function: Callable[[], object]) -> None:
        try:
            pid = _fork()
        except OSError as error:
            self._error = error
            self._forked.set()
            return
        if not pid:
            _run_and_end(function)
        self.pid = pid
        self._forked.set()
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def _fork() -> int:
    """``os.fork`` while no other thread has a lock that a node needs, or imports a part of one, or hides the program's script."""
    import zpala.node.node  # noqa: F401
    from zpala.node.build import network_lock

    with script_lock, network_lock, output_lock:
        for stream in (sys.stdout, sys.stderr):  # else the copy would print the same again
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        ctypes.CDLL(None).fflush(None)
        return os.fork()


def _run_and_end(function: Callable[[], object]) -> NoReturn:
    """In the copy: drops the program's exit functions, temporary files and handlers of signals, which are still in use there."""
    status = 1
    try:
        os.setpgid(0, 0)
        signal.set_wakeup_fd(-1)
        for number in signal.valid_signals():
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        atexit._clear()
        finalizers: Any = weakref.finalize
        finalizers._registry.clear()
        finalizers._registered_with_atexit = False
        gc.freeze()  # never calls __del__ of the program's objects
        function()
        status = 0
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def copies_can_train() -> bool:
    """Whether a copy of this process could use PyTorch. It can't if this process has used CUDA."""
    import torch

    def check() -> None:
        if torch.cuda._is_in_bad_fork():
            sys.exit(1)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        torch.ones(1, dtype=torch.float32, requires_grad=True).sum().backward()  # type: ignore[no-untyped-call]

    return AVAILABLE and (not torch.cuda.device_count() or Copy(check).wait(START_LIMIT_S) == 0)


class ForkServer:
    """Use as a context manager. Not for several threads at once.

    Args:
        environment: variables of the server and all that it starts.
        copy: make the server a copy of this process, with all objects of the program.
    """

    def __init__(self, environment: Mapping[str, str], *, copy: bool = False) -> None:
        self.ended: dict[int, int] = {}
        self._started: set[int] = set()
        self._connection, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        environment = {**environment, PARENT_VARIABLE: str(os.getpid())}
        with theirs:
            self._process: subprocess.Popen[bytes] | Copy
            if copy:
                self._process = Copy(lambda: _serve_copy(self._connection, theirs.detach(), environment))
                return
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "zpala", "fork-server", str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=environment,
                process_group=0,
            )

    def __enter__(self) -> ForkServer:
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.close()
        self._process.kill()
        self._process.wait(START_LIMIT_S)

    def start(
        self, arguments: Sequence[str], stdout: int, stderr: int, *, cwd: Path | None = None, variables: Mapping[str, str] | None = None
    ) -> ForkedProcess:
        """Runs ``zpala`` with ``arguments`` in a new process group. Raises OSError if the server does not answer.

        Args:
            stdout, stderr: descriptors, which stay open here.
            variables: added to the environment.
        """
        request = json.dumps([list(arguments), str(cwd or Path.cwd()), dict(variables or {})])
        socket.send_fds(self._connection, [request.encode()], [stdout, stderr])
        deadline = time.monotonic() + START_LIMIT_S
        before = set(self._started)
        while not (new := self._started - before):
            if time.monotonic() > deadline or self._process.poll() is not None:
                raise OSError("the process that starts nodes does not answer")
            self.receive(_TICK_S)
        return ForkedProcess(self, new.pop())

    def receive(self, limit_s: float) -> None:
        """Takes the server's messages; waits for the first one up to ``limit_s`` seconds."""
        while select.select([self._connection], [], [], limit_s)[0]:
            limit_s = 0.0
            message = self._connection.recv(_MESSAGE_BYTES)
            if not message:  # the server was killed: its nodes get a signal from the kernel
                self.ended |= {pid: -signal.SIGTERM for pid in self._started if pid not in self.ended}
                return
            pid, status = json.loads(message)
            if status is None:
                self._started.add(pid)
            else:
                self.ended[pid] = status


def _serve_copy(callers: socket.socket, descriptor: int, environment: Mapping[str, str]) -> None:
    """What ``python -m zpala fork-server`` does, in a copy of the program."""
    callers.close()  # else the server would not notice its end
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)
    sys.argv = serve(descriptor)
    runpy.run_module("zpala", run_name="__main__")


def serve(descriptor: int) -> list[str]:
    """Forks for every request on the socket ``descriptor``. Returns only in the new processes: the command line of each."""
    end_on_signals()  # also those that come before a new process has set its own handlers
    die_with_parent(os.environ)
    connection = socket.socket(fileno=descriptor)
    prepare_import()
    with suppress(ImportError):  # an extra
        import torch.utils.tensorboard  # noqa: F401
    import zpala.node.node  # noqa: F401

    gc.freeze()  # otherwise the first collection of each node would copy most pages that it shares with the server
    running: set[int] = set()
    while True:
        if select.select([connection], [], [], _TICK_S if running else None)[0]:
            message, descriptors, _, _ = socket.recv_fds(connection, _MESSAGE_BYTES, 2)
            if not message:
                sys.exit()
            signals = signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals())  # Python forgets those that come while it forks
            pid = os.fork()
            signal.pthread_sigmask(signal.SIG_SETMASK, signals)
            if not pid:
                connection.close()
                return _prepare(message, descriptors)
            for descriptor in descriptors:
                os.close(descriptor)
            running.add(pid)
            connection.send(json.dumps([pid, None]).encode())
        while running:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            running.discard(pid)
            connection.send(json.dumps([pid, os.waitstatus_to_exitcode(status)]).encode())


def _prepare(message: bytes, descriptors: Sequence[int]) -> list[str]:
    """Sets arguments, directory, variables and streams of the new process as requested."""
    arguments, cwd, variables = json.loads(message)
    os.setpgid(0, 0)
    for number, descriptor in enumerate(descriptors, start=1):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # New objects, because the old ones cache properties of the server's streams.
    sys.stdout = sys.__stdout__ = _stream(1, sys.stdout, line_buffering=False)  # type: ignore[misc]
    sys.stderr = sys.__stderr__ = _stream(2, sys.stderr, line_buffering=True)  # type: ignore[misc]
    os.chdir(cwd)
    os.environ.update(variables)
    os.environ[PARENT_VARIABLE] = str(os.getppid())
    sys.orig_argv = [sys.executable, "-P", "-m", "zpala", *arguments]  # for run.json
    return ["zpala", *arguments]


def _stream(descriptor: int, like: TextIO, *, line_buffering: bool) -> TextIOWrapper:
    binary = os.fdopen(descriptor, "wb", closefd=False)
    encoding, errors = (getattr(like, name, None) for name in ("encoding", "errors"))  # a notebook has streams of its own
    return TextIOWrapper(binary, encoding, errors, line_buffering=line_buffering)
