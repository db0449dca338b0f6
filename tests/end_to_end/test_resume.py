"""Real nodes that are stopped or killed and resumed: reproducible with one node, a shared budget with several."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import PACED, SMALL, Processes, alive, vector
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint


def wait_for_checkpoints(node: Path, count: int) -> None:
    wait_until(lambda: len(checkpoint_paths(node / "checkpoints")) >= count)


HEAVIER = """
import os, time
import zpala

class Heavier(zpala.Callback):
    episodes = 0

    def on_episode(self, episode):
        self.episodes += 1
        self.set_env_args(gravity=9.8 + 0.01 * self.episodes)

    def on_update(self):
        while self.progress > 0.9 and not os.path.exists("may finish"):
            time.sleep(0.05)

    def state_dict(self):
        return self.episodes

    def load_state_dict(self, state):
        self.episodes = state
"""
DQN = ("--algorithm", "dqn", "--total-env-steps", "2400", "--set", "algorithm.capacity=1000")


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        ("--total-env-steps", "3200"),  # At its first checkpoint, some episodes wait for an earlier one.
        (*DQN, "--set", "algorithm.learning_starts=200"),
    ],
    ids=["a2c", "dqn"],
)
def test_a_killed_deterministic_run_ends_as_if_nothing_had_happened(
    processes: Processes, options: tuple[str, ...]
) -> None:
    (processes.folder / "heavier.py").write_text(HEAVIER)
    learning = (
        "--wrapper",
        "NormalizeReward",
        "--set",
        "network.normalize_observations=true",
        "--callback",
        "heavier.py:Heavier",
    )
    options = ("--deterministic", "--set", "run.checkpoint_updates=20", *learning, *options)
    undisturbed = processes.node(processes.hosts(1, "a.txt"), *options, "--run-dir", "a")
    killed = processes.node(processes.hosts(1, "b.txt"), *options, "--run-dir", "b")
    wait_for_checkpoints(processes.folder / "b/nodes/n0", 1)
    killed.send(signal.SIGKILL)
    assert killed.end() == 128 + signal.SIGKILL
    (processes.folder / "may finish").touch()
    resumed = processes.node(processes.folder / "b.txt", *options, "--run-dir", "b", "--resume", "auto")
    assert [undisturbed.end(), resumed.end()] == [ExitCode.FINISHED] * 2
    resumed.wait_for("resuming from b/nodes/n0/checkpoints/0")
    one, other = (load_checkpoint(processes.folder / run / "nodes/n0", complete=True) for run in ("a", "b"))
    np.testing.assert_array_equal(vector(processes.folder / "a/nodes/n0"), vector(processes.folder / "b/nodes/n0"))
    assert one.state["report"]["episodes"] == other.state["report"]["episodes"]
    for counter in ("env_steps", "cluster_env_steps", "updates", "optimizer_steps"):
        assert one.state[counter] == other.state[counter] > 0
    assert one.wrapper_states == other.wrapper_states
    assert one.state["callbacks"] == other.state["callbacks"]
    assert one.state["run"]["decision"] == other.state["run"]["decision"]
    rewards = [state["NormalizeReward.return_rms"][0]["count"] for state in one.wrapper_states]
    assert sum(rewards) == pytest.approx(one.state["env_steps"], abs=0.1)
    assert one.model["inputs.normalizer.origin"].all()


@pytest.mark.slow
def test_a_stopped_cluster_continues_in_another_order_with_other_settings_and_a_damaged_checkpoint(
    processes: Processes,
) -> None:
    hosts = processes.hosts(2)
    nodes = [
        processes.node(hosts, "--name", name, "--total-env-steps", 10**8, "--set", "run.checkpoint_interval_s=0.5")
        for name in ("n0", "n1")
    ]
    for node in nodes:
        node.wait_for("averaged with 1/1 peers")
    directories = [processes.folder / "run/nodes" / name for name in ("n0", "n1")]
    for directory in directories:
        wait_for_checkpoints(directory, 2)
    for node, number in zip(nodes, (signal.SIGTERM, signal.SIGUSR1), strict=True):
        node.send(number)
        assert node.end() == ExitCode.STOPPED
    before = [load_checkpoint(directory).state for directory in directories]
    # It waits for n1, which doesn't come: nothing is learned, and nothing is lost.
    waiting = processes.node(hosts, "--name", "n0", "--resume", "auto")
    waiting.wait_for("resuming from")
    waiting.send(signal.SIGTERM)
    assert waiting.end() == ExitCode.STOPPED
    assert load_checkpoint(directories[0]).state == before[0]
    other = processes.node(hosts, "--name", "n0", "--resume", "auto", "--algorithm", "ppo")
    other.wait_for(r"algorithm\.name can't change when resuming")
    assert other.end() == ExitCode.USAGE
    assert json.loads((directories[0] / "run.json").read_text())["exit_code"] == ExitCode.USAGE
    damaged = directories[1] / "checkpoints/final/model.safetensors"
    damaged.write_bytes(damaged.read_bytes()[:-1])

    budget = max(state["cluster_env_steps"] for state in before) + 20_000
    options = ("--total-env-steps", budget, "--resume", "auto")
    resumed = [
        processes.node(hosts, *options, "--name", "n1", "--num-envs", "6"),
        processes.node(hosts, *options, "--name", "n0"),
    ]
    resumed[0].wait_for(r"model\.safetensors: damaged.*trying the previous checkpoint")
    resumed[0].wait_for(
        r"Changed since the checkpoint: environment\.num_envs 4 -> 6, run\.total_env_steps 100000000 -> "
    )
    resumed[0].wait_for(r"algorithm\.lr jumps from")
    for node in resumed:
        node.wait_for("averaged with 1/1 peers")
        assert node.end() == ExitCode.FINISHED
    after = [load_checkpoint(directory).state for directory in directories]
    made = sum(state["env_steps"] for state in after)
    assert all(new["env_steps"] > old["env_steps"] > 0 for new, old in zip(after, before, strict=True))
    assert after[0]["run"]["nonce"] == before[0]["run"]["nonce"]
    # The budget counts every step once; those behind the damaged checkpoint were made, and are made again.
    assert budget <= max(state["cluster_env_steps"] for state in after) <= made + before[1]["env_steps"]


def test_zpala_stop_ends_all_nodes_with_checkpoints_and_the_same_commands_continue(processes: Processes) -> None:
    hosts = processes.hosts(2)
    command = ("node", "--peers", hosts, *SMALL, *PACED, "--total-env-steps", 10**8)
    nodes = [processes(*command) for _ in range(2)]
    for node in nodes:
        node.wait_for("averaged with 1/1 peers")
        node.wait_for_env_steps(100)  # A checkpoint counts only the steps of finished updates.
    stop = processes("stop", hosts)
    assert stop.end() == 0
    assert not any(alive(node.pid) for node in nodes), "the command waits for the end of the processes"
    assert stop.results == ["n0: stopped", "n1: stopped"]
    assert [node.end() for node in nodes] == [ExitCode.STOPPED] * 2
    again = [processes(*command) for _ in range(2)]
    for node in again:
        node.wait_for("continuing the run in runs/")
        node.wait_for(r"resuming from runs/.*/final: [1-9]")
        node.wait_for("averaged with 1/1 peers")
    assert len(list(processes.folder.glob("runs/*__*"))) == 1


def test_resume_without_a_directory(processes: Processes) -> None:
    nowhere = processes("node", "--peers", processes.hosts(1), "--resume", "auto")
    assert nowhere.end() == ExitCode.USAGE
    nowhere.wait_for("--run-dir")
