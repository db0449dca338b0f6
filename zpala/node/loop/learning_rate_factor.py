"""The factor by which a node's learning rate grows because other nodes average with it.

The mean of n parameter updates u_i with equal norm and correlation rho has
the norm |u| sqrt(rho + (1 - rho) / n). ``LearningRateFactor.value`` is the inverse of that root, so that the
averaged model moves as far per update as one node does alone. The factor is 1 for identical updates, and sqrt(n)
for independent ones.

rho is estimated from the distances D between the snapshots of two nodes that average. The independent components of
the updates drive the nodes apart, and averaging pulls them together. In the steady state, the two effects balance.
k updates of n nodes add k (n - 1) (1 - rho) |u|^2 to the sum of squared distances from the mean. The nodes' n / 2
exchanges with mixing weight w remove 2 w (1 - w) D^2 each. Hence

    1 - rho = w (1 - w) D^2 n / ((n - 1) k |u|^2 c).

The factor c accounts for Adam's momentum b, which correlates a node's successive updates, so that
nodes drift apart faster: c = (1 + a b) / (1 - a b). Here a = 1 - w n / (k (n - 1)) is the share of
a node's distance from the mean that remains after an update.
"""

import math

from zpala.gossip.settings import MIXING_WEIGHT

SMOOTHING = 0.1  # The weight of the newest value in exponential moving averages.


class LearningRateFactor:
    """Estimates the learning-rate multiplier that makes up for the shorter steps of an averaged model.

    Its ``value`` is in [1, sqrt(nodes)]. ``momentum`` is the decay of the optimiser's first moment, in [0, 1).
    """

    def __init__(self, momentum: float) -> None:
        self._momentum = momentum
        self.nodes = 1.0  # a moving average of the number of live nodes, over about ten updates
        self.restart()

    def restart(self) -> None:
        self.value = 1.0
        self._independence = 0.0  # This is the estimate of 1 - rho.
        self._updates = 0  # The number of updates since the last exchange.
        # These are exponential moving averages over exchanges. All start at 0 and use the same weights, so their
        # ratios need no bias correction.
        self._exchanges = 0.0
        self._updates_per_exchange = 0.0
        self._square_moved = 0.0
        self._square_distance = 0.0

    def updated(self, live: int) -> None:
        """Recomputes the learning-rate factor after each local model update, for ``live`` nodes including this one."""
        self._updates += 1
        self.nodes += SMOOTHING * (live - self.nodes)
        if abs(live - self.nodes) < 0.01:
            self.nodes = float(live)
        self.value = 1.0 / math.sqrt(1.0 - self._independence * (1.0 - 1.0 / self.nodes))

    def exchanged(self, live: int, square_distance: float, square_moved: float) -> None:
        """Updates the estimated correlation between the nodes' parameter updates, after an exchange with a peer.

        ``live`` is the number of live nodes, at least 2. ``square_distance`` is the squared distance between the two
        nodes' parameters. ``square_moved`` sums the squared norms of this node's updates since its last exchange.
        """
        self._exchanges += SMOOTHING * (1.0 - self._exchanges)
        self._updates_per_exchange += SMOOTHING * (self._updates - self._updates_per_exchange)
        self._square_moved += SMOOTHING * (square_moved - self._square_moved)
        self._square_distance += SMOOTHING * (square_distance - self._square_distance)
        self._updates = 0
        if self._square_moved > 0.0:
            # The letters are those of the module's docstring.
            w = MIXING_WEIGHT
            node_ratio = live / (live - 1)
            a = max(0.0, 1.0 - w * node_ratio * self._exchanges / self._updates_per_exchange)
            ab = self._momentum * a
            c = (1.0 + ab) / (1.0 - ab)
            independence = w * (1.0 - w) * node_ratio * self._square_distance / (self._square_moved * c)
            self._independence += SMOOTHING * (min(independence, 1.0) - self._independence)
