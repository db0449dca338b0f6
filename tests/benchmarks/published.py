"""Repeats published results: ``python -m tests.benchmarks.published TASK --seeds 1,2,3 --nodes 1``.

Without TASK it lists them.

Every run has a directory in ``--runs``. A finished run isn't repeated and a stopped run resumes, so long tasks can be
done in parts. ``--so-far`` shows the runs without training.

The benchmark prints the training return next to the published one. ``--data`` appends the curve of every run.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import zpala
from tests.benchmarks.nodes import learning_curve
from tests.benchmarks.results import Result, append_result, markdown_table, median_and_range, select
from zpala.runs.directory import node_directories
from zpala.runs.metrics_log import read_rows

CURVE_POINTS = 100


@dataclass(frozen=True, slots=True)
class Task:
    """A published result.

    ``published`` is the mean return, and ``spread`` is its standard deviation over the seeds.
    """

    preset: str
    env: str
    total_env_steps: int
    published: float
    spread: float


# The returns are those of CleanRL's ppo_continuous_action.py: https://docs.cleanrl.dev/rl-algorithms/ppo/
TASKS = {
    "hopper": Task("ppo-mujoco", "Hopper-v4", 1_000_000, 2383.0, 272.0),
    "walker2d": Task("ppo-mujoco", "Walker2d-v4", 1_000_000, 2288.0, 572.0),
    "halfcheetah": Task("ppo-mujoco", "HalfCheetah-v4", 1_000_000, 1443.0, 46.0),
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
    settings = {"task": name, "preset": task.preset, "nodes": nodes, "seed": seed}
    return settings | {"return": points[-1][1], "curve": points}


def table(results: Sequence[Result]) -> str:
    rows = []
    for name, task in TASKS.items():
        if returns := [run["return"] for run in select(results, task=name)]:
            published = f"{task.published:,.0f} ± {task.spread:,.0f}"
            rows.append([f"`{name}`", len(returns), median_and_range(returns), published])
    return markdown_table(["task", "seeds", "training return", "CleanRL: mean ± standard deviation"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", nargs="?", choices=TASKS)
    parser.add_argument("--seeds", type=lambda text: [int(part) for part in text.split(",")], default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--runs", type=Path, default=Path("runs/published"))
    parser.add_argument("--data", type=Path)
    parser.add_argument("--env-steps", type=int, help="a trial of this length; give it its own --runs")
    parser.add_argument("--so-far", action="store_true", help="show the runs without training")
    options = parser.parse_args()
    if options.task is None:
        for name, task in TASKS.items():
            print(f"{name:12} {task.env:16} {task.total_env_steps:>12,} env_steps  published {task.published:,.0f}")
        return
    task = TASKS[options.task]
    task = replace(task, total_env_steps=options.env_steps or task.total_env_steps)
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
        if options.data is not None:
            append_result(options.data, results[-1])
    print(table(results))


if __name__ == "__main__":
    main()
