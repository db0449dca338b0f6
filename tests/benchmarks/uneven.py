"""Measures whether uneven step times lower the return per env_step: ``python -m tests.benchmarks.uneven``.

It appends one JSON object per run to ``--data``.
"""

import argparse
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import zpala
from tests.benchmarks.results import Result, append_result, markdown_table, read_results

SIMULATORS = Path(__file__).resolve().with_name("uneven_simulator.py")
INSTANCES = 8
LEARNING_STEP_S = 0.001  # step time of the uneven runs; their slow steps take 50 ms


class Task(NamedTuple):
    simulator: str  # a class in ``SIMULATORS``
    args: Mapping[str, object]
    env_steps: int
    settings: Mapping[str, object]


PPO = {"algorithm.name": "ppo"}
A2C = {"algorithm.name": "a2c"}
SMALL_SAC = {
    "algorithm.name": "sac",
    "algorithm.lr": 1e-3,
    "algorithm.num_steps": 4,
    "algorithm.min_train_frequency": 1.0,  # the same number of optimiser steps in both arms
    "network.hidden_sizes": [64, 64],
}
TASKS = {
    "cartpole-ppo": Task("Uneven", {"id": "CartPole-v1"}, 30_000, PPO),
    "cartpole-a2c": Task("Uneven", {"id": "CartPole-v1"}, 40_000, A2C),
    "pendulum-sac": Task("Uneven", {"id": "Pendulum-v1"}, 8_000, SMALL_SAC),
    "solver-ppo": Task("Solver", {}, 12_000, PPO),
    "solver-a2c": Task("Solver", {}, 12_000, A2C),
    "roads-ppo": Task("Roads", {}, 25_000, PPO),
    "roads-a2c": Task("Roads", {}, 25_000, A2C),
}


class Returns(zpala.Callback):
    """Writes the return of every episode to a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def on_episode(self, episode: Any) -> None:
        with self._path.open("a") as file:
            file.write(f"{episode.return_} {episode.length}\n")


def learning(name: str, uneven: bool, seed: int) -> dict[str, object]:
    """Trains with steps that take no time, in lock step, or with uneven ones.

    Returns the mean return of each quarter of the run.
    """
    task = TASKS[name]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "returns")
        zpala.train(
            env=f"{SIMULATORS}:{task.simulator}",
            nodes=1,
            env_args={**task.args, "step_s": LEARNING_STEP_S if uneven else 0.0},
            num_envs=INSTANCES,
            workers=INSTANCES if uneven else 0,
            seed=seed,
            total_env_steps=task.env_steps,
            run_dir=Path(folder, "run"),
            callbacks=[Returns(path)],
            settings=task.settings,
        )
        returns, lengths = np.loadtxt(path, unpack=True)
    quarters = np.minimum(4 * (np.cumsum(lengths) - lengths) // task.env_steps, 3)
    means = [round(returns[quarters == quarter].mean(), 1) for quarter in range(4)]
    return {"task": name, "steps": "uneven" if uneven else "even", "seed": seed, "returns": means}


def table(results: Sequence[Result]) -> str:
    rows = [[run["task"], run["seed"], run["steps"], *run["returns"]] for run in results]
    return markdown_table(["task", "seed", "steps", "return, first quarter", "second", "third", "fourth"], rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--data", type=Path, default=Path("uneven.jsonl"))
    options = parser.parse_args(arguments)
    for name in options.tasks:
        for seed in options.seeds:
            for uneven in (False, True):
                append_result(options.data, learning(name, uneven, seed))
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
