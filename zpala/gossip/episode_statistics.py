"""Combines the episodes of all live nodes into the cluster's last 100 episodes.

Each node contributes an equal share of these episodes, unless it is much slower than the other nodes.
"""

from collections.abc import Sequence
from math import ceil

from zpala.gossip.messages import RETURNS, EpisodeMeans

# The largest tolerated share of crashed episodes. Above it, the remaining episodes say too little
# about a model.
CRASHED_MAX = 0.1
# A node's fraction of the episodes is at most this multiple of its fraction of the env_steps. The
# margin keeps the shares of equally fast nodes equal, although their measured speeds vary.
SPEED_MARGIN = 2.0
# The best node's mean is capped at this relative margin above the target or the second best mean, whichever is higher.
# So one node with wrong values can't end the run, even if its rewards are not unusual; see ``extremes``.
BEST_MARGIN = 0.25


class ClusterEpisodeMeans:
    """Combines the nodes' episode statistics into means over the cluster's last 100 episodes."""

    def __init__(self, nodes: Sequence[EpisodeMeans]) -> None:
        with_enough = [node for node in nodes if node.return_count * len(nodes) >= RETURNS]
        # Only nodes with enough episodes divide the 100 among them, so they make up for restarted or slow nodes.
        self._share = ceil(RETURNS / max(len(with_enough), 1))
        # A node that doesn't know its share yet reports more episodes, so its weight is capped at the share.
        self._counted = [(node, min(node.return_count, self._share)) for node in nodes if node.return_count]
        self.count = sum(count for _, count in self._counted)

    def own_share(self, fraction: float) -> int:
        """Returns how many of its last episodes this node should report for the cluster's mean return, at least 1.

        ``fraction`` is this node's fraction of the cluster's recent env_steps. A slow node reports
        fewer episodes than the others, because an equal share would reach far into the past.
        """
        return max(1, min(self._share, ceil(SPEED_MARGIN * fraction * RETURNS)))

    def return_mean(self) -> float:
        return sum(node.return_mean * count for node, count in self._counted) / max(self.count, 1)

    def crashed_share(self) -> float:
        crashes = sum(node.crashes * count / node.return_count for node, count in self._counted)
        return crashes / max(self.count, 1)

    def metric_mean(self, index: int, target: float) -> float | None:
        """Returns the mean to compare with ``target``, ``StopConditions.targets[index]``; None if no episode has it."""
        weighted = sorted(
            (node.metrics[index].mean, node.metrics[index].episodes * count / node.return_count)
            for node, count in self._counted
            if index < len(node.metrics) and node.metrics[index].episodes
        )
        if not weighted:
            return None
        reference = max([target, *(mean for mean, _ in weighted[:-1])])
        limit = reference + BEST_MARGIN * abs(reference)
        return sum(min(mean, limit) * weight for mean, weight in weighted) / sum(weight for _, weight in weighted)
