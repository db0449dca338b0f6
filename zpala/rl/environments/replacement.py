"""Steps groups of environments in lock step, and replaces the simulators that crash.

A group is the environments of one worker, or all environments of the calling thread. A crashed
instance is replaced within its group if the others are unharmed. The whole group is replaced if it
is a vector environment, a worker that died or hangs, or a worker with only one instance.

In the rollout, the failed step is marked as not valid, and its next observation is the first one of
the new instance. So the episode is truncated at its last good observation. With a crash penalty,
the failed step is a valid, terminal step instead.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import cycle, islice, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from zpala.errors import ConfigError, Interrupted, UnsupportedEnvironment
from zpala.rl.environments.crashes import Crash, CrashMonitor
from zpala.rl.environments.stepping import Crashed, Environments, Episode, StepRow
from zpala.rl.environments.workers import WorkerEnvironments
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.seeding import next_seed
from zpala.system.threads import POLL_INTERVAL_S

# The pause after the first failed replacement. It doubles with every further failure, because a
# port or a licence may need time to become free.
_PAUSE_S = 0.2


class ReplacingEnvironments(Environments):
    """A batch of environments that replaces crashed simulators with new ones during a step.

    The environments are divided into groups. A group is the environments of one worker process, or
    all environments if there are no workers.

    Args:
        create: A function that creates one group from its slice of environment indices and its
            seeds.
        seeds: One seed for each environment.
        groups: The number of groups that the environments are divided into.
        monitor: Logs the crashes, and raises EnvironmentFailed if there are too many. Without a
            monitor, the first crash raises that error.
        alive: A heartbeat callback, called while waiting between attempts to replace a simulator.
    """

    def __init__(
        self,
        create: Callable[[slice, list[int]], Environments],
        seeds: Sequence[int],
        groups: int,
        monitor: CrashMonitor | None,
        alive: Callable[[], None],
    ) -> None:
        self.num_envs = len(seeds)
        self._create = create
        self._seeds = list(seeds)
        self._monitor = monitor
        self._alive = alive
        self._args: Mapping[str, Any] = {}
        self._statistics_frozen = False
        edges = [len(seeds) * number // groups for number in range(groups + 1)]
        self._shares = [slice(start, stop) for start, stop in pairwise(edges)]
        self._groups: list[Environments] = []
        try:
            for share in self._shares:
                self._groups.append(create(share, self._seeds[share]))
            for number in range(groups):
                self._wait_until_created(number)
        except BaseException:
            self.close()
            raise
        self.spec = self._groups[0].spec
        if self.spec.fixed_num_envs:
            self.num_envs = self.spec.fixed_num_envs
            self._shares = [slice(0, self.num_envs)]
        self.resets_on_next_step = self._groups[0].resets_on_next_step
        self.indices = [index for group in self._groups for index in group.indices]
        self._columns = [self._columns_of(share.start, share.stop) for share in self._shares]

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Resets all environments, and writes their first observations into ``observation_out``.

        A simulator that crashes is replaced. Without a ``CrashMonitor``, it raises ``Crashed``.
        """
        for worker in self._workers():
            worker.begin_reset()
        for number, columns in enumerate(self._columns):
            try:
                self._groups[number].reset(observation_out[columns])
            except Crashed as crashed:
                if self._monitor is None:
                    raise
                self._monitor.replacement_failed(crashed.crashes[0], attempts=0)
                self._replace(self._monitor, number, crashed.crashes, observation_out[columns])
        self._collect_wrapper_states()

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps all environments, writes the results into ``row``, and returns ended episodes.

        A simulator that crashes is replaced. Without a ``CrashMonitor``, it raises ``Crashed``.
        """
        if len(self._groups) == 1:  # Slicing the arrays would slow fast environments down.
            ended = self._step_group(0, actions, row)
            self.recent_wrapper_states = self._groups[0].recent_wrapper_states
            return ended
        for group, columns in zip(self._groups, self._columns, strict=True):
            if isinstance(group, WorkerEnvironments):
                group.begin_step(actions[columns])
        episodes: list[Episode] = []
        for number, (share, columns) in enumerate(zip(self._shares, self._columns, strict=True)):
            group_row = StepRow._make(array[columns] for array in row)
            ended = self._step_group(number, actions[columns], group_row)
            episodes += [
                episode._replace(environment=share.start + episode.environment) for episode in ended
            ]
        self._collect_wrapper_states()
        return episodes

    def running(self, environment: int) -> Episode:
        """Returns the return and length so far of the current episode of ``environment``."""
        number = next(
            number for number, share in enumerate(self._shares) if environment < share.stop
        )
        index_in_group = environment - self._shares[number].start
        episode = self._groups[number].running(index_in_group)
        return episode._replace(environment=environment)

    def wrapper_states(self) -> list[WrapperState]:
        """Returns the state of each environment's wrappers, such as normalisation statistics.

        The list is empty if no wrapper has any state.
        """
        return [state for group in self._groups for state in group.wrapper_states()]

    def load_wrapper_states(self, states: Sequence[WrapperState], *, fixed: bool = False) -> None:
        """Loads saved states, such as normalisation statistics, into the environments' wrappers.

        ``states`` is repeated if there are more environments. ``fixed`` freezes the statistics.
        """
        self._statistics_frozen = fixed
        repeated = list(islice(cycle(states), self.num_envs))
        for group, share in zip(self._groups, self._shares, strict=True):
            group.load_wrapper_states(repeated[share], fixed=fixed)

    def set_args(self, args: Mapping[str, Any], kept: Collection[str] = ()) -> None:
        """Sets the attributes ``args`` of every environment at its next reset.

        The names in ``kept`` were set by an earlier call, and are not set again. Simulators that
        replace crashed ones get all of ``args``.
        """
        for group in self._groups:
            group.set_args(args, kept)
        self._args = args

    def close(self) -> None:
        """Closes all environments, and ends their worker processes."""
        for worker in self._workers():
            worker.begin_close()
        for group in self._groups:
            group.close()

    def _wait_until_created(self, number: int) -> None:
        """Waits until worker ``number`` has created its environments; restarts it on failure.

        A second attempt can succeed, because simulators that start together may compete for a port.
        """
        attempts = 0
        while isinstance(worker := self._groups[number], WorkerEnvironments):
            try:
                worker.wait_until_created()
                return
            except Crashed as crashed:
                if self._monitor is None:
                    raise
                self._monitor.replacement_failed(crashed.crashes[0], attempts)
            worker.close()
            attempts += 1
            self._pause(attempts)
            share = self._shares[number]
            self._groups[number] = self._create(share, self._seeds[share])

    def _workers(self) -> list[WorkerEnvironments]:
        """Returns the object that controls each worker process. It is empty without workers."""
        return [group for group in self._groups if isinstance(group, WorkerEnvironments)]

    def _columns_of(self, start: int, stop: int) -> slice:
        """Returns the slice of a batch that belongs to environments ``start`` to ``stop - 1``.

        A batch has one entry per agent, so a multi-agent environment takes several entries.
        """
        return slice(self.spec.columns(start), self.spec.columns(stop))

    def _collect_wrapper_states(self) -> None:
        """Gathers the cached wrapper states of all environments in ``recent_wrapper_states``.

        These states, such as normalisation statistics, are not read from the simulators again.
        """
        self.recent_wrapper_states = [
            state for group in self._groups for state in group.recent_wrapper_states
        ]

    def _step_group(self, number: int, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps one group of environments, replaces crashed ones, and returns ended episodes.

        Args:
            number: The index of the group. A group is one worker's environments, or all of them if
                there are no workers.
            actions: The actions of this group only.
            row: The arrays that receive this group's results.

        Returns:
            The episodes, with environment indices that count from 0 within the group.
        """
        group = self._groups[number]
        monitor = self._monitor
        if monitor is None:
            return group.step(actions, row)
        acting = group.acting()
        try:
            episodes = group.step(actions, row)
        except Crashed as crashed:
            return self._recover(monitor, number, crashed, acting, row)
        if episodes:
            monitor.episodes_finished(len(episodes))
        elif not monitor.has_finished:
            lengths = (group.running(environment).length for environment in range(group.num_envs))
            monitor.episode_reached(max(lengths))
        return episodes

    def _recover(
        self,
        monitor: CrashMonitor,
        number: int,
        crashed: Crashed,
        acting: NDArray[np.bool_],
        row: StepRow,
    ) -> list[Episode]:
        """Replaces the simulators that crashed in a step, and corrects that step's results.

        A failed step is marked as invalid. With a crash penalty, it becomes a terminal step with a
        negative reward instead.

        Args:
            monitor: Counts the crashes, and raises EnvironmentFailed if there are too many.
            number: The index of the group of environments (one worker's, or all) that was stepped.
            crashed: The error that the step raised.
            acting: True for each environment or agent whose step would otherwise have been valid.
            row: The group's results of the step, which are changed in place.

        Returns:
            The episodes that ended in this step, normally or by a crash.
        """
        group = self._groups[number]
        running = [group.running(environment) for environment in range(group.num_envs)]
        episodes = list(crashed.episodes)
        finished = {episode.environment for episode in episodes}
        failed = {crash.environment for crash in crashed.crashes}
        longest = max(episode.length for episode in running)
        monitor.episode_reached(longest)
        # The monitor counts a finished episode as crashed if the reset after it failed.
        if unharmed := finished - failed:
            monitor.episodes_finished(len(unharmed))
        for crash in crashed.crashes:
            length = longest if crash.environment is None else running[crash.environment].length
            monitor.crashed(crash, length)
        penalised = {crash.environment for crash in crashed.crashes if monitor.penalises(crash)}

        replaced = self._replace(monitor, number, crashed.crashes, row.next_observation)
        for environment in sorted(replaced - finished):
            columns = self._columns_of(environment, environment + 1)
            episode = running[environment]._replace(crashed=True)
            row.valid[columns] = row.terminated[columns] = row.truncated[columns] = False
            row.reward[columns] = 0.0
            if monitor.penalty is not None and environment in penalised:
                row.valid[columns] = row.terminated[columns] = acting[columns]
                row.reward[columns] = np.where(acting[columns], -monitor.penalty, 0.0)
                # The value of a terminal observation isn't used, but it must be finite.
                row.final_observation[columns] = row.next_observation[columns]
                episode = episode._replace(
                    return_=episode.return_ - monitor.penalty, length=episode.length + 1
                )
            if episode.length or environment in failed or None in failed:
                episodes.append(episode)
        return episodes

    def _replace(
        self,
        monitor: CrashMonitor,
        number: int,
        crashes: Sequence[Crash],
        observation_out: NDArray[Any],
    ) -> set[int]:
        """Replaces the simulators in ``crashes``, and retries until all have begun an episode.

        They belong to group ``number``, which is one worker's environments, or all environments.
        The whole group is replaced if single simulators can't be. The first observations go into
        ``observation_out``. ``monitor`` raises EnvironmentFailed after too many failed attempts.

        Returns:
            The indices, within the group, of all environments that were replaced.
        """
        replaced: set[int] = set()
        attempts = 0
        while True:
            group = self._groups[number]
            if group.can_renew and not any(crash.fatal for crash in crashes):
                lost = [crash.environment for crash in crashes if crash.environment is not None]
                replaced.update(lost)
                crashes = []
                for environment in lost:
                    crashes += self._renew(number, environment, observation_out)
            else:
                replaced.update(range(group.num_envs))
                crashes = self._replace_group(number, observation_out)
            if not crashes:
                return replaced
            attempts += 1
            monitor.replacement_failed(crashes[0], attempts)
            self._pause(attempts)

    def _renew(
        self, number: int, environment: int, observation_out: NDArray[Any]
    ) -> Sequence[Crash]:
        """Makes one attempt to recreate a crashed simulator and reset it with a new seed.

        ``number`` is the index of its group (one worker's environments, or all), and
        ``environment`` is its index in that group. ``observation_out`` gets its first observation.
        The result has the crashes of this attempt, and is empty on success.
        """
        position = self._shares[number].start + environment
        self._seeds[position] = next_seed(self._seeds[position])
        try:
            self._groups[number].renew(environment, self._seeds[position], observation_out)
        except Crashed as crashed:
            return crashed.crashes
        return []

    def _replace_group(self, number: int, observation_out: NDArray[Any]) -> Sequence[Crash]:
        """Closes, recreates and resets all simulators of worker ``number``, or of this thread.

        They get new seeds, the old wrapper states and the attributes from ``set_args``.
        ``observation_out`` gets their first observations. The result has the crashes of this
        attempt, and is empty on success.
        """
        old = self._groups[number]
        share = self._shares[number]
        old.close()  # The new instances need the same ports and licences.
        self._seeds[share] = [next_seed(seed) for seed in self._seeds[share]]
        try:
            new = self._create(share, self._seeds[share])
        except (ConfigError, Interrupted):
            raise
        except (Exception, SystemExit) as error:
            where = f"creating environment {old.indices[0]} ({self.spec.id}):"
            return [Crash.of(error, None, where, fatal=True)]
        self._groups[number] = new
        new.load_wrapper_states(old.recent_wrapper_states, fixed=self._statistics_frozen)
        args_are_set = _try_set_args(new, self._args)
        crashes: Sequence[Crash] = []
        try:
            new.reset(observation_out)
        except Crashed as crashed:
            crashes = crashed.crashes
        if not args_are_set:  # An attribute may exist only after a reset.
            _try_set_args(new, self._args)
        return crashes

    def _pause(self, attempts: int) -> None:
        """Sleeps after ``attempts`` failures, with exponential backoff, and sends heartbeats."""
        deadline = time.monotonic() + _PAUSE_S * 2 ** (attempts - 1)
        while time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            self._alive()


def _try_set_args(environments: Environments, args: Mapping[str, Any]) -> bool:
    """Schedules the attributes ``args`` for the next reset of ``environments``.

    Returns True on success, and False if an attribute doesn't exist or can't be changed.
    """
    try:
        environments.set_args(args)
    except UnsupportedEnvironment:
        return False
    return True
