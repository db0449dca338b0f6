"""Exchanges, in which two nodes average their parameters. This module runs in the proxy thread.

A node takes part in one exchange at a time. A starts it, B answers, and w is ``MIXING_WEIGHT``::

    A -> B  OFFER      B freezes a copy of its parameters; if it is busy, it answers DONE instead
    B -> A  DATA       A freezes its own copy and checks B's
    A -> B  DATA       B checks A's copy and adds w (A - B)
    B -> A  DONE       A adds w (B - A)

Instead of an answer, each side may send DONE with a reason; then neither adds anything. A
connection delivers messages in order or breaks, so no message is repeated. DATA of an exchange that
has ended is answered by DONE, and other late messages are ignored.

B adds at most ``exchange_timeout_s`` after it froze its copy, and A waits for twice that time, so a
slow transfer can't make only B add. One case is left: B has added, and the connection breaks, or
stalls until A's timeout, before A gets DONE. Then A's half is missing, and A counts the exchange as
unconfirmed. The average of n models then moves by w (A - B) / n; ``tests/sim`` measures it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from zpala.gossip.events import DeltaQueued, Payload
from zpala.gossip.membership import Member, NodeState
from zpala.gossip.messages import Data, Done, ExchangeId, Offer
from zpala.gossip.schema import Schema
from zpala.gossip.snapshots import BufferPool, Shadow, Snapshot, Snapshots

DURATIONS_KEPT = 64  # The number of recent exchanges whose durations are kept.
FIRST_DURATION_S = 0.01  # The assumed median duration before the first exchange.
# Two of the reasons why an exchange can end.
TIMEOUT = "timeout"
CONNECTION = "connection"


class State(Enum):
    """The step that a node has reached in averaging with a peer. A has asked, and B answers."""

    OFFERED = auto()  # A waits for B's copy.
    ANSWERED = auto()  # B has sent its copy and waits for A's.
    SENT = auto()  # A has sent its copy, too, and waits for DONE.
    ENDED = auto()


@dataclass(slots=True, eq=False)
class Exchange:
    """This node's side of one exchange, in which two nodes average their parameters.

    Attributes:
        xid: The id of the exchange.
        peer: The other node.
        state: The step that this side has reached.
        delta: The index of the buffer for the change to this node's parameters (the delta).
        final: Whether both nodes had finished training when the exchange began.
        started_at: The time at which the exchange began, in monotonic seconds.
        deadline: The time at which this side gives up.
        link: The connection from the peer at the time when the exchange began.
        version: The number of updates in this node's parameters at that time.
        peer_version: The number of updates in the peer's parameters; -1 until it is known.
        snapshot: The read-only copy of this node's parameters that is averaged.
        distance: The relative distance between the two copies.
        added: Whether this side has queued its delta for the learner.
        reason: The reason why the exchange ended without a delta.
        refused_by_peer: Whether the peer ended the exchange with that reason.
        unconfirmed: Whether this side gave up although the peer may have added its delta.
    """

    xid: ExchangeId
    peer: Member
    state: State
    delta: int
    final: bool
    started_at: float
    deadline: float
    link: bytes | None
    version: int
    peer_version: int = -1
    snapshot: Snapshot | None = None
    distance: float = math.inf
    added: bool = False
    reason: str = ""
    refused_by_peer: bool = False
    unconfirmed: bool = False


class Exchanges:
    """Averages this node's parameters with those of peers, in one exchange at a time.

    Attributes:
        current: The exchange in progress, if there is one.
        ended: A function that is called with every exchange that ends, and with the time, after the
            buffers of the exchange have been released. ``Partners`` sets it.
        last_distance: The relative distance between the two nodes' parameters in the last
            successful exchange.
        median_s: The median duration of recent successful exchanges.
    """

    def __init__(self, node: NodeState, schema: Schema, pool: BufferPool, shadow: Shadow) -> None:
        self.current: Exchange | None = None
        self.ended: Callable[[Exchange, float], None] = lambda exchange, now: None
        self.last_distance = 0.0
        self.median_s = FIRST_DURATION_S
        self._node = node
        self._counters = node.counters
        self._nbytes = schema.nbytes
        self._pool = pool
        self._shadow = shadow
        self._timeout_s = node.settings.exchange_timeout_s
        self._number = 0
        self._snapshots = Snapshots(schema, pool, shadow)
        self._durations: deque[float] = deque(maxlen=DURATIONS_KEPT)

    @property
    def can_start(self) -> bool:
        """Whether this node can begin to average: it is idle, and has parameters and buffers."""
        return self.current is None and self._unready_reason is None

    @property
    def _unready_reason(self) -> str | None:
        """The reason why this node can't average with any peer now, or None if it can.

        It is "not_running" without parameters from the learner, "deltas" if the learner has too
        many results left to apply, and "buffers" if too few buffers are free.
        """
        if not self._shadow.ready:
            return "not_running"
        if self._shadow.full:
            return "deltas"
        # The delta needs one buffer. The learner's next snapshot needs another, because the current
        # snapshot will be frozen.
        needed = 3 if self._shadow.moves else 2
        return None if self._pool.free >= needed else "buffers"

    def deadline(self) -> float:
        """Returns the monotonic time at which the averaging in progress times out, or inf."""
        return math.inf if self.current is None else self.current.deadline

    # ---- the side that starts (A) ----------------------------------------------------------------

    def offer(self, member: Member, final: bool, now: float) -> None:
        """Asks ``member`` to average parameters. The caller must have checked ``can_start``.

        ``final`` says that both nodes have finished training, so the exchange is part of the final
        averaging.
        """
        self._number += 1
        self._counters["offers"] += 1
        xid = ExchangeId(self._node.rank, self._node.incarnation, self._number)
        exchange = self._begin(xid, member, State.OFFERED, final, now)
        self._node.send(
            member, Offer(session=member.session_out, xid=exchange.xid, version=exchange.version)
        )

    def _begin(
        self, xid: ExchangeId, member: Member, state: State, final: bool, now: float
    ) -> Exchange:
        """Creates the record of a new averaging with ``member``, and reserves a result buffer.

        The record becomes ``current``; nothing is sent. ``state`` is its first step, and ``final``
        says that both nodes have finished training.
        """
        delta = self._pool.take()
        if delta is None:
            raise ValueError("no buffers: can_start was not asked")
        self.current = Exchange(
            xid=xid,
            peer=member,
            state=state,
            delta=delta,
            final=final,
            started_at=now,
            deadline=now + self._timeout_s,
            link=member.link,
            version=self._shadow.version,
        )
        return self.current

    # ---- the side that answers (B) ---------------------------------------------------------------

    def on_offer(
        self, member: Member, message: Offer, refusal: str | None, final: bool, now: float
    ) -> None:
        """Handles a peer's request to average: sends it this node's parameters, or declines.

        Args:
            member: The peer that has sent the offer.
            message: The offer.
            refusal: The caller's reason to decline the offer, if it has one.
            final: Whether both nodes have finished training.
            now: The time in monotonic seconds.
        """
        # A duplicate of the offer must not end the exchange.
        if self._find(member, message.xid) is not None:
            return
        if not refusal:
            if not member.session_out:
                refusal = "not_running"
            elif self.current is not None:
                refusal = "busy"
            else:
                refusal = self._unready_reason
        if refusal is not None:
            self._counters["busy_sent"] += 1
            self._send_done(member, message.xid, refusal)
            return
        exchange = self._begin(message.xid, member, State.ANSWERED, final, now)
        exchange.peer_version = message.version
        snapshot = self._freeze(exchange, now)
        if snapshot is not None:
            self._send_data(exchange, snapshot)

    def _freeze(self, exchange: Exchange, now: float) -> Snapshot | None:
        """Returns a read-only copy of this node's parameters, and stores it in ``exchange``.

        If the copy is not finite, or no buffer is free, this aborts the averaging and returns None.
        """
        needed = 2 if self._shadow.moves else 1
        if self._pool.free < needed or not self._shadow.ready:
            self._refuse(exchange, "buffers", now)
            return None
        snapshot = exchange.snapshot = self._snapshots.freeze()
        if snapshot.finite:
            return snapshot
        self._counters["own_nonfinite"] += 1
        if self._counters["own_nonfinite"] == 1:
            self._node.out.log(
                "warning", "this node's parameters are not finite, so it doesn't average"
            )
        self._refuse(exchange, "not_running", now)
        return None

    # ---- both sides ------------------------------------------------------------------------------

    def on_data(
        self, member: Member, message: Data, payload: memoryview | None, now: float
    ) -> None:
        """Checks the peer's parameters in ``payload``, and computes the change to their average.

        The node that asked to average then sends its own parameters. The other node confirms with
        DONE, and passes the change to its learner. Invalid or late parameters abort the averaging.
        ``payload`` is not used after the call.
        """
        exchange = self._find(member, message.xid)
        if exchange is None or exchange.state is State.SENT:
            self._counters["late"] += 1
            self._send_done(member, message.xid, "late")
            return
        if now >= exchange.deadline:  # The peer may have given up already.
            self._expire(exchange, now)
            return
        self._counters["bytes_received"] += self._nbytes
        snapshot = exchange.snapshot or self._freeze(exchange, now)
        if snapshot is None:
            return
        exchange.peer_version = message.version
        # Both nodes make the same updates, so one that is behind would only pull the other back.
        if self._node.shares_batch and snapshot.version != message.version and not exchange.final:
            self._refuse(exchange, "version", now)
            return
        exchange.distance, problem = self._snapshots.compare(
            snapshot, payload, message.checksum, exchange.delta
        )
        if problem is not None:
            self._counters[f"rejected_{problem}"] += 1
            self._refuse(exchange, problem, now)
        elif exchange.state is State.OFFERED:
            exchange.state = State.SENT
            exchange.deadline = now + 2 * self._timeout_s
            self._send_data(exchange, snapshot)
        elif member.link != exchange.link:
            # The connection on which A would get the confirmation has been replaced.
            self._refuse(exchange, CONNECTION, now)
        else:
            self._send_done(member, exchange.xid, "")
            self._add(exchange, now)

    def on_done(self, member: Member, message: Done, now: float) -> None:
        """Handles the peer's message that averaging has succeeded, has failed, or is declined.

        On success, the learner gets the change to its parameters.
        """
        exchange = self._find(member, message.xid)
        if exchange is None:
            return
        if message.reason:
            exchange.refused_by_peer = True
            self._end(exchange, message.reason, now)
        elif exchange.state is State.SENT:
            self._add(exchange, now)

    def _find(self, member: Member, xid: ExchangeId) -> Exchange | None:
        """Returns the averaging in progress if it has this peer and this id, otherwise None."""
        current = self.current
        if current is not None and current.xid == xid and current.peer is member:
            return current
        return None

    # ---- time and loss ---------------------------------------------------------------------------

    def on_timer(self, now: float) -> None:
        """Aborts the averaging in progress if it has timed out."""
        if self.current is not None and now >= self.current.deadline:
            self._expire(self.current, now)

    def _expire(self, exchange: Exchange, now: float) -> None:
        """Aborts an averaging that has timed out, counts the timeout, and tells the peer."""
        self._counters["timeouts"] += 1
        self._give_up(exchange, TIMEOUT, now)

    def on_pause_ended(self, now: float) -> None:
        """Extends the wait for the peer's confirmation of averaging, after this process paused.

        The confirmation may have arrived during the pause, and still be unread.
        """
        if self.current is not None and self.current.state is State.SENT:
            self.current.deadline = max(self.current.deadline, now + self._timeout_s)

    def on_peer_silent(self, member: Member, now: float) -> None:
        """Aborts the averaging with a silent peer, so that this node can average with others.

        If only the peer's confirmation is missing, this node keeps waiting, because the peer may
        already have changed its parameters.
        """
        if (
            self.current is not None
            and self.current.peer is member
            and self.current.state is not State.SENT
        ):
            self._refuse(self.current, TIMEOUT, now)

    def on_disconnected(self, member: Member, now: float) -> None:
        """Aborts any averaging with ``member``, whose connection or process has ended."""
        if self.current is not None and self.current.peer is member:
            self._give_up(self.current, CONNECTION, now)

    def leave(self, now: float) -> None:
        """Aborts any averaging in progress, because this node leaves the run."""
        if self.current is not None:
            self._give_up(self.current, "leaving", now)

    def _give_up(self, exchange: Exchange, reason: str, now: float) -> None:
        """Aborts the averaging, and tells the peer the ``reason``.

        It is counted as unconfirmed if the peer may already have changed its parameters.
        """
        exchange.unconfirmed = exchange.state is State.SENT
        if exchange.unconfirmed:
            self._counters["unconfirmed"] += 1
        self._refuse(exchange, reason, now)

    # ---- endings ---------------------------------------------------------------------------------

    def _refuse(self, exchange: Exchange, reason: str, now: float) -> None:
        """Ends the averaging without changing the parameters, and tells the peer the reason."""
        self._send_done(exchange.peer, exchange.xid, reason)
        self._end(exchange, reason, now)

    def _add(self, exchange: Exchange, now: float) -> None:
        """Completes a successful averaging: passes the change of the parameters to the learner.

        It also records the duration, and the distance between the two models.
        """
        exchange.added = True
        self._counters["applied"] += 1
        self.last_distance = exchange.distance
        self._durations.append(now - exchange.started_at)
        self.median_s = sorted(self._durations)[len(self._durations) // 2]
        self._node.out.learner(
            DeltaQueued(
                sequence=self._shadow.queue(exchange.delta),
                buffer=exchange.delta,
                rank=exchange.peer.rank,
                peer_version=exchange.peer_version,
                distance=exchange.distance,
            )
        )
        self._end(exchange, "", now)

    def _end(self, exchange: Exchange, reason: str, now: float) -> None:
        """Closes the record of an averaging, releases its buffers, and calls ``ended``.

        ``reason`` says why it failed, and is empty on success.
        """
        exchange.state = State.ENDED
        exchange.reason = reason
        self.current = None
        if not exchange.added:
            self._pool.release(exchange.delta)
        if exchange.snapshot is not None:
            self._pool.release(exchange.snapshot.buffer)
        self.ended(exchange, now)

    # ---- sending ---------------------------------------------------------------------------------

    def _send_done(self, member: Member, xid: ExchangeId, reason: str) -> None:
        """Tells the peer that averaging ``xid`` is over. An empty ``reason`` means success."""
        self._node.answer(member, Done(session=member.session_in, xid=xid, reason=reason))

    def _send_data(self, exchange: Exchange, snapshot: Snapshot) -> None:
        """Sends the peer this node's parameters to average, and keeps their buffer until sent."""
        data = Data(
            session=exchange.peer.session_in,
            xid=exchange.xid,
            version=snapshot.version,
            checksum=snapshot.checksum,
        )
        if self._node.answer(exchange.peer, data, Payload("buffer", snapshot.buffer)):
            self._pool.share(snapshot.buffer)
            self._counters["bytes_sent"] += self._nbytes
