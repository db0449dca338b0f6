"""Keeps the environments stepping while the device acts and learns.

Two rollout buffers take turns. Each group of environments moves through their rows at its own pace, and gets its next
actions as soon as it has stepped. While A2C learns from one buffer, the groups begin to fill the other, with the
parameters from before that update. No group enters a third rollout. So with K optimiser steps per update, an action is
at most 2 K - 1 optimiser steps old when it is learned from.

The update still begins and ends within ``Updater.learn``. So peers, checkpoints and callbacks see only whole updates.
"""

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.experience.log import ExperienceLog
from zpala.experience.strategies.strategy import GossipLink
from zpala.node.loop.collectors import SteppingCollector, new_rollout
from zpala.node.loop.updates import Updater
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.learning.acting_copy import ActingCopy
from zpala.rl.rollout import Rollout

# If the timing must not matter, the environments make this share of the next rollout during an update.
FIXED_SHARE = 0.4


class OverlappingCollector(SteppingCollector):
    """Fills A2C's rollouts with ``acting``. The environments must not run in workers, so no step is logged.

    With ``is_fixed``, they make the same number of steps during every update. Otherwise they step until it has ended.
    """

    def __init__(self, updates: Updater, log: ExperienceLog, slots: int, acting: ActingCopy, *, is_fixed: bool) -> None:
        self._rows = rows = log.strategy.settings.num_steps
        super().__init__(updates, log, rows, slots)
        assert isinstance(self.algorithm, A2C)  # noqa: S101
        self.algorithm.while_learning = self._step_ahead
        self._acting = acting
        self._acting_version = 0  # the number of this process's updates that the acting parameters contain
        self._is_fixed = is_fixed
        # Rollouts are numbered from 0. The pool writes its first observations into ``self.buffer``, as rollout -1.
        self._buffers = new_rollout(self.algorithm, log.format.spec, rows, slots), self.buffer
        self._failure: Exception | None = None  # an error of the pool, which waits for the end of the update

    def attach(self, pool: EnvironmentPool) -> Tensor:
        self._filled = 0  # the number of complete rollouts
        self._begun = 0  # the number of rollouts that any group has entered
        self._sent = [0] * len(pool.groups)  # the number of steps that each group has begun
        # For each buffer, the versions of the acting parameters, and the episodes that have ended.
        self._versions = np.zeros((2, self._rows, len(pool.groups)), np.int64)
        self._episodes: tuple[list[Episode], list[Episode]] = [], []
        return super().attach(pool)

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, int]:
        if self._failure is not None:
            raise self._failure
        turn = self._filled % 2
        rollout = self._buffers[turn]
        begin = self._filled * self._rows
        end = begin + self._rows
        limit = end + self._rows_ahead()
        with self.report.timed("inference"):
            self._acting.refresh()
        self._acting_version = self.progress.updates
        self._send(limit)
        with self.report.timed("learn"):
            self.algorithm.optimizer.catch_up()  # The device has nothing else to learn now.
        while (finished := self._finished_steps()) < end:
            self.progress.open_env_steps = max(0, finished - begin) * rollout.num_envs
            meanwhile()
            self.report.collecting(rollout)
            self._receive()
            self._send(limit)
        self._filled += 1
        self._record_episodes(turn)
        self._report_lag(self._versions[turn])
        return rollout, self._finish(rollout)

    def release_episodes(self) -> None:
        for turn in (self._filled % 2, (self._filled + 1) % 2):
            self._record_episodes(turn)
        super().release_episodes()

    def log_last_steps(self) -> None:
        pass

    def _rows_ahead(self) -> int:
        return math.ceil(FIXED_SHARE * self._rows) if self._is_fixed else self._rows

    def _step_ahead(self) -> None:
        """Steps the environments into the next rollout while the device learns from the last one."""
        limit = self._filled * self._rows + self._rows_ahead()
        has_learned = _completion(self.algorithm.device) if not self._is_fixed else lambda: False
        with self.report.untimed("learn"):
            try:
                self._send(limit)
                while min(self._sent) < limit and not has_learned():
                    self._receive()
                    self._send(limit)
            except Exception as error:
                self._failure = error

    def _send(self, limit: int) -> None:
        """Begins a step in each group that waits for actions, unless it has begun ``limit`` steps."""
        pool = self.pool
        for index in sorted(range(len(self._sent)), key=self._sent.__getitem__):
            group = pool.groups[index]
            if self._sent[index] >= limit or not pool.has_stepped([group]):
                continue
            number, t = divmod(self._sent[index], self._rows)
            rollout, previous = self._buffers[number % 2], self._buffers[1 - number % 2]
            with self.report.timed("inference"):
                if number == self._begun:
                    self._acting.begin(rollout, self.progress.fraction)
                    self._begun += 1
                self._acting.act(rollout, t, group.columns, previous)
            self._versions[number % 2, t, index] = self._acting_version
            self._sent[index] += 1
            with self.report.timed("env_step"):
                pool.send([group], rollout.action(t, 0, rollout.num_envs), rollout.row(t, 0, rollout.num_envs))

    def _receive(self) -> None:
        """Waits briefly for any group. An episode goes to the rollout in which it has ended, whatever the timing."""
        with self.report.timed("env_step"):
            episodes = self.pool.recv().episodes
        for episode in episodes:
            slot = episode.environment * self.buffer.spec.agents
            sent = next(n for n, group in zip(self._sent, self.pool.groups, strict=True) if slot < group.columns.stop)
            self._episodes[(sent - 1) // self._rows % 2].append(episode)

    def _finished_steps(self) -> int:
        """Returns the number of steps that the slowest group has finished."""
        groups = zip(self._sent, self.pool.groups, strict=True)
        return min(sent if self.pool.has_stepped([group]) else sent - 1 for sent, group in groups)

    def _record_episodes(self, turn: int) -> None:
        self._record(sorted(self._episodes[turn], key=lambda episode: episode.environment))
        self._episodes[turn].clear()

    def _report_lag(self, versions: np.ndarray) -> None:
        """Reports the optimiser steps between acting and learning. The columns are learned from in their order."""
        steps = self.algorithm.steps_per_update
        ages = steps * (self.progress.updates - versions)
        last_steps = np.ceil(np.arange(1, len(self._sent) + 1) * steps / len(self._sent)) - 1
        self.report.batch = {
            "batch/policy_lag_mean": round(float(ages.mean()) + (steps - 1) / 2, 2),
            "batch/policy_lag_max": int((ages + last_steps).max()),
        }


def _completion(device: torch.device) -> Callable[[], bool]:
    """Returns a function that tells, without waiting, whether the GPU has done the learner's work so far."""
    is_done: Callable[[], bool] = torch.cuda.current_stream(device).record_event().query
    return is_done
