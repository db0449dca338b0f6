"""Times zpala, RLlib and stable-baselines3 with the PPO settings of examples/falling_film.toml.

    pip install stable-baselines3 "ray[tune]" dm-tree lz4 ormsgpack
    python -m tests.benchmarks.peers film          # the real film on this machine, with a clone of beacon in ./beacon
    python -m tests.benchmarks.peers uneven        # sixteen simulators that sleep unevenly, on eight machines

These packages replace the extra ``rllib``, which pins an older Gymnasium. The film also needs those that
examples/falling_film.py names.

A machine is a tree of processes here. With eight machines, the last one is killed after the timing, and then the first.
stable-baselines3 can't use several machines, so it has all simulators on one. Each trainer's result is one JSON line.
"""

import argparse
import json
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import numpy as np
import psutil
from numpy.typing import NDArray

from tests.benchmarks.peers.tasks import BEACON_VARIABLE, STEPS_VARIABLE
from tests.benchmarks.results import ROOT, Result, append_result, markdown_table, read_results, select, source_commit
from tests.ports import free_ports
from tests.waiting import wait_until

NAMES = {"zpala": "zpala", "rllib": "RLlib", "sb3": "stable-baselines3"}
BATCH = 3200
TIMED_BATCHES = 2
TIMING_LIMIT_S = 75.0
START_LIMIT_S = 300.0
AFTER_KILL_S = 70.0  # This is longer than the 60 s for which RLlib waits for samples.
PYTHON = (sys.executable, "-m")
RAY_HOST = "127.0.0.2"  # Ray would replace 127.0.0.1 with the public address.
RAY_START = (*PYTHON, "ray.scripts.scripts", "start", "--block", "--disable-usage-stats")


class Machines:
    """Starts the commands of each machine in ``folder``, and kills them with all their descendants."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._commands: dict[int, list[psutil.Popen]] = {}
        self._steps = folder / "steps.txt"
        self._steps.touch()
        self._variables = {
            STEPS_VARIABLE: str(self._steps),
            BEACON_VARIABLE: str(Path("beacon").resolve()),
            "PYTHONUNBUFFERED": "1",
            "RAY_AUTH_TOKEN": secrets.token_hex(),  # Ray doesn't start without a token that all its machines share.
            "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
        }

    def start(self, machine: int, *command: object, **variables: str) -> None:
        with (self.folder / f"machine-{machine}.txt").open("a") as output:
            environment = os.environ | self._variables | variables
            process = psutil.Popen(
                list(map(str, command)), cwd=self.folder, env=environment, stdout=output, stderr=subprocess.STDOUT
            )
        self._commands.setdefault(machine, []).append(process)

    def processes(self, machine: int) -> list[psutil.Process]:
        running = [command for command in self._commands[machine] if command.poll() is None]
        return [process for command in running for process in (command, *command.children(recursive=True))]

    def kill(self, machine: int) -> None:
        for process in self.processes(machine):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def memory_mb(self) -> int:
        """Returns the memory of all machines, in which shared pages count once."""
        processes = [process for machine in self._commands for process in self.processes(machine)]
        return sum(int(process.memory_full_info().pss) for process in processes) // 10**6

    def step_times(self) -> NDArray[np.float64]:
        return np.sort(np.array(self._steps.read_text().split("\n")[:-1], np.float64))

    def wait_for_steps(self, count: int, limit_s: float) -> NDArray[np.float64]:
        """Returns the times of all steps, once there are ``count`` or ``limit_s`` has passed."""
        deadline = time.monotonic() + limit_s
        while len(times := self.step_times()) < count and time.monotonic() < deadline:
            time.sleep(1.0)
        return times

    def close(self) -> None:
        for machine in self._commands:
            self.kill(machine)


def start_zpala(machines: Machines, task: str, count: int, simulators: int) -> None:
    run = [
        ROOT / "examples/falling_film.toml",
        "--env",
        "tests.benchmarks.peers.tasks:make",
        "--env-arg",
        f"task={task}",
    ]
    run += ["--num-envs", simulators, "--set", f"algorithm.num_steps={BATCH // simulators}", "--run-dir", "run"]
    lines = [f"n{rank} 127.0.0.1:{port} envs={simulators // count}\n" for rank, port in enumerate(free_ports(count))]
    (machines.folder / "hosts.txt").write_text("".join(lines))
    for rank in range(count):
        machines.start(rank, *PYTHON, "zpala", "node", *run, "--peers", "hosts.txt", "--name", f"n{rank}")


def start_ray(machines: Machines, machine: int, *options: object) -> None:
    """Waits for the start, because nodes of Ray that start at once on one computer choose the same sockets."""
    machines.start(machine, *RAY_START, *options)
    output = machines.folder / f"machine-{machine}.txt"
    wait_until(lambda: "Ray runtime started" in output.read_text() or not machines.processes(machine), START_LIMIT_S)
    if not machines.processes(machine):
        raise RuntimeError(f"Ray has not started:\n{output.read_text()}")


def start_rllib(machines: Machines, task: str, count: int, simulators: int) -> None:
    (port,) = free_ports(1)
    address = f"{RAY_HOST}:{port}"
    options = ("--num-cpus", simulators // count, "--object-store-memory", 100_000_000, "--node-ip-address", RAY_HOST)
    start_ray(machines, 0, *options, "--head", "--port", port, "--include-dashboard", "false")
    for machine in range(1, count):
        ports = ("--min-worker-port", 20_000 + 100 * machine, "--max-worker-port", 20_099 + 100 * machine)
        start_ray(machines, machine, *options, *ports, "--address", address)
    machines.start(0, *PYTHON, "tests.benchmarks.peers.with_rllib", task, simulators, RAY_ADDRESS=address)


def start_sb3(machines: Machines, task: str, count: int, simulators: int) -> None:
    machines.start(0, *PYTHON, "tests.benchmarks.peers.with_sb3", task, simulators)


TRAINERS: dict[str, Callable[[Machines, str, int, int], None]] = {
    "zpala": start_zpala,
    "rllib": start_rllib,
    "sb3": start_sb3,
}


def after_kill(machines: Machines, machine: int, seconds: float) -> dict[str, float]:
    """Kills a machine, and returns the env_steps per second afterwards, and the longest time without a step."""
    machines.kill(machine)
    killed_at = time.monotonic()
    time.sleep(seconds)
    times = machines.step_times()
    times = times[times > killed_at]
    pause_s = np.diff([killed_at, *times, time.monotonic()]).max()
    return {"env_steps_per_s": round(len(times) / seconds, 1), "pause_s": round(pause_s, 1)}


def measure(trainer: str, simulators: int, folder: Path, options: argparse.Namespace) -> Result:
    """Times whole batches with their updates, from the middle of the first batch on, if they fit into the limit."""
    task = options.task
    count = options.machines if task == "uneven" and trainer != "sb3" else 1
    with closing(Machines(folder)) as machines:
        began = time.monotonic()
        TRAINERS[trainer](machines, task, count, simulators)
        if not len(machines.wait_for_steps(1, START_LIMIT_S)):
            raise RuntimeError(f"{trainer} has made no step:\n{(folder / 'machine-0.txt').read_text()}")
        first, last = BATCH // 2, BATCH // 2 + TIMED_BATCHES * BATCH
        limit_s = TIMING_LIMIT_S if trainer == "sb3" and task == "uneven" else 600.0
        times = machines.wait_for_steps(last + 1, options.seconds or limit_s)
        timed = times[first : last + 1] if len(times) > last else times
        result = {
            "trainer": trainer,
            "task": task,
            "machines": count,
            "simulators": simulators,
            "commit": source_commit(),
            "first_step_s": round(times[0] - began, 1),
            "env_steps_per_s": round((len(timed) - 1) / (timed[-1] - timed[0]), 1),
            "memory_mb": machines.memory_mb(),
        }
        if count > 1:
            result["last_killed"] = after_kill(machines, count - 1, options.seconds or AFTER_KILL_S)
            result["first_killed"] = after_kill(machines, 0, options.seconds or AFTER_KILL_S)
    return result


def table(results: Sequence[Result]) -> str:
    rows = []
    for task, trainer in product(("uneven", "film"), NAMES):
        for run in select(results, task=task, trainer=trainer):
            phases = (run, run.get("last_killed"), run.get("first_killed"))
            speeds = [f"{phase['env_steps_per_s']:.0f}" if phase else "" for phase in phases]
            rows.append([f"`{task}`", NAMES[trainer], run["machines"], *speeds, run["commit"]])
    headings = ["task", "library", "machines", "env_steps/s", "without the last machine", "without the first, too"]
    return markdown_table([*headings, "commit"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=["film", "uneven"])
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--simulators", type=int, help="by default 2 films, or 16 that sleep")
    parser.add_argument("--machines", type=int, default=8, help="number of machines for the simulators that sleep")
    parser.add_argument("--seconds", type=float, help="shortens each timing, for a trial")
    parser.add_argument("--data", type=Path, default=Path("peers.jsonl"))
    options = parser.parse_args()
    simulators = options.simulators or (2 if options.task == "film" else 16)
    for trainer in options.trainers:
        with tempfile.TemporaryDirectory(prefix="zpala-peers-") as folder:
            result = measure(trainer, simulators, Path(folder), options)
        print(json.dumps(result), flush=True)
        append_result(options.data, result)
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
