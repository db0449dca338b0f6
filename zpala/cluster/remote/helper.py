"""The program that serves the launcher on the machine of one node, over stdin and stdout.

It ends when the connection closes or stays silent. The node runs in a session of its own, so it
outlives the helper. A shell waits for the node and writes down its exit status. If the machine
goes down, the shell ends first, so a node without an exit status has not ended by itself.
"""

from __future__ import annotations

import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from zpala.cluster.remote import messages
from zpala.cluster.remote.messages import (
    ListedCheckpoint,
    ListedFile,
    NodeAnswer,
    NodeView,
    Place,
    Reply,
)
from zpala.errors import Error
from zpala.gossip import codec
from zpala.gossip.hosts import Host, HostList, parse_hosts
from zpala.network.binding import PortInUse, claim_rank
from zpala.network.keys import read_key
from zpala.network.status_client import THREADS, ask
from zpala.runs.checkpoints import (
    BEST,
    checkpoint_paths,
    fingerprint,
    newest_env_steps,
    portable_files,
)
from zpala.runs.directory import directory_name, is_locked, lock, node_path
from zpala.system.line_buffer import PIPE_BYTES
from zpala.system.stdio import STDERR, STDOUT
from zpala.system.watchdog import MARK
from zpala.version import __version__

IDLE_S = 30  # The helper exits after this much silence; sshd may need hours to notice a dead link.
REACH_S = 4.0
KILL_S = 10.0
OUTPUT_BYTES = 1 << 14  # maximum size of a node's stderr in one answer

_OUTPUT = "output.txt"
_PID = "pid"
_SHIPPED = "shipped.json"
_STATUS = "exit-status-"  # The generation is appended. The file is empty while the node trains.
_SCRIPT = """\
# Written by zpala launch. The inner shell becomes the node, so its process id is the node's.
sh -c 'echo $$ > "$0"; exec "$@"' {pid} {command}
echo $? > {status}
"""


class Helper:
    """Executes the remote calls of ``zpala launch --peers`` on the machine of one node.

    It stores uploaded files, starts and signals the node, and reads its results. Each public method
    is one remote call, and ``open`` must be the first.
    """

    def __init__(self) -> None:
        self._folder = Path()
        self._name = ""
        self._is_new = False  # this helper has created the folder, and has released no node
        self._listener: socket.socket | None = None
        self._held: subprocess.Popen[bytes] | None = None  # a node that waits for ``release``
        self._status_file = Path()  # the file for that node's exit status

    def open(self, run: str, name: str) -> Place:
        """Sets the node that later calls refer to, and returns the paths of its folder and Python.

        The folder is ~/zpala-runs/``run``/``name``. It is not created yet.
        """
        self._folder = Path.home().resolve() / messages.RUNS / run / directory_name(name)
        self._name = name
        return Place(folder=str(self._folder), python=sys.executable)

    def view(self, generation: int, output_size: int) -> NodeView:
        """Returns a snapshot of the node's process, new stderr, files and checkpoints.

        Args:
            generation: Counts how often the whole run was started. Exit statuses of earlier starts
                are ignored.
            output_size: Number of bytes of the node's stderr that the caller has already.
        """
        running = is_locked(self._folder)  # first, so that the files of an ended node are complete
        status_file = self._folder / f"{_STATUS}{generation}"
        status = status_file.read_text().strip() if status_file.exists() else None
        output, output_size = _tail(self._folder / _OUTPUT, output_size)
        growing = self._stats(messages.GROWING)
        replaced = self._stats(messages.REPLACED)
        return NodeView(
            running=running,
            checked=self._is_checked(),
            started=status is not None,
            exit_code=int(status) if status and not running else None,
            output=output,
            output_size=output_size,
            growing={name: stat.st_size for name, stat in growing.items()},
            replaced={name: _listed(stat) for name, stat in replaced.items()},
            checkpoints=self.checkpoints(),
            env_steps=newest_env_steps(self._directory / "checkpoints"),
        )

    def checkpoints(self) -> dict[str, ListedCheckpoint]:
        """Returns the checksum and file sizes of each complete checkpoint, by its folder's name.

        The best checkpoint comes first, then the others from oldest to newest.
        """
        folder = self._directory / "checkpoints"
        listed = {}
        for path in (folder / BEST, *checkpoint_paths(folder)):
            with suppress(FileNotFoundError):  # the node is just removing it
                if files := portable_files(path):
                    sizes = {file.name: file.stat().st_size for file in files}
                    listed[path.name] = ListedCheckpoint(fingerprint=fingerprint(path), sizes=sizes)
        return listed

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Reads up to ``size`` bytes of the node's file ``name``, from ``offset`` on.

        The result is empty if the file has been deleted.
        """
        try:
            with (self._directory / name).open("rb") as file:
                file.seek(offset)
                return file.read(size)
        except FileNotFoundError:
            return b""

    def missing(self, files: Sequence[tuple[str, int, int]]) -> list[str]:
        """Returns the names of the ``files`` that need uploading, as they are absent or differ.

        Each file is (path in the node's folder, size in bytes, modification time in ns).
        """
        return [name for name, *facts in files if _size_and_time(self._folder / name) != facts]

    def keep_shipped(self, names: Sequence[str]) -> None:
        """Deletes earlier uploads that are not in ``names``, and saves the list for next time."""
        listing = self._folder / _SHIPPED
        with suppress(FileNotFoundError, ValueError):
            for name in set(json.loads(listing.read_text())) - set(names):
                (self._folder / name).unlink(missing_ok=True)
        listing.write_text(json.dumps(names))

    def set_aside(self) -> None:
        """Moves the node's logs and checkpoints to a new folder outdated-*, unless the node runs.

        This makes room for newer ones that the caller is about to upload.
        """
        if not is_locked(self._folder):
            folder = tempfile.mkdtemp(prefix="outdated-", dir=self._folder)
            (self._folder / messages.RUN).rename(Path(folder, messages.RUN))

    def free_bytes(self) -> int:
        """Returns the free space on the disk of the node's folder."""
        nearest = next(path for path in (self._folder, *self._folder.parents) if path.exists())
        return shutil.disk_usage(nearest).free

    def write(self, pieces: Sequence[tuple[str, int, bytes, int, int | None]]) -> None:
        """Writes pieces of files into the node's folder. A piece at offset 0 replaces the file.

        Each piece is (relative path, offset, data, permissions, modification time in ns or None).
        """
        if not self._folder.exists():
            self._folder.mkdir(mode=0o700, parents=True)
            self._is_new = True
        for name, offset, data, mode, modified_ns in pieces:
            path = self._folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if offset == 0:
                path.unlink(missing_ok=True)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
                file.seek(offset)
                file.write(data)
            if modified_ns is not None:
                os.utime(path, ns=(modified_ns, modified_ns))

    def listen(self, hosts_text: str, address: str | None) -> bool:
        """Opens the node's port before the node does, so that other machines can test reaching it.

        ``hosts_text`` is the content of hosts.txt, and ``address`` the address to bind (the setting
        ``node.listen``). Returns False if the port is in use. ``release`` closes the port again.
        """
        hosts = parse_hosts(hosts_text, messages.HOSTS)
        try:
            claim = claim_rank(hosts, name=self._name, listen=address, insecure=True)
        except PortInUse:
            return False
        self._listener = claim.listener
        self._listener.setblocking(True)
        arguments = (self._listener, self._token(self._name))
        threading.Thread(target=_serve_token, args=arguments, daemon=True).start()
        return True

    def reach(self, hosts_text: str, names: Sequence[str]) -> dict[str, str]:
        """Tests whether this machine can connect to the ports of the nodes ``names``.

        ``hosts_text`` is the content of hosts.txt. Returns the reason of each failure, by node
        name.
        """
        hosts = [host for host in parse_hosts(hosts_text, messages.HOSTS) if host.name in names]
        with ThreadPoolExecutor(2 * THREADS) as pool:
            reasons = pool.map(
                lambda host: _connection_problem(host, self._token(host.name)), hosts
            )
        return {host.name: reason for host, reason in zip(hosts, reasons, strict=True) if reason}

    def start(
        self,
        generation: int,
        arguments: Sequence[str],
        cwd: str,
        variables: Mapping[str, str],
    ) -> None:
        """Starts the node's process, which checks this machine but trains only after ``release``.

        Args:
            generation: Counts how often the whole run was started. Each start has its own file for
                the exit status.
            arguments: The node's command line, without the word ``zpala``.
            cwd: The node's working directory, which is created if necessary.
            variables: Additional environment variables.
        """
        command = [sys.executable, "-P", "-m", "zpala.cluster.remote.checked_node", "zpala"]
        script = self._folder / "start.sh"
        self._status_file = self._folder / f"{_STATUS}{generation}"
        descriptor = lock(self._folder)  # the shell and the node inherit it
        try:
            if not is_locked(self._folder):
                raise Error(
                    f"{self._folder} has no file locks, so a running node can't be recognised. "
                    f"Make ~/{messages.RUNS} a link to a folder on another file system."
                )
            text = _SCRIPT.format(
                pid=shlex.quote(str(self._folder / _PID)),
                command=shlex.join([*command, *arguments]),
                status=shlex.quote(str(self._status_file)),
            )
            script.write_bytes(os.fsencode(text))
            (self._folder / _PID).unlink(missing_ok=True)
            self._status_file.unlink(missing_ok=True)
            Path(cwd).mkdir(parents=True, exist_ok=True)
            with (self._folder / _OUTPUT).open("wb") as output:
                self._held = subprocess.Popen(
                    ["/bin/sh", script],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=output,
                    bufsize=0,
                    cwd=cwd,
                    env=_environment(variables),
                    pass_fds=[descriptor],
                    start_new_session=True,
                )
        finally:
            os.close(descriptor)

    def release(self) -> None:
        """Tells the node, which has been waiting since ``start``, to begin training.

        From now on, the node keeps running when this process or the ssh connection ends.
        """
        node: Any = self._held
        self._stop_listening()
        self._status_file.touch()
        self._held = None
        self._is_new = False
        with suppress(BrokenPipeError):  # its checks have failed, and its exit status tells so
            node.stdin.write(b"\n")
        threading.Thread(target=node.communicate, daemon=True).start()  # leaves no zombie

    def signal(self, number: int) -> bool:
        """Sends the signal ``number`` to the node's process. Returns False if there is none."""
        try:
            if not is_locked(self._folder):
                return False
            os.kill(int((self._folder / _PID).read_text()), number)
        except (FileNotFoundError, ProcessLookupError, ValueError):
            return False
        return True

    def ask(self, answer_s: float) -> NodeAnswer:
        """Queries the node on this machine for its status, and waits up to ``answer_s`` seconds.

        The query is made from here because the user's machine may not reach the node's port.
        """
        hosts = parse_hosts((self._folder / messages.HOSTS).read_text(), messages.HOSTS)
        only_this_node = HostList(tuple(host for host in hosts if host.name == self._name))
        (answer,) = ask(only_this_node, [read_key(self._folder / messages.KEY)], answer_s)
        return NodeAnswer(
            status=None if answer.status is None else codec.encode(answer.status),
            round_trip_s=answer.round_trip_s,
            problem=answer.problem,
            advice=answer.advice,
        )

    def close(self) -> None:
        """Undoes an unfinished start when the connection ends. A node that trains is left alone.

        It frees the node's port, kills a node that still waits for permission to train, and deletes
        the node's folder if this connection created it and it has no results.
        """
        self._stop_listening()
        if self._held is not None and self._held.poll() is None:
            os.killpg(self._held.pid, signal.SIGKILL)
            self._held.wait(KILL_S)
        elif is_locked(self._folder):  # the helper of a later connection may have started a node
            return
        if self._held is not None:
            self._status_file.unlink(missing_ok=True)
        if self._is_new and not (self._folder / messages.RUN).exists():
            shutil.rmtree(self._folder, ignore_errors=True)
            with suppress(OSError):  # they hold the folders of other nodes or runs
                self._folder.parent.rmdir()
                self._folder.parent.parent.rmdir()

    @property
    def _directory(self) -> Path:
        """The directory with the node's logs, metrics and checkpoints, inside its run directory."""
        return node_path(self._folder / messages.RUN, self._name)

    def _token(self, name: str) -> bytes:
        """Returns the bytes that identify the node ``name`` of this run in the connectivity test.

        Its machine sends them to every caller, as proof that no other program has the port.
        """
        return f"{self._folder.parent.name} {name}\n".encode()

    def _stop_listening(self) -> None:
        """Closes the socket of the connectivity test, so that the node can bind its port."""
        if self._listener is not None:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # ends the ``accept`` of the other thread
            self._listener.close()
            self._listener = None

    def _is_checked(self) -> bool:
        """Returns whether the started node has passed its checks, and now waits to train."""
        node: Any = self._held
        if node is None or node.poll() is not None:
            return False
        readable, _, _ = select.select([node.stdout], [], [], 0.0)
        return bool(readable) and not self._status_file.exists()

    def _stats(self, pattern: str) -> dict[str, os.stat_result]:
        """Returns ``stat`` of the node's files whose relative paths match the regex ``pattern``."""
        folders = (self._directory, self._directory / "tb", self._directory / "records")
        paths = [path for folder in folders for path in sorted(folder.glob("*"))]
        files = {str(path.relative_to(self._directory)): path for path in paths}
        return {name: path.stat() for name, path in files.items() if re.fullmatch(pattern, name)}


def _environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables for the node's process: inherited ones plus ``variables``.

    zpala's own variables are not inherited: the node's arguments have all settings, and the node
    must not end with ``zpala launch``. The folder of this Python is put first in PATH.
    """
    ignored = ("ZPALA_", MARK)
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(ignored)}
    environment = {**inherited, **variables}
    programs = os.path.dirname(sys.executable)  # packages install their simulators there
    environment["PATH"] = programs + os.pathsep + inherited.get("PATH", os.defpath)
    if "PYTHONPATH" in inherited and "PYTHONPATH" in variables:
        environment["PYTHONPATH"] += os.pathsep + inherited["PYTHONPATH"]
    return environment


def _listed(stat: os.stat_result) -> ListedFile:
    """Returns a file's size, with a version string made of its inode and modification time."""
    return ListedFile(size=stat.st_size, version=f"{stat.st_ino} {stat.st_mtime_ns}")


def _size_and_time(path: Path) -> list[int]:
    """Returns [size in bytes, modification time in ns] of a file, or [] if there is none."""
    if not path.is_file():
        return []
    stat = path.stat()
    return [stat.st_size, stat.st_mtime_ns]


def _tail(path: Path, offset: int) -> tuple[bytes, int]:
    """Returns the bytes of a file after ``offset``, and the offset for the next call.

    If there are more than ``OUTPUT_BYTES``, only the last ones are returned.
    """
    if not path.exists():
        return b"", 0
    with path.open("rb") as file:
        file.seek(max(offset, path.stat().st_size - OUTPUT_BYTES))
        return file.read(OUTPUT_BYTES), file.tell()


def _serve_token(listener: socket.socket, token: bytes) -> None:
    """Sends ``token`` on every connection that ``listener`` accepts, until it is closed."""
    with suppress(OSError):  # the listener is closed
        while True:
            caller, _ = listener.accept()
            with caller, suppress(OSError):
                caller.sendall(token)


def _connection_problem(host: Host, token: bytes) -> str:
    """Connects to the port of ``host`` as a test, and returns the reason for a failure, or "".

    The port must answer with the bytes ``token``. Otherwise another program has it.
    """
    try:
        with socket.create_connection((host.address, host.port), REACH_S) as connection:
            answer = connection.recv(len(token))
    except OSError as error:
        return error.strerror or str(error)
    return "" if answer == token else "another program answers"


def _read(size: int) -> bytes:
    """Reads up to ``size`` bytes from stdin, and resets this process's idle timeout."""
    data = os.read(0, min(size, PIPE_BYTES))
    signal.alarm(IDLE_S)
    return data


def _write(descriptor: int, data: bytes) -> None:
    """Writes all of ``data`` to ``descriptor``, and keeps resetting this process's idle timeout."""
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest[:PIPE_BYTES]) :]
        signal.alarm(IDLE_S)


def _raise_eof(number: int, frame: FrameType | None) -> None:
    """Handles a signal by raising EOFError, which ends this process as a closed connection does."""
    raise EOFError


def _serve(helper: Helper, method: str, arguments: Mapping[str, Any]) -> Reply:
    """Calls ``helper.<method>(**arguments)``, and returns its result or its error as a reply."""
    try:
        return Reply(result=getattr(helper, method)(**arguments))
    except Error as error:
        return Reply(error=str(error))
    except OSError as error:
        problem = f"{error.filename or '~/' + messages.RUNS}: {error.strerror or error}"
        advice = f"Solve this, or make ~/{messages.RUNS} there a link to another folder."
        return Reply(error=f"{problem}. {advice}")


def main() -> None:
    """Reads calls of ``Helper`` methods from stdin, executes them, and writes replies to stdout.

    It returns when the ssh connection closes, or is silent for ``IDLE_S`` seconds.
    """
    answers = os.dup(STDOUT)
    os.dup2(STDERR, STDOUT)  # output of a library must not get between the messages
    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, _raise_eof)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with closing(Helper()) as helper, suppress(EOFError, ConnectionError):
        try:
            _write(answers, b"\n" + messages.GREETING + __version__.encode() + b"\n")
            while True:
                reply = _serve(helper, *messages.receive(_read))
                _write(answers, messages.encode(reply.model_dump()))
        finally:
            signal.alarm(0)


if __name__ == "__main__":
    main()
