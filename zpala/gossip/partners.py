"""Chooses when this node starts an exchange, and with which peer.

This module runs in the proxy thread. The module ``exchange`` carries the exchange out, and ``slow_peers`` explains
how slow peers are treated.
"""

import math
from abc import ABC, abstractmethod

from zpala.gossip.exchange import CONNECTION, RECEIVER_OUTDATED, SENDER_OUTDATED, TIMEOUT, Exchange, ExchangeCoordinator
from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.phases import ENDED
from zpala.gossip.plausibility import Plausibility
from zpala.gossip.slow_peers import FIRST_DURATION_S, SLOW_EXCHANGE_MIN_S, SLOW_SHARE, smoothed_s
from zpala.gossip.snapshots import MAX_QUEUED
from zpala.gossip.startup import Startup

BURST_S = 1.0  # The rate limit is a token bucket, which saves unused CPU budget for at most this time.
DEBT_S = 30.0  # The CPU cost of replies and urgent offers delays other offers by at most this time.
CARRIED_EXCHANGES = 3.0  # At most this many missed or surplus exchanges count for later updates.
NOT_NOW_S = 0.1  # The back-off of offers to a peer whose learner is behind or has not started.
# The back-off of urgent offers to a peer without new parameters. It doubles up to the maximum.
STALE_BACKOFF_FIRST_S = 0.002
STALE_BACKOFF_MAX_S = 0.05
AVOID_S = 1.0  # The back-off of offers to a peer whose parameters are too distant.
SLOW_LOGGED_S = 1.0  # A slow peer is logged once, when an exchange with it has taken this long.
BAD_DATA = frozenset({"size", "checksum", "nonfinite"})


class OfferPacing(ABC):
    """Decides when this node may offer a peer to average parameters. Replies to peers are never delayed.

    An urgent offer, as for a waiting learner, waits only for the back-off after a declined offer.
    """

    def __init__(self) -> None:
        self.has_new_snapshot = False  # whether the learner has published since the last accepted offer
        self.not_before = -math.inf  # the end of the back-off

    def cost(self, seconds: float, now: float) -> None:  # noqa: B027 - optional
        """Records that exchanges have used ``seconds`` of the proxy thread's CPU time."""

    def updated(self, updates: int, live_nodes: int) -> None:  # noqa: B027 - optional
        """Records that the learner has made ``updates`` further updates."""

    def averaged(self) -> None:  # noqa: B027 - optional
        """Records a successful exchange, whichever node has offered it."""

    def ready_at(self, urgent: bool) -> float:
        """Returns the earliest time of the next offer to average; inf until the learner has made progress."""
        return self.not_before if urgent else max(self.not_before, self._due_at())

    @abstractmethod
    def _due_at(self) -> float: ...


class OfferRateLimit(OfferPacing):
    """Allows one offer for each new snapshot, while exchanges use less than ``max_share`` of a CPU core."""

    def __init__(self, max_share: float) -> None:
        super().__init__()
        self._max_share = max_share
        self._paid_at = -math.inf  # The time at which the CPU time used so far falls within ``max_share``.

    def cost(self, seconds: float, now: float) -> None:
        paid_at = max(self._paid_at, now - BURST_S) + seconds / self._max_share
        self._paid_at = min(paid_at, now + DEBT_S)

    def _due_at(self) -> float:
        return self._paid_at if self.has_new_snapshot else math.inf


def exchanges_per_update(nodes: int) -> float:
    """Returns how often each of ``nodes`` nodes should average per update, as initiator or responder."""
    return min(math.sqrt(nodes) / 4, MAX_QUEUED)


class ExchangeQuota(OfferPacing):
    """Allows offers while this node has made fewer exchanges than ``exchanges_per_update`` asks for."""

    def __init__(self) -> None:
        super().__init__()
        self._owed = 0.0  # This is negative if the node has made more exchanges than it needs.

    def updated(self, updates: int, live_nodes: int) -> None:
        self._owed = min(self._owed + updates * exchanges_per_update(live_nodes), CARRIED_EXCHANGES)

    def averaged(self) -> None:
        self._owed = max(self._owed - 1.0, -CARRIED_EXCHANGES)

    def _due_at(self) -> float:
        return -math.inf if self._owed > 0.0 else math.inf


class PartnerSelector:
    """Chooses the peer for each parameter exchange, and reacts to failed exchanges.

    After a failure, it backs off, quarantines the peer, or makes this node load the peer's training state.
    """

    def __init__(
        self,
        node: LocalNodeState,
        exchanges: ExchangeCoordinator,
        startup: Startup,
        plausibility: Plausibility,
        pacing: OfferPacing,
    ) -> None:
        self.due_at = math.inf  # The time to call ``offer`` again, if no event comes before.
        self.pacing = pacing
        self._node = node
        self._exchanges = exchanges
        self._startup = startup
        self._plausibility = plausibility
        self._logged_slow: set[int] = set()
        self._has_exchange_ended = False  # since the last call of ``cost``
        exchanges.ended = self._on_ended

    def cost(self, seconds: float, now: float) -> None:
        """Counts the CPU time of the proxy thread's last turn against the pacing, if an exchange was open during it.

        Fewer offers wouldn't reduce the cost of snapshots and timers, which could use up the limit for ever.
        """
        if self._has_exchange_ended or self._exchanges.current is not None:
            self.pacing.cost(seconds, now)
        self._has_exchange_ended = False

    def offer(self, now: float) -> None:
        """Offers a parameter exchange to a random peer. If it is too early, sets the retry time ``due_at``."""
        node = self._node
        self.due_at = math.inf
        if not node.averages:
            return
        if not self._exchanges.can_start:
            return
        draining = node.phase in ENDED
        if draining and node.has_converged():
            return  # Another exchange would only delay the end.
        same_run = node.in_run()
        possible = [member for member in same_run if node.members.can_offer_to(member, now)]
        if not draining:
            possible = [member for member in possible if not node.has_used_share(member, now)]
            possible = [member for member in possible if node.can_average(node.version, node.version_of(member))]
        if not possible:
            pause_ends = (peer.avoid_until for peer in same_run if peer.avoid_until > now)
            self.due_at = min(pause_ends, default=math.inf)
            return
        urgent = self._urgent_peers(possible, draining)
        if now < (ready_at := self.pacing.ready_at(bool(urgent))):
            self.due_at = ready_at
            return
        member = node.rng.choice(sorted(urgent or possible, key=lambda member: member.rank))
        self.pacing.has_new_snapshot = False
        self._exchanges.offer(member, now)

    def _urgent_peers(self, possible: list[Member], draining: bool) -> list[Member]:
        """Returns the peers in ``possible`` to average with at once, regardless of the pacing of offers.

        ``draining`` says whether this node has finished training, and is in the final averaging.
        """
        if draining:
            finished = [member for member in possible if member.reported_state.phase in ENDED]
            return [member for member in finished if not member.has_converged]
        if self._node.learner_waits:
            newer = [peer for peer in possible if peer.reported_state.version > peer.mixed_version]
            return newer or possible
        # With shared transitions, one exchange follows every update.
        return possible if self._node.shares_steps and self.pacing.has_new_snapshot else []

    # ---- slow peers ------------------------------------------------------------------------------

    def mark_slow_peers(self, now: float) -> None:
        """Decides anew which peers are slow, because the others may have changed, died or come back."""
        node = self._node
        for member in node.members:
            may_be_slow = member.exchange_s > SLOW_EXCHANGE_MIN_S
            member.is_slow = may_be_slow and member.exchange_s > node.slow_exchange_above_s(member, now)

    def _record_duration(self, exchange: Exchange, now: float) -> None:
        """Updates the peer's mean duration of exchanges. If the peer is slow, the slow peers' share is used up."""
        node = self._node
        member = exchange.peer
        duration_s = now - exchange.started_at
        was_declined = exchange.refused_by_peer and exchange.snapshot is None
        if exchange.added:
            member.averaging_s = duration_s
            member.exchange_s = smoothed_s(member.exchange_s, duration_s)
        elif was_declined or duration_s <= max(member.exchange_s, SLOW_EXCHANGE_MIN_S):
            return  # An early failure says nothing about the link.
        else:
            member.exchange_s = smoothed_s(member.exchange_s or FIRST_DURATION_S, duration_s)
        self.mark_slow_peers(now)
        if not member.is_slow:
            return
        node.slow_share_used_until = now + member.exchange_s * (1 / SLOW_SHARE - 1)
        if exchange.added and duration_s >= SLOW_LOGGED_S and member.rank not in self._logged_slow:
            self._logged_slow.add(member.rank)
            text = f"averaging with {node.name(member)} took {duration_s:.1f} s"
            node.out.log("info", f"{text}; slow peers get at most {SLOW_SHARE:.0%} of this node's time")

    def _is_blocked(self, exchange: Exchange, now: float) -> bool:
        """Returns whether the peer hasn't answered, can't average at all, or is occupied by a slow exchange."""
        if exchange.reason in (TIMEOUT, "late", "not_running"):
            return True
        busy_s = exchange.peer_busy_s
        return busy_s > SLOW_EXCHANGE_MIN_S and busy_s > self._node.slow_exchange_above_s(None, now)

    # ---- after an exchange -----------------------------------------------------------------------

    def _on_ended(self, exchange: Exchange, now: float) -> None:
        node = self._node
        member = exchange.peer
        reason = exchange.reason
        started_here = exchange.xid.rank == node.rank
        self._has_exchange_ended = True
        self._record_duration(exchange, now)
        member.is_blocked = self._is_blocked(exchange, now)
        if exchange.added:
            self._on_averaged(exchange, started_here, now)
        elif reason in (SENDER_OUTDATED, RECEIVER_OUTDATED):
            self._on_outdated(exchange, now)
        elif reason in BAD_DATA and not exchange.refused_by_peer:
            node.members.quarantine(member, now)
            ignored_s = member.quarantined_until - now
            node.out.log(
                "warning", f"rejected parameters of {node.name(member)}: {reason}; ignoring it for {ignored_s:.0f} s"
            )
        elif started_here:
            self.pacing.has_new_snapshot = True
            if reason != CONNECTION:
                # The median may come from slow peers, which must not delay the offers to the others.
                usual_s = min(self._exchanges.median_s, member.exchange_s or FIRST_DURATION_S)
                self.pacing.not_before = now + node.rng.uniform(1.0, 3.0) * usual_s
            if reason in ("deltas", "not_running", "leaving", "version", "slow"):
                member.avoid_until = now + NOT_NOW_S

    def _on_averaged(self, exchange: Exchange, started_here: bool, now: float) -> None:
        member = exchange.peer
        self.pacing.averaged()
        member.averaged_at = now
        member.averaged_at_update = self._node.progress.updates
        member.strikes = 0
        member.own_mixed_version = exchange.version
        member.was_dead = False
        if exchange.final:
            self._node.members.record_final_exchange(member, exchange.distance)
        if exchange.peer_version > member.mixed_version:
            member.mixed_version = exchange.peer_version
            member.stale_backoff_s = 0.0
        elif started_here and self._node.learner_waits:
            back_off_s = max(2 * member.stale_backoff_s, STALE_BACKOFF_FIRST_S)
            member.stale_backoff_s = min(back_off_s, STALE_BACKOFF_MAX_S)
            member.avoid_until = now + member.stale_backoff_s

    def _on_outdated(self, exchange: Exchange, now: float) -> None:
        """Handles two models that are too far apart to average: the outdated side loads the other's state."""
        node = self._node
        member = exchange.peer
        name = node.name(member)
        member.avoid_until = now + AVOID_S
        node.counters["outdated"] += 1
        own_reason = RECEIVER_OUTDATED if exchange.refused_by_peer else SENDER_OUTDATED
        if exchange.reason != own_reason:
            node.out.log(
                "warning", f"the model of {name} is outdated or too far from this node's: it is not averaged in"
            )
        elif node.is_learning:
            node.out.log(
                "warning", f"this node's model is outdated or too far from {name}'s: it loads that peer's state"
            )
            node.counters["rejoins"] += 1
            self._startup.rejoin(member, now)
        elif node.finish_reason:
            self._plausibility.set_aside()
