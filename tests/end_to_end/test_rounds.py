"""Real nodes with a slow simulator make the updates of one machine."""

import json
import signal
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch

import zpala
from tests.end_to_end.processes import Process, Processes
from tests.end_to_end.shared_task import SHUFFLING_SEED
from tests.environments.pools import specification
from tests.faults.bad_link import BadLink
from tests.ports import free_ports
from tests.waiting import wait_until
from zpala.config.precedence import load_config
from zpala.environments.adapters.instance_identity import BLOCK
from zpala.errors import ExitCode
from zpala.experience.strategies.shared_batch import POLICY_AGE_MAX
from zpala.node.setup.build import create_algorithm
from zpala.rl.rollout import Rollout
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

pytestmark = pytest.mark.slow

TASK = "tests.end_to_end.shared_task"
NUM_ENVS = 2
NUM_STEPS = 192
UPDATES = 3


@pytest.mark.parametrize(("env", "agents", "lstm_size"), [("Signed", 1, 8), ("SignedPair", 2, 0)])
def test_four_nodes_make_the_update_that_one_makes_from_their_batch(
    tmp_path: Path, env: str, agents: int, lstm_size: int
) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text(
        f"[environment]\nid = '{TASK}:{env}'\nnum_envs = {NUM_ENVS}\n[network]\nlstm_size = {lstm_size}\n"
        f"[algorithm]\nname = '{TASK}:Saving'\nfolder = '{tmp_path}'\nnum_steps = {NUM_STEPS}\nepochs = 2\n"
        # A node that is late, suspected or counted as slow would be left out of the batch.
        "[gossip]\ndead_s = 100.0\nexchange_timeout_s = 100.0\n"
        f"[run]\ncallbacks = [\"tests.end_to_end.start_barrier:AllStart('{tmp_path}/barrier', 4)\"]\n"
    )
    batch = NUM_ENVS * NUM_STEPS * agents
    run = zpala.train(run_file, nodes=4, total_env_steps=UPDATES * batch, run_dir=tmp_path / "run")
    first, *others = [dict(np.load(path)) for path in tmp_path.glob("*.npz")]
    assert len(others) == 3

    # The batch has consecutive steps of every simulator, each with its own successor.
    assert first["valid"].all()
    signatures = first["observations"][:-1].reshape(-1, 3)
    assert len(np.unique(signatures, axis=0)) == batch
    assert set(signatures[:, 0]) == {BLOCK * rank + index for rank in range(4) for index in range(NUM_ENVS)}
    successors = np.where(first["truncated"][..., None], first["final_observations"], first["observations"][1:])
    assert (successors - first["observations"][:-1] == [0, 1, 0]).all()

    config = load_config(run_file, {"algorithm.folder": str(tmp_path / "run")})
    spec = specification(config.environment)
    alone = create_algorithm(config, spec, 0, torch.device("cpu"))
    rollout = Rollout(spec, NUM_STEPS, NUM_ENVS * agents, extra=alone.per_step())
    for name, tensor in {**rollout.tensors(), **rollout.extra}.items():
        tensor.copy_(torch.from_numpy(first[name]))
    alone.flat.parameters.copy_(torch.from_numpy(first["before"]))
    alone.generator.manual_seed(SHUFFLING_SEED)
    zpala.PPO.update(alone, rollout, config.algorithm.lr, 0.0)  # type: ignore[arg-type]
    assert np.abs(first["after"] - first["before"]).max() > 1e-4
    for node in (first, *others):
        np.testing.assert_allclose(node["after"], alone.flat.parameters.numpy(), atol=1e-6)
    # A node whose peer finishes first may copy the last update.
    assert max(run.metrics(f"n{rank}")["updates"][-1] for rank in range(4)) == UPDATES
    for folder in run.path.glob("nodes/*"):
        assert load_checkpoint(folder).state["marks"]["learned"] == UPDATES * batch


def test_the_advantages_of_many_simulators_are_those_of_one_pass_over_their_own_records(processes: Processes) -> None:
    """Six simulators bring four new steps each to a batch, whose advantages need ten."""
    folder = processes.folder
    run_file = folder / "run.toml"
    run_file.write_text(
        f"[environment]\nid = '{TASK}:Recorded'\nargs = {{ folder = '{folder}' }}\nmax_episode_steps = 17\n"
        "num_envs = 1\nworkers = 3\n[node]\nnum_envs = 3\n[network]\nnormalize_observations = false\n"
        f"[algorithm]\nname = '{TASK}:SavingAdvantages'\nfolder = '{folder}'\n"
        "num_steps = 24\nepochs = 2\nminibatch_size = 12\ngamma = 0.9\ngae_lambda = 0.9\nlr = 0.01\n"
    )
    command = ("node", run_file, "--peers", processes.hosts(2), "--run-dir", "run", "--resume", "auto", "--name")

    def await_updates(node: Process) -> None:
        before = set(folder.glob("*.npz"))
        wait_until(lambda: len(set(folder.glob(f"{node.pid}-*.npz")) - before) >= 8 or not node.running())
        assert node.running(), node.text

    first, killed = processes(*command, "n0"), processes(*command, "n1")
    await_updates(killed)
    (folder / "crash").touch()
    await_updates(killed)
    assert any("the solver has diverged" in file.read_text() for file in folder.glob("run/nodes/*/log.txt"))
    killed.send(signal.SIGKILL)
    assert killed.end() == 128 + signal.SIGKILL
    restarted = processes(*command, "n1")
    await_updates(restarted)
    for node in (first, restarted):
        node.send(signal.SIGTERM)
    assert (first.end(), restarted.end()) == (ExitCode.STOPPED,) * 2

    records = [[json.loads(line) for line in file.read_text().splitlines()] for file in folder.glob("*.jsonl")]
    config = load_config(run_file, {})
    model = create_algorithm(config, specification(config.environment), 0, torch.device("cpu"))
    cases: Counter[str] = Counter()
    for update in map(np.load, folder.glob("*.npz")):
        assert ((~update["reused"]).sum(), update["minibatches"]) == (24, 4)
        model.flat.parameters.copy_(torch.from_numpy(update["parameters"]))
        computed = dict(zip(map(tuple, update["observations"].tolist()), update["advantages"], strict=True))
        cases["lengthened"] += update["reused"].any()
        cases["steps"] += len(computed)
        for record in records:
            steps = [step for step in record if tuple(step["observation"]) in computed]
            advantage, later = 0.0, None
            for step in reversed(steps):
                with torch.no_grad():
                    value, next_value = model.network(torch.tensor([step["observation"], step["next"]])).values.tolist()
                continues = step["next"] == later
                advantage = 0.81 * advantage * continues + step["reward"] - value
                advantage += 0.0 if step["terminated"] else 0.9 * next_value
                assert computed[tuple(step["observation"])] == pytest.approx(advantage, abs=1e-4)
                cases["checked"] += 1
                cases["terminated"] += step["terminated"]
                cases["time limits"] += not (continues or step["terminated"] or later is None)
                later = step["observation"]
    assert cases["checked"] == cases["steps"]
    assert min(cases["lengthened"], cases["terminated"], cases["time limits"]) > 0


def test_simulators_that_are_faster_than_the_network_lose_no_steps(processes: Processes) -> None:
    ports = free_ports(2)
    settings = (
        "--algorithm",
        "ppo",
        "--num-steps",
        32,
        "--set",
        "algorithm.gae_lambda=0.5",
        "--set",
        "algorithm.epochs=1",
    )
    with BadLink(("127.0.0.1", ports[0])) as first, BadLink(("127.0.0.1", ports[1])) as second:
        first.delay_s = second.delay_s = 0.025
        hosts = processes.folder / "hosts.txt"
        hosts.write_text(f"n0 127.0.0.1:{first.port}\nn1 127.0.0.1:{second.port}\n")
        nodes = [
            processes.node(
                hosts, "--name", f"n{rank}", "--listen", f"127.0.0.1:{port}", "--total-env-steps", 8_000, *settings
            )
            for rank, port in enumerate(ports)
        ]
        assert [node.end() for node in nodes] == [0, 0]
    last_rows = [list(read_rows(path))[-1] for path in processes.folder.glob("run/nodes/*/metrics.jsonl")]
    made = sum(row["env_steps"] for row in last_rows)
    assert max(row["batch/learned_env_steps"] for row in last_rows) > 0.95 * made


def test_one_node_with_its_own_number_of_simulators_learns_from_the_batch_of_the_settings(tmp_path: Path) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text("[node]\nnum_envs = 4\n[algorithm]\nname = 'ppo'\nnum_steps = 256\nepochs = 1\n")
    run = zpala.train(
        run_file, env="CartPole-v1", nodes=1, num_envs=1, total_env_steps=4 * 256, run_dir=tmp_path / "run"
    )
    assert run.metrics("n0")["batch/env_steps"][-1] == pytest.approx(256, abs=30)  # A reset is no env_step.


def test_unequal_nodes_add_up_and_one_that_was_paused_loads_a_peers_state(processes: Processes) -> None:
    """The first node starts alone, in a hosts.txt with one line."""
    hosts = processes.hosts(2)
    first_line, second_line = hosts.read_text().splitlines()
    hosts.write_text(f"{first_line} envs=1\n")
    task = ("--env", f"{TASK}:Signed", "--algorithm", "ppo", "--num-envs", 2, "--total-env-steps", 10**6)
    settings = ("--set", "algorithm.num_steps=32", "--set", "algorithm.epochs=2", "--set", "algorithm.gae_lambda=0.5")
    command = ("node", "--peers", hosts, "--run-dir", "run", "--set", "run.log_interval_s=0.1", *task, *settings)
    small = processes(*command, "--name", "n0")
    small.wait_for(r"env_steps [1-9]")
    hosts.write_text(f"{first_line} envs=1\n{second_line} envs=3\n")
    large = processes(*command, "--name", "n1")
    # It takes two pauses, because a node sometimes catches up without a copy.
    for env_steps in (100, 600):
        large.wait_for_env_steps(env_steps)
        small.send(signal.SIGSTOP)
        large.wait_for("n0 is dead", after=len(large.lines))
        small.send(signal.SIGCONT)
        large.wait_for("n0 connected", after=len(large.lines))
    small.wait_for("has missed an update, and copies n1's state")
    large.wait_for_env_steps(1500)
    for node in (small, large):
        node.send(signal.SIGTERM)
    assert (small.end(), large.end()) == (ExitCode.STOPPED,) * 2

    rows = {
        name: [row for row in read_rows(processes.folder / f"run/nodes/{name}/metrics.jsonl") if "batch/parts" in row]
        for name in ("n0", "n1")
    }
    together = [row for row in rows["n0"][-10:] if row["batch/parts"] == 2]
    assert together
    assert {row["batch/env_steps"] for row in together} == {64}
    assert min(row["batch/part_age_max"] for row in together) == 0
    # The steps from before the pause may enter a much later batch.
    assert max(row["batch/policy_age_max"] for row in rows["n1"] if row["batch/parts"] == 2) <= POLICY_AGE_MAX
    assert rows["n0"][-1]["gossip/consensus_distance"] < 0.01


def test_a_node_that_joins_starts_with_the_reward_scale_of_the_run(processes: Processes) -> None:
    hosts = processes.hosts(2)
    task = (
        "--env",
        f"{TASK}:Signed",
        "--wrapper",
        "NormalizeReward",
        "--num-envs",
        1,
        "--workers",
        1,
        "--total-env-steps",
        10**6,
    )
    settings = (
        "--algorithm",
        "ppo",
        "--set",
        "algorithm.num_steps=32",
        "--set",
        "run.log_interval_s=0.1",
        "--wait-for",
        1,
    )
    command = ("node", "--peers", hosts, "--run-dir", "run", *task, *settings)
    first = processes(*command, "--name", "n0")
    first.wait_for_env_steps(200)
    second = processes(*command, "--name", "n1")
    second.wait_for_env_steps(60)
    for node in (first, second):
        node.send(signal.SIGTERM)
    assert (first.end(), second.end()) == (ExitCode.STOPPED,) * 2

    folder = processes.folder / "run/nodes/n1"
    (state,) = load_checkpoint(folder).wrapper_states
    *_, last = read_rows(folder / "metrics.jsonl")
    assert state["NormalizeReward.return_rms"][0]["count"] > last["env_steps"] + 150


def test_every_node_of_dqn_stores_all_transitions_and_makes_the_optimiser_steps_of_one_machine(tmp_path: Path) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text(
        f"[environment]\nid = '{TASK}:OneIsSlow'\nnum_envs = {NUM_ENVS}\nworkers = {NUM_ENVS}\n"
        f"[algorithm]\nname = '{TASK}:Sampling'\nfolder = '{tmp_path}'\n"
        "learning_starts = 0\ntrain_frequency = 4\nmin_train_frequency = 4\n"
    )
    zpala.train(run_file, nodes=3, total_env_steps=500, run_dir=tmp_path / "run")
    samples = [np.load(path) for path in tmp_path.glob("*.npz")]
    assert len(samples) == 3
    for sample in samples:
        assert (sample["next_observations"] - sample["observations"] == [0, 1, 0]).all()
        assert (sample["rewards"] == sample["actions"]).all()
        signatures = np.unique(sample["observations"], axis=0)
        assert len(signatures) == sample["stored"], "a step is stored twice"
        simulators, counts = np.unique(signatures[:, 0], return_counts=True)
        assert set(simulators) == {BLOCK * rank + index for rank in range(3) for index in range(NUM_ENVS)}
        assert signatures[:, 1].tolist() == [step for count in counts for step in range(count)], "a step is missing"
        assert sample["learned"] <= sample["stored"]
        assert sample["steps"] == pytest.approx(sample["learned"] / 4, abs=2)
        assert counts[0] < counts[1:].min() / 2, "the first simulator was not the slow one"
    # A node whose peer finishes first copies the last rounds, instead of learning from them and saving a sample.
    assert max(sample["learned"] for sample in samples) >= 480
    for folder in (tmp_path / "run/nodes").iterdir():
        assert load_checkpoint(folder).state["marks"]["learned"] >= 480


def test_the_log_says_if_simulators_wait_for_the_optimiser_steps_of_dqn(tmp_path: Path) -> None:
    """Learning begins after 60 rounds, which take longer than the judged ones."""
    run_file = tmp_path / "run.toml"
    run_file.write_text("[algorithm]\nname = 'dqn'\nlearning_starts = 960\ntrain_frequency = 0.0625\n")
    run = zpala.train(run_file, env="CartPole-v1", nodes=2, num_envs=1, total_env_steps=1200, run_dir=tmp_path / "run")
    logs = [file.read_text() for file in run.path.glob("nodes/*/log.txt")]
    assert max(log.count("learning takes longer than simulating") for log in logs) == 1
