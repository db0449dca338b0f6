"""The training loop, which runs in the node's main thread: average, act, learn, report."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from numpy.typing import NDArray
from safetensors import SafetensorError
from safetensors.numpy import save_file

from zpala.averaging.connection import Connection
from zpala.config.sections import Config
from zpala.errors import ConfigError, Error, ExitCode
from zpala.gossip.messages import EndReason, EpisodeMeans, Progress
from zpala.node.collectors import Collector
from zpala.node.metrics import Report, Row
from zpala.node.scaling import StepScaling, scales_with_nodes
from zpala.node.shared_batch import SharedBatch, Sharing
from zpala.rl.learning.algorithm import Statistics, learn_from
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.rollout import Rollout
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.waiting import FIRST_NOTICE_S, reminders, tell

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
    sharing: Sharing | None = None,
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
        sharing: The batch that the nodes collect together, or None if each learns from its own.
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
    learner = Learner(config, collector, connection, report, faults, environment_share, sharing)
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
            rollout = learner.collect_rollout()
        except _RunIsOverError:
            return EndReason(connection.view.finish_reason), learner.progress
        if rollout is None:
            continue
        statistics = learner.learn(rollout)

        # Report the update.
        report.updated(statistics, learner.lr, staleness, learner.step_factor)
        log_if_due()
        stop_reason = updated(Progress(learner.updates, learner.env_steps))


class Learner:
    """Performs the stages of an update: averaging with peers, collecting a rollout, and learning.

    The nodes either collect each batch together, and all learn from it (``SharedBatch``). Or each
    learns from its own steps, and ``StepScaling`` adapts its learning rate to the number of nodes.

    Attributes:
        env_steps: The number of this process's environment steps that have entered a batch.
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
        sharing: Sharing | None,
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
        self._sharing = sharing
        self._shared: SharedBatch | None = None
        self._learns_meanwhile = self._algorithm.LEARNS_MEANWHILE and not config.run.deterministic
        self._adoptions = 0  # the value of ``connection.adoptions`` that the algorithm knows
        self._run_progress = 0.0
        self._scheduled_lr = 0.0
        self._attend_at = math.inf  # the time of the next call of ``_attend``
        self._collected_at = math.inf  # the end of the last rollout, until its update is done
        self._algorithm.average = self._average_within_update
        self._algorithm.optimizer.after_step = self._attend_if_due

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

    def collect_rollout(self) -> Rollout | None:
        """Returns the next rollout, or None if a peer's model has replaced this node's meanwhile.

        It also sets the learning rate's multiplier, ``step_factor``.
        """
        connection = self._connection
        nodes = 1 + connection.view.live + connection.view.joining
        self._attend_at = time.monotonic() + LONG_UPDATE_S
        if self._sharing is not None and self._shared is None and self._needs_sharing(nodes):
            self._collector = collector = self._collector.without_lock_step()
            self._shared = SharedBatch(self._sharing, collector, connection, self._report)
        if self._shared is not None:
            return self._collect_shared(self._shared)
        if scales_with_nodes(self._config):
            self._algorithm.nodes = nodes
        self.step_factor = self._scaling.begin(connection)
        self._collector.collect(self._run_progress, self._learn_meanwhile)
        self.rollout_env_steps = self._collector.rollout.valid_steps()
        return self._collector.rollout

    def learn(self, rollout: Rollout) -> Statistics:
        """Makes one update from ``rollout``."""
        self._collected_at = time.monotonic()
        if self._shared is not None:
            self._connection.keep_state()
        with self._report.timed("learn"):
            statistics = learn_from(self._algorithm, rollout, self.lr, self._run_progress)
        self._check_finite(statistics.finite, rollout)
        if self._shared is None:
            self._scaling.end()
        else:
            self._shared.learned(time.monotonic() - self._collected_at)
        self._check_actions(rollout)

        self.env_steps += self.rollout_env_steps
        self.rollout_env_steps = 0
        self._collected_at = math.inf
        self.updates += 1
        self._collector.carry()
        self._connection.updated(self._algorithm.optimizer.steps)
        return statistics

    def tell_of_long_update(self) -> None:
        """Logs a notice if the current update takes long. Any thread may call it."""
        waited_s = time.monotonic() - self._collected_at
        if waited_s >= FIRST_NOTICE_S:
            tell(f"update {self._report.updates(self.updates) + 1} to finish ({waited_s:.0f} s)")

    # ---- called by the collector and the algorithm -----------------------------------------------

    def _collect_shared(self, shared: SharedBatch) -> Rollout | None:
        def meanwhile(own_env_steps: int) -> None:
            self.rollout_env_steps = own_env_steps
            if self._connection.view.finish_reason:
                raise _RunIsOverError
            self._attend_if_due()

        self.step_factor = 1.0
        rollout = shared.collect(self.progress, self._run_progress, meanwhile)
        self.rollout_env_steps = shared.own_env_steps
        if rollout is None:  # The peers have these steps, and no update of this node follows.
            self.env_steps += self.rollout_env_steps
            self.rollout_env_steps = 0
        # The peers' steps of the last round were not known when this one began.
        cluster_env_steps = self._connection.view.other_env_steps + self.env_steps
        self.follow_schedules(min(1.0, cluster_env_steps / self._config.run.total_env_steps))
        return rollout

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
        self._check_finite(finite, rollout)

    def _average_within_update(self) -> None:
        """Averages the parameters with peers, between two optimiser steps of one update."""
        if self._shared is not None:
            return
        self._scaling.end()
        self._connection.average(self.progress)
        self._scaling.begin(self._connection)

    # ---- helpers ---------------------------------------------------------------------------------

    def _needs_sharing(self, nodes: int) -> bool:
        """Returns whether the run's batch has other columns than this node's rollout."""
        sharing = self._sharing
        return sharing is not None and (
            max(nodes, sharing.hosts) > 1 or self._collector.rollout.num_envs != sharing.columns
        )

    def _attend_if_due(self) -> None:
        if time.monotonic() >= self._attend_at:
            self._attend()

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
        metrics = self._report.newest_metrics(episodes)
        means = EpisodeMeans(return_mean, return_count, metrics, self._report.crashes(episodes))
        return Progress(self.updates, self.env_steps, means)

    def _check_finite(self, finite: bool, rollout: Rollout) -> None:
        """Saves the last batch and raises Error, unless loss and gradient were ``finite``."""
        if not finite:
            batch = self._algorithm.last_batch(rollout)
            raise Error(_save_batch(batch, self._faults, self.updates), ExitCode.NUMERICAL)

    def _check_actions(self, rollout: Rollout) -> None:
        """Raises ConfigError if the rollout has an action that its action mask forbids."""
        if rollout.has_illegal_actions():
            raise ConfigError(
                f"algorithm.name: {self._config.algorithm.label} has chosen an action that the "
                "environment's action mask forbids. Choose only actions whose output of the "
                "network exceeds -1e30, also when exploring."
            )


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
