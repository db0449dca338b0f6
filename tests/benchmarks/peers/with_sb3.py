"""Trains with stable-baselines3's PPO and the film's settings. Its arguments are those of ``with_rllib.py``."""

import sys

import torch
from stable_baselines3 import PPO
from stable_baselines3.common.vec_env import SubprocVecEnv

from tests.benchmarks.peers.tasks import make

if __name__ == "__main__":
    task, simulators = sys.argv[1], int(sys.argv[2])
    torch.set_num_threads(1)
    environments = SubprocVecEnv([lambda: make(task)] * simulators, "fork")
    settings = {"batch_size": 1600, "n_epochs": 32, "learning_rate": 5e-4, "max_grad_norm": 0.1}
    settings |= {"gamma": 0.99, "gae_lambda": 0.99, "ent_coef": 0.01, "n_steps": 3200 // simulators}
    PPO("MlpPolicy", environments, policy_kwargs={"log_std_init": -0.69}, **settings).learn(200_000).save("model")
