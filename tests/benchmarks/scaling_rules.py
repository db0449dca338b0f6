"""Compares the two rules of ``algorithm.scale_with_nodes`` on fast environments, on a machine with few cores.

    python -m tests.benchmarks.scaling_rules --seeds 1 2 3    # MinAtar needs: pip install minatar

Real nodes train until the mean of their last 100 training returns reaches a level. The estimated time is the CPU time
that a node has used until then, which is the time that it would take on a core of its own. It leaves out the start of
the process, and any waiting for peers. Results are appended to the data file, and those that it has are not repeated.
"""

import argparse
import atexit
import json
import math
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from unittest import mock

import numpy as np

import zpala
import zpala.node.node  # The forked nodes inherit this import, which takes longer than their training.
from tests.benchmarks.nodes import LocalNodes
from tests.benchmarks.results import Result, append_result, markdown_table, number, read_results, select, source_commit
from zpala.__main__ import run as run_command
from zpala.callback import FinishedEpisode
from zpala.gossip.partners import OfferRateLimit

RULES = ("true", "growing_batch")
EPISODES = 100
RUN_LIMIT_S = 1800.0
MINATAR = "--env MinAtar/Breakout-v1 --preset none --num-envs 16 --set algorithm.optimizer=adam --lr 2e-3"
# On crowded cores, short timeouts would declare healthy nodes dead.
SETTINGS = (
    "node.threads=1 node.compile=false gossip.dead_s=120 gossip.exchange_timeout_s=120 gossip.start_timeout_s=900"
)


@dataclass(frozen=True, slots=True)
class Task:
    """A run that ends at the return ``level``, or after ``env_steps`` of all nodes. Its schedules span ``budget``."""

    options: str
    level: float
    env_steps: int
    budget: int


TASKS = {
    "CartPole, a2c": Task("--preset cartpole", 400, 500_000, 1_500_000),
    "CartPole, nstep_q": Task("--preset nstep_q-cartpole", 150, 250_000, 250_000),
    "MinAtar, a2c": Task(f"--algorithm a2c {MINATAR}", 3, 200_000, 1_000_000),
    "MinAtar, nstep_q": Task(f"--algorithm nstep_q {MINATAR}", 2, 200_000, 500_000),
}


class CpuRateLimit(OfferRateLimit):
    """Applies ``gossip.max_share`` to the node's CPU time, so that crowded cores don't allow more exchanges."""

    def cost(self, seconds: float, now: float) -> None:
        super().cost(seconds, time.process_time())

    def _due_at(self) -> float:
        return -math.inf if super()._due_at() <= time.process_time() else math.inf


class Stopwatch(zpala.Callback):
    """Ends the run at the return ``level``, or at the fraction ``end`` of its budget, and writes the node's CPU time.

    The nodes share their returns in ``folder``, because a run's own target waits for heartbeats, and so for the clock.
    """

    def __init__(self, level: float, end: float, folder: str) -> None:
        self._level = level
        self._end = end
        self._returns = Path(folder, "returns")
        self._reached = Path(folder, "reached")
        self._result = Path(folder, f"{os.getpid()}.json")
        self._updates = 0
        self._began_s = 0.0

    def on_episode(self, episode: FinishedEpisode) -> None:
        with self._returns.open("a+b") as file:
            file.write(np.float32(episode.return_).tobytes())
            file.seek(max(0, file.tell() - 4 * EPISODES))
            returns = np.frombuffer(file.read(4 * EPISODES), np.float32)
        if len(returns) == EPISODES and returns.mean() >= self._level:
            self._reached.touch()

    def on_update(self) -> None:
        if not self._updates:
            self._began_s = time.process_time()
        self._updates += 1
        if self._reached.exists() or self.progress >= self._end:
            self.on_run_end("")
            self.stop()

    def on_run_end(self, reason: str) -> None:
        if not self._result.exists():
            self._result.write_text(json.dumps({"cpu_s": time.process_time() - self._began_s}))


def run_node(arguments: Sequence[str]) -> None:
    atexit._clear()  # The parent's handlers would delete the run's folder when the first node ends.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.argv = ["zpala", *arguments]
    with mock.patch("zpala.gossip.protocol.OfferRateLimit", CpuRateLimit):
        run_command()


def train(task: Task, nodes: int, rule: str, seed: int) -> Result:
    """Makes one run, and returns the means of its nodes. Raises RuntimeError if a node fails."""
    settings = " ".join(f"--set {setting}" for setting in (*SETTINGS.split(), f"algorithm.scale_with_nodes={rule}"))
    run = f"--workers 0 --total-env-steps {task.budget} --seed {seed}"
    with LocalNodes([""] * nodes) as cluster:
        stopwatch = (task.level, task.env_steps / task.budget, str(cluster.folder))
        callback = f"tests.benchmarks.scaling_rules:Stopwatch{stopwatch}"
        options = [*f"{task.options} {run} {settings}".split(), "--callback", callback]
        processes = []
        for rank in range(nodes):
            arguments = [*cluster.arguments(rank), *options]
            processes.append(multiprocessing.get_context("fork").Process(target=run_node, args=(arguments,)))
            processes[-1].start()
            cluster.callback(processes[-1].kill)
        deadline = time.monotonic() + RUN_LIMIT_S
        for rank, process in enumerate(processes):
            process.join(max(0.0, deadline - time.monotonic()))
            if process.exitcode != 0:
                raise RuntimeError(f"node {rank} has the exit status {process.exitcode} instead of 0")
        ends = [json.loads(path.read_text()) for path in cluster.folder.glob("*.json")]
        is_reached = (cluster.folder / "reached").exists()
        last_rows = [cluster.rows(rank)[-1] for rank in range(nodes)]

    def mean(metric: str) -> float:
        return float(statistics.mean(row[metric] for row in last_rows))

    return {
        "reached": is_reached,
        "return": round(mean("charts/cluster_return"), 2),
        "env_steps_per_node": round(mean("env_steps")),
        "cpu_s": round(statistics.mean(end["cpu_s"] for end in ends), 2),
        "exchanges_per_update": round(mean("gossip/exchanges") / mean("updates"), 3),
        "lr_factor": round(mean("gossip/step_factor"), 2),
    }


def table(results: Sequence[Result]) -> str:
    """Returns a row for each task and number of nodes, with the estimated seconds of each rule and seed."""
    rows = []
    for name, nodes in sorted({(run["task"], run["nodes"]) for run in results}):
        cells = []
        for rule in RULES:
            runs = select(results, task=name, nodes=nodes, rule=rule)
            cells.append(" / ".join(f"{run['cpu_s']:.1f}" if run["reached"] else "not reached" for run in runs))
        rows.append([name, number(TASKS[name].level), nodes, *cells])
    return markdown_table(["task", "return", "nodes", *(f"estimated seconds: `{rule}`" for rule in RULES)], rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--nodes", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--data", type=Path, default=Path("scaling-rules.jsonl"))
    options = parser.parse_args(arguments)
    for seed, name, nodes, rule in product(options.seeds, options.tasks, options.nodes, RULES):
        run = {"task": name, "nodes": nodes, "rule": rule, "seed": seed}
        if not select(read_results(options.data), **run):
            append_result(options.data, run | {"commit": source_commit()} | train(TASKS[name], nodes, rule, seed))
    print(table(read_results(options.data)))


if __name__ == "__main__":
    main()
