"""Three real nodes train while every simulator raises, hangs or is killed about once a minute. Run by hand, on Linux.

    python -m tests.soak.simulators --minutes 30

The simulators sleep, so the machine stays nearly idle. Each starts a program in a session of its own. The results are
printed as one JSON document. The exit status is 1 if a node ended early, a process is left, the memory grew, or the
task was not learned.

The nominal rate is one step per ``STEP_S`` for every instance. A hang costs ``TIMEOUT_S`` of it, and every fault the
start of a worker.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from tests.soak.failing_simulator import LENGTH, STEP_S
from zpala.errors import ExitCode
from zpala.runs.metrics_log import read_rows

NODES = 3
NUM_ENVS = 4
TIMEOUT_S = 3.0
SAMPLES = 30  # number of memory samples
START_LIMIT_S = 300.0
STOP_LIMIT_S = 60.0
TARGET = 0.9 * LENGTH  # a random policy gets half of LENGTH
GROWTH_MAX = 1.1  # largest allowed memory ratio between the last and the second quarter of the run
VARIABLE = "SOAK_FOLDER"  # all processes of the run inherit it


def processes_of(folder: Path) -> list[int]:
    """The nodes and everything that they have started."""
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"{VARIABLE}={folder}".encode() in (process / "environ").read_bytes().split(b"\0"):
                pids.append(int(process.name))
    return pids


def memory_mb(pids: list[int]) -> int:
    """The sum of the proportional set sizes, in which shared pages count once."""
    total_kb = 0
    for pid in pids:
        with suppress(OSError):
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            total_kb += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total_kb // 1000


def start_node(folder: Path, rank: int) -> subprocess.Popen[bytes]:
    simulator = Path(__file__).with_name("failing_simulator.py")
    command = [sys.executable, "-m", "zpala", "node", "--peers", "hosts.txt", "--name", f"n{rank}", "--run-dir", "run"]
    command += ["--env", f"{simulator}:FailingSimulator", "--env-arg", f"folder={folder}"]
    command += ["--algorithm", "a2c", "--lr", "0.002"]
    command += ["--num-envs", str(NUM_ENVS), "--workers", str(NUM_ENVS), "--total-env-steps", "1000000000"]
    command += ["--set", f"environment.timeout_s={TIMEOUT_S}", "--set", "run.log_interval_s=2"]
    with (folder / f"n{rank}.txt").open("wb") as output:
        return subprocess.Popen(
            command, cwd=folder, stdout=output, stderr=output, env={**os.environ, VARIABLE: str(folder)}
        )


def last_row(folder: Path, rank: int) -> dict[str, Any]:
    path = folder / f"run/nodes/n{rank}/metrics.jsonl"
    rows = list(read_rows(path)) if path.exists() else []
    return dict(rows[-1]) if rows else {}


def env_steps(folder: Path) -> int:
    return sum(last_row(folder, rank).get("env_steps", 0) for rank in range(NODES))


def soak(folder: Path, seconds: float, port: int) -> dict[str, Any]:
    """Trains for ``seconds``, ends the nodes with Ctrl-C, SIGTERM and ``kill -9``, and returns the results."""
    (folder / "hosts.txt").write_text("".join(f"n{rank} 127.0.0.1:{port + rank}\n" for rank in range(NODES)))
    nodes = [start_node(folder, rank) for rank in range(NODES)]
    memory, processes = [], []
    try:
        deadline = time.monotonic() + START_LIMIT_S
        while not all(last_row(folder, rank) for rank in range(NODES)):
            if time.monotonic() > deadline or any(node.poll() is not None for node in nodes):
                raise SystemExit(f"the nodes did not start; see {folder}")
            time.sleep(0.5)
        began, steps_before = time.monotonic(), env_steps(folder)
        for _ in range(SAMPLES):
            time.sleep(seconds / SAMPLES)
            pids = processes_of(folder)
            memory.append(memory_mb(pids))
            processes.append(len(pids))
        rate = (env_steps(folder) - steps_before) / (time.monotonic() - began)
        rows = [last_row(folder, rank) for rank in range(NODES)]
        ended_early = [f"n{rank}" for rank, node in enumerate(nodes) if node.poll() is not None]
        for node, number in zip(nodes, (signal.SIGINT, signal.SIGTERM, signal.SIGKILL), strict=True):
            node.send_signal(number)
        statuses = [node.wait(STOP_LIMIT_S) for node in nodes]
    finally:
        for node in nodes:
            node.kill()
    time.sleep(3.0)
    left = processes_of(folder)
    for pid in left:
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
    faults = folder / "faults.txt"
    quarters = [float(np.median(part)) for part in np.array_split(memory, 4)]
    return {
        "minutes": seconds / 60,
        "faults": Counter(faults.read_text().split() if faults.exists() else []),
        "ended_early": ended_early,
        "exit_statuses": statuses,
        "processes_left": len(left),
        "processes": processes,
        "memory_mb": memory,
        "memory_growth": round(quarters[-1] / quarters[1], 3),
        "returns": [row.get("charts/episodic_return") for row in rows],
        "crashed_shares": [row.get("charts/crashed_share", 0.0) for row in rows],
        "best_return": LENGTH,
        "env_steps_per_s": round(rate, 1),
        "share_of_nominal_rate": round(rate * STEP_S / (NODES * NUM_ENVS), 3),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--port", type=int, default=25810, help="The first of three ports on 127.0.0.1.")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="zpala-soak-"))
    results = soak(folder, 60 * arguments.minutes, arguments.port)
    checks = {
        "faults happened": bool(results["faults"]),
        "no node ended": not results["ended_early"],
        "the nodes stopped in order": results["exit_statuses"]
        == [ExitCode.INTERRUPTED, ExitCode.STOPPED, -signal.SIGKILL],
        "no process is left": not results["processes_left"],
        "the memory is level": results["memory_growth"] <= GROWTH_MAX,
        "the task is learned": all(value is not None and value >= TARGET for value in results["returns"]),
    }
    failed = [name for name, holds in checks.items() if not holds]
    print(json.dumps({**results, "failed": failed, "folder": str(folder)}))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
