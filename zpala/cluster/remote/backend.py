"""The backend of ``zpala launch --peers``: a node on the machine of its line in hosts.txt."""

import itertools
import os
import re
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Protocol

from zpala.cluster.plan import LaunchPlan
from zpala.cluster.reconciler import (
    STOPPED_CODES,
    AllowTraining,
    FetchFiles,
    NodeAction,
    ObservedNodeStatus,
    ProbeConnectivity,
    ProcessStage,
    SignalNode,
    StartNode,
    ended,
)
from zpala.cluster.remote import messages
from zpala.cluster.remote.connection import SshConnection, Unreachable
from zpala.cluster.remote.file_sync import (
    FILES_PER_MESSAGE,
    FileChanged,
    FileChunk,
    Listing,
    LocalFolder,
    Range,
    copy,
    node_files,
)
from zpala.cluster.remote.messages import RelayedStatus, RemoteNodeListing, RemotePaths
from zpala.cluster.remote.mirror import NodeDirectoryMirror
from zpala.cluster.remote.upload_bundle import UploadBundle
from zpala.config.toml_files import toml_tables
from zpala.errors import FINISHED_CODES, ConfigError, Error, ExitCode, NetworkError, RunDirectoryError, describe_status
from zpala.gossip import codec
from zpala.gossip.hosts import Host
from zpala.gossip.messages import Status
from zpala.runs.directory import node_path
from zpala.runs.log_file import parse_log_line
from zpala.system.logging_setup import Topic
from zpala.system.output_rate_limit import OutputRateLimiter
from zpala.system.stdio import printable

# The longest time without a progress notice during a node's preflight check. Importing PyTorch from a network drive
# takes minutes. A node that waits for its environment prints notices, and has its own timeouts.
CHECK_S = 600.0
TRANSFER_S = 300.0  # time for one message with file content, on a slow link that all nodes share
DIGEST_BYTES_PER_S = 10_000_000  # speed at which a slow disk is read, to verify its files
SHOWN_LINES = 12  # number of output lines to show of a node whose preflight check has failed


class HelperConnection(Protocol):
    """A connection for calls to the helper on a node's machine; see ``SshConnection``."""

    def open(self) -> None: ...

    def call[T](self, result: type[T], method: str, extra_s: float = 0.0, **arguments: object) -> T: ...

    def close(self) -> None: ...

    def install_command(self, python: str, requirement: str) -> str: ...


class SshBackend:
    """Starts, signals and observes the node ``host`` over ssh, and fetches its files into ``run``.

    ``fetches`` enables these downloads, and requires that the caller has locked ``run``. If ``answer_s`` is not 0,
    ``observe`` also queries the node's status with that timeout, until the node is sent a signal.
    """

    poll_s = 0.4

    def __init__(self, plan: LaunchPlan, host: Host, run: Path, *, fetches: bool = True, answer_s: float = 0.0) -> None:
        self.host = host
        self.output: deque[str] = deque(maxlen=1000)  # lines of stderr that have not been shown yet
        self._plan = plan
        self._fetches = fetches
        self._answer_s = answer_s
        self._mirror = NodeDirectoryMirror(node_path(run, host.name))
        self._connection: HelperConnection | None = None
        self._place: RemotePaths | None = None
        self._closed = False
        self._limiter = OutputRateLimiter()
        self._output_size: int | None = None  # None skips the output of an earlier command.
        # During the preflight check: the process's last lines, and the time of its last notice.
        self._check: tuple[deque[str], float] | None = None
        self._failure: Error | None = None

    def observe(self) -> ObservedNodeStatus:
        with self._errors():
            view = self._view()
            observed_status = ObservedNodeStatus(view.stage, failure=self._failure, listens=view.listens)
            if view.stage is ProcessStage.ENDED:
                observed_status = ended(view.exit_code, has_reason=view.has_reason)
            elif view.stage is ProcessStage.TRAINING and self._answer_s:
                observed_status = self._ask()
            return replace(observed_status, fetched=not self._fetches or self._mirror.is_complete(view))

    def perform(self, action: NodeAction) -> None:
        with self._errors():
            match action:
                case StartNode():
                    self._start()
                case ProbeConnectivity(peers=peers):
                    self._probe(peers)
                case AllowTraining():
                    self.call(type(None), "release", launch=self._plan.launch)
                    self.output.extend(self._check[0] if self._check else ())
                    self._check = None
                case SignalNode(number=number):
                    self._check = None  # The signalled process has not failed its preflight check.
                    self.call(type(None), "signal", number=number)
                    self._answer_s = 0.0  # An exiting node may accept a query and never reply.
                case FetchFiles():
                    self._fetch()

    def tidy(self) -> str:
        """Deletes the run's files from the remote machine. Returns the node's folder if files remain in it, or ""."""
        with self._errors():
            fetched = node_files(self._mirror.directory)
            has_files = bool(self._mirror.damaged) or self.call(bool, "tidy", TRANSFER_S, fetched=fetched)
            return printable(self._open()[1].folder) if has_files else ""

    def close(self) -> None:
        """Closes the ssh connection. A training node continues, but a node still in the preflight phase is killed."""
        self._closed = True
        self._disconnect()

    def call[T](self, result: type[T], method: str, extra_s: float = 0.0, **arguments: object) -> T:
        """Calls ``HelperRpcServer.<method>`` on the machine; see ``SshConnection.call``."""
        return self._open()[0].call(result, method, extra_s, **arguments)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Closes a broken connection, so that the next call reconnects, and converts file errors to ``Error``."""
        try:
            yield
        except Unreachable:
            self._disconnect()
            raise
        except FileChanged as error:
            file = printable(error.name.removeprefix(messages.FILES))
            raise ConfigError(
                f"{file} has changed since the run was started, so this machine can't get it. "
                "Restore it, or stop the run and resume it with the new file."
            ) from None
        except OSError as error:
            raise RunDirectoryError(f"{error.filename}: {error.strerror}.") from None

    def _new_connection(self) -> HelperConnection:
        return SshConnection(self.host, self._plan.python, self._plan.setup)

    def _open(self) -> tuple[HelperConnection, RemotePaths]:
        if self._connection is not None and self._place is not None:
            return self._connection, self._place
        connection = self._new_connection()
        self._place = None
        self._connection = connection
        try:
            if self._closed:
                raise Unreachable("the connection was closed.")
            connection.open()
            self._place = connection.call(RemotePaths, "open", run=self._plan.folder, name=self.host.name)
        except Error:
            self._disconnect()
            raise
        return connection, self._place

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        self._check = None  # A process that was not released ends with the connection.
        if connection is not None:
            connection.close()

    def _view(self) -> RemoteNodeListing:
        """Queries the state of the node's process and files, and records new stderr lines and a failed preflight."""
        launch = self._plan.launch
        view = self.call(RemoteNodeListing, "view", launch=launch, output_size=self._output_size or 0)
        now = time.monotonic()
        lines = []
        has_crashed = view.exit_code not in (None, *FINISHED_CODES, *STOPPED_CODES)
        is_new = self._output_size is not None or has_crashed
        if is_new and (view.output or view.stage in (ProcessStage.IDLE, ProcessStage.ENDED)):
            root = f"{self._open()[1].folder}/{messages.FILES}"
            lines = [line.replace(root, "") for line in self._limiter.take(view.output, now)]
        self._output_size = view.output_size
        if (check := self._check) is None:
            self.output.extend(lines)
            return view
        # The other lines of a preflight check are shown with its error, or once the node trains.
        notices = [line for line in lines if parse_log_line(line, 0).topic is Topic.WAIT]
        self.output.extend(notices)
        kept, heard_at = check
        kept.extend(line for line in lines if line not in notices)
        self._check = (kept, now if notices else heard_at)
        if view.stage is ProcessStage.IDLE:
            kept.extend([*self._limiter.take(b"", now), *self._limiter.last_hidden()])
            self._failure = self._failed_check(view.exit_code, printable("\n".join(kept)))
            self._check = None
        elif view.stage is ProcessStage.CHECKING and now > heard_at + CHECK_S and not notices:
            self._failure = ConfigError(f"its preflight check has made no progress for {CHECK_S:g} s.")
            self._disconnect()
        return view

    def _ask(self) -> ObservedNodeStatus:
        answer = self.call(RelayedStatus, "ask", answer_s=self._answer_s)
        try:
            status = None if answer.status is None else codec.decode_down(answer.status)
        except codec.ProtocolError as error:
            raise Unreachable(f"its status is invalid: {printable(error.detail)}") from None
        if status is not None and not isinstance(status, Status):
            raise Unreachable("its status is invalid.")
        # A node that hangs has no status, but its process can still get a signal.
        failure = NetworkError(printable(answer.problem)) if answer.problem else None
        return ObservedNodeStatus(
            ProcessStage.TRAINING, failure=failure, phase=answer.phase, status=status, round_trip_s=answer.round_trip_s
        )

    def _fetch(self) -> RemoteNodeListing:
        view = self._view()
        directory = node_path(Path(messages.RUN), self.host.name)
        damaged = self._mirror.fetch(lambda name: _RemoteFolder(self, directory / name), view)
        self.output.extend(damaged)
        return view

    def _start(self) -> None:
        """Uploads the code, data, settings, logs and checkpoints that the machine lacks, and starts the node."""
        plan = self._plan
        self._failure = None
        address = toml_tables(plan.config)["node"].get("listen")
        self.call(type(None), "listen", hosts_text=self._lines(), address=address)
        view = self._fetch()  # Fetch first, so that the upload can't replace a newer file with an older one.
        if self._mirror.is_ahead_of(view):
            self.call(type(None), "set_aside")
        elif not self._mirror.is_complete(self._view()):
            raise Unreachable("its files change, although its node has ended.")
        bundle = UploadBundle(plan, self.host, self._open()[1].folder)
        if folder := self.call(str, "set_aside_changed", TRANSFER_S, digests=bundle.digests):
            self.output.append(
                f"shipped files were changed on this machine; those versions are now in {printable(folder)}"
            )
        bundle.send(_RemoteFolder(self, Path()))
        self.call(type(None), "keep_shipped", TRANSFER_S, digests=bundle.digests)
        copied = self._mirror.directory
        there = _RemoteFolder(self, node_path(Path(messages.RUN), self.host.name))
        copy(LocalFolder(copied), there, node_files(copied))
        self.call(type(None), "start", cwd=bundle.cwd, variables=bundle.variables())
        self._output_size = 0
        self._limiter = OutputRateLimiter()
        self._check = (deque(maxlen=SHOWN_LINES), time.monotonic())

    def _lines(self) -> str:
        return "".join(f"{host.line}\n" for host in self._plan.hosts)

    def _probe(self, peers: Sequence[int]) -> None:
        if failures := self.call(list[str], "reach", hosts_text=self._lines(), ranks=peers):
            raise ConfigError(
                f"it can't connect to {printable(', '.join(failures))}. Open the port in the "
                "firewalls, and give the nodes addresses that all machines can reach.",
                ExitCode.NETWORK,
            )

    def _failed_check(self, exit_code: int | None, text: str) -> ConfigError:
        """Returns the error for a node that ended during its preflight check with the stderr ``text``."""
        # Python's warnings, each with its line of code, would be mistaken for the cause.
        text = re.sub(r"^.*:\d+: \w*Warning: .*\n(  .*\n)?", "", text, flags=re.MULTILINE)
        text = text.replace("\n", "\n  ")
        if exit_code is None or exit_code > 128 or not text:
            reason = "it was killed" if exit_code is None else describe_status(exit_code)
            return ConfigError(f"the node ended during its preflight check: {reason}. {text}")
        advice = "If it needs an environment variable or a module there, add --export or --setup."
        unshipped = os.environ.keys() - self._plan.variables.keys()
        for name in sorted(unshipped & set(re.findall(r"\b[A-Z]+_[A-Z0-9_]+\b", text))):
            advice = f"{name} is set on this machine. If the node needs it, add --export {name}."
        if missing := re.search(r"No module named '(\w+)|module '(\w+)[\w.]*' not found", text):
            module = missing[1] or missing[2]
            advice = f"If {module} is your own code, ship it with --data."
            for package in metadata.packages_distributions().get(module, [])[:1]:
                connection, place = self._open()
                requirement = f"{package}=={metadata.version(package)}"
                command = connection.install_command(printable(place.python), requirement)
                advice = f"To install it: {command}"
        elif re.search("FileNotFoundError|No such file", text):
            advice = "--data ships files. Open them by a path relative to this folder or to __file__."
        return ConfigError(f"{text}\n  {advice}")


class _RemoteFolder:
    """An RPC proxy for a ``LocalFolder`` on the machine of ``node``. ``path`` is relative to the node's folder."""

    def __init__(self, node: SshBackend, path: Path) -> None:
        self._node = node
        self._path = str(path)

    def missing(self, files: Listing) -> dict[str, int]:
        offsets: dict[str, int] = {}
        entries = iter(files.items())
        while some := dict(itertools.islice(entries, FILES_PER_MESSAGE)):
            extra_s = sum(entry.size for entry in some.values()) / DIGEST_BYTES_PER_S
            answer = self._call(dict[str, int], "missing", extra_s, some)
            offsets |= {name: max(answer[name], 0) for name in some if name in answer}
        return offsets

    def free_bytes(self) -> int:
        return self._call(int, "free_bytes", 0.0)

    def read(self, ranges: Sequence[Range]) -> list[bytes]:
        contents = self._call(list[bytes], "read", TRANSFER_S, ranges)
        if len(contents) != len(ranges):
            raise Unreachable("it has sent other files than it was asked for.")
        return contents

    def write(self, chunks: Sequence[FileChunk]) -> str | None:
        extra_s = TRANSFER_S + sum(entry.size for _, entry, _, _ in chunks) / DIGEST_BYTES_PER_S
        return self._call(str | None, "write", extra_s, chunks)  # type: ignore[arg-type]

    def _call[T](self, result: type[T], operation: str, extra_s: float, *arguments: object) -> T:
        return self._node.call(result, "files", extra_s, folder=self._path, operation=operation, arguments=arguments)
