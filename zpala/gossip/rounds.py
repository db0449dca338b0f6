"""Rounds let nodes learn at the same time, so that they can average between optimiser steps.

This module runs in the learner thread. A node that spends most of its time simulating would
otherwise learn alone, at its own moment. Instead, nodes tell their neighbours how many steps they
have collected. The first node that sees a whole batch begins the next round. Its neighbours end
their rollouts and join the round, which tells their neighbours in turn. So a slow node brings fewer
steps instead of delaying the others, and a fast node brings more (compare DD-PPO, Wijmans et al.
2020, arXiv 1911.00357).

No node coordinates, and no node needs another one: a node that misses a round keeps its steps for
the next.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zpala.gossip.messages import COUNT_MAX, NO_ROUND, Round

# A node's share of the batch is counted in this many parts. The node tells its neighbours whenever
# it has collected another part.
SHARE_PARTS = 8
# A node needs this many parts to join a round, because shorter rollouts have poor advantages.
JOINING_PARTS = 2
# A node waits for this share of its rollout's duration until its neighbours have joined its round.
LATE_SHARE = 0.05


def joining_limit_s(rollout_s: float, num_steps: int) -> float:
    """Returns how many seconds a node waits for its neighbours to begin a joint update (round).

    ``rollout_s`` is the duration of its rollout of ``num_steps`` steps. The wait is ``LATE_SHARE``
    of that, but at least one environment step, which neighbours may need to end their rollouts.
    """
    return rollout_s * max(LATE_SHARE, 1.0 / num_steps)


class Rounds:
    """Decides when a node ends its rollout, and which neighbours it waits for while it learns.

    A round is one whole update that the nodes make at the same time, each from its own rollout.
    Times are monotonic seconds.

    Attributes:
        current: The newest round of this node.
    """

    def __init__(self) -> None:
        self.current = NO_ROUND
        self._peers: Mapping[int, Round] = {}
        self._began = 0.0
        self._ended = 0.0
        # The last time at which neighbours were known to learn in this node's round.
        self._partners_seen = 0.0

    def set_peers(self, peers: Mapping[int, Round], now: float) -> None:
        """Stores how far each healthy neighbour is with the joint update (round), by rank."""
        if self.partners():
            self._partners_seen = now
        self._peers = peers

    def collected(self, shares: float) -> None:
        """Records how many steps this node has collected, as a multiple of its batch share."""
        self.current = self.current._replace(collected=math.floor(shares * SHARE_PARTS))

    def is_due(self) -> bool:
        """Returns whether this node should end its rollout and update together with its neighbours.

        It should if a neighbour has begun that update, or if the nodes together have collected a
        whole batch. In both cases, it needs at least ``JOINING_PARTS`` eighths of its own share.
        """
        if self.current.collected < JOINING_PARTS:
            return False
        parts = [state.collected for state in (self.current, *self._peers.values())]
        return bool(self._newer_rounds()) or sum(parts) >= SHARE_PARTS * len(parts)

    def patience_s(self, now: float) -> float:
        """Returns how many seconds this node may wait with a full rollout for slower neighbours.

        That is how much later than this node they ended the last joint update, but at most the
        duration of that update.
        """
        partners_ended = now if self.partners() else self._partners_seen
        return max(0.0, min(partners_ended - self._ended, self._ended - self._began))

    def begin(self, now: float) -> None:
        """Records that this node starts the optimiser steps of a joint update (round).

        It takes the round number of neighbours that have already started, or else the next number.
        """
        newest = max(state.number for state in (self.current, *self._peers.values()))
        self.current = Round(
            max(self._newer_rounds(), default=min(newest + 1, COUNT_MAX)), learning=True
        )
        self._began = now

    def end(self, now: float) -> None:
        """Records that this node has finished the joint update (round), or continues it alone."""
        # The wait for partners that hang must not count as part of the round's duration.
        if not self.current.learning:
            self._began = self._ended
        self.current = self.current._replace(learning=False)
        self._ended = now

    def leave(self) -> None:
        """Stops synchronising this node's updates with its neighbours, so that they don't wait."""
        self.current = NO_ROUND

    def late(self) -> list[int]:
        """Returns the ranks of the neighbours that have yet to begin this joint update (round).

        Only neighbours count that took part in the previous round, and have collected enough steps.
        """
        behind = {
            rank: state
            for rank, state in self._peers.items()
            if state.number == self.current.number - 1
        }
        return [rank for rank, state in behind.items() if state.collected >= JOINING_PARTS]

    def partners(self) -> list[int]:
        """Returns the ranks of neighbours that are now in the same joint update as this node."""
        return [
            rank
            for rank, state in self._peers.items()
            if state.learning and state.number == self.current.number
        ]

    def _newer_rounds(self) -> list[int]:
        """Returns the numbers of joint updates in progress on neighbours but not yet begun here."""
        return [
            state.number
            for state in self._peers.values()
            if state.learning and state.number > self.current.number
        ]
