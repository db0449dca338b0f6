"""The loop of ``zpala launch``: shows the nodes, starts killed ones again, and stops all together.

One thread waits for output, timers and signals. The display is fed from the nodes' files:
metrics.jsonl, log.txt and run.json. A node's stderr has the output of environments and the log
lines that are not in log.txt; it is shown up to a limit. Nodes get Ctrl-C only from this process.
"""

from __future__ import annotations

import logging
import math
import os
import selectors
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FrameType

from zpala.cluster.launch_display import Display, ShownNode
from zpala.cluster.remote.node import KILLED, NOT_STARTED, RemoteProcess
from zpala.errors import ExitCode, describe_status
from zpala.gossip.settings import DRAIN_S
from zpala.network.status_client import NoAnswer
from zpala.runs.follower import NodeFollower
from zpala.runs.log_file import parse_log_line
from zpala.runs.node_state import State
from zpala.system.child_process import ChildProcess
from zpala.system.line_buffer import PIPE_BYTES, ProcessOutput
from zpala.system.signals import SAME_SIGNAL_S, ending_signals, exit_status_after, signal_name

TICK_S = 0.25
RESTARTS_MAX = 3  # number of restarts of one node within ``RESTARTS_S``
RESTARTS_S = 3600.0
ABSENT_S = 1800.0  # longest wait while no machine of a running node can be reached
ABSENT_AT_END_S = 30.0  # longest such wait once the run is over or stopping
SETUP_FAILURES = {ExitCode.USAGE, ExitCode.NETWORK, ExitCode.SECURITY}  # These stop all nodes.
_NORMAL_EXITS = {ExitCode.FINISHED, ExitCode.TARGET_MISSED, ExitCode.STOPPED}

Process = ChildProcess | RemoteProcess


@dataclass(slots=True)
class WatchedNode:
    """One node as ``zpala launch`` supervises it: its process, its output, and its restarts.

    Attributes:
        start_again: Starts a new process that resumes the node, and returns it.
        files: The reader of the node's log.txt, metrics.jsonl and run.json.
        state: The node's entry in the progress display.
        joining: Whether the process was started while the other nodes were training already, and
            has logged no metrics yet.
        left_out: Whether the node has never been started, because its machine was down.
        dismissed: Whether it was told to exit because the run ended before it could join. Its exit
            is no failure.
        killed: Whether ``zpala launch`` has sent it SIGKILL.
        restarts: The times of its recent restarts, from ``time.monotonic()``.
    """

    process: Process
    start_again: Callable[[], Process]
    files: NodeFollower
    state: ShownNode
    joining: bool = False
    left_out: bool = False
    dismissed: bool = False
    killed: bool = False
    restarts: list[float] = field(default_factory=list)
    output: ProcessOutput = field(default_factory=ProcessOutput)

    @property
    def is_remote(self) -> bool:
        """Whether the node belongs to ``zpala launch --peers``, and is not a child process."""
        return isinstance(self.process, RemoteProcess)

    @property
    def is_absent(self) -> bool:
        """Whether the node's machine can't be reached."""
        return isinstance(self.process, RemoteProcess) and not self.process.connected


class Watch:
    """Supervises the nodes of a run: shows their output, restarts killed ones, forwards signals.

    Call ``add`` for each node, then ``run``, then ``close``.

    Args:
        received: The numbers of the signals that this process has caught. The list grows meanwhile.
        limit_s: Seconds that a node has for its checkpoint after a stop signal. Then it is killed.
        attached: Whether an earlier ``zpala launch`` has started the nodes, so they may have
            trained.
        finished: Whether the run is known to be finished, so that no node is started any more.

    Attributes:
        complete: False if ``run`` has returned while remote nodes may still be running.
    """

    def __init__(
        self,
        display: Display,
        received: Sequence[int],
        limit_s: float,
        *,
        attached: bool = False,
        finished: bool = False,
    ) -> None:
        self.complete = True
        self._display = display
        self._received = received
        self._limit_s = limit_s
        self._attached = attached
        self._finished = finished
        self._first_finished_at = math.inf
        self._nodes: list[WatchedNode] = []
        self._selector = selectors.DefaultSelector()
        self._status = 0
        self._forwarded = 0  # number of received signals that were sent on to the nodes
        self._kill_at: float | None = None  # None until the nodes are told to stop
        self._read_at = 0.0
        self._heard_at = time.monotonic()  # the last time that a running node was reachable

    def add(self, node: WatchedNode) -> None:
        """Adds a started ``node`` to the watched ones, and begins to read its stderr."""
        self._nodes.append(node)
        self._register_stderr(node)

    def run(self) -> int:
        """Supervises the nodes until all have ended, prints a summary, and returns the exit status.

        Signals are forwarded to the nodes. Remote nodes get only Ctrl-C: after any other signal, it
        returns at once and leaves them running.
        """
        while self._running():
            if self._should_detach():
                self.complete = False
                self._display.leave()
                return exit_status_after(self._received[0])
            self._show_output()
            for node in self._running():
                if node.process.poll() is not None:
                    self._handle_exit(node)
            self._dismiss_late_nodes()
            self._forward_signals()
            self._kill_slow_nodes()
            self._give_up_absent_nodes()
            self._display.refresh()
        return self._summarise()

    def close(self) -> None:
        """Ends the local nodes, and disconnects from remote nodes, which keep running."""
        self._selector.close()
        for node in self._nodes:
            node.process.close()

    def _running(self) -> list[WatchedNode]:
        """Returns the nodes for which no exit status has been recorded yet."""
        return [node for node in self._nodes if node.state.exit_code is None]

    def _should_detach(self) -> bool:
        """Returns whether this process shall exit after a signal, and leave remote nodes running.

        Only Ctrl-C stops remote nodes, because a laptop that shuts down sends SIGTERM.
        """
        if not self._received or not self._nodes[0].is_remote:
            return False
        return self._received[0] != signal.SIGINT

    def _is_over(self) -> bool:
        """Returns whether it is too late to start a node, because it would find no peers.

        That is so if the run has finished, or if a node was stopped and no reachable node trains.
        """
        stopped = any(node.state.exit_code == ExitCode.STOPPED for node in self._nodes)
        training = any(not node.joining and not node.is_absent for node in self._running())
        return self._finished or (stopped and not training)

    # ---- output ----------------------------------------------------------------------------------

    def _register_stderr(self, node: WatchedNode) -> None:
        """Adds the node's stderr, made non-blocking, to the pipes that the watch loop reads."""
        assert node.process.stderr is not None  # noqa: S101  # it is a pipe
        os.set_blocking(node.process.stderr.fileno(), False)
        self._selector.register(node.process.stderr, selectors.EVENT_READ, node)

    def _show_output(self) -> None:
        """Waits up to ``TICK_S`` for the nodes' stderr, then shows their new output and metrics."""
        for key, _ in self._selector.select(TICK_S):
            self._read_stderr(key)
        if time.monotonic() >= self._read_at:  # an environment's output may end every wait at once
            self._read_at = time.monotonic() + TICK_S
            for node in self._running():
                self._read_files(node)
                node.state.absence = NoAnswer.UNREACHABLE if node.is_absent else ""

    def _read_files(self, node: WatchedNode) -> None:
        """Passes the new lines of a node's log.txt and metrics.jsonl to the display.

        A log line marks the node as ready, and a row of metrics marks it as having joined the run.
        """
        for line in node.files.take_log_lines():
            node.state.ready = True  # a node opens its log.txt once everything is built
            self._display.log(node.state.name, line)
        rows = node.files.take_rows()
        for row in rows:
            node.joining = False
            outdated = node.is_remote and row is not rows[-1]  # hours of rows may arrive at once
            self._display.take_row(node.state.name, row, outdated=outdated)

    def _read_stderr(self, key: selectors.SelectorKey) -> None:
        """Reads from the node's stderr pipe in ``key``, and shows the complete lines.

        An incomplete line is kept for the next call. At the end of the pipe, it is unregistered.
        """
        node: WatchedNode = key.data
        try:
            data = os.read(key.fd, PIPE_BYTES)
        except BlockingIOError:
            return
        self._show_stderr(node, node.output.take(data, time.monotonic()))
        if not data:
            self._selector.unregister(key.fileobj)

    def _show_stderr(self, node: WatchedNode, lines: Sequence[str]) -> None:
        """Displays stderr ``lines``. A line without a log level counts as a warning."""
        for line in lines:  # the output of environments is always shown
            self._display.log(node.state.name, parse_log_line(line, logging.WARNING))

    def _close_process(self, node: WatchedNode) -> None:
        """Shows a node's remaining output and metrics, and releases its process handle.

        For a local node, this also ends any subprocesses that it has left behind.
        """
        for key in list(self._selector.get_map().values()):
            if key.data is node:
                self._read_stderr(key)
                if key.fd in self._selector.get_map():  # such a program may hold the pipe
                    self._selector.unregister(key.fileobj)
        self._show_stderr(node, node.output.take(b"", time.monotonic()))
        self._read_files(node)
        node.state.absence = ""
        node.process.close()

    # ---- the end of a node -----------------------------------------------------------------------

    def _handle_exit(self, node: WatchedNode) -> None:
        """Handles a node that has exited: restarts it if it was killed, or records its exit status.

        If the node's setup failed before any node has trained, it stops all other nodes, too.
        """
        self._close_process(node)
        exit_code = node.process.poll()
        assert exit_code is not None  # noqa: S101  # it has ended
        if exit_code in (KILLED, NOT_STARTED) and self._start_again(node, exit_code):
            return
        if (facts := node.files.facts()) is not None and exit_code != NOT_STARTED:
            node.state.take_facts(facts)
        if exit_code == NOT_STARTED:
            node.state.absence = State.NOT_STARTED
        if exit_code == NOT_STARTED or (node.dismissed and exit_code != ExitCode.FINISHED):
            node.state.exit_code = ExitCode.STOPPED
            return
        exit_code = self._report_unexpected_exit(node, exit_code)
        node.state.exit_code = exit_code
        if State.after_exit(exit_code) is State.FINISHED and not self._finished:
            self._finished = True
            self._first_finished_at = time.monotonic()
        if exit_code != KILLED or not self._finished or node.killed:
            self._status = self._status or exit_code
        has_begun = node.joining or self._attached or any(other.state.rows for other in self._nodes)
        if exit_code in SETUP_FAILURES and not has_begun and self._kill_at is None:
            self._stop(signal.SIGTERM)

    def _start_again(self, node: WatchedNode, exit_code: int) -> bool:
        """Restarts a killed node, or starts one whose machine was down. Returns whether it did.

        It doesn't if the run is over or stopping, or after ``RESTARTS_MAX`` restarts within an
        hour. ``exit_code`` is ``KILLED`` or ``NOT_STARTED``, and chooses the message for the user.
        """
        now = time.monotonic()
        node.restarts = [at for at in node.restarts if now - at < RESTARTS_S]
        node.joining = True
        if self._received or self._kill_at is not None or self._is_over():
            return False
        if len(node.restarts) >= RESTARTS_MAX:
            text = f"not started again, after {RESTARTS_MAX} restarts within an hour"
            self._display.note(node.state.name, text)
            return False
        node.restarts.append(now)
        if exit_code == NOT_STARTED:
            text = "its machine answers now: starting the node"
        else:
            count = f"{len(node.restarts)} of at most {RESTARTS_MAX} times within an hour"
            text = f"the node was killed, or its machine went down: starting it again ({count})"
        self._display.note(node.state.name, text)
        node.process = node.start_again()
        node.left_out = False
        self._register_stderr(node)
        return True

    def _report_unexpected_exit(self, node: WatchedNode, exit_code: int) -> int:
        """Tells the user why a node has exited if that was unexpected, and returns its exit status.

        The result is ``exit_code``, except that 0 before the end of the run becomes ``UNEXPECTED``.
        """
        is_normal = exit_code in _NORMAL_EXITS and node.state.reason is not None
        obeyed = bool(self._received) and exit_code == exit_status_after(self._received[0])
        if is_normal or obeyed or node.killed:
            return exit_code
        self._show_stderr(node, node.output.last_hidden())
        if exit_code == 0:
            cause = "code of the environment or of a library called exit"
            self._display.note(node.state.name, f"ended before the run was finished: {cause}")
            return ExitCode.UNEXPECTED
        text = f"ended with exit status {exit_code}: {describe_status(exit_code)}"
        self._display.note(node.state.name, text)
        return exit_code

    def _dismiss_late_nodes(self) -> None:
        """Sends SIGTERM to nodes that haven't trained yet, if the run is over by now.

        A node whose simulators start that late would find no peers, and begin a run of its own.
        """
        # By then, every node that has taken part in the run has logged its last row.
        rows_are_in = not self._attached and time.monotonic() > self._first_finished_at + DRAIN_S
        for node in self._running():
            is_late = node.joining or (rows_are_in and not node.state.rows)
            if is_late and not node.dismissed and self._is_over():
                self._display.note(node.state.name, "the run is over, so this node can't join it")
                node.dismissed = True
                node.process.send_signal(signal.SIGTERM)

    def _give_up_absent_nodes(self) -> None:
        """Stops waiting for the remaining nodes if all their machines stay unreachable too long.

        The limit is ``ABSENT_S``, or less once the run is ending. Nodes that had been started are
        recorded as failed with a network error, although they may still be running.
        """
        running = self._running()
        if not all(node.is_absent for node in running):
            self._heard_at = time.monotonic()
            return
        limit_s = ABSENT_AT_END_S if self._kill_at is not None or self._is_over() else ABSENT_S
        if all(node.left_out or node.killed for node in running):
            limit_s = 0.0
        if time.monotonic() - self._heard_at < limit_s:
            return
        for node in running:
            self._close_process(node)
            if node.left_out:
                node.state.absence = State.NOT_STARTED
                node.state.exit_code = ExitCode.STOPPED
                continue
            node.state.absence = NoAnswer.UNREACHABLE
            node.state.exit_code = ExitCode.NETWORK
            self._status = self._status or ExitCode.NETWORK
            self.complete = False

    # ---- stopping all nodes ----------------------------------------------------------------------

    def _forward_signals(self) -> None:
        """Stops the nodes after this process has caught a signal. A second Ctrl-C kills them."""
        if self._forwarded == len(self._received) or self._should_detach():
            return
        if self._forwarded and self._received[-1] == signal.SIGINT:
            self._stop(signal.SIGKILL)  # a second Ctrl-C does not wait
        elif self._received[0] == signal.SIGINT:
            self._stop(signal.SIGINT)
        else:
            self._stop(signal.SIGTERM)
        self._forwarded = len(self._received)

    def _stop(self, number: int) -> None:
        """Sends the signal ``number`` to all running nodes, and starts the countdown to SIGKILL."""
        if self._kill_at is None:
            self._kill_at = time.monotonic() + self._limit_s
        for node in self._running():
            if node.process.poll() is None:
                node.process.send_signal(number)
                node.killed = number == signal.SIGKILL

    def _kill_slow_nodes(self) -> None:
        """Kills the nodes that have not exited within the time limit of a stop signal."""
        if self._kill_at is None or time.monotonic() < self._kill_at:
            return
        for node in self._running():
            if node.killed:
                continue
            process = node.process
            # A signal may reach a machine late, and the files of an ended node need time, too.
            if isinstance(process, RemoteProcess) and process.outlived_signal_s < self._limit_s:
                continue
            text = f"still running {self._limit_s:g} s after the signal: killed"
            self._display.note(node.state.name, text)
            node.process.send_signal(signal.SIGKILL)
            node.killed = True

    def _summarise(self) -> int:
        """Prints the final summary, and returns the launcher's exit status."""
        status = self._status
        stopped_by = None
        if self._received and (status or not self._finished):
            status = exit_status_after(self._received[0])
            stopped_by = signal_name(self._received[0])
        elif {node.state.exit_code for node in self._nodes} - {KILLED} == {ExitCode.STOPPED}:
            status = ExitCode.STOPPED
            stopped_by = signal_name(signal.SIGTERM)
        self._display.summarise(status, stopped_by=stopped_by)
        return status


@contextmanager
def signals() -> Iterator[list[int]]:
    """Catches the signals that would end this process, and yields a growing list of their numbers.

    Signals within ``SAME_SIGNAL_S`` count as one. Outside the main thread, the list stays empty.
    """
    received: list[int] = []
    last = 0.0

    def handle(number: int, frame: FrameType | None) -> None:
        """Records the signal ``number``, unless the last one came within ``SAME_SIGNAL_S``."""
        nonlocal last
        now = time.monotonic()
        if not received or now - last > SAME_SIGNAL_S:
            received.append(number)
            last = now

    numbers = ending_signals() if threading.current_thread() is threading.main_thread() else ()
    before = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
