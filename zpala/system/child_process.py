"""Starts and ends all child processes of zpala: nodes, workers, evaluations and checks of environments.

``multiprocessing`` creates the process with one of two start methods:

* ``"spawn"`` starts a new interpreter, which needs some seconds to import PyTorch.
* ``"forkserver"`` copies a server that has imported PyTorch already, so many children start at once. See ``start_fork_server``.

A child inherits the pickles of stored objects, so the names in its settings mean what they mean in its parent.

Every child runs in a process group of its own, together with everything that it starts. The leader of the group is ``watchdog.py``, which
ends the group when this process is killed. So the terminal's Ctrl-C doesn't reach a child: its parent decides when it ends.
Programs that leave the group are found by a mark in their environment variables, and end with it.
"""

from __future__ import annotations

import atexit
import functools
import multiprocessing
import os
import runpy
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any, BinaryIO, Literal

from zpala.system.locks import ForkSafeLock
from zpala.system.signals import end_on_signals, ending_signals
from zpala.system.stdio import STDERR, STDOUT, reopen_standard_streams
from zpala.system.torch_variables import torch_variables
from zpala.system.user_code.objects import add_pickles, known_pickles
from zpala.system.watchdog import MARK, kill_marked

StartMethod = Literal["spawn", "forkserver"]

# elsewhere, a copy of a process that has imported PyTorch can crash
CAN_FORK = sys.platform == "linux"
START_LIMIT_S = 300.0  # importing PyTorch from a network drive takes minutes
_KILL_LIMIT_S = 15.0  # a process that waits for a disk doesn't end even after SIGKILL
_POLL_S = 0.02
# characters; the server's socket lies below it, and the path of a Unix socket has at most 107
_TEMPORARY_FOLDER_MAX = 60
_WATCHDOG = Path(__file__).with_name("watchdog.py")

_lock = ForkSafeLock()  # multiprocessing keeps global state, and doesn't protect it from threads
_children: set[ChildProcess] = set()  # not closed yet


class ChildProcess:
    """A process that runs ``function(connection, *arguments)``. The constructor starts it, and ``close`` or the end of ``with`` ends it.

    Args:
        function: A function of a module. It is pickled with ``arguments``. Its first argument is the other end of ``connection``.
        start_method: See the top of this file.
        stdout, stderr: A file descriptor, ``subprocess.PIPE`` or ``subprocess.DEVNULL``, as for ``subprocess.Popen``.
        variables: Additional environment variables. The child doesn't inherit ``ZPALA_*``, because its arguments have all settings.
        cwd: The child's working directory. The default is the current one.
        grace_s: If this process is killed, the child gets SIGTERM and this many seconds to end. Then its whole group is killed.

    Attributes:
        pid: The child's process id.
        connection: A connection to the child, for messages in both directions.
        stdout, stderr: The unbuffered reading ends of the pipes, if ``subprocess.PIPE`` was given.

    Raises:
        OSError: The system refuses another process, or the child doesn't start within ``START_LIMIT_S`` seconds.
    """

    def __init__(
        self,
        function: Callable[..., object],
        *arguments: object,
        start_method: StartMethod = "spawn",
        stdout: int | None = None,
        stderr: int | None = None,
        variables: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        grace_s: float = 0.0,
    ) -> None:
        self.stdout: BinaryIO | None = None
        self.stderr: BinaryIO | None = None
        self._parent_ends = ExitStack()  # of the pipes to the child and to its watchdog
        self._process: Any = None
        self._mark = secrets.token_hex(8)
        with _lock, _program_hidden():
            self._watchdog = _in_new_thread(functools.partial(_start_watchdog, grace_s, self._mark))
        _children.add(self)
        try:
            lifeline = self._parent_ends.enter_context(self._watchdog.stdin)
            with ExitStack() as child_ends:
                self.connection, connection = multiprocessing.Pipe()
                self._parent_ends.enter_context(self.connection)
                child_ends.enter_context(connection)
                streams: dict[int, Connection] = {}
                if stdout is not None:
                    self.stdout, streams[STDOUT] = self._open_stream(stdout, child_ends)
                if stderr is not None:
                    self.stderr, streams[STDERR] = self._open_stream(stderr, child_ends)
                setup = _Setup(
                    self._watchdog.pid,
                    streams,
                    _environment({**(variables or {}), MARK: self._mark}),
                    cwd or Path.cwd(),
                )
                self._process = _start(start_method, setup, connection)
            self.pid: int = self._process.pid
            lifeline.write(f"{self.pid}\n".encode())
            self._send_function(function, arguments)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> ChildProcess:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def poll(self) -> int | None:
        """Returns the exit status as a shell reports it, 128 + N after signal N, or None while the child runs."""
        with _lock:
            code: int | None = self._process.exitcode
        if code is not None and code < 0:
            return 128 - code
        return code

    def wait(self, limit_s: float) -> int | None:
        """Waits at most ``limit_s`` seconds for the end of the child, and returns the result of ``poll``."""
        deadline = time.monotonic() + limit_s
        while self.poll() is None and time.monotonic() < deadline:
            # ``Process.join`` would also wait for the processes that the child has started
            time.sleep(_POLL_S)
        return self.poll()

    def send_signal(self, number: int) -> None:
        """Sends a signal to the child alone, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the child and all processes that it has started. Any thread may call this."""
        # until ``close`` has waited for the watchdog, no other group gets its number
        if self._watchdog.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._watchdog.pid, signal.SIGKILL)
            kill_marked(self._mark)

    def close(self) -> None:
        """Kills what is left of the process group, and closes the pipes. ``poll`` still works afterwards."""
        self.kill()
        if self._process is not None:
            # it may have left its group, or not have joined it yet
            self.send_signal(signal.SIGKILL)
            self.wait(_KILL_LIMIT_S)
        self._watchdog.wait(_KILL_LIMIT_S)
        self._parent_ends.close()
        _children.discard(self)

    def _open_stream(
        self, target: int, child_ends: ExitStack
    ) -> tuple[BinaryIO | None, Connection]:
        """Returns the reading end if ``target`` asks for a pipe, and the descriptor for the child in a form that can be sent to it."""
        reader = None
        if target == subprocess.PIPE:
            reading, writing = os.pipe()
            reader = self._parent_ends.enter_context(os.fdopen(reading, "rb", buffering=0))
        elif target == subprocess.DEVNULL:
            writing = os.open(os.devnull, os.O_WRONLY)
        else:
            writing = os.dup(target)
        return reader, child_ends.enter_context(Connection(writing))

    def _send_function(self, function: Callable[..., object], arguments: Sequence[object]) -> None:
        """Waits until the child is in its group and handles signals. Only then does it import the module of ``function``, which is slow."""
        if not self.connection.poll(START_LIMIT_S):
            raise TimeoutError(f"a child process did not start within {START_LIMIT_S:g} s")
        with suppress(EOFError, ConnectionError):  # the child was killed, and ``poll`` tells so
            self.connection.recv_bytes()
            self.connection.send((function, arguments, known_pickles()))


def end_programs_with_this_process() -> None:
    """Kills the programs that this process starts from now on when it ends, even after ``kill -9``. A ``ChildProcess`` has this already."""
    if MARK not in os.environ:
        mark = secrets.token_hex(8)
        watchdog: Any = _start_watchdog(0.0, mark)
        # see ``_close_parent_ends``; this also keeps the pipe open here
        os.register_at_fork(after_in_child=lambda: watchdog.stdin.close())
        os.environ[MARK] = mark


def run_command(connection: Connection, arguments: Sequence[str]) -> None:
    """A function for ``ChildProcess`` that runs the command ``zpala`` with ``arguments``."""
    connection.close()
    sys.argv = ["zpala", *arguments]
    sys.orig_argv = [sys.executable, "-m", "zpala", *arguments]  # run.json records it
    runpy.run_module("zpala", run_name="__main__")


def start_fork_server(*modules: str) -> StartMethod:
    """Starts Python's fork server, unless it runs already. It imports ``modules`` in the background, and ends with this process.

    Returns: ``"forkserver"``, or ``"spawn"`` where there can't be a server, for example without a folder for temporary files.
    """
    if not CAN_FORK:
        return "spawn"
    with _lock, _program_hidden():
        multiprocessing.set_forkserver_preload(["zpala.system.fork_server_setup", *modules])
        temporary_folder = tempfile.tempdir
        try:
            tempfile.tempdir = _short_path(tempfile.gettempdir())
            _in_new_thread(forkserver.ensure_running)
        except OSError:
            return "spawn"
        finally:
            tempfile.tempdir = temporary_folder
    return "forkserver"


def stop_fork_server() -> None:
    """Ends the fork server and the resource tracker of this process, unless a child needs them. Both start again on demand.

    The server holds a copy of PyTorch in memory. ``multiprocessing`` has no public way to end them, and its own waits without a limit.
    """
    server: Any = vars(forkserver)["_forkserver"]
    tracker: Any = vars(resource_tracker)["_resource_tracker"]
    with _lock:
        if server._forkserver_pid is None or multiprocessing.active_children():  # noqa: SLF001
            return
        for helper, pid in ((server, server._forkserver_pid), (tracker, tracker._pid)):  # noqa: SLF001
            if pid is not None:  # otherwise the tracker belongs to the parent
                os.kill(pid, signal.SIGKILL)
                helper._stop()  # noqa: SLF001


def has_children() -> bool:
    """Whether this process has started other processes, and has not waited for their end."""
    if sys.platform != "linux":  # macOS has no waitid before Python 3.13
        return False
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


# ---- in the parent --------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Setup:
    """The state that a child gives its process before it runs its function. ``streams`` has stdout and stderr by their descriptors."""

    process_group: int
    streams: Mapping[int, Connection]
    environment: Mapping[str, str]
    cwd: Path


def _environment(variables: Mapping[str, str]) -> dict[str, str]:
    with _lock:  # another thread may be within ``_program_hidden``
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith("ZPALA_")
        }
    return {**torch_variables(), **inherited, **variables}


def _start_watchdog(grace_s: float, mark: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-I", "-S", str(_WATCHDOG), str(grace_s), mark]
    null = subprocess.DEVNULL
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=null, stderr=null, bufsize=0, process_group=0
    )


def _start(
    start_method: StartMethod, setup: _Setup, connection: Connection
) -> multiprocessing.Process:
    context: Any = multiprocessing.get_context(start_method)
    process: multiprocessing.Process = context.Process(
        target=_run, args=(setup, connection), daemon=False
    )
    parent = multiprocessing.current_process()
    with _lock, _program_hidden(), ExitStack() as stack:
        stack.callback(setattr, parent, "daemon", parent.daemon)
        # a worker of a ``multiprocessing.Pool`` may train, too; the watchdog ends its children
        parent.daemon = False
        _in_new_thread(process.start)
    return process


def _in_new_thread(start: Callable[[], Any]) -> Any:
    """Calls ``start``, which starts a process, in a new thread, and returns its result.

    The process inherits the thread's blocked signals, so Ctrl-C doesn't end it before it has handlers.
    """
    result: Future[Any] = Future()

    def run() -> None:
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals())
            # multiprocessing would start it later, which unblocks signals
            resource_tracker.ensure_running()
            signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals())
            result.set_result(start())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="starting a process", daemon=True).start()
    return result.result(START_LIMIT_S)


@contextmanager
def _program_hidden() -> Iterator[None]:
    """Keeps the calling program out of the interpreters that ``multiprocessing`` starts within the block, and leaves it unchanged.

    They would run its script again, which may train. They would look for its start method, which joblib may have replaced. And they would
    import from the working directory first, which may have a random.py. They don't get this process's mark, because each has its own end.
    """
    script = sys.modules["__main__"]
    without_file = ModuleType("__main__")
    vars(without_file).update(
        {name: value for name, value in vars(script).copy().items() if not name.startswith("__")}
    )
    with ExitStack() as stack:
        stack.callback(sys.modules.update, __main__=script)
        sys.modules["__main__"] = without_file
        stack.callback(
            multiprocessing.set_start_method,
            multiprocessing.get_start_method(allow_none=True),
            force=True,
        )
        multiprocessing.set_start_method(None, force=True)
        if MARK in os.environ:
            stack.callback(os.environ.__setitem__, MARK, os.environ.pop(MARK))
        if "PYTHONSAFEPATH" not in os.environ:
            stack.callback(os.environ.pop, "PYTHONSAFEPATH", None)
            os.environ["PYTHONSAFEPATH"] = "1"
        yield


@functools.cache
def _short_path(folder: str) -> str:
    """Returns a path to ``folder`` that leaves room for a Unix socket. Batch systems give every job a temporary folder with a long path."""
    if len(folder) <= _TEMPORARY_FOLDER_MAX:
        return folder
    descriptor = os.open(folder, os.O_RDONLY)
    return f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"


@atexit.register
def _close_children() -> None:
    """Runs before the exit function of ``multiprocessing``, which would wait for them without a limit."""
    for child in list(_children):
        child.close()


# ---- in the child ---------------------------------------------------------------------------------------------------------------------


def _close_parent_ends() -> None:
    """Runs in every copy of this process. While a copy has these pipes open, no child or watchdog notices the end of their parent."""
    while _children:
        _children.pop()._parent_ends.close()  # noqa: SLF001  # of this module's own class


os.register_at_fork(after_in_child=_close_parent_ends)


def _run(setup: _Setup, connection: Connection) -> None:
    os.setpgid(0, setup.process_group)
    end_on_signals()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for descriptor, stream in setup.streams.items():
        os.dup2(stream.fileno(), descriptor)
        stream.close()
    reopen_standard_streams()
    os.environ.clear()
    os.environ.update(setup.environment)
    os.chdir(setup.cwd)
    # the user's code chooses its own, as in a new program
    multiprocessing.set_start_method(None, force=True)
    os.set_inheritable(connection.fileno(), False)
    connection.send_bytes(b"ready")
    function, arguments, pickles = connection.recv()
    add_pickles(pickles)
    function(connection, *arguments)
