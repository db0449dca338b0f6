"""Compares the speed of a learner at the beginning and at the end of a long run. Run by hand.

    python -m tests.benchmarks.lasting --preset gala --json lasting.jsonl
    python -m tests.benchmarks.lasting --preset paac --num-envs 16 --set network.name=nature_cnn
    python -m tests.benchmarks.lasting --preset gala --set environment.life_loss=false --sb3

A run can slow down after an hour, because weights and optimiser averages become denormal numbers or because memory grows. This benchmark
records the time every ``MARK`` env_steps. It divides the speed between 2.0 and 2.5 million env_steps by the speed between 0.1 and 0.3
million.

``--sb3`` trains stable-baselines3's A2C or PPO instead, with the same environments and the preset's values. It needs the extra ``bench``.
Other work on the machine distorts the speeds. For a fair comparison, run both at the same time and pin each to its own core (``taskset``).

The benchmark prints one line per mark, then the early speed, the late speed and their ratio. It appends these and all marks to ``--json``.
No result counts as a failure.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import torch

from tests.benchmarks.learning import ROOT, source_commit
from tests.benchmarks.new_rows import NewRows
from tests.benchmarks.sb3 import translate
from tests.benchmarks.sb3_learner import make_environments, make_sb3
from tests.end_to_end.processes import Process, Processes
from zpala.config.options import parse_assignment
from zpala.config.precedence import load_config

MARK = 100_000  # env_steps
EARLY = (100_000, 300_000)
LATE = (2_000_000, 2_500_000)
POLL_S = 1.0
START_LIMIT_S = 300.0


class Marks:
    """Records (env_steps, seconds since training began) at the first update that reaches each multiple of ``MARK``."""

    def __init__(self) -> None:
        self.passed: list[tuple[int, float]] = []

    def note(self, env_steps: int, seconds: float) -> None:
        if env_steps >= MARK * (len(self.passed) + 1):
            self.passed.append((env_steps, seconds))
            print(f"{env_steps:,} env_steps after {seconds:,.0f} s", flush=True)

    def speed(self, between: tuple[int, int]) -> float | None:
        """Returns the env_steps/s between two marks, or None if the run did not reach them."""
        first, last = (mark // MARK - 1 for mark in between)
        if last >= len(self.passed):
            return None
        (before, began), (after, ended) = self.passed[first], self.passed[last]
        return (after - before) / (ended - began)


class MarkedLearner:
    """A callback that records the marks. stable-baselines3 calls it after every step of all environments."""

    def __init__(self, num_envs: int, total_env_steps: int, marks: Marks) -> None:
        self.env_steps = 0
        self._num_envs, self._total, self._marks = num_envs, total_env_steps, marks
        self._began = time.perf_counter()

    def __call__(self, local_names: dict[str, Any], global_names: dict[str, Any]) -> bool:
        self.env_steps += self._num_envs
        self._marks.note(self.env_steps, time.perf_counter() - self._began)
        return self.env_steps < self._total


def play_zpala(options: Sequence[object], total_env_steps: int, marks: Marks) -> None:
    """Trains one node without peers. Raises AssertionError if the node ends or stalls before ``total_env_steps``."""
    with tempfile.TemporaryDirectory(prefix="zpala-lasting-") as folder:
        processes = Processes(Path(folder))
        try:
            run = processes.folder / "run"
            log = ("--set", "run.log_interval_s=2", "--run-dir", run, "--total-env-steps", total_env_steps + MARK)
            node = processes("launch", "-n", 1, *options, *log, cwd=ROOT)
            follow(node, NewRows(run / "nodes" / "n0"), total_env_steps, marks)
            node.send(signal.SIGTERM)
            node.end()
        finally:
            processes.close()


def follow(node: Process, rows: NewRows, total_env_steps: int, marks: Marks) -> None:
    """Reads the node's metrics rows until it has made ``total_env_steps``."""
    heard = time.monotonic()
    while True:
        time.sleep(POLL_S)
        node.read_on()
        for row in rows.read():
            heard = time.monotonic()
            marks.note(row["env_steps"], row["time_s"])
            if row["env_steps"] >= total_env_steps:
                return
        assert node.running(), f"the node has ended: {node.text[-2000:]}"
        assert time.monotonic() - heard < START_LIMIT_S, f"no row for {START_LIMIT_S:g} s: {node.text[-2000:]}"


def main() -> int:
    cores = len(os.sched_getaffinity(0))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--preset", required=True)
    parser.add_argument("--num-envs", type=int, default=16)
    parser.add_argument(
        "--threads", type=int, default=cores, help="number of PyTorch threads; default: one per available core"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--set", dest="settings", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--total-env-steps", type=int, default=LATE[1])
    parser.add_argument("--sb3", action="store_true", help="train stable-baselines3 instead of a zpala node")
    parser.add_argument("--sb3-vector", default="subproc", choices=("subproc", "dummy"))
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    marks = Marks()
    counts = {"run.seed": options.seed, "environment.num_envs": options.num_envs, "node.threads": options.threads}
    settings = [*(f"{key}={value}" for key, value in counts.items()), *options.settings]
    words = ["--preset", options.preset, *(word for setting in settings for word in ("--set", setting))]
    commit = source_commit()
    if options.sb3:
        config = load_config(None, {"preset": options.preset, **dict(map(parse_assignment, settings))}, {})
        recipe = translate(config)
        with closing(make_environments(recipe, subprocesses=options.sb3_vector == "subproc")) as environments:
            torch.set_num_threads(options.threads)
            model = make_sb3(recipe, environments)
            model.learn(
                options.total_env_steps, callback=MarkedLearner(options.num_envs, options.total_env_steps, marks)
            )
    else:
        play_zpala(words, options.total_env_steps, marks)
    early, late = marks.speed(EARLY), marks.speed(LATE)
    ratio = None if early is None or late is None else late / early
    who = "stable-baselines3" if options.sb3 else "zpala"
    print(f"{who} {' '.join(words)}: early {early} env_steps/s, late {late} env_steps/s, ratio {ratio}")
    if options.json is not None:
        record = {
            "who": who,
            "options": words,
            "commit": commit,
            "cores": cores,
            "early": early,
            "late": late,
            "ratio": ratio,
            "marks": marks.passed,
        }
        with options.json.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
