"""The parts of a node that collect and learn, without peers or files."""

from pathlib import Path
from typing import cast

import torch

from zpala.config.sections import Config
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.experience.strategies.strategy import GossipLink
from zpala.node.loop.collectors import LockStepCollector
from zpala.node.loop.updates import Updater
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.rl.learning.algorithm import learn_from
from zpala.rl.rollout import Rollout


class LoneNode:
    """Collects in lock step through a log, which fills the replay buffer if the algorithm reads it from there."""

    def __init__(self, config: Config, pool: EnvironmentPool) -> None:
        self.spec = pool.format.spec
        self.algorithm = create_algorithm(config, self.spec, 0, torch.device("cpu"))
        log = open_log(config, self.spec, self.algorithm, slots=pool.num_envs)
        updates = Updater(self.algorithm, MetricsAggregator(log.strategy.progress, 1, 1.0, 0.0), faults=Path())
        self.collector = LockStepCollector(updates, log, pool.num_envs)
        self.algorithm.network.inputs.start(self.collector.attach(pool))

    def collect(self) -> Rollout:
        rollout, _ = self.collector.collect(cast(GossipLink, None), lambda: None)  # Lock step needs no link.
        return rollout

    def learn(self, updates: int, lr: float) -> None:
        for _ in range(updates):
            assert learn_from(self.algorithm, self.collect(), lr, 0.0).finite
