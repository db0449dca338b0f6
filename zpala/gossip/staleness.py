"""The staleness limit: how many updates a learner may make without a neighbour's parameters.

This module runs in the learner thread. An update here is whatever raises the model's version. In a
round, or with a number for ``gossip.max_staleness``, that is one optimiser step. Otherwise it is
all optimiser steps of one rollout. A neighbour is *eligible* if this node may wait for it. In a
round, the eligible neighbours are those that learn in the same round.

Update u+1 may start if u - u_fresh < max_staleness, if there is no eligible neighbour, or if the
wait has lasted ``max_wait_s``. u_fresh becomes u when the learner applies a delta whose peer
version is newer than the last one that it applied from that peer.

Why every wait ends
-------------------
Versions only grow, by one per update. A waiting learner has published its current version, so its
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

Failed neighbours stop being eligible after a local timeout (``Membership.may_wait_for``), and
``max_wait_s`` limits every single wait. A restarted peer may come back with smaller versions, so
the version of a rank that is no longer eligible is forgotten. That version may then count as new
once more. Each return of a peer thus allows at most ``max_staleness`` extra updates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

AUTO_UPDATES = 16  # The staleness limit that "auto" means outside of rounds.
# The lowest limit in a round: averaging after every optimiser step gains nothing.
ROUND_STEPS_MIN = 2
# The share of a round's time that exchanges may take if all are as short as the shortest one. A
# usual wait takes two or three times as long.
EXCHANGE_SHARE = 0.05


def affordable_staleness(steps: int, working_s: float, exchange_s: float) -> int:
    """Returns the fewest optimiser steps between exchanges that keep averaging cheap.

    Exchanges then take at most ``EXCHANGE_SHARE`` of a round, which is one rollout and its update.

    The limit counts optimiser steps, and is at least ``ROUND_STEPS_MIN``.

    Args:
        steps: The number of optimiser steps in a round.
        working_s: The duration of the round's rollout and update, without waits.
        exchange_s: The shortest duration of an exchange.
    """
    return max(ROUND_STEPS_MIN, math.ceil(steps * exchange_s / (EXCHANGE_SHARE * working_s)))


class StalenessLimit:
    """Decides whether the learner may make its next update, or must wait for a neighbour.

    Attributes:
        max_staleness: The number of updates (>= 1) that the learner may make without new
            parameters. With "auto", the caller may change it at any time.
        max_wait_s: The longest duration of one wait, in seconds (> 0).
        waited_s: The total duration of all waits, up to the last call of ``ask``.
        waits: The number of waits so far.
        forced: The number of waits that ended only because they had lasted ``max_wait_s``.
        waited_for: The ranks that the learner waited for in its last wait.
    """

    def __init__(self, max_staleness: int | Literal["auto"], max_wait_s: float) -> None:
        self.max_staleness = AUTO_UPDATES if max_staleness == "auto" else max_staleness
        self.max_wait_s = max_wait_s
        self.waited_s = 0.0
        self.waits = 0
        self.forced = 0
        self.waited_for: tuple[int, ...] = ()
        self._eligible: frozenset[int] = frozenset()
        self._applied_versions: dict[int, int] = {}
        self._fresh_at_update = 0
        self._wait_since: float | None = None
        self._asked_at = 0.0

    def set_eligible(self, eligible: Iterable[int]) -> None:
        """Sets the ranks that the learner may wait for, and forgets the versions of all others."""
        self._eligible = frozenset(eligible)
        for rank in self._applied_versions.keys() - self._eligible:
            del self._applied_versions[rank]

    def record_delta(self, rank: int, peer_version: int, updates: int) -> bool:
        """Records that the learner has averaged with ``rank`` after ``updates`` own updates.

        ``peer_version`` counts the updates in the peer's parameters. A newer one resets the
        staleness.

        Returns:
            Whether the delta came from newer parameters than the last one of that peer.
        """
        if peer_version <= self._applied_versions.get(rank, -1):
            return False
        self._applied_versions[rank] = peer_version
        self._fresh_at_update = updates
        return True

    def staleness(self, updates: int) -> int:
        """Returns how many of the learner's ``updates`` came after a peer's last new parameters."""
        return updates - self._fresh_at_update

    def ask(self, updates: int, now: float) -> float | None:
        """Starts, continues or ends a wait for a peer's new parameters before the next update.

        Args:
            updates: The number of updates so far.
            now: The time in monotonic seconds.

        Returns:
            None if the next update may start. Otherwise the time at which the wait ends at the
                latest. The caller then applies deltas, publishes, and asks again by that time.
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
