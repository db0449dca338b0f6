"""Measures the cost of uneven step times: the speed compared with stable-baselines3, and the return over env_steps.

    python -m tests.benchmarks.uneven speed --seconds 90
    python -m tests.benchmarks.uneven learning --seeds 1 2 3

Both append one JSON object per run to ``--data``. ``speed`` needs the dependency group ``bench``, and a machine that
does nothing else.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import zpala
from tests.benchmarks.results import Result, append_result, markdown_table, read_results
from tests.benchmarks.uneven_simulator import Uneven

SIMULATORS = Path(__file__).resolve().with_name("uneven_simulator.py")
INSTANCES = 8
WARM_UP_S = 10.0
SLOW_PENDULUM: dict[str, Any] = {"id": "Pendulum-v1", "step_s": 0.02, "reset_s": 3.0}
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


class StopAfter(zpala.Callback):
    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._deadline = 0.0

    def on_run_start(self) -> None:
        self._deadline = time.monotonic() + self._seconds

    def on_update(self) -> None:
        if time.monotonic() > self._deadline:
            self.stop()


class Returns(zpala.Callback):
    """Writes the return of every episode to a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def on_episode(self, episode: Any) -> None:
        with self._path.open("a") as file:
            file.write(f"{episode.return_} {episode.length}\n")


def train_zpala(settings: Mapping[str, object], calls: Path, seconds: float) -> None:
    with suppress(
        zpala.TrainingFailed
    ):  # the callback has stopped the run; after a failure, too few calls are recorded
        zpala.train(
            env=f"{SIMULATORS}:Uneven",
            nodes=1,
            env_args={**SLOW_PENDULUM, "calls": str(calls)},
            num_envs=INSTANCES,
            run_dir=calls.with_name("run"),
            callbacks=[StopAfter(seconds)],
            settings=settings,
        )


def train_stable_baselines3(algorithm: str, arguments: Mapping[str, Any], calls: Path, seconds: float) -> None:
    import stable_baselines3
    import torch
    from stable_baselines3.common.callbacks import ConvertCallback
    from stable_baselines3.common.vec_env import SubprocVecEnv

    torch.set_num_threads(1)
    envs = SubprocVecEnv([partial(Uneven, **SLOW_PENDULUM, calls=str(calls))] * INSTANCES)
    model = getattr(stable_baselines3, algorithm)("MlpPolicy", envs, device="cpu", **arguments)
    deadline = time.monotonic() + SLOW_PENDULUM["reset_s"] + seconds
    model.learn(10**9, callback=ConvertCallback(lambda *_: time.monotonic() < deadline))
    envs.close()


SAC_EVERY_4 = {"algorithm.name": "sac", "algorithm.train_frequency": 4}
TRAINERS: dict[str, Callable[[Path, float], None]] = {
    "zpala ppo": partial(train_zpala, PPO),
    "stable-baselines3 ppo": partial(train_stable_baselines3, "PPO", {"n_steps": 128}),
    "zpala sac": partial(train_zpala, {**SAC_EVERY_4, "algorithm.min_train_frequency": 4}),
    "zpala sac, also learning in spare time": partial(train_zpala, SAC_EVERY_4),
    "stable-baselines3 sac": partial(train_stable_baselines3, "SAC", {"gradient_steps": INSTANCES // 4}),
}


def speed(trainer: str, seconds: float) -> dict[str, object]:
    """Measures ``seconds`` of training. ``share`` is the part of that time in which the instances simulated."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "calls")
        TRAINERS[trainer](path, WARM_UP_S + seconds + 1.0)
        calls = np.genfromtxt(path, dtype=None, names="name, start, duration", encoding="utf-8")
    is_step = calls["name"] == "step"
    end = calls["start"][is_step].max() - 1.0
    begin = end - seconds
    if begin < calls["start"][is_step].min():
        raise RuntimeError(f"{trainer} ended too early")
    busy_s = np.clip(calls["start"] + calls["duration"], begin, end) - np.clip(calls["start"], begin, end)
    steps = np.count_nonzero(is_step & (calls["start"] >= begin) & (calls["start"] < end))
    return {
        "trainer": trainer,
        "env_steps_per_s": round(steps / seconds, 1),
        "share": round(busy_s.sum() / INSTANCES / seconds, 3),
    }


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
    rows = [
        [run["trainer"], f"{run['env_steps_per_s']:.0f}", f"{100 * run['share']:.0f} %"]
        for run in results
        if "trainer" in run
    ]
    return markdown_table(["trainer", "env_steps/s", "time in which the simulators work"], rows)


def learning_table(results: Sequence[Result]) -> str:
    rows = [[run["task"], run["seed"], run["steps"], *run["returns"]] for run in results if "returns" in run]
    return markdown_table(["task", "seed", "steps", "return, first quarter", "second", "third", "fourth"], rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("experiment", choices=["speed", "learning"])
    parser.add_argument("--seconds", type=float, default=90.0)
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--data", type=Path, default=Path("uneven.jsonl"))
    options = parser.parse_args(arguments)
    if options.experiment == "speed":
        for trainer in options.trainers:
            append_result(options.data, speed(trainer, options.seconds))
        print(table(read_results(options.data)))
        return
    for name in options.tasks:
        for seed in options.seeds:
            for uneven in (False, True):
                append_result(options.data, learning(name, uneven, seed))
    print(learning_table(read_results(options.data)))


if __name__ == "__main__":
    main()
