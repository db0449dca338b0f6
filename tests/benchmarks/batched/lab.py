"""Compares settings for batched simulators: each variant trains for equal CPU time, and then plays greedily.

    python -m tests.benchmarks.batched.lab preset a2c --tasks CartPole-v1 --copies 1024 --seeds 1 2

It runs a node's algorithm and environment pool in one process, without its start, its reports and its compiler.
"""

import argparse
import statistics
import time
from itertools import product
from pathlib import Path

import torch

from tests.benchmarks.batched.simulators import settings_of
from tests.benchmarks.results import Result, append_result, source_commit
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.adapters.instance_identity import temporary_instances
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.node.loop.collectors import new_rollout
from zpala.node.setup.build import create_algorithm
from zpala.results.rollouts import turns
from zpala.rl.learning.algorithm import Algorithm, learn_from
from zpala.rl.learning.hyperparameters import value_at
from zpala.rl.seeding import environment_seeds
from zpala.system.process_tuning import prepare_process

CPU_SECONDS = {"CartPole-v1": 6, "envpool/Pendulum-v1": 10, "envpool/Reacher-v4": 10, "envpool/LunarLander-v3": 16}
EPISODES = 16
PRESET = {"preset": "batched"}
VARIANTS: dict[str, dict[str, object]] = {
    "preset": PRESET,
    "a2c": {"preset": "none"},
    "small steps": {
        **PRESET,
        "algorithm.name": "a2c",
        "network.activation": "relu",
        "algorithm.num_steps": 8,
        "algorithm.envs_per_step": 64,
        "algorithm.gae_lambda": 0.9,
        "algorithm.entropy_coefficient": 0.0,
        "algorithm.normalize_advantage": True,
        "algorithm.scale_rewards": True,
        "algorithm.optimizer": "soap",
        "algorithm.optimizer_epsilon": 1e-8,
        "algorithm.lr": [3e-3, 0.0],
        "algorithm.max_grad_norm": 1.0,
    },
    "adam": {**PRESET, "algorithm.optimizer": "adam"},
}


def started_pool(config: Config, seed: int) -> EnvironmentPool:
    count = config.environment.num_envs
    with temporary_instances(count) as instances:
        pool = EnvironmentPool(config.environment, instances, environment_seeds(seed, 0, count))
    pool.start()
    return pool


def train(config: Config, seconds: float) -> tuple[Algorithm, int]:
    """Returns the algorithm after ``seconds`` of CPU time, and its env_steps."""
    with started_pool(config, config.run.seed) as pool:
        count = pool.num_envs
        algorithm = create_algorithm(config, pool.format.spec, 0, torch.device("cpu"))
        rollout = new_rollout(algorithm, pool.format.spec, config.algorithm.num_steps, count)
        pool.write_into(rollout.row(rollout.num_steps - 1, 0, count))
        env_steps = 0
        began = time.process_time()
        while (progress := (time.process_time() - began) / seconds) < 1:
            rollout.carry()
            algorithm.begin(rollout, progress)
            for t in range(rollout.num_steps):
                rollout.set_actions(t, 0, count, algorithm.act(rollout, t, 0, count))
                pool.step(rollout.action(t, 0, count), rollout.row(t, 0, count))
            env_steps += rollout.valid_steps()
            learn_from(algorithm, rollout, value_at(config.algorithm.lr, progress), progress)
    return algorithm, env_steps


def greedy_return(config: Config, algorithm: Algorithm) -> float:
    """Returns the mean of the first episodes of ``EPISODES`` new environments."""
    returns: dict[int, float] = {}
    with started_pool(config.with_num_envs(EPISODES), config.run.seed + 1000) as pool:
        steps = turns(algorithm, pool, None)
        while len(returns) < EPISODES:
            returns = {episode.environment: episode.return_ for episode in next(steps).ended} | returns
    return statistics.fmean(returns.values())


def measure(variant: str, task: str, copies: int, seed: int) -> Result:
    run = {"environment.num_envs": copies, "environment.workers": 0, "run.seed": seed}
    config = load_config(None, settings_of(task) | VARIANTS[variant] | run)
    began = time.process_time()
    algorithm, env_steps = train(config, CPU_SECONDS[task])
    cpu_s = round(time.process_time() - began, 1)
    outcome = {"cpu_s": cpu_s, "env_steps": env_steps, "return": round(greedy_return(config, algorithm), 1)}
    return {"measure": "lab", "variant": variant, "task": task, "copies": copies, "seed": seed, **outcome}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("variants", nargs="+", choices=VARIANTS)
    parser.add_argument("--tasks", nargs="+", choices=CPU_SECONDS, default=list(CPU_SECONDS))
    parser.add_argument("--copies", nargs="+", type=int, default=[256])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--data", type=Path, help="append the results to this file")
    options = parser.parse_args()
    prepare_process(1)
    commit = source_commit()
    for case in product(options.variants, options.tasks, options.copies, options.seeds):
        result = measure(*case) | {"commit": commit}
        print(result, flush=True)
        if options.data:
            append_result(options.data, result)


if __name__ == "__main__":
    main()
