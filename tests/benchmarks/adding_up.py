"""Measures by the clock whether the speeds of several machines add up, with the preset ``ppo-mujoco`` and simulators that sleep.

    python -m tests.benchmarks.adding_up 4 4 4 4 4 4 4 4 --round-trip-ms 50
    python -m tests.benchmarks.adding_up 1 2 4 8 --slow 2 --trouble killed

Each number is one machine's simulators. The speed is compared with that of simulators that never pause, which no machine exceeds alone.
Real nodes run on this machine, so their updates share its cores.
"""

from __future__ import annotations

import argparse
import json
import signal
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from tests.benchmarks.learning import source_commit
from tests.benchmarks.same_run import batch_counts, time_spent, write_hosts
from tests.benchmarks.slow_simulator import LEDGER_VARIABLE, SLOWNESS_VARIABLE
from tests.end_to_end.processes import ZPALA, Process, Processes

BATCH = 2048
SLOWNESS = 4
SIMULATOR = f"{Path(__file__).resolve().parent}/slow_simulator.py:Sleeping"


class Machines:
    """The nodes of one run in ``folder``. Their simulators write the end of each step into a ledger there."""

    def __init__(self, options: argparse.Namespace, folder: Path, stack: ExitStack) -> None:
        self.nodes: dict[int, Process] = {}
        self._options = options
        self._folder = folder
        extras = [f"envs={count}" if count != 4 else "" for count in options.simulators]
        self._ports = write_hosts(folder, extras, options.round_trip_ms, stack)
        self._processes = stack.enter_context(closing(Processes(folder)))

    def start(self, ranks: Sequence[int]) -> None:
        """Starts the nodes ``ranks``, which wait for each other."""
        task = [
            "--preset",
            "ppo-mujoco",
            "--env",
            SIMULATOR,
            "--env-arg",
            "id=Hopper-v4",
            "--env-arg",
            f"step_s={self._options.step_s}",
        ]
        for rank in ranks:
            place = [
                "--peers",
                "hosts.txt",
                "--name",
                f"n{rank}",
                "--listen",
                f"127.0.0.1:{self._ports[rank]}",
                "--wait-for",
                len(ranks),
            ]
            variables = {
                SLOWNESS_VARIABLE: str(self._slowness(rank)),
                LEDGER_VARIABLE: str(self._folder / f"steps-{rank}"),
            }
            self.nodes[rank] = self._processes(
                "node",
                *task,
                *place,
                "--run-dir",
                "run",
                "--set",
                "run.log_interval_s=1",
                cwd=None,
                command=ZPALA,
                **variables,
            )

    def wait_for_updates(self, updates: int) -> float:
        """Returns the time at which the first node has made ``updates`` updates."""
        file = self._folder / "run/nodes/n0/metrics.jsonl"
        deadline = time.monotonic() + 600 + 2 * updates * BATCH / self.ideal_speed()
        while time.monotonic() < deadline:
            for node in self.nodes.values():
                node.read_on()
                if not node.running():
                    raise RuntimeError(f"a node has ended early:\n{node.text}")
            rows = file.read_text().split("\n")[:-1] if file.exists() else []
            if rows and json.loads(rows[-1])["updates"] >= updates:
                return time.monotonic()
            time.sleep(0.5)
        raise RuntimeError(f"the first node has stopped learning:\n{self.nodes[0].text}")

    def ideal_speed(self) -> float:
        """Returns the env_steps per second of the running nodes if their simulators never paused."""
        return float(
            sum(self._options.simulators[rank] / self._slowness(rank) for rank in self.nodes) / self._options.step_s
        )

    def steps(self, start: float, stop: float) -> int:
        """Returns the number of steps that all simulators have finished between two times."""
        return sum(
            start <= float(line) < stop for file in self._folder.glob("steps-*") for line in file.read_text().split()
        )

    def _slowness(self, rank: int) -> int:
        return SLOWNESS if rank == self._options.slow else 1


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Makes one run, and times it from its first update. The trouble happens after half of the rounds."""
    count = len(options.simulators)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        machines = Machines(options, folder, stack)
        machines.start(range(count // 2 if options.trouble == "joining" else count))
        start = machines.wait_for_updates(1)
        middle = machines.wait_for_updates(1 + options.rounds // 2)
        ideal_steps = (middle - start) * machines.ideal_speed()
        if options.trouble == "killed":
            machines.nodes.pop(count - 1).send(signal.SIGKILL)
        machines.start(range(count // 2, count) if options.trouble == "joining" else [])
        stop = machines.wait_for_updates(1 + options.rounds)
        ideal_steps += (stop - middle) * machines.ideal_speed()
        steps = machines.steps(start, stop)
        directories = [folder / f"run/nodes/n{rank}" for rank in sorted(machines.nodes)]
        return {
            "env_steps_per_s": round(steps / (stop - start), 3),
            "share_of_ideal": round(steps / ideal_steps, 4),
            "simulated_env_steps": machines.steps(0.0, stop),
            "batches": [batch_counts(directory) for directory in directories],
            "first_node": time_spent(directories[0]),
        }


def main() -> None:
    """Prints the result as one JSON object."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("simulators", type=int, nargs="+")
    parser.add_argument("--step-s", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--slow", type=int, help=f"the rank of a machine that is {SLOWNESS} times slower")
    parser.add_argument(
        "--trouble", choices=("killed", "joining"), help="the last node is killed, or the second half of them joins"
    )
    parser.add_argument("--round-trip-ms", type=float, default=0.0, help="added to every connection")
    options = parser.parse_args()
    print(json.dumps({**vars(options), "commit": source_commit(), **measure(options)}))


if __name__ == "__main__":
    main()
