"""The time limit of a ``ParallelEnv`` in the user's own loop. In training, its adapter enforces the limit.

This module needs the optional package PettingZoo, so import it only for such an environment.
"""

from typing import Any

from pettingzoo.utils.wrappers import BaseParallelWrapper


class AgentTimeLimit(BaseParallelWrapper):  # type: ignore[misc]
    """Truncates the episodes of all agents after ``max_episode_steps``."""

    def __init__(self, env: Any, max_episode_steps: int) -> None:
        super().__init__(env)
        self._max_episode_steps = max_episode_steps
        self._steps = 0

    @property
    def agents(self) -> Any:
        return self.env.agents if self._steps < self._max_episode_steps else []

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        self._steps = 0
        return self.env.reset(seed=seed, options=options)

    def step(self, actions: Any) -> Any:
        observations, rewards, terminated, truncated, infos = self.env.step(actions)
        self._steps += 1
        if self._steps >= self._max_episode_steps:
            truncated = dict.fromkeys(truncated, True)
        return observations, rewards, terminated, truncated, infos
