"""Checks how long nodes wait for a peer whose learner hangs (see ``gossip.staleness``).

If a peer's proxy is live but its learner makes no updates, other nodes must stop waiting for it after max(dead_s, 20 of
its update periods) without progress, plus the time until the next ``ClusterView``. Otherwise every update would take
``max_wait_s``.

The time counts from the arrival of the last progress, which a partition can delay. After a pause, a node may restart
its timers. For a peer that has loaded a state, the time counts from the end of that.
"""

from collections.abc import Mapping

from tests.sim.ledger import Process
from zpala.gossip.membership import Member
from zpala.gossip.phases import COPYING
from zpala.gossip.settings import GossipSettings

STALL_PERIODS = 20
MAIL_S = 0.1  # added to the protocol's limits: time until the learner knows of a change


class Patience:
    """Reports a violation when a node waits too long for a stalled peer. All nodes use ``settings``."""

    def __init__(self, settings: GossipSettings, violations: list[str]) -> None:
        self._settings = settings
        self._violations = violations
        # (node, peer) -> (the peer's incarnation and updates), and when the node has heard them
        self._heard: dict[tuple[Process, int], tuple[tuple[int, int], float]] = {}
        self._joining: set[tuple[Process, int]] = set()
        self._woke: dict[Process, float] = {}
        self._reported: set[tuple[Process, int, tuple[int, int], bool]] = set()

    def heard(self, me: Process, member: Member, now: float) -> None:
        """``me`` has received the progress of ``member``; older reports don't count."""
        key, progress = (me, member.rank), (member.incarnation, member.updates)
        before = self._heard.get(key)
        if before is None or progress > before[0] or key in self._joining:
            self._heard[key] = progress, now
        if member.reported_state.phase in COPYING:
            self._joining.add(key)
        else:
            self._joining.discard(key)

    def woke(self, me: Process, now: float) -> None:
        """A pause of ``me`` has ended."""
        self._woke[me] = now

    def waits(self, me: Process, holders: Mapping[int, float], now: float, *, forced: bool) -> None:
        """``me`` waits for ``holders`` (rank -> update period in seconds), or has timed out (``forced``)."""
        for rank, period_s in holders.items():
            progress, since = self._heard[me, rank]
            silence_s = now - max(since, self._woke.get(me, since))
            allowed_s = max(self._settings.dead_s, STALL_PERIODS * period_s) + self._settings.heartbeat_s + MAIL_S
            if silence_s > allowed_s and (me, rank, progress, forced) not in self._reported:
                self._reported.add((me, rank, progress, forced))
                what = "has reached the timeout of its wait for" if forced else "waits at its staleness limit for"
                self._violations.append(
                    f"{now:.3f}: node {me[0]} {what} node {rank}, whose learner it has not heard of for "
                    f"{silence_s:.1f} s; {allowed_s:.1f} s are allowed"
                )
