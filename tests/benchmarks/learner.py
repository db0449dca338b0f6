"""A single-threaded learner without a node. It has the same environments, network, algorithm and seeds as a node with the same run file."""

from __future__ import annotations

import time
from pathlib import Path

from tests.benchmarks.speeds import append_row
from zpala.config.sections import Config
from zpala.node.build import build_parts, choose_device
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import learn_from, start_run
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.rollout import Rollout
from zpala.rl.seeding import environment_seeds
from zpala.simulators.instances import numbered_instances, temporary_folder
from zpala.simulators.pool import Options, Pool
from zpala.simulators.trial import find_format
from zpala.system.tuning import prepare_process, share_of_cores


class Learner:
    """Learner number ``rank`` of ``learners`` on this machine.

    Raises:
        ConfigError: ``find_format`` or ``build_parts`` rejects the settings.
    """

    def __init__(self, config: Config, rank: int = 0, learners: int = 1) -> None:
        e = config.environment
        device = choose_device(config.node, rank)
        stored_format = find_format(e)
        spec = stored_format.spec
        threads = config.node.threads
        if threads == "auto":  # as in a node
            threads = share_of_cores(learners) if spec.images else 1
        prepare_process(threads)
        self.parts = build_parts(config, spec, rank, device)
        self.report = Report(spec.frame_skip, config.run.log_interval_s, time.monotonic())
        self.rollout = Rollout(
            spec,
            config.algorithm.num_steps,
            e.num_envs,
            pinned=device.type == "cuda",
            extra=self.parts.algorithm.per_step(),
            device=device,
        )
        self.updates = 0
        self._name = f"n{rank}"
        self._env_steps = 0
        self._learning_rate = value_at(config.algorithm.lr, 0.0)
        self._environments = Pool(
            e,
            numbered_instances(0, e.num_envs, temporary_folder()),
            environment_seeds(config.run.seed, rank, e.num_envs),
            Options(workers=0, threads=threads, format=stored_format, strict=True),
        )
        self._environments.start()
        self.rollout.observation(0, 0, e.num_envs)[...] = self._environments.row.next_observation
        start_run(self.parts.algorithm, self.rollout)

    def update(self) -> None:
        """Collects a rollout and learns from it. Raises FloatingPointError when the loss or its gradient is not finite."""
        self.collect()
        with self.report.timed("learn"):
            statistics = learn_from(self.parts.algorithm, self.rollout, self._learning_rate, 0.0)
        if not statistics.finite:
            raise FloatingPointError(f"the loss of update {self.updates} or its gradient is not finite. Lower --lr.")
        self._env_steps += self.rollout.valid_steps()
        self.updates += 1
        self.report.updated(statistics, self._learning_rate, 0)

    def collect(self) -> None:
        """Fills the rollout."""
        rollout, algorithm, stop = self.rollout, self.parts.algorithm, self.rollout.num_envs
        if self.updates > 0:
            rollout.carry()
        algorithm.begin(rollout, 0.0)
        for t in range(rollout.num_steps):
            with self.report.timed("inference"):
                rollout.set_actions(t, 0, stop, algorithm.act(rollout, t, 0, stop))
            with self.report.timed("env_step"):
                self._environments.step(rollout.action(t, 0, stop), rollout.row(t, 0, stop))

    def write_metrics(self, file: Path, **more: float) -> None:
        """Appends a row of metrics to ``file`` when one is due, with the values of ``more`` as ``gossip/<name>``."""
        if self.report.due(now := time.monotonic()):
            row = self.report.row(now, env_steps=self._env_steps, updates=self.updates)
            append_row(file, {"node": self._name, **row, **{f"gossip/{name}": value for name, value in more.items()}})

    def close(self) -> None:
        """Closes the environments."""
        self._environments.close()
