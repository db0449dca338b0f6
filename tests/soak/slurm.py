"""One run of eight nodes on a real Slurm with room for four, which nobody watches while everything goes wrong.

    python -m tests.soak.slurm --picture examples/docs/results/slurm.png
    python -m tests.soak.slurm --film beacon     # the falling film instead, from this clone, without the comparison

It needs root and MuJoCo, and takes 40 minutes.

The jobs have three minutes, and Slurm lets a requeued job wait for two. A rival's jobs are in the queue, a node is
killed, a machine goes down, and for a minute the rival takes the whole cluster. Three undisturbed runs on this machine
follow, for comparison.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np

from tests.cluster.slurm.cluster import ROOT, SlurmCluster, wait_until
from zpala.runs.checkpoints import newest_state
from zpala.runs.meeting import Meeting
from zpala.runs.metrics_log import read_rows

BUDGET = 120_000
FILM = "examples/falling_film.toml --set node.compile=false"  # All machines share the cores of this one.
FILM_BUDGET = 200_000
STEP_S = 0.05
TASK = (
    f"--preset ppo-mujoco --env {ROOT}/tests/benchmarks/slow_simulator.py:Sleeping --env-arg id=Reacher-v5 --workers 4 "
    f"--set algorithm.minibatch_size=256 --set algorithm.lr=1e-3 --total-env-steps {BUDGET}"
)


def newest_row(run: Path) -> dict[str, Any]:
    """Returns the row of metrics with the most env_steps of the cluster that has a return."""
    rows = [
        row
        for file in run.glob("nodes/*/metrics.jsonl")
        for row in read_rows(file)
        if row.get("charts/cluster_return") is not None
    ]
    return max(
        rows,
        key=lambda row: row["cluster_env_steps"],
        default={"cluster_env_steps": 0, "charts/cluster_return": np.nan},
    )


def disturbed_run(
    cluster: SlurmCluster, task: str, budget: int, seed: int
) -> tuple[list[tuple[float, int, float]], dict[str, float]]:
    """Returns samples of (minutes, running jobs, return), and the minute of each fault."""
    began = time.monotonic()
    samples: list[tuple[float, int, float]] = []
    faults: dict[str, float] = {}
    run = cluster.home / "run"

    def sample() -> dict[str, str]:
        running = {name: machine for name, (_, state, machine) in cluster.jobs().items() if state == "RUNNING"}
        samples.append(((time.monotonic() - began) / 60, len(running), newest_row(run)["charts/cluster_return"]))
        time.sleep(2.0)
        return running

    def at(share: float, fault: str, cause: Callable[[str, str], object]) -> None:
        """Causes a fault once ``share`` of the budget is spent, and two jobs run.

        ``cause`` gets a node's name and its machine.
        """
        wait_until(lambda: len(sample()) > 1 and newest_row(run)["cluster_env_steps"] > share * budget, 1800.0)
        running = sample()
        faults[fault] = samples[-1][0]
        name, machine = next(iter(running.items()))
        cause(name.partition("-")[2], machine)

    def lose_machine(name: str, machine: str) -> None:
        cluster.run("pkill -KILL -u kim", user="root", machine=machine)
        cluster.run(f"scontrol update NodeName={machine} State=DOWN Reason=test", user="root")

    rival = "sbatch -c 4 -o /dev/null --wrap 'sleep 60'"
    cluster.run(f"for _ in 1 2 3; do {rival}; done", user="eve")
    print(cluster.run(f"zpala launch {task} --seed {seed} --run-dir run -n 8 --slurm '-c 4 -t 3' --detach"))
    cluster.run(f"for _ in 1 2; do {rival}; done", user="eve")
    at(0.15, "node killed", lambda name, machine: cluster.send(f"zpala node .* --name {name}$", signal.SIGKILL))
    at(0.35, "machine down", lose_machine)
    urgent = "for _ in 1 2 3 4; do sbatch -c 4 -p urgent -o /dev/null --wrap 'sleep 75'; done"
    at(0.6, "preempted", lambda name, machine: cluster.run(urgent, user="eve"))
    wait_until(lambda: not sample() and not cluster.jobs(), 3600.0)
    assert Meeting(run).listing().is_finished()
    pause_s = 60 * np.diff([minute for minute, jobs, _ in samples if jobs]).max()
    print(f"no node ran for {pause_s:.0f} s")
    assert pause_s > 60
    outputs = "".join(file.read_text() for file in run.glob("slurm/*.out"))
    events = (
        "starts the node",
        "goes back into the queue",
        "exit status 137",
        "DUE TO PREEMPTION",
        "DUE TO TIME LIMIT",
    )
    print({event: len(re.findall(event, outputs)) for event in events})
    return samples, faults


def result(run: Path, env_arg: str = "step_s=0") -> dict[str, float]:
    """Returns the env_steps in a run's final model, its last return in training, and that of an evaluation."""
    states = [state for state in map(newest_state, run.glob("nodes/*")) if state]
    evaluation = subprocess.check_output(
        [sys.executable, "-m", "zpala", "eval", run, "--trust", "--json", "--env-arg", env_arg]
    )
    return {
        "env_steps": max(state.cluster_env_steps for state in states),
        "env_steps made": sum(int(np.maximum(np.diff([0, *steps]), 0).sum()) for steps in _own_env_steps(run)),
        "return": round(newest_row(run)["charts/cluster_return"], 2),
        "evaluation": round(json.loads(evaluation)["scores"][-1]["mean"], 2),
    }


def _own_env_steps(run: Path) -> list[list[int]]:
    return [[row["env_steps"] for row in read_rows(file)] for file in run.glob("nodes/*/metrics.jsonl")]


def draw(
    samples: list[tuple[float, int, float]], faults: dict[str, float], undisturbed: list[float], file: Path
) -> None:
    from matplotlib.figure import Figure

    minutes, jobs, returns = zip(*samples, strict=True)
    figure = Figure(figsize=(8, 4.2), layout="constrained")
    top, bottom = figure.subplots(2, sharex=True, height_ratios=(1, 2))
    top.fill_between(minutes, jobs, step="post", alpha=0.6)
    top.set(ylabel="running jobs", yticks=range(5), ylim=(0, 5.2))
    bottom.plot(minutes, returns, label="this run")
    bottom.axhspan(
        min(undisturbed), max(undisturbed), color="tab:green", alpha=0.35, label="end of three undisturbed runs"
    )
    bottom.set(xlabel="minutes after the command", ylabel="return (Reacher)")
    bottom.legend(loc="lower right")
    for fault, minute in faults.items():
        top.axvline(minute, color="tab:red", linewidth=1)
        top.text(minute, 4.4, f" {fault}", color="tab:red", fontsize=8)
    figure.savefig(file, dpi=110)


def train_film(beacon: Path, seed: int) -> None:
    with closing(SlurmCluster(requeue_s=120)) as cluster:
        shutil.copytree(beacon / "beacon/shkadov", cluster.home / "beacon/beacon/shkadov")
        shutil.copytree(ROOT / "examples", cluster.home / "examples")
        cluster.run("chown -R kim beacon examples", user="root")  # beacon writes into its own folder.
        samples, faults = disturbed_run(cluster, FILM, FILM_BUDGET, seed)
        shutil.copytree(cluster.home / "run", f"film-on-slurm-{seed}")
        figures = result(cluster.home / "run", f"beacon={beacon.resolve()}")
    print("on Slurm:", figures, faults, f"{samples[-1][0]:.1f} minutes")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=301)
    parser.add_argument("--picture", type=Path, default=Path("slurm.png"))
    parser.add_argument(
        "--undisturbed", type=float, nargs="+", default=[], help="final returns of an earlier comparison"
    )
    parser.add_argument("--film", type=Path, metavar="BEACON")
    options = parser.parse_args()
    if options.film:
        train_film(options.film, options.seed)
        return
    with tempfile.TemporaryDirectory() as folder:
        with closing(SlurmCluster(requeue_s=120)) as cluster:
            samples, faults = disturbed_run(cluster, f"{TASK} --env-arg step_s={STEP_S}", BUDGET, options.seed)
            shutil.copytree(cluster.home / "run", Path(folder, "slurm"))
        print("on Slurm:", result(Path(folder, "slurm")), faults, f"{samples[-1][0]:.1f} minutes", flush=True)
        undisturbed = options.undisturbed
        for seed in () if undisturbed else range(options.seed, options.seed + 3):
            run = Path(folder, str(seed))
            launch = f"launch {TASK} --env-arg step_s=0.004 -n 4 --seed {seed} --run-dir {run}"
            subprocess.run([sys.executable, "-m", "zpala", *launch.split()], stdout=subprocess.DEVNULL, check=True)
            figures = result(run)
            undisturbed.append(figures["return"])
            print(f"undisturbed, seed {seed}:", figures, flush=True)
    draw(samples, faults, undisturbed, options.picture)


if __name__ == "__main__":
    main()
