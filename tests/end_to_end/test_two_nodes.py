"""Two processes that were started with the same command form one run."""

import json
import re
from pathlib import Path

import pytest

from tests.benchmarks.slow_environments import CARTPOLE
from tests.end_to_end.processes import PACED, Process, Processes, column, log_of, spread
from zpala.runs.checkpoints import load_checkpoint

BUDGET = 4_000
LONG_BUDGET = 30_000  # enough for nodes without gossip to grow apart
# The nodes go on until they hear of the last steps. gossip/test_shutdown.py has a close limit, on a simulated clock.
OVERSHOOT = 1.5
# The run lasts for several heartbeats on any machine, and neither node can run ahead.
IN_STEP = ("--env", CARTPOLE, "--env-arg", "step_s=0.006", "--set", "gossip.max_staleness=2")
FILES = {
    "config.toml",
    "run.json",
    "log.txt",
    "metrics.jsonl",
    "checkpoints/final/model.safetensors",
    "checkpoints/final/optimizer.safetensors",
    "checkpoints/final/local.safetensors",
    "checkpoints/final/state.json",
    "checkpoints/final/checksums.json",
}


def run_twice(processes: Processes, budget: int, *options: str) -> tuple[list[Process], list[Path]]:
    """Runs one command twice, and returns the ended processes and their directories in the order of the ranks."""
    hosts = processes.hosts(2)
    command = ("--total-env-steps", budget, *options)
    pair = [processes.node(hosts, *command), processes.node(hosts, *command)]
    assert [process.end() for process in pair] == [0, 0], pair[0].text + pair[1].text
    pair.sort(key=lambda process: process.wait_for(r"(n\d): line \d of ").group(1))
    return pair, [processes.folder / "run/nodes" / name for name in ("n0", "n1")]


def test_they_take_different_lines_and_become_one_run(processes: Processes) -> None:
    pair, directories = run_twice(processes, BUDGET, *IN_STEP)
    for index, process in enumerate(pair):
        process.wait_for(f"n{index}: line {index + 1} of ")
        process.wait_for("averaged with 1/1 peers")
        process.wait_for(r"ended \(budget\)")
        assert len(process.start_lines) <= 6, process.text
        assert "learning from own rollouts" in log_of(directories[index])
        assert re.fullmatch(r"next: \S*zpala eval run", process.lines[-1])
    assert any("plan: 2 nodes" in line for line in pair[0].start_lines)

    states = [load_checkpoint(directory).state for directory in directories]
    total = sum(state["env_steps"] for state in states)
    assert BUDGET <= total <= BUDGET * OVERSHOOT
    for state in states:
        assert state["env_steps"] > 0
        assert state["finish_reason"] == "budget"
        assert BUDGET <= state["cluster_env_steps"] <= total

    assert min(column(directory, "gossip/exchanges")[-1] for directory in directories) > 10
    assert {column(directory, "gossip/unconfirmed")[-1] for directory in directories} == {0.0}
    assert spread(directories) <= 0.01
    for directory in directories:
        assert {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()} >= FILES
        assert json.loads((directory / "run.json").read_text())["exit_code"] == 0
    run = processes.folder / "run"
    assert {path.name for path in run.iterdir()} == {"config.toml", "hosts.txt", "run.json", "nodes"}
    assert (run / "hosts.txt").read_text() == (processes.folder / "hosts.txt").read_text()


@pytest.mark.slow
def test_the_final_averaging_includes_the_delayed_steps_of_a_growing_batch(processes: Processes) -> None:
    """The learning rate stays so high that one step exceeds the tolerance."""
    options = (*IN_STEP, "--lr=0.05", "--set=algorithm.optimizer=soap")
    _, directories = run_twice(processes, BUDGET, *options, "--set=algorithm.scale_with_nodes=growing_batch")
    assert "aims at 0.35 exchange" in log_of(directories[0])
    assert min(column(directory, "gossip/exchanges")[-1] for directory in directories) > 10
    assert spread(directories) <= 0.001


@pytest.mark.slow
def test_without_gossip_they_share_the_budget_and_grow_apart(processes: Processes) -> None:
    _, directories = run_twice(processes, LONG_BUDGET, *PACED, "--set=gossip.enabled=false")
    assert {column(directory, "gossip/exchanges")[-1] for directory in directories} == {0.0}
    states = [load_checkpoint(directory).state for directory in directories]
    assert min(state["env_steps"] for state in states) > 0
    assert LONG_BUDGET <= sum(state["env_steps"] for state in states) <= LONG_BUDGET * OVERSHOOT
    assert spread(directories) > 0.1
