"""The programs and the hosts file of examples/ work, with small budgets."""

import re
import shlex
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from gymnasium import spaces
from imageio_ffmpeg import count_frames_and_secs

from tests.benchmarks.allreduce import Task, run
from tests.end_to_end.processes import PACED, SMALL, ZPALA, Processes, column, spread
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.diagnostics.environment_check import examine
from zpala.environments.settings import EnvironmentConfig
from zpala.gossip.hosts import parse_hosts
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
from zpala.runs.metrics_log import read_rows
from zpala.transport.rank_claim import PORTS, is_own_address

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"


def needs(module: str, group: str) -> pytest.MarkDecorator:
    """Skips a test where ``module`` is not installed, without importing it."""
    return pytest.mark.skipif(find_spec(module) is None, reason=f"needs the dependency group {group}")


def command_in(file: str, program: str) -> list[str]:
    """The words after ``program`` in the first line of ``file`` that shows how to use it."""
    found = re.search(
        rf"^#? {{2,}}(?:cd examples && )?{re.escape(program)} (.*)$", (EXAMPLES / file).read_text(), re.MULTILINE
    )
    assert found is not None
    return shlex.split(found[1])


@pytest.mark.slow
def test_the_hosts_file_gives_four_nodes_to_four_times_the_same_command(processes: Processes) -> None:
    text = (EXAMPLES / "hosts.localhost.txt").read_text()
    hosts = parse_hosts(text, "hosts.localhost.txt")
    assert len(hosts) == 4
    assert all(is_own_address(host.address) for host in hosts)

    ports = free_ports(4)  # those of the file may be in use on this machine
    for host, port in zip(hosts, ports, strict=True):
        text = text.replace(f":{host.port}\n", f":{port}\n")
    peers = processes.folder / "hosts.txt"
    peers.write_text(text)
    node, option, file, run_file = command_in("hosts.localhost.txt", "zpala")
    assert (node, option, file) == ("node", "--peers", "examples/hosts.localhost.txt")
    small = (*SMALL[2:], *PACED, "--total-env-steps", "30_000", "--run-dir", processes.folder / "run")
    nodes = [processes(node, option, peers, ROOT / run_file, *small) for _ in range(4)]
    assert [process.end() for process in nodes] == [0, 0, 0, 0], "\n".join(process.text for process in nodes)
    assert {process.wait_for(r"127.0.0.1:(\d+): line \d ").group(1) for process in nodes} == set(map(str, ports))
    for process in nodes:
        process.wait_for("averaged with 3/3 peers")
    assert spread(sorted((processes.folder / "run/nodes").iterdir())) <= 0.01


@pytest.mark.slow
def test_average_consensus_finds_the_mean(processes: Processes) -> None:
    usage = command_in("average_consensus.py", "python examples/average_consensus.py")
    assert usage == ["--nodes", "8"]
    first_port = PORTS.stop  # It needs three in a row, and no other test chooses these.
    done = processes("examples/average_consensus.py", "--nodes", "3", "--port", first_port, cwd=ROOT, command=ZPALA[:1])
    assert done.end() == 0, done.text
    found = re.findall(r"distance from the mean (\S+) at the start, (\S+) at the end", done.text)
    assert len(found) == 3
    assert all(float(before) > 0.1 and float(after) < 1e-5 for before, after in found), done.text


@pytest.mark.slow
def test_a_script_trains_and_shows_the_agent(processes: Processes) -> None:
    usage = command_in("train_and_show.py", "python examples/train_and_show.py")
    done = processes(EXAMPLES / "train_and_show.py", *usage, "--target-return", "60", command=ZPALA[:1])
    assert done.end() == 0, done.text
    run = done.wait_for(r"video: (.*)/agent\.mp4")[1]
    assert (processes.folder / run / "curves.png").read_bytes().startswith(b"\x89PNG")
    assert count_frames_and_secs(processes.folder / run / "agent.mp4")[0] > 7, "the pole needs so many steps to fall"


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        Task(
            "gossip_supervised.py",
            (),
            r"step (?P<steps>\d+) .*accuracy (?P<value>\S+)%  peers 1 ",
            goal=80.0,
        ),
        Task(
            "gossip_ppo.py",
            ("--env-steps", "8192"),
            r"env_steps (?P<steps>\d+)  return (?P<value>\S+)  peers 1 ",
            goal=40.0,
        ),
        pytest.param(
            Task(
                "gossip_trainer.py",
                ("--steps", "60"),
                r"step (?P<steps>\d+)  loss (?P<value>\S+)  peers 1 ",
                3.2,
                "loss",
            ),
            marks=needs("transformers", group="trainers"),
        ),
        pytest.param(
            Task(
                "gossip_lightning.py",
                (),
                r"step (?P<steps>\d+)  accuracy (?P<value>\S+)%  peers 1 ",
                goal=80.0,
            ),
            marks=needs("lightning", group="trainers"),
        ),
        pytest.param(
            Task(
                "gossip_sb3.py",
                ("--env-steps", "10240"),
                r"(?s).*peers +\| 1 .*ep_rew_mean +\| (?P<value>\S+) .*total_timesteps +\| (?P<steps>\S+)",
                goal=40.0,
            ),
            marks=needs("stable_baselines3", group="bench"),
        ),
    ],
    ids=lambda task: task.program,
)
def test_a_training_loop_of_ones_own_learns_with_a_peer(task: Task) -> None:
    assert command_in(task.program, f"python examples/{task.program}") == ["--peers", "hosts.txt"]
    for outcome in run(task, "zpala", "none", 2, LIMIT_S, in_lock_step=True):
        assert not outcome.error
        assert outcome.learned_at(task), outcome.points
        assert outcome.exchanges > 0


@pytest.mark.slow
def test_an_environment_of_ones_own_is_learned(processes: Processes) -> None:
    command = command_in("custom_env.py", "zpala")
    assert "custom_env:make" in command
    small = ("--total-env-steps", "20_000", "--set", "run.log_interval_s=0.5", "--run-dir", processes.folder / "run")
    done = processes(*command, *small, cwd=EXAMPLES)
    assert done.end() == 0, done.text
    done.wait_for("2 nodes learn custom_env:make")
    for name in ("n0", "n1"):
        last = list(read_rows(processes.folder / "run/nodes" / name / "metrics.jsonl"))[-1]
        assert last["charts/episodic_return"] > 0.7, "a random walk gets 0.5"


@pytest.mark.slow
def test_an_algorithm_of_ones_own_learns_and_is_evaluated_from_anywhere(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = command_in("custom_algorithm.py", "zpala")
    assert "examples/custom_algorithm.py:Reinforce" in command
    run = processes.folder / "run"
    small = ("--total-env-steps", "40_000", "--set", "algorithm.baseline=true", "--set", "run.log_interval_s=0.5")
    done = processes(*command, *small, "--run-dir", run, cwd=ROOT)
    assert done.end() == 0, done.text
    done.wait_for(r"2 nodes learn CartPole-v1 \(custom_algorithm.py:Reinforce,")
    for name in ("n0", "n1"):
        assert column(run / "nodes" / name, "charts/episodic_return")[-1] > 44.0, "a random policy gets 22"
        assert column(run / "nodes" / name, "gossip/deltas_applied")[-1] > 0
    monkeypatch.chdir(processes.folder)
    assert evaluate_runs([run], EvaluationOptions(8)).scores[-1].mean > 44.0


@pytest.mark.slow
def test_a_network_of_ones_own_learns_resumes_and_is_evaluated_from_anywhere(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = command_in("custom_network.py", "zpala")
    assert "examples/custom_network.py:Residual" in command
    run = processes.folder / "run"
    small = ("--total-env-steps", "20_000", "--set", "run.log_interval_s=0.5")
    done = processes(*command, *small, "--run-dir", run, cwd=ROOT)
    assert done.end() == 0, done.text
    done = processes("launch", "--resume", run, "--total-env-steps", "40_000", cwd=processes.folder)
    assert done.end() == 0, done.text
    for name in ("n0", "n1"):
        assert column(run / "nodes" / name, "gossip/deltas_applied")[-1] > 0
        assert "custom_network.py:Residual(blocks=3) 64" in (run / "nodes" / name / "log.txt").read_text()
    monkeypatch.chdir(processes.folder)
    assert evaluate_runs([run], EvaluationOptions(8)).scores[-1].mean > 44.0, "a random policy gets 22"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The old environment creation API:DeprecationWarning")
def test_pettingzoos_games_have_action_masks() -> None:
    pytest.importorskip("pettingzoo")
    game = EnvironmentConfig(id=f"{EXAMPLES}/board_game.py:make", args={"game": "tictactoe_v3"}, num_envs=2, workers=0)
    found = examine(game, steps=200, in_process=True)
    assert (found.errors, found.observation) == ([], "float32[3,3,2], action mask 9")
    assert (found.reward_min, found.reward_max) == (-1.0, 1.0)


@pytest.mark.parametrize("steps_api", [4, 5])
def test_environments_of_the_older_gym_are_converted(steps_api: int) -> None:
    old = EnvironmentConfig(
        id=f"{EXAMPLES}/old_gym.py:make", args={"id": f"{__name__}:OldGym", "values": steps_api}, num_envs=2, workers=0
    )
    found = examine(old, steps=40, in_process=True)
    assert (found.errors, found.episodes, found.length_max) == ([], 4, 10)


class OldGym:
    """Has ``gym``'s interface of 4 or 5 values."""

    observation_space, action_space = spaces.Box(0, 10, (1,)), spaces.Discrete(2)

    def __init__(self, values: int) -> None:
        self.values = values
        self.reset: Callable[..., Any] = self.restarted
        if values == 5:
            self.reset = lambda seed=None: (self.restarted(), {})
        else:
            self.seed = lambda seed: [seed]

    def restarted(self) -> list[float]:
        self.time = 0
        return [0.0]

    def step(self, action: int) -> tuple[Any, ...]:
        self.time += 1
        ends = (self.time == 10,) if self.values == 4 else (False, self.time == 10)
        return [self.time], 1.0, *ends, {}


@pytest.mark.slow
@needs("pcgym", group="suite")
def test_the_reactor_is_learned(processes: Processes) -> None:
    run = processes.folder / "run"
    done = processes(*command_in("reactor.py", "zpala"), "--run-dir", run, cwd=ROOT)
    assert done.end() == 0, done.text
    assert evaluate_runs([run], EvaluationOptions(3), trust=True).scores[-1].mean > -15.0, "random actions get -50"
