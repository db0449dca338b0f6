"""Compares the returns of zpala's and stable-baselines3's defaults after the same number of env_steps.

    pip install -c constraints.txt --group speed minigrid minatar
    python -m tests.benchmarks.defaults --seeds 1-5

Both libraries get one PyTorch thread. The score is the mean return of 50 new episodes with sampled actions. The CPU
time covers the whole process tree until training ends, including imports. Every run has its own process, and appends
its result to the ``--data`` file at once. Runs that are already in that file are skipped.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.benchmarks.results import (
    ROOT,
    append_result,
    markdown_table,
    median_and_range,
    read_results,
    select,
    source_commit,
)

EPISODES = 50
RUN_LIMIT_S = 3 * 3600.0
EVALUATION_SEED = 1_000_000_007  # added to the seed, so that evaluation and training have different episodes


@dataclass(frozen=True, slots=True)
class Task:
    """A training task.

    ``wrapper`` is the observation wrapper for zpala, and ``flat_wrapper`` is the one for stable-baselines3.
    """

    environment: str
    algorithm: str
    env_steps: int
    wrapper: str = ""
    flat_wrapper: str = ""


MINIGRID = "minigrid.wrappers:ImgObsWrapper", "minigrid.wrappers:FlatObsWrapper"
TASKS = {
    "pendulum-sac": Task("Pendulum-v1", "sac", 10_000),
    "halfcheetah-sac": Task("HalfCheetah-v5", "sac", 50_000),
    "halfcheetah-ppo": Task("HalfCheetah-v5", "ppo", 200_000),
    "empty-ppo": Task("minigrid:MiniGrid-Empty-8x8-v0", "ppo", 50_000, *MINIGRID),
    "doorkey-ppo": Task("minigrid:MiniGrid-DoorKey-5x5-v0", "ppo", 200_000, *MINIGRID),
    "breakout-ppo": Task("MinAtar/Breakout-v1", "ppo", 300_000),
    "invaders-ppo": Task("MinAtar/SpaceInvaders-v1", "ppo", 300_000),
}


def with_zpala(task: Task, seed: int) -> tuple[float, float]:
    """Trains with zpala. Returns the mean evaluation return, and the CPU seconds until training ended."""
    import zpala

    with tempfile.TemporaryDirectory(prefix="zpala-defaults-") as folder:
        run = zpala.train(
            env=task.environment,
            algorithm=task.algorithm,
            total_env_steps=task.env_steps,
            nodes=1,
            seed=seed,
            device="cpu",
            run_dir=f"{folder}/run",
            settings={"node.threads": 1, "environment.wrappers": [task.wrapper] if task.wrapper else []},
        )
        cpu_s = sum(os.times()[:4])
        return zpala.evaluate(run, episodes=EPISODES, stochastic=True, seed=seed).scores[0].mean, cpu_s


def with_sb3(task: Task, seed: int) -> tuple[float, float]:
    """Trains with stable-baselines3, and returns the same values as ``with_zpala``."""
    import torch
    from stable_baselines3 import PPO, SAC
    from stable_baselines3.common.env_util import make_vec_env
    from stable_baselines3.common.evaluation import evaluate_policy

    from zpala.environments.adapters.create import create_simulator
    from zpala.environments.adapters.instance_identity import Instance, temporary_folder
    from zpala.environments.settings import EnvironmentConfig

    # With a worker in the settings, a Gymnasium id gives a single environment instead of its vector form.
    settings = EnvironmentConfig(
        id=task.environment, wrappers=(task.flat_wrapper,) if task.flat_wrapper else (), workers=1
    )

    def make() -> Any:
        return create_simulator(settings, Instance(0, temporary_folder())).env

    torch.set_num_threads(1)
    model = {"ppo": PPO, "sac": SAC}[task.algorithm]("MlpPolicy", make(), seed=seed, device="cpu")
    model.learn(task.env_steps)
    cpu_s = sum(os.times()[:4])
    environments = make_vec_env(make, seed=(seed + EVALUATION_SEED) % 2**31)
    mean: Any = evaluate_policy(model, environments, EPISODES, deterministic=False)[0]
    return float(mean), cpu_s


LIBRARIES = {"zpala": with_zpala, "sb3": with_sb3}


def train_and_print(name: str, library: str, seed: int, env_steps: int) -> None:
    task = replace(TASKS[name], env_steps=env_steps)
    print(f"\n{json.dumps(LIBRARIES[library](task, seed))}")


def run(name: str, library: str, seed: int, env_steps: int) -> dict[str, Any]:
    """Trains once in a new process, and returns the result. Raises subprocess.SubprocessError if the process fails."""
    code = f"from tests.benchmarks.defaults import train_and_print; train_and_print{name, library, seed, env_steps}"
    begin = time.monotonic()
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=RUN_LIMIT_S, check=True)
    return_, cpu_s = json.loads(done.stdout.splitlines()[-1])
    facts = {"return": round(return_, 2), "cpu_s": round(cpu_s, 1), "wall_s": round(time.monotonic() - begin, 1)}
    return {
        "task": name,
        "library": library,
        "seed": seed,
        "env_steps": env_steps,
        **facts,
        "commit": source_commit(),
    }


def table(results: Sequence[dict[str, Any]]) -> str:
    rows = []
    for name, task in TASKS.items():
        if runs := select(results, task=name):
            title = f"{task.environment.rpartition(':')[2]}, {task.algorithm.upper()}"
            returns = [[run["return"] for run in select(runs, library=library)] for library in LIBRARIES]
            rows.append([title, f"{runs[0]['env_steps']:,}", *map(median_and_range, returns)])
    return markdown_table(["evaluation return", "env_steps", "zpala", "stable-baselines3"], rows)


def seeds(text: str) -> list[int]:
    first, _, last = text.partition("-")
    return list(range(int(first), int(last or first) + 1))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--tasks",
        type=lambda text: text.split(","),
        default=list(TASKS),
        help=f"comma-separated tasks from {','.join(TASKS)}",
    )
    parser.add_argument("--seeds", type=seeds, default=[1], metavar="FIRST-LAST")
    parser.add_argument("--data", type=Path, default=Path("defaults.jsonl"))
    parser.add_argument("--env-steps", type=int, help="a trial of this length; give it its own --data")
    options = parser.parse_args()
    if unknown := set(options.tasks) - set(TASKS):
        parser.error(f"unknown task {min(unknown)!r}; the tasks are {', '.join(TASKS)}")
    finished = {(row["task"], row["library"], row["seed"]) for row in read_results(options.data)}
    failed = False
    for seed in options.seeds:
        for name in options.tasks:
            for library in LIBRARIES:
                if (name, library, seed) in finished:
                    continue
                try:
                    row = run(name, library, seed, options.env_steps or TASKS[name].env_steps)
                except subprocess.SubprocessError as error:
                    failed = True
                    print(
                        f"{name}, {library}, seed {seed}: {error}\n{str(getattr(error, 'stderr', ''))[-2000:]}",
                        file=sys.stderr,
                    )
                    continue
                append_result(options.data, row)
                print(json.dumps(row), flush=True)
    print(table([row for row in read_results(options.data) if row["task"] in options.tasks]))
    sys.exit(failed)


if __name__ == "__main__":
    main()
