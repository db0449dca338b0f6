"""Real nodes train while others are killed, paused, disconnected and restarted at random. Run by hand.

    python -m tests.soak.murder --minutes 15 --faults 200
    python -m tests.soak.murder --minutes 30 --faults 62 --nodes 32 --step-ms 100   # throughput with slow environments

Every node is a separate ``zpala node`` process on localhost. At most ``--down`` nodes are dead, stopped or still
rejoining at the same time. Disconnecting nodes needs root. The test checks these conditions:

* The env_steps of every running node keep growing. A stall may last at most twice as long as it takes to detect a dead
  peer.
* A restarted node averages within 10 s after it loads a peer's parameters, and within 25 s after its start.
* No node exits unless it was killed. The metrics and the checkpoints are readable, and memory does not grow.
* The run still learns after the faults: every node reaches a mean return of 475.

It prints the results as one JSON document. The exit status is 1 if a check failed.

With ``--step-ms`` the environments run in real time, so that a dead node doesn't speed up the others. The nominal rate
is one step per ``--step-ms``. ``throughput`` is the share of that rate that the cluster reaches from the first fault
until the last node is back. ``calm`` is the share in the minute before the faults.
"""

import argparse
import json
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from tests.benchmarks.nodes import NewRows
from tests.benchmarks.slow_environments import CARTPOLE
from tests.end_to_end.processes import Process, Processes
from zpala.errors import ExitCode
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.log_tailing import last_lines
from zpala.runs.metrics_log import read_rows

POLL_S = 0.2
NOTICED_S = 5.5  # gossip.dead_s and a heartbeat
STILL_S = 2 * NOTICED_S
LOADED_TO_AVERAGING_S = 10.0
START_TO_AVERAGING_S = 25.0
RSS_SLOPE = 1.0  # MB/min
RSS_AFTER_S, RSS_SPAN_S = 60.0, 120.0  # memory samples count after RSS_AFTER_S, and must span at least RSS_SPAN_S
TARGET = 475.0
CALM_S = 60.0
NUM_ENVS = 8
REAL_TIME = ("--env", CARTPOLE, "--env-arg", "real_time=true", "--num-envs", NUM_ENVS)
# Restarts are slow on a busy machine, so more kills would leave time for fewer faults.
WEIGHTS = {"stop": 5, "kill": 2, "terminate": 2, "disconnect": 1}


@dataclass
class Incarnation:
    """One process of one node."""

    name: str
    number: int
    process: Process
    directory: Path
    started_at: float
    first: bool  # the process started with the run, so it loaded no peer's state
    loaded_at: float | None = None
    averaging_at: float | None = None
    stopped: bool = False
    moved_at: float = 0.0  # when its env_steps last grew; 0: not yet
    longest_still_s: float = 0.0
    env_steps: int = 0
    mean_return: float = 0.0
    games: int = 0
    rss: list[tuple[float, float]] = field(default_factory=list)
    distances: list[float] = field(default_factory=list)  # relative distances between its parameters and its partners'
    lines_read: int = 0
    rows: NewRows = field(init=False)

    def __post_init__(self) -> None:
        self.rows = NewRows(self.directory)

    def learns(self) -> bool:
        return self.moved_at > 0 and not self.stopped


class Soak:
    """Runs the nodes and injects the faults.

    ``folder`` gets hosts.txt and the run directories. ``settings`` apply to all nodes, and have the form
    SECTION.FIELD=VALUE.
    """

    def __init__(self, folder: Path, nodes: int, down: int, seed: int, step_s: float, settings: Sequence[str]) -> None:
        self.processes = Processes(folder)
        self.rng = random.Random(seed)
        self.down = down
        self.step_s = step_s
        self.settings = settings
        self.hosts = self.processes.hosts(nodes)
        self.ports = {
            name: f":{address.rpartition(':')[2]}"
            for name, address in map(str.split, self.hosts.read_text().splitlines())
        }
        self.violations: list[str] = []
        self.faults: Counter[str] = Counter()
        self.incarnations: list[Incarnation] = []
        self.present: dict[str, Incarnation] = {}
        self.due: list[tuple[float, str, str]] = []  # (time, action, node name)
        self.began = time.monotonic()
        self._numbers: Counter[str] = Counter()
        for index in range(nodes):
            self.start(f"n{index}", first=True)

    # ---- actions
    # ------------------------------------------------------------------------------------------------------------------

    def start(self, name: str, first: bool = False) -> None:
        number = self._numbers[name]
        self._numbers[name] += 1
        run = f"run{number}"
        # Each process gets an empty run directory. Without --resume auto, it would take that as the wish for a new run.
        arguments = ["--name", name, "--run-dir", run, "--resume", "auto", "--total-env-steps", "1000000000"]
        arguments += ["--set", "gossip.max_staleness=64"]
        node = ("node", "--peers", self.hosts, "--preset", "cartpole", *arguments, "--set", "run.log_interval_s=0.5")
        slow = (*REAL_TIME, "--env-arg", f"step_s={self.step_s}") if self.step_s else ()
        process = self.processes(
            *node, "--set", "algorithm.lr=4e-3", *slow, *(f"--set={setting}" for setting in self.settings)
        )
        incarnation = Incarnation(
            name, number, process, self.processes.folder / run / "nodes" / name, time.monotonic(), first
        )
        self.present[name] = incarnation
        self.incarnations.append(incarnation)

    def fault(self) -> bool:
        """Injects one fault into a node that is learning. Returns False if too many nodes are down already."""
        healthy = [
            incarnation
            for incarnation in self.present.values()
            if incarnation.learns() and incarnation.averaging_at is not None
        ]
        if len(healthy) <= len(self._numbers) - self.down:
            return False
        incarnation, kind = self.rng.choice(healthy), self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        self.faults[kind] += 1
        if kind == "disconnect":
            port = self.ports[incarnation.name]
            cut = [
                "ss",
                "-H",
                "-t",
                "-K",
                "state",
                "established",
                "(",
                "sport",
                "=",
                port,
                "or",
                "dport",
                "=",
                port,
                ")",
            ]
            if not subprocess.run(cut, capture_output=True, check=True).stdout:
                self.violations.append(f"{self.at()} {incarnation.name} had no connections to cut")
            return True
        if kind == "stop":
            incarnation.stopped = True
            incarnation.process.send(signal.SIGSTOP)
            self.due.append((time.monotonic() + self.rng.uniform(1.0, 8.0), "continue", incarnation.name))
            return True
        incarnation.process.send(signal.SIGKILL if kind == "kill" else signal.SIGTERM)
        status = incarnation.process.end(20.0)
        if status != (128 + signal.SIGKILL if kind == "kill" else ExitCode.STOPPED):
            self.violations.append(
                f"{self.at()} {incarnation.name} ended with {status} after {kind}: {incarnation.process.text[-500:]}"
            )
        del self.present[incarnation.name]
        self.due.append((time.monotonic() + self.rng.uniform(0.0, 3.0), "start", incarnation.name))
        return True

    def do_what_is_due(self) -> None:
        now = time.monotonic()
        for item in [item for item in self.due if item[0] <= now]:
            self.due.remove(item)
            _, what, name = item
            if what == "start":
                self.start(name)
            else:
                incarnation = self.present[name]
                incarnation.process.send(signal.SIGCONT)
                incarnation.stopped, incarnation.moved_at = False, now

    # ---- monitoring
    # ------------------------------------------------------------------------------------------------------------------

    def look(self) -> None:
        for incarnation in list(self.present.values()):
            now = time.monotonic()
            if not incarnation.process.running():
                self.violations.append(f"{self.at()} {incarnation.name} has ended: {incarnation.process.text[-800:]}")
                del self.present[incarnation.name]
                continue
            incarnation.process.read_on()
            self._read_lines(incarnation, now)
            self._read_rows(incarnation, now)
            self._judge(incarnation, now)

    def _read_lines(self, incarnation: Incarnation, now: float) -> None:
        log = incarnation.directory / "log.txt"
        if incarnation.loaded_at is None and any("received parameters" in line for line in last_lines(log)):
            incarnation.loaded_at = now
        for line in incarnation.process.lines[incarnation.lines_read :]:
            if incarnation.averaging_at is None and "averaged with " in line and "averaged with no peer" not in line:
                incarnation.averaging_at = now
        incarnation.lines_read = len(incarnation.process.lines)

    def _read_rows(self, incarnation: Incarnation, now: float) -> None:
        for row in incarnation.rows.read():
            if row["env_steps"] > incarnation.env_steps:
                if incarnation.moved_at and not incarnation.stopped:
                    incarnation.longest_still_s = max(incarnation.longest_still_s, now - incarnation.moved_at)
                incarnation.env_steps, incarnation.moved_at = row["env_steps"], now
            incarnation.mean_return, incarnation.games = (
                row.get("charts/episodic_return") or 0.0,
                row.get("charts/episodic_return_count") or 0,
            )
            if "gossip/consensus_distance" in row:
                incarnation.distances.append(row["gossip/consensus_distance"])
            if "system/rss_mb" in row:
                incarnation.rss.append((now - incarnation.started_at, row["system/rss_mb"]))

    def _judge(self, incarnation: Incarnation, now: float) -> None:
        if incarnation.learns() and now - incarnation.moved_at > STILL_S:
            self.violations.append(
                f"{self.at()} {incarnation.name} has stood still for {now - incarnation.moved_at:.1f} s"
            )
            incarnation.longest_still_s, incarnation.moved_at = now - incarnation.moved_at, now
        if incarnation.first or incarnation.averaging_at is not None or incarnation.stopped:
            return
        if incarnation.loaded_at is not None and now - incarnation.loaded_at > LOADED_TO_AVERAGING_S:
            self.violations.append(
                f"{self.at()} {incarnation.name} adopted {now - incarnation.loaded_at:.1f} s ago and does not average"
            )
            incarnation.averaging_at = now
        elif now - incarnation.started_at > START_TO_AVERAGING_S:
            self.violations.append(
                f"{self.at()} {incarnation.name} started {now - incarnation.started_at:.1f} s ago and does not average"
            )
            incarnation.averaging_at = now

    def at(self) -> str:
        return f"{time.monotonic() - self.began:.1f} s:"

    # ---- the whole test
    # ---------------------------------------------------------------------------------------------------------------

    def wait(self, condition: Any, limit_s: float, what: str) -> bool:
        """Polls the nodes until ``condition()`` is true.

        After ``limit_s`` seconds, records a violation and returns False.
        """
        until = time.monotonic() + limit_s
        while not condition():
            if time.monotonic() > until:
                self.violations.append(f"{self.at()} not within {limit_s:g} s: {what}")
                return False
            self.do_what_is_due()
            self.look()
            time.sleep(POLL_S)
        return True

    def play(self, minutes: float, faults: int, target_minutes: float) -> dict[str, Any]:
        start_s = max(60.0, 10.0 * len(self._numbers))
        self.wait(
            lambda: all(incarnation.averaging_at for incarnation in self.present.values()),
            start_s,
            "everybody averages at the start",
        )
        calm = self.count(lambda: self.wait_until(time.monotonic() + CALM_S)) if self.step_s else None
        env_steps, seconds = self.count(lambda: self.harm(minutes, faults))
        started = time.monotonic()
        reached = target_minutes > 0 and self.wait(
            lambda: all(
                incarnation.games >= 100 and incarnation.mean_return >= TARGET for incarnation in self.present.values()
            ),
            60 * target_minutes,
            f"every node has a mean return of {TARGET:g}: "
            f"{ {name: incarnation.mean_return for name, incarnation in self.present.items()} }",
        )
        result = self.end(minutes, faults, time.monotonic() - started if reached else None)
        if calm is None:
            return result
        nominal = len(self._numbers) * NUM_ENVS / self.step_s
        return result | {
            "seconds": round(seconds),
            "nominal_env_steps_per_s": round(nominal),
            "calm": round(calm[0] / calm[1] / nominal, 4),
            "throughput": round(env_steps / seconds / nominal, 4),
            "env_steps_lost": round(nominal * seconds - env_steps),
        }

    def count(self, play: Callable[[], None]) -> tuple[int, float]:
        """Calls ``play``. Returns the env_steps that all nodes made meanwhile, and its duration in seconds."""
        before, began = sum(incarnation.env_steps for incarnation in self.incarnations), time.monotonic()
        play()
        return sum(incarnation.env_steps for incarnation in self.incarnations) - before, time.monotonic() - began

    def wait_until(self, moment: float) -> None:
        while time.monotonic() < moment:
            self.look()
            time.sleep(POLL_S)

    def harm(self, minutes: float, faults: int) -> None:
        """Injects the faults, then waits until all nodes are back and average again."""
        until = time.monotonic() + 60 * minutes
        done, next_at = 0, time.monotonic()
        while done < faults and time.monotonic() < until:
            self.do_what_is_due()
            self.look()
            if time.monotonic() >= next_at and self.fault():
                done += 1
                next_at = time.monotonic() + self.rng.uniform(0.2, 1.8) * (until - time.monotonic()) / (
                    faults - done + 1
                )
            time.sleep(POLL_S)
        self.wait(lambda: not self.due and len(self.present) == len(self._numbers), 30.0, "everybody is back")
        self.wait(
            lambda: all(incarnation.averaging_at for incarnation in self.present.values()),
            40.0,
            "everybody averages again",
        )

    def end(self, minutes: float, faults: int, target_s: float | None) -> dict[str, Any]:
        for incarnation in self.present.values():
            incarnation.process.send(signal.SIGTERM)
        for incarnation in self.present.values():
            status = incarnation.process.end(20.0)
            if status != ExitCode.STOPPED:
                self.violations.append(f"{incarnation.name} ended with {status}: {incarnation.process.text[-500:]}")
        readable = self._check_files()
        slopes = [slope for incarnation in self.incarnations if (slope := _slope(incarnation.rss)) is not None]
        if slopes and median(slopes) > RSS_SLOPE:
            self.violations.append(f"memory grows by {median(slopes):.2f} MB/min")
        back = [
            incarnation
            for incarnation in self.incarnations
            if not incarnation.first and incarnation.averaging_at is not None
        ]
        return {
            "minutes": minutes,
            "faults": dict(self.faults),
            "asked": faults,
            "processes": len(self.incarnations),
            "longest_still_s": round(max(incarnation.longest_still_s for incarnation in self.incarnations), 2),
            "start_to_averaging_s": _spread(
                [incarnation.averaging_at - incarnation.started_at for incarnation in back if incarnation.averaging_at]
            ),
            "adopted_to_averaging_s": _spread(
                [
                    incarnation.averaging_at - incarnation.loaded_at
                    for incarnation in back
                    if incarnation.averaging_at and incarnation.loaded_at
                ]
            ),
            "adopted": sum(incarnation.loaded_at is not None for incarnation in back),
            "came_back": len(back),
            "rss_slope_mb_per_min": _spread(slopes),
            "distance": _spread([distance for incarnation in self.incarnations for distance in incarnation.distances]),
            "median_return": round(median(incarnation.mean_return for incarnation in self.present.values())),
            "files_read": readable,
            "target_reached_after_s": None if target_s is None else round(target_s, 1),
            "violations": self.violations,
        }

    def _check_files(self) -> int:
        """Reads the metrics and the checkpoints of every process. Returns the number of successful reads."""
        read = 0
        for incarnation in self.incarnations:
            path = incarnation.directory / "metrics.jsonl"
            if path.exists():
                rows, lines = list(read_rows(path)), path.read_bytes().count(b"\n")
                read += 1
                if len(rows) < lines:
                    self.violations.append(f"{path}: {lines - len(rows)} lines cannot be read")
            for checkpoint in checkpoint_paths(incarnation.directory / "checkpoints"):
                try:
                    load_checkpoint(checkpoint, complete=True)
                    read += 1
                except Exception as error:
                    self.violations.append(f"{checkpoint}: {error}")
        return read


def _slope(points: list[tuple[float, float]]) -> float | None:
    """Returns the memory growth in MB/min after the first minute, or None if the process ran too briefly."""
    late = np.array([point for point in points if point[0] > RSS_AFTER_S])
    if len(late) < 2 or late[-1, 0] - late[0, 0] < RSS_SPAN_S:
        return None
    return 60 * float(np.polyfit(late[:, 0], late[:, 1], 1)[0])


def _spread(values: list[float]) -> dict[str, float] | None:
    return (
        {"median": float(f"{median(values):.2g}"), "worst": float(f"{max(values):.2g}"), "count": len(values)}
        if values
        else None
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=15.0)
    parser.add_argument("--faults", type=int, default=200)
    parser.add_argument("--nodes", type=int, default=6)
    parser.add_argument("--down", type=int, default=2, help="maximum number of nodes that are down at the same time")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--step-ms", type=float, default=0.0, help="how long a step of the environments takes")
    parser.add_argument(
        "--target-minutes",
        type=float,
        default=10.0,
        help="longest wait for the return after the faults; 0: don't check",
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="SECTION.FIELD=VALUE",
        help="a setting for all nodes, as in zpala node",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="zpala-soak-") as folder:
        soak = Soak(Path(folder), options.nodes, options.down, options.seed, options.step_ms / 1000, options.set)
        try:
            result = soak.play(options.minutes, options.faults, options.target_minutes)
        finally:
            soak.processes.close()
    print(json.dumps(result, indent=2))
    sys.exit(bool(result["violations"]))


if __name__ == "__main__":
    main()
