"""Chooses when this node starts an exchange, and with which peer.

This module runs in the proxy thread. ``Pacing`` limits the rate, and ``Partners`` chooses the peer.
``Drain`` tracks which neighbours agree at the end of the run. ``Divergence`` handles nodes whose
parameters are too far apart. The module ``exchange`` carries the exchange out.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from zpala.gossip.exchange import CONNECTION, TIMEOUT, Exchange, Exchanges
from zpala.gossip.membership import ACTIVE, ENDED, Member, NodeState, Phase
from zpala.gossip.settings import DRAIN_DISTANCE

BURST_S = 1.0  # Unused CPU time is saved up for at most this time.
DEBT_S = 30.0  # The cost of answers and urgent offers delays other offers by at most this time.
NOT_NOW_S = 0.1  # The pause in offers to a peer whose learner is behind or has not started.
# The back-off of urgent offers to a peer without new parameters. It doubles up to the maximum.
NO_NEWS_FIRST_S = 0.002
NO_NEWS_MAX_S = 0.05
# The back-off of offers to a peer that doesn't answer in time. It doubles up to the maximum.
AVOID_S = 1.0
AVOID_MAX_S = 30.0
BAD_DATA = frozenset({"size", "checksum", "nonfinite", "norm"})


class Pacing:
    """Limits how often this node asks peers to average parameters.

    A request needs new parameters from the learner, and averaging must have used less than
    ``max_share`` of a core. An urgent request needs neither. All requests wait for the back-off
    after a declined one. Answers to peers never wait.

    Attributes:
        news: Whether the learner has handed over new parameters since the last accepted request.
        not_before: The time at which the back-off after a declined request ends.
    """

    def __init__(self, max_share: float, now: float) -> None:
        self.news = False
        self.not_before = -math.inf
        self._max_share = max_share
        self._saved_s = max_share * BURST_S
        self._saved_at = now

    def cost(self, seconds: float, now: float) -> None:
        """Deducts ``seconds`` of CPU time from the allowance for gossip, which may go negative."""
        self._refill(now)
        self._saved_s = max(self._saved_s - seconds, -self._max_share * DEBT_S)

    def _refill(self, now: float) -> None:
        """Adds ``max_share`` of the elapsed time to the CPU allowance for gossip, up to a cap."""
        earned_s = self._max_share * (now - self._saved_at)
        self._saved_s = min(self._max_share * BURST_S, self._saved_s + earned_s)
        self._saved_at = now

    def allows(self, urgent: bool, now: float) -> bool:
        """Updates the CPU allowance, and returns whether this node may ask a peer to average.

        It may not during the back-off after a declined request. Unless the request is ``urgent``,
        it also needs new parameters from the learner and a positive allowance.
        """
        if now < self.not_before:
            return False
        if urgent:
            return True
        self._refill(now)
        return self.news and self._saved_s > 0

    def wake_at(self, urgent: bool) -> float:
        """Returns the earliest time at which this node may ask a peer to average.

        The result is inf until the learner has handed over new parameters. An ``urgent`` request
        needs neither those nor CPU allowance, and waits only for the back-off after a declined one.
        """
        if urgent:
            return self.not_before
        if not self.news:
            return math.inf
        if self._saved_s > 0:
            return self.not_before
        debt_paid_at = self._saved_at - self._saved_s / self._max_share
        return max(self.not_before, debt_paid_at + 1e-6)


class Divergence:
    """Makes this node copy a peer's model if its own is too different from most others to average.

    Args:
        node: The state of this node.
        rejoin: A function that replaces this node's state with that of a peer.
    """

    def __init__(self, node: NodeState, rejoin: Callable[[Member, float], None]) -> None:
        self._node = node
        self._rejoin = rejoin
        self._far: set[int] = set()  # The ranks that were too far in the last exchange with them.

    def mark_near(self, rank: int) -> None:
        """Forgets that the parameters of ``rank`` were too far from this node's to average."""
        self._far.discard(rank)

    def too_far(self, exchange: Exchange, now: float) -> None:
        """Records that the peer's parameters were too different to average with, and warns.

        If that is true of more than half of the live nodes, this node begins to replace its model
        with the peer's. At exactly half, the node with fewer updates does.
        """
        node = self._node
        member = exchange.peer
        node.counters["diverged"] += 1
        self._far.add(member.rank)
        live = {member.rank, *(peer.rank for peer in node.live())}
        far_count = len(self._far & live)
        near_count = 1 + len(live - self._far)
        behind = (exchange.version, -node.rank) < (exchange.peer_version, -member.rank)
        text = (
            f"the parameters of {node.name(member)} are too different from this node's to average"
        )
        learning = node.phase is Phase.RUNNING and not node.finish_reason
        outvoted = far_count > near_count or (far_count == near_count and behind)
        if outvoted and learning and member.condition.phase in ACTIVE:
            node.out.log("warning", f"{text}: this node continues from that one's state")
            node.counters["rejoins"] += 1
            self._far.clear()
            self._rejoin(member, now)
        else:
            node.out.log("warning", text)


class Drain:
    """Tracks which neighbours' parameters have converged to this node's, at the end of training."""

    def __init__(self) -> None:
        self._close: set[int] = set()

    def exchanged(self, rank: int, distance: float) -> None:
        """Records whether the parameters of ``rank`` were near this node's when they averaged.

        ``distance`` is their relative distance. From ``DRAIN_DISTANCE`` on, the averaging has moved
        this node's parameters so far that no neighbour counts as near any more.
        """
        if distance < DRAIN_DISTANCE:
            self._close.add(rank)
        else:
            self._close.clear()

    def forget(self, rank: int) -> None:
        """Forgets that the parameters of ``rank`` were near this node's, as it has restarted."""
        self._close.discard(rank)

    def far(self, neighbours: Collection[int]) -> set[int]:
        """Returns the given ranks whose parameters are not known to be near this node's."""
        return set(neighbours) - self._close

    def is_complete(self, neighbours: Collection[Member]) -> bool:
        """Returns whether these neighbours have finished, with nearly this node's parameters."""
        if not all(member.condition.phase in ENDED for member in neighbours):
            return False
        return not self.far({member.rank for member in neighbours})


class Partners:
    """Chooses when and with which peer this node averages its parameters.

    It limits the CPU time of averaging, except while the learner waits for a peer's parameters, and
    in the final averaging after training.
    """

    def __init__(
        self,
        node: NodeState,
        exchanges: Exchanges,
        rejoin: Callable[[Member, float], None],
        now: float,
    ) -> None:
        self.due_at = math.inf  # The time to call ``offer`` again, if no event comes before.
        self.pacing = Pacing(node.settings.max_share, now)
        self.divergence = Divergence(node, rejoin)
        self.drain = Drain()
        self._node = node
        self._exchanges = exchanges
        exchanges.ended = self._on_ended

    def offer(self, now: float) -> None:
        """Asks a random available peer to average parameters, if the rate limit allows it now.

        Peers whose parameters are urgently needed come first. If this node has to wait, ``due_at``
        becomes the time of the next attempt.
        """
        node = self._node
        pacing = self.pacing
        self.due_at = math.inf
        if not self._exchanges.can_start:
            return
        draining = node.phase in ENDED
        if draining and self.drain.is_complete(node.live()):
            return  # Another exchange would only delay the end.
        same_run = [member for member in node.members if member.run_id == node.run_id]
        possible = [member for member in same_run if node.members.can_offer_to(member, now)]
        if node.shares_batch and not draining:
            possible = [member for member in possible if member.round.number == node.version]
        urgent = self._urgent_peers(possible, draining)
        candidates = urgent or possible
        if not candidates:
            pause_ends = (peer.avoid_until for peer in same_run if peer.avoid_until > now)
            self.due_at = min(pause_ends, default=math.inf)
            return
        if not pacing.allows(bool(urgent), now):
            self.due_at = max(now, pacing.wake_at(bool(urgent)))
            return
        member = node.rng.choice(sorted(candidates, key=lambda member: member.rank))
        pacing.news = False
        self._exchanges.offer(member, draining and member.condition.phase in ENDED, now)

    def _urgent_peers(self, possible: list[Member], draining: bool) -> list[Member]:
        """Returns the peers in ``possible`` to average with at once, regardless of CPU cost.

        After training (``draining``), these are the finished peers whose parameters may still
        differ. While the learner is waiting for a peer, they are the peers with new parameters, or
        else all. With a shared batch, one exchange after every update is urgent, too.
        """
        if draining:
            far = self.drain.far({member.rank for member in possible})
            return [
                member
                for member in possible
                if member.rank in far and member.condition.phase in ENDED
            ]
        if not self._node.learner_waits:
            return possible if self._node.shares_batch and self.pacing.news else []
        newer = [member for member in possible if member.condition.version > member.mixed_version]
        return newer or possible

    # ---- after an exchange -----------------------------------------------------------------------

    def _on_ended(self, exchange: Exchange, now: float) -> None:
        """Decides how to treat a peer after an attempt to average with it has ended.

        Success is recorded. After a refusal or timeout, further requests are delayed. A peer that
        sent invalid parameters is ignored for a while. If the two models were too different, this
        node may copy the peer's.
        """
        node = self._node
        member = exchange.peer
        reason = exchange.reason
        started_here = exchange.xid.rank == node.rank
        if exchange.added:
            self._on_averaged(exchange, started_here, now)
        elif reason == "diverged":
            member.avoid_until = now + AVOID_S
            self.divergence.too_far(exchange, now)
        elif reason in BAD_DATA and not exchange.refused_by_peer:
            node.members.quarantine(member, now)
            ignored_s = member.quarantined_until - now
            node.out.log(
                "warning",
                f"rejected parameters of {node.name(member)}: {reason}; ignoring it for "
                f"{ignored_s:.0f} s",
            )
        elif started_here:
            self.pacing.news = True
            if reason != CONNECTION:
                self.pacing.not_before = now + node.rng.uniform(1.0, 3.0) * self._exchanges.median_s
            if reason in ("deltas", "not_running", "leaving", "version"):
                member.avoid_until = now + NOT_NOW_S
            # This node must not wait for a peer that doesn't answer.
            if reason in (TIMEOUT, "late", "not_running"):
                member.unanswered += 1
                node.changed = True
            if reason in (TIMEOUT, "late"):
                back_off_s = AVOID_S * 2 ** min(member.unanswered, 10)
                member.avoid_until = now + min(AVOID_MAX_S, back_off_s)

    def _on_averaged(self, exchange: Exchange, started_here: bool, now: float) -> None:
        """Records that averaging with a peer has succeeded, and clears the peer's failure counts.

        If this node asked (``started_here``) while its learner waits, and the peer had no new
        parameters, the next request to that peer is delayed.
        """
        member = exchange.peer
        member.averaged_at = now
        member.averaged_at_update = self._node.updates
        member.strikes = 0
        member.unanswered = 0
        self.divergence.mark_near(member.rank)
        if exchange.final:
            self.drain.exchanged(member.rank, exchange.distance)
        if exchange.peer_version > member.mixed_version:
            member.mixed_version = exchange.peer_version
            member.no_news_wait_s = 0.0
        elif started_here and self._node.learner_waits:
            back_off_s = max(2 * member.no_news_wait_s, NO_NEWS_FIRST_S)
            member.no_news_wait_s = min(back_off_s, NO_NEWS_MAX_S)
            member.avoid_until = now + member.no_news_wait_s
