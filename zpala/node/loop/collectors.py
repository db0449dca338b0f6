"""Fills rollouts: gets actions from the algorithm, sends them to the environments, and records the transitions.

``LockStepCollector`` steps all environments together. It is the fastest collector for fast environments, and the only
one whose results don't depend on timing. With ``AsyncCollector``, no worker waits for another. Its batches come from
the experience log, so the transitions may be those of any node or earlier process. ``overlapping_collector.py`` has
one for A2C on a GPU. ``build_collector`` chooses a collector at the start. Only ``HybridCollector`` switches later.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.environments.stepping.episodes import BY_ENVIRONMENT, Episode
from zpala.environments.stepping.pool import ActorEnvGroup, EnvironmentPool
from zpala.experience.log import ExperienceLog
from zpala.experience.strategies.pending_steps import Batch
from zpala.experience.strategies.strategy import GossipLink
from zpala.experience.transition_records import STAMP
from zpala.gossip.extremes import extended
from zpala.node.loop.episode_order import EpisodeReorderBuffer
from zpala.node.loop.updates import Updater
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.rollout import NO_STEP, Rollout
from zpala.rl.spec import EnvironmentSpec
from zpala.system.threads import POLL_INTERVAL_S

LOG_INTERVAL_S = 0.5  # ``LockStepCollector`` logs its transitions this often during a long rollout.
FAST_STEP_S = 0.01  # Lock step is noticeably faster for environments whose steps take less than this.


class Collector(Protocol):
    """Fills rollouts with the steps of an environment pool, and reports their episodes."""

    def attach(self, pool: EnvironmentPool) -> Tensor:
        """Collects from the started environment ``pool`` from now on, and returns its first observations."""

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, Batch | int]:
        """Collects the rollout for the next update, and returns it with the argument for ``Strategy.commit``.

        That argument is the ``Batch`` of transitions in the rollout, or in lock step just their number. The method
        calls ``meanwhile`` whenever it waits for the environments or the peers.
        """

    def release_episodes(self) -> None:
        """At the end of training, passes to the callbacks the finished episodes that still wait for earlier ones."""

    def log_last_steps(self) -> None:
        """Appends to the experience log the transitions that finished while the node was stopping."""


def new_rollout(algorithm: Algorithm, spec: EnvironmentSpec, rows: int, slots: int) -> Rollout:
    device = algorithm.device
    is_pinned = device.type == "cuda"
    return Rollout(spec, rows, slots, pinned=is_pinned, extra=algorithm.per_step(), device=device)


class SteppingCollector:
    """The collectors' base class. A *cell* of a rollout is one step (row) of one slot (an environment or agent)."""

    pool: EnvironmentPool

    def __init__(self, updates: Updater, log: ExperienceLog, rows: int, slots: int) -> None:
        self.algorithm = updates.algorithm
        self.report = updates.report
        self.learn = updates.learn_meanwhile
        self._updates = updates
        self.log = log
        self.progress = log.strategy.progress
        self.buffer = new_rollout(self.algorithm, log.format.spec, rows, slots)  # The pool writes into it.
        environments = slots // log.format.spec.agents
        self.order = EpisodeReorderBuffer(environments)
        self._stamps = np.zeros((rows, environments, len(STAMP)), np.int64)

    def measure(self, rewards: NDArray[Any], observations: NDArray[Any]) -> None:
        """Adds this node's new rewards and stored observations [T, N, ...] to its ``Extremes``."""
        if self._updates.has_peers:
            parts = self.log.format.observation_parts(observations.reshape(-1, *observations.shape[2:]))
            self._updates.extremes = extended(self._updates.extremes, rewards, parts.values())

    def attach(self, pool: EnvironmentPool) -> Tensor:
        self.pool = pool
        buffer = self.buffer
        pool.write_into(buffer.row(buffer.num_steps - 1, 0, buffer.num_envs))
        buffer.restarted()
        return buffer.observations[-1]

    def release_episodes(self) -> None:
        self.report.ended += self.order.restart()

    def _finish(self, rollout: Rollout) -> int:
        """Prepares a rollout for its update, once the pool has written all rows. Returns its number of env_steps."""
        arrays = rollout.arrays()
        self.measure(arrays["raw_rewards"][arrays["valid"]], arrays["observations"][1:])
        rollout.truncate_before_gaps()
        self.progress.open_env_steps = rollout.valid_steps()
        return self.progress.open_env_steps

    def _stamp(self, t: int, slots: slice) -> None:
        """Records the experience log's metadata for the transitions that begin at time step ``t`` of the rollout.

        ``slots`` selects the rollout's columns, one per environment or agent. The metadata are the environment's
        restart, episode and step numbers, and the version of the acting model.
        """
        agents = self.buffer.spec.agents
        environments = slice(slots.start // agents, slots.stop // agents)
        self._stamps[t, environments, :-1] = self.pool.positions[environments]
        self._stamps[t, environments, -1] = self.progress.learned

    def _record(self, episodes: Sequence[Episode]) -> None:
        in_order = self.order.step(episodes, self.pool.down() if episodes else ())
        self.report.episodes(episodes, in_order)


class LockStepCollector(SteppingCollector):
    """Fills rollouts by stepping all environments together: each step waits for the slowest one.

    While the environments of one actor thread step, the learner chooses actions for those of the next actor thread.
    """

    def __init__(self, updates: Updater, log: ExperienceLog, slots: int) -> None:
        super().__init__(updates, log, log.strategy.settings.num_steps, slots)
        self._valid_share = 1.0  # the share of the last rollout's cells that were env_steps
        self._finished_rows = 0  # the rows of the current rollout in which all environments have stepped
        self._logged_rows = 0
        self._log_at = 0.0
        self._last_row = np.arange(-slots, 0)  # the predecessors of a rollout's first steps
        self._is_first = True  # The algorithm's last rollout may have had other slots.

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, int]:
        rollout = self.buffer
        rollout.carry()
        rollout.predecessors[0] = NO_STEP if self._is_first else self._last_row
        self._is_first = False
        self._finished_rows = self._logged_rows = 0
        self._log_at = time.monotonic() + LOG_INTERVAL_S
        try:
            self._fill(meanwhile)
        finally:
            self._log_rows()
        env_steps = self._finish(rollout)
        self._valid_share = env_steps / rollout.valid.numel()
        return rollout, env_steps

    def log_last_steps(self) -> None:
        if self.log.is_kept and self.pool.take_last_steps() == self.pool.groups:
            self._finished_rows += 1
            self._log_rows()

    def _fill(self, meanwhile: Callable[[], None]) -> None:
        algorithm = self.algorithm
        pool = self.pool
        rollout = self.buffer
        report = self.report
        is_logged = self.log.is_kept
        batches = [pool.groups] if pool.uses_workers else [[group] for group in pool.groups]

        def wait(groups: Sequence[ActorEnvGroup], rows: int) -> None:
            episodes: list[Episode] = []
            self.progress.open_env_steps = env_steps = round(rows * rollout.num_envs * self._valid_share)
            try:
                while not pool.has_stepped(groups):
                    if is_logged and time.monotonic() >= self._log_at:
                        self._log_rows()
                    meanwhile()
                    report.collecting(rollout)
                    self.learn(env_steps, pool.time_left)
                    with report.timed("env_step"):
                        episodes += pool.recv().episodes
            finally:  # The workers answer in any order, but results must not depend on that.
                self._record(sorted(episodes, key=BY_ENVIRONMENT))
            if groups[-1] is pool.groups[-1]:
                self._finished_rows = rows

        with report.timed("inference"):
            algorithm.begin(rollout, self.progress.fraction)
        for t in range(rollout.num_steps):
            for groups in batches:
                start, stop = groups[0].columns.start, groups[-1].columns.stop
                if t > 0:
                    wait(groups, t)
                with report.timed("inference"):
                    rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
                with report.timed("env_step"):
                    if is_logged:
                        self._stamp(t, slice(start, stop))
                    width = rollout.num_envs
                    pool.send(groups, rollout.action(t, 0, width), rollout.row(t, 0, width))
        wait(pool.groups, rollout.num_steps)

    def _log_rows(self) -> None:
        """Appends to the experience log the rollout's finished time steps (rows) that it doesn't have yet."""
        first = self._logged_rows
        if self.log.is_kept and first < self._finished_rows:
            rows, slots = self.buffer.arrays()["valid"][first : self._finished_rows].nonzero()
            self.log.append(self.log.format.records(self.buffer, self._stamps, first + rows, slots), is_new=False)
            self._logged_rows = self._finished_rows
            self._log_at = time.monotonic() + LOG_INTERVAL_S


class AsyncCollector(SteppingCollector):
    """Steps each environment at its own pace, and builds rollouts from the transitions in the experience log.

    The experience-sharing ``Strategy`` drives the stepping, and selects each batch. One forward pass chooses the
    actions of all environments that have finished their step. Steps in progress continue during the update.
    """

    def __init__(self, updates: Updater, log: ExperienceLog, slots: int) -> None:
        super().__init__(updates, log, 1, slots)  # The one row has the steps in progress.
        self.rollout = new_rollout(self.algorithm, log.format.spec, log.strategy.settings.num_steps, slots)
        self._learned_steps = 0

    def attach(self, pool: EnvironmentPool) -> Tensor:
        self.algorithm.executor.acting_batches_vary = len(pool.groups) > 1
        return super().attach(pool)

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, Batch]:
        strategy = self.log.strategy
        while not strategy.advance(self, link):
            self.store_skipped_steps()
            meanwhile()
        self.store_skipped_steps()
        with self.report.timed("env_step"):
            batch = strategy.batch()
            self.rollout = self.log.pack(batch, self._rollout_for)
        self._report_batch(batch)
        return self.rollout, batch

    def log_last_steps(self) -> None:
        self._log_steps(self.pool.take_last_steps())

    def store_skipped_steps(self) -> None:
        if isinstance(self.algorithm, OffPolicy) and (skipped := self.log.strategy.take_skipped()):
            self.algorithm.add_to_replay(self.log.pack(skipped, self._rollout_for))

    def start_steps(self) -> None:
        if idle := [group for group in self.pool.groups if group.is_ready]:
            self._step(idle)

    def finish_steps(self, wait_s: float) -> None:
        self.report.collecting(self.rollout)
        with self.report.timed("env_step"):
            ready = self.pool.recv(wait_s)
            self._record(ready.episodes)
            self._log_steps(ready.groups)
        self.progress.open_env_steps = self.log.strategy.steps.waiting[self.log.strategy.log]

    def time_left(self) -> float:
        return self.pool.time_left()

    def _report_batch(self, batch: Batch) -> None:
        learned = self.progress.learned
        size = self.log.strategy.size
        versions = np.array([step.version for steps in batch.values() for step in steps])
        ages = np.ceil(np.maximum(0, learned - versions) / size)
        newest = {log: max(0, learned - steps[-1].version) for (log, _), steps in batch.items()}
        self._learned_steps += len(ages)
        self.report.batch = {
            "batch/env_steps": len(ages),
            "batch/reused_env_steps": int(self.rollout.reused.sum()),
            "batch/learned_env_steps": self._learned_steps,
            "batch/parts": len({log.rank for log, _ in batch}),
            "batch/rejected_parts": self.log.rejected,
            "batch/part_age_max": max(newest.values()) // size,
            "batch/policy_age_mean": round(float(ages.mean()), 4),
            "batch/policy_age_max": int(ages.max()),
        }

    def _rollout_for(self, rows: int, slots: int) -> Rollout:
        if self.rollout.valid.shape == (rows, slots):
            return self.rollout
        return new_rollout(self.algorithm, self.buffer.spec, rows, slots)

    def _log_steps(self, groups: Sequence[ActorEnvGroup]) -> None:
        arrays = self.buffer.arrays()
        valid = arrays["valid"][0]
        finished = [n for group in groups for n in range(group.columns.start, group.columns.stop)]
        slots = [n for n in finished if valid[n]]
        self.log.strategy.rest(slots, (n for n in finished if not valid[n]))
        if slots:
            self.measure(arrays["raw_rewards"][0, slots], arrays["observations"][1:2, slots])
            rows = np.zeros(len(slots), np.int64)
            self.log.append(self.log.format.records(self.buffer, self._stamps, rows, np.array(slots)), is_new=True)

    def _step(self, idle: Sequence[ActorEnvGroup]) -> None:
        """Chooses actions for the ``idle`` groups of environments, and sends the actions to the pool.

        The single forward pass may cover busy groups, too; their results are dropped.
        """
        algorithm = self.algorithm
        current = self.buffer
        width = current.num_envs
        row = current.row(0, 0, width)
        start, stop = idle[0].columns.start, idle[-1].columns.stop
        if algorithm.device.type == "cuda":  # Every other shape would need its own CUDA graph.
            start, stop = 0, width
        with self.report.timed("inference"):
            busy = torch.ones(width, dtype=torch.bool)
            for group in idle:
                busy[group.columns] = False
                self._stamp(0, group.columns)
                current.observation(0, 0, width)[group.columns] = row.next_observation[group.columns]
            extras_of_busy = {name: tensor[0, busy] for name, tensor in current.extra.items()}
            algorithm.begin(current, self.progress.fraction)
            actions = algorithm.act(current, 0, start, stop).cpu()
            for name, values in extras_of_busy.items():
                current.extra[name][0, busy] = values
            for group in idle:
                first, last = group.columns.start, group.columns.stop
                current.set_actions(0, first, last, actions[first - start : last - start])
        with self.report.timed("env_step"):
            self.pool.send(idle, current.action(0, 0, width), row)


class HybridCollector:
    """Collects in lock step while the node is alone, and asynchronously while it has peers or their transitions.

    It serves a node whose strategy shares transitions, but which starts alone. With fast environments,
    ``AsyncCollector`` would slow down the usual run on one machine.
    """

    def __init__(self, updates: Updater, log: ExperienceLog, slots: int) -> None:
        self._arguments = updates, log, slots
        self._strategy = log.strategy
        self._current: LockStepCollector | AsyncCollector = LockStepCollector(*self._arguments)

    def attach(self, pool: EnvironmentPool) -> Tensor:
        return self._current.attach(pool)

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, Batch | int]:
        wanted = LockStepCollector if self._suits_lock_step(link) else AsyncCollector
        if not isinstance(self._current, wanted):
            self._hand_over(wanted(*self._arguments))
        return self._current.collect(link, meanwhile)

    def release_episodes(self) -> None:
        self._current.release_episodes()

    def log_last_steps(self) -> None:
        self._current.log_last_steps()

    def _suits_lock_step(self, link: GossipLink) -> bool:
        """Returns whether lock step is possible: the node has no peers, and may skip any pending transitions."""
        if link.view.live or link.view.joining:
            return False
        # Switching to lock step skips this node's few pending transitions, which is acceptable only if they were cheap.
        is_fast = self._current.pool.groups[0].step_s < FAST_STEP_S
        waiting = self._strategy.steps.waiting
        return not waiting or (is_fast and waiting.keys() == {self._strategy.log})

    def _hand_over(self, successor: LockStepCollector | AsyncCollector) -> None:
        current = self._current
        if isinstance(current, AsyncCollector):
            while not current.pool.has_stepped(current.pool.groups):
                current.finish_steps(POLL_INTERVAL_S)
            self._strategy.skip_own()
            current.store_skipped_steps()
        successor.attach(current.pool)
        successor.order = current.order
        self._current = successor
