"""Measures how many env_steps real nodes need with more simulators than the run file has. No setting differs.

    python -m tests.benchmarks.many_simulators film --simulators 2 8 32 128 512 --picture film.png

The nodes save a checkpoint after every update. Afterwards, some of these play new episodes with sampled actions.
``--simulators`` counts those of all nodes. Beyond 500, they need more than one node. Runs are appended to the data
file, and those that it has already are not repeated. The table and the plot show that file.
"""

import argparse
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

import zpala
from tests.benchmarks.nodes import LocalNodes, time_spent
from tests.benchmarks.results import (
    ROOT,
    Result,
    append_result,
    markdown_table,
    number,
    read_results,
    select,
    source_commit,
)
from tests.benchmarks.same_run import BEACON, NO_COMPILER
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint

EVERY_CHECKPOINT = ("--set", "run.checkpoint_interval_s=0.001", "--set", "run.checkpoint_limit=1000000")
ENDLESS = ("--total-env-steps", "1000000")
NODE_SIMULATORS_MAX = 500

Arms = dict[int, list[Result]]  # the runs by their number of simulators


@dataclass(frozen=True, slots=True)
class Task:
    """A run, which is evaluated with ``episodes`` after every ``every`` env_steps."""

    options: tuple[str, ...]
    env_steps: int
    every: int
    episodes: int


FILM_CLASS = ("--env", f"{ROOT}/examples/falling_film.py:FallingFilm", "--env-arg", f"beacon={BEACON}")
FILM = (f"{ROOT}/examples/falling_film.toml", *FILM_CLASS, "--workers", "0", *NO_COMPILER)
TASKS = {
    "film": Task(FILM, 128_000, 12_800, 8),
    "hopper": Task(("--preset", "ppo-mujoco", "--workers", "0"), 245_760, 61_440, 16),
}


def train(task: Task, simulators: int, count: int, seed: int) -> Result:
    """Makes one run with ``count`` nodes, and returns its evaluations and the first node's times."""
    with LocalNodes([f"envs={simulators // count}"] * count) as nodes:
        for rank in range(count):
            nodes.start(rank, *task.options, *ENDLESS, *EVERY_CHECKPOINT, "--seed", seed, "--wait-for", count)
        models: dict[int, Path] = {}  # by the env_steps that they have learned from
        while max(models, default=0) < task.env_steps:
            nodes.next_rows()
            for path in set(checkpoint_paths(nodes.directory(0) / "checkpoints")) - set(models.values()):
                models[load_checkpoint(path).state["marks"]["learned"]] = path
        for rank in range(count):
            nodes.kill(rank)
        curve = []
        for mark in range(task.every, task.env_steps + 1, task.every):
            env_steps = min(models, key=lambda learned: abs(learned - mark))
            evaluation = zpala.evaluate(
                models[env_steps], episodes=task.episodes, stochastic=True, seed=seed, trust=True
            )
            curve.append((env_steps, round(evaluation.scores[-1].mean, 3)))
        return {"commit": source_commit(), "curve": curve, "spent": time_spent(nodes.rows(0))}


def mean_curve(results: Sequence[Result]) -> Any:
    """Returns the env_steps and the mean returns of ``results``, as far as the shortest of them goes."""
    length = min(len(result["curve"]) for result in results)
    return np.mean([result["curve"][:length] for result in results], axis=0).T


def arms_of(results: Sequence[Result], task: str) -> Arms:
    arms: Arms = defaultdict(list)
    for result in sorted(select(results, task=task), key=lambda run: (run["simulators"], run["seed"])):
        arms[result["simulators"]].append(result)
    return arms


def table(results: Sequence[Result]) -> str:
    rows = [
        [f"`{task}`", simulators, " / ".join(number(run["curve"][-1][1]) for run in runs)]
        for task in TASKS
        for simulators, runs in arms_of(results, task).items()
    ]
    return markdown_table(["task", "simulators", "evaluation return"], rows)


def draw(results: Sequence[Result], task: str, picture: Path) -> None:
    from matplotlib import colormaps
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), dpi=110, layout="constrained")
    axes = figure.subplots()
    arms = arms_of(results, task)
    colours = colormaps["viridis"](np.linspace(0.0, 0.9, len(arms)))
    for (simulators, runs), colour in zip(arms.items(), colours, strict=True):
        axes.plot(*mean_curve(runs), color=colour, linewidth=2, label=f"{simulators} simulators")
    axes.set(xlabel="env_steps of all simulators", ylabel="evaluation return")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(picture, metadata={"Software": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--simulators", type=int, nargs="*", default=[])
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--seeds", type=int, nargs="+", default=[61, 62, 63])
    parser.add_argument("--data", type=Path, default=Path("many-simulators.jsonl"))
    parser.add_argument("--picture", type=Path)
    parser.add_argument("--env-steps", type=int, help="a trial of this length with one episode; give it its own --data")
    options = parser.parse_args()
    torch.set_num_threads(1)
    task = TASKS[options.task]
    if options.env_steps:
        task = replace(task, env_steps=options.env_steps, every=options.env_steps, episodes=1)
    for seed in options.seeds:
        for simulators in options.simulators:
            nodes = max(options.nodes, math.ceil(simulators / NODE_SIMULATORS_MAX))
            run = {"task": options.task, "simulators": simulators, "nodes": nodes, "seed": seed}
            if not any(run.items() <= result.items() for result in read_results(options.data)):
                append_result(options.data, run | train(task, simulators, nodes, seed))
    results = read_results(options.data)
    print(table(results))
    if options.picture is not None:
        draw(results, options.task, options.picture)


if __name__ == "__main__":
    main()
