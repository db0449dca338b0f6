"""Averages a model with peers: the learner's side of gossip.

The thread that owns the model uses this module: a node's learner, or your own training loop
(``zpala.Gossip``). The network thread (``Proxy``) lends it buffers by number, and gets them back. A
buffer belongs to one thread at a time, so there are no locks.

Terms:

* A *snapshot* is a copy of the parameters. *Publishing* hands one to the proxy.
* A *delta* is the result of an exchange with a peer: the change to add to the parameters.
* To *adopt* is to replace the model and the optimiser's state by those of another node.
* A *part* has the steps that one node has collected for a batch that all nodes share.
"""

from __future__ import annotations

import logging
import os
import random
import secrets
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from queue import Empty
from types import TracebackType
from typing import Any

import torch

from zpala.errors import Error, Interrupted, NetworkError
from zpala.gossip import events
from zpala.gossip.arguments import BUFFERS_MIN, Cluster, Goal, History, Identity, ModelMemory
from zpala.gossip.messages import UNDECIDED, Decision, MetricMean, Round
from zpala.gossip.protocol import Protocol
from zpala.gossip.schema import Schema
from zpala.gossip.staleness import StalenessLimit
from zpala.network.binding import Claim
from zpala.network.hosts_watcher import POLL_INTERVAL_S, HostsFile
from zpala.network.proxy import Proxy
from zpala.network.sockets import DEAD_LINK_S
from zpala.system.threads import Supervisor, Worker

PUBLISH_SHARE = 0.05  # largest fraction of the learner's time that copying snapshots may take
ALONE_S = 0.1  # shortest time between two snapshots of a node without live peers
WAIT_SLICE_S = 0.1  # longest wait between two checks for signals and failed threads
# A joining node waits this much longer than gossip.start_timeout_s, because a running node sends
# its state only between two optimiser steps, and a step with compilation may take minutes.
JOIN_MARGIN_S = 600.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Progress:
    """The counters and recent returns of this learner, which are sent along with its parameters.

    Attributes:
        updates: The number of updates that this process has made.
        env_steps: The number of environment steps that this process has made.
        return_mean: The mean return of this node's last ``return_count`` episodes.
        return_count: The number of episodes that this node contributes to the cluster's last 100.
        metrics: The mean of each target's measure over these episodes, in the order of the targets.
        crashes: The number of these episodes that have crashed.
    """

    updates: int = 0
    env_steps: int = 0
    return_mean: float = 0.0
    return_count: int = 0
    metrics: tuple[MetricMean, ...] = ()
    crashes: int = 0


@dataclass(frozen=True, slots=True)
class LiveModel:
    """The flat vectors of the model in training, which averaging with peers changes in place.

    Attributes:
        schema: The layout of the parameters.
        vectors: Flat float32 vectors by name: "parameters" first, then the optimiser's vectors,
            which only new nodes copy.
        averaged: Returns the slices of the parameter vector that peers may change.
    """

    schema: Schema
    vectors: Mapping[str, torch.Tensor]
    averaged: Callable[[], Sequence[slice]] = lambda: [slice(None)]


@dataclass(frozen=True, slots=True)
class ProcessControl:
    """The hooks by which a ``Connection`` notices failures and signals, and can end its process.

    Attributes:
        supervisor: Collects the failures of threads.
        interrupted: Is polled in every wait. True ends the wait with ``Interrupted``.
        terminate: Ends this process as SIGTERM does. If it is None, ``zpala stop`` can't end the
            process.
    """

    supervisor: Supervisor
    interrupted: Callable[[], bool] = lambda: False
    terminate: Callable[[], None] | None = None


class Connection:
    """One node's link for averaging its model with peers, open from ``__enter__`` to ``__exit__``.

    Args:
        claim: The node's rank, its listening socket, and its key if hosts.txt has keys.
        cluster: The nodes of the run, their topology, and the settings that they must share.
        goal: The budget and the targets that end the run.
        history: The state from which this node starts.
        model: The model to average.
        control: The ways in which this process may end early.
        hosts_file: The file of ``cluster.hosts``. Nodes that are appended to it join the run. If it
            is None, the list doesn't change.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        claim: Claim,
        cluster: Cluster,
        goal: Goal,
        history: History,
        model: LiveModel,
        control: ProcessControl,
        *,
        hosts_file: Path | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.view = events.View()  # the proxy's newest summary of the cluster
        # The last view before a peer left. Its mean return still includes that peer's episodes.
        self.view_before_leave: events.View | None = None
        self._updates_since_leave = 0
        self.record: events.RunRecord | None = None  # the newest run record, for a checkpoint
        self.decision = UNDECIDED  # the newest environment arguments that callbacks have set
        self.staleness_limit = StalenessLimit(
            cluster.settings.max_staleness, cluster.settings.max_wait_s
        )
        self.parts: deque[events.PartArrived] = deque()  # The caller removes them.
        self.version = history.version
        self.optimizer_steps = history.optimizer_steps
        self.adoptions = 0  # number of times that the state of another node was copied
        # The deltas that the last ``boundary`` or ``poll`` has applied, in order.
        self.applied: list[events.DeltaQueued] = []
        self.deltas_applied = 0
        self.drained: str | None = None  # why the node has left the run
        self._vectors = model.vectors
        self._parameters = model.vectors["parameters"]
        self._averaged = model.averaged
        # Dtype and device are explicit, because a training loop may change PyTorch's defaults.
        tensor_options: Any = {
            "dtype": torch.float32,
            "device": "cpu",
            "pin_memory": self._parameters.is_cuda,
        }
        self._buffers = [
            torch.empty(self._parameters.numel(), **tensor_options) for _ in range(BUFFERS_MIN)
        ]
        self._state = {
            name: torch.empty(vector.numel(), **tensor_options)
            for name, vector in model.vectors.items()
        }
        run_id = (time.time_ns() // 10**9).to_bytes(4) + secrets.token_bytes(4)
        buffers = [buffer.numpy() for buffer in self._buffers]
        state_parts = {name: vector.numpy() for name, vector in self._state.items()}
        self.protocol = Protocol(
            Identity(claim.rank, incarnation=time.time_ns(), run_id=run_id),
            cluster,
            goal,
            history,
            ModelMemory(model.schema, buffers, state_parts),
            rng=random.Random(int.from_bytes(os.urandom(8), "little")),
            now=clock(),
            stoppable=control.terminate is not None,
        )
        dead_link_s = max(DEAD_LINK_S, 2.0 * cluster.settings.exchange_timeout_s)
        self.proxy = Proxy(
            control.supervisor,
            self.protocol,
            cluster.hosts,
            claim,
            dead_link_s,
            control.terminate or (lambda: None),
        )
        self._hosts_file: HostsFile | None = None
        if hosts_file is not None:
            self._hosts_file = HostsFile(hosts_file, cluster.hosts, cluster.topology)
        self._hosts_watcher = Worker("hosts file", self._watch_hosts, control.supervisor)
        self._control = control
        self._clock = clock
        self._lent_buffers: deque[int] = deque()  # buffers for the next snapshots
        self._deltas: list[events.DeltaQueued] = []
        self._applied_through = 0  # number of the last delta that was applied
        self._started = False
        self._has_view = False  # a ``View`` has arrived: the cluster's env_steps are known
        self._state_wanted: int | None = None
        self._kept_state: Mapping[str, torch.Tensor] = {}
        self._adoption: events.AdoptState | None = None
        self._finished = False  # the proxy knows that the run is over for this learner
        self._learner_waits = False  # whether the proxy was told that the learner waits for a peer
        self._changed = True  # the parameters have changed since the last snapshot
        self._published_at = float("-inf")
        self._published_through = 0  # number of the last delta that a snapshot contains
        self._copy_s = 0.0  # duration of copying the last snapshot
        self._staleness_is_auto = cluster.settings.max_staleness == "auto"
        # Staleness is measured on this counter of the process's optimiser steps or updates.
        self._position = 0
        self._update_began = 0  # the position at the end of the last update
        self._shares_batch = cluster.part_bytes_max > 0

    def __enter__(self) -> Connection:
        """Starts the threads that talk to the peers and watch the hosts file."""
        self.proxy.start()
        if self._hosts_file is not None:
            self._hosts_watcher.start()
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stops the threads, and with them all communication with the peers."""
        # Callbacks still run after this, but their decisions can't reach the peers any more.
        self.view = replace(self.view, decides=False)
        self._hosts_watcher.stopping.set()
        self.proxy.stop()
        # While the watcher runs, it keeps this connection in memory. It may hang in a file system.
        with suppress(Error):
            self._hosts_watcher.join(1.0)
        while not self.proxy.events.empty():
            if isinstance(event := self.proxy.events.get_nowait(), events.Drained):
                self.drained = event.reason

    def join(self, limit_s: float) -> None:
        """Waits for the start of the run. Afterwards, the model has the run's parameters.

        The timeout restarts while a peer's hosts.txt doesn't list this node.

        Raises:
            NetworkError: The run has not started within ``limit_s`` seconds.
            Error: The peers have rejected this node.
        """
        deadline = self._clock() + limit_s
        while not (self._started and self._has_view):
            if self._clock() > deadline:
                raise NetworkError(
                    f"the run did not start within {limit_s:g} s. The log lines above name the "
                    "missing peers"
                )
            self._receive(WAIT_SLICE_S)
            self._apply_deltas()
            if self.view.unknown:
                deadline = self._clock() + limit_s

    def boundary(self, progress: Progress) -> int:
        """Averages with peers between two updates, and waits if none has been heard for too long.

        It adds the changes from finished exchanges to the parameters, and offers the parameters and
        ``progress`` to the peers. It waits for a peer after ``max_staleness`` updates without new
        parameters from any.

        Returns:
            The staleness: the number of updates since the last new parameters from a neighbour, or
            0 if there is no neighbour.

        Raises:
            Interrupted: The process has to stop.
            Error: The peers have rejected this node, or another thread has failed.
        """
        self.applied.clear()
        self._receive()
        self._apply_deltas()
        self._publish(progress, urgent=False)
        while (until := self._check_staleness()) is not None and not self._is_over():
            self._wait(progress, until)
            self._apply_deltas()
        return self.staleness_limit.staleness(self._position) if self.view.eligible else 0

    def add(self, delta: torch.Tensor) -> None:
        """Adds ``delta``, f32[numel], the change from averaging with a peer, to the parameters."""
        for part in self._averaged():
            self._parameters[part].add_(delta[part])

    def average(self, progress: Progress) -> None:
        """Averages with the peers after an optimiser step within an update, without waiting."""
        self._changed = True
        if not self._staleness_is_auto:
            self._count_step()
        self.poll(progress)

    def poll(self, progress: Progress) -> None:
        """Averages with the peers without waiting. It may be called at any time.

        It adds the changes from finished exchanges to the parameters, and offers the new parameters
        and ``progress`` to the peers.
        """
        self.applied.clear()
        while not self.proxy.events.empty():
            self._handle_event(self.proxy.events.get_nowait())
        if self.view.live and self._adoption is None:
            self._add_deltas()
            self._publish(progress, urgent=False)

    def serve(self, progress: Progress, rollout_env_steps: int) -> None:
        """Answers the peers during a long rollout or update, without changing the parameters.

        It sends the model to joining nodes, updates ``view``, and reports the returns in
        ``progress``. It raises the errors of ``boundary``.

        Args:
            rollout_env_steps: The steps that the learner hasn't learned from yet.
        """
        self._receive()
        self._capture_if_wanted()
        published = events.Published(
            version=self.version, applied_through=self._published_through, **asdict(progress)
        )
        self.proxy.call(self.protocol.on_progress, published, rollout_env_steps)

    def attend(self, progress: Progress, wait_s: float = 0.0) -> None:
        """Does the work of ``boundary`` while a shared batch is collected, but waits for no peer.

        It waits at most ``wait_s`` seconds for any event. It may copy a peer's state.
        """
        self.applied.clear()
        self._receive(wait_s)
        self._apply_deltas()
        self._publish(progress, urgent=False)

    def report_round(self, progress: Round) -> None:
        """Tells the neighbours how many steps this node has for the shared batch."""
        self.proxy.call(self.protocol.on_round, progress)

    def send_part(self, number: int, data: bytes) -> None:
        """Offers this node's steps of the round ``number`` to all other nodes."""
        self.proxy.call(self.protocol.on_part_closed, number, data)

    def decide(self, args: str) -> None:
        """Sends the peers the attributes that callbacks have set for the environments of all nodes.

        ``args`` has them as JSON. They replace all earlier ones in ``decision``.
        """
        self.decision = Decision(self.decision.number + 1, args)
        self.proxy.call(self.protocol.on_decided, self.decision)

    def adopt(self, state: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the parameters and the optimiser's state with a peer's ``state``."""
        for name, vector in self._vectors.items():
            vector.copy_(state[name])

    def capture(self, state: Mapping[str, torch.Tensor]) -> None:
        """Copies the parameters and the optimiser's state into ``state``, for a node that joins."""
        for name, vector in (self._kept_state or self._vectors).items():
            state[name].copy_(vector)

    def keep_state(self) -> None:
        """Keeps the current state for the nodes that copy it before the next call of ``updated``.

        They learn from the shared batch themselves, so they must not get half of that update.
        """
        self._kept_state = {name: vector.detach().clone() for name, vector in self._vectors.items()}

    def copy_parameters(self, out: torch.Tensor) -> None:
        """Copies the model's current parameters into ``out``, f32[numel], for sending to peers."""
        out.copy_(self._parameters)

    def updated(self, optimizer_steps: int = 0) -> None:
        """Records that an update has changed the parameters, so that peers will get the new ones.

        ``optimizer_steps`` is the total number of optimiser steps so far, which a joining node
        copies.
        """
        if self._position == self._update_began:
            self._count_step()
        self._update_began = self._position
        self._updates_since_leave += 1
        # This node trains on, so from now on only the returns of the remaining nodes count.
        if self._updates_since_leave > 1:
            self.view_before_leave = None
        self.optimizer_steps = optimizer_steps
        self._kept_state = {}
        self._changed = True

    def end_run(self, reason: str) -> None:
        """Asks all nodes to end the run, and returns at once.

        ``reason`` is an ``EndReason``, such as "patience". It later appears in
        ``view.finish_reason``.
        """
        self.proxy.call(self.protocol.end_run, reason)

    def drain(self, reason: str, progress: Progress, limit_s: float) -> None:
        """Keeps averaging after training has ended, until the neighbours' parameters are close.

        It tells the peers the ``reason`` for the end, such as "budget", and takes at most
        ``limit_s`` seconds.
        """
        deadline = self._clock() + limit_s
        while self.drained is None and self._clock() < deadline:
            self._apply_deltas()
            self._publish(progress, urgent=True)
            if not self._finished and not self._changed:
                self._finished = True
                self.proxy.call(self.protocol.on_finished, reason)
            self._receive(0.02)
        self._apply_deltas()

    def _count_step(self) -> None:
        """Counts one optimiser step or update.

        That raises the model's ``version``, and the number of steps since the last averaging.
        """
        self._position += 1
        self.version += 1

    def _is_over(self) -> bool:
        """Returns whether this node has left the run, or the run has finished."""
        return self.drained is not None or bool(self.view.finish_reason)

    def _wait(self, progress: Progress, until: float) -> None:
        """Offers the parameters to the peers, then waits briefly for news from the network thread.

        The wait ends at the time ``until`` or after ``WAIT_SLICE_S``, whichever comes first.
        """
        self._publish(progress, urgent=True)
        self._receive(min(max(until - self._clock(), 0.0), WAIT_SLICE_S))
        self._capture_if_wanted()

    def _check_staleness(self) -> float | None:
        """Returns the deadline of a wait for a peer's parameters, or None if training may continue.

        A wait is due after ``max_staleness`` steps without averaging. It also tells the network
        thread whether the learner waits, because exchanges are urgent then.
        """
        until = self.staleness_limit.ask(self._position, self._clock())
        must_wait = until is not None
        if must_wait != self._learner_waits:
            self._learner_waits = must_wait
            self.proxy.call(self.protocol.on_waiting, must_wait)
        return until

    def _receive(self, limit_s: float = 0.0) -> None:
        """Handles all events from the network thread, waiting up to ``limit_s`` seconds for one.

        Raises ``Interrupted`` if the process has to stop, and the ``Error`` of any failed thread.
        """
        self._control.supervisor.raise_if_failed()
        if self._control.interrupted():
            raise Interrupted
        try:
            self._handle_event(self.proxy.events.get(timeout=limit_s))
            while True:
                self._handle_event(self.proxy.events.get_nowait())
        except Empty:
            pass

    def _handle_event(self, event: events.ToLearnerEvent) -> None:
        """Records one event from the network thread, such as the result of averaging with a peer.

        The model is changed only later. A ``Fatal`` event raises ``Error``.
        """
        match event:
            case events.DeltaQueued():
                self._deltas.append(event)
            case events.SnapshotLent():
                self._lent_buffers.append(event.buffer)
            case events.View():
                peer_has_left = event.live < self.view.live
                if peer_has_left and self.view.return_count and self.view_before_leave is None:
                    self.view_before_leave = self.view
                    self._updates_since_leave = 0
                self.view = event
                self.decision = max(event.decision, self.decision)
                self._has_view = self._started
                self.staleness_limit.set_eligible(event.eligible)
            case events.PartArrived():
                self.parts.append(event)
            case events.RunRecord():
                # A new run id means that the node has given up its run for an older one.
                if self.record is not None and event.run_id != self.record.run_id:
                    self.decision = event.decision
                self.record = event
            case events.CaptureState():
                self._state_wanted = event.state_id
            case events.AdoptState():
                self._adoption = event
            case events.Start():
                self._started = True
            case events.Drained():
                self.drained = event.reason
            case events.Fatal():
                raise Error(event.text, event.exit_code)

    @torch.no_grad()
    def _apply_deltas(self) -> None:
        """Adds the queued changes from averaging to the model, and loads or sends whole models.

        If a peer's model and optimiser state have arrived, they replace this node's, and the queued
        changes are dropped. If a joining node has asked for this node's, it copies them for
        sending.
        """
        if self._adoption is not None and not self._finished:
            adoption = self._adoption
            self._adoption = None
            if self._deltas:  # These deltas belong to the parameters that are replaced.
                self._applied_through = self._deltas[-1].sequence
                self._deltas.clear()
            self.adopt(self._state)
            if self._started:
                self.version = max(self.version, adoption.version)
            else:
                self.version = adoption.version
            self.optimizer_steps = adoption.optimizer_steps
            self.adoptions += 1
            self._changed = True
            # A slow node that shares a batch may copy a state after every update.
            level = logging.DEBUG if self._shares_batch and self._started else logging.INFO
            _log.log(level, "received parameters of version %d from a peer", adoption.version)
            self.proxy.call(self.protocol.on_adopted)
        self._add_deltas()
        self._capture_if_wanted()

    @torch.no_grad()
    def _capture_if_wanted(self) -> None:
        """Copies the model and the optimiser's state, if a joining node has asked for them."""
        # Until an adoption is done, the same vectors hold the peer's state.
        if self._state_wanted is not None and (self._adoption is None or self._finished):
            self.capture(self._state)
            captured = events.StateCaptured(
                state_id=self._state_wanted,
                version=self.version,
                optimizer_steps=self.optimizer_steps,
            )
            self._state_wanted = None
            self.proxy.call(self.protocol.on_state_captured, captured)

    @torch.no_grad()
    def _add_deltas(self) -> None:
        """Adds the queued changes from averaging to the parameters.

        It does nothing while a peer's model is about to replace them.
        """
        # Before an adoption, the deltas belong to parameters that are about to be replaced.
        if self._adoption is not None and not self._finished:
            return
        for delta in self._deltas:
            self.add(self._buffers[delta.buffer].to(self._parameters.device, non_blocking=True))
            self._applied_through = delta.sequence
            self.staleness_limit.record_delta(delta.rank, delta.peer_version, self._position)
            self.applied.append(delta)
            self.deltas_applied += 1
            self._changed = True
        self._deltas.clear()

    @torch.no_grad()
    def _publish(self, progress: Progress, *, urgent: bool) -> None:
        """Hands a copy of the parameters, and ``progress``, to the network thread for the peers.

        It does nothing if the parameters are unchanged or no buffer is free. Unless it is
        ``urgent``, it also skips a copy if copying would take more than ``PUBLISH_SHARE`` of the
        learner's time.
        """
        now = self._clock()
        interval_s = max(self._copy_s / PUBLISH_SHARE, 0.0 if self.view.live else ALONE_S)
        # The buffer of a delta becomes free only when a snapshot contains the delta, so such a
        # snapshot doesn't wait.
        due = (
            urgent
            or self._applied_through > self._published_through
            or now - self._published_at >= interval_s
        )
        if not (self._changed and due and self._lent_buffers):
            return
        buffer = self._lent_buffers.popleft()
        self.copy_parameters(self._buffers[buffer])
        published = events.Published(
            version=self.version,
            applied_through=self._applied_through,
            waiting=urgent,
            **asdict(progress),
        )
        self.proxy.call(self.protocol.on_published, published, buffer)
        self._changed = False
        self._published_at = now
        self._published_through = self._applied_through
        self._copy_s = self._clock() - now

    def _watch_hosts(self, worker: Worker) -> None:
        """Polls the hosts file, and tells the network thread of new hosts, until ``worker`` stops.

        It has its own thread, because a file system may hang.
        """
        worker.ready()
        while not worker.stopping.wait(POLL_INTERVAL_S):
            if self._hosts_file is not None and (grown := self._hosts_file.poll()) is not None:
                self.proxy.change_hosts(*grown)
