"""Exchanges: two nodes average their parameters. Runs in the proxy thread.

A node takes part in one exchange at a time. A starts it, B answers::

    A -> B  OFFER      B freezes a copy of its parameters; if it is busy, it answers DONE with the reason
    B -> A  DATA       A freezes its own copy and checks B's
    A -> B  DATA       B checks A's copy and adds w (A - B)
    B -> A  DONE       A adds w (B - A)

Instead of an answer, each side may send DONE with a reason; then neither adds. A connection delivers messages in order or breaks, so
nothing is repeated. DATA of an exchange that has ended is answered by DONE, and other late messages are ignored.

B adds at most ``exchange_timeout_s`` after it froze its copy, and A waits for twice that time, so a slow transfer can't make only B add.
One case is left: B has added, and the connection breaks, or stalls until A's timeout, before A gets DONE. Then A's half is missing, and A
counts the exchange as unconfirmed. The average of n models then moves by w (A - B) / n; ``tests/sim`` measures it.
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

DURATIONS = 64
FIRST_DURATION_S = 0.01  # taken for the median before there is one
TIMEOUT, CONNECTION = "timeout", "connection"  # reasons why an exchange ended


class State(Enum):
    """Of an exchange, on one side."""

    OFFERED = auto()  # A waits for B's copy
    ANSWERED = auto()  # B has sent its copy and waits for A's
    SENT = auto()  # A has sent its copy, too, and waits for DONE
    ENDED = auto()


@dataclass(slots=True, eq=False)
class Exchange:
    """One side of one exchange.

    ``delta``: pool buffer for the difference that this side adds. ``final``: both nodes had finished training when it began.
    """

    xid: ExchangeId
    peer: Member
    state: State
    delta: int
    final: bool
    started_at: float
    deadline: float
    link: bytes | None  # connection from the peer when it began
    version: int  # of this side's parameters, and of the peer's, as both know them
    peer_version: int = -1
    own: Snapshot | None = None  # frozen copy
    distance: float = math.inf  # relative, between the copies
    added: bool = False
    reason: str = ""  # why it ended without adding
    refused_by_peer: bool = False
    unconfirmed: bool = False  # the peer may have added


class Exchanges:
    """All exchanges of one node.

    ``ended`` is called once per exchange that ends, with the time, after its buffers have been given back. ``Partners`` sets it.
    """

    def __init__(self, node: NodeState, schema: Schema, pool: BufferPool, shadow: Shadow) -> None:
        self.current: Exchange | None = None
        self.ended: Callable[[Exchange, float], None] = lambda exchange, now: None
        self.last_distance = 0.0
        self.median_s = FIRST_DURATION_S  # from the beginning to queueing the delta
        self.shortest_s = 0.0  # of the same durations
        self._node = node
        self._counters = node.counters
        self._nbytes = schema.nbytes
        self._pool = pool
        self._shadow = shadow
        self._timeout_s = node.settings.exchange_timeout_s
        self._number = 0
        self._snapshots = Snapshots(schema, pool, shadow)
        self._durations: deque[float] = deque(maxlen=DURATIONS)

    @property
    def can_start(self) -> bool:
        return self.current is None and self._unready is None

    @property
    def _unready(self) -> str | None:
        """Why this node can't average now, whoever asks."""
        if not self._shadow.ready:
            return "not_running"
        if self._shadow.full:
            return "deltas"
        # One for the delta, and a spare one for the learner's next snapshot while the present one is frozen.
        return None if self._pool.free >= 2 + self._shadow.moves else "buffers"

    def deadline(self) -> float:
        """When ``on_timer`` must be called next, in monotonic seconds; inf when nothing is open."""
        return math.inf if self.current is None else self.current.deadline

    # ---- A --------------------------------------------------------------------------------------------------------------------------

    def offer(self, member: Member, final: bool, now: float) -> None:
        """Starts an exchange; ``can_start`` must hold."""
        self._number += 1
        self._counters["offers"] += 1
        exchange = self._begin(
            ExchangeId(self._node.rank, self._node.incarnation, self._number),
            member,
            State.OFFERED,
            final,
            now,
        )
        self._node.send(
            member, Offer(session=member.session_out, xid=exchange.xid, version=exchange.version)
        )

    def _begin(
        self, xid: ExchangeId, member: Member, state: State, final: bool, now: float
    ) -> Exchange:
        delta = self._pool.take()
        if delta is None:
            raise ValueError("no buffers: can_start was not asked")
        self.current = Exchange(
            xid,
            member,
            state,
            delta,
            final,
            now,
            now + self._timeout_s,
            member.link,
            self._shadow.version,
        )
        return self.current

    # ---- B --------------------------------------------------------------------------------------------------------------------------

    def on_offer(
        self, member: Member, message: Offer, refusal: str | None, final: bool, now: float
    ) -> None:
        """``refusal``: the protocol's own reason to decline, if it has one."""
        # a copy of the message must not end the exchange
        if self._find(member, message.xid) is not None:
            return
        refusal = refusal or ("not_running" if not member.session_out else None)
        refusal = refusal or ("busy" if self.current is not None else self._unready)
        if refusal is not None:
            self._counters["busy_sent"] += 1
            self._done(member, message.xid, refusal)
            return
        exchange = self._begin(message.xid, member, State.ANSWERED, final, now)
        exchange.peer_version = message.version
        own = self._freeze(exchange, now)
        if own is not None:
            self._send_data(exchange, own)

    def _freeze(self, exchange: Exchange, now: float) -> Snapshot | None:
        """Freezes this node's copy; None, and the exchange ends, if it is not finite or no buffer is free."""
        if self._pool.free < 1 + self._shadow.moves or not self._shadow.ready:
            self._refuse(exchange, "buffers", now)
            return None
        own = exchange.own = self._snapshots.freeze()
        if own.finite:
            return own
        self._counters["own_nonfinite"] += 1
        if self._counters["own_nonfinite"] == 1:
            self._node.out.log(
                "warning", "this node's parameters are not finite, so it doesn't average"
            )
        self._refuse(exchange, "not_running", now)
        return None

    # ---- both -------------------------------------------------------------------------------------------------------------------------

    def on_data(
        self, member: Member, message: Data, payload: memoryview | None, now: float
    ) -> None:
        """``payload``: the bytes that came with it; they are not kept."""
        exchange = self._find(member, message.xid)
        if exchange is None or exchange.state is State.SENT:
            self._counters["late"] += 1
            self._done(member, message.xid, "late")
            return
        if now >= exchange.deadline:  # A may have given up
            self._expire(exchange, now)
            return
        self._counters["bytes_received"] += self._nbytes
        own = exchange.own or self._freeze(exchange, now)
        if own is None:
            return
        exchange.peer_version = message.version
        exchange.distance, problem = self._snapshots.compare(
            own, payload, message.checksum, exchange.delta
        )
        if problem is not None:
            self._counters[f"rejected_{problem}"] += 1
            self._refuse(exchange, problem, now)
        elif exchange.state is State.OFFERED:
            exchange.state = State.SENT
            exchange.deadline = now + 2 * self._timeout_s
            self._send_data(exchange, own)
        elif member.link != exchange.link:
            # the connection that would confirm to A has been replaced
            self._refuse(exchange, CONNECTION, now)
        else:
            self._done(member, exchange.xid, "")
            self._add(exchange, now)

    def on_done(self, member: Member, message: Done, now: float) -> None:
        exchange = self._find(member, message.xid)
        if exchange is None:
            return
        if message.reason:
            exchange.refused_by_peer = True
            self._end(exchange, message.reason, now)
        elif exchange.state is State.SENT:
            self._add(exchange, now)

    def _find(self, member: Member, xid: ExchangeId) -> Exchange | None:
        current = self.current
        return (
            current
            if current is not None and current.xid == xid and current.peer is member
            else None
        )

    # ---- time and loss ----------------------------------------------------------------------------------------------------------------

    def on_timer(self, now: float) -> None:
        if self.current is not None and now >= self.current.deadline:
            self._expire(self.current, now)

    def _expire(self, exchange: Exchange, now: float) -> None:
        self._counters["timeouts"] += 1
        self._give_up(exchange, TIMEOUT, now)

    def woke(self, now: float) -> None:
        """This process was paused: DONE may have arrived meanwhile, and isn't read yet."""
        if self.current is not None and self.current.state is State.SENT:
            self.current.deadline = max(self.current.deadline, now + self._timeout_s)

    def silent(self, member: Member, now: float) -> None:
        """The peer is suspected: frees this node for others before the timeout, unless the peer may have added."""
        if (
            self.current is not None
            and self.current.peer is member
            and self.current.state is not State.SENT
        ):
            self._refuse(self.current, TIMEOUT, now)

    def disconnected(self, member: Member, now: float) -> None:
        """The connection to ``member`` was lost, or its process has ended: no answer will come."""
        if self.current is not None and self.current.peer is member:
            self._give_up(self.current, CONNECTION, now)

    def leave(self, now: float) -> None:
        """This node leaves the run."""
        if self.current is not None:
            self._give_up(self.current, "leaving", now)

    def _give_up(self, exchange: Exchange, reason: str, now: float) -> None:
        exchange.unconfirmed = exchange.state is State.SENT
        self._counters["unconfirmed"] += exchange.unconfirmed
        self._refuse(exchange, reason, now)

    # ---- endings ----------------------------------------------------------------------------------------------------------------------

    def _refuse(self, exchange: Exchange, reason: str, now: float) -> None:
        """Ends the exchange, which the peer doesn't know yet."""
        self._done(exchange.peer, exchange.xid, reason)
        self._end(exchange, reason, now)

    def _add(self, exchange: Exchange, now: float) -> None:
        exchange.added = True
        self._counters["applied"] += 1
        self.last_distance = exchange.distance
        self._durations.append(now - exchange.started_at)
        self.median_s = sorted(self._durations)[len(self._durations) // 2]
        self.shortest_s = min(self._durations)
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
        exchange.state, exchange.reason = State.ENDED, reason
        self.current = None
        if not exchange.added:
            self._pool.release(exchange.delta)
        if exchange.own is not None:
            self._pool.release(exchange.own.buffer)
        self.ended(exchange, now)

    # ---- sending ----------------------------------------------------------------------------------------------------------------------

    def _done(self, member: Member, xid: ExchangeId, reason: str) -> None:
        self._node.answer(member, Done(session=member.session_in, xid=xid, reason=reason))

    def _send_data(self, exchange: Exchange, own: Snapshot) -> None:
        data = Data(
            session=exchange.peer.session_in,
            xid=exchange.xid,
            version=own.version,
            checksum=own.checksum,
        )
        if self._node.answer(exchange.peer, data, Payload("buffer", own.buffer)):
            self._pool.share(own.buffer)
            self._counters["bytes_sent"] += self._nbytes
