"""Fills rollouts: lets the algorithm choose actions, and hands them to the pool.

``LockStep`` steps all environments together. That is the fastest way for fast environments, and the
only one whose results don't depend on timing. ``FirstReady`` lets no worker wait for another.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from zpala.node.episode_order import EpisodeOrder
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.step_queue import StepQueue
from zpala.simulators.episodes import Episode
from zpala.simulators.pool import Group, Pool
from zpala.system.threads import POLL_INTERVAL_S

ROUND_LOOK_S = 0.01  # time between two checks whether a round is due, while all workers step

# A collector calls this before every wait. The arguments are the env_steps of the rollout so far,
# and a function that returns the seconds until the wait would end.
Meanwhile = Callable[[int, Callable[[], float]], None]
# A collector calls this between steps, with the mean number of steps in a column so far. If it
# returns true, the rollout ends.
IsDue = Callable[[float], bool]


class Collector(ABC):
    """Fills ``rollout`` with the steps of a pool's environments, and reports their episodes.

    Only the learner's thread uses it. A *cell* of a rollout is one step (row) of one environment or
    agent (column).

    Attributes:
        rollout: The rollout that the algorithm learns from. ``shorten`` replaces it.
        buffer: The rollout that the pool writes into.
        pool: The simulators, after ``attach``.
        steps: The mean number of steps, valid or not, in a column of the last rollout.
    """

    pool: Pool

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        self.algorithm = algorithm
        self.rollout = rollout
        self.buffer = rollout
        self.steps = 0.0
        self._whole = rollout
        self._report = report
        self._order = EpisodeOrder(rollout.num_envs // rollout.spec.agents)
        self._valid_share = 1.0  # the share of the last rollout's cells that were env_steps

    def shorten(self, num_steps: int) -> None:
        """Sets the length of the next rollouts to ``num_steps``, at most the original length."""
        if num_steps != self.rollout.num_steps:
            self.rollout = self._whole.head(num_steps)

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
        self._report.ended += self._order.restart()

    def collect(self, progress: float, meanwhile: Meanwhile, is_due: IsDue | None = None) -> None:
        """Chooses actions and steps the environments until ``rollout`` is full.

        Args:
            progress: The used fraction of ``run.total_env_steps``, for the algorithm's schedules.
            meanwhile: Does other work before every wait for the environments. It gets the number of
                environment steps so far, and a function that returns the seconds available.
            is_due: Gets the mean number of steps per environment so far, and returns true to end
                the rollout early. The rest of the rollout is then marked as invalid.

        Raises:
            Error: An environment or another thread has failed.
            Interrupted: The node has to stop.
        """

        def meanwhile_by_cells(cells: int) -> None:
            """Calls ``meanwhile`` with the env_steps that ``cells`` filled cells probably hold."""
            meanwhile(round(cells * self._valid_share), self.pool.time_left)

        rollout = self.rollout
        self.steps = self._fill(progress, meanwhile_by_cells, is_due)
        rollout.truncate_before_gaps()
        self._valid_share = rollout.valid_steps() / (self.steps * rollout.num_envs)

    def carry(self) -> None:  # noqa: B027 - optional
        """Moves the last observations to the start of the next rollout. Call it after the update.

        By default it does nothing, for collectors whose ``buffer`` has them there already.
        """

    def _record(self, episodes: Sequence[Episode]) -> None:
        in_order = self._order.step(episodes, self.pool.down() if episodes else ())
        self._report.episodes(episodes, in_order)

    @abstractmethod
    def _fill(
        self, progress: float, meanwhile: Callable[[int], None], is_due: IsDue | None
    ) -> float:
        """Fills the rollout, and returns the mean number of steps per environment or agent.

        ``meanwhile`` gets the number of filled cells, valid or not.
        """


class LockStep(Collector):
    """Fills rollouts by stepping all environments together: each step waits for the slowest one.

    While the environments of one actor thread step, the learner chooses actions for those of the
    next.
    """

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        super().__init__(algorithm, rollout, report)
        # After a shorter rollout, ``carry`` copies the second tensor of each pair into the first,
        # which is a part of the buffer's last row.
        self._last_step: list[tuple[Tensor, Tensor]] = []

    def carry(self) -> None:
        """Moves the last observations to the start of the next rollout, after an update."""
        for last_row, values in self._last_step:
            last_row.copy_(values)
        self._last_step = []
        self.buffer.carry()

    def _fill(
        self, progress: float, meanwhile: Callable[[int], None], is_due: IsDue | None
    ) -> float:
        algorithm = self.algorithm
        pool = self.pool
        rollout = self.buffer
        report = self._report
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
        filled = self.rollout.num_steps
        for t in range(filled):
            if t > 0:
                wait(batches[0], t)
                if is_due is not None and is_due(t):
                    filled = t
                    break
            for groups in batches:
                start, stop = groups[0].columns.start, groups[-1].columns.stop
                if t > 0 and groups is not batches[0]:
                    wait(groups, t)
                with report.timed("inference"):
                    rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
                with report.timed("env_step"):
                    width = rollout.num_envs
                    pool.send(groups, rollout.action(t, 0, width), rollout.row(t, 0, width))
        wait(pool.groups, filled)
        if filled < rollout.num_steps:
            self._end_at(filled)
        return filled

    def _end_at(self, filled: int) -> None:
        """Ends the rollout early, after ``filled`` steps, by marking the rest as invalid.

        It remembers the last real step, so that ``carry`` can begin the next rollout from it.
        """
        buffer = self.buffer
        per_step = [buffer.terminated, buffer.truncated, buffer.valid, *buffer.extra.values()]
        self._last_step = [(tensor[-1], tensor[filled - 1].clone()) for tensor in per_step]
        self._last_step.append((buffer.observations[-1], buffer.observations[filled]))
        self.rollout.end_at(filled)


class FirstReady(Collector):
    """Fills rollouts without waiting for slow environments.

    It chooses actions, in one batch, for all environments that have finished their step. Steps that
    are under way continue during the update; see ``StepQueue``.
    """

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        super().__init__(algorithm, rollout, report)
        self._queue = StepQueue(rollout, algorithm.per_step(), algorithm.device)
        self.buffer = self._queue.current
        self._finished: deque[Group] = deque()  # groups whose step is not in the queue yet
        algorithm.reuse_activations = False  # Some activations would come from older parameters.
        algorithm.executor.acting_batches_vary = True

    def _fill(
        self, progress: float, meanwhile: Callable[[int], None], is_due: IsDue | None
    ) -> float:
        pool = self.pool
        queue = self._queue
        report = self._report
        queue.resize(self.rollout, ends_early=is_due is not None)
        poll_s = POLL_INTERVAL_S if is_due is None else ROUND_LOOK_S
        finished_cells = 0
        while not queue.is_full():
            if self._finished:
                group = self._finished.popleft()
                columns = range(group.columns.start, group.columns.stop)
                with report.timed("env_step"):
                    queue.add(columns, pauses=not group.is_up)
                finished_cells += len(columns)
                continue
            if is_due is not None and is_due(queue.filled_steps()):
                break
            if idle := [group for group in pool.groups if group.is_ready]:
                self._step(idle, progress)
            meanwhile(min(finished_cells, self.rollout.valid.numel()))
            with report.timed("env_step"):
                ready = pool.recv(poll_s)
            self._record(ready.episodes)
            self._finished += ready.groups
        steps = queue.filled_steps()
        with report.timed("env_step"):
            queue.fill_rollout()
        return steps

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
        with self._report.timed("inference"):
            busy = torch.ones(width, dtype=torch.bool)
            for group in idle:
                busy[group.columns] = False
                current.observation(0, 0, width)[group.columns] = row.next_observation[
                    group.columns
                ]
            extras_of_busy = {name: tensor[0, busy] for name, tensor in current.extra.items()}
            algorithm.begin(current, progress)
            actions = algorithm.act(current, 0, start, stop).cpu()
            for name, values in extras_of_busy.items():
                current.extra[name][0, busy] = values
            for group in idle:
                first, last = group.columns.start, group.columns.stop
                current.set_actions(0, first, last, actions[first - start : last - start])
        with self._report.timed("env_step"):
            self.pool.send(idle, current.action(0, 0, width), row)
