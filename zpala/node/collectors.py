"""Fills rollouts: lets the algorithm choose actions, and hands them to the pool.

``LockStep`` steps all environments together. That is the fastest way for fast environments, and the
only one whose results don't depend on timing. ``FirstReady`` lets no worker wait for another.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence

import torch

from zpala.node.episode_order import EpisodeOrder
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec
from zpala.rl.step_queue import StepQueue
from zpala.simulators.episodes import Episode
from zpala.simulators.pool import Group, Pool
from zpala.system.threads import POLL_INTERVAL_S

# A collector calls this before every wait. The arguments are the env_steps of the rollout so far,
# and a function that returns the seconds until the wait would end.
Meanwhile = Callable[[int, Callable[[], float]], None]


def new_rollout(algorithm: Algorithm, spec: EnvironmentSpec, rows: int, columns: int) -> Rollout:
    device = algorithm.device
    is_pinned = device.type == "cuda"
    return Rollout(spec, rows, columns, pinned=is_pinned, extra=algorithm.per_step(), device=device)


class Collector(ABC):
    """Fills ``rollout`` with the steps of a pool's environments, and reports their episodes.

    Only the learner's thread uses it. A *cell* of a rollout is one step (row) of one environment or
    agent (column).
    """

    pool: Pool

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        self.algorithm = algorithm
        self.rollout = rollout  # The algorithm learns from it.
        self.buffer = rollout  # The pool writes into it.
        self.report = report
        self._order = EpisodeOrder(rollout.num_envs // rollout.spec.agents)
        self._valid_share = 1.0  # the share of the last rollout's cells that were env_steps

    def attach(self, pool: Pool) -> None:
        """Begins the next rollout with the first observations of ``pool``, which has started."""
        self.pool = pool
        self.release_episodes()
        buffer = self.buffer
        pool.write_into(buffer.row(buffer.num_steps - 1, 0, buffer.num_envs))
        buffer.restarted()
        buffer.carry()

    def release_episodes(self) -> None:
        """Gives the callbacks the episodes that wait for an earlier one, which won't end now."""
        self.report.ended += self._order.restart()

    def collect(self, progress: float, meanwhile: Meanwhile) -> None:
        """Chooses actions and steps the environments until ``rollout`` is full.

        ``progress`` is the used fraction of ``run.total_env_steps``, for the algorithm's schedules.
        """

        def meanwhile_by_cells(cells: int) -> None:
            """Calls ``meanwhile`` with the env_steps that ``cells`` filled cells probably hold."""
            meanwhile(round(cells * self._valid_share), self.pool.time_left)

        rollout = self.rollout
        self._fill(progress, meanwhile_by_cells)
        rollout.truncate_before_gaps()
        self._valid_share = rollout.valid_steps() / rollout.valid.numel()

    def carry(self) -> None:  # noqa: B027 - optional
        """Moves the last observations to the start of the next rollout, after an update."""

    def without_lock_step(self) -> FirstReady:
        """Returns a collector that takes over the pool between two rollouts, for a shared batch."""
        successor = FirstReady(self.algorithm, self.rollout, self.report)
        successor.attach(self.pool)
        successor._order = self._order  # noqa: SLF001 - it is a ``Collector``, too
        return successor

    def _record(self, episodes: Sequence[Episode]) -> None:
        in_order = self._order.step(episodes, self.pool.down() if episodes else ())
        self.report.episodes(episodes, in_order)

    @abstractmethod
    def _fill(self, progress: float, meanwhile: Callable[[int], None]) -> None:
        """Fills the rollout. ``meanwhile`` gets the number of filled cells, valid or not."""


class LockStep(Collector):
    """Fills rollouts by stepping all environments together: each step waits for the slowest one.

    While the environments of one actor thread step, the learner chooses actions for those of the
    next.
    """

    def carry(self) -> None:
        self.buffer.carry()

    def _fill(self, progress: float, meanwhile: Callable[[int], None]) -> None:
        algorithm = self.algorithm
        pool = self.pool
        rollout = self.buffer
        report = self.report
        batches = [pool.groups] if pool.uses_workers else [[group] for group in pool.groups]

        def wait(groups: Sequence[Group], rows: int) -> None:
            episodes: list[Episode] = []
            try:
                while not pool.has_stepped(groups):
                    meanwhile(rows * rollout.num_envs)
                    with report.timed("env_step"):
                        episodes += pool.recv().episodes
            finally:  # The workers answer in any order, but results must not depend on that.
                self._record(sorted(episodes, key=lambda episode: episode.environment))

        with report.timed("inference"):
            algorithm.begin(rollout, progress)
        for t in range(rollout.num_steps):
            if t > 0:
                wait(batches[0], t)
            for groups in batches:
                start, stop = groups[0].columns.start, groups[-1].columns.stop
                if t > 0 and groups is not batches[0]:
                    wait(groups, t)
                with report.timed("inference"):
                    rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
                with report.timed("env_step"):
                    width = rollout.num_envs
                    pool.send(groups, rollout.action(t, 0, width), rollout.row(t, 0, width))
        wait(pool.groups, rollout.num_steps)


class FirstReady(Collector):
    """Fills rollouts without waiting for slow environments.

    It chooses actions, in one batch, for all environments that have finished their step. Steps that
    are under way continue during the update.
    """

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        super().__init__(algorithm, rollout, report)
        self.queue = StepQueue(rollout, algorithm.per_step(), algorithm.device)
        self.version = 0  # the model's number of updates, which the queue stores with every action
        self.buffer = self.queue.current
        self._finished: deque[Group] = deque()  # groups whose step is not in the queue yet
        algorithm.reuse_activations = False  # Some activations would come from older parameters.
        algorithm.executor.acting_batches_vary = True

    def without_lock_step(self) -> FirstReady:
        return self

    def send_actions(self, progress: float) -> None:
        """Starts a step in every group that is idle."""
        groups = self.pool.groups
        if idle := [group for group in groups if group.is_ready and group not in self._finished]:
            self._step(idle, progress)

    def receive_steps(self, wait_s: float = POLL_INTERVAL_S) -> int:
        """Adds finished steps to ``queue`` unless it is full, and returns the number of cells."""
        cells = 0
        with self.report.timed("env_step"):
            if not self._finished:
                ready = self.pool.recv(wait_s)
                self._record(ready.episodes)
                self._finished += ready.groups
            while self._finished and not self.queue.is_full():
                group = self._finished.popleft()
                columns = range(group.columns.start, group.columns.stop)
                self.queue.add(columns, pauses=not group.is_up)
                cells += len(columns)
        return cells

    def _fill(self, progress: float, meanwhile: Callable[[int], None]) -> None:
        cells = 0
        while not self.queue.is_full():
            if not self._finished:
                self.send_actions(progress)
                meanwhile(min(cells, self.rollout.valid.numel()))
            cells += self.receive_steps()
        with self.report.timed("env_step"):
            self.queue.fill_rollout()

    def _step(self, idle: Sequence[Group], progress: float) -> None:
        """Chooses actions for the ``idle`` groups, and sends them.

        It uses one forward pass, which may cover busy groups, too; their results are dropped.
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
                self.queue.versions[group.columns] = self.version
                current.observation(0, 0, width)[group.columns] = row.next_observation[group.columns]
            extras_of_busy = {name: tensor[0, busy] for name, tensor in current.extra.items()}
            algorithm.begin(current, progress)
            actions = algorithm.act(current, 0, start, stop).cpu()
            for name, values in extras_of_busy.items():
                current.extra[name][0, busy] = values
            for group in idle:
                first, last = group.columns.start, group.columns.stop
                current.set_actions(0, first, last, actions[first - start : last - start])
        with self.report.timed("env_step"):
            self.pool.send(idle, current.action(0, 0, width), row)
