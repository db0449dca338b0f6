"""Fills rollouts: lets the algorithm choose actions, and hands them to the actors.

``LockStep`` steps all environments together. That is the fastest way for fast environments, and the
only one whose results don't depend on timing. ``FirstReady`` lets no worker wait for another.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from zpala.node.actor import Actor, ready_actors
from zpala.node.episode_order import EpisodeOrder
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.step_queue import StepQueue
from zpala.system.threads import POLL_INTERVAL_S

# An optional optimiser step may delay an environment by this fraction of its mean step time.
TOLERATED_DELAY = 0.05
ROUND_LOOK_S = 0.01  # time between two checks whether a round is due, while all workers step

# A collector calls this before every wait. The arguments are the env_steps of the rollout so far,
# and a function that returns the seconds until the wait would end.
Meanwhile = Callable[[int, Callable[[], float]], None]
# A collector calls this between steps, with the mean number of steps in a column so far. If it
# returns true, the rollout ends.
IsDue = Callable[[float], bool]


class Collector(ABC):
    """Fills ``rollout`` with the steps of the actors' environments, and reports their episodes.

    Only the learner's thread uses it. A *cell* of a rollout is one step (row) of one environment or
    agent (column).

    Attributes:
        rollout: The rollout that the algorithm learns from. ``shorten`` replaces it.
        buffer: The rollout that the actors write into. Its row 0 gets their first observations.
        steps: The mean number of steps, valid or not, in a column of the last rollout.
    """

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

    def collect(
        self,
        actors: Sequence[Actor],
        progress: float,
        meanwhile: Meanwhile,
        is_due: IsDue | None = None,
    ) -> None:
        """Chooses actions and steps the environments of ``actors`` until ``rollout`` is full.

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

        def meanwhile_by_cells(cells: int, time_left: Callable[[], float]) -> None:
            """Calls ``meanwhile`` with the env_steps that ``cells`` filled cells probably hold."""
            meanwhile(round(cells * self._valid_share), time_left)

        rollout = self.rollout
        self.steps = self._fill(actors, progress, meanwhile_by_cells, is_due)
        rollout.truncate_before_gaps()
        self._valid_share = rollout.valid_steps() / (self.steps * rollout.num_envs)

    def carry(self) -> None:  # noqa: B027 - optional
        """Moves the last observations to the start of the next rollout. Call it after the update.

        By default it does nothing, for collectors whose ``buffer`` has them there already.
        """

    def restarted(self) -> None:
        """Forgets the running episodes after all environments were replaced by new ones.

        Call it while no environment is stepping.
        """
        self._order = EpisodeOrder(self.rollout.num_envs // self.rollout.spec.agents)
        self.buffer.restarted()
        self.algorithm.restarted()

    @abstractmethod
    def _fill(
        self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile, is_due: IsDue | None
    ) -> float:
        """Fills the rollout, and returns the mean number of steps per environment or agent.

        Args:
            progress: The used fraction of ``run.total_env_steps``.
            meanwhile: Does other work before every wait. It gets the number of filled entries of
                the rollout, valid or not, and a function that returns the seconds available.
            is_due: Gets the mean number of steps so far, and returns true to end the rollout early.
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
        self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile, is_due: IsDue | None
    ) -> float:
        """Steps all environments together until the rollout is full or ``is_due`` returns true.

        Returns the number of steps per environment. It calls ``meanwhile`` before every wait.
        ``progress`` is the used fraction of ``run.total_env_steps``.
        """
        algorithm = self.algorithm
        rollout = self.buffer
        report = self._report

        def wait(actor: Actor, rows: int) -> None:
            """Calls ``meanwhile`` for ``rows`` steps, waits for ``actor``, reports its episodes."""
            meanwhile(rows * rollout.num_envs, actor.time_left)
            with report.timed("env_step"):
                report.episodes(self._order.step(actor.wait()))

        with report.timed("inference"):
            algorithm.begin(rollout, progress)
        filled = self.rollout.num_steps
        for t in range(filled):
            if t > 0:
                wait(actors[0], t)
                if is_due is not None and is_due(t):
                    filled = t
                    break
            for actor in actors:
                start, stop = actor.columns.start, actor.columns.stop
                if t > 0 and actor.busy:
                    wait(actor, t)
                with report.timed("inference"):
                    rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
                with report.timed("env_step"):
                    actor.send_actions(t)
        for actor in actors:
            if actor.busy:
                wait(actor, filled)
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
        algorithm.reuse_activations = False  # Some activations would come from older parameters.
        algorithm.executor.acting_batches_vary = True

    def _fill(
        self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile, is_due: IsDue | None
    ) -> float:
        """Steps each actor whenever it is idle, until the rollout is full or ``is_due`` is true.

        Returns the mean number of steps per environment or agent. It calls ``meanwhile`` before
        every wait. ``progress`` is the used fraction of ``run.total_env_steps``.
        """
        queue = self._queue
        report = self._report
        queue.resize(self.rollout, ends_early=is_due is not None)
        poll_s = POLL_INTERVAL_S if is_due is None else ROUND_LOOK_S
        finished_cells = 0
        while not queue.is_full():
            if is_due is not None and is_due(queue.filled_steps()):
                break
            if idle := [actor for actor in actors if not actor.busy]:
                with report.timed("inference"):
                    self._act(idle, progress)
                with report.timed("env_step"):
                    for actor in idle:
                        actor.send_actions(0)
            meanwhile(min(finished_cells, self.rollout.valid.numel()), partial(_time_left, actors))
            with report.timed("env_step"):
                for actor in ready_actors(actors, poll_s):
                    if queue.is_full():
                        break
                    report.episodes(self._order.step(actor.wait()))
                    queue.add(actor.columns)
                    finished_cells += len(actor.columns)
        steps = queue.filled_steps()
        with report.timed("env_step"):
            queue.fill_rollout()
        return steps

    def _act(self, idle: Sequence[Actor], progress: float) -> None:
        """Chooses actions for the ``idle`` actors' environments, and writes them to ``buffer``.

        It uses one forward pass, which may cover busy actors, too; their results are dropped.
        ``progress`` is the used fraction of ``run.total_env_steps``.
        """
        algorithm = self.algorithm
        current = self.buffer
        start, stop = idle[0].columns.start, idle[-1].columns.stop
        if algorithm.device.type == "cuda":  # Every other shape would need its own CUDA graph.
            start, stop = 0, current.num_envs
        busy = torch.ones(current.num_envs, dtype=torch.bool)
        for actor in idle:
            busy[actor.columns.start : actor.columns.stop] = False
        extras_of_busy = {name: tensor[0, busy] for name, tensor in current.extra.items()}
        algorithm.begin(current, progress)
        actions = algorithm.act(current, 0, start, stop).cpu()
        for name, values in extras_of_busy.items():
            current.extra[name][0, busy] = values
        for actor in idle:
            first, last = actor.columns.start, actor.columns.stop
            current.set_actions(0, first, last, actions[first - start : last - start])


def _time_left(actors: Sequence[Actor]) -> float:
    """Estimates the seconds that the learner has for other work until an actor needs actions."""
    if ready_actors(actors, 0.0):
        return 0.0
    # A step that is overdue is a slow one, and will probably last as long again.
    return min(max(abs(actor.time_left()), TOLERATED_DELAY * actor.step_s) for actor in actors)
