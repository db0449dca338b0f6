"""Repeats published results: ``python -m tests.benchmarks.published TASK --seeds 1,2,3 --nodes 1``.

Without TASK it lists them.

Every run has a directory in ``--runs``. A finished run isn't repeated and a stopped run resumes, so long tasks can be
done in parts. ``--so-far`` shows the runs without training.

The benchmark prints the mean return of the last 100 training episodes next to the published return. It also prints the
env_steps per node that each run needed to reach 80 % of the published return. ``--out`` appends a JSON line with the
learning curve of every run.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import zpala
from tests.benchmarks.nodes import learning_curve
from tests.benchmarks.results import append_result
from zpala.runs.directory import node_directories
from zpala.runs.metrics_log import read_rows

CURVE_POINTS = 100
NEAR = 0.8  # share of the published return that counts as near


@dataclass(frozen=True, slots=True)
class Task:
    """A published result.

    ``published`` is the mean return in ``source``, and ``spread`` is its standard deviation over the seeds.
    """

    preset: str
    env: str
    total_env_steps: int
    published: float
    spread: float | None
    source: str


CLEANRL = "CleanRL, ppo_continuous_action.py, https://docs.cleanrl.dev/rl-algorithms/ppo/"
ZOO = "rl-baselines3-zoo, one run, https://github.com/DLR-RM/rl-baselines3-zoo/blob/master/benchmark.md"
TASKS = {
    "hopper": Task("ppo-mujoco", "Hopper-v4", 1_000_000, 2383.0, 272.0, CLEANRL),
    "walker2d": Task("ppo-mujoco", "Walker2d-v4", 1_000_000, 2288.0, 572.0, CLEANRL),
    "halfcheetah": Task("ppo-mujoco", "HalfCheetah-v4", 1_000_000, 1443.0, 46.0, CLEANRL),
    "breakout": Task("a2c-atari", "BreakoutNoFrameskip-v4", 10_000_000, 280.0, None, ZOO),
    "qbert": Task("a2c-atari", "QbertNoFrameskip-v4", 10_000_000, 3882.0, None, ZOO),
    "seaquest": Task("a2c-atari", "SeaquestNoFrameskip-v4", 10_000_000, 1721.0, None, ZOO),
}


def train(task: Task, run: Path, nodes: int, seed: int) -> zpala.Run:
    """Starts or resumes the run in the directory ``run`` unless it has finished, and returns it."""
    directories = node_directories(run) if run.exists() else []
    if not directories:
        settings: dict[str, Any] = {
            "preset": task.preset,
            "env": task.env,
            "total_env_steps": task.total_env_steps,
            "seed": seed,
        }
        return zpala.train(nodes=nodes, run_dir=run, **settings)
    if max(zpala.Run(run).metrics()["cluster_env_steps"]) < task.total_env_steps:
        return zpala.train(run, resume=True)
    return zpala.Run(run)


def curve(run: zpala.Run) -> list[tuple[int, float]]:
    rows = list(read_rows(node_directories(run.path)[0] / "metrics.jsonl"))
    return [(env_steps, mean) for _, env_steps, mean in learning_curve(rows, CURVE_POINTS)]


def result(task: Task, name: str, nodes: int, seed: int, run: zpala.Run) -> dict[str, Any]:
    points = curve(run)
    near = next((steps / nodes for steps, mean in points if mean >= NEAR * task.published), None)
    settings = {"task": name, "preset": task.preset, "nodes": nodes, "seed": seed}
    return settings | {"return": points[-1][1], "near": near, "curve": points}


def line(task: Task, results: Sequence[dict[str, Any]]) -> str:
    returns = [result["return"] for result in results]
    spread = f" ± {statistics.stdev(returns):,.0f}" if len(returns) > 1 else ""
    published = f"{task.published:,.0f}" + (f" ± {task.spread:,.0f}" if task.spread is not None else "")
    near = ", ".join("never" if result["near"] is None else f"{result['near']:,.0f}" for result in results)
    ended = ", ".join(f"{result['curve'][-1][0]:,}" for result in results)
    return (
        f"{task.env}, {results[0]['nodes']} node(s): return {statistics.mean(returns):,.0f}{spread} "
        f"({', '.join(f'{mean:,.0f}' for mean in returns)}); published {published} ({task.source}); "
        f"80 % of it after env_steps per node: {near}; the runs have {ended} env_steps"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", nargs="?", choices=TASKS)
    parser.add_argument("--seeds", type=lambda text: [int(part) for part in text.split(",")], default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--runs", type=Path, default=Path("runs/published"))
    parser.add_argument("--out", type=Path)
    parser.add_argument("--so-far", action="store_true", help="show the runs without training")
    options = parser.parse_args()
    if options.task is None:
        for name, task in TASKS.items():
            print(f"{name:12} {task.env:16} {task.total_env_steps:>12,} env_steps  published {task.published:,.0f}")
        return
    task = TASKS[options.task]
    results = []
    for seed in options.seeds:
        directory = options.runs / f"{options.task}-n{options.nodes}-s{seed}"
        try:
            run = zpala.Run(directory) if options.so_far else train(task, directory, options.nodes, seed)
        except zpala.TrainingFailed as error:  # also a run that was stopped
            parser.exit(error.exit_code, f"{error}\n")
        if not curve(run):
            parser.exit(1, f"{directory}: no episode has ended yet. Continue the run without --so-far.\n")
        results.append(result(task, options.task, options.nodes, seed, run))
        if options.out is not None:
            append_result(options.out, results[-1])
    print(line(task, results))


if __name__ == "__main__":
    main()
