"""The staleness limit: how many updates a learner may make without a neighbour's parameters.

This module runs in the learner thread. An *update* is the work that raises the model's version: all optimiser steps
on one rollout, or one optimiser step of DQN or SAC if ``gossip.max_staleness`` is a number. A neighbour is
*eligible* if this node may wait for it; see ``Membership.may_wait_for``.

Update u+1 may start if u - u_fresh < max_staleness, if there is no eligible neighbour, or if the wait has lasted
``max_wait_s``. u_fresh becomes u when the learner applies a parameter delta from a newer version of a peer's model
than any that it has applied from that peer before.

Why every wait ends
-------------------
Versions only grow, with every update. A waiting learner has published its current version, so its
proxy can always send it. Write v_A for A's version, and seen_A(B) for the last version of B that A
applied.

*Lemma.* If A and B both wait, then v_B > seen_A(B) or v_A > seen_B(A): one of them has new
parameters for the other. Suppose that neither has. Let E0 be the exchange by which A first applied
B's version seen_A(B) = v_B; it reset A's staleness. A waits now, so A has made at least
max_staleness >= 1 updates since E0, and v_A is newer than A's version in E0. Let E1 be the exchange
by which B first applied version v_A. It was frozen after E0 and reset B's staleness, so B too has
made an update since E1: v_B is newer than B's version in E1. But versions only grow: B's version in
E1 >= B's version in E0 = v_B. This is a contradiction.

Take a waiting node A and an eligible neighbour B, in an exchange with each other. If v_B >
seen_A(B), A continues. Otherwise B isn't waiting, or the lemma says that the exchange ends B's
wait. B then makes an update and publishes a newer version, and the next exchange ends A's wait. So
no set of healthy nodes can block one another forever, in any topology. A waits at most about one
update of its fastest eligible neighbour plus two exchanges. Nothing in an exchange waits for a
learner, and every state of an exchange has a deadline, so the exchanges do happen.

With shared transitions, only nodes with nearly equal versions average. A neighbour that is behind reaches A's
version without new transitions from A: either the logs already contain the transitions of A's last update, or the
neighbour loads A's state.

No neighbour is eligible during an exchange with a slow peer; see ``slow_peers``.
Failed neighbours stop being eligible after a local timeout (``Membership.may_wait_for``), and
``max_wait_s`` limits every single wait. A restarted peer may come back with smaller versions, so
the version of a rank that is no longer eligible is forgotten. That version may then count as new
once more. Each return of a peer thus allows at most ``max_staleness`` extra updates.
"""

from collections.abc import Iterable
from typing import Literal

AUTO_UPDATES = 16  # The staleness limit that "auto" means.


class StalenessLimit:
    """Makes the learner wait after too many local updates without averaging with a neighbour's new parameters."""

    def __init__(self, max_staleness: int | Literal["auto"], max_wait_s: float) -> None:
        self.max_staleness = AUTO_UPDATES if max_staleness == "auto" else max_staleness
        self.max_wait_s = max_wait_s
        self.waited_s = 0.0  # the total duration of all waits
        self.waits = 0
        self.forced = 0  # the number of waits that ended only because of ``max_wait_s``
        self.waited_for: tuple[int, ...] = ()  # the eligible ranks during the last wait
        self._eligible: frozenset[int] = frozenset()
        self._applied_versions: dict[int, int] = {}
        self._fresh_at_update = 0
        self._wait_since: float | None = None
        self._asked_at = 0.0

    def set_eligible(self, eligible: Iterable[int]) -> None:
        """Sets the ranks of the peers whose new parameters the learner may wait for.

        It forgets the model versions of all other ranks, because those nodes may restart with lower versions.
        """
        self._eligible = frozenset(eligible)
        for rank in self._applied_versions.keys() - self._eligible:
            del self._applied_versions[rank]

    def record_delta(self, rank: int, peer_version: int, updates: int) -> None:
        """Records that the learner has applied a peer's parameter delta, after making ``updates`` updates in total.

        The staleness is reset only if ``peer_version`` is newer than any applied from that peer.
        """
        if peer_version > self._applied_versions.get(rank, -1):
            self._applied_versions[rank] = peer_version
            self._fresh_at_update = updates

    def staleness(self, updates: int) -> int:
        return updates - self._fresh_at_update

    def ask(self, updates: int, now: float) -> float | None:
        """Returns None if the learner may start its next update, or else the deadline of its wait for a peer.

        ``updates`` is the learner's total so far. A waiting learner must apply its queued averaging deltas, and call
        this method again by the deadline.
        """
        if self._wait_since is not None:
            self.waited_s += now - self._asked_at
        self._asked_at = now
        if self.staleness(updates) < self.max_staleness or not self._eligible:
            self._wait_since = None
            return None
        if self._wait_since is None:
            self._wait_since = now
            self.waits += 1
        self.waited_for = tuple(sorted(self._eligible))
        until = self._wait_since + self.max_wait_s
        if now < until:
            return until
        self.forced += 1
        self._wait_since = None
        return None
