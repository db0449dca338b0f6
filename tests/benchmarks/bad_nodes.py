"""Measures what one faulty node of four costs, and whether healthy nodes are taken for faulty ones.

    python -m tests.benchmarks.bad_nodes
    python -m tests.benchmarks.bad_nodes ppo:none:4 ppo:rewards:4 --seeds 11
    python -m tests.benchmarks.bad_nodes pala:none:4 pala:step:4 --seeds 11    # Breakout, for 40 core minutes

An arm is ALGORITHM:SCENARIO:NODES. The scenario is "none", a fault of the last node, or "events". A run with "events"
is healthy, but has a late joiner, a node that is four times slower, a rare large reward that one node finds first, a
partition that heals, a curriculum that multiplies observations and rewards by 200, and an extension of its budget.
Runs are appended to the data file, and those that it has already are not repeated.
"""

import argparse
import re
import signal
import statistics
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import zpala
from tests.benchmarks import bad_nodes_task
from tests.benchmarks.bad_nodes_task import EPISODE_STEPS, INJECTED, READINGS
from tests.benchmarks.nodes import POLL_S, LocalNodes, Row
from tests.benchmarks.results import Result, append_result, commits, markdown_table, read_results, select, source_commit
from zpala.errors import ExitCode

CODE = bad_nodes_task.__file__
FAULTS = {
    "rate": "a learning rate that is 100 times too large",
    "step": "one step that is 1,000 times too large",
    "observations": "20 observations that are a million times too large",
    "rewards": "rewards that are a million times too large",
    "sensor": "observations that stay a million times too large",
    "restart": "the large step, then a restart of all nodes",
    "sleep": "a sleep for three quarters of the run",
}
ONLY_REPORTED = ("observations", "sensor", "rewards")
COUNTERS = ("exchanges", "outdated", "rejected", "suspicions", "repairs")
RUN_S = 20.0  # Four nodes of the small task need at least this time, because outvoting a node takes seconds.


class Task(NamedTuple):
    env_steps: int
    settings: str  # of the algorithm
    untrained_return: float = EPISODE_STEPS / READINGS


REPLAY = "num_steps=8 batch_size=64 train_frequency=16 min_train_frequency=16 learning_starts=200"
TASKS = {
    "a2c": Task(12_000, "num_steps=8"),
    "nstep_q": Task(8_000, "num_steps=8"),
    "ppo": Task(6_000, "num_steps=64 epochs=2"),
    "dqn": Task(3_200, REPLAY),
    "sac": Task(3_200, f"{REPLAY} initial_temperature=0.05"),
    "pala": Task(300_000, "", untrained_return=1.7),  # Random play has this return in Mnih et al. 2015.
}
DEFAULT_ARMS = (
    *(f"a2c:{scenario}:4" for scenario in ("none", *FAULTS)),
    *(f"{name}:{scenario}:4" for name in ("ppo", "sac") for scenario in ("none", "step", *ONLY_REPORTED)),
    *(f"{name}:events:{nodes}" for name in TASKS if name != "pala" for nodes in (2, 4)),
)


class Run(LocalNodes):
    """The nodes of one run. Each scenario raises AssertionError if its disturbance has not happened."""

    def __init__(self, algorithm: str, count: int, seed: int, env_steps: int, *, normalizes: bool = True) -> None:
        super().__init__([""] * count)
        self.last = count - 1
        self.budget = env_steps
        self.last_rows: list[Row] = []  # one for each process, because counters begin at 0 after a restart
        self.outvoted: list[int] = []  # the ranks that have ended with that exit status
        self._options = ["--seed", str(seed), "--resume", "auto", "--set=node.compile=false"]
        self._options.append("--set=run.log_interval_s=1")
        if algorithm == "pala":
            self._options += ["--preset", "pala", "--env", "BreakoutNoFrameskip-v4", "--set=node.threads=1"]
            return
        self._options += ["--env", f"{CODE}:Largest", "--env-arg", f"step_s={4 * RUN_S / env_steps}"]
        self._options += ["--env-arg", f"is_continuous={str(algorithm == 'sac').lower()}"]
        self._options += ["--num-envs", "4", "--workers", "0", "--algorithm", algorithm, "--lr", f"{CODE}:rate"]
        self._options += [
            "--set=network.hidden_sizes=[32,32]",
            f"--set=network.normalize_observations={str(normalizes).lower()}",
        ]
        self._options += [f"--set=algorithm.{setting}" for setting in ("gamma=0.5", *TASKS[algorithm].settings.split())]

    def start_with(self, rank: int, callback: str, *options: object) -> None:
        self.start(rank, *self._options, "--total-env-steps", self.budget, "--callback", f"{CODE}:{callback}", *options)

    def start_all(self, arguments_of_last: str = "'none'") -> None:
        for rank in range(self.last):
            self.start_with(rank, "Fault('none')")
        self.start_with(self.last, f"Fault({arguments_of_last})")

    def train_until(self, fraction: float) -> Row:
        while (row := self.next_rows()[-1])["cluster_env_steps"] < fraction * self.budget:
            pass
        return row

    def finish(self, status: ExitCode = ExitCode.FINISHED) -> None:
        """Waits until each node has ended with ``status``, or has been outvoted."""
        while self.running:
            self._read_output()
            for rank, node in list(self.running.items()):
                if node.running():
                    continue
                if self.running.pop(rank).end() == ExitCode.OUTVOTED:
                    self.outvoted.append(rank)
                else:
                    assert node.end() == status, node.text
                self.last_rows.append(self.rows(rank)[-1])

    def _read_output(self) -> None:
        time.sleep(POLL_S)
        for node in self.running.values():
            node.read_on()

    def with_fault(self, fault: str) -> None:
        self.start_all(repr(fault))
        first = self.running[0]
        bad = self.running[self.last]
        self.finish()
        assert fault == "none" or INJECTED in bad.text, bad.text
        assert fault not in ONLY_REPORTED or "has seen" in first.text, first.text

    def with_restart(self) -> None:
        self.start_all("'step', 0.5")  # The bad node is the fastest, so it has the checkpoint with the most updates.
        bad = self.running[self.last]
        while INJECTED not in bad.text:
            self.next_rows()
        self.next_rows()
        for node in self.running.values():
            node.send(signal.SIGTERM)
        self.finish(ExitCode.STOPPED)
        self.start_all()
        self.finish()

    def with_sleeper(self) -> None:
        self.start_all()
        self.train_until(0.05)
        self.running[self.last].send(signal.SIGSTOP)
        row = self.train_until(0.8)
        assert row["gossip/live"] < self.last, row
        self.running[self.last].send(signal.SIGCONT)
        self.finish()

    def with_events(self) -> None:
        callbacks = [f"Events({rank}, {self.last + 1})" for rank in range(self.last + 1)]
        for rank in range(self.last):
            self.start_with(rank, callbacks[rank], "--wait-for", self.last)
        self.train_until(0.05)
        self.start_with(self.last, callbacks[self.last], "--wait-for", self.last)
        self.finish()
        live = "".join("+" if row["gossip/live"] == self.last else "-" for row in self.rows(0))
        assert re.search(r"-\++-+\+", live), f"no late joiner, or no partition that has healed: {live}"
        assert self.rows(0)[-1]["custom/rare_rewards"]
        assert all(row["env_args/scale"] for row in self.last_rows)
        self.budget += self.budget // 4
        for rank, callback in enumerate(callbacks):
            self.start_with(rank, callback)
        self.finish()


def train(arm: str, seed: int, env_steps: int | None, *, normalizes: bool = True) -> Result:
    """Makes one run. Returns its counters and, without a curriculum, the evaluation return of ``zpala eval``."""
    algorithm, scenario, count = arm.split(":")
    budget = env_steps or TASKS[algorithm].env_steps
    result: Result = {"arm": arm, "seed": seed, "env_steps": budget, "commit": source_commit()}
    with Run(algorithm, int(count), seed, budget, normalizes=normalizes) as run:
        scenarios = {"restart": run.with_restart, "sleep": run.with_sleeper, "events": run.with_events}
        scenarios.get(scenario, partial(run.with_fault, scenario))()
        assert max(row["cluster_env_steps"] for row in run.last_rows) >= run.budget
        if algorithm == "pala":  # Games are costly, so only one healthy node plays, after the final averaging.
            (score,) = zpala.evaluate(run.directory(0), episodes=60, stochastic=True, trust=True).scores
            result |= {"return": round(score.mean, 2), "return_std": round(score.std, 2)}
        elif scenario != "events":
            evaluation = zpala.evaluate(run.folder / "run", env_args={"step_s": 0.0}, trust=True)
            result["return"] = round(evaluation.scores[-1].mean, 2)
        for name in COUNTERS:
            result[name] = sum(row.get(f"gossip/{name}", 0) for row in run.last_rows)
        result["outvoted"] = run.outvoted
        result["node_env_steps"] = [run.rows(rank)[-1]["env_steps"] for rank in range(int(count))]
    return result


def share_of_gain(result: Result, results: Sequence[Result]) -> str:
    """Returns a run's gain over the untrained policy, as a share of the undisturbed runs' mean gain."""
    algorithm, _, count = result["arm"].split(":")
    untrained = TASKS[algorithm].untrained_return
    gains = [run["return"] - untrained for run in select(results, arm=f"{algorithm}:none:{count}")]
    return f"{(result['return'] - untrained) / statistics.mean(gains):.2f}" if gains else "?"


def faults_table(results: Sequence[Result]) -> str:
    """Returns a Markdown table with each seed's share of the gain."""
    rows = []
    for algorithm in TASKS:
        for fault, description in FAULTS.items():
            if runs := sorted(select(results, arm=f"{algorithm}:{fault}:4"), key=lambda result: result["seed"]):
                response = "notice" if fault in ONLY_REPORTED else "copy"
                shares = " / ".join(share_of_gain(run, results) for run in runs)
                rows.append((description, f"`{algorithm}`", response, shares, commits(runs)))
    return markdown_table(["fault of one node", "algorithm", "response", "share of the gain", "commits"], rows)


def healthy_table(results: Sequence[Result]) -> str:
    """Returns a Markdown table with the sums of the counters of each algorithm's healthy runs."""
    rows = []
    for algorithm in TASKS:
        runs = [result for result in results if re.match(rf"{algorithm}:(none|events):", result["arm"])]
        sums = {name: sum(result[name] for result in runs) for name in COUNTERS}
        cells = (
            len(runs),
            sums["exchanges"],
            sums["outdated"] + sums["rejected"],
            sums["suspicions"],
            sums["repairs"],
            sum(len(result["outvoted"]) for result in runs),
        )
        if runs:
            rows.append((f"`{algorithm}`", *(f"{cell:,}" for cell in cells)))
    headings = ["", "runs", "exchanges", "refused", "suspicions", "repairs", "nodes ended"]
    return markdown_table(headings, rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="*", default=DEFAULT_ARMS, help=f"faults: {', '.join(FAULTS)}")
    parser.add_argument("--seeds", type=int, nargs="+", default=[11, 12, 13])
    parser.add_argument("--env-steps", type=int, help="budget of all nodes together, instead of the task's")
    parser.add_argument("--raw", action="store_true", help="don't normalise observations; use another --data")
    parser.add_argument("--data", type=Path, default=Path("bad-nodes.jsonl"))
    options = parser.parse_args(arguments)
    for seed in options.seeds:
        for arm in options.arms:
            if not select(read_results(options.data), arm=arm, seed=seed):
                result = train(arm, seed, options.env_steps, normalizes=not options.raw)
                append_result(options.data, result)
                print(result, flush=True)
    results = read_results(options.data)
    print(faults_table(results), healthy_table(results), sep="\n\n")


if __name__ == "__main__":
    main()
