"""Checks in real time, with the default time limits, that zpala waits for slow simulators.

    python -m tests.benchmarks.patience slow runs/slow
    python -m tests.benchmarks.patience outage runs/outage

``slow`` takes 80 minutes. It runs every command with a simulator that needs 2 minutes to start, 20 s per step and 15
minutes per episode. ``outage`` takes 15 minutes. It trains twice, and in one of the runs the simulators' server is away
for ten minutes. Both write the output of each command to the given folder, with the time of every line.
"""

import argparse
import json
import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SIMULATORS = Path(__file__).resolve().with_name("patience_simulators.py")
SLOW = f"{SIMULATORS}:Slow"
OUTAGE_S = 600.0


def command(folder: Path, name: str, *arguments: str, interrupt_after_s: float | None = None) -> float:
    """Runs a command of zpala, prints its exit status and its longest silence, and returns its duration in seconds."""
    began = last_line = time.monotonic()
    silence_s = 0.0
    words = [sys.executable, "-m", "zpala", *arguments]
    with (
        subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process,
        (folder / f"{name}.log").open("w", buffering=1) as log,
    ):
        if interrupt_after_s is not None:
            interrupt = threading.Timer(interrupt_after_s, process.send_signal, [signal.SIGINT])
            interrupt.daemon = True
            interrupt.start()
        for line in process.stdout or ():
            now = time.monotonic()
            silence_s, last_line = max(silence_s, now - last_line), now
            log.write(f"{now - began:7.1f} {line}")
    ended = time.monotonic()
    silence_s = max(silence_s, ended - last_line)
    print(
        f"{name}: exit status {process.returncode} after {ended - began:.0f} s, silent for at most {silence_s:.0f} s",
        flush=True,
    )
    return ended - began


def slow(folder: Path) -> None:
    """Runs all commands with the slow simulator. Those that don't depend on each other run at the same time."""
    settings = ["--env", SLOW, "--algorithm", "ppo", "--num-envs", "2", "--set", "algorithm.num_steps=8"]
    run = ["-n", "2", "--total-env-steps", "384", "--run-dir", "run"]
    run += ["--eval-every", "64", "--set", "run.eval_episodes=2"]
    with ThreadPoolExecutor(4) as beside:
        beside.submit(command, folder, "check", "env", "check", SLOW)
        beside.submit(command, folder, "bench", "bench", *settings)
        command(folder, "launch", "launch", *settings, *run, interrupt_after_s=1560)
        shutil.copytree(folder / "run", folder / "interrupted", symlinks=True)
        beside.submit(command, folder, "eval", "eval", "interrupted", "--episodes", "2", "--trust")
        beside.submit(command, folder, "video", "video", "interrupted", "--trust")
        command(folder, "resume", "launch", "--resume", "run")


def outage(folder: Path) -> None:
    """Trains with and without an outage, and prints what the outage cost."""

    def train(name: str) -> float:
        files = ["--env-arg", f"away={folder / name}.away", "--env-arg", f"steps={folder / name}.steps"]
        run = ["-n", "2", "--algorithm", "ppo", "--num-envs", "2", "--total-env-steps", "8192", "--run-dir", name]
        return command(folder, name, "launch", "--env", f"{SIMULATORS}:Client", *files, *run)

    with ThreadPoolExecutor(2) as beside:
        control, interrupted = beside.submit(train, "control"), beside.submit(train, "outage")
        time.sleep(100)
        (folder / "outage.away").touch()
        time.sleep(OUTAGE_S)
        (folder / "outage.away").unlink()
    for name in ("control", "outage"):
        simulated = len((folder / f"{name}.steps").read_text().split())
        last_rows = [
            json.loads(path.read_text().splitlines()[-1]) for path in (folder / name).glob("nodes/*/metrics.jsonl")
        ]
        counted = sum(row["env_steps"] for row in last_rows)
        print(f"{name}: the simulators made {simulated:,} steps, and the nodes counted {counted:,}")
    print(f"An outage of {OUTAGE_S:.0f} s cost {interrupted.result() - control.result():.0f} s.")


def main() -> None:
    """Runs the experiment that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("experiment", choices=["slow", "outage"])
    parser.add_argument("folder", type=Path, help="a new folder for the runs and their output")
    options = parser.parse_args()
    options.folder.mkdir(parents=True)
    {"slow": slow, "outage": outage}[options.experiment](options.folder.resolve())


if __name__ == "__main__":
    main()
