"""Combines the episodes of all live nodes into the cluster's last 100 episodes.

Each node contributes an equal share of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from zpala.gossip.messages import RETURNS, EpisodeMeans

# The largest tolerated share of crashed episodes. Above it, the remaining episodes say too little
# about a model.
CRASHED_MAX = 0.1


class ClusterEpisodes:
    """The means over the last episodes of several nodes.

    Attributes:
        share: The number of episodes that each node should report. Nodes that have too few yet,
            such as restarted ones, get no share, so that the cluster's means don't wait for them.
        count: The number of episodes in the means.
    """

    def __init__(self, nodes: Sequence[EpisodeMeans]) -> None:
        with_enough = [node for node in nodes if node.return_count * len(nodes) >= RETURNS]
        self.share = ceil(RETURNS / max(len(with_enough), 1))
        # A node that doesn't know the share yet reports more episodes. It must not outweigh the
        # others.
        self._counted = [
            (node, min(node.return_count, self.share)) for node in nodes if node.return_count
        ]
        self.count = sum(count for _, count in self._counted)

    def return_mean(self) -> float:
        """Returns the mean return of the episodes, or 0.0 if there are none."""
        return sum(node.return_mean * count for node, count in self._counted) / max(self.count, 1)

    def crashed_share(self) -> float:
        """Returns the share of the episodes that have crashed, or 0.0 if there are none."""
        crashes = sum(node.crashes * count / node.return_count for node, count in self._counted)
        return crashes / max(self.count, 1)

    def metric_mean(self, index: int) -> float | None:
        """Returns the mean of the metric of target ``index``, or None if no episode has it."""
        total = 0.0
        episodes = 0.0
        for node, count in self._counted:
            if index < len(node.metrics):
                weight = node.metrics[index].episodes * count / node.return_count
                total += weight * node.metrics[index].mean
                episodes += weight
        return total / episodes if episodes else None
