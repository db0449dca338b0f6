"""Each command checks its input and calls its function."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.cli.helpers import Run
from zpala import __version__
from zpala.cluster import launch
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.rl.registry import ALGORITHMS

ROOT = Path(__file__).resolve().parents[2]


def test_launch_passes_the_number_of_nodes_and_its_status(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[Config, int]] = []

    def record(config: Config, *, nodes: int, resume: bool | None, verbose: bool) -> launch.Outcome:
        assert resume is None
        assert verbose
        calls.append((config, nodes))
        return launch.Outcome(Path("run"), 7)

    monkeypatch.setattr(launch, "launch", record)
    assert (
        run("launch", str(ROOT / "examples/cartpole.toml"), "-n", "3", "--seed", "5", "--target-return", "475", "-v")[0]
        == 7
    )
    ((config, nodes),) = calls
    assert (nodes, config.run.seed, config.run.target_return) == (3, 5, 475)


VALUES = """from zpala.rl.algorithms.a2c import A2C

class Values(A2C):
    HEADS = "action_values"

class Unlicensed(A2C):
    def __init__(self, *arguments, **options):
        raise ValueError("no licence")
"""
POLICIES = [name for name, kind in ALGORITHMS.items() if kind.HEADS == "actor_critic"]
LEARN_VALUES = [name for name, kind in ALGORITHMS.items() if kind.HEADS == "action_values"]
CHOICES, PARTS, UNBOUNDED = (f"tests.rl.scripted_spaces:make_{name}" for name in ("choices", "parts", "unbounded"))


@pytest.mark.parametrize("name", ["values.py:Values", *LEARN_VALUES])
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (
            ("--env", "Pendulum-v1"),
            ("algorithm.name: ", "supports only Discrete actions", "box 1: -2 to 2", "Use ", *POLICIES),
        ),
        (
            ("--env", CHOICES),
            ("algorithm.name: ", "supports only Discrete actions", "multi_discrete 2,3", "Use ", *POLICIES),
        ),
        (
            ("--set", "network.lstm_size=8"),
            ("network.lstm_size: ", "can't use an LSTM", "Set it to 0, or use ", *POLICIES),
        ),
        (("--set", "network.separate_critic=true"), ("network.separate_critic: ", "no critic", "auto")),
        (("--set", "network.squash_actions=true"), ("network.squash_actions: ", "discrete 2", "Set it to false")),
        (("--set", "network.name=nature_cnn"), ("network: nature_cnn needs images", "Use mlp for vectors")),
    ],
)
def test_unsupported_combinations_with_action_values_are_rejected(
    run: Run,
    name: str,
    options: tuple[str, ...],
    words: tuple[str, ...],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refused(
        run,
        ("--algorithm", name, *options),
        (name, *words) if words[0] == "algorithm.name: " else words,
        tmp_path,
        monkeypatch,
    )


@pytest.mark.parametrize("name", POLICIES)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--set", "network.dueling=true"), ("network.dueling: ", "doesn't learn action values", "Set it to false")),
        (
            ("--set", "network.critic_layer_norm=true"),
            ("network.critic_layer_norm: ", "only the critics of sac", "Set it to false"),
        ),
        (("--set", "network.squash_actions=true"), ("network.squash_actions: ", "discrete 2", "Set it to false")),
        (
            ("--env", CHOICES, "--set", "network.squash_actions=true"),
            ("network.squash_actions: ", "multi_discrete 2,3"),
        ),
        (
            ("--env", PARTS, "--set", "network.name=nips_cnn"),
            ("network: nips_cnn needs images", "doesn't have", "Use mlp for vectors"),
        ),
        (("--set", "network.name=impala_resnet"), ("network: impala_resnet needs images", "Use mlp for vectors")),
    ],
)
def test_unsupported_combinations_with_a_policy_are_rejected(
    run: Run,
    name: str,
    options: tuple[str, ...],
    words: tuple[str, ...],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refused(run, ("--algorithm", name, *options), words, tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (
            ("--env", "CartPole-v1"),
            ("algorithm.name: sac supports only Box actions with finite bounds", "discrete 2", "Use ", *POLICIES),
        ),
        (
            ("--env", UNBOUNDED),
            (
                "algorithm.name: sac supports only Box actions with finite bounds",
                "box 1: -inf to inf",
                "Use ",
                *POLICIES,
            ),
        ),
        (
            ("--env", "Pendulum-v1", "--set", "network.lstm_size=8"),
            ("network.lstm_size: ", "can't use an LSTM", "Set it to 0"),
        ),
        (
            ("--env", "Pendulum-v1", "--set", "network.separate_critic=false"),
            ("network.separate_critic: ", "always", "Set it to auto"),
        ),
    ],
)
def test_unsupported_combinations_with_sac_are_rejected(
    run: Run, options: tuple[str, ...], words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused(run, ("--algorithm", "sac", *options), words, tmp_path, monkeypatch)


def test_launch_reports_errors_of_the_users_own_algorithm(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused(
        run,
        ("--algorithm", "values.py:Unlicensed"),
        ("Unlicensed: ValueError: no licence", "values.py:"),
        tmp_path,
        monkeypatch,
    )


def refused(
    run: Run, options: Sequence[str], words: Sequence[str], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``zpala launch`` says why in one paragraph, and makes nothing."""
    (folder / "values.py").write_text(VALUES)
    monkeypatch.chdir(folder)
    status, out, err = run("launch", "-n", "2", *options)
    assert (status, out) == (ExitCode.USAGE, "")
    assert err.count("\n") == 1
    for word in words:
        assert word in err
    assert [path.name for path in folder.iterdir() if path.name != "__pycache__"] == ["values.py"], (
        "nothing was started, nothing was written"
    )


def test_config_show_prints_a_run_file(run: Run, tmp_path: Path) -> None:
    status, out, _ = run("config", "show", "--preset", "paac", "--set", "run.seed=8")
    assert status == 0
    path = tmp_path / "shown.toml"
    path.write_text(out)
    assert run("config", "show", str(path))[1] == out


def test_an_unusable_graph_ends_the_start_of_a_run(run: Run, tmp_path: Path) -> None:
    edges, hosts = tmp_path / "two.edges", tmp_path / "hosts.txt"
    edges.write_text("0 1\n2 3\n")
    hosts.write_text("".join(f"127.0.0.1:{5670 + index}\n" for index in range(4)))
    for command in (("launch", "-n", "4"), ("node", "--peers", str(hosts))):
        status, _, err = run(*command, "--topology", str(edges))
        assert status == ExitCode.USAGE
        assert "no path leads from node 0 to 2, 3" in err


def test_the_version(run: Run) -> None:
    assert run("--version") == (0, f"zpala {__version__}\n", "")


def test_help_names_every_command(run: Run) -> None:
    status, out, _ = run("--help")
    assert status == 0
    for command in ("node", "launch", "eval", "plot", "status", "bench", "keys", "config"):
        assert command in out


def test_status_without_hosts_checks_this_machine(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    status, out, _ = run("status", "--json")
    assert status == 0
    assert {"subject": "zpala", "value": __version__, "advice": ""} in json.loads(out)["machine"]
    assert "runs/latest" in run("status", "--watch")[2]


def test_the_module_is_the_command() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "zpala", "plot", "absent"], capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == ExitCode.USAGE
    assert done.stderr.startswith("zpala: absent")


def test_help_and_configuration_errors_load_neither_torch_nor_zmq() -> None:
    code = (
        "import sys; sys.argv = ['zpala', 'config', 'show', '--set', 'gossip.max_stalness=3']\n"
        "from zpala.cli import commands as cli\n"
        "try:\n    cli.main()\n"
        "except SystemExit as end:\n    assert end.code == 2\n"
        "assert not {'torch', 'zmq', 'gymnasium'} & set(sys.modules)\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_an_environment_is_looked_at_with_its_arguments(run: Run) -> None:
    arguments = ("--env-arg", "length=5", "--num-envs", "2", "--steps", "200")
    status, output, _ = run("env", "check", f"{ROOT}/examples/custom_env.py:make", *arguments, "--json")
    document = json.loads(output)
    assert (status, document["usable"], document["observation"], document["num_envs"]) == (0, True, "float32[5]", 2)
    assert document["length_max"] <= 20


@pytest.mark.slow
def test_an_environment_that_cannot_be_used_is_exit_2(run: Run) -> None:
    status, output, _ = run("env", "check", "CartPole-v1", "--set", "environment.life_loss=true")
    assert status == ExitCode.USAGE
    assert "life_loss works only for Atari games" in output


@pytest.mark.slow
def test_an_environment_with_pygame_ends_by_sigterm(tmp_path: Path) -> None:
    (tmp_path / "game.py").write_text(
        "import os, signal, time, gymnasium, pygame\n"
        "pygame.init()\n"
        "os.kill(os.getpid(), signal.SIGTERM)\n"
        "time.sleep(1)\n"
        "def make():\n"
        "    return gymnasium.make('CartPole-v1')\n"
    )
    command = [sys.executable, "-m", "zpala", "env", "check", "game.py:make"]
    environ = os.environ | {"SDL_VIDEODRIVER": "dummy", "SDL_AUDIODRIVER": "dummy"}
    environ.pop("SDL_NO_SIGNAL_HANDLERS", None)
    ended = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, timeout=60, check=False)
    assert ended.returncode == -signal.SIGTERM, ended.stderr.decode()


def test_a_wrapper_that_does_not_exist_is_exit_2_with_the_closest(run: Run) -> None:
    status, _, error = run("config", "show", "--wrapper", "ClipReward(0, 1)", "--wrapper", "FrameStack(4)")
    assert status == ExitCode.USAGE
    assert error.startswith("zpala: --wrapper: environment.wrappers = ")
    assert "Did you mean FrameStackObservation" in error


@pytest.mark.slow
def test_an_environment_that_does_not_exist_is_exit_2_with_the_closest(run: Run) -> None:
    for arguments in (("check", "CartPol-v1"), ("list", "cartpol-v1")):
        status, _, error = run("env", *arguments)
        assert status == ExitCode.USAGE
        assert "CartPole-v1" in error
    assert "ALE/Pong-v5" in run("env", "list", "pong")[1]


def test_launch_refuses_a_replay_beyond_the_memory_of_all_its_nodes(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """9 of 10 free GB for three nodes, of which each needs half a GB for itself: 2.5 GB each."""
    monkeypatch.setattr("zpala.system.memory.free_bytes", lambda: 10_000_000_000)
    folder = tmp_path / "run"
    status, _, text = run(
        "launch", "-n", "3", "--algorithm", "dqn", "--set", "algorithm.capacity=100_000_000", "--run-dir", str(folder)
    )
    assert status == ExitCode.USAGE
    said = re.search(
        r"algorithm.capacity = 100,000,000 env_steps of CartPole-v1 need .* GB of memory, but this node may use 2.5 GB.* about ([\d,]+)",
        text,
    )
    assert said is not None, text
    assert 10_000_000 < int(said[1].replace(",", "")) < 100_000_000
    assert not folder.exists()
