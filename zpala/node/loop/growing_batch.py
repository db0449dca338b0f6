"""The scaling rule for a run whose batch grows with the square root of its number of nodes N.

Each node steps 1 / sqrt(N) of ``num_envs``, and multiplies the learning rate by N. Averaging divides a node's step by
N, so the nodes' steps then add up. SOAP gives the full factor only to a layer's weak directions, because long steps
along the strong ones would mostly add noise (``Optimizer.lr_multiplier``).

Longer steps also drive the nodes apart, and learning collapses if their models differ too much. Their distance is about
proportional to the learning rate, divided by the square root of the exchanges per update. So the exchanges that a node
achieves limit its learning rate. ``ExchangeQuota`` in ``gossip/partners.py`` paces them.

A step is meant for the average, and is far too long for the small batch from which it came. So a node with peers delays
each step by one update (``Optimizer.delay_steps``). Its snapshots contain the step at once, and an exchange usually
averages it before the node acts with it.

A node whose algorithm corrects for lag, as on a GPU, may change its model between collecting and learning. With
``algorithm.hold_steps`` and ``MANY_NODES``, it holds all steps of an update while it collects the next rollout, and
then adds them together with the exchanges that have averaged them. So its gradients come from the newest average.
"""

import math

# The highest factor of the learning rate with one exchange per update. It is tuned for 16 nodes of pala on Breakout,
# and higher values are untested.
FACTOR_AT_ONE_EXCHANGE = 12.0
MANY_NODES = 3  # Two nodes learn well without holding their steps, which are only twice as long as one node's.


def environments_per_node(num_envs: int, nodes: int) -> int:
    return math.ceil(num_envs / math.sqrt(nodes))


def learning_rate_factor(nodes: int, environment_share: float, exchanges: float) -> float:
    """Returns the multiplier of the learning rate, for a node that achieves ``exchanges`` per update.

    ``nodes`` counts the live nodes, and this node steps the fraction ``environment_share`` of ``num_envs``. The result
    is below 1 if the live nodes together have far fewer environments than ``num_envs``.
    """
    # The live nodes have this share of the batch that the rule gives them.
    batch_share = min(math.sqrt(nodes) * environment_share, 1.0)
    limit = max(1.0, FACTOR_AT_ONE_EXCHANGE * math.sqrt(exchanges))
    return min(nodes * math.sqrt(batch_share), limit)
