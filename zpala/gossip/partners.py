"""Chooses when this node starts an exchange, and with which peer. Runs in the proxy thread.

``Pacing`` limits the rate, ``Partners`` chooses the peer, ``Drain`` tracks which neighbours agree at the end of the run, and ``Divergence``
handles nodes that are too far from each other. ``exchange`` carries the exchange out.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from zpala.gossip.exchange import CONNECTION, TIMEOUT, Exchange, Exchanges
from zpala.gossip.membership import ACTIVE, ENDED, Member, NodeState, Phase
from zpala.gossip.settings import DRAIN_DISTANCE

BURST_S = 1.0  # unused CPU share is kept for at most this time
DEBT_S = 30.0  # answers and urgent offers delay own offers by at most this time
NOT_NOW_S = 0.1  # pause for a peer whose learner is behind or has not started
# urgent offers to a peer without new parameters: back-off, doubled each time ...
NO_NEWS_FIRST_S = 0.002
NO_NEWS_MAX_S = 0.05  # ... up to this
AVOID_S = 1.0  # pause for a peer that doesn't answer in time, doubled each time ...
AVOID_MAX_S = 30.0  # ... up to this
BAD_DATA = frozenset({"size", "checksum", "nonfinite", "norm"})


class Pacing:
    """Allows an offer when the learner has published since the last one, and gossip has used less than ``max_share`` of a core.

    Answers to peers and urgent offers don't wait, except for the back-off after a declined offer.
    """

    def __init__(self, max_share: float, now: float) -> None:
        self.news = False  # the learner has published since the last accepted offer
        self.not_before = -math.inf
        self._max_share = max_share
        self._saved_s = max_share * BURST_S
        self._saved_at = now

    def cost(self, seconds: float, now: float) -> None:
        """Adds ``seconds`` of CPU time that gossip has used."""
        self._refill(now)
        self._saved_s = max(self._saved_s - seconds, -self._max_share * DEBT_S)

    def _refill(self, now: float) -> None:
        self._saved_s = min(
            self._max_share * BURST_S, self._saved_s + self._max_share * (now - self._saved_at)
        )
        self._saved_at = now

    def allows(self, urgent: bool, now: float) -> bool:
        if now < self.not_before:
            return False
        if urgent:
            return True
        self._refill(now)
        return self.news and self._saved_s > 0

    def wake_at(self, urgent: bool) -> float:
        """When ``allows`` may become true without an event, in monotonic seconds; else inf."""
        if urgent:
            return self.not_before
        if not self.news:
            return math.inf
        paid_at = self._saved_at + max(0.0, -self._saved_s) / self._max_share
        return max(self.not_before, paid_at + 1e-6 if self._saved_s <= 0 else self.not_before)


class Divergence:
    """Brings a node back whose parameters are too far from those of the others.

    A notices that the two copies of an exchange are too far from each other, and tells B by DONE.
    """

    def __init__(self, node: NodeState, rejoin: Callable[[Member, float], None]) -> None:
        """``rejoin`` copies the state of a peer."""
        self._node = node
        self._rejoin = rejoin
        self._far: set[int] = set()  # ranks that were too far in the last exchange with them

    def near(self, rank: int) -> None:
        """An exchange with ``rank`` was possible, or it is another process now."""
        self._far.discard(rank)

    def too_far(self, exchange: Exchange, now: float) -> None:
        """A node that is too far from more than half of the live nodes copies one of them. Of two equal halves, the nodes with fewer
        updates do."""
        node, member = self._node, exchange.peer
        node.counters["diverged"] += 1
        self._far.add(member.rank)
        live = {member.rank, *(peer.rank for peer in node.live())}
        far, near = len(self._far & live), 1 + len(live - self._far)
        behind = (exchange.version, -node.rank) < (exchange.peer_version, -member.rank)
        text = (
            f"the parameters of {node.name(member)} are too different from this node's to average"
        )
        learning = node.phase is Phase.RUNNING and not node.finish_reason
        if (
            (far > near or (far == near and behind))
            and learning
            and member.condition.phase in ACTIVE
        ):
            node.out.log("warning", f"{text}: this node continues from that one's state")
            node.counters["rejoins"] += 1
            self._far.clear()
            self._rejoin(member, now)
        else:
            node.out.log("warning", text)


class Drain:
    """Tracks which neighbours are close to this node at the end of a run, when nodes average until they agree."""

    def __init__(self) -> None:
        self._close: set[int] = set()

    def exchanged(self, rank: int, distance: float) -> None:
        """An exchange between two finished nodes showed this relative distance: the last one counts.

        If it was not close, it has moved these parameters by about as much, so all neighbours must be checked again.
        """
        if distance < DRAIN_DISTANCE:
            self._close.add(rank)
        else:
            self._close.clear()

    def forget(self, rank: int) -> None:
        """``rank`` is another process now."""
        self._close.discard(rank)

    def far(self, neighbours: Collection[int]) -> set[int]:
        """The live neighbours that are not known to be close."""
        return set(neighbours) - self._close

    def close(self, neighbours: Collection[Member]) -> bool:
        """Whether all live neighbours have finished and are known to be close."""
        return all(member.condition.phase in ENDED for member in neighbours) and not self.far(
            {member.rank for member in neighbours}
        )


class Partners:
    """Starts exchanges.

    Offers are urgent while the learner waits for new parameters, and at the end of the run to neighbours that are not close yet.
    """

    def __init__(
        self,
        node: NodeState,
        exchanges: Exchanges,
        rejoin: Callable[[Member, float], None],
        now: float,
    ) -> None:
        self.due_at = math.inf  # when to call ``offer`` again if there is no event before
        self.pacing = Pacing(node.settings.max_share, now)
        self.divergence = Divergence(node, rejoin)
        self.drain = Drain()
        self._node = node
        self._exchanges = exchanges
        exchanges.ended = self._on_ended

    def offer(self, now: float) -> None:
        """Starts an exchange if it is time for one; otherwise sets ``due_at``."""
        node, pacing = self._node, self.pacing
        self.due_at = math.inf
        if not self._exchanges.can_start:
            return
        draining = node.phase in ENDED
        if draining and self.drain.close(node.live()):
            return  # another exchange could only delay the moment at which nothing is open any more
        if node.round.learning and not node.gate_closed:
            return  # in a round, the limit of staleness alone decides how much averaging costs
        of_run = [member for member in node.members if member.nonce == node.nonce]
        possible = [member for member in of_run if node.members.partner(member, now)]
        urgent = self._urgent(possible, draining)
        candidates = urgent or possible
        if not candidates:
            self.due_at = min(
                (m.avoid_until for m in of_run if m.avoid_until > now), default=math.inf
            )
            return
        if not pacing.allows(bool(urgent), now):
            self.due_at = max(now, pacing.wake_at(bool(urgent)))
            return
        member = node.rng.choice(sorted(candidates, key=lambda member: member.rank))
        pacing.news = False
        self._exchanges.offer(member, draining and member.condition.phase in ENDED, now)

    def _urgent(self, possible: list[Member], draining: bool) -> list[Member]:
        """The members of ``possible`` that ``Pacing`` doesn't delay."""
        if draining:
            far = self.drain.far({member.rank for member in possible})
            return [
                member
                for member in possible
                if member.rank in far and member.condition.phase in ENDED
            ]
        if not self._node.gate_closed:
            return []
        if self._node.round.learning:
            return [member for member in possible if member.condition.round == self._node.round]
        return [
            member for member in possible if member.condition.version > member.mixed_version
        ] or possible

    # ---- after an exchange ------------------------------------------------------------------------------------------------------------

    def _on_ended(self, exchange: Exchange, now: float) -> None:
        """An exchange has ended, whichever side had started it."""
        node, member, reason = self._node, exchange.peer, exchange.reason
        own = exchange.xid.rank == node.rank
        if exchange.added:
            self._averaged(exchange, own, now)
        elif reason == "diverged":
            member.avoid_until = now + AVOID_S
            self.divergence.too_far(exchange, now)
        elif reason in BAD_DATA and not exchange.refused_by_peer:
            node.members.strike(member, now)
            ignored_s = member.quarantined_until - now
            node.out.log(
                "warning",
                f"rejected parameters of {node.name(member)}: {reason}; ignoring it for {ignored_s:.0f} s",
            )
        elif own:
            self.pacing.news = True
            if reason != CONNECTION:
                self.pacing.not_before = now + node.rng.uniform(1.0, 3.0) * self._exchanges.median_s
            if reason in ("deltas", "not_running", "leaving"):
                member.avoid_until = now + NOT_NOW_S
            # this node must not wait for a peer that doesn't answer
            if reason in (TIMEOUT, "late", "not_running"):
                member.unanswered += 1
                node.changed = True
            if reason in (TIMEOUT, "late"):
                member.avoid_until = now + min(
                    AVOID_MAX_S, AVOID_S * 2 ** min(member.unanswered, 10)
                )

    def _averaged(self, exchange: Exchange, own: bool, now: float) -> None:
        member = exchange.peer
        member.averaged_at = now
        member.strikes = 0
        member.unanswered = 0
        self.divergence.near(member.rank)
        if exchange.final:
            self.drain.exchanged(member.rank, exchange.distance)
        if exchange.peer_version > member.mixed_version:
            member.mixed_version = exchange.peer_version
            member.no_news_wait_s = 0.0
        elif own and self._node.gate_closed:
            member.no_news_wait_s = min(
                max(2 * member.no_news_wait_s, NO_NEWS_FIRST_S), NO_NEWS_MAX_S
            )
            member.avoid_until = now + member.no_news_wait_s
