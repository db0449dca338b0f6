"""The training loop, in the node's main thread: average, act, learn, report."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import save_file

from zpala.averaging.connection import Connection, Progress
from zpala.config.sections import Config
from zpala.errors import ConfigError, Error, ExitCode
from zpala.gossip.messages import EndReason
from zpala.gossip.rounds import joining_limit_s
from zpala.gossip.step_factor import StepFactor
from zpala.node.actor import Actor
from zpala.node.batch_share import BatchShare, scales_with_nodes
from zpala.node.collectors import Collector
from zpala.node.metrics import Report, Row
from zpala.rl.learning.algorithm import Algorithm, learn_from
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.learning.optimizers import optimizer_settings

SAMPLE = 16_384  # number of parameters whose movement is measured, evenly spread over the vector


def train(
    config: Config,
    collector: Collector,
    actors: Sequence[Actor],
    connection: Connection,
    report: Report,
    *,
    log: Callable[[Row], None],
    faults: Path,
    environment_share: float = 1.0,
    updated: Callable[[Progress], EndReason | None] = lambda progress: None,
) -> tuple[EndReason, Progress]:
    """Trains until the cluster has used its budget or reached its target. One pass of the loop is one update.

    The actors must have started: ``collector.buffer`` has the first observations.

    Args:
        log: called with a row of metrics when one is due.
        faults: folder for the batch of a loss that is not finite.
        environment_share: This node's share of the run's ``num_envs``.
        updated: called after every update, before the next rollout; may restart the environments. Returns why training ends now; None:
            it continues.
    Returns: why training ended (one of ``FINISH_REASONS``), and the progress.
    Raises:
        ConfigError: the algorithm ignores action masks.
        Interrupted: a signal, or the memory limit, ended training.
        Error: the loss or its gradient is not finite, the peers have rejected this node, or another thread of the node failed.
    """
    algorithm = collector.algorithm
    total_env_steps = config.run.total_env_steps
    scaling = StepScaling(config, algorithm, environment_share)
    share = BatchShare(config, algorithm)
    env_steps = updates = adoptions = 0
    step_factor = 1.0
    stopped: EndReason | None = None

    def average() -> None:
        if share.in_round:
            connection.average(progress)
            return
        scaling.end()
        connection.average(progress)
        scaling.begin(connection)

    def is_due(steps: float) -> bool:
        return connection.collected(progress, steps / share.num_steps)

    def meanwhile(rollout_env_steps: int, time_left: Callable[[], float]) -> None:
        """Learns while the environments step, if the algorithm can."""
        if learns_meanwhile:
            with report.timed("learn"):
                finite = algorithm.learn_meanwhile(
                    rollout_env_steps, step_factor * lr, run_progress, time_left
                )
            check(finite)

    def check(finite: bool) -> None:
        if not finite:
            raise Error(
                _save_batch(algorithm.last_batch(collector.rollout), faults, updates),
                ExitCode.NUMERICAL,
            )

    algorithm.average = average
    learns_meanwhile = algorithm.LEARNS_MEANWHILE and not config.run.deterministic
    while True:
        # Gossip: add deltas from peers, publish, wait until the next update may start.
        episodes = connection.view.return_share
        metrics = report.newest_metrics(episodes)
        progress = Progress(
            updates,
            env_steps,
            *report.newest(episodes),
            metrics,
            report.crashes(episodes),
            share.prefers_whole,
        )
        with report.timed("gossip"):
            staleness = connection.boundary(progress)
        if adoptions < connection.adoptions:  # parameters and optimiser state are another node's
            adoptions = connection.adoptions
            algorithm.optimizer.steps = connection.optimizer_steps
            algorithm.adopted()
            scaling.adopted()
        cluster_env_steps = connection.view.other_env_steps + env_steps
        if connection.view.finish_reason:
            return EndReason(connection.view.finish_reason), progress
        if stopped is not None:
            return stopped, progress
        if cluster_env_steps >= total_env_steps:
            return EndReason.BUDGET, progress

        # Act: fill the rollout.
        run_progress = min(cluster_env_steps / total_env_steps, 1.0)
        lr = value_at(config.algorithm.lr, run_progress)
        share.plan(connection.view)
        collector.shorten(share.room)
        rollout = collector.rollout
        began = time.monotonic()
        if share.in_round:
            collector.collect(actors, run_progress, meanwhile, is_due)
            simulating_s = time.monotonic() - began
            with report.timed("gossip"):
                connection.begin_round(
                    progress,
                    collector.steps / share.num_steps,
                    joining_limit_s(simulating_s, share.num_steps),
                )
            step_factor = share.step_factor(rollout)
        else:
            connection.leave_rounds()
            step_factor = scaling.begin(connection)
            collector.collect(actors, run_progress, meanwhile)
            simulating_s = time.monotonic() - began

        # Learn: one synchronous update from the whole rollout.
        began = time.monotonic() - connection.gate.waited_s
        with report.timed("learn"):
            statistics = learn_from(algorithm, rollout, step_factor * lr, run_progress)
        learning_s = time.monotonic() - connection.gate.waited_s - began
        share.measured(collector.steps, simulating_s, learning_s, connection.view.exchange_min_s)
        check(statistics.finite)
        if share.in_round:
            connection.end_round(simulating_s + learning_s)
        else:
            scaling.end()
        if rollout.has_illegal_actions():
            raise ConfigError(
                f"algorithm.name: {config.algorithm.label} has chosen an action that the environment's action mask forbids. Choose only "
                "actions whose output of the network exceeds -1e30, also when exploring."
            )
        env_steps += rollout.valid_steps()
        updates += 1
        collector.carry()
        connection.updated(algorithm.optimizer.steps)

        report.updated(statistics, step_factor * lr, staleness, step_factor)
        if report.due(now := time.monotonic()):
            log(report.row(now, env_steps=env_steps, updates=updates))
        stopped = updated(Progress(updates, env_steps))


class StepScaling:
    """Scales learning rate and gradient clipping with the number of live nodes, as ``gossip.step_factor`` computes it.

    Args:
        environment_share: This node's share of the run's ``num_envs``. While nodes are missing, the batch is smaller than the run's,
            and the learning rate falls with its root.
    """

    def __init__(
        self, config: Config, algorithm: Algorithm, environment_share: float = 1.0
    ) -> None:
        self._environment_share = environment_share
        momentum = optimizer_settings(config.algorithm).momentum
        self._factor = StepFactor(momentum) if scales_with_nodes(config) else None
        self._algorithm = algorithm
        learnt = algorithm.flat.parameters[algorithm.flat.learnt_from :]
        # an odd stride: matrices have even rows
        self._sample = learnt[:: -(-len(learnt) // SAMPLE) | 1]
        self._before: torch.Tensor | None = None  # the sample at ``begin``; None: not measured
        self._steps = self._live = 0  # steps of the optimiser and live nodes, then
        # sum of |u|^2 of the sample since the last exchange
        self._square_moved = torch.zeros((), device=learnt.device)

    def adopted(self) -> None:
        """The parameters have been replaced by another node's."""
        if self._factor is not None:
            self._factor.restart()
            self._square_moved.zero_()

    def begin(self, connection: Connection) -> float:
        """Call whenever the connection may have averaged. Returns the factor of the learning rate."""
        factor = self._factor
        if factor is None:
            return 1.0
        if connection.applied and factor.nodes > 1.0:
            # Distances are relative to the length of the parameters.
            square_moved = float(
                self._square_moved / torch.dot(self._sample, self._sample).clamp(min=1e-30)
            )
            self._square_moved.zero_()
            for delta in connection.applied:
                factor.exchanged(max(connection.view.live + 1, 2), delta.distance**2, square_moved)
                square_moved = 0.0
        self._live = connection.view.live + 1
        self._before = self._sample.clone() if max(self._live, factor.nodes) > 1.0 else None
        self._steps = self._algorithm.optimizer.steps
        return factor.value * math.sqrt(min(1.0, self._live * self._environment_share))

    def end(self) -> None:
        """Call before it may average again: measures how far learning has moved the parameters, unless the node is alone."""
        factor = self._factor
        if factor is None or self._algorithm.optimizer.steps == self._steps:
            return
        factor.updated(self._live)
        self._algorithm.scale_max_grad_norm(factor.nodes)
        if self._before is not None:
            step = self._before.sub_(self._sample)
            self._square_moved += torch.dot(step, step)


def _save_batch(batch: Mapping[str, NDArray[Any]], faults: Path, updates: int) -> str:
    """Saves the batch of a loss that is not finite; returns the error message."""
    path = faults / f"nonfinite-update-{updates}.safetensors"
    try:
        faults.mkdir(parents=True, exist_ok=True)
        save_file(dict(batch), path)
        saved = f"is saved in {path}"
    except (OSError, SafetensorError) as error:
        saved = f"can't be saved ({error})"
    return (
        f"the loss or gradient of update {updates} is not finite. The node stops, so that it doesn't spread wrong parameters. "
        f"The batch {saved}. Reduce --lr, or check the batch for rewards and observations that are not finite."
    )
