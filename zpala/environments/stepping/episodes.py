"""Tracks episode returns and lengths in the pool, so they survive the loss of an instance or its worker."""

from collections.abc import Callable, Iterable, Mapping
from itertools import repeat
from operator import attrgetter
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


BY_ENVIRONMENT = attrgetter("environment")  # a key that sorts episodes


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
        self._args = np.full(num_envs, {}, object)
        self._seeds: dict[int, int] = {}  # by environment; it is empty unless the pool seeds every episode

    def started(self, environment: int, args: Mapping[str, Any], seed: int | None = None) -> None:
        """Records that a new environment instance has begun its first episode, with attribute overrides ``args``."""
        self._restarts[environment] += 1
        self._earlier_steps[environment] = 0
        self._args[environment] = args
        if seed is not None:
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
        return Episode(environment, return_, length, {}, self._args[environment], seed=self._seeds.get(environment))

    def next_seed(self, environment: int) -> int | None:
        """Returns the seed of the next episode, or None if the running episode has no seed."""
        seed = self._seeds.get(environment)
        return None if seed is None else self._seed_after(seed) % 2**31

    def end(
        self, environments: NDArray[np.intp], metrics: Iterable[Mapping[str, float]], next_args: Mapping[str, Any]
    ) -> list[Episode]:
        """Ends the running episodes of ``environments``, and returns them with their ``metrics``.

        The next episodes have the attribute overrides ``next_args``. No Python runs for each episode, unless it has a
        seed, because a batched simulator may end hundreds in one step.
        """
        indices = environments.tolist()
        lengths = self.lengths[environments]
        returns = self._returns[environments].tolist()
        seeds = map(self._seeds.get, indices)
        args = self._args[environments]
        fields = zip(indices, returns, lengths.tolist(), metrics, args, repeat(False), seeds, strict=False)
        episodes = list(map(tuple.__new__, repeat(Episode), fields, strict=False))
        self.longest = max(self.longest, int(lengths.max()))
        self._earlier_steps[environments] += lengths
        self._episodes[environments] += lengths > 0
        self._returns[environments] = 0.0
        self.lengths[environments] = 0
        self._args[environments] = next_args
        for environment in self._seeds.keys() & indices:
            self._seeds[environment] = self._seed_after(self._seeds[environment]) % 2**31
        return episodes
