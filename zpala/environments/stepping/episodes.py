"""Tracks episode returns and lengths in the pool, so they survive the loss of an instance or its worker."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Episode(NamedTuple):
    """The result of an episode."""

    environment: int
    return_: float  # the sum of its rewards, before any wrapper or clipping changed them
    length: int
    metrics: Mapping[str, float] = {}  # see ``episode_metrics.py``
    env_args: Mapping[str, Any] = {}  # the overrides of ``EnvironmentPool.set_args`` at the episode's start
    crashed: bool = False
    seed: int | None = None  # None unless the pool seeds every episode


class EpisodeTracker:
    """Sums the rewards and steps of each environment's running episode."""

    def __init__(self, num_envs: int, seed_after: Callable[[int], int]) -> None:
        self._seed_after = seed_after
        self.positions = np.zeros((num_envs, 3), np.int64)  # see ``EnvironmentPool.positions``
        self._restarts, self._episodes, self.lengths = self.positions.T
        self._restarts[:] = -1
        self.longest = 0  # the longest episode that has ended, by a crash or not
        self._returns = np.zeros(num_envs)
        # Each environment's total steps in completed episodes since its instance was created.
        self._earlier_steps = np.zeros(num_envs, np.int64)
        self._args: list[Mapping[str, Any]] = [{}] * num_envs
        self._seeds: list[int | None] = [None] * num_envs

    def started(self, environment: int, args: Mapping[str, Any], seed: int | None = None) -> None:
        """Records that a new environment instance has begun its first episode, with attribute overrides ``args``."""
        self._restarts[environment] += 1
        self._earlier_steps[environment] = 0
        self._args[environment] = args
        self._seeds[environment] = seed

    def add(self, environments: slice | int, rewards: Any, stepped: NDArray[np.bool_] | bool) -> None:
        self._returns[environments] += rewards
        self.lengths[environments] += stepped

    def steps_since_start(self, environment: int) -> int:
        """Returns the steps that the environment has made since its instance was created."""
        return int(self._earlier_steps[environment] + self.lengths[environment])

    def running(self, environment: int) -> Episode:
        return_ = float(self._returns[environment])
        length = int(self.lengths[environment])
        return Episode(environment, return_, length, {}, self._args[environment], seed=self._seeds[environment])

    def next_seed(self, environment: int) -> int | None:
        """Returns the seed of the next episode, or None if the running episode has no seed."""
        seed = self._seeds[environment]
        return None if seed is None else self._seed_after(seed) % 2**31

    def end(self, environment: int, next_args: Mapping[str, Any]) -> Episode:
        """Ends the running episode and returns it. The next episode has the attribute overrides ``next_args``."""
        episode = self.running(environment)
        self.longest = max(self.longest, episode.length)
        self._earlier_steps[environment] += episode.length
        if episode.length:
            self._episodes[environment] += 1
        self._returns[environment] = 0.0
        self.lengths[environment] = 0
        self._args[environment] = next_args
        self._seeds[environment] = self.next_seed(environment)
        return episode
