"""Fills rollouts: lets the algorithm choose actions, and hands them to the actors.

``LockStep`` steps all environments together. That is the fastest way for fast environments, and the only one whose results don't depend on
timing. ``FirstReady`` lets no worker wait for another.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial

import torch

from zpala.node.actor import Actor, ready_actors
from zpala.node.episode_order import EpisodeOrder
from zpala.node.metrics import Report
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.rollout import Rollout
from zpala.rl.step_queue import StepQueue
from zpala.system.threads import LOOK_S

TOLERATED_DELAY = 0.05  # share of its mean step for which an environment may have to wait for an optional optimiser step

# Is called before every wait, with the env_steps of the rollout so far and a function that returns the seconds until the wait would end.
Meanwhile = Callable[[int, Callable[[], float]], None]


class Collector(ABC):
    """Fills ``rollout`` with the steps of the actors' environments, and reports their episodes. Only the learner's thread uses it.

    Attributes:
        buffer: The rollout that the actors write into. Its row 0 gets their first observations.
    """

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        self.algorithm = algorithm
        self.rollout = rollout
        self.buffer = rollout
        self._report = report
        self._order = EpisodeOrder(rollout.num_envs // rollout.spec.agents)
        self._valid_share = 1.0  # the share of the last rollout's cells that were env_steps

    def collect(self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile) -> None:
        """Fills the rollout. ``progress`` is the used share of the run's budget, in [0, 1]. Raises the errors of ``Actor.wait``."""
        rollout = self.rollout
        self._fill(actors, progress, lambda cells, time_left: meanwhile(round(cells * self._valid_share), time_left))
        rollout.truncate_before_gaps()
        self._valid_share = rollout.valid_steps() / rollout.valid.numel()

    def restarted(self) -> None:
        """Call after new actors have replaced all old ones, while no step was under way."""
        self._order = EpisodeOrder(self.rollout.num_envs // self.rollout.spec.agents)
        self.buffer.restarted()
        self.algorithm.restarted()

    @abstractmethod
    def _fill(self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile) -> None:
        """Fills the rollout. ``meanwhile`` takes the number of filled cells."""


class LockStep(Collector):
    """Fills one row after the other. While the environments of one actor step, the learner acts for those of the next."""

    def _fill(self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile) -> None:
        algorithm, rollout, report = self.algorithm, self.rollout, self._report

        def wait(actor: Actor, rows: int) -> None:
            meanwhile(rows * rollout.num_envs, actor.time_left)
            with report.timed("env_step"):
                report.episodes(self._order.step(actor.wait()))

        with report.timed("inference"):
            algorithm.begin(rollout, progress)
        for t in range(rollout.num_steps):
            for actor in actors:
                start, stop = actor.columns.start, actor.columns.stop
                if t > 0:
                    wait(actor, t)
                with report.timed("inference"):
                    rollout.set_actions(t, start, stop, algorithm.act(rollout, t, start, stop))
                with report.timed("env_step"):
                    actor.send_actions(t)
        for actor in actors:
            wait(actor, rollout.num_steps)


class FirstReady(Collector):
    """Acts, in one batch, for the actors that are ready. Steps that are under way continue during the update. See ``StepQueue``."""

    def __init__(self, algorithm: Algorithm, rollout: Rollout, report: Report) -> None:
        super().__init__(algorithm, rollout, report)
        self._queue = StepQueue(rollout, algorithm.per_step(), algorithm.device)
        self.buffer = self._queue.current
        algorithm.reuse_activations = False  # some are those of older parameters
        algorithm.executor.acting_batches_vary = True

    def _fill(self, actors: Sequence[Actor], progress: float, meanwhile: Meanwhile) -> None:
        queue, report = self._queue, self._report
        finished_cells = 0
        while not queue.is_full():
            if idle := [actor for actor in actors if not actor.busy]:
                with report.timed("inference"):
                    self._act(idle, progress)
                with report.timed("env_step"):
                    for actor in idle:
                        actor.send_actions(0)
            meanwhile(min(finished_cells, self.rollout.valid.numel()), partial(_time_left, actors))
            with report.timed("env_step"):
                for actor in ready_actors(actors, LOOK_S):
                    if queue.is_full():
                        break
                    report.episodes(self._order.step(actor.wait()))
                    queue.add(actor.columns)
                    finished_cells += len(actor.columns)
        with report.timed("env_step"):
            queue.fill_rollout()

    def _act(self, idle: Sequence[Actor], progress: float) -> None:
        """Writes the actions of the ``idle`` actors. The batch spans their columns; results for busy ones between them are dropped."""
        algorithm, current = self.algorithm, self.buffer
        start, stop = idle[0].columns.start, idle[-1].columns.stop
        if algorithm.device.type == "cuda":  # every other shape would need a CUDA graph of its own
            start, stop = 0, current.num_envs
        busy = torch.ones(current.num_envs, dtype=torch.bool)
        for actor in idle:
            busy[actor.columns.start : actor.columns.stop] = False
        kept = {name: tensor[0, busy] for name, tensor in current.extra.items()}
        algorithm.begin(current, progress)
        actions = algorithm.act(current, 0, start, stop).cpu()
        for name, values in kept.items():
            current.extra[name][0, busy] = values
        for actor in idle:
            first, last = actor.columns.start, actor.columns.stop
            current.set_actions(0, first, last, actions[first - start : last - start])


def _time_left(actors: Sequence[Actor]) -> float:
    """Returns the seconds that the learner can spend without a notable delay of any actor."""
    if ready_actors(actors, 0.0):
        return 0.0
    # A step that is overdue is a slow one, and will probably last as long again.
    return min(max(abs(actor.time_left()), TOLERATED_DELAY * actor.step_s) for actor in actors)
