"""Real nodes with callbacks of the user."""

import os
import signal
import time

import pytest

from tests.end_to_end.processes import SMALL, Processes
from zpala.errors import ExitCode
from zpala.gossip.settings import GossipSettings
from zpala.runs.metrics_log import read_rows

CODE = """
from pathlib import Path

import gymnasium, os, zpala

class Count(zpala.Callback):
    updates = 0

    def __init__(self, **ends):
        self.ends = ends

    def on_run_start(self):
        print("started at", self.updates, self.progress > 0)

    def on_update(self):
        self.updates += 1
        if self.updates == self.ends.get("fail"):
            raise ValueError("broken")
        if self.updates == self.ends.get("stop"):
            self.stop()

    def on_checkpoint(self, path):
        print("saved", path.name)
        self.set_env_args(gravity=9.8)  # has no effect at the end

    def on_run_end(self, reason):
        print("ended at", self.updates, reason, flush=True)

    def state_dict(self):
        return self.updates

    def load_state_dict(self, state):
        self.updates = state

class Gravity(zpala.Callback):
    seen = Path("seen")

    def __init__(self, gravity):
        self.gravity = gravity

    def on_run_start(self):
        print("gravity", self.env_args.get("gravity"), flush=True)
        self.set_env_args(gravity=self.gravity)

    def on_update(self):
        if self.env_args.get("gravity", self.gravity) != self.gravity:  # the second node, which can't stop the run
            self.stop()
            self.seen.touch()
        elif self.seen.exists():
            self.stop()

class Misspelt(zpala.Callback):
    def on_update(self):
        self.set_env_args(gravty=1.0)

def costly():
    factor = 1 if "WAITS" in os.environ else -30  # A much larger factor would count as a fault.
    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda reward: factor * reward)

class Waits(zpala.Callback):
    def on_update(self):
        if "WAITS" in os.environ and self.metrics.get("charts/cluster_return", 0) < -100:
            print("waits", flush=True)
            Path("gate").read_text()  # a named pipe
            self.stop()
"""


@pytest.mark.slow
def test_one_that_fails_ends_the_node_with_a_checkpoint_and_one_may_stop_the_resumed_run(processes: Processes) -> None:
    (processes.folder / "mine.py").write_text(CODE)
    hosts = processes.hosts(1)
    failed = processes.node(hosts, "--callback", "mine.py:Count(fail=7)")
    assert failed.end() == ExitCode.UNEXPECTED
    failed.wait_for(r"callback mine.py:Count\(fail=7\): on_update raised ValueError: broken \(.*mine.py:18\)")
    stopped = processes.node(hosts, "--callback", "mine.py:Count(stop=20)", "--resume", "auto")
    assert stopped.end() == ExitCode.FINISHED
    printed = [
        line for node in (failed, stopped) for line in node.lines if line.startswith(("started", "saved", "ended"))
    ]
    assert printed == [
        "started at 0 False",
        "saved final",
        "ended at 7 failure",
        "started at 7 True",
        "saved final",
        "ended at 20 stop",
    ]


@pytest.mark.slow
def test_the_first_node_decides_about_the_environments_and_the_end_of_all(processes: Processes) -> None:
    (processes.folder / "mine.py").write_text(CODE)
    hosts = processes.hosts(2)
    options = ("--total-env-steps", 10**8, "--workers", 1)
    first = processes.node(hosts, "--name", "n0", "--callback", "mine.py:Gravity(12.5)", *options)
    second = processes.node(hosts, "--name", "n1", "--callback", "mine.py:Gravity(20.0)", *options)
    assert [first.end(), second.end()] == [ExitCode.FINISHED] * 2
    for name in ("n0", "n1"):
        *_, last = read_rows(processes.folder / "run/nodes" / name / "metrics.jsonl")
        assert last["env_args/gravity"] == 12.5
    resumed = processes.node(
        processes.hosts(1, "one.txt"),
        "--callback",
        "mine.py:Misspelt",
        "--callback",
        "mine.py:Gravity(1.0)",
        "--resume",
        "auto",
    )
    assert resumed.end() == ExitCode.UNEXPECTED
    resumed.wait_for("gravity 12.5")
    resumed.wait_for(
        "callback mine.py:Misspelt: on_update raised .*environment 'CartPole-v1' has no attribute 'gravty'"
    )


@pytest.mark.slow
def test_the_last_return_of_the_cluster_includes_a_peer_that_ended_first(processes: Processes) -> None:
    (processes.folder / "mine.py").write_text(CODE)
    os.mkfifo(gate := processes.folder / "gate")
    hosts = processes.hosts(2)
    node = ("node", "--peers", hosts, *SMALL, "--env", "mine.py:costly", "--total-env-steps", 10**8, "--run-dir", "run")
    slow = processes(*node, "--name", "n0", "--callback", "mine.py:Waits", WAITS="1")
    fast = processes(*node, "--name", "n1", "--callback", "mine.py:Waits")
    slow.wait_for("^waits")
    with gate.open("w"):
        fast.send(signal.SIGTERM)
        fast.end()
        slow.wait_for("n1 has left the run")
        time.sleep(3 * GossipSettings().heartbeat_s)  # The learner gets several views without the peer.
    assert slow.end() == ExitCode.FINISHED
    *_, last = read_rows(processes.folder / "run/nodes/n0/metrics.jsonl")
    assert last["gossip/live"] == 0
    assert float(last["charts/cluster_return"]) < 0 < float(last["charts/episodic_return"]), (
        "only n1 has negative returns"
    )
