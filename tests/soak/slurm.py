"""One run of eight nodes on a real Slurm with room for four, which nobody watches while everything goes wrong.

    python -m tests.soak.slurm --picture slurm.png
    python -m tests.soak.slurm --film beacon     # the falling film instead, from this clone, without the comparison
    python -m tests.soak.slurm --steps           # SAC instead; compares its log with the simulators' own ledger
    python -m tests.soak.slurm --short-jobs      # no faults, but no job of PPO lives long enough for one batch
    python -m tests.soak.slurm --trial           # the same faults with two nodes and a small budget

It needs root and MuJoCo, and takes 40 minutes.

The jobs have three minutes, and Slurm lets a requeued job wait for two. A rival's jobs are in the queue, a node is
killed, a machine goes down, and for a minute the rival takes the whole cluster. Three undisturbed runs on this machine
follow, for comparison.
"""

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
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np

import zpala
from tests.cluster.slurm.cluster import ROOT, SlurmCluster
from tests.waiting import wait_until
from zpala.runs.checkpoints import newest_state
from zpala.runs.metrics_log import read_rows
from zpala.runs.rendezvous import Rendezvous

BUDGET = 120_000
TRIAL_BUDGET = 16_000
FILM = "examples/falling_film.toml --set node.compile=false"  # All machines share the cores of this one.
FILM_BUDGET = 200_000
STEP_S = 0.05
TASK = (
    f"--preset ppo-mujoco --env {ROOT}/tests/benchmarks/slow_simulator.py:Sleeping --env-arg id=Reacher-v5 --workers 4 "
    "--set algorithm.minibatch_size=256 --set algorithm.lr=1e-3"
)

WITNESSED = (
    f"--env {ROOT}/tests/end_to_end/shared_task.py:WitnessedValve --env-arg ledger=$PWD/ledger --env-arg step_s=0.25 "
    "--num-envs 2 --workers 2 --set node.compile=false"
)
SAC = "--algorithm sac --set algorithm.train_frequency=8 --set algorithm.min_train_frequency=8"
SAC_BUDGET = 10_000
KILL_S = 3.0  # A kill may lose the steps of this time.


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
    cluster: SlurmCluster, task: str, budget: int, seed: int, nodes: int = 8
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
        # Slurm doesn't requeue a job that has ended before its machine is down, so the job only freezes until then.
        freeze = "pids=$(pgrep -u kim); kill -STOP $pids"
        down = f"scontrol update NodeName={machine} State=DOWN Reason=test"
        cluster.run(f"{freeze}; {down} && kill -KILL $pids", user="root", machine=machine)

    rival = "sbatch -c 4 -o /dev/null --wrap 'sleep 60'"
    cluster.run(f"for _ in 1 2 3; do {rival}; done", user="eve")
    print(cluster.run(f"zpala launch {task} --seed {seed} --run-dir run -n {nodes} --slurm '-c 4 -t 3' --detach"))
    cluster.run(f"for _ in 1 2; do {rival}; done", user="eve")
    at(0.15, "node killed", lambda name, machine: cluster.send(f"zpala node .* --name {name}$", signal.SIGKILL))
    at(0.35, "machine down", lose_machine)
    urgent = "for _ in 1 2 3 4; do sbatch -c 4 -p urgent -o /dev/null --wrap 'sleep 75'; done"
    at(0.6, "preempted", lambda name, machine: cluster.run(urgent, user="eve"))
    wait_until(lambda: not sample() and not cluster.jobs(), 3600.0)
    assert Rendezvous(run).listing().is_finished()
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


def compare_with_ledger(home: Path, kills: list[float]) -> list[float]:
    """Prints how many finished steps the run's log has, and returns the times at which these were finished.

    ``kills`` has the times of the hard kills.
    """
    ledger = np.loadtxt(home / "ledger")
    ledger = ledger[ledger[:, 0] > 1000]  # The preflight check has small seeds.
    steps = zpala.Run(home / "run").steps()
    logged = set(zip(map(int, steps["observation.0"]), map(int, steps["observation.1"]), strict=True))
    assert len(logged) == len(steps["step"]), "a step is in the log twice"
    is_logged = np.array([(int(seed), int(step)) in logged for seed, step, _ in ledger])
    lost_at = ledger[~is_logged, 2]
    by_kills = sum(any(abs(at - kill) < KILL_S for kill in kills) for at in lost_at)
    print({"finished": len(ledger), "in the log": len(logged), "lost at a kill": by_kills, "lost": len(lost_at)})
    return sorted(ledger[is_logged, 2])


def times_of(file: Path, pattern: str) -> list[tuple[float, str]]:
    """Returns the monotonic time of each line of a log that has ``pattern``, with the pattern's group."""
    matches = re.findall(rf"^(\S+Z) .*{pattern}", file.read_text(), re.MULTILINE)
    booted = datetime.now(UTC) - timedelta(seconds=time.monotonic())  # noqa: TID251 - logs have the wall clock
    return [((datetime.fromisoformat(stamp) - booted).total_seconds(), group) for stamp, group in matches]


def count_steps(seed: int) -> None:
    """Lets SAC train through the faults, and prints which steps its log has, and how soon late jobs have them."""
    with closing(SlurmCluster(requeue_s=120)) as cluster:
        began = time.monotonic()
        task = f"{WITNESSED} {SAC} --total-env-steps {SAC_BUDGET}"
        samples, faults = disturbed_run(cluster, task, SAC_BUDGET, seed)
        print(faults, f"{samples[-1][0]:.1f} minutes")
        shutil.copytree(cluster.home, f"steps-on-slurm-{seed}")
        kills = [began + 60 * faults[fault] + 2.0 for fault in ("node killed", "machine down")]
        logged_at = compare_with_ledger(cluster.home, kills)
        delays_s = []
        lacking = []
        for node in cluster.home.glob("run/nodes/*"):
            starts = times_of(cluster.home / f"run/slurm/{node.name}.out", "(starts) the node")
            for at, count in times_of(node / "log.txt", r"has ([\d,]+) earlier env_steps"):
                started_at = max(start for start, _ in starts if start <= at)
                delays_s.append(at - started_at)
                lacking.append(int(np.searchsorted(logged_at, started_at)) - int(count.replace(",", "")))
    print(f"{len(delays_s)} late starts had the earlier steps after {np.sort(delays_s).round()} s")
    print(f"they lacked at most {max(0, *lacking)} steps")


def train_in_short_jobs(seed: int) -> None:
    """Lets PPO make one update from a batch that takes 200 s, in jobs of a minute."""
    with closing(SlurmCluster()) as cluster:
        task = f"{WITNESSED} --algorithm ppo --num-steps 800 --total-env-steps 1600 --seed {seed}"
        cluster.run(f"zpala launch {task} --run-dir run -n 1 --slurm '-c 2 -t 1' --detach")
        wait_until(lambda: not cluster.jobs(), 1800.0)
        output = (cluster.home / "run/slurm/n0.out").read_text()
        assert Rendezvous(cluster.home / "run").listing().is_finished(), output
        print({"starts": output.count("starts the node"), "updates": newest_row(cluster.home / "run")["updates"]})
        compare_with_ledger(cluster.home, [])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=301)
    parser.add_argument("--picture", type=Path, default=Path("slurm.png"))
    parser.add_argument(
        "--undisturbed", type=float, nargs="+", default=[], help="final returns of an earlier comparison"
    )
    parser.add_argument("--film", type=Path, metavar="BEACON")
    parser.add_argument("--steps", action="store_const", const=count_steps, dest="variant")
    parser.add_argument("--short-jobs", action="store_const", const=train_in_short_jobs, dest="variant")
    parser.add_argument("--trial", action="store_true")
    options = parser.parse_args()
    if options.variant:
        options.variant(options.seed)
        return
    if options.film:
        train_film(options.film, options.seed)
        return
    budget = TRIAL_BUDGET if options.trial else BUDGET
    nodes = 2 if options.trial else 8
    task = f"{TASK} --total-env-steps {budget}"
    with tempfile.TemporaryDirectory() as folder:
        with closing(SlurmCluster(requeue_s=10 if options.trial else 120)) as cluster:
            samples, faults = disturbed_run(cluster, f"{task} --env-arg step_s={STEP_S}", budget, options.seed, nodes)
            shutil.copytree(cluster.home / "run", Path(folder, "slurm"))
        print("on Slurm:", result(Path(folder, "slurm")), faults, f"{samples[-1][0]:.1f} minutes", flush=True)
        undisturbed = options.undisturbed
        for seed in () if undisturbed else range(options.seed, options.seed + 3):
            run = Path(folder, str(seed))
            launch = f"launch {task} --env-arg step_s=0.004 -n {nodes // 2} --seed {seed} --run-dir {run}"
            subprocess.run([sys.executable, "-m", "zpala", *launch.split()], stdout=subprocess.DEVNULL, check=True)
            figures = result(run)
            undisturbed.append(figures["return"])
            print(f"undisturbed, seed {seed}:", figures, flush=True)
    draw(samples, faults, undisturbed, options.picture)


if __name__ == "__main__":
    main()
