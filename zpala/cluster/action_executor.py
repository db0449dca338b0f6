"""Performs the reconciler's actions, with one thread per node.

Each thread makes one call at a time to its node's backend: it performs an action, or else polls the node's status. Only
the command's own thread updates the observed state and calls ``reconcile``.
"""

import queue
import threading
import time
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple, Protocol

from zpala.cluster.reconciler import (
    NodeAction,
    ObservedNodeStatus,
    ObservedState,
    after_action,
    after_status,
    submitted,
    track_node,
)
from zpala.cluster.timeouts import CLOSE_S
from zpala.errors import Error, SecurityError
from zpala.gossip.hosts import Host

TICK_S = 0.25  # usual pause between two calls of ``reconcile``
RETRY_S = 3.0  # pause between two attempts to connect
REFUSED_RETRY_S = 180.0  # pause after a refused login; many machines ban clients that retry fast


class Backend(Protocol):
    """Observes and controls one node's process, for example over ssh or through Slurm.

    Its methods raise ``Error``; any thread may close it.
    """

    host: Host
    poll_s: float  # interval at which the node's status is polled

    def observe(self) -> ObservedNodeStatus: ...

    def perform(self, action: NodeAction) -> None: ...

    def close(self) -> None: ...


class BackendReport(NamedTuple):
    """A node's new observed status, and the action that preceded it with that action's error, if any."""

    rank: int
    observed_status: ObservedNodeStatus
    action: NodeAction | None
    error: Error | None


class NodeActionExecutor:
    """Polls each of the ``backends`` in its own thread, and dispatches actions to these threads.

    ``observed_statuses`` has the nodes' initial statuses. ``used`` has the names of the nodes whose remote machines may
    still have files to download.
    """

    def __init__(
        self,
        backends: Sequence[Backend],
        observed_statuses: Sequence[ObservedNodeStatus],
        *,
        begun: bool = True,
        used: Container[str] = (),
    ) -> None:
        now = time.monotonic()
        self.nodes = [
            track_node(backend.host.rank, observed_status, now, used=backend.host.name in used)
            for backend, observed_status in zip(backends, observed_statuses, strict=True)
        ]
        self.begun = begun
        self._backends = backends
        self._tick_s = max(TICK_S, backends[0].poll_s / 2)  # A shared disk must not be read often.
        self._reports: queue.SimpleQueue[BackendReport | Exception] = queue.SimpleQueue()
        self._has_reports = threading.Event()
        self._inboxes: list[queue.SimpleQueue[NodeAction | None]] = []
        self._threads = []
        for backend in backends:
            self._inboxes.append(queue.SimpleQueue())
            arguments = (backend, self._inboxes[-1], self.nodes[backend.host.rank].last)
            self._threads.append(threading.Thread(target=self._serve, args=arguments, daemon=True))
            self._threads[-1].start()

    @property
    def observed(self) -> ObservedState:
        return ObservedState(time.monotonic(), tuple(self.nodes), self.begun)

    def submit(self, action: NodeAction) -> None:
        self.nodes[action.rank] = submitted(self.nodes[action.rank], action)
        self._inboxes[action.rank].put(action)

    def collect(self) -> list[BackendReport]:
        """Waits briefly for an action's end or a stage change, updates ``nodes``, and returns the backends' reports."""
        time.sleep(TICK_S / 10)  # A busy machine must not make the command spin.
        self._has_reports.wait(self._tick_s)
        self._has_reports.clear()
        reports = []
        for _ in range(self._reports.qsize()):
            report = self._reports.get()
            if isinstance(report, Exception):
                raise report
            node = self.nodes[report.rank]
            now = time.monotonic()
            if report.action is not None:
                node = after_action(node, report.action, report.error, now)
            self.nodes[report.rank] = after_status(node, report.observed_status, now)
            reports.append(report)
        return reports

    def stop(self, limit_s: float = TICK_S * 4) -> None:
        """Tells the threads to end, and waits up to ``limit_s`` seconds for any that are still in a backend call."""
        for inbox in self._inboxes:
            inbox.put(None)
        deadline = time.monotonic() + limit_s
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0.0))

    def close(self) -> None:
        self.stop(0.0)
        close_all(self._backends)  # This interrupts calls that are blocked on a machine.
        self.stop(CLOSE_S)

    def _serve(self, backend: Backend, inbox: queue.SimpleQueue[NodeAction | None], last: ObservedNodeStatus) -> None:
        """Performs the actions in ``inbox``, and polls the node in between, until it receives None."""
        try:
            while True:
                action = None
                with suppress(queue.Empty):
                    if (action := inbox.get(timeout=_pause_s(backend, last))) is None:
                        return
                error = None
                try:
                    if action is not None:
                        backend.perform(action)
                except Error as raised:
                    error = raised
                    time.sleep(backend.poll_s)
                observed_status = try_observe(backend)
                self._reports.put(BackendReport(backend.host.rank, observed_status, action, error))
                if action is not None or observed_status.stage is not last.stage:
                    self._has_reports.set()
                last = observed_status
        except Exception as bug:  # The command must not wait for a thread that has ended.
            self._reports.put(bug)


def _pause_s(backend: Backend, last: ObservedNodeStatus) -> float:
    if isinstance(last.problem, SecurityError):
        return REFUSED_RETRY_S
    return RETRY_S if last.problem else backend.poll_s


def try_observe(backend: Backend) -> ObservedNodeStatus:
    """Observes a node. An error becomes the ``problem`` of the returned status."""
    try:
        return backend.observe()
    except Error as error:
        return ObservedNodeStatus(problem=error)


class _Closable(Protocol):
    def close(self) -> None: ...


def in_parallel[B: _Closable, T](backends: Sequence[B], work: Callable[[B], T]) -> list[T]:
    """Calls ``work`` for all ``backends`` in parallel, and returns the results in order."""
    with ThreadPoolExecutor(min(len(backends), 128) or 1) as pool:
        try:
            return list(pool.map(work, backends))
        except BaseException:  # After Ctrl-C, only closing the backends unblocks threads that wait for a machine.
            close_all(backends)
            raise


def close_all(backends: Sequence[_Closable]) -> None:
    """Closes ``backends`` in parallel, because closing a dead connection takes seconds."""
    with ThreadPoolExecutor(len(backends) or 1) as pool:
        list(pool.map(lambda backend: backend.close(), backends))
