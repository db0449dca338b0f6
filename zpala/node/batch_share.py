"""Divides the run's batch among the nodes, so that settings mean the same on any number of them.

With 1/N of every batch and sqrt(N) times the learning rate, the average of N nodes makes the same
steps as one node with the whole batch.

* PPO makes shorter rollouts (``BatchShare``). Its nodes learn at the same time, in rounds, so that
  they can average every few optimiser steps (``gossip/rounds.py``).
* A2C and n-step Q-learning have short rollouts already, so they step fewer environments
  (``own_environments``).
* DQN and SAC make more optimiser steps with smaller batches (``rl/learning/off_policy.py``).
"""

from __future__ import annotations

import logging
import math

from zpala.config.sections import Config
from zpala.gossip.events import View
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.registry import find_algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

# A rollout has room for this multiple of a node's share, so that fast nodes make up for slow ones.
ROOM = 1.5
SMOOTHING = 0.2  # weight of the newest update in the mean durations
# A limit must be met by this factor before the batch is divided again. Otherwise noise would switch
# back and forth.
MARGIN = 1.5

# The log gives one of these reasons for not dividing the batch. Every node makes all optimiser
# steps, so dividing speeds up only the simulation.
SLOW_LEARNING = "learning takes longer than simulating"
SLOW_AVERAGING = "averaging takes longer than a round would"

_log = logging.getLogger(__name__)


def scales_with_nodes(config: Config) -> bool:
    """Returns whether batch size and learning rate are adapted to the number of nodes.

    That needs ``gossip.enabled`` and ``algorithm.scale_with_nodes``, which a custom algorithm may
    lack.
    """
    return config.gossip.enabled and getattr(config.algorithm, "scale_with_nodes", False)


def own_environments(config: Config, spec: EnvironmentSpec, nodes: int, cores: int) -> int:
    """Returns the number of environments that this node steps in a run of ``nodes`` nodes.

    That is usually ``num_envs``. The nodes divide ``num_envs`` among them if the algorithm makes
    one optimiser step per rollout, and the environments run in worker processes or return images. A
    node keeps at least as many environments as it can step in parallel.

    Args:
        config: The run's settings, with the number of workers decided.
        cores: The number of this node's cores.
    """
    num_envs = config.environment.num_envs
    workers = config.environment.worker_count
    if not scales_with_nodes(config):
        return num_envs
    if not find_algorithm(config.algorithm.name).ONE_STEP:
        return num_envs
    # With fast environments and a small network, fewer environments hardly shorten an update.
    if not (workers or spec.images):
        return num_envs
    parallel = min(workers or cores, num_envs)
    return max(math.ceil(num_envs / nodes), parallel)


class BatchShare:
    """Shortens this node's rollouts, so that all nodes together collect one batch of the set size.

    It keeps the full length if most nodes find that faster. It tells the algorithm the number of
    nodes (``algorithm.nodes``) and this node's fraction of the batch (``algorithm.share``).

    Attributes:
        num_steps: This node's share of the run's ``num_steps``, if all nodes are equally fast.
        room: The largest number of steps that the next rollout can hold, at least ``num_steps``.
    """

    def __init__(self, config: Config, algorithm: Algorithm) -> None:
        self._whole_steps = config.algorithm.num_steps
        self.num_steps = self._whole_steps
        self.room = self._whole_steps
        self._algorithm = algorithm
        self._scales = scales_with_nodes(config)
        self._shortest = algorithm.shortest_rollout()
        self._obstacle = ""  # why the batch should not be divided; empty if it should
        self._simulating_s = 0.0  # mean time that this node would need to collect a whole batch
        self._learning_s = 0.0
        self._updates = 0
        self._logged: set[tuple[int, bool]] = set()

    @property
    def in_round(self) -> bool:
        """Whether the next rollout is shortened, because the nodes collect one batch together."""
        return self.num_steps < self._whole_steps

    @property
    def prefers_whole(self) -> bool:
        """Whether this node votes against dividing each batch among the nodes.

        It does if it expects faster training when every node collects a whole batch. The majority
        decides.
        """
        return bool(self._obstacle)

    def plan(self, view: View) -> None:
        """Chooses the next rollout's planned length (``num_steps``) and its maximum (``room``).

        Call it before every rollout. ``view`` tells the number of nodes, and how many of them
        prefer whole batches.
        """
        nodes = 1 + view.live + view.joining
        if self._scales:
            self._algorithm.nodes = nodes
        if not self._scales or self._shortest is None:
            return
        votes = view.preferring_whole + 1 if self.prefers_whole else view.preferring_whole
        stays_whole = 2 * votes > 1 + view.neighbours_live
        self.num_steps = self._whole_steps
        if not stays_whole:
            even_share = math.ceil(self._whole_steps / nodes)
            self.num_steps = max(even_share, min(self._shortest, self._whole_steps))
        self.room = min(math.ceil(ROOM * self.num_steps), self._whole_steps)
        self._algorithm.share = self.num_steps / self._whole_steps
        if nodes > 1 and (nodes, self.in_round) not in self._logged:
            self._logged.add((nodes, self.in_round))
            _log.info("with %d nodes, %s", nodes, self._description(nodes, stays_whole))

    def step_factor(self, rollout: Rollout) -> float:
        """Returns the learning rate's multiplier for a ``rollout`` that is part of a shared batch.

        The factor is ``sqrt(nodes * collected steps / planned steps)``, which gives every
        environment step of every node the same weight in the average. The root is needed because
        the gradients of small minibatches are mostly noise, by which Adam divides.
        """
        shares = rollout.valid_steps() / (self.num_steps * rollout.num_envs)
        return math.sqrt(self._algorithm.nodes * shares)

    def measured(
        self, steps: float, simulating_s: float, learning_s: float, exchange_s: float
    ) -> None:
        """Records an update's durations, and decides if dividing batches among nodes is faster.

        ``prefers_whole`` tells the decision.

        Args:
            steps: The mean number of steps per environment or agent in the rollout.
            simulating_s: The time for collecting the rollout, without the waits for peers.
            learning_s: The time for learning from it, without the waits for peers.
            exchange_s: The shortest time that averaging with a peer has taken.
        """
        if not steps:
            return
        self._updates += 1
        weight = max(SMOOTHING, 1.0 / self._updates)
        whole_batch_s = simulating_s * self._whole_steps / steps
        self._simulating_s += weight * (whole_batch_s - self._simulating_s)
        self._learning_s += weight * (learning_s - self._learning_s)
        if weight > SMOOTHING:  # The first updates are often slow, so they decide nothing.
            return
        margin = MARGIN if self._obstacle else 1.0
        round_s = self._simulating_s / self._algorithm.nodes + self._learning_s
        if margin * self._learning_s > self._simulating_s:
            self._obstacle = SLOW_LEARNING
        elif margin * exchange_s > round_s:
            self._obstacle = SLOW_AVERAGING
        else:
            self._obstacle = ""

    def _description(self, nodes: int, stays_whole: bool) -> str:
        """Returns the log text that says whether the nodes divide the batch, and why or how.

        ``stays_whole`` is true if most nodes have voted against dividing it.
        """
        if stays_whole:
            reason = self._obstacle or "the other nodes find that sooner"
            return f"each learns from a whole batch, because {reason}. More nodes gain little"
        if not self.in_round:
            return (
                f"each learns from a whole batch, because rollouts of {self._whole_steps} steps "
                "can't get shorter"
            )
        text = (
            f"each makes {self.num_steps} of the {self._whole_steps} steps of a rollout, and takes "
            "the same share of every minibatch"
        )
        if self.num_steps > math.ceil(self._whole_steps / nodes):
            useful_nodes = math.ceil(self._whole_steps / self.num_steps)
            return (
                f"{text}. Rollouts can't get shorter, so the batch has grown, and more than "
                f"{useful_nodes} nodes gain less"
            )
        return text
