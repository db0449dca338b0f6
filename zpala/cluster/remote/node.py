"""A node on the machine of its line in hosts.txt, and the thread that follows it."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from zpala.cluster.remote.connection import Connection, Unreachable, printable
from zpala.cluster.remote.messages import NodeView, Place
from zpala.cluster.remote.mirror import Mirror
from zpala.cluster.remote.plan import Plan
from zpala.cluster.remote.shipping import Shipment, send
from zpala.errors import Error, ExitCode, SecurityError
from zpala.gossip.hosts import Host
from zpala.node.console import FOLLOWED_VARIABLE
from zpala.runs.directory import node_path

VIEW_S = 0.5  # pause between two polls of a node
RETRY_S = 3.0  # pause between two attempts to connect
REFUSED_RETRY_S = 180.0  # pause after a refused login; many machines ban clients that retry fast
JOIN_S = 10.0
KILLED = 128 + signal.SIGKILL  # also stands for a node whose machine went down
NOT_STARTED = -1  # stands for the exit status of a node that was never started

T = TypeVar("T")


class RemoteNode:
    """Starts, inspects and downloads the results of one node on another machine, over ssh.

    ``plan`` describes the run, ``host`` is the node's line in hosts.txt, and ``run`` is the local
    run directory. Methods connect when necessary, and raise the errors of ``Connection``. One
    thread at a time may use this object, but any thread may call ``close``.
    """

    def __init__(self, plan: Plan, host: Host, run: Path) -> None:
        self.plan = plan
        self.host = host
        self._mirror = Mirror(node_path(run, host.name))
        self._connection: Connection | None = None
        self._place: Place | None = None
        self._output_size = 0
        self._closed = False

    @property
    def folder(self) -> str:
        """The path of the node's folder on its machine. Reading it connects if necessary."""
        return self._open()[1].folder

    def call(self, result: type[T], method: str, **arguments: object) -> T:
        """Calls ``Helper.<method>`` on the machine, and returns its result as type ``result``."""
        return self._open()[0].call(result, method, **arguments)

    def view(self) -> NodeView:
        """Returns a snapshot of the node's process and files, with its new stderr output."""
        generation = self.plan.generation
        view = self.call(NodeView, "view", generation=generation, output_size=self._output_size)
        self._output_size = view.output_size
        return view

    def fetch(self, view: NodeView) -> bool:
        """Downloads the new files that ``view`` lists, but at most one checkpoint per call.

        Returns whether the local copy is up to date.
        """
        return self._mirror.fetch(self._open()[0], self.folder, view)

    def fetch_all(self) -> None:
        """Downloads all new logs, metrics and checkpoints of the node into the run directory."""
        view = self.view()
        for _ in range(len(view.checkpoints) + 1):
            self.fetch(view)

    def start(self, view: NodeView) -> None:
        """Uploads code and settings, and starts the node. It trains only after ``release``.

        ``view`` lists the files on the node's machine. Logs and checkpoints that are missing there
        are uploaded from the local copy.
        """
        shipment = Shipment(self.plan, self.host, self.folder)
        if self._mirror.is_ahead_of(view):
            self.call(type(None), "set_aside")
            view = self.view()
        parcels = shipment.parcels()
        send(self._open()[0], [*parcels, *self._mirror.lost_files(view)])
        self.call(type(None), "keep_shipped", names=[parcel.name for parcel in parcels])
        self.call(
            type(None),
            "start",
            generation=self.plan.generation,
            arguments=shipment.arguments(),
            cwd=shipment.cwd,
            variables={**shipment.variables(), FOLLOWED_VARIABLE: "1"},
        )
        self._output_size = 0

    def release(self) -> None:
        """Tells the started node to begin training. From now on, it survives a lost connection."""
        self.call(type(None), "release")

    def install_command(self, requirement: str) -> str:
        """Returns a shell command for the user that pip-installs ``requirement`` on the machine."""
        connection, place = self._open()
        return connection.install_command(printable(place.python), requirement)

    def disconnect(self) -> None:
        """Closes the ssh connection; the next call reconnects.

        A node that trains keeps running. One that still waits for permission to train is killed.
        """
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()

    def close(self) -> None:
        """Ends the connection for good."""
        self._closed = True
        self.disconnect()

    def _open(self) -> tuple[Connection, Place]:
        """Connects if necessary, and returns the connection and the node's paths on its machine."""
        connection = self._connection
        if connection is not None and self._place is not None:
            return connection, self._place
        if self._closed:
            raise Unreachable("the connection was closed.")
        connection = Connection(self.host, self.plan.python)
        self._place = None
        self._connection = connection
        try:
            connection.open()
            self._place = connection.call(Place, "open", run=self.plan.folder, name=self.host.name)
        except Error:
            self.disconnect()
            raise
        return connection, self._place


class RemoteProcess:
    """Lets a node on another machine be used like a child process: poll, send_signal and stderr.

    A background thread polls the node, downloads its files, and reconnects after errors.

    Args:
        start: Whether to start the node first, unless it is running.

    Attributes:
        stderr: A pipe with the node's stderr, and with messages about the connection.
        connected: Whether the last attempt to reach the machine has succeeded.
        outlived_signal_s: Seconds that the node is known to have kept running after its first
            signal.
    """

    def __init__(self, node: RemoteNode, *, start: bool) -> None:
        self.connected = True
        self.outlived_signal_s = 0.0
        self._signalled_at: float | None = None
        self._node = node
        self._must_start = start
        self._signal: int | None = None
        self._sent_signal: int | None = None
        self._exit_code: int | None = None
        self._problem = ""  # the last problem that was reported
        self._closed = threading.Event()
        reading, self._writing = os.pipe()
        self.stderr = os.fdopen(reading, "rb", buffering=0)
        self._thread = threading.Thread(target=self._run, name=node.host.name, daemon=True)
        self._thread.start()

    def poll(self) -> int | None:
        """Returns the exit status once the node has ended and its files are downloaded.

        Until then, it returns None.
        """
        return self._exit_code

    def send_signal(self, number: int) -> None:
        """Sends a signal to the node as soon as its machine can be reached."""
        self._signal = number

    def close(self) -> None:
        """Stops polling the remote node, and closes ``stderr``. The node keeps running."""
        self._closed.set()
        self.stderr.close()
        if self._exit_code is None:
            self._node.close()
        self._thread.join(JOIN_S)

    def _run(self) -> None:
        """Polls the node until it ends or ``close`` is called, and reconnects after errors."""
        try:
            while self._exit_code is None and not self._closed.is_set():
                try:
                    self._poll_once()
                except (Error, OSError) as error:
                    self._node.disconnect()
                    self._report_problem(printable(str(error)))
                    is_refused = isinstance(error, SecurityError)
                    self._closed.wait(REFUSED_RETRY_S if is_refused else RETRY_S)
        finally:
            self.connected = self._exit_code is not None  # a bug must not make the launcher wait
            os.close(self._writing)

    def _poll_once(self) -> None:
        """Polls the remote node once: sends a pending signal, and downloads new output and files.

        If the files are up to date and the node is not running, it starts the node if that was
        requested, and otherwise records its exit status.
        """
        view = self._node.view()
        if view.running and self._signalled_at is not None:
            self.outlived_signal_s = time.monotonic() - self._signalled_at
        number = self._signal
        if number != self._sent_signal and self._node.call(bool, "signal", number=number):
            self._sent_signal = number
            self._signalled_at = self._signalled_at or time.monotonic()
        if not self._must_start:
            self._write(view.output)
        is_complete = self._node.fetch(view)
        if not self.connected:
            self._write(b"connected again\n")
            self._problem = ""
            self.connected = True
        if not is_complete:
            return
        if view.running:
            self._must_start = False
        elif self._must_start and number is None:
            self._node.start(view)
            self._node.release()
            self._must_start = False
        else:
            self._exit_code = self._exit_code_in(view)
            return
        self._closed.wait(VIEW_S)

    def _exit_code_in(self, view: NodeView) -> int:
        """Returns the exit status to report for a node that ``view`` shows as not running.

        It is ``STOPPED`` if a signal has prevented the start, ``NOT_STARTED`` if the node was never
        started, and ``KILLED`` if it has left no status.
        """
        if self._must_start:
            return ExitCode.STOPPED
        if not view.started:
            return NOT_STARTED
        return KILLED if view.exit_code is None else view.exit_code

    def _report_problem(self, problem: str) -> None:
        """Marks the machine as disconnected, and writes ``problem`` to ``stderr`` if it's new."""
        self.connected = False
        if problem != self._problem and not self._closed.is_set():
            self._problem = problem
            text = f"{problem.rstrip('.')}. Trying again; a running node continues meanwhile.\n"
            self._write(text.encode())

    def _write(self, output: bytes) -> None:
        """Writes ``output`` into the pipe that this object's user reads as ``self.stderr``."""
        with suppress(BrokenPipeError):  # this object is closed
            os.write(self._writing, output)


def at_once(nodes: Sequence[RemoteNode], work: Callable[[RemoteNode], T]) -> list[T]:
    """Calls ``work(node)`` for all ``nodes`` in parallel threads, and returns the results in order.

    After an exception or Ctrl-C, it closes the connections of all nodes and raises it again.
    """
    with ThreadPoolExecutor(max(len(nodes), 1)) as pool:
        try:
            return list(pool.map(work, nodes))
        except BaseException:  # after Ctrl-C, only this ends the threads that wait for a machine
            close_all(nodes)
            raise


def close_all(nodes: Sequence[RemoteNode]) -> None:
    """Closes the connections of ``nodes`` at the same time, because a dead one takes seconds."""
    with ThreadPoolExecutor(max(len(nodes), 1)) as pool:
        list(pool.map(RemoteNode.close, nodes))
