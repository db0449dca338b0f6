"""Divides the run's batch among the live nodes, so that the settings of one machine mean the same run on several.

With 1/N of every rollout and minibatch, the average of N nodes makes the steps of one node with the whole batch. That needs averaging
every few optimiser steps, so these nodes learn in rounds (``gossip/rounds.py``).
"""

from __future__ import annotations

import logging
import math

from zpala.config.sections import Config
from zpala.rl.learning.algorithm import Algorithm

STEPS_MIN = 32  # of a divided rollout; about twice the horizon of usual advantages, 1 / (1 - gamma lambda) = 17
SMOOTHING = 0.2  # weight of the newest update in the mean durations
# Every node makes all optimiser steps of a divided batch, so only the simulation gets faster. Below a ratio of about 1/2 between the times
# of simulating and learning, a whole batch on every node is sooner. Two limits keep noise from switching back and forth.
DIVIDE_ABOVE = 0.6
WHOLE_BELOW = 0.4

_log = logging.getLogger(__name__)


class BatchShare:
    """Chooses the length of each rollout, and sets ``algorithm.share``.

    Attributes:
        num_steps: The length of the next rollout.
        in_round: Whether the node learns from the next rollout in a round with its peers.
    """

    def __init__(self, config: Config, algorithm: Algorithm) -> None:
        self._whole_steps = self.num_steps = config.algorithm.num_steps
        self.in_round = False
        self._algorithm = algorithm
        scales = getattr(config.algorithm, "scale_with_nodes", False) and config.gossip.enabled
        self._possible = scales and algorithm.DIVIDES_BATCH and algorithm.SUPPORTS_UNEVEN_STEPS
        self._worthwhile = True
        self._simulating_s = 0.0  # for a whole batch
        self._learning_s = 0.0
        self._logged: set[tuple[int, bool]] = set()

    def plan(self, nodes: int) -> None:
        """Call before every rollout, with the number of live nodes, this one included."""
        if not self._possible:
            return
        self.in_round = nodes > 1 and self._worthwhile
        self.num_steps = self._whole_steps
        if self.in_round:
            self.num_steps = max(math.ceil(self._whole_steps / nodes), min(STEPS_MIN, self._whole_steps))
        self._algorithm.share = self.num_steps / self._whole_steps
        if nodes > 1 and (nodes, self.in_round) not in self._logged:
            self._logged.add((nodes, self.in_round))
            _log.info("with %d nodes, %s", nodes, self._description(nodes))

    def measured(self, filled: float, simulating_s: float, learning_s: float) -> None:
        """Call after every update.

        Args:
            filled: The share of the rollout's cells that have a step, in [0, 1].
            simulating_s, learning_s: The durations of rollout and update, without the waits for peers.
        """
        if not self._possible or filled == 0.0:
            return
        self._simulating_s += SMOOTHING * (simulating_s / (filled * self._algorithm.share) - self._simulating_s)
        self._learning_s += SMOOTHING * (learning_s / filled - self._learning_s)
        limit = WHOLE_BELOW if self._worthwhile else DIVIDE_ABOVE
        self._worthwhile = self._simulating_s > limit * self._learning_s

    def _description(self, nodes: int) -> str:
        if not self.in_round:
            return "each learns from a whole batch, because learning takes much longer than simulating. More nodes gain little"
        text = f"each makes {self.num_steps} of the {self._whole_steps} steps of a rollout, and takes the same share of every minibatch"
        useful_nodes = max(1, self._whole_steps // STEPS_MIN)
        if self.num_steps > math.ceil(self._whole_steps / nodes):
            return f"{text}. Rollouts can't get shorter, so with more than {useful_nodes} node(s) the batch grows, and nodes gain less"
        return text
