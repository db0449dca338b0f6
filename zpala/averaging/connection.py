"""Averages a model with peers: the learner's side of gossip.

The thread that owns the model uses this module: a node's learner, or your own training loop (``zpala.Gossip``). The
*proxy* is the thread that runs the gossip protocol. ``GossipConnection`` receives the proxy's events, and decides when
the learner waits. ``TransferBufferCopier`` copies to and from the model, and ``TransportThreads`` runs the proxy.

``gossip.events`` defines snapshot, delta, version and state. To *publish* is to hand a snapshot to
the proxy, and to *capture* is to copy the model's state for a state transfer to another node.
"""

import logging
import random
import secrets
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from queue import Empty

from zpala.averaging.model_interface import AveragedModel
from zpala.averaging.transfer_buffers import TransferBufferCopier
from zpala.averaging.transport_threads import ProcessHooks, TransportThreads
from zpala.errors import Error, Interrupted, NetworkError
from zpala.gossip import events
from zpala.gossip.magnitudes import largest
from zpala.gossip.messages import NO_MAGNITUDES, UNDECIDED, BatchRoundStatus, EnvArgsUpdate, Magnitudes, ProcessProgress
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import ClusterSpec, NodeIdentity, PriorTraining, StopConditions
from zpala.gossip.staleness import StalenessLimit
from zpala.system.logging_setup import DETAIL
from zpala.transport.rank_claim import RankClaim

WAIT_SLICE_S = 0.1  # longest wait between two checks for signals and failed threads
# A joining node waits this much longer than the start of a run can take, because a running node sends
# its state only between two optimiser steps, and a step with compilation may take minutes.
JOIN_MARGIN_S = 600.0
VERDICT_LIMIT_S = 2.0  # longest wait for the proxy to judge a snapshot

_log = logging.getLogger(__name__)


class GossipConnection:
    """The learner's interface to the gossip protocol, for averaging its model.

    It is open from ``__enter__`` to ``__exit__``.

    Methods that receive events raise ``Interrupted`` if the process has to stop, and ``Error`` if
    the peers have rejected this node or another thread has failed.
    """

    def __init__(
        self,
        claim: RankClaim,
        cluster: ClusterSpec,
        goal: StopConditions,
        history: PriorTraining,
        model: AveragedModel,
        control: ProcessHooks,
        *,
        hosts_file: Path | None = None,
    ) -> None:
        settings = cluster.settings
        # The proxy's newest summary of the cluster.
        self.view = events.ClusterView(largest_step=history.largest_step, time=history.time)
        # The last view before a peer left, whose mean return still includes that peer's episodes.
        self.view_before_leave: events.ClusterView | None = None
        self.run_counts: events.RunStepCounts | None = None  # the newest run counts, for a checkpoint
        self.decision = UNDECIDED  # the newest environment arguments that callbacks have set
        self.staleness_limit = StalenessLimit(settings.max_staleness, settings.max_wait_s)
        self._have_steps_arrived = False
        self.version = history.version
        self.state_loads = 0
        # The deltas that the last ``sync``, ``poll`` or ``average`` has applied, in order.
        self.applied: list[events.ApplyAveragingDelta] = []
        self.deltas_applied = 0
        self.drained: str | None = None  # why the node has left the run

        self._buffers = TransferBufferCopier(model)
        self._magnitudes = NO_MAGNITUDES  # the largest measurements since the last snapshot
        if history.version:
            history = replace(history, magnitudes=self._buffers.measure())
        run_id = (time.time_ns() // 10**9).to_bytes(4) + secrets.token_bytes(4)
        self.protocol = Protocol(
            NodeIdentity(claim.rank, incarnation=claim.incarnation, run_id=run_id),
            cluster,
            goal,
            history,
            self._buffers.memory,
            rng=random.Random(),
            now=time.monotonic(),
            stoppable=control.terminate is not None,
        )
        self._threads = TransportThreads(self.protocol, claim, cluster, control, hosts_file)
        self.proxy = self._threads.proxy

        self._control = control
        self._staleness_is_auto = settings.max_staleness == "auto"
        self._started = False
        self._has_view = False  # whether a view has arrived since the start
        self._finished = False  # whether the proxy was told that the learner has finished
        self._is_halted = False  # whether the proxy has ended this node
        self._learner_waits = False  # whether the proxy was told that the learner waits for a peer
        self._updates_since_leave = 0
        # Staleness is measured on this counter of the process's optimiser steps or updates.
        self._position = 0
        self._update_began = 0  # the position at the end of the last update

    def __enter__(self) -> GossipConnection:
        self._threads.start()
        return self

    def __exit__(self, *error: object) -> None:
        # Callbacks still run after this, but their updates of environment arguments can't reach the peers any more.
        self.view = replace(self.view, decides=False)
        self._threads.stop()
        while not self.proxy.events.empty():
            if isinstance(event := self.proxy.events.get_nowait(), events.LeftRun):
                self.drained = event.reason

    # ---- calls that may wait ---------------------------------------------------------------------

    def join(self) -> bool:
        """Blocks until training may start with the parameters that all nodes share; raises NetworkError on a timeout.

        It returns False instead if the run has ended first; ``view.finish_reason`` then says why. The timeout restarts
        while a peer's hosts.txt doesn't list this node, and while the transfer of a peer's state gets further.
        Raises SecurityError if the node would start alone because its peers have another token.
        """
        limit_s = self.protocol.start_delay_max_s + JOIN_MARGIN_S
        deadline = time.monotonic() + limit_s
        while not self._has_view:
            if time.monotonic() > deadline:
                causes = [absence.text for absence in self.view.absences]
                raise NetworkError("; ".join([f"the run did not start within {limit_s:g} s", *causes]))
            state_bytes = self.view.state_bytes
            self._receive(WAIT_SLICE_S)
            self._apply()
            if self.drained == events.END_MISSED:
                return False
            if self.view.unknown or self.view.state_bytes > state_bytes:
                deadline = time.monotonic() + limit_s
            self._threads.find_refusals()  # The peer may have given up by the end of the wait.
        self._threads.raise_if_refused()
        return True

    def catch_up(self) -> None:
        """Waits until the node has replicated its neighbours' transitions, or until the replication stalls."""
        while not self._have_steps_arrived and self.drained is None:
            self._receive(WAIT_SLICE_S)
            self._apply()

    def sync(self, progress: ProcessProgress, *, hold_back: bool = False) -> int:
        """Averages between two learning updates: applies averaging deltas, and offers the parameters to the peers.

        It returns the staleness: the number of updates since new parameters last arrived from a neighbour, or 0 if
        there is no neighbour. It blocks while the staleness is at its limit. With ``hold_back``, the parameters are
        offered only if the call blocks.
        """
        self.applied.clear()
        self._take_events()
        self._load_and_add()
        self._raise_if_stopped()  # Only now, so that the final checkpoint has the averaged model.
        if not hold_back:
            self._publish(progress)
        self._capture()
        while (until := self._check_staleness()) is not None and not self._is_over():
            self._publish(progress, urgent=True)
            self._receive(min(max(until - time.monotonic(), 0.0), WAIT_SLICE_S))
            self._capture()
            self._apply()
        return self.staleness_limit.staleness(self._position) if self.view.eligible else 0

    def poll(self, progress: ProcessProgress, wait_s: float = 0.0) -> None:
        """Applies averaging deltas and any peer's state, and offers the parameters to the peers, as ``sync`` does.

        It ignores the staleness limit, and waits at most ``wait_s`` seconds for an event from the gossip thread.
        """
        self.applied.clear()
        self._receive(wait_s)
        self._load_and_add()
        self._publish(progress)
        self._capture()

    def drain(self, reason: str, progress: ProcessProgress, limit_s: float) -> None:
        """Runs the final averaging: ends the run for ``reason``, and averages until the neighbours' models are close.

        It gives up after ``limit_s`` seconds.
        """
        deadline = time.monotonic() + limit_s
        self._buffers.changed = True  # SAC and DQN also learn in a round that is never completed.
        progress = progress._replace(learns=True)  # Every node takes part in the final average.
        while self.drained is None and time.monotonic() < deadline:
            self._apply()
            self._publish(progress, urgent=True)
            if not self._finished and not self._buffers.changed:
                self._finished = True
                self.proxy.call(self.protocol.on_finished, reason)
            self._receive(0.02)
        self._apply()

    def await_verdict(self, progress: ProcessProgress) -> None:
        """Lets the proxy judge the current parameters, so that ``view.verdict`` says whether they may be saved.

        It neither changes the model nor raises ``Interrupted``.
        """
        if not self._started or self._finished or len(self.protocol.hosts) == 1:
            return
        buffers = self._buffers
        buffers.changed = True
        deadline = time.monotonic() + VERDICT_LIMIT_S
        # The proxy lends the next buffer after it has judged the last one.
        while (buffers.changed or buffers.lent_buffer is None) and not self._is_halted and time.monotonic() < deadline:
            self._publish(progress, urgent=True)
            with suppress(Empty):
                self._handle_event(self.proxy.events.get(timeout=WAIT_SLICE_S))
        buffers.changed = True  # The next snapshot reports the learner's progress.

    def _check_staleness(self) -> float | None:
        """Returns the time until which the staleness limit blocks the learner, or None if the learner may continue.

        It tells the gossip thread when such a wait for a neighbour's parameters begins or ends.
        """
        until = self.staleness_limit.ask(self._position, time.monotonic())
        must_wait = until is not None
        if must_wait != self._learner_waits:
            self._learner_waits = must_wait
            self.proxy.call(self.protocol.on_waiting, must_wait)
        return until

    def _is_over(self) -> bool:
        return self.drained is not None or bool(self.view.finish_reason)

    # ---- calls that never wait -------------------------------------------------------------------

    def average(self, progress: ProcessProgress) -> None:
        """Applies averaging deltas and offers the parameters to the peers, between two optimiser steps of one update.

        It neither loads a peer's state nor raises ``Interrupted``, so that the learning update is completed.
        """
        self._buffers.changed = True
        if not self._staleness_is_auto:
            self._count_step()
        if self.add_arrived_deltas():
            self._publish(progress)

    def add_arrived_deltas(self) -> bool:
        """Applies averaging deltas, and returns whether the node averages now. Like ``average``, it loads no state."""
        self.applied.clear()
        while not self.proxy.events.empty():
            self._handle_event(self.proxy.events.get_nowait())
        averages = self.view.live > 0 and self._buffers.peer_state is None
        if averages:
            self._add_deltas()
        return averages

    def serve(self, progress: ProcessProgress, rollout_env_steps: int) -> None:
        """Serves peers' requests for the training state, and reports ``progress``, during a long rollout or update.

        It doesn't change the model. ``rollout_env_steps`` counts the env_steps of the unfinished rollout.
        """
        self._receive()
        self._capture()
        self.proxy.call(self.protocol.on_progress, progress, rollout_env_steps)

    def keep_state(self) -> None:
        """Copies the training state before an update. Until ``updated``, peers that request the state get that copy.

        The receiving nodes learn from the same batch themselves, so they must not get a half-finished update.
        """
        self._buffers.keep_state()

    def updated(self, learned: int = 0) -> None:
        """Records that the learner has finished a learning update, and advances the model version.

        ``learned`` is the number of env_steps that the model has learned from, if the nodes share their transitions.
        The model version is raised to at least that number.
        """
        if self._position == self._update_began:
            self._count_step()
        self.version = max(self.version, learned)
        self._update_began = self._position
        self._updates_since_leave += 1
        # This node trains on, so from now on only the returns of the remaining nodes count.
        if self._updates_since_leave > 1:
            self.view_before_leave = None
        self._buffers.updated()

    def measured(self, magnitudes: Magnitudes) -> None:
        """Records measurements that the next snapshot carries to the proxy, which compares them with the peers'."""
        self._magnitudes = largest(self._magnitudes, magnitudes)

    def _count_step(self) -> None:
        self._position += 1
        self.version += 1

    def report_round(self, own_round: BatchRoundStatus) -> None:
        """Tells the peers of this node's new transitions, and how far it has collected for the next shared batch."""
        self.proxy.call(self.protocol.on_round, own_round)

    def confirm_steps(self) -> bool:
        """Returns whether peers' transitions have arrived since the last call.

        If so, it acknowledges them, so that the gossip thread reports the next arrival, too.
        """
        if not self._have_steps_arrived:
            return False
        self._have_steps_arrived = False
        self.proxy.call(self.protocol.on_steps_taken)
        return True

    def copy_leader(self) -> None:
        """Requests the training state of the most advanced neighbour, because this node has fallen behind.

        It doesn't block. The counter ``state_loads`` grows once that state has replaced this node's.
        """
        self.proxy.call(self.protocol.on_behind)

    def decide(self, args: str) -> None:
        """Gossips to all nodes the environment attributes that a callback has set, as the JSON object ``args``."""
        self.decision = EnvArgsUpdate(self.decision.number + 1, args)
        self.proxy.call(self.protocol.on_decided, self.decision)

    def end_run(self, reason: str) -> None:
        """Asks all nodes to end the run. The ``reason`` later appears in ``view.finish_reason``."""
        self.proxy.call(self.protocol.end_run, reason)

    # ---- between the proxy and the model ---------------------------------------------------------

    def _receive(self, limit_s: float = 0.0) -> None:
        self._raise_if_stopped()
        self._take_events(limit_s)

    def _raise_if_stopped(self) -> None:
        self._control.supervisor.raise_if_failed()
        if self._control.interrupted():
            raise Interrupted

    def _take_events(self, limit_s: float = 0.0) -> None:
        """Handles all queued events from the gossip thread, and waits up to ``limit_s`` for the first one."""
        try:
            self._handle_event(self.proxy.events.get(timeout=limit_s))
            while True:
                self._handle_event(self.proxy.events.get_nowait())
        except Empty:
            pass

    def _handle_event(self, event: events.ToLearnerEvent) -> None:
        """Records an event from the gossip thread. Changes to the model are only queued, for ``_apply``."""
        match event:
            case events.ApplyAveragingDelta():
                self._buffers.deltas.append(event)
            case events.NextSnapshotBuffer():
                self._buffers.lent_buffer = event.buffer
            case events.CaptureTrainingState():
                self._buffers.wanted_state_id = event.state_id
            case events.LoadPeerState() if not self._finished:
                self._buffers.peer_state = event
            case events.ClusterView():
                # A stopping neighbour may still be live, but its episodes no longer count.
                peer_has_left = event.live < self.view.live or event.neighbours_live < self.view.neighbours_live
                if peer_has_left and self.view.return_count and self.view_before_leave is None:
                    self.view_before_leave = self.view
                    self._updates_since_leave = 0
                self.view = event
                self.decision = max(event.decision, self.decision)
                self._has_view = self._started
                self.staleness_limit.set_eligible(event.eligible)
            case events.TransitionsArrived():
                self._have_steps_arrived = True
            case events.RunStepCounts():
                # A new run id means that the node has given up its run for an older one.
                if self.run_counts is not None and event.run_id != self.run_counts.run_id:
                    self.decision = event.decision
                self.run_counts = event
            case events.StartTraining():
                self._started = True
            case events.LeftRun():
                self.drained = event.reason
            case events.ExitWithError():
                self._is_halted = True
                raise Error(event.text, event.exit_code)

    def _apply(self) -> None:
        """Loads any peer's training state, adds the averaging deltas, and serves any request for this node's state."""
        self._load_and_add()
        self._capture()

    def _load_and_add(self) -> None:
        if (peer_state := self._buffers.load_peer_state()) is not None:
            if self._started:
                self.version = max(self.version, peer_state.version)
            else:
                self.version = peer_state.version
            self.state_loads += 1
            if self.view.verdict.is_faulty:  # These measurements must not count against this node twice.
                self._magnitudes = NO_MAGNITUDES
            # A slow node may load a state after every update. The proxy itself logs the reasons for other
            # transfers.
            level = logging.DEBUG if self._started else logging.INFO
            _log.log(level, "received parameters of version %d from a peer", peer_state.version, extra=DETAIL)
            self.proxy.call(self.protocol.on_state_loaded)
        self._add_deltas()

    def _add_deltas(self) -> None:
        for delta in self._buffers.add_deltas():
            self.staleness_limit.record_delta(delta.rank, delta.peer_version, self._position)
            self.applied.append(delta)
            self.deltas_applied += 1

    def _capture(self) -> None:
        if (state_id := self._buffers.capture()) is not None:
            captured = events.StateCaptured(
                state_id=state_id,
                version=self.version,
                extra_state=self._buffers.extra_state,
            )
            self.proxy.call(self.protocol.on_state_captured, captured)

    def _publish(self, progress: ProcessProgress, *, urgent: bool = False) -> None:
        buffer = self._buffers.snapshot(urgent=urgent, alone=not self.view.live)
        if buffer is not None:
            published = events.SnapshotPublished(
                version=self.version,
                applied_through=self._buffers.applied_through,
                progress=progress,
                waiting=urgent,
                magnitudes=self._magnitudes,
            )
            self._magnitudes = NO_MAGNITUDES
            self.proxy.call(self.protocol.on_published, published, buffer)
