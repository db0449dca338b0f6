"""Gives SuperSuit's vector environments, such as ``concat_vec_envs_v1``, the interface of Gymnasium 1.

They inherit from ``VectorEnv``, but have the spaces of one environment, a list of infos, and stable-baselines3's "terminal_observation".
"""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, iterate

from zpala.rl.environments.episode_metrics import WHOLE
from zpala.rl.environments.stepping import MASK


def as_gymnasium_vector(env: VectorEnv[Any, Any, Any]) -> VectorEnv[Any, Any, Any]:
    """``env`` itself, unless it is one of SuperSuit."""
    return SuperSuitVector(env) if type(env).__module__.startswith("supersuit.") else env


class SuperSuitVector(VectorEnv[Any, Any, Any]):
    """``env`` in the autoreset mode SAME_STEP."""

    def __init__(self, env: Any) -> None:
        self.env = env
        self.num_envs = env.num_envs
        self.metadata = {**env.metadata, "autoreset_mode": AutoresetMode.SAME_STEP}
        self.single_observation_space = env.observation_space
        self.single_action_space = env.action_space
        self.observation_space = batch_space(env.observation_space, env.num_envs)
        self.action_space = batch_space(env.action_space, env.num_envs)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        observations, infos = self.env.reset(seed=seed)
        return observations, _by_name(infos)

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        observations, rewards, terminated, truncated, infos = self.env.step(actions)
        named = _by_name(infos)
        if np.any(terminated) or np.any(truncated):
            # for an agent that ends before the others
            newest = iterate(self.observation_space, observations)
            named["final_obs"] = [
                info.get("terminal_observation", observation)
                for info, observation in zip(infos, newest, strict=True)
            ]
            named["final_info"] = _by_name(infos)
        return observations, rewards, terminated, truncated, named

    def render(self) -> Any:
        return (self.env.render(),)

    def close_extras(self, **kwargs: Any) -> None:
        self.env.close()


def _by_name(infos: list[dict[str, Any]]) -> dict[str, Any]:
    """The info of a vector environment for the ``infos`` of its environments."""
    named: dict[str, Any] = {WHOLE: dict(enumerate(infos))}
    if any(MASK in info for info in infos):
        named[MASK] = [info.get(MASK) for info in infos]
    return named
