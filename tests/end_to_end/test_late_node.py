"""A node that starts after the others copies their state and ends with them."""

from __future__ import annotations

import signal

import pytest

from tests.end_to_end.processes import PACED, Processes, column, spread
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

BUDGET = 10_000


@pytest.mark.slow
def test_it_loads_a_peers_state_before_its_first_update_and_ends_with_the_others(processes: Processes) -> None:
    hosts = processes.hosts(2)
    options = (*PACED, "--total-env-steps", BUDGET)
    early = processes.node(hosts, "--set", "gossip.start_timeout_s=0.5", *options)
    run = early.wait_for(r"starting run ([0-9a-f]{16}).* without n1 \(127.0.0.1:").group(1)
    early.wait_for(r"env_steps [1-9]")
    for _ in range(5):  # These rows take more than a second. Before that, a new node gets the state of the start.
        early.wait_for("env_steps", after=len(early.lines))
    early.send(signal.SIGSTOP)  # It must not spend the budget while the other process starts.
    late = processes.node(hosts, "--name", "n1", *options)
    late.wait_for("waiting for the other nodes")
    early.send(signal.SIGCONT)
    late.wait_for(f"joining run {run}")
    assert (late.end(), early.end()) == (0, 0), early.text + late.text
    loaded_version = int(late.wait_for(r"received parameters of version (\d+)").group(1))
    first_row = next(index for index, line in enumerate(late.lines) if line.startswith("[n1]"))
    assert loaded_version > 0
    assert any("received parameters" in line for line in late.lines[:first_row])

    early_directory, late_directory = (processes.folder / "run/nodes" / name for name in ("n0", "n1"))
    state = load_checkpoint(late_directory).state
    assert state["run"]["version"] == state["optimizer_steps"] == loaded_version + state["updates"] > loaded_version

    for process in (early, late):
        process.wait_for("averaged with 1/1 peers")
        process.wait_for(r"ended \(budget\)")
    assert spread([early_directory, late_directory]) <= 0.01
    first = next(read_rows(late_directory / "metrics.jsonl"))
    assert first["cluster_env_steps"] > first["env_steps"], "what was done before it came counts"
    assert column(early_directory, "env_steps")[-1] + column(late_directory, "env_steps")[-1] >= BUDGET
