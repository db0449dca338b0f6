"""Measures how much sooner N machines make the run of one. All arms have the same settings.

    python -m tests.benchmarks.same_run reacher-sac
    python -m tests.benchmarks.same_run film --nodes 8 --picture film.png

Real nodes start a second apart on this machine, and their simulators sleep in every step. The program counts env_steps
per node, which are proportional to the time if each node has a machine of its own. The speed-up compares the first
points at which the mean curves of the seeds reach 80 % of one node's final return.

Runs are appended to the data file, and those that it has already are not repeated. ``--picture`` draws the curves.
"""

import argparse
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.benchmarks.nodes import LocalNodes, batch_counts, learning_curve, time_spent
from tests.benchmarks.pictures import COLOURS
from tests.benchmarks.results import (
    ROOT,
    Result,
    append_result,
    commits,
    markdown_table,
    number,
    read_results,
    source_commit,
)

HERE = Path(__file__).resolve().parent
NEAR = 0.8  # share of one node's final return that a curve must reach
GRID_POINTS = 200  # number of points in a curve
START_GAP_S = 1.0
FILM_RETURNS = {"published, after 200,000": -0.41, "without control": -2.29}


@dataclass(frozen=True, slots=True)
class Task:
    """The beginning of a run.

    Attributes:
        options: The options of ``zpala node``.
        env_steps: The env_steps of all nodes at which the run is stopped. Schedules follow the budget of ``options``.
        step_ms: The duration of a step with several nodes. A node's simulators sleep in parallel. 0 leaves the
            environment as it is.
        alone_step_ms: The same for one node. Only algorithms that learn in spare time need it.
    """

    env: str
    options: tuple[str, ...]
    env_steps: int
    step_ms: float
    alone_step_ms: float = 0.0


DQN = (str(HERE / "minatar-dqn.toml"), "--total-env-steps", "100000")
SMALL = ("--set", "network.hidden_sizes=[128, 128]", "--set", "algorithm.batch_size=128")
# Without optimiser steps in spare time, the returns don't depend on the machine's load.
SAC = ("--preset", "sac-halfcheetah", *SMALL, "--set", "algorithm.min_train_frequency=1")
BEACON = Path("beacon").resolve()  # examples/falling_film.py says how to clone it.
FILM = (str(ROOT / "examples/falling_film.toml"), "--total-env-steps", "1000000", "--env-arg", f"beacon={BEACON}")
NO_COMPILER = ("--set", "node.compile=false")  # Eight compilers on two cores take longer than the run.
TASKS = {
    "film": Task(f"{ROOT}/examples/falling_film.py:FallingFilm", (*FILM, *NO_COMPILER, "--workers", "2"), 200_000, 0.0),
    "reacher-sac": Task("Reacher-v5", (*SAC, *NO_COMPILER), 12_000, 80.0),
    "reacher-sac-high-lr": Task("Reacher-v5", (*SAC, *NO_COMPILER, "--lr", "1e-3"), 12_000, 80.0),
    "breakout-dqn": Task("MinAtar/Breakout-v1", DQN, 20_000, 400.0, alone_step_ms=50.0),
    "invaders-dqn": Task("MinAtar/SpaceInvaders-v1", DQN, 20_000, 400.0, alone_step_ms=50.0),
}


@dataclass(frozen=True, slots=True)
class Arm:
    """The runs that differ only in their seeds."""

    task: str
    env_steps: int
    nodes: int
    step_ms: float


def start(nodes: LocalNodes, arm: Arm, seed: int) -> None:
    """Starts the nodes one after the other."""
    task = TASKS[arm.task]
    environment = ["--env", task.env]
    if arm.step_ms:
        environment = ["--env", f"{HERE}/slow_simulator.py:slow", "--workers", "0"]
        environment += ["--env-arg", f"id={task.env}", "--env-arg", f"step_s={arm.step_ms / 1000}"]
    run = ["--wait-for", arm.nodes, "--seed", seed, "--set", "run.log_interval_s=0.5"]
    for rank in range(arm.nodes):
        nodes.start(rank, *task.options, *environment, *run)
        time.sleep(START_GAP_S)


def train(arm: Arm, seed: int) -> Result:
    """Makes one run, and returns its curve and the time that each node has spent."""
    with LocalNodes([""] * arm.nodes) as nodes:
        start(nodes, arm, seed)
        while nodes.next_rows()[-1]["cluster_env_steps"] < arm.env_steps:
            pass
        rows_by_node = [nodes.rows(rank) for rank in range(arm.nodes)]
    return {
        "arm": asdict(arm),
        "seed": seed,
        "commit": source_commit(),
        "spent": [time_spent(rows) for rows in rows_by_node],
        "batches": [batch_counts(rows) for rows in rows_by_node],
        "curve": learning_curve(rows_by_node[0], GRID_POINTS),
    }


def mean_curve(results: Sequence[Result]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Returns evenly spaced env_steps of all nodes, and the mean return of ``results`` there."""
    grid = np.linspace(0, results[0]["arm"]["env_steps"], GRID_POINTS + 1)[1:]
    curves = [np.interp(grid, *np.transpose(result["curve"])[1:]) for result in results]
    return grid, np.mean(curves, axis=0)


def env_steps_until(results: Sequence[Result], level: float) -> float | None:
    """Returns the env_steps of all nodes at which the mean curve first reaches ``level``, or None."""
    grid, returns = mean_curve(results)
    reached = grid[returns >= level]
    return float(reached[0]) if len(reached) else None


def level_to_reach(returns: NDArray[Any]) -> float:
    """Returns 80 % of the last of ``returns``.

    If that return is negative, it is 80 % of the way from the lowest one.
    """
    start = 0.0 if returns[-1] > 0 else returns.min()
    return float(start + NEAR * (returns[-1] - start))


def by_nodes(results: Sequence[Result], task: str) -> dict[int, list[Result]]:
    """Returns the runs of ``task`` by their number of nodes."""
    arms: dict[int, list[Result]] = {}
    for result in sorted(results, key=lambda run: (run["arm"]["nodes"], run["seed"])):
        if result["arm"]["task"] == task:
            arms.setdefault(result["arm"]["nodes"], []).append(result)
    return arms


def final_returns(results: Sequence[Result]) -> str:
    return " / ".join(number(round(mean_curve([result])[1][-1], 2)) for result in results)


def speed_up(alone: Sequence[Result], together: Sequence[Result]) -> str:
    arm = Arm(**together[0]["arm"])
    level = level_to_reach(mean_curve(alone)[1])
    env_steps = env_steps_until(together, level)
    factor = arm.nodes * (env_steps_until(alone, level) or 0.0) / (env_steps or arm.env_steps)
    return f"{factor:.1f}" if env_steps else f"less than {factor:.1f}"


def table(results: Sequence[Result]) -> str:
    rows = []
    for task in TASKS:
        arms = by_nodes(results, task)
        alone = arms.pop(1, [])
        for nodes, together in arms.items():
            returns = [final_returns(alone), final_returns(together)]
            rows.append([f"`{task}`", nodes, *returns, speed_up(alone, together), commits(alone + together)])
    return markdown_table(["task", "N", "training return, one node", "N nodes", "speed-up", "commits"], rows)


def draw(results: Sequence[Result], task: str, picture: Path) -> None:
    """Draws the mean curve and the seeds for each number of nodes."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), dpi=110, layout="constrained")
    axes = figure.subplots()
    for (nodes, seeds), colour in zip(by_nodes(results, task).items(), COLOURS, strict=False):
        axes.plot(*mean_curve(seeds), color=colour, linewidth=2, label="1 node" if nodes == 1 else f"{nodes} nodes")
        for result in seeds:
            axes.plot(*mean_curve([result]), color=colour, alpha=0.3, linewidth=0.8)
    if task == "film":
        for (label, level), style in zip(FILM_RETURNS.items(), ("--", ":"), strict=True):
            axes.axhline(level, color="0.4", linestyle=style, linewidth=1, label=label)
    axes.set(xlabel="env_steps of all nodes", ylabel="training return")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.locator_params(axis="x", nbins=5)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="center right")
    figure.savefig(picture, metadata={"Software": None})


def stored_or_trained(arm: Arm, seed: int, file: Path) -> Result:
    """Returns the run from ``file``, or makes it and appends it."""
    for result in read_results(file):
        if (result["arm"], result["seed"]) == (asdict(arm), seed):
            return result
    result = train(arm, seed)
    append_result(file, result)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--nodes", type=int, nargs="*", default=[4], help="one node always runs, too")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--env-steps", type=int, help="instead of the task's")
    parser.add_argument("--step-ms", type=float, help="instead of the task's")
    parser.add_argument("--data", type=Path, default=Path("same-run.jsonl"))
    parser.add_argument("--picture", type=Path)
    options = parser.parse_args()
    task = TASKS[options.task]
    env_steps = options.env_steps or task.env_steps
    step_ms = options.step_ms or task.step_ms
    arms = [Arm(options.task, env_steps, 1, task.alone_step_ms)]
    arms += [Arm(options.task, env_steps, nodes, step_ms) for nodes in options.nodes]
    results = [stored_or_trained(arm, seed, options.data) for seed in options.seeds for arm in arms]
    print(table(results))
    if options.picture is not None:
        draw(results, options.task, options.picture)


if __name__ == "__main__":
    main()
