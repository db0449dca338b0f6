"""Repeats published results: ``python -m tests.benchmarks.published TASK --seeds 1,2,3 --nodes 1``. Without TASK it lists them.

Every run has a directory in ``--runs``. A finished run isn't repeated and a stopped run resumes, so long tasks can be done in parts.
``--so-far`` shows the runs without training.

The benchmark prints the mean return of the last 100 training episodes next to the published return. It also prints the env_steps per node
that each run needed to reach 80 % of the published return. ``--out`` appends a JSON line with the learning curve of every run, and ``--draw
rows.jsonl`` plots such a file as rows.png.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import zpala
from zpala.runs.directory import node_directories

CURVE_POINTS = 100
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")
NEAR = 0.8  # share of the published return that counts as near


@dataclass(frozen=True, slots=True)
class Task:
    """A published result. ``published`` is the mean return in ``source``, and ``spread`` is its standard deviation over the seeds."""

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
    """Returns about ``CURVE_POINTS`` points of (env_steps of all nodes, mean return of the cluster's last 100 episodes)."""
    columns = run.metrics(node_directories(run.path)[0].name)
    returns = columns.get("charts/cluster_return", [])
    points = [
        (int(steps), float(mean))
        for steps, mean in zip(columns["cluster_env_steps"], returns, strict=False)
        if not math.isnan(mean)
    ]
    return points[:: max(1, len(points) // CURVE_POINTS)] + points[-1:]


def result(task: Task, name: str, nodes: int, seed: int, run: zpala.Run) -> dict[str, Any]:
    points = curve(run)
    near = next((steps / nodes for steps, mean in points if mean >= NEAR * task.published), None)
    settings = {"task": name, "preset": task.preset, "nodes": nodes, "seed": seed}
    return settings | {"return": points[-1][1], "near": near, "curve": points}


def arm(result: dict[str, Any]) -> str:
    """Returns the label of a run: its number of nodes, and its preset if that differs from the task's."""
    parts = [f"{result['nodes']} node{'s' * (result['nodes'] > 1)}"]
    if result.get("preset") not in (None, TASKS[result["task"]].preset):
        parts.append(f"--preset {result['preset']}")
    return ", ".join(parts)


def line(task: Task, results: Sequence[dict[str, Any]]) -> str:
    returns = [result["return"] for result in results]
    spread = f" ± {statistics.stdev(returns):,.0f}" if len(returns) > 1 else ""
    published = f"{task.published:,.0f}" + (f" ± {task.spread:,.0f}" if task.spread is not None else "")
    near = ", ".join("never" if result["near"] is None else f"{result['near']:,.0f}" for result in results)
    ended = ", ".join(f"{result['curve'][-1][0]:,}" for result in results)
    return (
        f"{task.env}, {arm(results[0])}: return {statistics.mean(returns):,.0f}{spread} "
        f"({', '.join(f'{each:,.0f}' for each in returns)}); published {published} ({task.source}); "
        f"80 % of it after env_steps per node: {near}; the runs have {ended} env_steps"
    )


def draw(file: Path) -> None:
    """Draws one panel per task, with one curve per run and the published return."""
    from matplotlib.figure import Figure

    rows = [json.loads(text) for text in file.read_text(encoding="utf-8").splitlines()]
    names = [name for name in TASKS if any(row["task"] == name for row in rows)]
    colours = dict(zip(sorted(set(map(arm, rows))), itertools.cycle(COLOURS)))
    figure = Figure(figsize=(3.4 * len(names), 3.2), dpi=100, layout="constrained")
    legend = {}
    for name, axes in zip(names, figure.subplots(1, len(names), squeeze=False)[0], strict=True):
        task = TASKS[name]
        legend[f"published, after {task.total_env_steps / 1e6:g} million"] = axes.axhline(
            task.published, color="grey", linestyle="--"
        )
        for row in (row for row in rows if row["task"] == name):
            nodes, (steps, returns) = row["nodes"], zip(*row["curve"], strict=True)
            (drawn,) = axes.plot(
                [each / nodes / 1e6 for each in steps], returns, color=colours[arm(row)], linewidth=1.2
            )
            legend[arm(row)] = drawn
        axes.set(title=task.env, xlabel="million env_steps per node", ylabel="mean return")
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(legend.values(), legend.keys(), loc="outside lower center", ncols=len(legend), frameon=False)
    figure.savefig(file.with_suffix(".png"), metadata={"Software": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", nargs="?", choices=TASKS)
    parser.add_argument("--seeds", type=lambda text: [int(part) for part in text.split(",")], default=[1, 2, 3])
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--preset", help="use this preset instead of the task's, with the same budget")
    parser.add_argument("--runs", type=Path, default=Path("runs/published"))
    parser.add_argument("--out", type=Path)
    parser.add_argument("--so-far", action="store_true", help="show the runs without training")
    parser.add_argument("--draw", type=Path, metavar="FILE", help="draw the curves that --out has collected, and end")
    options = parser.parse_args()
    if options.draw is not None:
        draw(options.draw)
        return
    if options.task is None:
        for name, task in TASKS.items():
            print(
                f"{name:12} {task.env:16} {task.total_env_steps:>12,} env_steps  published {task.published:,.0f}  {task.source}"
            )
        return
    task, results = TASKS[options.task], []
    variant = ""
    if options.preset not in (None, task.preset):
        task, variant = replace(task, preset=options.preset), f"-{options.preset}"
    for seed in options.seeds:
        directory = options.runs / f"{options.task}-n{options.nodes}{variant}-s{seed}"
        try:
            run = zpala.Run(directory) if options.so_far else train(task, directory, options.nodes, seed)
        except zpala.TrainingFailed as error:  # also a run that was stopped
            parser.exit(error.exit_code, f"{error}\n")
        if not curve(run):
            parser.exit(1, f"{directory}: no episode has ended yet. Continue the run without --so-far.\n")
        results.append(result(task, options.task, options.nodes, seed, run))
        if options.out is not None:
            with options.out.open("a", encoding="utf-8") as file:
                file.write(json.dumps(results[-1]) + "\n")
    print(line(task, results))


if __name__ == "__main__":
    main()
