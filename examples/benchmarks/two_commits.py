"""Compares the training speed of two checkouts, as the medians of alternating runs of one node.

    python -m examples.benchmarks.two_commits ../before . cartpole halfcheetah

The runs are too short to gain by compiling, so that is off. The machine must do nothing else. The tasks ``halfcheetah`` and ``sumo`` need
the packages ``mujoco``, ``eclipse-sumo`` and ``sumo-rl``.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from zpala.network.binding import free_ports
from zpala.runs.metrics_log import read_rows

UNEVEN = ("--env", "examples/benchmarks/uneven_simulator.py:Uneven", "--env-arg", "id=Pendulum-v1", "--env-arg", "step_s=0.002")
# The env_steps and the arguments of each task.
TASKS = {
    "halfcheetah": (14_336, ["--preset", "ppo-mujoco", "--env", "HalfCheetah-v5"]),
    "cartpole": (90_000, ["examples/cartpole.toml"]),
    "uneven": (6_144, [*UNEVEN, "--num-envs", "8", "--algorithm", "ppo"]),
    "pong": (8_000, ["examples/pong.toml"]),
    "sumo": (7_168, ["examples/traffic_lights.toml", "--set", "run.eval_every=none", "--set", "run.best_by=max return"]),
}


def speed(checkout: Path, task: str) -> float:
    """Returns the env_steps per second of one run with the code in ``checkout``."""
    env_steps, arguments = TASKS[task]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "hosts.txt").write_text(f"n0 127.0.0.1:{free_ports(1)[0]}\n")
        place = ["--peers", f"{folder}/hosts.txt", "--run-dir", f"{folder}/run"]
        settings = ["--total-env-steps", str(env_steps), "--set", "node.compile=false"]
        command = [sys.executable, "-m", "zpala", "node", *arguments, *place, *settings]
        subprocess.run(command, cwd=checkout, env={**os.environ, "PYTHONPATH": str(checkout)}, capture_output=True, check=True)
        *_, last = read_rows(Path(folder, "run/nodes/n0/metrics.jsonl"))
    return float(last["env_steps"]) / float(last["time_s"])


def main() -> None:
    """Prints the speeds of all runs, and the ratio of their medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path)
    parser.add_argument("after", type=Path)
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=", ".join(TASKS))
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    for task in options.tasks:
        pairs = [(speed(options.before.resolve(), task), speed(options.after.resolve(), task)) for _ in range(options.runs)]
        before, after = (statistics.median(speeds) for speeds in zip(*pairs, strict=True))
        runs = ", ".join(f"{first:,.0f} / {second:,.0f}" for first, second in pairs)
        print(f"{task}: {after / before:.3f} times the speed (env_steps/s before / after: {runs})", flush=True)


if __name__ == "__main__":
    main()
