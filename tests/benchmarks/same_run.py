"""Measures how much sooner N machines make the run of one. All arms have the same settings.

    python -m tests.benchmarks.same_run hopper --nodes 4 8 --seeds 1 2 3
    python -m tests.benchmarks.same_run hopper --nodes 8 --trouble slow
    python -m tests.benchmarks.same_run hopper --nodes 4 --round-trip-ms 10 --env-steps 20000

Real nodes start a second apart on this machine, and their simulators sleep in every step. The program counts env_steps
per node, which are proportional to the time if each node has a machine of its own. The speed-up compares the first
points at which the mean curves of the seeds reach 80 % of one node's final return. Several nodes may need more
env_steps for that than one node makes. ``--more-env-steps`` lengthens their runs.

Runs are appended to the data file, and those that it has already are not repeated. ``--picture`` draws the curves.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.benchmarks.nodes import LocalNodes, batch_counts, learning_curve, time_spent
from tests.benchmarks.results import ROOT, Result, append_result, read_results, source_commit
from tests.benchmarks.slow_simulator import SLOWNESS_VARIABLE

HERE = Path(__file__).resolve().parent
NEAR = 0.8  # share of one node's final return that a curve must reach
GRID_POINTS = 200  # number of points in a curve
START_GAP_S = 1.0
SLOWNESS = 10  # factor by which the slow node's steps take longer
SUMMED = ("time_s", "env_steps", "simulating_s", "learning_s", "waiting_s")
TROUBLES = ("slow", "killed", "joining")
KILLED_AT = 0.4  # share of the run's env_steps after which the node is killed
BACK_AT = 0.5  # the killed node restarts, or half of the nodes join
PICTURE_STEP_S = 0.1  # duration of a simulator's step that the picture assumes
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7")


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


PPO = ("--preset", "ppo-mujoco")
# With a quarter of the optimiser steps, eight nodes on two cores mostly wait for their simulators.
FEW_STEPS = (*PPO, "--set", "algorithm.minibatch_size=256", "--set", "algorithm.lr=1e-3")
A2C = (str(HERE / "minatar.toml"), "--total-env-steps", "1000000")
DQN = (str(HERE / "minatar-dqn.toml"), "--total-env-steps", "100000")
SMALL = ("--set", "network.hidden_sizes=[128, 128]", "--set", "algorithm.batch_size=128")
# Without optimiser steps in spare time, the returns don't depend on the machine's load.
SAC = ("--preset", "sac-halfcheetah", *SMALL, "--set", "algorithm.min_train_frequency=1")
SUMO = (str(ROOT / "examples/traffic_lights.toml"), "--total-env-steps", "1000000", "--eval-every", "1000000")
BEACON = Path("beacon").resolve()  # examples/falling_film.py says how to clone it.
FILM = (str(ROOT / "examples/falling_film.toml"), "--total-env-steps", "1000000", "--env-arg", f"beacon={BEACON}")
NO_COMPILER = ("--set", "node.compile=false")  # Eight compilers on two cores take longer than the run.
TASKS = {
    "film": Task(f"{ROOT}/examples/falling_film.py:FallingFilm", (*FILM, *NO_COMPILER, "--workers", "2"), 200_000, 0.0),
    "hopper": Task("Hopper-v4", PPO, 250_000, 0.0),
    "walker2d": Task("Walker2d-v4", PPO, 250_000, 0.0),
    "halfcheetah": Task("HalfCheetah-v4", PPO, 250_000, 0.0),
    "reacher": Task("Reacher-v5", FEW_STEPS, 50_000, 150.0),
    "reacher-sac": Task("Reacher-v5", (*SAC, *NO_COMPILER), 12_000, 80.0),
    "reacher-sac-high-lr": Task("Reacher-v5", (*SAC, *NO_COMPILER, "--lr", "1e-3"), 12_000, 80.0),
    "traffic-lights": Task(f"{ROOT}/examples/traffic_lights.py:TrafficLights", SUMO, 50_000, 0.0),
    "breakout-a2c": Task("MinAtar/Breakout-v1", A2C, 100_000, 4.0),
    "invaders-a2c": Task("MinAtar/SpaceInvaders-v1", A2C, 100_000, 4.0),
    "breakout-dqn": Task("MinAtar/Breakout-v1", DQN, 20_000, 400.0, alone_step_ms=50.0),
    "invaders-dqn": Task("MinAtar/SpaceInvaders-v1", DQN, 20_000, 400.0, alone_step_ms=50.0),
    "qbert": Task("QbertNoFrameskip-v4", ("--preset", "a2c-atari"), 1_000_000, 0.0),
}


@dataclass(frozen=True, slots=True)
class Arm:
    """The runs that differ only in their seeds. ``trouble`` is one of ``TROUBLES``, or empty."""

    task: str
    env_steps: int
    nodes: int
    step_ms: float
    trouble: str = ""
    round_trip_ms: float = 0.0


def start(nodes: LocalNodes, arm: Arm, seed: int, count: int) -> None:
    """Starts those of the first ``count`` nodes that don't run, one after the other."""
    task = TASKS[arm.task]
    environment = ["--env", task.env]
    if arm.step_ms:
        environment = ["--env", f"{HERE}/slow_simulator.py:slow", "--workers", "0"]
        environment += ["--env-arg", f"id={task.env}", "--env-arg", f"step_s={arm.step_ms / 1000}"]
    run = ["--wait-for", count, "--resume", "auto", "--seed", seed, "--set", "run.log_interval_s=0.5"]
    for rank in sorted(set(range(count)) - nodes.running.keys()):
        is_slow = arm.trouble == "slow" and rank == arm.nodes - 1
        variables = {SLOWNESS_VARIABLE: str(SLOWNESS)} if is_slow else {}
        nodes.start(rank, *task.options, *environment, *run, **variables)
        time.sleep(START_GAP_S)


def train(arm: Arm, seed: int) -> Result:
    """Makes one run, and returns its curve and the time that each node has spent."""
    with LocalNodes([""] * arm.nodes, arm.round_trip_ms) as nodes:
        start(nodes, arm, seed, arm.nodes // 2 if arm.trouble == "joining" else arm.nodes)
        progress = 0.0
        while progress < 1.0:
            progress = nodes.next_rows()[-1]["cluster_env_steps"] / arm.env_steps
            if progress >= BACK_AT:
                start(nodes, arm, seed, arm.nodes)
            elif progress >= KILLED_AT and arm.trouble == "killed":
                nodes.kill(arm.nodes - 1)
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


def table(arms: dict[Arm, list[Result]]) -> str:
    """Returns a Markdown table. The first arm has one node, and all returns are those after its env_steps."""
    first_arm, alone = next(iter(arms.items()))
    level = level_to_reach(mean_curve(alone)[1])
    alone_env_steps = env_steps_until(alone, level) or 0.0
    lines = ["| nodes | final returns | speed-up | env_steps/s of the first node | simulating : learning : waiting |"]
    lines.append("|---|---|---|---|---|")
    for arm, results in arms.items():
        returns = " / ".join(f"{np.interp(first_arm.env_steps, *mean_curve([result])):,.1f}" for result in results)
        env_steps = env_steps_until(results, level)
        speed_up = f"{arm.nodes * alone_env_steps / (env_steps or arm.env_steps):.1f}"
        if env_steps is None:
            speed_up = f"less than {speed_up}"
        total = {name: sum(result["spent"][0][name] for result in results) for name in SUMMED}
        shares = " : ".join(
            f"{total[name] / total['time_s']:.0%}" for name in ("simulating_s", "learning_s", "waiting_s")
        )
        lines.append(
            f"| {arm.nodes} | {returns} | {speed_up} | {total['env_steps'] / total['time_s']:.1f} | {shares} |"
        )
    return "\n".join(lines)


def draw(arms: dict[Arm, list[Result]], picture: Path) -> None:
    """Draws each arm's mean curve and its seeds, over the time that four slow simulators per machine would need."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.6), dpi=110, layout="constrained")
    axes = figure.subplots()
    for (arm, results), colour in zip(arms.items(), COLOURS, strict=False):
        grid, returns = mean_curve(results)
        minutes = grid / (4 * arm.nodes) * PICTURE_STEP_S / 60
        axes.plot(
            minutes,
            returns,
            color=colour,
            linewidth=2,
            label="1 machine" if arm.nodes == 1 else f"{arm.nodes} machines",
        )
        for result in results:
            axes.plot(minutes, mean_curve([result])[1], color=colour, alpha=0.3, linewidth=0.8)
    axes.set(
        title=TASKS[next(iter(arms)).task].env,
        xlabel=f"minutes with simulators of {PICTURE_STEP_S:g} s per step",
        ylabel="return",
    )
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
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
    parser.add_argument("--nodes", type=int, nargs="*", default=[4, 8], help="one node always runs, too")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--env-steps", type=int, help="instead of the task's")
    parser.add_argument("--more-env-steps", type=int, default=0, help="added to the runs with several nodes")
    parser.add_argument("--step-ms", type=float, help="instead of the task's")
    parser.add_argument(
        "--trouble", choices=TROUBLES, default="", help="the last node is slow or is killed, or half of them join late"
    )
    parser.add_argument("--round-trip-ms", type=float, default=0.0, help="added to every connection")
    parser.add_argument("--data", type=Path, default=Path("same-run.jsonl"))
    parser.add_argument("--picture", type=Path)
    options = parser.parse_args()
    task = TASKS[options.task]
    env_steps = options.env_steps or task.env_steps
    step_ms = options.step_ms or task.step_ms
    arms: dict[Arm, list[Result]] = {Arm(options.task, env_steps, 1, task.alone_step_ms): []}
    env_steps += options.more_env_steps
    arms |= {
        Arm(options.task, env_steps, nodes, step_ms, options.trouble, options.round_trip_ms): []
        for nodes in options.nodes
    }
    for seed in options.seeds:
        for arm, results in arms.items():
            results.append(stored_or_trained(arm, seed, options.data))
    print(table(arms))
    if options.picture is not None:
        draw(arms, options.picture)


if __name__ == "__main__":
    main()
