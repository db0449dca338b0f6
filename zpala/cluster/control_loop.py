"""The loop of ``zpala launch``: asks the reconciler what to do, and shows what the nodes do.

The display is fed from the nodes' files in the run directory, metrics.jsonl and log.txt. A node's
stderr has the output of environments, and the log lines that are not in log.txt.
"""

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import FrameType

from zpala.cluster.action_executor import BackendReport, NodeActionExecutor
from zpala.cluster.launch_display import RunProgressDisplay
from zpala.cluster.local_backend import LocalBackend
from zpala.cluster.ray.backend import RayBackend
from zpala.cluster.reconciler import (
    Action,
    DesiredState,
    Goal,
    LauncherAction,
    ObservedState,
    ProcessStage,
    SignalNode,
    StartNode,
    TrackedNode,
    after_row,
    exit_status,
    is_apart,
    is_fetched,
    is_finished,
    never_reached,
    reconcile,
)
from zpala.cluster.remote.backend import SshBackend
from zpala.cluster.slurm.rendezvous_backends import SlurmBackend
from zpala.cluster.status import advice_of
from zpala.errors import ExitCode, NoMachine
from zpala.gossip.hosts import labels_of
from zpala.runs.directory import STOP_REQUEST, node_path
from zpala.runs.log_file import parse_log_line
from zpala.runs.log_tailing import NodeLogTailer
from zpala.runs.metrics_log import UNMET, decode_ranks
from zpala.runs.process_status import read_process_facts
from zpala.runs.progress import DisplayState
from zpala.system.signals import SAME_SIGNAL_S, ending_signals, exit_status_after, signal_name

_TRYING_AGAIN = "Trying again; a running node continues meanwhile."
_REPLACING = "Other nodes continue meanwhile."


class ControlLoop:
    """Drives the nodes of a launch towards the state ``desired``. A POSIX signal or ``zpala stop`` changes its goal."""

    def __init__(
        self,
        run: Path,
        backends: Sequence[LocalBackend | SshBackend | SlurmBackend],
        desired: DesiredState,
        display: RunProgressDisplay,
        before_action: Callable[[Action], None] = lambda action: None,
        *,
        received: list[int] | None = None,
    ) -> None:
        self.desired = desired
        self._run = run
        self._backends = backends
        self._display = display
        self._before_action = before_action
        self._names = [backend.host.name for backend in backends]
        self._files = [NodeLogTailer(node_path(run, name)) for name in self._names]
        self._is_remote = not isinstance(backends[0], LocalBackend)
        self._nodes_outlive = self._is_remote and not isinstance(backends[0], RayBackend)
        self._received = [] if received is None else received  # The runs of several seeds share this list.
        self._shown_problems = dict.fromkeys(self._names, "")  # the last problem shown for each node
        self._disconnected: set[str] = set()  # the nodes that were reported as unreachable

    def run(self, loop: NodeActionExecutor) -> ObservedState:
        """Performs the reconciler's actions until the action FINISH, and returns the final observed state."""
        with signals(self._received):
            for node in loop.nodes if loop.begun else ():  # They may all have ended already.
                loop.nodes[node.rank] = self._show_node(node, begun=True)
                self._show_problem(node, None)
            while True:
                self._update_goal()
                for action in reconcile(self.desired, loop.observed):
                    self._before_action(action)
                    if action is LauncherAction.FINISH:
                        return loop.observed
                    if isinstance(action, LauncherAction):
                        loop.begun = True
                        absent = [node.rank for node in loop.nodes if node.last.problem]
                        self._display.tell(self._labels(absent, "starting without "))
                        continue
                    if isinstance(action, StartNode | SignalNode) and action.reason and loop.begun:
                        self._display.note(self._names[action.rank], action.reason)
                    loop.submit(action)
                reports = loop.collect()
                results = {report.rank: report for report in reports if report.action}
                for node in loop.nodes:
                    loop.nodes[node.rank] = self._show_node(node, loop.begun)
                    if loop.begun:
                        self._show_problem(node, results.get(node.rank))
                self._display.refresh()

    def cancelled(self) -> int:
        """Returns the exit status if a signal or ``zpala stop`` has cancelled the loop, or else 0."""
        if self._received:
            return exit_status_after(self._received[0])
        return ExitCode.STOPPED if self.desired.goal is Goal.STOP else 0

    def summarise(self, observed: ObservedState) -> int:
        """Prints how the run has ended, and returns the launcher's exit status."""
        last_line = self._labels(never_reached(observed), "never reached ")
        is_running = any(node.last.is_alive for node in observed.nodes)
        detaches = self.desired.goal is Goal.DETACH and is_running and not is_finished(observed)
        if detaches or self.desired.goal is Goal.LEAVE:
            self._display.leave(last_line)
            return self.cancelled()
        status = exit_status(observed)
        if not any(node.was_alive or node.used for node in observed.nodes):
            status = self.cancelled() or status
        stopped_by = None
        if self._received and (status or not is_finished(observed)):
            status = self.cancelled()
            stopped_by = signal_name(self._received[0])
        elif status == ExitCode.STOPPED and not is_finished(observed):
            is_slurm = isinstance(self._backends[0], SlurmBackend)
            stopped_by = "Slurm or zpala stop" if is_slurm else signal_name(signal.SIGTERM)
        for node in observed.nodes:
            shown = self._display.nodes[self._names[node.rank]]
            shown.end(read_process_facts(node_path(self._run, shown.name)))
            shown.is_fetched = is_fetched(node)
            shown.is_apart = is_apart(node, observed)
        self._display.summarise(status, stopped_by, last_line)
        return status

    def _update_goal(self) -> None:
        """Changes the goal to stopping, killing or leaving the nodes, after a POSIX signal or ``zpala stop``.

        Over ssh and on Slurm, only SIGINT (Ctrl-C) stops the nodes, because a laptop that shuts down sends SIGTERM.
        """
        received = self._received
        desired = self.desired
        if received[1:] and received[-1] == signal.SIGINT:
            desired = replace(desired, goal=Goal.KILL)
        elif received[:1] == [signal.SIGINT] and desired.goal is not Goal.KILL:
            desired = replace(desired, goal=Goal.STOP, stop_signal=signal.SIGINT)
        elif desired.goal in (Goal.RUN, Goal.DETACH):
            if received:
                desired = replace(desired, goal=Goal.LEAVE if self._nodes_outlive else Goal.STOP)
            elif (self._run / STOP_REQUEST).exists():
                desired = replace(desired, goal=Goal.STOP)
        if desired.goal is not self.desired.goal:
            self.desired = replace(desired, since=time.monotonic())

    def _show_node(self, node: TrackedNode, begun: bool) -> TrackedNode:
        """Shows a node's new output, metrics and state, and returns ``node`` updated with the new metrics."""
        name = self._names[node.rank]
        shown = self._display.nodes[name]
        output = self._backends[node.rank].output
        while output:  # The output of environments is always shown.
            self._display.log(name, parse_log_line(output.popleft(), logging.WARNING))
        if node.last.stage is not ProcessStage.TRAINING:
            shown.phase = ""
        lines = self._files[node.rank].take_log_lines()
        rows = self._files[node.rank].take_rows()
        for line in lines if begun else ():  # Lines from before the run has begun belong to an earlier launch.
            self._display.log(name, line)
        for row in rows if begun else ():
            outdated = self._is_remote and row is not rows[-1]  # Hours of rows may arrive at once.
            self._display.take_row(name, row, outdated=outdated)
            logged = row.get("cluster_env_steps")
            cluster_env_steps = logged if isinstance(logged, int) else 0  # Another machine's rows are untrusted.
            node = after_row(node, decode_ranks(row.get(UNMET)), time.monotonic(), cluster_env_steps)
        shown.state = replace(node.last, phase=shown.phase).state
        if node.busy and shown.state is DisplayState.NOT_STARTED:
            shown.state = DisplayState.STARTING
        if node.dismissed and shown.state is DisplayState.FAILED:
            shown.state = DisplayState.STOPPED
        shown.exit_code = node.last.exit_code
        shown.queue_reason = node.last.reason
        return node

    def _show_problem(self, node: TrackedNode, result: BackendReport | None) -> None:
        """Tells the user once that a node has failed or is unreachable, and again when it has reconnected."""
        name = self._names[node.rank]
        text = str(result.error) if result and result.error else advice_of(node.last)
        if node.last.problem:
            self._disconnected.add(name)
            outlook = _REPLACING if isinstance(node.last.problem, NoMachine) else _TRYING_AGAIN
            text = f"{str(node.last.problem).rstrip('.')}. {outlook}"
        elif name in self._disconnected:
            self._disconnected.remove(name)
            self._display.note(name, "connected again")
            self._shown_problems[name] = ""
        was_signalled = node.signal and node.last.stage is ProcessStage.ENDED
        if was_signalled and (node.dismissed or node.last.was_killed):
            return
        if text and text != self._shown_problems[name]:
            self._display.note(name, text)
        if text or (result and isinstance(result.action, StartNode)):
            self._shown_problems[name] = text

    def _labels(self, ranks: Sequence[int], prefix: str) -> str:
        return prefix + labels_of([self._backends[rank].host for rank in ranks]) if ranks else ""


@contextmanager
def signals(received: list[int]) -> Iterator[None]:
    """Catches terminating signals within the block, and appends their numbers to ``received``.

    Outside the main thread, it does nothing. Signals that arrive within ``SAME_SIGNAL_S`` seconds count as one.
    """
    last = 0.0

    def handle(number: int, frame: FrameType | None) -> None:
        nonlocal last
        now = time.monotonic()
        if not received or now - last > SAME_SIGNAL_S:
            received.append(number)
            last = now

    numbers = ending_signals() if threading.current_thread() is threading.main_thread() else ()
    before = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
