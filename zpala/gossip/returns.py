"""Combines the episodes of all live nodes into the cluster's last 100 episodes. Each node contributes an equal share of them."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from zpala.gossip.messages import RETURNS, EpisodeMeans

# with a larger share of crashed episodes, the others say too little about a model
CRASHED_MAX = 0.1


class ClusterEpisodes:
    """The means over the last episodes of ``nodes``.

    Attributes:
        share: The number of episodes that each node should report. Nodes that have too few yet, such as restarted ones, get no share, so
            that the cluster's means don't wait for them.
        count: The number of episodes that the means are over.
    """

    def __init__(self, nodes: Sequence[EpisodeMeans]) -> None:
        with_enough = [node for node in nodes if node.return_count * len(nodes) >= RETURNS]
        self.share = ceil(RETURNS / max(len(with_enough), 1))
        # A node that doesn't know the share yet reports more episodes. It must not outweigh the others.
        self._counted = [
            (node, min(node.return_count, self.share)) for node in nodes if node.return_count
        ]
        self.count = sum(count for _, count in self._counted)

    def return_mean(self) -> float:
        """The mean return; 0.0 without episodes."""
        return sum(node.return_mean * count for node, count in self._counted) / max(self.count, 1)

    def crashed_share(self) -> float:
        """The share of crashed episodes; 0.0 without episodes."""
        return sum(node.crashes * count / node.return_count for node, count in self._counted) / max(
            self.count, 1
        )

    def metric_mean(self, index: int) -> float | None:
        """The mean of the metric of target ``index`` over the episodes that have it; None if there are none."""
        total = 0.0
        episodes = 0.0
        for node, count in self._counted:
            if index < len(node.metrics):
                weight = node.metrics[index].episodes * count / node.return_count
                total += weight * node.metrics[index].mean
                episodes += weight
        return total / episodes if episodes else None
