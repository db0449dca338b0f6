"""Adapts batch size and learning rate to the number of nodes, if each node learns only from its own rollouts.

With ``algorithm.scale_with_nodes``, A2C and n-step Q-learning step fewer environments (``own_environments``), and
``NodeCountScaling`` raises the learning rate. ``experience/strategies/own_rollouts.py`` gives the reason.
"""

from __future__ import annotations

import math

import torch

from zpala.config.sections import Config
from zpala.experience.strategies.strategy import GossipLink
from zpala.gossip.learning_rate_factor import LearningRateFactor
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.spec import EnvironmentSpec

SAMPLE = 16_384  # number of parameters whose movement is measured, evenly spread over the vector


def scales_with_nodes(config: Config) -> bool:
    """Returns whether batch size and learning rate are adapted to the number of nodes."""
    return config.gossip.enabled and bool(getattr(config.algorithm, "scale_with_nodes", False))


def own_environments(config: Config, spec: EnvironmentSpec, nodes: int, cores: int) -> int:
    """Returns the number of environments that this node steps in a run of ``nodes`` nodes.

    The nodes divide ``num_envs`` among them if the algorithm makes one optimiser step per rollout, and the environments
    run in worker processes or have image observations. A node keeps at least as many environments as it can step in
    parallel. ``environment.workers`` must already be resolved to a number.
    """
    num_envs = config.environment.num_envs
    workers = config.environment.worker_count
    if not scales_with_nodes(config) or getattr(config.algorithm, "scale_with_nodes", None) == "lr":
        return num_envs
    if not find_algorithm(config.algorithm.name).CAPABILITIES.one_step:
        return num_envs
    # With fast environments and a small network, fewer environments hardly shorten an update.
    if not (workers or spec.images):
        return num_envs
    parallel = min(workers or cores, num_envs)
    return max(math.ceil(num_envs / nodes), parallel)


class NodeCountScaling:
    """Scales the learning rate and gradient clipping with the number of nodes that average.

    It measures how much each local update changes a sample of the parameters. ``LearningRateFactor`` compares this
    change with the distance to the peers' parameters, and computes the multiplier of the learning rate.

    This node has the fraction ``environment_share`` of ``num_envs``. While nodes are missing, the live nodes' combined
    batch is smaller than the configured one. The learning rate then falls with the square root of the batch size.
    """

    def __init__(self, config: Config, algorithm: Algorithm, environment_share: float = 1.0) -> None:
        self._environment_share = environment_share
        momentum = algorithm.optimizer.MOMENTUM
        self._factor = LearningRateFactor(momentum) if scales_with_nodes(config) else None
        self._algorithm = algorithm
        trainable = algorithm.flat.parameters[algorithm.flat.trainable_from :]
        stride = math.ceil(len(trainable) / SAMPLE)
        if stride % 2 == 0:  # Matrix rows have even lengths, so an even stride would miss columns.
            stride += 1
        self._sample = trainable[::stride]
        # The copy of the sample that ``begin`` has made, or None if nothing is being measured.
        self._sample_at_begin: torch.Tensor | None = None
        self._steps_at_begin = 0  # number of optimiser steps when the measurement began
        self._live_nodes = 0  # number of live nodes when the measurement began
        # The sum of the squared norms of the sample's changes per update, since the last exchange.
        self._square_moved = torch.zeros((), device=trainable.device)

    def restart(self) -> None:
        """Restarts the estimate of the learning rate's multiplier, after a peer's model has replaced this node's."""
        if self._factor is not None:
            self._factor.restart()
            self._square_moved.zero_()

    def begin(self, link: GossipLink) -> float:
        """Begins to measure how much a local update changes the parameters. Returns the learning rate's multiplier.

        Call it after averaging with peers, so that the measurement includes only learning.
        """
        factor = self._factor
        if factor is None:
            return 1.0
        if link.applied and factor.nodes > 1.0:
            # Distances are relative to the norm of the parameters.
            square_length = torch.dot(self._sample, self._sample).clamp(min=1e-30)
            square_moved = float(self._square_moved / square_length)
            self._square_moved.zero_()
            for delta in link.applied:
                factor.exchanged(max(link.view.live + 1, 2), delta.distance**2, square_moved)
                square_moved = 0.0
        self._live_nodes = link.view.live + 1
        has_peers = max(self._live_nodes, factor.nodes) > 1.0
        self._sample_at_begin = self._sample.clone() if has_peers else None
        self._steps_at_begin = self._algorithm.optimizer.steps
        return factor.value * math.sqrt(min(1.0, self._live_nodes * self._environment_share))

    def end(self) -> None:
        """Records how much the local update has changed the parameters since ``begin``. Call it before averaging.

        If the algorithm makes one optimiser step per rollout, it also sets the gradient clipping threshold to the
        configured ``max_grad_norm`` times the recent mean number of live nodes.
        """
        factor = self._factor
        if factor is None or self._algorithm.optimizer.steps == self._steps_at_begin:
            return
        factor.updated(self._live_nodes)
        if self._algorithm.CAPABILITIES.one_step:
            self._algorithm.max_grad_norm.fill_(factor.nodes * self._algorithm.settings.max_grad_norm)
        if self._sample_at_begin is not None:
            step = self._sample_at_begin.sub_(self._sample)
            self._square_moved += torch.dot(step, step)
