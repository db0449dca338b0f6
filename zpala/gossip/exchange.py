"""Exchanges, in which two nodes average their parameters. This module runs in the proxy thread.

A node takes part in one exchange at a time. A is the initiator, B the responder, and w is ``MIXING_WEIGHT``::

    A -> B  OFFER      B freezes a copy of its parameters; if it is busy, it answers DONE instead
    B -> A  DATA       A freezes its own copy and checks B's
    A -> B  DATA       B checks A's copy and adds w (A - B)
    B -> A  DONE       A adds w (B - A)

On a slow link, DATA comes in chunks, and the receiver asks for each further one with DATA_REQ; see ``chunks``.

Instead of a reply, each side may abort by sending DONE with a reason; then neither side changes its parameters. A
connection delivers messages in order or breaks, so there are no retransmissions. DATA for an exchange that has
ended is answered by DONE, and other late messages are ignored.

A side *commits* when it queues its parameter delta for the learner. After each of its messages, a side waits
``exchange_timeout_s`` for the next one. So B commits at most that long after it has asked for A's last chunk. After
sending that chunk, A waits for twice that time, so a slow transfer can't make only B commit. One case is not
atomic: B has committed, and the connection breaks, or stalls until A's timeout, before A gets DONE. Then A's delta
is lost, and A counts the exchange as unconfirmed. The average of n models then moves by w (A - B) / n;
``tests/sim`` measures this drift.
"""

import math
import statistics
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from zpala.gossip.chunks import Reassembly, chunk_end
from zpala.gossip.events import ApplyAveragingDelta, PayloadRef
from zpala.gossip.extremes import have_comparable_returns
from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.messages import ExchangeData, ExchangeDataRequest, ExchangeDone, ExchangeId, ExchangeOffer
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.phases import ENDED, EXITING
from zpala.gossip.plausibility import ExchangeSide, UsualDistance, outdated_side
from zpala.gossip.slow_peers import FIRST_DURATION_S, smoothed_s
from zpala.gossip.snapshots import BufferPool, ShadowParameters, Snapshot, SnapshotComparator

DURATIONS_KEPT = 64  # The number of recent exchanges whose durations are kept.
# Some of the reasons why an exchange can end.
TIMEOUT = "timeout"
CONNECTION = "connection"
SENDER_OUTDATED = "sender_outdated"  # The side that has sent DONE must copy the other side's state.
RECEIVER_OUTDATED = "receiver_outdated"


class ExchangeState(Enum):
    OFFERED = auto()  # A waits for B's copy.
    ANSWERED = auto()  # B sends its copy and waits for A's.
    SENDING = auto()  # A has checked B's copy, and sends its own.
    SENT = auto()  # A has sent its last chunk, and waits for DONE.


@dataclass(slots=True, eq=False)
class Exchange:
    """This node's side of one parameter exchange, in which two nodes average their models."""

    xid: ExchangeId
    peer: Member
    state: ExchangeState
    delta: int  # the index of the buffer for the parameter delta
    final: bool  # whether both nodes had finished training when the exchange began
    started_at: float
    deadline: float
    link: bytes | None  # the peer's connection when the exchange began
    version: int  # this node's version at that time
    asked_at: float  # the time of this side's last message
    incoming: Reassembly
    sent_bytes: int = 0
    peer_version: int = -1
    snapshot: Snapshot | None = None
    distance: float = math.inf  # the relative distance between the two snapshots
    added: bool = False  # whether this side has queued its delta for the learner
    reason: str = ""  # why the exchange ended without a delta
    refused_by_peer: bool = False
    peer_busy_s: float = 0.0  # the expected duration of the exchange because of which the peer has declined
    unconfirmed: bool = False  # whether this side aborted although the peer may have committed


class ExchangeCoordinator:
    """Averages this node's parameters with those of peers, in one exchange at a time."""

    def __init__(
        self, node: LocalNodeState, schema: ParameterLayout, pool: BufferPool, shadow: ShadowParameters
    ) -> None:
        self.current: Exchange | None = None
        # ``PartnerSelector`` sets this callback. It is called for every ended exchange, after the buffers are released.
        self.ended: Callable[[Exchange, float], None] = lambda exchange, now: None
        self.last_distance = 0.0
        self.usual_distance = UsualDistance()
        self.has_timed_out = False  # whether an exchange has timed out since the last successful one
        self.median_s = FIRST_DURATION_S  # the median duration of recent successful exchanges
        self._node = node
        self._counters = node.counters
        self._nbytes = schema.nbytes
        self._pool = pool
        self._shadow = shadow
        self._timeout_s = node.settings.exchange_timeout_s
        self._number = 0
        self._snapshots = SnapshotComparator(schema, pool, shadow)
        self._durations: deque[float] = deque(maxlen=DURATIONS_KEPT)

    @property
    def can_start(self) -> bool:
        return self._unready_reason() is None

    def _unready_reason(self) -> str | None:
        """Returns why this node can't begin to average parameters with any peer now, or None if it can."""
        if self.current is not None:
            return "busy"
        if not self._shadow.ready:
            return "not_running"
        if self._shadow.full:
            return "deltas"
        # The delta needs one buffer. The learner's next snapshot needs another, because the current
        # snapshot will be frozen.
        needed = 3 if self._shadow.moves else 2
        return None if self._pool.free >= needed else "buffers"

    def deadline(self) -> float:
        return math.inf if self.current is None else self.current.deadline

    def has_long_transfer(self, now: float) -> bool:
        """Returns whether the current exchange has outlasted its first timeout, because chunks keep arriving."""
        return self.current is not None and self.current.asked_at - self.current.started_at > self._timeout_s

    # ---- the beginning ---------------------------------------------------------------------------

    def offer(self, member: Member, now: float) -> None:
        """Offers the peer ``member`` to average parameters. The caller must have checked ``can_start``."""
        self._number += 1
        self._counters["offers"] += 1
        xid = ExchangeId(self._node.rank, self._node.incarnation, self._number)
        exchange = self._begin(xid, member, ExchangeState.OFFERED, now)
        offer = ExchangeOffer(
            session=member.session_out, xid=xid, version=exchange.version, bytes_max=member.chunk_size.nbytes
        )
        self._node.send(member, offer)

    def on_offer(self, member: Member, message: ExchangeOffer, now: float) -> None:
        """Answers a peer's offer to average with a snapshot of this node's parameters, or declines the offer."""
        if (message.xid.rank, message.xid.incarnation) != (member.rank, member.incarnation):
            self._counters["foreign_offers"] += 1
            return
        # A duplicate of the offer must not end the exchange.
        if self._find(member, message.xid) is not None:
            return
        if (refusal := self._refusal(member, now)) is not None:
            self._counters["busy_sent"] += 1
            self._send_done(member, message.xid, refusal, self._expected_duration_s(now))
            return
        exchange = self._begin(message.xid, member, ExchangeState.ANSWERED, now)
        exchange.peer_version = message.version
        snapshot = self._freeze(exchange, now)
        if snapshot is not None:
            self._send_data(exchange, snapshot, message.bytes_max, now)

    def _expected_duration_s(self, now: float) -> float:
        """Returns how long the current exchange will probably have taken when it ends, or 0.0 if there is none."""
        if self.current is None:
            return 0.0
        usual_s = self.current.peer.exchange_s
        return max(usual_s, smoothed_s(usual_s, now - self.current.started_at))

    def _refusal(self, member: Member, now: float) -> str | None:
        """Returns the reason to decline the peer's offer to average parameters, or None to accept it."""
        node = self._node
        if node.phase in EXITING:
            return "leaving"
        averages = node.averages and member.run_id == node.run_id
        if not averages or not member.session_out or now < member.quarantined_until:
            return "not_running"
        return "slow" if node.has_used_share(member, now) else self._unready_reason()

    def _begin(self, xid: ExchangeId, member: Member, state: ExchangeState, now: float) -> Exchange:
        self.current = Exchange(
            xid=xid,
            peer=member,
            state=state,
            delta=self._pool.take(),
            final=self._node.phase in ENDED and member.reported_state.phase in ENDED,
            started_at=now,
            deadline=now + self._timeout_s,
            link=member.link,
            version=self._shadow.version,
            asked_at=now,
            incoming=Reassembly(self._nbytes),
        )
        self._node.slow_exchange_from = now + self._slow_after_s(member, now)
        return self.current

    def _slow_after_s(self, member: Member, now: float) -> float:
        """Returns the duration of an exchange after which ``smoothed_s`` would make the peer slow."""
        if member.is_slow:
            return 0.0
        limit_s = self._node.slow_exchange_above_s(member, now)
        return limit_s**2 / member.exchange_s if member.exchange_s else limit_s

    def _freeze(self, exchange: Exchange, now: float) -> Snapshot | None:
        """Returns a read-only snapshot of this node's parameters, or aborts the exchange and returns None."""
        needed = 2 if self._shadow.moves else 1
        if self._pool.free < needed or not self._shadow.ready:
            self._abort(exchange, "buffers", now)
            return None
        snapshot = exchange.snapshot = self._snapshots.freeze()
        if not self._node.standing.verdict.is_trusted:
            self._abort(exchange, "not_running", now)
            return None
        if snapshot.finite:
            return snapshot
        self._counters["own_nonfinite"] += 1
        if self._counters["own_nonfinite"] == 1:
            self._node.out.log("warning", "this node's parameters are not finite, so it doesn't average")
        self._abort(exchange, "not_running", now)
        return None

    # ---- the peer's answers ----------------------------------------------------------------------

    def on_data(self, member: Member, message: ExchangeData, payload: memoryview | None, now: float) -> None:
        """Takes a chunk of the peer's parameters. After the last, it validates them and computes the averaging delta.

        Then the exchange's initiator sends its own parameters, whereas the responder queues the delta for its learner.
        """
        exchange = self._find(member, message.xid)
        if exchange is None or exchange.state in (ExchangeState.SENDING, ExchangeState.SENT):
            self._counters["late"] += 1
            self._send_done(member, message.xid, "late")
            return
        if now >= exchange.deadline:  # The peer may have given up already.
            self.on_timer(now)
            return
        snapshot = exchange.snapshot or self._freeze(exchange, now)
        if snapshot is None:
            return
        exchange.peer_version = message.version
        if not (exchange.final or self._node.can_average(snapshot.version, message.version)):
            self._abort(exchange, "version", now)
            return
        if payload is not None:
            member.chunk_size.record(payload.nbytes, now - exchange.asked_at, self._node.settings.chunk_s)
            if message.remaining_bytes and exchange.incoming.add(payload, message.remaining_bytes):
                self._request_chunk(exchange, now)
                return
            payload = exchange.incoming.finish(payload)
        exchange.distance, problem = self._snapshots.compare(snapshot, payload, message.checksum, exchange.delta)
        if problem is not None:
            self._counters[f"rejected_{problem}"] += 1
            self._abort(exchange, problem, now)
        elif reason := self._find_outdated(exchange, snapshot, message, now):
            self.usual_distance.refused = exchange.distance
            self._abort(exchange, reason, now)
        elif exchange.state is ExchangeState.OFFERED:
            exchange.state = ExchangeState.SENDING
            self._send_data(exchange, snapshot, message.bytes_max, now)
        elif member.link != exchange.link:
            # The connection on which the initiator would get DONE has been replaced.
            self._abort(exchange, CONNECTION, now)
        else:
            self._send_done(member, exchange.xid, "")
            self._add(exchange, now)

    def _find_outdated(self, exchange: Exchange, snapshot: Snapshot, message: ExchangeData, now: float) -> str | None:
        """Returns which side must copy the other's state instead of averaging, as the reason for DONE, or None."""
        node = self._node
        peer = exchange.peer
        usual = self.usual_distance
        new_updates = peer_updates = 0  # With shared transitions, ``can_average`` has compared the versions.
        if not node.shares_steps:
            has_met = peer.mixed_version >= 0
            new_updates = snapshot.version - (peer.own_mixed_version if has_met else node.first_version)
            peer_updates = message.version - (peer.mixed_version if has_met else node.first_version)
        own_side = ExchangeSide(
            node.rank, snapshot.version, new_updates, usual.value, usual.jump, node.model_return(now)
        )
        peer_side = ExchangeSide(
            peer.rank, message.version, peer_updates, message.usual_distance, message.jump, message.model_return
        )
        if not have_comparable_returns(node.progress.extremes, peer.reported_state.progress.extremes):
            own_side = own_side._replace(model_return=peer_side.model_return)
        outdated = outdated_side(exchange.distance, own_side, peer_side, was_absent=peer.was_dead)
        if outdated is None:
            return None
        return SENDER_OUTDATED if outdated is own_side else RECEIVER_OUTDATED

    def on_data_request(self, member: Member, request: ExchangeDataRequest, now: float) -> None:
        """Sends the next chunk of this node's parameters. Duplicate and late requests are ignored."""
        exchange = self._find(member, request.xid)
        if exchange is None or exchange.snapshot is None:
            return
        if 0 < request.offset == exchange.sent_bytes < self._nbytes:
            self._send_data(exchange, exchange.snapshot, request.bytes_max, now)

    def on_done(self, member: Member, message: ExchangeDone, now: float) -> None:
        exchange = self._find(member, message.xid)
        if exchange is None:
            return
        if message.reason:
            exchange.refused_by_peer = True
            exchange.peer_busy_s = message.busy_ms / 1000
            self._end(exchange, message.reason, now)
        elif exchange.state is ExchangeState.SENT:
            self._add(exchange, now)

    def _find(self, member: Member, xid: ExchangeId) -> Exchange | None:
        current = self.current
        if current is not None and current.xid == xid and current.peer is member:
            return current
        return None

    # ---- time and loss ---------------------------------------------------------------------------

    def on_timer(self, now: float) -> None:
        if self.current is not None and now >= self.current.deadline:
            self._counters["timeouts"] += 1
            self._abort(self.current, TIMEOUT, now)

    def on_pause_ended(self, now: float) -> None:
        """Extends the wait for the peer's DONE message, which may have arrived while this process was paused."""
        if self.current is not None and self.current.state is ExchangeState.SENT:
            self.current.deadline = max(self.current.deadline, now + self._timeout_s)

    def on_peer_silent(self, member: Member, now: float) -> None:
        """Aborts a parameter exchange with a silent peer, unless that peer may already have committed the average."""
        current = self.current
        if current is not None and current.peer is member and current.state is not ExchangeState.SENT:
            self._abort(current, TIMEOUT, now)

    def on_disconnected(self, member: Member, now: float) -> None:
        if self.current is not None and self.current.peer is member:
            self._abort(self.current, CONNECTION, now)

    def leave(self, now: float) -> None:
        if self.current is not None:
            self._abort(self.current, "leaving", now)

    # ---- endings ---------------------------------------------------------------------------------

    def _abort(self, exchange: Exchange, reason: str, now: float) -> None:
        """Ends the parameter exchange without changing the parameters, and tells the peer the reason."""
        if exchange.state is ExchangeState.SENT:
            exchange.unconfirmed = True
            self._counters["unconfirmed"] += 1
        self._send_done(exchange.peer, exchange.xid, reason)
        self._end(exchange, reason, now)

    def _add(self, exchange: Exchange, now: float) -> None:
        """Commits the exchange: queues its averaging delta, which the learner will add to its parameters."""
        exchange.added = True
        self.has_timed_out = False
        self._counters["applied"] += 1
        self.last_distance = exchange.distance
        self.usual_distance.averaged(exchange.distance)
        self._durations.append(now - exchange.started_at)
        self.median_s = statistics.median_high(self._durations)
        self._node.out.learner(
            ApplyAveragingDelta(
                sequence=self._shadow.queue(exchange.delta),
                buffer=exchange.delta,
                rank=exchange.peer.rank,
                peer_version=exchange.peer_version,
                distance=exchange.distance,
            )
        )
        self._end(exchange, "", now)

    def _end(self, exchange: Exchange, reason: str, now: float) -> None:
        exchange.reason = reason
        if reason in (TIMEOUT, "late"):
            self.has_timed_out = True
            exchange.peer.chunk_size.record_timeout()
        self.current = None
        self._node.slow_exchange_from = math.inf
        if not exchange.added:
            self._pool.release(exchange.delta)
        if exchange.snapshot is not None:
            self._pool.release(exchange.snapshot.buffer)
        self.ended(exchange, now)

    # ---- sending ---------------------------------------------------------------------------------

    def _send_done(self, member: Member, xid: ExchangeId, reason: str, busy_s: float = 0.0) -> None:
        done = ExchangeDone(session=member.session_in, xid=xid, reason=reason, busy_ms=round(1000 * busy_s))
        self._node.answer(member, done)

    def _request_chunk(self, exchange: Exchange, now: float) -> None:
        peer = exchange.peer
        exchange.asked_at = now
        exchange.deadline = now + self._timeout_s
        request = ExchangeDataRequest(
            session=peer.session_out,
            xid=exchange.xid,
            offset=exchange.incoming.offset,
            bytes_max=peer.chunk_size.nbytes,
        )
        self._node.send(peer, request)

    def _send_data(self, exchange: Exchange, snapshot: Snapshot, bytes_max: int, now: float) -> None:
        """Sends the next chunk of this node's snapshot, whose buffer stays in use until ``Protocol.on_sent``."""
        start = exchange.sent_bytes
        stop = exchange.sent_bytes = chunk_end(start, bytes_max, self._nbytes)
        exchange.asked_at = now
        exchange.deadline = now + self._timeout_s
        if exchange.state is ExchangeState.SENDING and stop == self._nbytes:
            exchange.state = ExchangeState.SENT
            exchange.deadline = now + 2 * self._timeout_s
        data = ExchangeData(
            session=exchange.peer.session_in,
            xid=exchange.xid,
            version=snapshot.version,
            checksum=snapshot.checksum,
            usual_distance=self.usual_distance.value,
            jump=self.usual_distance.jump,
            model_return=self._node.model_return(exchange.started_at),
            remaining_bytes=self._nbytes - stop,
            bytes_max=exchange.peer.chunk_size.nbytes,
        )
        if self._node.answer(exchange.peer, data, PayloadRef("buffer", snapshot.buffer, start=start, stop=stop)):
            self._pool.share(snapshot.buffer)
            self._counters["bytes_sent"] += stop - start
