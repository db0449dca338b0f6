"""One simulated process: a ``Protocol``, a learner and DEALERs, with checks of the snapshots."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.sim.learner import Learner
from tests.sim.round_learner import RoundLearner
from zpala.gossip.budget import Budget
from zpala.gossip.events import (
    Action,
    Connect,
    Disconnect,
    ExitWithError,
    LeftRun,
    PayloadRef,
    SendReply,
    SendRequest,
    SnapshotPublished,
    ToLearner,
    WriteLogLine,
)
from zpala.gossip.exchange import Exchange
from zpala.gossip.membership import Member
from zpala.gossip.messages import RETURNS, MetricMean, ReportedState, UpMessage
from zpala.gossip.protocol_arguments import ClusterSpec, NodeIdentity, PriorTraining, StopConditions, TransferBuffers
from zpala.gossip.snapshots import Vector

if TYPE_CHECKING:
    from tests.sim.cluster import VirtualCluster
    from tests.sim.network import Connection

EXTRA_BYTES_MAX = 2**20
NORM_TOLERANCE = 1e-4  # relative tolerance between two float32 sums of squares that are added in different orders


class SimulatedNode:
    """A simulated node. It is ``alive`` until it is killed. While it is ``paused``, its calls wait in ``backlog``."""

    def __init__(self, cluster: VirtualCluster, rank: int, incarnation: int, start: Vector) -> None:
        self.cluster = cluster
        self.rank = rank
        self.incarnation = incarnation
        self.alive = True
        self.paused = False
        self.backlog: list[Callable[[], None]] = []
        self.return_mean, self.episodes = 0.0, RETURNS
        self.crashes = 0
        self.metrics: tuple[MetricMean, ...] = ()
        self.drained: str | None = None
        self.fatal: ExitWithError | None = None
        self.logs: list[WriteLogLine] = []
        self.dealers: dict[int, Connection] = {}
        self.timer_at = math.inf
        self.started = False  # its ROUTER is bound
        self.sending = 0  # number of payloads that are being sent
        self.learns = False  # its parameters are in the sum of the ledger
        self.endings: list[Exchange] = []
        self.phases: dict[str, float] = {}  # when it first entered each phase
        self.buffers = [np.full(cluster.numel, np.nan, np.float32) for _ in range(cluster.buffers)]
        self.parts = {name: np.full(cluster.numel, np.nan, np.float32) for name in ("parameters", "slot")}
        run_id = bytes([0, 0, 0, 0, rank % 256, incarnation % 256]) + cluster.rng.randbytes(6)[:2]
        store = None
        if cluster.training is None:
            self.learner = Learner(self, start, cluster.periods[rank], cluster.drift)
        else:
            self.learner = RoundLearner(self, start, cluster.periods[rank], cluster.drift, cluster.training)
            if cluster.shares_steps:
                store = self.learner.store
                run_id = b"sharing."  # As in a run directory, the run outlives all its processes.
        self.protocol = cluster.protocol_class(
            identity=NodeIdentity(rank, incarnation, run_id),
            cluster=ClusterSpec(
                cluster.hosts,
                cluster.topology,
                cluster.settings,
                cluster.agreements[rank],
                store=store,
                paced_by_updates=cluster.paced_by_updates,
            ),
            goal=StopConditions(
                Budget(cluster.budget),
                cluster.targets if cluster.target_return is None else [cluster.target_return, *cluster.targets],
            ),
            history=PriorTraining(self.learner.version),
            memory=TransferBuffers(
                cluster.schema, self.buffers, self.parts, 0 if cluster.training is None else EXTRA_BYTES_MAX
            ),
            rng=random.Random(f"{cluster.seed} {rank} {incarnation}"),
            now=cluster.now,
        )
        self._watch_freezing()
        self._watch_endings()
        self._watch_progress()
        self._snapshot: Vector | None = None
        self._snapshot_version = -1
        self._through = 0
        self._deltas: dict[int, Vector] = {}  # sequence -> copy

    @property
    def process(self) -> tuple[int, int]:
        return self.rank, self.incarnation

    @property
    def exchanges(self) -> Any:
        return self.protocol._exchanges

    @property
    def membership(self) -> Any:
        return self.protocol._node.members

    def period_of(self, rank: int) -> float:
        """Mean seconds per update of the peer ``rank``, as known to this node; 0.0 if unknown."""
        return float(self.membership.get(rank).update_period_s)

    def run(self) -> None:
        self.started = True
        self.cluster.network.started(self.rank)
        self.do(self.protocol.start(self.cluster.now))
        self.learner.boot()

    def joined(self) -> None:
        """The learner starts: from now on the ledger includes its parameters."""
        self.learns = True
        self.cluster.ledger.moved(self.learner.vector.astype(np.float64))

    def ended(self, event: LeftRun | ExitWithError) -> None:
        if isinstance(event, ExitWithError):
            self.fatal = event
        else:
            self.drained = event.reason
        self.cluster.later(self.cluster.linger_s, self.cluster.kill, self, self.rank)

    # ---- in place of the proxy ---------------------------------------------------------------------------------------

    def do(self, actions: Iterable[Action]) -> None:
        network, clock = self.cluster.network, self.cluster.clock
        self.phases.setdefault(self.protocol.phase, clock.now)
        for action in actions:
            if isinstance(action, SendRequest):
                network.send_up(self, action.rank, action.message)
            elif isinstance(action, ToLearner):
                clock.later(self.cluster.mail_s, self.learner.receive, self, action.event)
            elif isinstance(action, SendReply):
                network.send_down(self, action)
            elif isinstance(action, Connect):
                network.dial(self, action.rank)
            elif isinstance(action, Disconnect):
                network.hangup(self, action.rank)
            elif isinstance(action, WriteLogLine):
                self.logs.append(action)
        due = self.protocol.deadline()
        if due < self.timer_at and clock.now < self.timer_at:
            self.timer_at = max(due, clock.now)
            clock.at(self.timer_at, self._tick, self, self.timer_at)

    def sent(self, payload: PayloadRef) -> None:
        """``payload`` has been sent."""
        self.sending -= 1
        self.do(self.protocol.on_sent(payload, self.cluster.now))

    def hear(self, link: bytes, message: UpMessage) -> None:
        """A message has arrived on its ROUTER."""
        self.do(self.protocol.on_up(link, message, self.cluster.now))

    def _tick(self, due: float) -> None:
        if due == self.timer_at:
            self.timer_at = math.inf
            self.do(self.protocol.on_timer(self.cluster.now))

    # ---- checks ------------------------------------------------------------------------------------------------------

    def effective(self) -> Any:
        """Parameters plus queued deltas, float64."""
        return np.sum(self.parameters(), axis=0, dtype=np.float64)

    def parameters(self) -> list[Vector]:
        """Parameters and queued deltas."""
        through = self.learner.applied_through
        return [self.learner.vector, *[delta for sequence, delta in self._deltas.items() if sequence > through]]

    def published(self, snapshot: Vector, published: SnapshotPublished) -> None:
        self._snapshot, self._snapshot_version, self._through = snapshot, published.version, published.applied_through
        self._deltas = {sequence: delta for sequence, delta in self._deltas.items() if sequence > self._through}

    def _watch_freezing(self) -> None:
        freeze = self.exchanges._freeze

        def watch(exchange: Exchange, now: float) -> Any:
            snapshot = freeze(exchange, now)
            if snapshot is not None:
                self._check_frozen(exchange)
            return snapshot

        self.exchanges._freeze = watch

    def _check_frozen(self, exchange: Exchange) -> None:
        """Checks that a frozen snapshot is the last published one plus all deltas queued since."""
        if self._snapshot is None or exchange.snapshot is None:
            return
        xid = exchange.xid
        shadow = self._snapshot.astype(np.float64) + sum(self._deltas.values())
        expected = float(shadow @ shadow)
        if (
            abs(exchange.snapshot.square_norm - expected) > NORM_TOLERANCE * expected
            or exchange.snapshot.version != self._snapshot_version
        ):
            self.cluster.violations.append(
                f"{self.cluster.now:.3f}: for {xid} node {self.rank} froze version {exchange.snapshot.version} of "
                f"norm^2 {exchange.snapshot.square_norm:.6g}, its shadow is version {self._snapshot_version} of "
                f"norm^2 {expected:.6g}"
            )

    def _watch_endings(self) -> None:
        exchanges = self.exchanges
        told = exchanges.ended

        def watch(exchange: Exchange, now: float) -> None:
            self._on_ending(exchange, now)
            told(exchange, now)

        exchanges.ended = watch

    def _watch_progress(self) -> None:
        membership, patience = self.membership, self.cluster.patience
        learn = membership.record_progress

        def watch(member: Member, reported_state: ReportedState, run_id: bytes, now: float) -> None:
            learn(member, reported_state, run_id, now)
            patience.heard(self.process, member, now)

        membership.record_progress = watch

    def _on_ending(self, exchange: Exchange, now: float) -> None:
        ledger = self.cluster.ledger
        self.endings.append(exchange)
        ledger.slot(self.process, exchange, now)
        if exchange.added:
            delta = self.protocol.buffers[exchange.delta].copy()
            self._deltas[self.protocol._shadow.sequence] = delta
            ledger.completed(self.process, exchange, delta, now)
            self.cluster.exchanged()
        elif exchange.unconfirmed:
            ledger.unconfirmed(self.process, exchange)
