"""A node that starts after the others copies their state and ends with them."""

import re
import signal

import pytest

from tests.end_to_end.processes import AFTER_AN_UPDATE, PACED, Processes, column, log_of, spread
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

BUDGET = 10_000
# With the file "lossy", a joining node gets no chunk of its donor's state, as if its link were too slow.
LOSSY_LINK = """
from pathlib import Path

import zpala
from zpala.gossip.state_transfer import Joiner

if Path(__file__).with_name("lossy").exists():
    Joiner.on_data = lambda *arguments: None


class Idle(zpala.Callback):
    pass
"""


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
    early_directory, late_directory = (processes.folder / "run/nodes" / name for name in ("n0", "n1"))
    (loaded_version,) = map(int, re.findall(r"received parameters of version (\d+)", log_of(late_directory)))
    assert loaded_version > 0
    assert "received parameters" not in late.text, "after its first line of progress, a node prints details, too"

    state = load_checkpoint(late_directory).state
    assert state["run"]["version"] == state["optimizer_steps"] == loaded_version + state["updates"] > loaded_version

    for process in (early, late):
        process.wait_for("averaged with 1/1 peers")
        process.wait_for(r"ended \(budget\)")
    assert spread([early_directory, late_directory]) <= 0.01
    first = next(read_rows(late_directory / "metrics.jsonl"))
    assert first["cluster_env_steps"] > first["env_steps"], "what was done before it came counts"
    assert column(early_directory, "env_steps")[-1] + column(late_directory, "env_steps")[-1] >= BUDGET


@pytest.mark.slow
def test_a_resumed_node_that_misses_the_end_keeps_its_old_checkpoint(processes: Processes) -> None:
    hosts = processes.hosts(2)
    (processes.folder / "link.py").write_text(LOSSY_LINK)
    options = (*PACED, "--callback", "link.py:Idle", "--resume", "auto", "--total-env-steps")
    pair = [processes.node(hosts, "--name", name, *options, 10**8) for name in ("n0", "n1")]
    for node in pair:
        node.wait_for(AFTER_AN_UPDATE)
    for node in pair:
        node.send(signal.SIGTERM)
    assert [node.end() for node in pair] == [ExitCode.STOPPED] * 2
    before = load_checkpoint(processes.folder / "run/nodes/n1").summary
    budget = before.cluster_env_steps + BUDGET

    (processes.folder / "lossy").touch()
    early = processes.node(hosts, "--name", "n0", "--set", "gossip.start_timeout_s=0.5", *options, budget)
    early.wait_for(r"^\[n0\].*env_steps")  # Before it trains, a peer with a newer checkpoint could take the lead.
    early.send(signal.SIGSTOP)  # It must not spend the budget while the other process starts.
    late = processes.node(hosts, "--name", "n1", *options, budget)
    late.wait_for("waiting for the other nodes")
    early.send(signal.SIGCONT)
    assert (late.end(), early.end()) == (0, 0), early.text + late.text
    late.wait_for("the run ended before this node had copied its model")
    assert load_checkpoint(processes.folder / "run/nodes/n1").summary == before
