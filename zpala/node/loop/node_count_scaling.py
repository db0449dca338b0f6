"""Adapts batch size and learning rate to the number of nodes, if each node learns only from its own rollouts.

Only ``algorithm.scale_with_nodes`` chooses the rule, and all nodes of a run must have the same value. With true,
``CubeRootScaling`` sets the learning rate, and with "growing_batch", ``GrowingBatchScaling`` does. A node's cores and
workers change only its number of environments.
"""

import logging
import math

from zpala.config.sections import Config
from zpala.experience.strategies.strategy import GossipLink
from zpala.gossip.partners import exchanges_per_update
from zpala.gossip.snapshots import MAX_QUEUED
from zpala.node.loop import growing_batch
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.spec import EnvironmentSpec

EXCHANGE_SMOOTHING = 0.05  # the weight of the newest update in the moving average of the exchanges per update
REPORT_UPDATES = 200  # The log judges the exchanges per update over this number of updates.

_log = logging.getLogger(__name__)


def scales_with_nodes(config: Config) -> bool:
    """Returns whether batch size and learning rate are adapted to the number of nodes."""
    return config.gossip.enabled and bool(getattr(config.algorithm, "scale_with_nodes", False))


def _makes_one_step(config: Config) -> bool:
    return find_algorithm(config.algorithm.name).CAPABILITIES.one_step


def _divides_environments(config: Config, spec: EnvironmentSpec) -> bool:
    # With fast environments and a small network, fewer environments hardly shorten an update.
    are_slow = bool(config.environment.worker_count or spec.images)
    return scales_with_nodes(config) and _makes_one_step(config) and are_slow


def batch_grows(config: Config) -> bool:
    """Returns whether the run follows the rule of ``growing_batch.py``."""
    return config.gossip.enabled and getattr(config.algorithm, "scale_with_nodes", False) == "growing_batch"


def holds_steps(settings: AlgorithmSettings, nodes: int) -> bool:
    """Returns whether those of ``nodes`` nodes with a growing batch that correct for lag hold their steps."""
    return nodes >= growing_batch.MANY_NODES and getattr(settings, "hold_steps", False)


def own_environments(config: Config, spec: EnvironmentSpec, nodes: int, cores: int) -> int:
    """Returns the number of environments that this node steps in a run of ``nodes`` nodes.

    The nodes divide the run's batch among them if the algorithm makes one optimiser step per rollout, and the
    environments run in worker processes or have image observations. A node keeps at least as many environments as it
    can step in parallel. ``environment.workers`` must already be resolved to a number.
    """
    num_envs = config.environment.num_envs
    if not _divides_environments(config, spec):
        return num_envs
    parallel = min(config.environment.worker_count or cores, num_envs)
    if batch_grows(config):
        return max(growing_batch.environments_per_node(num_envs, nodes), parallel)
    return max(math.ceil(num_envs / nodes), parallel)


def describe_scaling(config: Config, nodes: int, own_envs: int) -> list[str]:
    """Returns a line on the learning rate and the averaging of a node with ``own_envs`` environments, if they scale."""
    if nodes == 1 or not (scales_with_nodes(config) and _makes_one_step(config)):
        return []
    if batch_grows(config):
        rule = "growing_batch"
        exchanges = exchanges_per_update(nodes)
        factor = growing_batch.learning_rate_factor(nodes, own_envs / config.environment.num_envs, exchanges)
        averaging = f"aims at {exchanges:.2g} exchange(s) per update"
    else:
        rule = "true"
        factor = math.cbrt(nodes)
        averaging = "averages as often as gossip.max_share allows"
    run = f"with {nodes} nodes and algorithm.scale_with_nodes = {rule}"
    return [f"{run}, this node multiplies the learning rate by up to {factor:.2g}, and {averaging}"]


class GrowingBatchScaling:
    """Sets the learning rate's multiplier by the live nodes and the exchanges per update, and warns if those are few.

    This node has the fraction ``environment_share`` of ``num_envs``. The gradient clipping threshold is the configured
    ``max_grad_norm`` times the number of live nodes. While the node has peers, its optimiser delays or holds its steps.
    If an update has several optimiser steps, each counts as one update here.
    """

    def __init__(self, algorithm: Algorithm, environment_share: float) -> None:
        self._algorithm = algorithm
        self._environment_share = environment_share
        self._nodes = 1
        self._early_exchanges = 0  # those that ``begin_learning`` has applied in this round
        self._recent_exchanges = 0.0  # a moving average per update, which starts at 0 so that the rate rises gradually
        # These two count since the last report, or since the number of live nodes has changed.
        self._updates = 0
        self._exchanges = 0.0
        self._has_warned = False

    def begin(self, link: GossipLink) -> float:
        """Counts the exchanges since the last update, and returns the multiplier of the next update's learning rate."""
        if (nodes := link.view.live + 1) != self._nodes:
            self._nodes = nodes
            self._algorithm.max_grad_norm.fill_(nodes * self._algorithm.settings.max_grad_norm)
            self._updates = self._exchanges = 0
        optimizer = self._algorithm.optimizer
        optimizer.delay_steps(nodes > 1)
        optimizer.holds_steps = self._algorithm.corrects_lag and holds_steps(self._algorithm.settings, nodes)
        exchanges = (self._early_exchanges + len(link.applied)) / self._algorithm.steps_per_update
        self._early_exchanges = 0
        self._recent_exchanges += EXCHANGE_SMOOTHING * (exchanges - self._recent_exchanges)
        self._exchanges += exchanges
        self._updates += 1
        if self._updates == REPORT_UPDATES:
            self._report(self._exchanges / self._updates)
            self._updates = self._exchanges = 0
        factor = optimizer.lr_multiplier = self._factor(self._recent_exchanges)
        return factor

    def begin_learning(self, link: GossipLink) -> None:
        """If the optimiser holds steps, adds them to the model, with the exchanges that have averaged them."""
        optimizer = self._algorithm.optimizer
        if optimizer.holds_steps:
            link.add_arrived_deltas()
            self._early_exchanges = len(link.applied)
            optimizer.release()

    def restart(self) -> None:
        """Drops the delayed step, which belongs to the parameters that a peer's have replaced."""
        if (delayed_step := self._algorithm.optimizer.delayed_step) is not None:
            delayed_step.zero_()

    def _factor(self, exchanges: float) -> float:
        return growing_batch.learning_rate_factor(self._nodes, self._environment_share, exchanges)

    def _report(self, achieved: float) -> None:
        """Logs when too few exchanges begin to cost a quarter of the learning rate, and when they cease to."""
        # Only few exchanges fit between two rollouts, however fast the network is.
        wanted = min(exchanges_per_update(self._nodes), MAX_QUEUED / self._algorithm.steps_per_update)
        factor = self._factor(achieved)
        full_factor = self._factor(wanted)
        if factor < 0.75 * full_factor and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this node averages %.2g times per update instead of %.2g, so it multiplies the learning rate by only "
                "%.2g instead of %.2g. If gossip/exchange_ms_p50 exceeds the time of an update, use a faster network",
                achieved,
                wanted,
                factor,
                full_factor,
            )
        elif factor > 0.9 * full_factor and self._has_warned:
            self._has_warned = False
            _log.info("too few exchanges no longer limit this node's learning rate")


class CubeRootScaling:
    """Multiplies the learning rate by the cube root of the number of live nodes.

    The average of N independent steps is sqrt(N) times shorter than each, and that of equal steps is as long. The
    nodes' steps are partly alike, so the factor lies in between.

    This node has the fraction ``environment_share`` of ``num_envs``. While nodes are missing, the live nodes' combined
    batch is smaller than the configured one. The learning rate then falls with the square root of the batch size.
    If the algorithm makes one optimiser step per rollout, its ``max_grad_norm`` is multiplied by the live nodes.
    """

    def __init__(self, config: Config, algorithm: Algorithm, environment_share: float) -> None:
        self._is_enabled = scales_with_nodes(config)
        self._algorithm = algorithm
        self._environment_share = environment_share
        self._nodes = 1

    def begin(self, link: GossipLink) -> float:
        if not self._is_enabled:
            return 1.0
        nodes = link.view.live + 1
        if nodes != self._nodes and self._algorithm.CAPABILITIES.one_step:
            self._algorithm.max_grad_norm.fill_(nodes * self._algorithm.settings.max_grad_norm)
        self._nodes = nodes
        return math.cbrt(nodes) * math.sqrt(min(1.0, nodes * self._environment_share))

    def begin_learning(self, link: GossipLink) -> None:
        """Does nothing, because no step is delayed."""

    def restart(self) -> None:
        """Does nothing, because the factor doesn't depend on the model."""
