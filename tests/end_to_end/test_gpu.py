"""Whole runs on a pretended CUDA device, and with ``make test-gpu`` on a real one."""

import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

import zpala
from tests.end_to_end.processes import ZPALA, Process, Processes, log_of, vector
from tests.environments import tank
from tests.waiting import LIMIT_S
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

PRETENDED = (sys.executable, "-m", "tests.end_to_end.pretended_node")
TANK = "--env tank.py:Tank --set network.hidden_sizes=[16]"

pytestmark = pytest.mark.slow


@dataclass
class Gpu:
    """Runs nodes on a GPU."""

    processes: Processes
    command: tuple[str, ...]

    def train(self, hosts: Path, options: str, *, replays: bool = True, device: str = "cuda") -> Process:
        """Runs a node to its end, and checks that it has used the GPU."""
        node = self.processes("node", "--peers", hosts, "--device", device, *options.split(), command=self.command)
        assert node.end() == ExitCode.FINISHED, node.text
        assert ", cuda:0, " in node.text
        assert "without a CUDA graph" not in node.text
        if self.command == PRETENDED:
            assert (int(node.wait_for(r"has replayed (\d+) graphs").group(1)) > 0) == replays
        return node


@pytest.fixture(
    params=[pytest.param(PRETENDED, id="pretended"), pytest.param(ZPALA, id="real", marks=pytest.mark.cuda)]
)
def gpu(request: pytest.FixtureRequest, processes: Processes) -> Gpu:
    shutil.copy(tank.__file__, processes.folder)
    return Gpu(processes, request.param)


# With a budget instead, the faster node could use it up before the other has recorded its graphs.
UNTIL_AVERAGED = """
import os, threading, zpala

class Stop(zpala.Callback):
    updates = 0

    def on_run_start(self):
        print("actors:", sum(thread.name == "actor" for thread in threading.enumerate()), flush=True)

    def on_update(self):
        exchanges = self.metrics.get("gossip/exchanges", 0)
        self.updates += 1
        if self.updates <= 5:
            self.exchanges_before = exchanges
        elif exchanges >= self.exchanges_before + 3:
            self.stop()

if "ZPALA_TEST_FROZEN" in os.environ:
    update = zpala.A2C.update
    zpala.A2C.update = lambda self, rollout, learning_rate, progress: update(self, rollout, 1e-30, progress)
"""


def test_pala_finds_the_gpu_averages_with_a_peer_on_the_cpu_and_resumes(gpu: Gpu, processes: Processes) -> None:
    (processes.folder / "until.py").write_text(UNTIL_AVERAGED)
    hosts = processes.hosts(2)
    options = (
        "--env ALE/Breakout-v5 --set algorithm.envs_per_step=2 --set algorithm.num_steps=3 --run-dir run "
        "--callback until.py:Stop "
        f"--set run.log_interval_s=0.1 --set gossip.start_timeout_s={LIMIT_S} --set gossip.max_staleness=2"
    )
    peer = processes(
        "node",
        "--peers",
        hosts,
        *options.split(),
        "--name",
        "n1",
        "--device",
        "cpu",
        "--set",
        "node.num_envs=2",
        ZPALA_TEST_FROZEN="1",
    )
    node = gpu.train(hosts, f"{options} --name n0 --set node.num_envs=4", device="auto")
    assert peer.end() == ExitCode.FINISHED, peer.text
    assert "actors: 2" in node.text
    assert "actors: 1" in peer.text
    assert "aims at 0.35 exchange(s) per update" in log_of(processes.folder / "run/nodes/n0")
    model = load_checkpoint(processes.folder / "run/nodes/n1").model
    (bias,) = (model[name] for name in model if name.endswith("value.bias"))
    assert abs(bias.item()) > 1e-12, "it begins at 0, and the peer's own learning rate can't move it"
    own = processes.folder / "run/nodes/n0"
    assert 1 <= max(row.get("batch/policy_lag_max", 0) for row in read_rows(own / "metrics.jsonl")) <= 3
    before = load_checkpoint(own)
    budget = f"--total-env-steps {before.summary.cluster_env_steps + 200}"
    alone = options.replace("--callback until.py:Stop", "--set gossip.wait_for=1")
    assert "resuming from" in gpu.train(hosts, f"{alone} --name n0 --set node.num_envs=4 --resume auto {budget}").text
    assert load_checkpoint(own).state["optimizer_steps"] > before.state["optimizer_steps"]


def test_ppo_learns_from_workers_and_a_controller(gpu: Gpu, processes: Processes) -> None:
    options = (
        f"{TANK} --algorithm ppo --controller tank.py:steady --workers 3 --num-envs 3 --set algorithm.num_steps=32 "
        "--set algorithm.epochs=2 --set run.eval_episodes=2 --max-correction 0.1 --total-env-steps 960 --run-dir run"
    )
    gpu.train(processes.hosts(1), options)
    run = zpala.Run(processes.folder / "run")
    steps = run.steps()
    assert 0.01 < np.abs(steps["action.0"] - steps["observation.target.0"] / 2).max() <= 0.1
    assert load_checkpoint(run / "nodes/n0").state["optimizer_steps"] > 0


def test_sac_with_graphs_equals_sac_without_them_and_resumes(gpu: Gpu, processes: Processes) -> None:
    hosts = processes.hosts(1)
    options = (
        f"{TANK} --preset sac-simulator --workers 0 --deterministic "
        "--set algorithm.num_steps=5 --set algorithm.learning_starts=10 --set algorithm.batch_size=8"
    )
    gpu.train(hosts, f"{options} --run-dir plain --total-env-steps 35 --set node.compile=false", replays=False)
    gpu.train(hosts, f"{options} --run-dir run --total-env-steps 35")
    actual, expected = (vector(processes.folder / run / "nodes/n0") for run in ("run", "plain"))
    np.testing.assert_allclose(actual, expected, atol=1e-5, equal_nan=False)
    before = load_checkpoint(processes.folder / "run/nodes/n0").state
    resumed = gpu.train(hosts, f"{options} --run-dir run --total-env-steps 50 --resume auto")
    assert "resuming from" in resumed.text
    assert load_checkpoint(processes.folder / "run/nodes/n0").state["optimizer_steps"] > before["optimizer_steps"]


NOT_THREAD_SAFE = """
import threading, tank

class Tank(tank.Tank):
    def step(self, action):
        with open("threads.txt", "a") as file:
            print(threading.get_native_id(), file=file)
        return super().step(action)
"""


def test_simulators_without_workers_step_in_one_thread(gpu: Gpu, processes: Processes) -> None:
    (processes.folder / "unsafe.py").write_text(NOT_THREAD_SAFE)
    gpu.train(processes.hosts(1), "--env unsafe.py:Tank --algorithm a2c --workers 0 --num-envs 4 --total-env-steps 80")
    assert len(set((processes.folder / "threads.txt").read_text().split())) == 1


def test_the_node_of_any_other_test_sees_no_gpu_and_says_so(processes: Processes) -> None:
    node = processes("node", "--peers", processes.hosts(1), "--env", "ALE/Pong-v5", "--num-envs", 1)
    node.wait_for("training on the CPU, because PyTorch (finds 0 CUDA|.* without CUDA)")
