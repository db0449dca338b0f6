"""Trains a peer library in the race, on a simulator that logs its returns in the same way for every contestant.

* stable-baselines3 runs PPO with its defaults and ``VecNormalize``. Its 2,048 env_steps come from 16 environments.
* skrl runs PPO with the values of Isaac Lab's direct/ant/agents/skrl_ppo_cfg.yaml (commit 17ad46e1). It has 256
  environments like zpala, because that file is written for a GPU.
"""

import json
import os
import sys
import time
from collections import deque
from typing import Any

import numpy as np
from gymnasium import spaces

from tests.benchmarks.batched import simulators
from zpala.environments.adapters.numpy_vector import NumpyVector

LOG_VARIABLE = "RACE_LOG"
LOG_INTERVAL_S = 0.5
PEERS = ("sb3", "skrl")


class Logged(NumpyVector):
    """Appends the monotonic time and the mean return of the last episodes to the file that ``LOG_VARIABLE`` names."""

    def __init__(self, env: Any) -> None:
        super().__init__(env)
        # skrl's networks take only vectors of floats.
        self.single_observation_space = spaces.Box(-np.inf, np.inf, (spaces.flatdim(env.single_observation_space),))
        self._running = np.zeros(env.num_envs)
        # Short episodes end first, so the mean waits for at least as many episodes as there are environments.
        self._returns: deque[float] = deque(maxlen=max(100, env.num_envs))
        self._log_at = 0.0
        self._actions = env.single_action_space

    def reset(self, **arguments: Any) -> Any:
        observations, info = super().reset(**arguments)
        return self._flat(observations), info

    def step(self, actions: Any) -> Any:
        if isinstance(self._actions, spaces.Box):  # skrl doesn't clip, and would pay for actions beyond the bounds.
            actions = actions.clip(self._actions.low, self._actions.high)
        observations, rewards, terminated, truncated, info = super().step(actions)
        self._running += rewards
        ended = np.logical_or(terminated, truncated)
        self._returns.extend(self._running[ended].tolist())
        self._running[ended] = 0.0
        if len(self._returns) == self._returns.maxlen and (now := time.monotonic()) >= self._log_at:
            self._log_at = now + LOG_INTERVAL_S
            with open(os.environ[LOG_VARIABLE], "a", encoding="utf-8") as log:
                print(json.dumps([now, float(np.mean(self._returns))]), file=log)
        if "final_observation" in info:
            info["final_observation"] = self._flat(info["final_observation"])
        return self._flat(observations), rewards, terminated, truncated, info

    def _flat(self, observations: Any) -> Any:
        return observations.reshape(self.num_envs, -1).astype(np.float32)


def make(num_envs: int, seed: int, task: str) -> Logged:
    library, _, name = task.partition("/")
    if library == "envpool":
        return Logged(simulators.of_envpool(num_envs, seed, name))
    return Logged(simulators.of_gymnax(num_envs, name))


def train_sb3(task: str, seed: int) -> None:
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import VecEnv, VecNormalize

    env = make(16, seed, task)

    class Adapter(VecEnv):
        def reset(self) -> Any:
            return env.reset(seed=seed)[0]

        def step_async(self, actions: Any) -> None:
            self.actions = actions

        def step_wait(self) -> Any:
            observations, rewards, terminated, truncated, info = env.step(self.actions)
            final = info.get("final_observation", observations)
            ended = np.logical_or(terminated, truncated)
            infos: list[dict[str, Any]] = [{} for _ in ended]
            for i in ended.nonzero()[0]:
                infos[i] = {"terminal_observation": final[i], "TimeLimit.truncated": not terminated[i]}
            return observations, rewards, ended, infos

        def get_attr(self, *arguments: Any, **keywords: Any) -> list[None]:
            return [None] * env.num_envs

        set_attr = env_method = env_is_wrapped = close = get_attr

    vector = VecNormalize(Adapter(env.num_envs, env.single_observation_space, env.single_action_space))
    PPO("MlpPolicy", vector, n_steps=128, seed=seed, device="cpu").learn(10**12)


def train_skrl(task: str, seed: int) -> None:
    from skrl.envs.wrappers.torch import wrap_env
    from skrl.utils import set_seed
    from skrl.utils.runner.torch import Runner

    set_seed(seed)
    env = make(256, seed, task)
    network = [{"name": "net", "input": "OBSERVATIONS", "layers": [256, 128, 64], "activations": "elu"}]
    distribution = "GaussianMixin" if isinstance(env.single_action_space, spaces.Box) else "CategoricalMixin"
    settings = {
        "seed": seed,
        "models": {
            "separate": False,
            "policy": {"class": distribution, "network": network, "output": "ACTIONS"},
            "value": {"class": "DeterministicMixin", "network": network, "output": "ONE"},
        },
        "memory": {"class": "RandomMemory", "memory_size": -1},
        "agent": {
            "class": "PPO",
            "rollouts": 16,
            "learning_epochs": 4,
            "mini_batches": 2,
            "learning_rate": 3e-4,
            "learning_rate_scheduler": "KLAdaptiveLR",
            "learning_rate_scheduler_kwargs": {"kl_threshold": 0.008},
            "observation_preprocessor": "RunningStandardScaler",
            "value_preprocessor": "RunningStandardScaler",
            "grad_norm_clip": 1.0,
            "value_loss_scale": 1.0,
            "rewards_shaper_scale": 0.6,
            "experiment": {"write_interval": 0, "checkpoint_interval": 0},
        },
        "trainer": {"class": "SequentialTrainer", "timesteps": 10**9, "headless": True, "disable_progressbar": True},
    }
    Runner(wrap_env(env, "gymnasium"), settings).run("train")


if __name__ == "__main__":
    {"sb3": train_sb3, "skrl": train_skrl}[sys.argv[1]](sys.argv[2], int(sys.argv[3]))
