"""Lets the actor threads choose their own actions, so that the environments keep stepping while the learner works.

Two rollout buffers take turns. Each actor plays its columns of one rollout at its own pace, tells the learner, and goes
on with the other buffer. Before each step, it takes the parameters that the learner has published last. The learner
frees a buffer only after it has learned from it. So with K optimiser steps per update, an action is at most 2 K - 1
optimiser steps old when it is learned from.

Actors change neither the model nor the run's counters. So peers, checkpoints and callbacks see only whole updates.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import ActorEnvGroup, EnvironmentPool
from zpala.experience.log import ExperienceLog
from zpala.experience.strategies.strategy import GossipLink
from zpala.node.loop.collectors import SteppingCollector, new_rollout
from zpala.node.loop.updates import Updater
from zpala.rl.algorithms.a2c import A2C
from zpala.rl.learning.acting_policy import ACTIONS, ActingPolicy
from zpala.rl.learning.executor import sleep_until_done
from zpala.rl.rollout import Rollout
from zpala.rl.step_outputs import EnvStepOutputs

# If the timing must not matter, the actors play this share of the next rollout before an update.
FIXED_SHARE = 0.4


class _Published(NamedTuple):
    """A copy of the learner's parameters for the actors."""

    parameters: Tensor
    updates: int  # the number of this process's updates that they contain


class _Cells(NamedTuple):
    """Views of one actor's columns in one row of a buffer."""

    observations: Tensor
    noise: NDArray[np.float32]
    chosen: dict[str, NDArray[Any]]  # for the results of ``ActingPolicy.act``
    version: NDArray[np.int64]
    outputs: EnvStepOutputs


class _Buffer:
    """A rollout, and the rest of the host's memory that its actors use."""

    def __init__(self, rollout: Rollout, algorithm: A2C) -> None:
        is_pinned = algorithm.device.type == "cuda"
        cells = rollout.valid.shape
        self.rollout = rollout
        self.noise = torch.zeros((*cells, *algorithm.policy.noise_shape), dtype=torch.float32)
        self.extra = {
            name: torch.zeros(tensor.shape, dtype=tensor.dtype, pin_memory=is_pinned)
            for name, tensor in rollout.extra.items()
        }
        self.versions = np.zeros(cells, np.int64)  # see ``_Published.updates``
        self.episodes: list[Episode] = []

    def cells(self, t: int, columns: slice) -> _Cells:
        chosen = {ACTIONS: self.rollout.actions, **self.extra}
        return _Cells(
            self.rollout.observations[t, columns],
            self.noise[t, columns].numpy(),
            {name: tensor[t, columns].numpy() for name, tensor in chosen.items()},
            self.versions[t, columns],
            self.rollout.row(t, columns.start, columns.stop),
        )


class _Player:
    """Plays one group of environments. Its steps are numbered from 0, across all rollouts."""

    def __init__(
        self, pool: EnvironmentPool, group: ActorEnvGroup, policy: ActingPolicy, rows: list[list[_Cells]]
    ) -> None:
        self.played = 0  # the number of finished steps. Only the actor's thread writes it.
        self.reported = 0  # the number of steps that the learner has been told of
        self._pool = pool
        self._group = group
        self._policy = policy
        self._rows = rows  # by buffer and row
        self._last = rows[-1][-1].outputs

    def play(self, stop: int, newest: Callable[[], _Published]) -> tuple[int, list[Episode]]:
        """Plays until ``stop`` steps are finished, in the actor's thread. Returns ``stop`` and the ended episodes."""
        episodes = []
        while self.played < stop:
            number, t = divmod(self.played, len(self._rows[0]))
            cells = self._rows[number % 2][t]
            last = self._last
            if t == 0:
                cells.observations.numpy()[...] = last.next_observation
            parameters, cells.version[...] = newest()
            for name, values in self._policy.act(parameters, cells.observations, cells.noise, last).items():
                cells.chosen[name][...] = values
            episodes += self._pool.step_in_actor(self._group, cells.chosen[ACTIONS], cells.outputs)
            self._last = cells.outputs
            self.played += 1
        return stop, episodes


class OverlappingCollector(SteppingCollector):
    """Fills A2C's rollouts in the actor threads. The environments must not run in workers, so no step is logged.

    With ``is_fixed``, the actors pause during each update, and always at the same step. Their parameters then lag about
    as much as otherwise, but no result depends on the timing.
    """

    algorithm: A2C
    _published: _Published

    def __init__(self, updates: Updater, log: ExperienceLog, slots: int, *, is_fixed: bool) -> None:
        self._rows = rows = log.strategy.settings.num_steps
        super().__init__(updates, log, rows, slots)
        self._is_fixed = is_fixed
        device = self.algorithm.device
        # Rollouts are numbered from 0. The pool writes its first observations into ``self.buffer``, as rollout -1.
        other = new_rollout(self.algorithm, log.format.spec, rows, slots)
        self._buffers = _Buffer(other, self.algorithm), _Buffer(self.buffer, self.algorithm)
        # Both rollouts share their memory on the device, so that one graph learns from both.
        other.extra = self.buffer.extra
        if device.type == "cuda":
            frames = torch.empty_like(other.observations[:-1], device=device)
            other.device_observations = self.buffer.device_observations = frames

    def attach(self, pool: EnvironmentPool) -> Tensor:
        observations = super().attach(pool)
        self._filled = 0  # the number of complete rollouts
        self._ordered = 0  # the number of steps that each actor has been asked for
        self._players = {
            group: _Player(
                pool,
                group,
                ActingPolicy(self.algorithm, self.buffer, group.columns),
                [[buffer.cells(t, group.columns) for t in range(self._rows)] for buffer in self._buffers],
            )
            for group in pool.groups
        }
        return observations

    def collect(self, link: GossipLink, meanwhile: Callable[[], None]) -> tuple[Rollout, int]:
        buffer = self._buffers[self._filled % 2]
        rollout = buffer.rollout
        players = self._players.values()
        begin = self._filled * self._rows
        end = begin + self._rows
        limit = end + (math.ceil(FIXED_SHARE * self._rows) if self._is_fixed else self._rows)
        with self.report.timed("inference"):
            self._publish()
            self._order(limit)
        with self.report.timed("learn"):
            self.algorithm.optimizer.catch_up()  # The device has nothing else to learn now.
        while True:
            rows = min(end, *(player.played for player in players)) - begin
            self.progress.open_env_steps = rows * rollout.num_envs
            meanwhile()
            self.report.collecting(rollout)
            if min(player.reported for player in players) >= (limit if self._is_fixed else end):
                break
            with self.report.timed("env_step"):
                self._receive()
        self._filled += 1
        self._record_episodes(buffer)
        self._report_lag(buffer.versions)
        with self.report.timed("learn"):
            self._upload(buffer)
        return rollout, self._finish(rollout)

    def release_episodes(self) -> None:
        for number in (self._filled, self._filled + 1):
            self._record_episodes(self._buffers[number % 2])
        super().release_episodes()

    def log_last_steps(self) -> None:
        pass

    def _publish(self) -> None:
        parameters = self.algorithm.flat.parameters.clone()
        sleep_until_done(parameters.device)  # This also ends all uploads from the buffer that the actors get next.
        self._published = _Published(parameters, self.progress.updates)

    def _order(self, limit: int) -> None:
        """Asks each actor to play on until it has made ``limit`` steps, and to report at the end of each rollout."""
        algorithm = self.algorithm
        while self._ordered < limit:
            number, t = divmod(self._ordered, self._rows)
            if t == 0:
                noise = algorithm.policy.noise(self.buffer.valid.shape, algorithm.generator, algorithm.device)
                self._buffers[number % 2].noise.copy_(noise)
            self._ordered = min(limit, (number + 1) * self._rows)
            for group, player in self._players.items():
                self.pool.delegate(group, partial(player.play, self._ordered, lambda: self._published))

    def _receive(self) -> None:
        """Waits briefly for any actor. An episode goes to the rollout in which it has ended, whatever the timing."""
        for group, (steps, episodes) in self.pool.delegated_results():
            self._players[group].reported = steps
            self._buffers[(steps - 1) // self._rows % 2].episodes += episodes

    def _upload(self, buffer: _Buffer) -> None:
        rollout = buffer.rollout
        if rollout.device_observations is not None:
            rollout.device_observations.copy_(rollout.observations[:-1], non_blocking=True)
        for name, tensor in buffer.extra.items():
            rollout.extra[name].copy_(tensor, non_blocking=True)

    def _record_episodes(self, buffer: _Buffer) -> None:
        self._record(sorted(buffer.episodes, key=lambda episode: episode.environment))
        buffer.episodes.clear()

    def _report_lag(self, versions: NDArray[np.int64]) -> None:
        """Reports the optimiser steps between acting and learning. The columns are learned from in their order."""
        steps = self.algorithm.steps_per_update
        width = versions.shape[1]
        ages = steps * (self.progress.updates - versions) + np.arange(width) * steps // width
        self.report.batch = {
            "batch/policy_lag_mean": round(float(ages.mean()), 2),
            "batch/policy_lag_max": int(ages.max()),
        }
