"""The RPC server that the launcher runs on the machine of one node, over stdin and stdout.

It stops serving when the connection closes or is idle for too long. The node runs in its own session, so it outlives
the connection. A shell waits for the node and records its exit status. If the machine goes down, the shell ends first,
so a missing exit status means that the node has not ended by itself.
"""

import json
import os
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from zpala.cluster.reconciler import ProcessStage
from zpala.cluster.remote import messages
from zpala.cluster.remote.file_sync import PARTIAL, LocalFolder, digest_of, node_files
from zpala.cluster.remote.messages import RelayedStatus, RemoteNodeListing, RemotePaths, RpcReply
from zpala.cluster.status_query_backend import StatusQueryBackend
from zpala.cluster.timeouts import CLOSE_S
from zpala.errors import Error, NetworkError
from zpala.gossip import codec
from zpala.gossip.hosts import Host, parse_hosts
from zpala.runs.checkpoints import newest_state
from zpala.runs.directory import (
    EVALUATION_LOG,
    STOP_REQUEST,
    directory_name,
    is_locked,
    lock,
    node_path,
    write_atomically,
)
from zpala.runs.process_status import read_process_facts
from zpala.system.output_rate_limit import PIPE_BYTES, limit_output
from zpala.system.stdio import STDERR, STDOUT
from zpala.system.watchdog import MARK
from zpala.transport.keys import read_key
from zpala.transport.rank_claim import PortInUse, claim_rank
from zpala.version import exact_version

IDLE_S = 30  # The helper stops serving after this much silence; sshd may need hours to notice a dead link.
REACH_S = 4.0
OUTPUT_BYTES = 1 << 14  # maximum size of a node's stderr in one answer

_ENDING_SIGNALS = (signal.SIGALRM, signal.SIGHUP, signal.SIGTERM)
_PID = "pid"
_SHIPPED = "shipped.json"
_LAUNCH = "launch"  # The file exists once the process is released, and names its launch.
_STATUS = "exit-status"
_START = "start.sh"
# ``tidy`` deletes these files although they are not fetched: the launcher has copies, or they contain no results.
_HELPER_FILES = (
    messages.OUTPUT,
    _PID,
    _LAUNCH,
    _STATUS,
    _START,
    messages.HOSTS,
    messages.CONFIG,
    messages.MANIFEST,
    messages.KEY,
)
_RUN_FILES = ("config.toml", "hosts.txt", "run.json", STOP_REQUEST)
_NODE_FILES = (EVALUATION_LOG, STOP_REQUEST)
_SCRIPT = """\
# Written by zpala launch. The inner shell becomes the node, so its process id is the node's.
sh -c 'echo $$ > "$0"; exec "$@"' {pid} {command}
echo $? > {status}
"""


class HelperRpcServer:
    """The RPC server on a node's machine. The launcher calls its public methods remotely, beginning with ``open``."""

    def __init__(self) -> None:
        self._folder = Path()
        self._name = ""
        self._is_new = False  # This helper has created the folder, and has released no node.
        self._listener: socket.socket | None = None
        self._held: Any = None  # the ``Popen`` of a node that waits for ``release``
        self._stop_limit_s: float | None = None  # see ``stop_on_close``
        self.reaper: threading.Thread | None = None  # the thread that waits for the node released last

    def open(self, run: str, name: str) -> RemotePaths:
        """Selects the node ``name`` of ``run`` for all later calls, and returns its paths. It creates no folder."""
        self._folder = (Path.home() / messages.RUNS / run / directory_name(name)).resolve()
        self._name = name
        return RemotePaths(folder=str(self._folder), python=sys.executable)

    def view(self, launch: str, output_size: int) -> RemoteNodeListing:
        """Returns a snapshot of the node's process and files, with its stderr from the offset ``output_size`` on.

        ``launch`` identifies the current launch: a digest of the manifest and hosts.txt, followed by a nonce. An exit
        status from another launch is ignored. A process that was launched with another digest is reported as OUTDATED.
        """
        stage = self._stage(launch)  # first, so that the files of an ended node are complete
        has_ended = stage is ProcessStage.ENDED or (stage is ProcessStage.IDLE and self._held is not None)
        output, output_size = _tail(self._folder / messages.OUTPUT, output_size)
        facts = read_process_facts(self._directory)
        state = newest_state(self._directory)
        return RemoteNodeListing(
            stage=stage,
            exit_code=self._number(_STATUS) if has_ended else None,
            has_reason=facts is not None and facts.reason is not None,
            listens=self._listener is not None,
            output=output,
            output_size=output_size,
            files=node_files(self._directory),
            env_steps=None if state is None else state.env_steps,
        )

    def files(self, folder: str, operation: str, arguments: Sequence[object]) -> object:
        """Calls a method of ``LocalFolder`` for ``folder``, a path relative to the node's folder."""
        if operation == "write" and not self._folder.exists():
            self._folder.mkdir(mode=0o700, parents=True)
            self._is_new = True
        return getattr(LocalFolder(self._folder / folder, private=True), operation)(*arguments)

    def keep_shipped(self, digests: Mapping[str, str]) -> None:
        """Records ``digests`` (file name to digest) as the current upload, and deletes the files of earlier uploads.

        A file is kept if it is in ``digests``, or if it was modified on this machine.
        """
        changed = self._differing(self._uploads())
        for name in self._uploads().keys() - digests.keys() - changed.keys():
            (self._folder / name).unlink(missing_ok=True)
        (self._folder / _SHIPPED).write_text(json.dumps({**changed, **digests}))

    def set_aside_changed(self, digests: Mapping[str, str]) -> str:
        """Moves code and data files edited on this machine to a backup folder. Returns that folder, or "" if none.

        It moves earlier uploads that have since changed, and any other files that the next upload would overwrite.
        ``digests`` has the digests of the next upload, by file name.
        """
        changed = self._differing({**digests, **self._uploads()})
        names = [name for name in changed if name.startswith(f"{messages.FILES}/")]
        if not names or is_locked(self._folder):
            return ""
        folder = tempfile.mkdtemp(prefix="changed-", dir=self._folder)
        for name in names:
            Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
            (self._folder / name).rename(Path(folder, name))
        return folder

    def set_aside(self) -> None:
        """Moves the node's outdated logs and checkpoints to a backup folder, before the launcher uploads newer ones."""
        if not is_locked(self._folder):
            folder = tempfile.mkdtemp(prefix="outdated-", dir=self._folder)
            (self._folder / messages.RUN).rename(Path(folder, messages.RUN))

    def listen(self, hosts_text: str, address: str | None) -> None:
        """Listens on the node's port until ``release``, so that other machines can test whether they reach it."""
        self._stop_listening()
        hosts = parse_hosts(hosts_text, messages.HOSTS)
        try:
            claim = claim_rank(hosts, name=self._name, listen=address, insecure=True)
        except PortInUse:
            port = next(host.port for host in hosts if host.name == self._name)
            raise NetworkError(
                f"port {port} is in use. If an earlier run has it, stop that: zpala stop "
                "runs/latest. Otherwise choose another port; 'ss -ltnp' there shows the program."
            ) from None
        self._listener = claim.listener
        self._listener.setblocking(True)
        arguments = (self._listener, self._token(claim.rank))
        threading.Thread(target=_serve_token, args=arguments, daemon=True).start()

    def reach(self, hosts_text: str, ranks: Sequence[int]) -> list[str]:
        """Tests TCP connections to the ports of the nodes ``ranks``, and returns each failure's address and reason."""
        hosts = parse_hosts(hosts_text, messages.HOSTS)
        with ThreadPoolExecutor(64) as pool:
            reasons = pool.map(lambda rank: _connection_problem(hosts[rank], self._token(rank)), ranks)
        return list(filter(None, reasons))

    def start(self, cwd: str, variables: Mapping[str, str]) -> None:
        """Starts the node's process, which runs the preflight check and then waits for ``release`` before it trains."""
        folder = self._folder
        command = [sys.executable, "-P", "-m", "zpala.cluster.remote.bootstrap", "zpala", "node"]
        command += ["--peers", str(folder / messages.HOSTS), str(folder / messages.CONFIG)]
        command += ["--name", self._name, "--resume", "auto"]
        # The shell and the node inherit the lock, so there are never two processes of a node.
        descriptor = lock(folder)
        try:
            if not is_locked(folder):
                raise Error(
                    f"{folder} has no file locks, so a running node can't be recognised. "
                    f"Make ~/{messages.RUNS} a link to a folder on another file system."
                )
            text = _SCRIPT.format(
                pid=shlex.quote(str(folder / _PID)),
                command=shlex.join(command),
                status=shlex.quote(str(folder / _STATUS)),
            )
            (folder / _START).write_bytes(os.fsencode(text))
            for name in (_LAUNCH, _STATUS, _PID, messages.OUTPUT):
                (folder / name).unlink(missing_ok=True)
            Path(cwd).mkdir(parents=True, exist_ok=True)
            with (folder / messages.OUTPUT).open("ab") as output:
                self._held = subprocess.Popen(
                    ["/bin/sh", folder / _START],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=output,
                    bufsize=0,
                    cwd=cwd,
                    env=_environment(variables),
                    pass_fds=[descriptor],
                    start_new_session=True,
                )
            limit_output(folder / messages.OUTPUT, self._held.poll)
        finally:
            os.close(descriptor)

    def release(self, launch: str) -> None:
        """Lets the node, which waits after its preflight check, begin to train. It now outlives the ssh connection."""
        node = self._held
        if node is None:  # An earlier connection started the node, and the node has ended with that connection.
            return
        self._stop_listening()
        (self._folder / _LAUNCH).write_text(launch)
        self._held = None
        self._is_new = False
        with suppress(BrokenPipeError):  # It has just ended, and its exit status tells so.
            node.stdin.write(b"\n")
        self.reaper = threading.Thread(target=node.communicate, daemon=True)
        self.reaper.start()

    def stop_on_close(self, limit_s: float) -> None:
        """Lets ``close`` stop a training node, which is killed if its checkpoint takes over ``limit_s`` seconds."""
        self._stop_limit_s = limit_s

    def replace_hosts(self, hosts_text: str) -> None:
        """Replaces the node's hosts.txt. A running node reads the new addresses by itself."""
        write_atomically(self._folder / messages.HOSTS, hosts_text, 0o600)

    def signal(self, number: int) -> None:
        deadline = time.monotonic() + CLOSE_S
        while is_locked(self._folder) and time.monotonic() < deadline:
            if pid := self._number(_PID):  # A new process needs a moment to write it.
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
                return
            time.sleep(0.05)

    def ask(self, answer_s: float) -> RelayedStatus:
        """Queries the node's status for the launcher, which may be unable to reach it. ``answer_s`` is the timeout."""
        hosts = parse_hosts((self._folder / messages.HOSTS).read_text(), messages.HOSTS)
        host = next(host for host in hosts if host.name == self._name)
        key = read_key(self._folder / messages.KEY)
        try:
            observed_status = StatusQueryBackend(host, self._directory, key, answer_s, launched=True).observe()
        except Error as error:
            return RelayedStatus(problem=str(error))
        status = None if observed_status.status is None else codec.encode(observed_status.status)
        return RelayedStatus(phase=observed_status.phase, status=status, round_trip_s=observed_status.round_trip_s)

    def tidy(self, fetched: Mapping[str, Sequence[object]]) -> bool:
        """Deletes the uploads, the ``fetched`` files and zpala's bookkeeping files. Returns whether any files remain.

        ``fetched`` lists the node's files that the launcher has downloaded, in the format of ``node_files``. Replay
        buffers in checkpoints, backup folders and the files that the user's code has written remain.
        """
        if not self._folder.exists() or is_locked(self._folder):
            return self._folder.exists()
        self.keep_shipped({})
        files = node_files(self._directory)
        copied = [name for name, entry in files.items() if entry == tuple(fetched.get(name, ()))]
        for name in reversed(copied):
            (self._directory / name).unlink()
        notes = [self._folder / name for name in _HELPER_FILES]
        notes += [self._folder / messages.RUN / name for name in _RUN_FILES]
        notes += [self._directory / name for name in _NODE_FILES]
        notes += self._folder.rglob(f"{PARTIAL}*")
        if not self._differing(self._uploads()):
            notes.append(self._folder / _SHIPPED)
        for file in notes:
            file.unlink(missing_ok=True)
        for folder in (self._folder / "trusted", *self._folder.rglob("__pycache__")):
            shutil.rmtree(folder, ignore_errors=True)
        self._remove_empty_folders()
        return self._folder.exists()

    def close(self) -> None:
        """Kills a node that still waits for ``release``, and deletes its folder if this connection created it.

        A training node continues, unless ``stop_on_close`` was called.
        """
        self._stop_listening()
        for number in (signal.SIGTERM, signal.SIGKILL):
            if self._stop_limit_s is not None and self.reaper is not None and self.reaper.is_alive():
                self.signal(number)
                self.reaper.join(self._stop_limit_s)
        if self._held is not None and self._held.poll() is None:
            os.killpg(self._held.pid, signal.SIGKILL)
            self._held.wait(CLOSE_S)
        elif is_locked(self._folder):  # The helper of a later connection may have started a node.
            return
        if self._is_new and not (self._folder / _LAUNCH).exists():
            shutil.rmtree(self._folder, ignore_errors=True)
            self._remove_empty_folders()

    @property
    def _directory(self) -> Path:
        return node_path(self._folder / messages.RUN, self._name)

    def _uploads(self) -> dict[str, str]:
        """Returns the digest that each file had when it was uploaded to this machine, by file name."""
        with suppress(FileNotFoundError, ValueError):
            return dict(json.loads((self._folder / _SHIPPED).read_text()))
        return {}

    def _differing(self, digests: Mapping[str, str]) -> dict[str, str]:
        """Returns the items of ``digests`` (file name to digest) whose files on this machine have another digest."""
        return {
            name: digest
            for name, digest in digests.items()
            if (self._folder / name).is_file() and digest_of(self._folder / name) != digest
        }

    def _stage(self, launch: str) -> ProcessStage:
        is_running = is_locked(self._folder)
        released = ""
        with suppress(FileNotFoundError):
            released = (self._folder / _LAUNCH).read_text()
        if is_running and released.split()[:1] == launch.split()[:1]:
            return ProcessStage.TRAINING
        if released == launch:
            return ProcessStage.ENDED
        if self._held is not None and self._held.poll() is None:
            is_ready, _, _ = select.select([self._held.stdout], [], [], 0.0)
            return ProcessStage.READY if is_ready and not self._number(_STATUS) else ProcessStage.CHECKING
        return ProcessStage.OUTDATED if is_running and is_locked(self._folder) else ProcessStage.IDLE

    def _number(self, name: str) -> int | None:
        """Returns the integer in the file ``name`` of the node's folder, or None if that file is missing or empty."""
        with suppress(OSError, ValueError):
            return int((self._folder / name).read_text())
        return None

    def _token(self, rank: int) -> bytes:
        """Returns the bytes with which the node ``rank`` identifies itself in the connectivity test before training."""
        return f"{self._folder.parent.name} {rank}\n".encode()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # ends the other thread's ``accept``
            self._listener.close()
            self._listener = None

    def _remove_empty_folders(self) -> None:
        inner = [Path(folder) for folder, _, _ in os.walk(self._folder, topdown=False)]
        for folder in (*inner, self._folder.parent, Path.home() / messages.RUNS):
            with suppress(OSError):
                os.rmdir(folder)


def _environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables for the node's process: inherited ones plus ``variables``.

    zpala's own variables are not inherited: the node's arguments have all settings, and the node
    must not end with ``zpala launch``. The folder of this Python is put first in PATH.
    """
    ignored = ("ZPALA_", MARK)
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(ignored)}
    environment = {**inherited, **variables}
    programs = os.path.dirname(sys.executable)  # packages install their simulator programs there
    environment["PATH"] = programs + os.pathsep + environment.get("PATH", os.defpath)
    if "PYTHONPATH" in inherited and "PYTHONPATH" in variables:
        environment["PYTHONPATH"] += os.pathsep + inherited["PYTHONPATH"]
    return environment


def _tail(path: Path, offset: int) -> tuple[bytes, int]:
    """Returns a file's bytes after ``offset``, but at most the last ``OUTPUT_BYTES``, and the offset of its end."""
    if not path.exists():
        return b"", 0
    with path.open("rb") as file:
        size = path.stat().st_size
        if size < offset:  # The file has been trimmed.
            offset = 0
        file.seek(max(offset, size - OUTPUT_BYTES))
        return file.read(OUTPUT_BYTES), file.tell()


def _serve_token(listener: socket.socket, token: bytes) -> None:
    with suppress(OSError):  # The listener is closed.
        while True:
            caller, _ = listener.accept()
            with caller, suppress(OSError):
                caller.sendall(token)


def _connection_problem(host: Host, token: bytes) -> str:
    """Connects to ``host``, and returns "" if it sends ``token``, or else its address and what went wrong."""
    try:
        with socket.create_connection((host.address, host.port), REACH_S) as connection:
            answer = connection.recv(len(token))
    except OSError as error:
        return f"{host.host_port} ({error.strerror or error})"
    return "" if answer == token else f"{host.host_port} (another program answers)"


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
    """Handles a signal by raising EOFError, which has the same effect as a closed connection."""
    raise EOFError


def _serve(helper: HelperRpcServer, method: str, arguments: Mapping[str, Any]) -> RpcReply:
    try:
        return RpcReply(result=getattr(helper, method)(**arguments))
    except Error as error:
        return RpcReply(error=str(error), is_network_error=isinstance(error, NetworkError))
    except OSError as error:
        problem = f"{error.filename or '~/' + messages.RUNS}: {error.strerror or error}"
        advice = f"Solve this, or make ~/{messages.RUNS} there a link to another folder."
        return RpcReply(error=f"{problem}. {advice}")


def _wait_for_node(reaper: threading.Thread) -> None:
    """Tells the launcher to disconnect, and waits for as long as the node runs.

    This process must stay alive: if ``--python`` has started a container, its exit would end the node with it.
    """
    for number in _ENDING_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    with suppress(OSError):
        os.write(STDERR, messages.FAREWELL)
    reaper.join()


def main() -> None:
    """Serves calls of ``HelperRpcServer`` until stdin closes, or is silent for ``IDLE_S`` seconds."""
    answers = os.dup(STDOUT)
    os.dup2(STDERR, STDOUT)  # output of a library must not get between the messages
    for number in _ENDING_SIGNALS:
        signal.signal(number, _raise_eof)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with closing(HelperRpcServer()) as helper, suppress(EOFError, ConnectionError):
        try:
            identity = os.fsencode(f"{exact_version()} {sys.executable}\n")
            _write(answers, b"\n" + messages.GREETING + identity)
            while True:
                request = messages.receive(_read)
                signal.alarm(0)  # Verifying large data takes minutes.
                reply = _serve(helper, *request)
                signal.alarm(IDLE_S)
                _write(answers, messages.encode(reply.model_dump()))
        finally:
            signal.alarm(0)
    if helper.reaper is not None and helper.reaper.is_alive():
        _wait_for_node(helper.reaper)


if __name__ == "__main__":
    main()
