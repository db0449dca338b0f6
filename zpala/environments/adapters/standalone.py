"""Creates a run's environment for the user's own loop: a plain ``gymnasium.Env`` or ``ParallelEnv``, without a pool."""

import shutil
import weakref
from collections.abc import Mapping
from typing import Any

import gymnasium
import numpy as np
from gymnasium.vector import VectorEnv
from gymnasium.vector.utils import batch_space, concatenate, create_empty_array, iterate
from gymnasium.wrappers import TimeLimit

from zpala.environments.adapters.create import create_simulator, takes_num_envs
from zpala.environments.adapters.instance_identity import FIRST_OF_COMMANDS, Instance, temporary_folder
from zpala.environments.adapters.numpy_vector import NumpyVector
from zpala.environments.adapters.vector import final_observations
from zpala.environments.name_resolution import is_atari_or_variant
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.wrapping.unwrap import is_parallel


def standalone_environment(settings: EnvironmentConfig) -> Any:
    """Returns one environment with the arguments, the time limit and the wrappers of ``settings``."""
    is_atari = is_atari_or_variant(settings.id)
    is_vector_factory = takes_num_envs(settings.id)
    # A worker needs the single form of a Gymnasium id. That of an Atari game would need OpenCV.
    settings = settings.model_copy(update={"workers": 0 if is_atari or is_vector_factory else 1})
    instance = Instance(FIRST_OF_COMMANDS, temporary_folder(), evaluation=True)
    # A vector factory may support only one size.
    env = create_simulator(settings, instance, settings.num_envs if is_vector_factory else 1).env
    step_limit = settings.max_episode_steps
    if isinstance(env, VectorEnv):
        env = FirstOfVector(env)
        if is_atari and step_limit:
            env = TimeLimit(env, step_limit)
    elif is_parallel(env) and step_limit:
        from zpala.environments.wrapping.agent_time_limit import AgentTimeLimit  # PettingZoo is optional.

        env = AgentTimeLimit(env, step_limit)
    weakref.finalize(env, shutil.rmtree, instance.directory, ignore_errors=True)
    return env


class FirstOfVector(gymnasium.Env[Any, Any]):
    """The first environment of a vector environment. Any others get the same actions, and are ignored."""

    def __init__(self, vector: VectorEnv[Any, Any, Any]) -> None:
        self.vector = NumpyVector(vector)
        self.observation_space = vector.single_observation_space
        self.action_space = vector.single_action_space
        self._batched_space = batch_space(self.observation_space, vector.num_envs)
        self.metadata = vector.metadata
        self.render_mode = vector.render_mode

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        observations, infos = self.vector.reset(seed=seed, options=options)
        return self._first(observations), _first_entries(infos)

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        count = self.vector.num_envs
        empty: Any = create_empty_array(self.action_space, count)
        actions = concatenate(self.action_space, [action] * count, empty)
        observations, rewards, terminated, truncated, infos = self.vector.step(actions)
        observation = self._first(observations)
        info = _first_entries(infos)
        final = final_observations(info)
        if (terminated[0] or truncated[0]) and final is not None:  # The next episode has begun already.
            observation = final
            info = info.get("final_info", info)
        return observation, float(rewards[0]), bool(terminated[0]), bool(truncated[0]), info

    def render(self) -> Any:
        frames = self.vector.render()
        return None if frames is None else frames[0]

    def close(self) -> None:
        self.vector.close()

    def _first(self, observations: Any) -> Any:
        return next(iterate(self._batched_space, observations))


def _first_entries(infos: Any) -> Any:
    """Returns the first environment's part of a vector environment's ``info``, or of one of its values."""
    if isinstance(infos, Mapping):
        names = [name for name in infos if not str(name).startswith("_")]
        return {name: _first_entries(infos[name]) for name in names if infos.get(f"_{name}", [True])[0]}
    if isinstance(infos, tuple):
        return tuple(map(_first_entries, infos))
    return infos[0] if isinstance(infos, np.ndarray) and infos.ndim else infos
