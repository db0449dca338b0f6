"""Starts and ends all child processes: nodes, workers, evaluations and preflight checks.

``multiprocessing`` creates the process with one of two start methods:

* ``"spawn"`` starts a new interpreter, which needs some seconds to import PyTorch.
* ``"forkserver"`` forks a server that has imported the libraries already, so many children start at once.
  See ``start_fork_server``.

A child inherits the pickles of stored objects (see ``user_code/pickled_objects.py``), so the ``object:...`` names in
its settings resolve to the same objects as in its parent.

Every child runs in a process group of its own, together with everything that it starts. So the
terminal's Ctrl-C doesn't reach a child: its parent decides when it ends. The leader of the group is
``watchdog.py``, which ends the group when the parent is killed. Programs that leave the group are
recognised by a random token (``mark``) in an environment variable, and are killed with the group.
"""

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
from enum import Enum, auto
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any, BinaryIO, Literal, NamedTuple

from zpala.system.fork_safe_lock import ForkSafeLock
from zpala.system.signals import end_on_signals, ending_signals
from zpala.system.stdio import STDERR, STDOUT, reopen_standard_streams
from zpala.system.torch_env_vars import torch_variables
from zpala.system.user_code.pickled_objects import add_pickles, known_pickles
from zpala.system.watchdog import MARK, kill_marked

StartMethod = Literal["spawn", "forkserver"]

START_LIMIT_S = 300.0  # importing PyTorch from a network drive takes minutes
_KILL_LIMIT_S = 15.0  # a process that waits for a disk doesn't end even after SIGKILL
_POLL_S = 0.02
# The longest usable path of the temporary folder, in characters. The fork server's socket lies
# below it, and the path of a Unix socket has at most 107 characters.
_TEMPORARY_FOLDER_MAX = 60
_WATCHDOG = Path(__file__).with_name("watchdog.py")

_lock = ForkSafeLock()  # multiprocessing keeps global state, and doesn't protect it from threads
_children: set[ChildProcess] = set()  # the children that are not closed yet


class MemoryRole(Enum):
    """The way in which a node's memory limit treats a child process and the programs that it has started."""

    COUNTED = auto()
    REPLACEABLE = auto()  # The limit may kill it if it grows, because its parent can continue without it.
    IGNORED = auto()


class ChildProcess:
    """A process that runs ``function(connection, *arguments)``, until ``close`` ends it.

    ``function`` must be picklable, and gets the other end of the pipe ``self.connection``. ``stdout``, ``stderr``
    and ``cwd`` work as in ``subprocess.Popen``. ``variables`` are added to the inherited environment variables.
    ``ZPALA_*`` variables are not inherited, because the child's arguments contain all settings. If the parent is
    killed, the child gets SIGTERM, and SIGKILL ``grace_s`` seconds later.

    Raises:
        OSError: The system can't create another process, or the child doesn't start within ``START_LIMIT_S``.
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
        self.memory_role = MemoryRole.COUNTED
        self.kill_reason = ""  # the memory limit's reason for killing the child, for the owner's message
        self.pid = 0  # until the process exists
        self._parent_ends = ExitStack()  # closes our ends of the pipes to child and watchdog
        self._process: Any = None
        self.mark = secrets.token_hex(8)
        with _lock, _main_script_hidden():
            self._watchdog = _with_signals_blocked(functools.partial(_start_watchdog, grace_s, self.mark))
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
                    _environment({**(variables or {}), MARK: self.mark}),
                    cwd or Path.cwd(),
                )
                self._process = _start(start_method, setup, connection)
            self.pid = self._process.pid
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
        """Returns the exit status (128 + N after signal N), or None while the child runs."""
        with _lock:
            code: int | None = self._process.exitcode
        if code is not None and code < 0:
            return 128 - code
        return code

    def wait(self, limit_s: float) -> int | None:
        """Waits at most ``limit_s`` seconds. Returns the exit status, or None if the child still runs."""
        deadline = time.monotonic() + limit_s
        while self.poll() is None and time.monotonic() < deadline:
            # ``Process.join`` would also wait for the processes that the child has started.
            time.sleep(_POLL_S)
        return self.poll()

    def send_signal(self, number: int) -> None:
        """Sends a signal to the child alone, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the child and all processes that it has started. Any thread may call this."""
        # The process group's id can't be reused until ``close`` has reaped the watchdog.
        if self._watchdog.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._watchdog.pid, signal.SIGKILL)
            kill_marked(self.mark)

    def close(self) -> None:
        """Kills the child and all it has started, and closes the pipes. ``poll`` keeps working."""
        self.kill()
        if self._process is not None:
            # The child may have left its group, or not have joined it yet.
            self.send_signal(signal.SIGKILL)
            self.wait(_KILL_LIMIT_S)
        self._watchdog.wait(_KILL_LIMIT_S)
        self._parent_ends.close()
        _children.discard(self)

    def _open_stream(self, target: int, child_ends: ExitStack) -> tuple[BinaryIO | None, Connection]:
        """Returns the parent's reading end (None unless ``target`` is PIPE) and the child's writing end."""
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
        """Waits until the child is ready, then sends it the function, its arguments and the user's pickles.

        Sending the function this late delays the slow import of its module until the child is in
        its process group and handles signals.
        """
        if not self.connection.poll(START_LIMIT_S):
            raise TimeoutError(f"a child process did not start within {START_LIMIT_S:g} s")
        with suppress(EOFError, ConnectionError):  # the child was killed, which ``poll`` will report
            self.connection.recv_bytes()
            self.connection.send((function, arguments, known_pickles()))


def open_children() -> list[ChildProcess]:
    """Returns this process's children that have started and are not closed yet. Any thread may call it."""
    return [child for child in list(_children) if child.pid]


def end_programs_with_this_process() -> None:
    """Starts a watchdog that kills all later subprocesses when this process ends or is killed."""
    if MARK not in os.environ:  # A ``ChildProcess`` has a watchdog already.
        mark = secrets.token_hex(8)
        watchdog: Any = _start_watchdog(0.0, mark)
        # See ``_close_parent_ends``. The hook's reference to ``watchdog`` also keeps the pipe open in this process.
        os.register_at_fork(after_in_child=lambda: watchdog.stdin.close())
        os.environ[MARK] = mark


def run_command(connection: Connection, arguments: Sequence[str]) -> None:
    """Runs ``zpala <arguments>`` as the function of a ``ChildProcess``."""
    connection.close()
    run_in_this_process(arguments)


def run_in_this_process(arguments: Sequence[str]) -> None:
    """Runs ``zpala <arguments>`` as if this process had been started with that command."""
    sys.argv = ["zpala", *arguments]
    sys.orig_argv = [sys.executable, "-m", "zpala", *arguments]  # run.json records it
    runpy.run_module("zpala", run_name="__main__")


def start_fork_server(*modules: str) -> StartMethod:
    """Starts the fork server if it isn't running yet, and returns the start method to use.

    The server imports ``modules`` in the background, so that its children don't have to. The result
    is "spawn" if the server can't be started, for example without a folder for temporary files.
    """
    with _lock, _main_script_hidden():
        multiprocessing.set_forkserver_preload(["zpala.system.fork_server_setup", *modules])
        temporary_folder, arguments = tempfile.tempdir, sys.argv
        try:
            # The server's command line would repeat the arguments, so pgrep would take its children for this program.
            sys.argv = arguments[:1]
            tempfile.tempdir = _short_path(tempfile.gettempdir())
            _with_signals_blocked(forkserver.ensure_running)
        except OSError:
            return "spawn"
        finally:
            tempfile.tempdir, sys.argv = temporary_folder, arguments
    return "forkserver"


def kill_fork_server() -> None:
    """Kills the fork server before this process exits. A signal handler may call it.

    The server would notice the exit only after its imports, which can take minutes on a network
    file system. Until then it would keep this process's stdout and stderr open.
    """
    server: Any = vars(forkserver)["_forkserver"]
    if (pid := server._forkserver_pid) is not None:  # noqa: SLF001
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def stop_fork_server() -> None:
    """Kills the fork server and resource tracker of ``multiprocessing``, unless a child still runs.

    This frees the memory of the server's imports. Both helper processes start again on
    demand. ``multiprocessing`` has no public way to end them, and its private way waits without a
    timeout.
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


# ---- in the parent -------------------------------------------------------------------------------


class _Setup(NamedTuple):
    """The settings that a new child process applies to itself before it runs its function."""

    process_group: int
    streams: Mapping[int, Connection]  # the targets of stdout and stderr, by file descriptor
    environment: Mapping[str, str]
    cwd: Path


def _environment(variables: Mapping[str, str]) -> dict[str, str]:
    with _lock:  # another thread may be within ``_main_script_hidden``
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZPALA_")}
    return {**torch_variables(), **inherited, **variables}


def _start_watchdog(grace_s: float, mark: str) -> subprocess.Popen[bytes]:
    """Starts ``watchdog.py``, which leads a new process group and kills it when this process ends.

    The watched child gets ``grace_s`` seconds to exit. ``mark`` is the token that identifies its subprocesses.
    """
    command = [sys.executable, "-I", "-S", str(_WATCHDOG), str(grace_s), mark]
    null = subprocess.DEVNULL
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=null, stderr=null, bufsize=0, process_group=0)


def _start(start_method: StartMethod, setup: _Setup, connection: Connection) -> multiprocessing.Process:
    context: Any = multiprocessing.get_context(start_method)
    process: multiprocessing.Process = context.Process(target=_run, args=(setup, connection), daemon=False)
    parent = multiprocessing.current_process()
    with _lock, _main_script_hidden(), ExitStack() as stack:
        stack.callback(setattr, parent, "daemon", parent.daemon)
        # A daemon may not have children, but a worker of a ``multiprocessing.Pool`` may train, too.
        # The watchdog ends its children.
        parent.daemon = False
        _with_signals_blocked(process.start)
    return process


def _with_signals_blocked(start: Callable[[], Any]) -> Any:
    """Calls ``start`` in a thread that blocks Ctrl-C and SIGTERM, waits, and returns its result.

    ``start`` starts a process. That process inherits the signal mask, so Ctrl-C doesn't end it
    before it has installed its handlers.
    """
    result: Future[Any] = Future()

    def run() -> None:
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals())
            # Otherwise multiprocessing starts the tracker later, which unblocks the signals.
            resource_tracker.ensure_running()
            signal.pthread_sigmask(signal.SIG_BLOCK, ending_signals())
            result.set_result(start())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="starting a process", daemon=True).start()
    return result.result(START_LIMIT_S)


@contextmanager
def _main_script_hidden() -> Iterator[None]:
    """Keeps processes that start in the ``with`` block independent of the user's main script.

    It temporarily changes ``__main__``, the start method and environment variables. Otherwise the
    interpreters that ``multiprocessing`` starts would:

    * run the script again, which may train;
    * look for the script's start method, which joblib may have replaced;
    * import from the working directory first, which may have a random.py;
    * inherit the variable STARTED_BY_ZPALA, so that this process's watchdog would kill them.
    """
    script = sys.modules["__main__"]
    without_file = ModuleType("__main__")
    for name, value in vars(script).copy().items():
        if not name.startswith("__"):
            vars(without_file)[name] = value
    with ExitStack() as stack:
        stack.callback(sys.modules.update, __main__=script)
        sys.modules["__main__"] = without_file
        start_method = multiprocessing.get_start_method(allow_none=True)
        stack.callback(multiprocessing.set_start_method, start_method, force=True)
        multiprocessing.set_start_method(None, force=True)
        if MARK in os.environ:
            stack.callback(os.environ.__setitem__, MARK, os.environ.pop(MARK))
        if "PYTHONSAFEPATH" not in os.environ:
            stack.callback(os.environ.pop, "PYTHONSAFEPATH", None)
            os.environ["PYTHONSAFEPATH"] = "1"
        yield


@functools.cache
def _short_path(folder: str) -> str:
    """Returns ``folder``, or a short alias in /proc if it is too long to hold a Unix socket.

    Socket paths have at most 107 characters, and batch systems give every job a temporary folder
    with a long path.
    """
    if len(folder) <= _TEMPORARY_FOLDER_MAX:
        return folder
    descriptor = os.open(folder, os.O_RDONLY)
    return f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"


@atexit.register
def _close_children() -> None:
    """Kills all child processes at exit, or ``multiprocessing`` would wait for them forever."""
    for child in list(_children):
        child.close()


# ---- in the child --------------------------------------------------------------------------------


def _close_parent_ends() -> None:
    """Closes the parent's pipe ends in a forked process, or children would not see EOF when the parent dies."""
    while _children:
        _children.pop()._parent_ends.close()  # noqa: SLF001  # the class belongs to this module


os.register_at_fork(after_in_child=_close_parent_ends)


def _run(setup: _Setup, connection: Connection) -> None:
    """Sets up the new child process, then receives a function from the parent and calls it."""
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
    # The user's code may choose its own start method, as in a new program.
    multiprocessing.set_start_method(None, force=True)
    os.set_inheritable(connection.fileno(), False)
    connection.send_bytes(b"ready")
    function, arguments, pickles = connection.recv()
    add_pickles(pickles)
    function(connection, *arguments)
