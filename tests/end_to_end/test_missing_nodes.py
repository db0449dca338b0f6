"""Real nodes of a star whose hub is missing."""

import signal
from pathlib import Path

import pytest

from tests.end_to_end.processes import PACED, Process, Processes
from zpala.errors import ExitCode

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("meets", [False, True], ids=["hosts file", "meeting with shared steps"])
def test_two_leaves_begin_without_the_hub_return_to_it_and_outlive_it(processes: Processes, meets: bool) -> None:
    peers = Path("dir:run") if meets else processes.hosts(3)
    options = ["--listen", "127.0.0.1", "--algorithm", "ppo"] if meets else []

    def start(name: str) -> Process:
        star = ("--topology", "star", "--set", "gossip.wait_for=1", "--total-env-steps", 10**8)
        return processes.node(peers, "--name", name, *PACED, *star, *options)

    first = start("n1")
    first.wait_for("starting run")
    second = start("n2")
    second.wait_for("averaged with 1/1 peers")
    second.wait_for("this node averages with n1")

    hub = start("n0")
    hub.wait_for("averaged with 2/2 peers")
    second.wait_for("no longer averages outside the topology")

    second.read_on()
    hub.send(signal.SIGKILL)
    second.wait_for("this node averages with n1", after=len(second.lines))
    second.wait_for("averaged with 1/1 peers", after=len(second.lines))
    second.send(signal.SIGTERM)
    assert second.end() == ExitCode.STOPPED
    assert "[n2] no contact with n0" in second.text
