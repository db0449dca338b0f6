"""Measures whether the speeds of several machines add up, with the preset ``ppo-mujoco`` and simulators that sleep.

    python -m tests.benchmarks.adding_up 4 4 4 4 4 4 4 4 --round-trip-ms 50
    python -m tests.benchmarks.adding_up 1 2 4 8 --slow 2 --trouble killed

Each number is one machine's simulators. The speed is compared with that of simulators that never pause, which no
machine exceeds alone. Real nodes run on this machine, so their updates share its cores.
"""

import argparse
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.benchmarks.nodes import LocalNodes, batch_counts, time_spent
from tests.benchmarks.results import source_commit
from tests.benchmarks.slow_simulator import LEDGER_VARIABLE, SLOWNESS_VARIABLE

BATCH = 2048
SLOWNESS = 4
SIMULATOR = f"{Path(__file__).resolve().parent}/slow_simulator.py:Sleeping"


class Machines(LocalNodes):
    """The nodes of one run. Their simulators write the end of each step into a ledger in the run's folder."""

    def __init__(self, options: argparse.Namespace) -> None:
        extras = [f"envs={count}" if count != 4 else "" for count in options.simulators]
        super().__init__(extras, options.round_trip_ms)
        self._options = options

    def start_together(self, ranks: Sequence[int]) -> None:
        """Starts the nodes ``ranks``, which wait for each other."""
        environment = ["--env", SIMULATOR, "--env-arg", "id=Hopper-v4", "--env-arg", f"step_s={self._options.step_s}"]
        run = ["--preset", "ppo-mujoco", "--wait-for", len(ranks), "--set", "run.log_interval_s=1"]
        for rank in ranks:
            variables = {
                SLOWNESS_VARIABLE: str(self._slowness(rank)),
                LEDGER_VARIABLE: str(self.folder / f"steps-{rank}"),
            }
            self.start(rank, *environment, *run, **variables)

    def wait_for_updates(self, updates: int) -> float:
        """Returns the time at which the first node has made ``updates`` updates."""
        limit_s = 600 + 2 * BATCH / self.ideal_speed()
        while self.next_rows(limit_s)[-1]["updates"] < updates:
            pass
        return time.monotonic()

    def ideal_speed(self) -> float:
        """Returns the env_steps per second of the running nodes if their simulators never paused."""
        return float(
            sum(self._options.simulators[rank] / self._slowness(rank) for rank in self.running) / self._options.step_s
        )

    def steps(self, start: float, stop: float) -> int:
        """Returns the number of steps that all simulators have finished between two times."""
        return sum(
            start <= float(line) < stop for file in self.folder.glob("steps-*") for line in file.read_text().split()
        )

    def _slowness(self, rank: int) -> int:
        return SLOWNESS if rank == self._options.slow else 1


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Makes one run, and times it from its first update. The trouble happens after half of the rounds."""
    count = len(options.simulators)
    with Machines(options) as machines:
        machines.start_together(range(count // 2 if options.trouble == "joining" else count))
        start = machines.wait_for_updates(1)
        middle = machines.wait_for_updates(1 + options.rounds // 2)
        ideal_steps = (middle - start) * machines.ideal_speed()
        if options.trouble == "killed":
            machines.kill(count - 1)
        elif options.trouble == "joining":
            machines.start_together(range(count // 2, count))
        stop = machines.wait_for_updates(1 + options.rounds)
        ideal_steps += (stop - middle) * machines.ideal_speed()
        steps = machines.steps(start, stop)
        return {
            "env_steps_per_s": round(steps / (stop - start), 3),
            "share_of_ideal": round(steps / ideal_steps, 4),
            "simulated_env_steps": machines.steps(0.0, stop),
            "batches": [batch_counts(machines.rows(rank)) for rank in sorted(machines.running)],
            "first_node": time_spent(machines.rows(0)),
            "first_node_rss_mb": machines.rows(0)[-1]["system/rss_mb"],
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
