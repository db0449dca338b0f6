"""The gate: how many updates a learner may make without new parameters from a neighbour. Runs in the learner thread.

An update here is whatever raises the version: an optimiser step in a round or with a given ``gossip.max_staleness``, and otherwise all
optimiser steps of one rollout. In a round, the eligible neighbours are those that learn in the same round.

Update u+1 may start if u - u_fresh < max_staleness, if there is no eligible neighbour, or if the wait has lasted ``gate_limit_s``.
u_fresh becomes u when a delta is applied whose peer version is newer than the last one applied from that peer.

Why a closed gate opens
-----------------------
Versions only grow, by one per update. A waiting learner has published its current version, so its proxy can always send it. Write v_A for
A's version and seen_A(B) for the last version of B that A applied.

*Lemma.* If the gates of A and B are both closed, then v_B > seen_A(B) or v_A > seen_B(A): one of them has news for the other. Suppose
neither. Let E0 be the exchange by which A first applied B's version seen_A(B) = v_B; it made A fresh. A is closed now, so A has made at
least max_staleness >= 1 updates since E0, and v_A is newer than A's version in E0. Let E1 be the exchange by which B first applied version
v_A. It was frozen after E0 and made B fresh, so B too has made an update since E1: v_B is newer than B's version in E1. But versions only
grow: B's version in E1 >= B's version in E0 = v_B. Contradiction.

Take a closed node A and an eligible neighbour B, in an exchange with each other. If v_B > seen_A(B), A opens. Otherwise B is open, or the
lemma says that the exchange opens B. An open B makes an update and publishes a newer version, and the next exchange opens A. So no set of
healthy nodes can close one another for good, in any topology. A waits at most about one update of its fastest eligible neighbour plus two
exchanges. Nothing in an exchange waits for a learner, and every state of an exchange has a deadline, so the exchanges do happen.

Failed neighbours stop being eligible after a local timeout (``Membership.holds_gate``), and ``gate_limit_s`` limits every single wait.
A restarted peer may come back with smaller versions, so a rank that is no longer eligible is forgotten. Its version may then count as fresh
once more. Each return of a peer thus allows at most ``max_staleness`` extra updates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

AUTO_UPDATES = 16  # the limit of "auto" outside of rounds
ROUND_STEPS_MIN = 2  # averaging after every optimiser step gains nothing
# of a round's time, for exchanges of the shortest duration; a usual wait takes two or three times as long
EXCHANGE_SHARE = 0.05


def affordable_staleness(steps: int, working_s: float, exchange_s: float) -> int:
    """Returns the smallest limit, in optimiser steps, at which exchanges take at most ``EXCHANGE_SHARE`` of a round.

    Args:
        steps: The number of optimiser steps in a round.
        working_s: The duration of its rollout and its update, without waits.
        exchange_s: The shortest duration of an exchange.
    """
    return max(ROUND_STEPS_MIN, math.ceil(steps * exchange_s / (EXCHANGE_SHARE * working_s)))


class Gate:
    """``max_staleness`` in updates (>= 1), ``gate_limit_s`` in seconds (> 0). The limit of "auto" may be changed at any time."""

    def __init__(self, max_staleness: int | Literal["auto"], gate_limit_s: float) -> None:
        self.max_staleness = AUTO_UPDATES if max_staleness == "auto" else max_staleness
        self.gate_limit_s = gate_limit_s
        self.waited_s = 0.0  # all waits together, up to the last ``ask``
        self.waits = 0
        self.forced = 0  # waits that lasted ``gate_limit_s``
        self.holders: tuple[int, ...] = ()  # ranks that the last wait was for
        self._eligible: frozenset[int] = frozenset()
        self._seen: dict[int, int] = {}
        self._fresh_at = 0
        self._wait_since: float | None = None
        self._asked_at = 0.0

    def view(self, eligible: Iterable[int]) -> None:
        """Takes the ranks that this node may wait for, from ``View``."""
        self._eligible = frozenset(eligible)
        for rank in self._seen.keys() - self._eligible:
            del self._seen[rank]

    def mixed(self, rank: int, peer_version: int, updates: int) -> bool:
        """A delta from ``rank`` was applied after ``updates`` updates; True if it had new parameters."""
        if peer_version <= self._seen.get(rank, -1):
            return False
        self._seen[rank] = peer_version
        self._fresh_at = updates
        return True

    def staleness(self, updates: int) -> int:
        """Updates since the last new parameters."""
        return updates - self._fresh_at

    def ask(self, updates: int, now: float) -> float | None:
        """None: the next update may start. Otherwise the caller applies deltas, publishes, and asks again by the returned time.

        Args:
            now: monotonic seconds, as the result.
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
        self.holders = tuple(sorted(self._eligible))
        until = self._wait_since + self.gate_limit_s
        if now < until:
            return until
        self.forced += 1
        self._wait_since = None
        return None
