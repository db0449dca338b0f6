"""The training loop, which runs in the node's main thread: average, act, learn, report."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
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
from zpala.node.batch_share import BatchShare, scales_with_nodes
from zpala.node.collectors import Collector
from zpala.node.metrics import Report, Row
from zpala.rl.learning.algorithm import Algorithm, Statistics, learn_from
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.learning.optimizers import optimizer_settings
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.waiting import FIRST_NOTICE_S, reminders, tell

SAMPLE = 16_384  # number of parameters whose movement is measured, evenly spread over the vector
# Once a rollout and its update have lasted this long, peers and the user don't wait for their end.
LONG_UPDATE_S = 1.0


class _RunIsOverError(Exception):
    """Ends a rollout from which the node would never learn."""


def train(
    config: Config,
    collector: Collector,
    connection: Connection,
    report: Report,
    *,
    log: Callable[[Row], None],
    faults: Path,
    environment_share: float = 1.0,
    updated: Callable[[Progress], EndReason | None] = lambda progress: None,
    working: Callable[[], None] = lambda: None,
) -> tuple[EndReason, Progress]:
    """Averages with peers, collects a rollout and learns from it, in a loop until the run ends.

    The run ends when all nodes together have made ``run.total_env_steps`` steps, or have reached a
    target score. The collector must have a pool.

    Args:
        log: Is called with a row of metrics whenever one is due.
        faults: The folder in which a batch is saved if its loss is not finite.
        environment_share: This node's number of environments, as a fraction of ``num_envs``.
        updated: Is called after every update, before the next rollout, and may restart the
            environments. Returns a reason to end training now, or None to continue.
        working: Is called as a sign of life during a long rollout or update.

    Returns:
        The reason why training has ended (one of ``FINISH_REASONS``), and the progress.

    Raises:
        ConfigError: The algorithm ignores action masks.
        Interrupted: A signal or the memory limit has ended training.
        Error: The loss or its gradient is not finite, the peers have rejected this node, or another
            thread of the node has failed.
    """
    learner = Learner(config, collector, connection, report, faults, environment_share)
    budget = config.run.total_env_steps

    def log_if_due() -> None:
        now = time.monotonic()
        if report.due(now):
            env_steps = learner.env_steps + learner.rollout_env_steps
            log(report.row(now, env_steps=env_steps, updates=learner.updates))

    def report_work() -> None:
        log_if_due()
        working()

    learner.report_work = report_work
    with reminders(lambda training_s: learner.tell_of_long_update()):
        return _repeat_updates(learner, connection, report, budget, log_if_due, updated)


def _repeat_updates(
    learner: Learner,
    connection: Connection,
    report: Report,
    budget: int,
    log_if_due: Callable[[], None],
    updated: Callable[[Progress], EndReason | None],
) -> tuple[EndReason, Progress]:
    """Runs the loop of ``train``, and returns its result."""
    stop_reason: EndReason | None = None

    while True:  # One pass is one update.
        # Average the parameters with those of the peers.
        staleness = learner.average()

        # End training if the run is over.
        cluster_env_steps = connection.view.other_env_steps + learner.env_steps
        if connection.view.finish_reason:
            return EndReason(connection.view.finish_reason), learner.progress
        if stop_reason is not None:
            return stop_reason, learner.progress
        if cluster_env_steps >= budget:
            return EndReason.BUDGET, learner.progress

        # Collect a rollout, and learn from it.
        learner.follow_schedules(cluster_env_steps / budget)
        try:
            simulating_s = learner.collect_rollout()
        except _RunIsOverError:
            return EndReason(connection.view.finish_reason), learner.progress
        statistics = learner.learn(simulating_s)

        # Report the update.
        report.updated(statistics, learner.lr, staleness, learner.step_factor)
        log_if_due()
        stop_reason = updated(Progress(learner.updates, learner.env_steps))


class Learner:
    """Performs the stages of an update: averaging with peers, collecting a rollout, and learning.

    An update takes one of two forms. In a *round*, the nodes divide one batch among them and learn
    at the same time; see ``BatchShare``. Otherwise each node learns at its own pace, and
    ``StepScaling`` adapts its learning rate to the number of nodes.

    Attributes:
        env_steps: The number of environment steps that this process has learned from.
        rollout_env_steps: The estimated number of further steps, in the current rollout.
        report_work: Is called several times a second during a long rollout or update.
        updates: The number of updates that this process has made.
        progress: The progress that the peers were told last.
        step_factor: The factor by which the learning rate grows because peers average with this
            node.
    """

    def __init__(
        self,
        config: Config,
        collector: Collector,
        connection: Connection,
        report: Report,
        faults: Path,
        environment_share: float,
    ) -> None:
        self.env_steps = 0
        self.rollout_env_steps = 0
        self.report_work: Callable[[], None] = lambda: None
        self.updates = 0
        self.progress = Progress()
        self.step_factor = 1.0
        self._config = config
        self._collector = collector
        self._connection = connection
        self._report = report
        self._faults = faults
        self._algorithm = collector.algorithm
        self._scaling = StepScaling(config, self._algorithm, environment_share)
        self._share = BatchShare(config, self._algorithm)
        self._learns_meanwhile = self._algorithm.LEARNS_MEANWHILE and not config.run.deterministic
        self._adoptions = 0  # the value of ``connection.adoptions`` that the algorithm knows
        self._run_progress = 0.0
        self._scheduled_lr = 0.0
        self._attend_at = math.inf  # the time of the next call of ``_attend``
        self._collected_at = math.inf  # the end of the last rollout, until its update is done
        self._algorithm.average = self._average_within_update

    @property
    def lr(self) -> float:
        """The learning rate of the current update."""
        return self.step_factor * self._scheduled_lr

    def average(self) -> int:
        """Averages the parameters with peers, between two updates.

        Returns the number of updates since a peer's parameters last arrived. If that number has
        reached its limit (``gossip.max_staleness``), it first waits for a peer.
        """
        connection = self._connection
        self.progress = self._current_progress()
        with self._report.timed("gossip"):
            staleness = connection.boundary(self.progress)
        if self._adoptions < connection.adoptions:
            # The parameters and the optimiser's state were replaced by those of another node.
            self._adoptions = connection.adoptions
            self._algorithm.optimizer.steps = connection.optimizer_steps
            self._algorithm.adopted()
            self._scaling.adopted()
        return staleness

    def follow_schedules(self, run_progress: float) -> None:
        """Sets the learning rate and the position of the other schedules for the next update.

        ``run_progress`` is the used fraction of ``run.total_env_steps``.
        """
        self._run_progress = run_progress
        self._scheduled_lr = value_at(self._config.algorithm.lr, run_progress)

    def collect_rollout(self) -> float:
        """Collects the next rollout, and returns the seconds that this took.

        It also sets the learning rate's multiplier, ``step_factor``. If the nodes divide a batch
        among them, it then waits for the peers, so that all learn at the same time.
        """
        collector = self._collector
        connection = self._connection
        share = self._share
        share.plan(connection.view)
        collector.shorten(share.room)
        began = time.monotonic()
        self._attend_at = began + LONG_UPDATE_S

        if not share.in_round:
            connection.leave_rounds()
            self.step_factor = self._scaling.begin(connection)
            collector.collect(self._run_progress, self._learn_meanwhile)
            self._collected_at = time.monotonic()
            return self._collected_at - began

        # Collect until the nodes have a batch together, then wait for them to begin the round.
        collector.collect(self._run_progress, self._learn_meanwhile, self._poll_round)
        self._collected_at = time.monotonic()
        simulating_s = self._collected_at - began
        shares = collector.steps / share.num_steps
        limit_s = joining_limit_s(simulating_s, share.num_steps)
        with self._report.timed("gossip"):
            connection.begin_round(self.progress, shares, limit_s)
        self.step_factor = share.step_factor(collector.rollout)
        return simulating_s

    def learn(self, simulating_s: float) -> Statistics:
        """Makes one update from the rollout, which took ``simulating_s`` seconds to collect."""
        collector = self._collector
        connection = self._connection
        rollout = collector.rollout
        self.rollout_env_steps = rollout.valid_steps()

        began = self._working_time()
        with self._report.timed("learn"):
            statistics = learn_from(self._algorithm, rollout, self.lr, self._run_progress)
        learning_s = self._working_time() - began
        exchange_s = connection.view.exchange_min_s
        self._share.measured(collector.steps, simulating_s, learning_s, exchange_s)
        self._check_finite(statistics.finite)

        if self._share.in_round:
            connection.end_round(simulating_s + learning_s)
        else:
            self._scaling.end()
        self._check_actions()

        self.env_steps += self.rollout_env_steps
        self.rollout_env_steps = 0
        self._collected_at = math.inf
        self.updates += 1
        collector.carry()
        connection.updated(self._algorithm.optimizer.steps)
        return statistics

    def tell_of_long_update(self) -> None:
        """Logs a notice if the current update takes long. Any thread may call it."""
        waited_s = time.monotonic() - self._collected_at
        if waited_s >= FIRST_NOTICE_S:
            tell(f"update {self._report.updates(self.updates) + 1} to finish ({waited_s:.0f} s)")

    # ---- called by the collector and the algorithm -----------------------------------------------

    def _poll_round(self, steps: float) -> bool:
        """Returns whether to end the rollout, because the nodes' shared batch is ready.

        It first averages with the peers, and tells them that this node has collected ``steps``
        steps per environment.
        """
        return self._connection.collected(self.progress, steps / self._share.num_steps)

    def _learn_meanwhile(self, rollout_env_steps: int, time_left: Callable[[], float]) -> None:
        """Attends to peers and the user while the environments step, and learns if it can.

        ``rollout_env_steps`` counts the steps of the rollout so far. ``time_left`` returns the
        seconds until the environments need new actions.
        """
        if time.monotonic() >= self._attend_at:
            self.rollout_env_steps = rollout_env_steps
            self._attend()
            if self._connection.view.finish_reason:
                raise _RunIsOverError
        rollout = self._collector.rollout
        self._report.collecting(self.updates, self.env_steps, rollout, rollout_env_steps)
        if not self._learns_meanwhile:
            return
        with self._report.timed("learn"):
            finite = self._algorithm.learn_meanwhile(
                rollout_env_steps, self.lr, self._run_progress, time_left
            )
        self._check_finite(finite)

    def _average_within_update(self) -> None:
        """Averages the parameters with peers, between two optimiser steps of one update."""
        if time.monotonic() >= self._attend_at:
            self._attend()
        if self._share.in_round:
            self._connection.average(self.progress)
            return
        self._scaling.end()
        self._connection.average(self.progress)
        self._scaling.begin(self._connection)

    # ---- helpers ---------------------------------------------------------------------------------

    def _attend(self) -> None:
        """Serves the peers and reports the progress, in the middle of a long rollout or update."""
        self.progress = self._current_progress()
        self._connection.serve(self.progress, self.rollout_env_steps)
        self.report_work()
        self._attend_at = time.monotonic() + POLL_INTERVAL_S

    def _current_progress(self) -> Progress:
        """Returns this process's counters and recent episode statistics, for the peers."""
        episodes = self._connection.view.return_share
        return_mean, return_count = self._report.newest(episodes)
        return Progress(
            updates=self.updates,
            env_steps=self.env_steps,
            return_mean=return_mean,
            return_count=return_count,
            metrics=self._report.newest_metrics(episodes),
            crashes=self._report.crashes(episodes),
            prefers_whole=self._share.prefers_whole,
        )

    def _working_time(self) -> float:
        """Returns the seconds on a clock that stands still while the learner waits for peers."""
        return time.monotonic() - self._connection.staleness_limit.waited_s

    def _check_finite(self, finite: bool) -> None:
        """Saves the last batch and raises Error, unless loss and gradient were ``finite``."""
        if not finite:
            batch = self._algorithm.last_batch(self._collector.rollout)
            raise Error(_save_batch(batch, self._faults, self.updates), ExitCode.NUMERICAL)

    def _check_actions(self) -> None:
        """Raises ConfigError if the rollout has an action that its action mask forbids."""
        if self._collector.rollout.has_illegal_actions():
            raise ConfigError(
                f"algorithm.name: {self._config.algorithm.label} has chosen an action that the "
                "environment's action mask forbids. Choose only actions whose output of the "
                "network exceeds -1e30, also when exploring."
            )


class StepScaling:
    """Scales the learning rate and gradient clipping with the number of nodes that average.

    It measures how far learning moves a sample of the parameters. ``StepFactor`` compares that with
    the distance to the peers, and computes the learning rate's multiplier.

    Args:
        environment_share: This node's number of environments, as a fraction of ``num_envs``. While
            nodes are missing, the batch is smaller than the run's, and the learning rate falls with
            the square root of its size.
    """

    def __init__(
        self, config: Config, algorithm: Algorithm, environment_share: float = 1.0
    ) -> None:
        self._environment_share = environment_share
        momentum = optimizer_settings(config.algorithm).momentum
        self._factor = StepFactor(momentum) if scales_with_nodes(config) else None
        self._algorithm = algorithm
        trainable = algorithm.flat.parameters[algorithm.flat.trainable_from :]
        stride = math.ceil(len(trainable) / SAMPLE)
        if stride % 2 == 0:  # Rows of matrices have even lengths, so it would miss columns.
            stride += 1
        self._sample = trainable[::stride]
        # The copy of the sample that ``begin`` has made, or None if nothing is being measured.
        self._sample_at_begin: torch.Tensor | None = None
        self._steps_at_begin = 0  # number of optimiser steps when the measurement began
        self._live_nodes = 0  # number of live nodes when the measurement began
        # The sum of the squared lengths of the sample's steps since the last exchange.
        self._square_moved = torch.zeros((), device=trainable.device)

    def adopted(self) -> None:
        """Restarts the estimate of the learning rate factor after a peer's model was copied."""
        if self._factor is not None:
            self._factor.restart()
            self._square_moved.zero_()

    def begin(self, connection: Connection) -> float:
        """Returns the learning rate's multiplier, updated from the latest averagings with peers.

        It also copies a sample of the parameters, so that ``end`` can measure how far learning
        moves them. Call it whenever ``connection`` may have averaged.
        """
        factor = self._factor
        if factor is None:
            return 1.0
        if connection.applied and factor.nodes > 1.0:
            # Distances are relative to the length of the parameters.
            square_length = torch.dot(self._sample, self._sample).clamp(min=1e-30)
            square_moved = float(self._square_moved / square_length)
            self._square_moved.zero_()
            for delta in connection.applied:
                factor.exchanged(max(connection.view.live + 1, 2), delta.distance**2, square_moved)
                square_moved = 0.0
        self._live_nodes = connection.view.live + 1
        has_peers = max(self._live_nodes, factor.nodes) > 1.0
        self._sample_at_begin = self._sample.clone() if has_peers else None
        self._steps_at_begin = self._algorithm.optimizer.steps
        return factor.value * math.sqrt(min(1.0, self._live_nodes * self._environment_share))

    def end(self) -> None:
        """Records how far learning has moved the parameters since ``begin``.

        The learning rate's multiplier is estimated from that. It also scales gradient clipping with
        the number of nodes. Call it before the next averaging with peers.
        """
        factor = self._factor
        if factor is None or self._algorithm.optimizer.steps == self._steps_at_begin:
            return
        factor.updated(self._live_nodes)
        self._algorithm.scale_max_grad_norm(factor.nodes)
        if self._sample_at_begin is not None:
            step = self._sample_at_begin.sub_(self._sample)
            self._square_moved += torch.dot(step, step)


def _save_batch(batch: Mapping[str, NDArray[Any]], faults: Path, updates: int) -> str:
    """Saves the batch of a non-finite loss in the folder ``faults``. Returns the error message."""
    path = faults / f"nonfinite-update-{updates}.safetensors"
    try:
        faults.mkdir(parents=True, exist_ok=True)
        save_file(dict(batch), path)
        saved = f"is saved in {path}"
    except (OSError, SafetensorError) as error:
        saved = f"can't be saved ({error})"
    return (
        f"the loss or gradient of update {updates} is not finite. The node stops, so that it "
        f"doesn't spread wrong parameters. The batch {saved}. Reduce --lr, or check the batch for "
        "rewards and observations that are not finite."
    )
