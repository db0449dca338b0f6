"""Trains with RLlib's PPO and the film's settings. Its arguments are the task and the number of simulators."""

import sys

from ray import tune
from ray.rllib.algorithms.ppo import PPOConfig

from tests.benchmarks.peers.tasks import make

task, simulators = sys.argv[1], int(sys.argv[2])
tune.register_env("task", lambda _: make(task))
config = (
    PPOConfig()
    .environment("task", clip_actions=True, disable_env_checking=True)
    .env_runners(num_env_runners=simulators)
    .rl_module(model_config={"fcnet_hiddens": [64, 64], "vf_share_layers": False})
    .training(train_batch_size_per_learner=3200, minibatch_size=1600, num_epochs=32, lr=5e-4, grad_clip=0.1)
    .training(gamma=0.99, lambda_=0.99, clip_param=0.2, entropy_coeff=0.01, use_kl_loss=False)
)
algorithm = config.build_algo()
while algorithm.train()["num_env_steps_sampled_lifetime"] < 200_000:
    pass
algorithm.save()
