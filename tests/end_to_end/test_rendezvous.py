"""Real nodes that find each other through the rendezvous, without a scheduler."""

import shutil
import signal
import time
from pathlib import Path

import pytest

from tests.end_to_end.processes import PACED, Process, Processes, column, stdout_of
from tests.node.test_rendezvous_client import entry
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.rendezvous import Rendezvous, open_rendezvous

pytestmark = pytest.mark.slow


def node(processes: Processes, *options: object, run: str = "run") -> Process:
    return processes.node(
        Path(f"dir:{run}"), "--run-dir", run, "--listen", "127.0.0.1", *PACED, "--total-env-steps", 10**8, *options
    )


def test_any_node_continues_the_furthest_checkpoint_and_the_budget_is_spent_once(processes: Processes) -> None:
    nodes = processes.folder / "run/nodes"
    first = node(processes)
    first.wait_for("training return")
    second = node(processes)
    second.wait_for("averaged with 1/1 peers")
    first.send(signal.SIGTERM)
    assert first.end() == ExitCode.STOPPED
    second.wait_for("averaged with no peer", after=len(second.lines))
    assert stdout_of("stop", "run", cwd=processes.folder).split("\n")[:2] == ["n0: stopped already", "n1: stopped"]
    assert second.end() == ExitCode.INTERRUPTED
    furthest = load_checkpoint(nodes / "n1").state

    window_env_steps = sum(length for _, length, *_ in furthest["report"]["episodes"])
    budget = furthest["cluster_env_steps"] + window_env_steps + 400
    third = node(processes, "--name", "n5", "--total-env-steps", budget)
    assert third.end() == ExitCode.FINISHED, third.text
    last = load_checkpoint(nodes / "n5").state
    assert budget <= last["cluster_env_steps"] == furthest["cluster_env_steps"] + last["env_steps"] < budget + 200
    assert last["optimizer_steps"] == furthest["optimizer_steps"] + last["updates"]
    assert last["run"]["nonce"] == furthest["run"]["nonce"] == open_rendezvous(nodes.parent).id
    late = node(processes, "--total-env-steps", budget)
    assert late.end() == ExitCode.FINISHED
    assert "has finished" in late.text
    other = node(processes, "--seed", 2)
    assert other.end() == ExitCode.USAGE
    assert "seed 1, not 2" in other.text

    # The run has advanced by more than the node's window of episodes, so the node forgets them when it returns.
    before = load_checkpoint(nodes / "n1").state
    assert (
        node(processes, "--name", "n1", "--total-env-steps", last["cluster_env_steps"] + 20).end() == ExitCode.FINISHED
    )
    after = load_checkpoint(nodes / "n1").state
    assert before["report"]["episodes"]
    assert sum(length for _, length, *_ in after["report"]["episodes"]) <= after["env_steps"] - before["env_steps"]


def test_nodes_that_began_apart_become_one_run_when_their_files_arrive(processes: Processes) -> None:
    """Each node has its own view of the directory, as two clients of NFS have."""
    views = {"n0": processes.folder / "a", "n1": processes.folder / "b"}
    open_rendezvous(views["n0"])
    shutil.copytree(views["n0"], views["n1"])
    ahead = node(processes, "--algorithm", "ppo", "--name", "n0", run="a")
    ahead.wait_for(r"env_steps \d+,\d{3} ")
    behind = node(processes, "--algorithm", "ppo", "--name", "n1", run="b")
    behind.wait_for("starting run")
    ahead.read_on()
    before = column(views["n0"] / "nodes/n0", "env_steps")[-1]
    for (name, source), target in zip(views.items(), reversed(views.values()), strict=True):
        shutil.copy(source / f"rendezvous/{name}.1", target / "rendezvous")
    behind.wait_for("copies n0's state")
    behind.wait_for("averaged with 1/1 peers")
    assert "copies n1's state" not in ahead.text
    assert column(views["n1"] / "nodes/n1", "cluster_env_steps")[-1] > before


def test_a_node_that_never_reaches_a_live_one_fails_without_training(processes: Processes) -> None:
    open_rendezvous(processes.folder / "run")
    rendezvous = Rendezvous(processes.folder / "run")
    other = entry(0, addresses=["127.0.0.1"], port=1)
    rendezvous.write(other)
    newcomer = node(processes, "--start-timeout", 9)
    deadline = time.monotonic() + LIMIT_S
    while newcomer.running() and time.monotonic() < deadline:
        rendezvous.write(other := other.model_copy(update={"beat": other.beat + 1}))
        time.sleep(0.5)
    assert newcomer.end() == ExitCode.NETWORK
    newcomer.wait_for(r"reached none of the live nodes.*n0 on m \(127\.0\.0\.1, port 1\)")
    assert "starting run" not in newcomer.text
