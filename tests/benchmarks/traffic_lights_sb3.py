"""Trains the traffic lights with stable-baselines3 and SuperSuit, as a process that ``traffic_lights.py`` starts.

    python -m tests.benchmarks.traffic_lights_sb3 RUN_FILE FOLDER

RUN_FILE has all settings, also the defaults. After every update, the policy is saved in FOLDER under its number of
env_steps. This file does not import zpala, because the time of imports is measured, too.
"""

import sys
import tomllib
from pathlib import Path
from typing import Any

import supersuit
import torch
from stable_baselines3 import PPO
from supersuit.vector.sb3_vector_wrapper import SB3VecEnvWrapper

from examples.traffic_lights import TrafficLights


class Simulations(SB3VecEnvWrapper):
    """SuperSuit's adapter, with the two things that it loses: the seed, and that episodes are truncated."""

    def seed(self, seed: int) -> None:
        self.first_seed = seed * self.num_envs  # SuperSuit adds the index of the process.

    def reset(self) -> Any:
        observations, self.reset_infos = self.venv.reset(seed=self.first_seed)
        return observations

    def step_wait(self) -> tuple[Any, ...]:
        observations, rewards, terminations, truncations, infos = self.venv.step_wait()
        infos = [info | {"TimeLimit.truncated": truncated} for info, truncated in zip(infos, truncations, strict=True)]
        return observations, rewards, terminations | truncations, infos


def train(settings: dict[str, Any], folder: Path) -> None:
    algorithm, network, environment = settings["algorithm"], settings["network"], settings["environment"]
    lights = supersuit.pettingzoo_env_to_vec_env_v1(TrafficLights(**environment["args"]))
    simulations = Simulations(
        supersuit.concat_vec_envs_v1(lights, environment["num_envs"], num_cpus=environment["num_envs"])
    )
    torch.set_num_threads(1)
    model = PPO(
        "MlpPolicy",
        simulations,
        learning_rate=algorithm["lr"],
        n_steps=algorithm["num_steps"],
        batch_size=algorithm["minibatch_size"],
        n_epochs=algorithm["epochs"],
        gamma=algorithm["gamma"],
        gae_lambda=algorithm["gae_lambda"],
        clip_range=algorithm["clip_range"],
        normalize_advantage=algorithm["normalize_advantage"],
        ent_coef=algorithm["entropy_coefficient"],
        vf_coef=algorithm["value_coefficient"],
        max_grad_norm=algorithm["max_grad_norm"],
        policy_kwargs={
            "net_arch": network["hidden_sizes"],
            "activation_fn": {"tanh": torch.nn.Tanh, "relu": torch.nn.ReLU}[network["activation"]],
        },
        seed=settings["run"]["seed"],
        device="cpu",
    )
    try:
        while model.num_timesteps < settings["run"]["total_env_steps"]:
            model.learn(1, reset_num_timesteps=False)  # one rollout and its update
            model.policy.save(str(folder / str(model.num_timesteps)))
    finally:
        simulations.close()


if __name__ == "__main__":
    train(tomllib.loads(Path(sys.argv[1]).read_text(encoding="utf-8")), Path(sys.argv[2]))
