"""Measures how much the checks for faulty nodes slow two healthy nodes down, on an idle machine with two cores.

    python -m tests.benchmarks.plausibility_cost

Two runs differ in speed by more than the checks cost. So both nodes of one run turn the checks off and on at the same
times, and the neighbouring periods are compared.
"""

import argparse
import json
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import patch

import zpala
from tests.benchmarks.nodes import LocalNodes
from zpala.errors import ExitCode
from zpala.gossip.plausibility import Plausibility
from zpala.gossip.protocol import Protocol
from zpala.node.loop.collectors import _Stepping
from zpala.node.loop.peer_link import NodeGossipLink

CHECKS = (
    (Protocol, "_measure"),
    (Plausibility, "judge"),
    (_Stepping, "measure"),
    (NodeGossipLink, "_report_magnitudes"),
)
# The options of each task, and the seconds of a period, which has many updates.
TASKS = {
    "cartpole": ("--preset cartpole --set node.compile=false", 0.1),
    "pala": ("--preset pala --env BreakoutNoFrameskip-v4 --set node.threads=1", 0.5),
}
WARM_UP_S = 5.0


class Alternate(zpala.Callback):
    """Skips the checks in every odd period, and writes each period's durations of updates into ``folder``."""

    def __init__(self, period_s: float, seconds: float, folder: str) -> None:
        self._period_s = period_s
        self._seconds = seconds
        self._folder = Path(folder)
        self._period = 0  # the period in which the current update began
        self._durations: defaultdict[int, list[float]] = defaultdict(list)
        for owner, name in CHECKS:
            patch.object(owner, name, self._skipping(getattr(owner, name))).start()

    def _skipping(self, check: Callable[..., None]) -> Callable[..., None]:
        def checked_in_even_periods(*arguments: object) -> None:
            if self._period % 2 == 0:
                check(*arguments)

        return checked_in_even_periods

    def on_run_start(self) -> None:
        self._started_at = self._updated_at = time.monotonic()

    def on_update(self) -> None:
        now = time.monotonic()
        if now > self._started_at + WARM_UP_S:
            self._durations[self._period].append(now - self._updated_at)
        self._updated_at = now
        self._period = int(now / self._period_s)
        if now > self._started_at + WARM_UP_S + self._seconds:
            self.stop()

    def on_run_end(self, reason: str) -> None:
        (self._folder / f"durations-{time.time_ns()}.json").write_text(json.dumps(self._durations))


def slowdown(task: str, seconds: float) -> tuple[float, float]:
    """Returns by which fraction the checks lengthen an update, and the standard error."""
    options, period_s = TASKS[task]
    means: defaultdict[int, list[float]] = defaultdict(list)
    with LocalNodes(["", ""]) as nodes:
        callback = f"{__file__}:Alternate({period_s}, {seconds}, '{nodes.folder}')"
        for rank in range(2):
            nodes.start(rank, *options.split(), "--total-env-steps", 10**8, "--callback", callback)
        nodes.wait(ExitCode.FINISHED)
        for file in nodes.folder.glob("durations-*.json"):
            for period, durations in json.loads(file.read_text()).items():
                means[int(period)].append(statistics.mean(durations))
    mean_s = {period: statistics.mean(values) for period, values in means.items()}
    differences = [mean_s[period] - mean_s[period + 1] for period in mean_s if period % 2 == 0 and period + 1 in mean_s]
    unchecked_s = statistics.mean(value for period, value in mean_s.items() if period % 2)
    error_s = statistics.stdev(differences) / len(differences) ** 0.5
    return statistics.mean(differences) / unchecked_s, error_s / unchecked_s


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of each task")
    options = parser.parse_args(arguments)
    for task in options.tasks:
        fraction, error = slowdown(task, options.seconds)
        print(f"{task}: the checks lengthen an update by {100 * fraction:.1f} % ± {100 * error:.1f} %")


if __name__ == "__main__":
    main()
