"""Real nodes whose simulator is slow to start, or away."""

import signal

import pytest

from tests.end_to_end.processes import Processes
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint

pytestmark = pytest.mark.slow

# Files in the working directory decide how it behaves.
ENVIRONMENT = """
import os, time
import gymnasium

def make(role="training"):
    if os.path.exists(f"{role}.away"):
        raise ConnectionError(f"the server for {role} doesn't answer")
    if os.path.exists("first"):
        os.remove("first")
    elif os.path.exists(f"{role}.slow"):
        open(f"{os.getpid()}.starting", "w").close()
        time.sleep(1000)
    return gymnasium.make("CartPole-v1")
"""
RUN = ("--env", "client.py:make", "--workers", "1", "--run-dir", "run")


@pytest.fixture(autouse=True)
def environment(processes: Processes) -> None:
    (processes.folder / "client.py").write_text(ENVIRONMENT)


def test_a_launch_names_its_wait_for_a_slow_start_and_can_be_stopped_in_it(processes: Processes) -> None:
    (processes.folder / "first").touch()  # The preflight check starts at once.
    (processes.folder / "training.slow").touch()
    launch = processes("launch", "-n", "2", *RUN)
    wait_until(lambda: len(list(processes.folder.glob("*.starting"))) == 2)
    launch.wait_for(r"\[n[01].*\] waiting for environment (0|256) \(client.py:make\)")  # Either node may report first.
    stop = processes("stop", "run")
    assert stop.end() == 0
    assert stop.results == ["n0: stopped", "n1: stopped"]
    assert launch.end() == ExitCode.STOPPED


def test_only_a_run_that_resumes_waits_for_its_servers(processes: Processes) -> None:
    hosts = processes.hosts(1)
    options = (
        *RUN,
        "--total-env-steps",
        10**8,
        "--eval-every",
        10**7,
        "--eval-arg",
        "role=evaluation",
        "--resume",
        "auto",
    )
    outages = {role: processes.folder / f"{role}.away" for role in ("training", "evaluation")}
    outages["training"].touch()
    assert processes.node(hosts, *options).end() == ExitCode.USAGE

    outages["training"].unlink()
    first = processes.node(hosts, *options)
    first.wait_for(r"env_steps [1-9]")
    first.send(signal.SIGTERM)
    assert first.end() == ExitCode.STOPPED
    env_steps = load_checkpoint(processes.folder / "run/nodes/n0").state["env_steps"]

    for outage in outages.values():
        outage.touch()
    resumed = processes.node(hosts, *options)
    for role, outage in outages.items():
        resumed.wait_for(rf"the server for {role} doesn't answer.*\(crash 3\)")
        outage.unlink()
    resumed.wait_for(rf"resuming from .*: {env_steps:,} ")
    resumed.wait_for("training return")
