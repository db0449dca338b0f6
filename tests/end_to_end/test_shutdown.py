"""All ways in which a run ends early: exit status, files, and the other nodes."""

import json
import re
import shutil
import signal
import time
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.end_to_end.processes import (
    AFTER_AN_UPDATE,
    PACED,
    SMALL,
    Process,
    Processes,
    alive,
    children,
    column,
    launched_nodes,
)
from tests.system.test_child_process import must_end
from tests.waiting import LIMIT_S, wait_until
from zpala.cluster.plan import load_plan
from zpala.cluster.status import StatusPoller
from zpala.cluster.stop import stop
from zpala.errors import ExitCode, RunDirectoryError
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows
from zpala.transport.peers_option import read_hosts

HERE = Path(__file__).parent
LONG = ("--total-env-steps", "2_000_000")  # Only the event ends it, but a process that is left behind ends, too.
FAULTY = ("--env", f"{HERE / 'faulty_environment.py'}:make", "--workers", "0", *LONG)
SHORT_OUTAGE = ("--set", "environment.timeout_s=1.5")  # A node ends after an outage of 30 s.


def status_of(directory: Path) -> object:
    """The exit status as the node's run.json has it."""
    return json.loads((directory / "run.json").read_text())["exit_code"]


# ---- signals to one node


@pytest.mark.slow
def test_a_signal_ends_a_node_in_order(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *LONG)
    node.wait_for(AFTER_AN_UPDATE)
    node.send(signal.SIGINT)
    assert node.end() == ExitCode.INTERRUPTED
    node.wait_for("received Ctrl-C; stopping")
    node.wait_for(r"ended \(signal\)")
    directory = processes.folder / "run/nodes/n0"
    assert status_of(directory) == ExitCode.INTERRUPTED
    state = load_checkpoint(directory).state
    assert state["env_steps"] > 0
    assert state["finish_reason"] == "signal"


def test_a_signal_ends_a_node_that_has_just_started(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *LONG)
    node.send(signal.SIGINT)
    assert node.end() == ExitCode.INTERRUPTED
    assert "Traceback" not in node.text


@pytest.mark.slow
def test_a_signal_ends_a_node_that_waits_for_others(processes: Processes) -> None:
    node = processes.node(processes.hosts(2), *LONG)
    node.wait_for("n0: line 1 of")
    node.send(signal.SIGINT)
    assert node.end() == ExitCode.INTERRUPTED
    assert status_of(processes.folder / "run/nodes/n0") == ExitCode.INTERRUPTED


@pytest.mark.slow
def test_a_signal_ends_a_node_whose_environment_hangs(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *FAULTY, "--env-arg", "fault=hang")
    node.wait_for("step 50: hang")
    node.send(signal.SIGINT)
    assert node.end() == ExitCode.INTERRUPTED
    node.wait_for("a simulator is still in a call")
    assert status_of(processes.folder / "run/nodes/n0") == ExitCode.INTERRUPTED
    assert load_checkpoint(processes.folder / "run/nodes/n0").state["finish_reason"] == "signal"


# ---- failures inside one node


@pytest.mark.slow
def test_a_run_that_cannot_write_its_final_model_does_not_end_as_a_success(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *FAULTY, "--total-env-steps", 1000, "--env-arg", "fault=disk")
    node.wait_for("can't write a checkpoint .*there is no checkpoint yet")
    assert node.end() == ExitCode.UNEXPECTED


@pytest.mark.slow
def test_a_loss_that_is_not_finite_ends_the_node_and_leaves_the_batch(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *LONG, "--lr", "1e30")
    assert node.end() == ExitCode.NUMERICAL
    said = node.wait_for(r"the loss or gradient of update (\d+) is not finite.* The batch is saved in (\S+safetensors)")
    assert "Traceback" not in node.text
    directory = processes.folder / "run/nodes/n0"
    (batch,) = (directory / "faults").iterdir()
    assert processes.folder / said.group(2) == batch
    assert load_file(batch)["rewards"].shape == (16, 4)
    assert status_of(directory) == ExitCode.NUMERICAL
    assert all(np.isfinite(array).all() for array in load_checkpoint(directory, complete=True).model.values())


@pytest.mark.slow
def test_an_exception_in_the_learner_ends_the_node_with_its_traceback(processes: Processes) -> None:
    node = processes.node(processes.hosts(1), *LONG, "--algorithm", f"{HERE / 'broken_learner.py'}:BrokenLearner")
    assert node.end() == ExitCode.UNEXPECTED
    node.wait_for("unexpected error: ArithmeticError: the learner lost its way")
    node.wait_for(r'File ".*/broken_learner.py", line \d+, in update')
    assert status_of(processes.folder / "run/nodes/n0") == ExitCode.UNEXPECTED


# ---- peers that go

BUDGET = 10_000
DEAD_S = 2.0  # a peer is missed sooner than by default


@pytest.mark.slow
def test_a_node_that_loses_its_peer_continues_alone(processes: Processes) -> None:
    hosts = processes.hosts(2)
    options = [*PACED, "--total-env-steps", BUDGET, "--set", f"gossip.dead_s={DEAD_S}"]
    stays, goes = (processes.node(hosts, *options, "--name", name) for name in ("n0", "n1"))
    for process in (stays, goes):
        process.wait_for("averaged with 1/1 peers")
    # The peer's env_steps come with a heartbeat, which may be later than the first exchange.
    stays.wait_for(r"\(cluster \d")
    goes.send(signal.SIGKILL)
    assert goes.end() == 128 + signal.SIGKILL
    stays.wait_for("n1 is silent")
    stays.wait_for("n1 is dead: nothing heard for 2 s")
    directory = processes.folder / "run/nodes/n0"
    assert stays.end() == ExitCode.FINISHED, stays.text
    state = load_checkpoint(directory).state
    assert state["finish_reason"] == "budget"
    assert state["cluster_env_steps"] >= BUDGET
    assert state["env_steps"] < state["cluster_env_steps"], "the steps of the lost peer count"
    assert column(directory, "gossip/live")[-1] == 0
    last_with_peer = np.flatnonzero(column(directory, "gossip/live"))[-1]
    timeouts = column(directory, "gossip/staleness_timeouts")
    assert timeouts[-1] == timeouts[last_with_peer + 1], "a dead peer was waited for"
    assert column(directory, "gossip/unconfirmed")[-1] <= 1, "at most the exchange that was cut in two"


# ---- launch


def launch(processes: Processes) -> tuple[Process, list[int]]:
    """``zpala launch`` with two nodes that have begun to learn; their process ids."""
    process = processes("launch", "-n", "2", *SMALL, *LONG, "--run-dir", "run")
    process.wait_for("1/1 peers")

    def has_updated(name: str) -> bool:
        process.read_on()
        metrics = processes.folder / "run/nodes" / name / "metrics.jsonl"
        return metrics.exists() and any(row["updates"] for row in read_rows(metrics))

    # A joining node can average before its first update, and writes no checkpoint until then.
    wait_until(lambda: has_updated("n0") and has_updated("n1"))
    pids = launched_nodes(process.pid)
    assert len(pids) == 2
    assert all(map(alive, pids))
    return process, pids


@pytest.mark.parametrize(
    ("number", "status"),
    [(signal.SIGINT, ExitCode.INTERRUPTED), pytest.param(signal.SIGTERM, ExitCode.STOPPED, marks=pytest.mark.slow)],
)
def test_a_signal_to_launch_ends_all_in_order(processes: Processes, number: signal.Signals, status: ExitCode) -> None:
    process, pids = launch(processes)
    process.send(number)
    assert process.end() == status
    assert not any(map(alive, pids))
    process.wait_for("stopped by (Ctrl-C|SIGTERM) after")
    process.wait_for("continue: .*zpala launch run --resume")
    for name in ("n0", "n1"):
        directory = processes.folder / "run/nodes" / name
        assert status_of(directory) == status
        assert name in json.loads((directory / "run.json").read_text())["command"], "it resumes a killed node"
        assert load_checkpoint(directory).state["env_steps"] > 0
    assert "killed" not in process.text


@pytest.mark.slow
def test_only_the_owner_of_a_launch_can_see_and_stop_it(processes: Processes, tmp_path: Path) -> None:
    process, pids = launch(processes)
    without_keys = tmp_path / "ports.txt"
    without_keys.write_text("".join(f"{host.line}\n" for host in read_hosts(processes.folder / "run/hosts.txt")[1]))
    assert not any(
        observed_status.status for observed_status in StatusPoller(without_keys, None, 1.0).observed_statuses()
    )
    with pytest.raises(RunDirectoryError, match="this is a copy of"):
        stop(shutil.copytree(processes.folder / "run", tmp_path / "copy"), None)
    assert [
        observed_status.state
        for observed_status in StatusPoller(processes.folder / "run/hosts.txt", None, LIMIT_S).observed_statuses()
    ] == ["running"] * 2
    keys = load_plan(processes.folder / "run").key_file(read_hosts(without_keys)[1][0]).parent
    assert [result.text for result in stop(processes.folder / "run", None)] == ["stopped"] * 2
    assert not any(map(alive, pids))
    assert process.end() == ExitCode.STOPPED
    assert not keys.exists()


@pytest.mark.slow
def test_a_signal_ends_launch_before_it_has_nodes(processes: Processes) -> None:
    # With a variable, it gets an interpreter of its own, without handlers for signals.
    process = processes("launch", *SMALL, *LONG, PYTHONUNBUFFERED="1")
    deadline = time.monotonic() + LIMIT_S
    while not children(process.pid):
        assert time.monotonic() < deadline, process.text
        time.sleep(0.01)
    process.send(signal.SIGTERM)
    assert process.end() == ExitCode.STOPPED, "schedulers start it again"


@pytest.mark.slow
def test_nodes_end_in_order_when_launch_is_killed(processes: Processes) -> None:
    process, pids = launch(processes)
    with must_end(pids):
        process.send(signal.SIGKILL)
    assert process.end() == 128 + signal.SIGKILL
    for name in ("n0", "n1"):
        assert status_of(processes.folder / "run/nodes" / name) == ExitCode.STOPPED


@pytest.mark.slow
def test_launch_ends_with_the_status_and_the_words_of_a_broken_environment(processes: Processes) -> None:
    process = processes(
        "launch", "-n", "2", *SMALL, *FAULTY, *SHORT_OUTAGE, "--env-arg", "fault=exception", "--run-dir", "run"
    )
    assert process.end() == ExitCode.ENVIRONMENT
    process.wait_for(r"\[n[01].*\] .*RuntimeError: the joint of the arm is broken")
    process.wait_for(rf"\[n[01].*\] ended with exit status 7: {ExitCode.ENVIRONMENT.meaning}")
    directories = [path for path in processes.folder.glob("run/nodes/*") if status_of(path) == ExitCode.ENVIRONMENT]
    log = (directories[0] / "log.txt").read_text()
    assert re.search("env_step 50: RuntimeError: the joint of the arm is broken.* Replacing it", log)
    assert re.search("RuntimeError: the joint of the arm is broken.* No simulator has worked for", log)
    assert re.search(r'File ".*/faulty_environment.py", line \d+, in step', log)
    assert load_checkpoint(directories[0], complete=True).state["finish_reason"] == "failure"
