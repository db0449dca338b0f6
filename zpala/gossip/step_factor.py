"""The factor by which a node's learning rate grows because other nodes average with it. Used by the learner's thread.

The mean of n equally long steps u_i with correlation rho has the length |u| sqrt(rho + (1 - rho) / n). ``StepFactor.value`` is the inverse
of that root, so that the averaged model moves as far per update as one node does alone: 1 for equal steps, sqrt(n) for independent ones.

rho follows from the distances D between the snapshots of two nodes that average. Independent parts of steps drive the nodes apart, and
averaging pulls them together. Both balance: k updates of n nodes add k (n - 1) (1 - rho) |u|^2 to the sum of squared distances from the
mean; their n / 2 exchanges with mixing weight w remove 2 w (1 - w) D^2 each. Hence

    1 - rho = w (1 - w) D^2 n / ((n - 1) k |u|^2 c).

Adam's momentum b correlates a node's successive steps, so nodes drift apart faster: c = (1 + a b) / (1 - a b), where a is the
share of a node's distance from the mean that an update leaves, a = 1 - w n / (k (n - 1)).
"""

from __future__ import annotations

import math

from zpala.gossip.settings import MIXING_WEIGHT

SMOOTHING = 0.1  # weight of the newest value in running means


class StepFactor:
    """Estimates the factor of one node.

    Args:
        momentum: decay of the optimiser's first moment, in [0, 1); 0 without one.
    Attributes:
        nodes: live nodes, this one included; follows joins and leaves within some ten updates.
        value: multiplies the learning rate, in [1, sqrt(nodes)]. Starts at 1, and is exactly 1 for a node alone.
    """

    def __init__(self, momentum: float) -> None:
        self._momentum = momentum
        self.nodes = 1.0
        self.restart()

    def restart(self) -> None:
        """The parameters are another node's: nothing is known of the distances yet."""
        self.value = 1.0
        self._independence = 0.0  # 1 - rho
        self._updates = 0  # since the last exchange
        # Running means over exchanges, all from 0 on with the same weights, so that their ratios are right from the first one on.
        self._exchanges = self._updates_each = self._square_moved = self._square_distance = 0.0

    def updated(self, live: int) -> None:
        """The next update is about to be made, with ``live`` nodes, this one included."""
        self._updates += 1
        self.nodes += SMOOTHING * (live - self.nodes)
        if abs(live - self.nodes) < 0.01:
            self.nodes = float(live)
        self.value = 1.0 / math.sqrt(1.0 - self._independence * (1.0 - 1.0 / self.nodes))

    def exchanged(self, live: int, square_distance: float, square_moved: float) -> None:
        """An exchange was applied.

        Args:
            live: nodes, this one included; at least 2.
            square_distance: D^2 between the two snapshots.
            square_moved: sum of |u|^2 over the updates since the last exchange, in the same unit.
        """
        self._exchanges += SMOOTHING * (1.0 - self._exchanges)
        self._updates_each += SMOOTHING * (self._updates - self._updates_each)
        self._square_moved += SMOOTHING * (square_moved - self._square_moved)
        self._square_distance += SMOOTHING * (square_distance - self._square_distance)
        self._updates = 0
        if self._square_moved > 0.0:
            w, share = MIXING_WEIGHT, live / (live - 1)
            repeated = self._momentum * max(
                0.0, 1.0 - w * share * self._exchanges / self._updates_each
            )
            accumulated = (1.0 + repeated) / (1.0 - repeated)
            found = (
                w * (1.0 - w) * share * self._square_distance / (self._square_moved * accumulated)
            )
            self._independence += SMOOTHING * (min(found, 1.0) - self._independence)
