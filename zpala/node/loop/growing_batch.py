"""The scaling rule for a run whose batch grows with the square root of its number of nodes N.

Each node steps 1 / sqrt(N) of ``num_envs``, and multiplies the learning rate by N^0.75. A factor of sqrt(N) makes up
for the nodes' independent steps, which partly cancel out in the average. The rest is the square root of the batch's
growth.

Longer steps also drive the nodes apart, and learning collapses if their models differ too much. Their distance is about
proportional to the learning rate, divided by the square root of the exchanges per update. So the exchanges that a node
achieves limit its learning rate. ``ExchangeQuota`` in ``gossip/partners.py`` paces them.

A step is meant for the average, and is far too long for the small batch from which it came. So a node with peers delays
each step by one update (``Optimizer.delay_steps``). Its snapshots contain the step at once, and an exchange usually
averages it before the node acts with it.
"""

from __future__ import annotations

import math

# The highest factor of the learning rate with one exchange per update. It gives pala the rate 0.012. In a model of 16
# nodes on Breakout, that was better than 0.006 with one exchange per update, and too high with half as many.
FACTOR_AT_ONE_EXCHANGE = 6.0


def environments_per_node(num_envs: int, nodes: int) -> int:
    return math.ceil(num_envs / math.sqrt(nodes))


def learning_rate_factor(nodes: int, environment_share: float, exchanges: float) -> float:
    """Returns the multiplier of the learning rate, for a node that achieves ``exchanges`` per update.

    ``nodes`` counts the live nodes, and this node steps the fraction ``environment_share`` of ``num_envs``. The result
    is below 1 if the live nodes together have far fewer environments than ``num_envs``.
    """
    batch_growth = min(nodes * environment_share, math.sqrt(nodes))
    limit = max(1.0, FACTOR_AT_ONE_EXCHANGE * math.sqrt(exchanges))
    return min(math.sqrt(nodes * batch_growth), limit)
