"""Rounds let nodes learn at the same time, so that they can average between their optimiser steps. Runs in the learner thread.

A node that spends most of its time simulating would otherwise learn alone, at its own moment. Instead, nodes tell their neighbours how
many steps they have collected. The first node that sees a whole batch begins the next round. Its neighbours end their rollouts and join
the round, which tells their neighbours in turn. So a slow node brings fewer steps instead of holding the others, and a fast node brings
more (compare DD-PPO, Wijmans et al. 2020, arXiv 1911.00357).

No node coordinates, and no node needs another one: a node that misses a round keeps its steps for the next.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zpala.gossip.messages import COUNT_MAX, NO_ROUND, Round

# a node tells its neighbours whenever it has collected another such part of its share
SHARE_PARTS = 8
JOINING_PARTS = 2  # that a node needs to join a round; shorter rollouts have poor advantages
# of a rollout's time, for which a node waits until its neighbours have joined its round
LATE_SHARE = 0.05


def joining_limit_s(rollout_s: float, num_steps: int) -> float:
    """Returns how long a node waits for its neighbours after a rollout. They need up to one step to end theirs."""
    return rollout_s * max(LATE_SHARE, 1.0 / num_steps)


class Rounds:
    """The rounds of one node, and those of its neighbours. Times are monotonic seconds.

    Attributes:
        own: The newest round of this node.
    """

    def __init__(self) -> None:
        self.own = NO_ROUND
        self._peers: Mapping[int, Round] = {}
        self._began = 0.0
        self._ended = 0.0
        self._partners_seen = 0.0  # when neighbours were last known to learn in this node's round

    def view(self, peers: Mapping[int, Round], now: float) -> None:
        """Takes the rounds of the healthy neighbours, by rank, from ``View``."""
        if self.partners():
            self._partners_seen = now
        self._peers = peers

    def collected(self, shares: float) -> None:
        """This node has collected ``shares`` times its share of the batch for the next round."""
        self.own = self.own._replace(collected=math.floor(shares * SHARE_PARTS))

    def is_due(self) -> bool:
        """Returns whether this node should end its rollout: a neighbour has begun a round, or they have their batch together."""
        if self.own.collected < JOINING_PARTS:
            return False
        parts = [known.collected for known in (self.own, *self._peers.values())]
        return bool(self._calls()) or sum(parts) >= SHARE_PARTS * len(parts)

    def patience_s(self, now: float) -> float:
        """Returns how long this node may wait with a full rollout for a round that isn't due.

        That is the time by which neighbours have begun their rollouts later, and at most the duration of the last round.
        """
        partners_ended = now if self.partners() else self._partners_seen
        return max(0.0, min(partners_ended - self._ended, self._ended - self._began))

    def begin(self, now: float) -> None:
        """Joins the round that neighbours have begun, or begins the next one."""
        newest = max(known.number for known in (self.own, *self._peers.values()))
        self.own = Round(max(self._calls(), default=min(newest + 1, COUNT_MAX)), learning=True)
        self._began = now

    def end(self, now: float) -> None:
        """This node has made the optimiser steps of its round, or doesn't wait for its partners any longer."""
        # the wait for partners that hang must not count as part of the round's duration
        if not self.own.learning:
            self._began = self._ended
        self.own = self.own._replace(learning=False)
        self._ended = now

    def leave(self) -> None:
        """This node learns without rounds, so its neighbours must not wait for it."""
        self.own = NO_ROUND

    def late(self) -> list[int]:
        """Returns the ranks of the neighbours that were in the last round and will join this one, but haven't yet."""
        behind = {
            rank: known
            for rank, known in self._peers.items()
            if known.number == self.own.number - 1
        }
        return [rank for rank, known in behind.items() if known.collected >= JOINING_PARTS]

    def partners(self) -> list[int]:
        """Returns the ranks of the neighbours that learn in this node's newest round."""
        return [
            rank
            for rank, known in self._peers.items()
            if known.learning and known.number == self.own.number
        ]

    def _calls(self) -> list[int]:
        return [
            known.number
            for known in self._peers.values()
            if known.learning and known.number > self.own.number
        ]
