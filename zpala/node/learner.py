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
from zpala.gossip.messages import EndReason, Progress
from zpala.node.collectors import Collector
from zpala.node.scaling import StepScaling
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


class Learner:
    """Averages with peers, collects a rollout and learns from it, in a loop until the run ends.

    The nodes either collect each batch together, and all learn from it (``sharing``). Or each
    learns from its own steps, and ``StepScaling`` adapts its learning rate to the number of nodes.

    ``config`` has the run's number of environments, not this node's. A batch whose loss is not
    finite is saved in the folder ``faults``. ``report_work`` is called after every update, and
    several times a second during a long rollout or update.
    """

    def __init__(
        self,
        config: Config,
        collector: Collector,
        connection: Connection,
        sharing: Sharing | None,
        faults: Path,
        report_work: Callable[[], None],
    ) -> None:
        self.collector = collector
        self.connection = connection
        self.report = collector.report
        self.updates = 0  # All counters leave out the node's earlier processes.
        self.env_steps = 0  # the steps that have entered a batch
        self.rollout_env_steps = 0  # an estimate of the further steps, in the current rollout
        self.progress = Progress()  # the counters that the peers were told last
        self._config = config
        self._faults = faults
        self._report_work = report_work
        self._algorithm = collector.algorithm
        run_columns = collector.rollout.spec.columns(config.environment.num_envs)
        environment_share = collector.rollout.num_envs / run_columns
        self._scaling = StepScaling(config, self._algorithm, environment_share)
        self._step_factor = 1.0  # the learning rate's multiplier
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
    def cluster_env_steps(self) -> int:
        return self.connection.view.other_env_steps + self.env_steps

    @property
    def used_budget(self) -> float:
        """The fraction of ``run.total_env_steps`` that all nodes have used, at most 1."""
        return min(self.cluster_env_steps / self._config.run.total_env_steps, 1.0)

    def train(self, updated: Callable[[], bool]) -> EndReason:
        """Makes updates until the run is over, and returns why it is.

        ``updated`` is called after every update. It may restart the environments, and returns true
        to end the run.

        Raises:
            Interrupted: A signal or the memory limit has ended training.
            Error: The loss is not finite, the algorithm ignores action masks, the peers have
                rejected this node, or another thread has failed.
        """
        is_stopped = False
        with reminders(lambda training_s: self._tell_of_long_update()):
            while True:
                staleness = self._average()

                if reason := self.connection.view.finish_reason:
                    return EndReason(reason)
                if is_stopped:
                    return EndReason.STOP
                if self.cluster_env_steps >= self._config.run.total_env_steps:
                    return EndReason.BUDGET

                self._follow_schedules()
                try:
                    rollout = self._collect_rollout()
                except _RunIsOverError:
                    return EndReason(self.connection.view.finish_reason)
                if rollout is None:
                    continue
                statistics = self._learn(rollout)

                self.report.updated(statistics, self._lr, staleness, self._step_factor)
                self._report_work()
                is_stopped = updated()

    @property
    def _lr(self) -> float:
        return self._step_factor * self._scheduled_lr

    def _average(self) -> int:
        """Averages with peers, and returns the updates since a peer's parameters last arrived.

        If that number has reached ``gossip.max_staleness``, it first waits for a peer.
        """
        connection = self.connection
        self.progress = self._current_progress()
        with self.report.timed("gossip"):
            staleness = connection.boundary(self.progress)
        if self._adoptions < connection.adoptions:
            # The parameters and the optimiser's state were replaced by those of another node.
            self._adoptions = connection.adoptions
            self._algorithm.optimizer.steps = connection.optimizer_steps
            self._algorithm.adopted()
            self._scaling.adopted()
        return staleness

    def _follow_schedules(self) -> None:
        self._run_progress = self.used_budget
        self._scheduled_lr = value_at(self._config.algorithm.lr, self._run_progress)

    def _collect_rollout(self) -> Rollout | None:
        """Returns the next rollout, or None if a peer's model has replaced this node's in it."""
        connection = self.connection
        sharing = self._sharing
        nodes = 1 + connection.view.live + connection.view.joining
        self._attend_at = time.monotonic() + LONG_UPDATE_S
        if sharing is not None and self._shared is None:
            has_whole_batch = self.collector.rollout.num_envs == sharing.columns
            if max(nodes, sharing.hosts) > 1 or not has_whole_batch:
                self.collector = collector = self.collector.without_lock_step()
                self._shared = SharedBatch(sharing, collector, connection, self._learn_meanwhile)
        if self._shared is not None:
            return self._collect_shared(self._shared)
        self._step_factor = self._scaling.begin(connection)
        self.collector.collect(self._run_progress, self._work_meanwhile)
        self.rollout_env_steps = self.collector.rollout.valid_steps()
        return self.collector.rollout

    def _learn(self, rollout: Rollout) -> Statistics:
        self._collected_at = time.monotonic()
        if self._shared is not None:
            self.connection.keep_state()
        with self.report.timed("learn"):
            statistics = learn_from(self._algorithm, rollout, self._lr, self._run_progress)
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
        self.collector.carry()
        self.connection.updated(self._algorithm.optimizer.steps)
        return statistics

    def _tell_of_long_update(self) -> None:
        """Logs a notice if the current update takes long. Any thread may call it."""
        waited_s = time.monotonic() - self._collected_at
        if waited_s >= FIRST_NOTICE_S:
            tell(f"update {self.report.updates(self.updates) + 1} to finish ({waited_s:.0f} s)")

    # ---- called by the collector and the algorithm -----------------------------------------------

    def _collect_shared(self, shared: SharedBatch) -> Rollout | None:
        def meanwhile(own_env_steps: int) -> None:
            self.rollout_env_steps = own_env_steps
            if self.connection.view.finish_reason:
                raise _RunIsOverError
            self._attend_if_due()
            self.report.collecting(self.updates, self.env_steps, self.collector.rollout, own_env_steps)

        self._step_factor = 1.0
        rollout = shared.collect(self.progress, self._run_progress, meanwhile)
        self.rollout_env_steps = shared.own_env_steps
        if rollout is None:  # The peers have these steps, and no update of this node follows.
            self.env_steps += self.rollout_env_steps
            self.rollout_env_steps = 0
        self._follow_schedules()  # The peers' steps of the last round were not known before.
        return rollout

    def _work_meanwhile(self, rollout_env_steps: int, time_left: Callable[[], float]) -> None:
        """Attends to peers and the user while the environments step, and learns if it can."""
        if time.monotonic() >= self._attend_at:
            self.rollout_env_steps = rollout_env_steps
            self._attend()
            if self.connection.view.finish_reason:
                raise _RunIsOverError
        rollout = self.collector.rollout
        self.report.collecting(self.updates, self.env_steps, rollout, rollout_env_steps)
        self._learn_meanwhile(rollout_env_steps, time_left)

    def _learn_meanwhile(self, env_steps: int, time_left: Callable[[], float]) -> None:
        if not self._learns_meanwhile:
            return
        with self.report.timed("learn"):
            finite = self._algorithm.learn_meanwhile(env_steps, self._lr, self._run_progress, time_left)
        self._check_finite(finite, self.collector.rollout)

    def _average_within_update(self) -> None:
        """Averages the parameters with peers, between two optimiser steps of one update."""
        if self._shared is not None:
            return
        self._scaling.end()
        self.connection.average(self.progress)
        self._scaling.begin(self.connection)

    # ---- helpers ---------------------------------------------------------------------------------

    def _attend_if_due(self) -> None:
        if time.monotonic() >= self._attend_at:
            self._attend()

    def _attend(self) -> None:
        """Serves the peers and reports the progress, in the middle of a long rollout or update."""
        self.progress = self._current_progress()
        self.connection.serve(self.progress, self.rollout_env_steps)
        self._report_work()
        self._attend_at = time.monotonic() + POLL_INTERVAL_S

    def _current_progress(self) -> Progress:
        episodes = self.connection.view.return_share
        return self.report.progress(self.updates, self.env_steps, episodes)

    def _check_finite(self, finite: bool, rollout: Rollout) -> None:
        """Saves the last batch and raises Error, unless loss and gradient were ``finite``."""
        if not finite:
            batch = self._algorithm.last_batch(rollout)
            raise Error(_save_batch(batch, self._faults, self.updates), ExitCode.NUMERICAL)

    def _check_actions(self, rollout: Rollout) -> None:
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
