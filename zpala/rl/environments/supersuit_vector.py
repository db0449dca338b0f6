"""Gives SuperSuit's vector environments, such as ``concat_vec_envs_v1``, Gymnasium 1's interface.

They inherit from ``VectorEnv``, but have the spaces of one environment, a list of infos, and
stable-baselines3's "terminal_observation".
"""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, iterate

from zpala.rl.environments.episode_metrics import INFOS_BY_INDEX
from zpala.rl.environments.stepping import MASK


def as_gymnasium_vector(env: VectorEnv[Any, Any, Any]) -> VectorEnv[Any, Any, Any]:
    """Gives a SuperSuit vector environment Gymnasium's interface. Returns others unchanged."""
    return SuperSuitVector(env) if type(env).__module__.startswith("supersuit.") else env


class SuperSuitVector(VectorEnv[Any, Any, Any]):
    """Adapts a vector environment of the package SuperSuit to Gymnasium's ``VectorEnv`` API.

    An environment is reset in the step that ends its episode (autoreset mode SAME_STEP).
    """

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
        """Resets all environments, and returns their observations and one combined info dict.

        ``options`` is ignored.
        """
        observations, infos = self.env.reset(seed=seed)
        return observations, _vector_info(infos)

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Steps all environments, and adds "final_obs" and "final_info" if an episode ends."""
        observations, rewards, terminated, truncated, infos = self.env.step(actions)
        vector_info = _vector_info(infos)
        if np.any(terminated) or np.any(truncated):
            # An agent that ends before the others has no "terminal_observation" in its info.
            newest = iterate(self.observation_space, observations)
            vector_info["final_obs"] = [
                info.get("terminal_observation", observation)
                for info, observation in zip(infos, newest, strict=True)
            ]
            vector_info["final_info"] = _vector_info(infos)
        return observations, rewards, terminated, truncated, vector_info

    def render(self) -> Any:
        """Returns SuperSuit's one frame in a tuple, as Gymnasium's vector environments do."""
        return (self.env.render(),)

    def close_extras(self, **kwargs: Any) -> None:
        """Closes the SuperSuit environment. Gymnasium's ``close`` calls this method."""
        self.env.close()


def _vector_info(infos: list[dict[str, Any]]) -> dict[str, Any]:
    """Combines a list with each environment's info into one dictionary.

    The key ``INFOS_BY_INDEX`` holds the infos by environment index. If there are action masks, the
    key "action_mask" holds a list of them.
    """
    vector_info: dict[str, Any] = {INFOS_BY_INDEX: dict(enumerate(infos))}
    if any(MASK in info for info in infos):
        vector_info[MASK] = [info.get(MASK) for info in infos]
    return vector_info
