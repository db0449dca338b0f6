"""Real nodes that are stopped or killed and resumed: the whole state of one node, a shared budget with several."""

import json
import pickle
import signal
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import PACED, SMALL, Processes, alive
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint


def wait_for_checkpoints(node: Path, count: int) -> None:
    wait_until(lambda: len(checkpoint_paths(node / "checkpoints")) >= count)


HEAVIER = """
import gc, pickle
import zpala
from zpala.node.node import Node

class Heavier(zpala.Callback):
    episodes = 0

    def on_run_start(self):
        gc.unfreeze()
        (node,) = (item for item in gc.get_objects() if type(item) is Node)
        node._callbacks.keep_state()
        with open("start.pickle", "wb") as file:
            pickle.dump((node._capture(None), self.env_args, len(node._log.replay or ())), file)

    def on_episode(self, episode):
        self.episodes += 1
        self.set_env_args(gravity=9.8 + 0.01 * self.episodes)

    def state_dict(self):
        return self.episodes

    def load_state_dict(self, state):
        self.episodes = state
"""
DETERMINISTIC = (
    *("--deterministic", "--total-env-steps", "2400", "--wrapper", "NormalizeReward"),
    *("--set", "network.normalize_observations=true", "--callback", "heavier.py:Heavier"),
)
DQN = ("--algorithm", "dqn", "--set", "algorithm.capacity=1000", "--set", "algorithm.learning_starts=200")
MANY_CHECKPOINTS = ("--set", "run.checkpoint_interval_s=0.02")


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), DQN], ids=["a2c", "dqn"])
def test_a_deterministic_run_repeats_whenever_it_writes_checkpoints(
    processes: Processes, options: tuple[str, ...]
) -> None:
    (processes.folder / "heavier.py").write_text(HEAVIER)
    nodes = [
        processes.node(processes.hosts(1, "a.txt"), *DETERMINISTIC, *options, "--run-dir", "a"),
        processes.node(processes.hosts(1, "b.txt"), *DETERMINISTIC, *options, *MANY_CHECKPOINTS, "--run-dir", "b"),
    ]
    assert [node.end() for node in nodes] == [ExitCode.FINISHED] * 2
    assert len(checkpoint_paths(processes.folder / "b/nodes/n0/checkpoints")) > 1
    one, other = (load_checkpoint(processes.folder / run / "nodes/n0") for run in ("a", "b"))
    np.testing.assert_equal(one.model, other.model)
    assert one.state["report"]["episodes"] == other.state["report"]["episodes"]
    assert one.wrapper_states == other.wrapper_states


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), DQN], ids=["a2c", "dqn"])
def test_a_deterministic_run_resumes_with_the_state_of_its_checkpoint(
    processes: Processes, options: tuple[str, ...]
) -> None:
    (processes.folder / "heavier.py").write_text(HEAVIER)
    hosts = processes.hosts(1)
    assert processes.node(hosts, *DETERMINISTIC, *options).end() == ExitCode.FINISHED
    saved = load_checkpoint(processes.folder / "run/nodes/n0", complete=True)
    resumed = processes.node(hosts, *DETERMINISTIC, *options, "--total-env-steps", 2800, "--resume", "auto")
    assert resumed.end() == ExitCode.FINISHED

    restored, env_args, transitions = pickle.loads((processes.folder / "start.pickle").read_bytes())  # noqa: S301
    assert saved.model["inputs.normalizer.origin"].all()
    np.testing.assert_equal(restored.model, saved.model)
    np.testing.assert_equal(restored.optimizer, saved.optimizer)
    assert bool(saved.local) == bool(options), "only DQN keeps attributes"
    np.testing.assert_equal(restored.local, saved.local)
    for counter in ("env_steps", "cluster_env_steps", "updates", "optimizer_steps"):
        assert restored.state[counter] == saved.state[counter] > 0
    assert restored.state["report"]["episodes"] == saved.state["report"]["episodes"]
    assert restored.state["callbacks"] == saved.state["callbacks"]
    assert env_args["gravity"] > 9.8
    assert transitions == (1000 if options else 0)
    final = load_checkpoint(processes.folder / "run/nodes/n0")
    rewards = [state["NormalizeReward.return_rms"][0]["count"] for state in final.wrapper_states]
    assert sum(rewards) == pytest.approx(final.state["env_steps"], abs=0.1)
    assert final.state["optimizer_steps"] > saved.state["optimizer_steps"]


@pytest.mark.slow
def test_a_stopped_cluster_continues_in_another_order_with_other_settings_and_a_damaged_checkpoint(
    processes: Processes,
) -> None:
    hosts = processes.hosts(2)
    endless = (*PACED, "--total-env-steps", 10**8, "--set", "run.checkpoint_interval_s=0.5")
    nodes = [processes.node(hosts, "--name", name, *endless) for name in ("n0", "n1")]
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
    waiting = processes.node(hosts, *PACED, "--name", "n0", "--resume", "auto")
    waiting.wait_for("resuming from")
    waiting.send(signal.SIGTERM)
    assert waiting.end() == ExitCode.STOPPED
    assert load_checkpoint(directories[0]).state == before[0]
    other = processes.node(hosts, *PACED, "--name", "n0", "--resume", "auto", "--algorithm", "ppo")
    other.wait_for(r"algorithm\.name can't change when resuming")
    assert other.end() == ExitCode.USAGE
    assert json.loads((directories[0] / "run.json").read_text())["exit_code"] == ExitCode.USAGE
    damaged = directories[1] / "checkpoints/final/model.safetensors"
    damaged.write_bytes(damaged.read_bytes()[:-1])

    budget = max(state["cluster_env_steps"] for state in before) + 20_000
    options = (*PACED, "--total-env-steps", budget, "--resume", "auto")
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
    assert after[0]["run"]["largest_step"] >= min(state["run"]["largest_step"] for state in before) > 0.0
    # The budget counts every step once; those behind the damaged checkpoint were made, and are made again.
    assert budget <= max(state["cluster_env_steps"] for state in after) <= made + before[1]["env_steps"]


def test_zpala_stop_ends_all_nodes_with_checkpoints_and_the_same_commands_continue(processes: Processes) -> None:
    hosts = processes.hosts(2)
    # With workers, each of the four processes would start a fork server.
    command = ("node", "--peers", hosts, *SMALL, *PACED, "--workers", 0, "--total-env-steps", 10**8)
    nodes = [processes(*command) for _ in range(2)]
    for node in nodes:
        node.wait_for("averaged with 1/1 peers")
        node.wait_for_env_steps(100)  # A checkpoint counts only the steps of finished updates.
    stop = processes("stop", hosts)
    assert stop.end() == 0
    assert not any(alive(node.pid) for node in nodes), "the command waits for the end of the processes"
    assert stop.results == ["n0: stopped", "n1: stopped"]
    assert [node.end() for node in nodes] == [ExitCode.STOPPED] * 2
    assert all(node.lines[-1].startswith("to continue, repeat the command") for node in nodes)
    again = [processes(*command) for _ in range(2)]
    for node in again:
        node.wait_for("continuing the run in runs/")
        node.wait_for(r"resuming from runs/.*/final: [1-9]")
        node.wait_for("averaged with 1/1 peers")
        assert len(node.start_lines) <= 6, node.text
    assert len(list(processes.folder.glob("runs/*__*"))) == 1


def test_resume_without_a_directory(processes: Processes) -> None:
    nowhere = processes("node", "--peers", processes.hosts(1), "--resume", "auto")
    assert nowhere.end() == ExitCode.USAGE
    nowhere.wait_for("--run-dir")
