"""Compares the training speed of two checkouts, as the medians of alternating runs of one node.

    python -m tests.benchmarks.two_commits ../before . cartpole halfcheetah

The runs are too short to gain by compiling, so that is off. The machine must do nothing else. The tasks
``halfcheetah``, ``sac`` and ``sumo`` need the packages ``mujoco``, ``eclipse-sumo`` and ``sumo-rl``.

On a virtual machine, equal runs may differ by a third. ``--together`` runs both checkouts at once on one core, so that
they meet the same noise, and counts CPU seconds. That suits only tasks without workers: all
but ``uneven`` and ``sumo``.
"""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from tests.benchmarks.nodes import LocalNodes

SIMULATOR = f"{Path(__file__).resolve().with_name('uneven_simulator.py')}:Uneven"
UNEVEN = ("--env", SIMULATOR, "--env-arg", "id=Pendulum-v1", "--env-arg", "step_s=0.002")
DQN_PONG = ("--set", "algorithm.learning_starts=1000", "--set", "algorithm.capacity=100000")
# The env_steps and the arguments of each task.
TASKS = {
    "halfcheetah": (14_336, ["--preset", "ppo-mujoco", "--env", "HalfCheetah-v5"]),
    "cartpole": (90_000, ["examples/cartpole.toml"]),
    "uneven": (6_144, [*UNEVEN, "--num-envs", "8", "--algorithm", "ppo"]),
    "pong": (8_000, ["examples/pong.toml"]),
    "sac": (1_600, ["--preset", "sac-halfcheetah", "--set", "algorithm.learning_starts=100"]),
    "dqn-pong": (4_000, ["--preset", "dqn-atari", *DQN_PONG]),
    "sumo": (
        7_168,
        ["examples/traffic_lights.toml", "--set", "run.eval_every=none", "--set", "run.best_by=max return"],
    ),
}


def speed(checkout: Path, task: str, by_cpu: bool) -> tuple[float, float]:
    """Returns the env_steps per second, or per CPU second, and the last MB of one run with the code in ``checkout``."""
    env_steps, arguments = TASKS[task]
    with LocalNodes() as nodes:
        settings = ["--total-env-steps", str(env_steps), "--set", "node.compile=false"]
        command = [sys.executable, "-m", "zpala", *nodes.arguments(0), *arguments, *settings]
        path = os.pathsep.join([str(checkout), os.environ.get("PYTHONPATH", "")])
        subprocess.run(command, cwd=checkout, env={**os.environ, "PYTHONPATH": path}, capture_output=True, check=True)
        rows = nodes.rows(0)
    intervals_s = np.diff([0.0, *(row["time_s"] for row in rows)])
    shares = [row["system/cpu_share"] if by_cpu else 1.0 for row in rows]
    return float(rows[-1]["env_steps"] / np.dot(intervals_s, shares)), rows[-1]["system/rss_mb"]


def main() -> None:
    """Prints the speeds of all runs, and the ratio of their medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path)
    parser.add_argument("after", type=Path)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=", ".join(TASKS))
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--together", action="store_true")
    options = parser.parse_args()
    if options.together:
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    checkouts = [options.before.resolve(), options.after.resolve()]
    for task in options.tasks:
        with ThreadPoolExecutor(2 if options.together else 1) as pool:
            pairs = [list(pool.map(speed, checkouts, [task] * 2, [options.together] * 2)) for _ in range(options.runs)]
        (before, before_mb), (after, after_mb) = np.median(pairs, axis=0)
        runs = ", ".join(f"{first:,.0f} / {second:,.0f}" for (first, _), (second, _) in pairs)
        print(f"{task}: {after / before:.3f} times the speed (env_steps/s before / after: {runs})")
        print(f"{task}: {before_mb:,.0f} MB before, {after_mb:,.0f} MB after", flush=True)


if __name__ == "__main__":
    main()
