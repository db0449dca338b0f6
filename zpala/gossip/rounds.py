"""Rounds let nodes learn at the same time, so that they can average between their optimiser steps. Runs in the learner thread.

A node that spends most of its time simulating would otherwise learn alone, at its own moment. The first node whose rollout is full begins
the next round, and its heartbeat tells its neighbours. They end their rollouts early and join the round, which tells their neighbours in
turn. So a slow node brings fewer steps instead of holding the others (as in DD-PPO, Wijmans et al. 2020, arXiv 1911.00357).

No node coordinates, and no node needs another one: a node that misses a round keeps its steps for the next.
"""

from __future__ import annotations

from collections.abc import Mapping

from zpala.gossip.messages import NO_ROUND, Round

LATE_SHARE = 0.05  # of a rollout's time, for which a node waits until its neighbours have joined its round
AHEAD_SHARE = 0.5  # of its time in a round, for which a node that has ended the round waits for most others to end it
FILL_MIN = 0.25  # of a rollout that joins a round. With a few steps, a node would finish learning early, and be out of step afterwards.


def joining_limit_s(rollout_s: float, num_steps: int) -> float:
    """Returns how long a node waits for its neighbours after a rollout. They need up to one step to end theirs."""
    return rollout_s * max(LATE_SHARE, 1.0 / num_steps)


class Rounds:
    """The rounds of one node, and those of its neighbours.

    Attributes:
        own: The newest round of this node.
    """

    def __init__(self) -> None:
        self.own = NO_ROUND
        self._peers: Mapping[int, Round] = {}

    def view(self, peers: Mapping[int, Round]) -> None:
        """Takes the rounds of the healthy neighbours, by rank, from ``View``."""
        self._peers = peers

    def is_called(self) -> bool:
        """Returns whether a neighbour learns in a round that this node hasn't joined."""
        return bool(self._calls())

    def begin(self) -> None:
        """Joins the round that neighbours have begun, or begins the next one."""
        newest = max(known.number for known in (self.own, *self._peers.values()))
        self.own = Round(max(self._calls(), default=newest + 1), learning=True)

    def end(self) -> None:
        """This node has made the optimiser steps of its round, or doesn't wait for its partners any longer."""
        self.own = self.own._replace(learning=False)

    def leave(self) -> None:
        """This node learns without rounds, so its neighbours must not wait for it."""
        self.own = NO_ROUND

    def late(self) -> list[int]:
        """Returns the ranks of the neighbours that haven't joined this node's round yet."""
        return [rank for rank, known in self._peers.items() if known.number < self.own.number]

    def partners(self) -> list[int]:
        """Returns the ranks of the neighbours that learn in the same round as this node."""
        return [rank for rank, known in self._peers.items() if known.learning and known == self.own]

    def is_ahead(self) -> bool:
        """Returns whether this node has ended its round, and most nodes of that round still learn.

        If it began its rollout now, it would call them when theirs are still short, and the batch would be too small.
        """
        others = [known for known in self._peers.values() if known.number == self.own.number]
        learning = [known for known in others if known.learning]
        return not self.own.learning and 2 * len(learning) > len(others) + 1

    def _calls(self) -> list[int]:
        return [known.number for known in self._peers.values() if known.learning and known.number > self.own.number]
