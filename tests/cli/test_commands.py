"""The command line: options become settings, errors become one paragraph and an exit status."""

from __future__ import annotations

import errno
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from zpala import __version__
from zpala.cli import commands as cli
from zpala.cli.error_handling import Command
from zpala.cluster import launch
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.gossip.hosts import parse_hosts
from zpala.node import start
from zpala.rl.registry import ALGORITHMS

ROOT = Path(__file__).resolve().parents[2]
Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Calls the command in this process; returns exit status, stdout and stderr."""
    for variable in ("ZPALA_PEERS", "ZPALA_LR"):
        monkeypatch.delenv(variable, raising=False)

    def call(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["zpala", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        output = capsys.readouterr()
        return int(caught.value.code or 0), output.out, output.err

    return call


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Config, Path]]:
    """What ``zpala node`` would have started."""
    calls: list[tuple[Config, Path]] = []

    def record(config: Config, *, peers: Path, resume: str) -> int:
        assert resume == "unfinished"
        calls.append((config, peers))
        return 0

    monkeypatch.setattr(start, "start_node", record)
    return calls


def test_every_option_of_the_issue_reaches_its_setting(run: Run, started: list[tuple[Config, Path]], tmp_path: Path) -> None:
    options = (
        "--env pong --algorithm a2c --total-env-steps 1000 --num-envs 8 --num-steps 7 --lr 1e-3 --seed 9 --device cpu --topology ring "
        "--max-staleness 32 "
        "--listen 127.0.0.1:1 --name n3 --no-gossip --wait-for 2 --start-timeout 5 --insecure --target-return 475 "
        "--set gossip.dead_s=11.0 --set network.hidden_sizes=[8] --env-arg size=3 --env-arg kind=small "
        "--init-parts trunk,critic --init-parts *.bias"
    )
    status, _, _ = run("node", "--peers", "hosts.txt", *options.split(), "--run-dir", str(tmp_path / "r"))
    assert status == 0
    ((config, peers),) = started
    assert peers == Path("hosts.txt")
    assert (config.environment.id, config.environment.num_envs, config.environment.args) == ("pong", 8, {"size": 3, "kind": "small"})
    assert (config.run.total_env_steps, config.run.seed, config.run.target_return) == (1000, 9, 475)
    assert config.run.directory == tmp_path / "r"
    assert (config.algorithm.name, config.algorithm.num_steps, config.algorithm.lr) == ("a2c", 7, (1e-3, 0.0))
    assert (config.node.device, config.node.listen, config.node.name, config.node.insecure) == ("cpu", "127.0.0.1:1", "n3", True)
    assert (config.gossip.topology, config.gossip.max_staleness, config.gossip.enabled) == ("ring", 32, False)
    assert (config.gossip.wait_for, config.gossip.start_timeout_s, config.gossip.dead_s) == (2, 5, 11)
    assert config.network.hidden_sizes == (8,)
    assert config.run.init_parts == ("trunk", "critic", "*.bias")


def test_node_and_launch_have_the_same_options(run: Run) -> None:
    _, node, _ = run("node", "--help")
    _, launched, _ = run("launch", "--help")

    def options(text: str) -> set[str]:
        return {word for word in text.split() if word.startswith("--")}

    assert options(node) - {"--peers"} == options(launched) - {"--nodes", "--verbose"}
    assert "--max-staleness" in node


def test_names_that_users_of_other_code_bases_know(run: Run, started: list[tuple[Config, Path]]) -> None:
    assert run("node", "--peers", "h", "--total-timesteps", "77", "--learning-rate", "0.5", "--env-id", "x")[0] == 0
    config, _ = started[0]
    assert (config.run.total_env_steps, config.algorithm.lr, config.environment.id) == (77, (0.5, 0.0), "x")
    assert "--total-timesteps" not in run("node", "--help")[1]


def test_launch_passes_the_number_of_nodes_and_its_status(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[Config, int]] = []

    def record(config: Config, *, nodes: int, resume: bool, verbose: bool, server: object) -> int:
        assert not resume
        assert verbose
        calls.append((config, nodes))
        return 7

    monkeypatch.setattr(launch, "launch", record)
    assert run("launch", str(ROOT / "examples/cartpole.toml"), "-n", "3", "--seed", "5", "--target-return", "475", "-v")[0] == 7
    ((config, nodes),) = calls
    assert (nodes, config.run.seed, config.run.target_return) == (3, 5, 475)


def test_the_environment_variable_is_read(run: Run, started: list[tuple[Config, Path]], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZPALA_PEERS", "from-variable.txt")
    monkeypatch.setenv("ZPALA_LR", "0.25")
    assert run("node")[0] == 0
    config, peers = started[0]
    assert (peers, config.algorithm.lr) == (Path("from-variable.txt"), (0.25, 0.0))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["config", "show", "--lr", "fast"], ["--lr", "algorithm.lr", "'fast'", "a number"]),
        (["config", "show", "--set", "gossip.max_stalness=3"], ["--set gossip.max_stalness", "max_staleness"]),
        (["config", "show", "--set", "nonsense"], ["--set 'nonsense'", "section.field=value"]),
        (["config", "show", "absent.toml"], ["absent.toml", "cannot read"]),
        (["config", "show", "--preset", "cartpol"], ["--preset", "cartpole"]),
        (["node", "--peers", "absent.txt"], ["absent.txt", "cannot read hosts.txt"]),
        (["eval", "absent"], ["absent", "is not a run directory"]),
        (["eval", "absent", "--device", "gpu"], ["--device gpu", "Use cpu, cuda"]),
        (["dashboard", "absent"], ["absent", "no run directory"]),
        (["launch", "--topology", "cube", "-n", "2"], ["'cube'"]),
        (["launch", "--topology", "hypercube", "-n", "3"], ["hypercube.py", "power of two"]),
        (["launch", "--env", "CartPol-v1", "-n", "2"], ["environment.id", "CartPole-v1"]),
        (["launch", "--algorithm", "ppp", "-n", "2"], ["--algorithm", ", ".join(ALGORITHMS), "Did you mean 'ppo'"]),
        (["launch", "--algorithm", "absent.py:Mine", "-n", "2"], ["algorithm.name: ", "absent.py:Mine: file "]),
        (["launch", "--algorithm", "tests.rl.scripted:GuessEnv", "-n", "2"], ["GuessEnv", "not a subclass of Algorithm"]),
        (["launch", "--set", "algorithm.speed=3", "-n", "2"], ["--set algorithm.speed: unknown field 'speed' in [algorithm] of a2c"]),
        (["launch", "--set", "network.name=nature_cnn", "-n", "2"], ["network: nature_cnn needs images", "Use mlp for vectors"]),
    ],
)
def test_wrong_input_is_one_paragraph_and_exit_2(
    run: Run, arguments: list[str], words: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    status, out, err = run(*arguments)
    assert status == ExitCode.USAGE
    assert out == ""
    assert err.startswith("zpala: ")
    assert err.count("\n") == 1
    for word in words:
        assert word in err
    assert not list(tmp_path.iterdir()), "nothing was started, nothing was written"


VALUES = """from zpala.rl.algorithms.a2c import A2C

class Values(A2C):
    HEADS = "action_values"
"""
POLICIES = [name for name, kind in ALGORITHMS.items() if kind.HEADS == "actor_critic"]
LEARN_VALUES = [name for name, kind in ALGORITHMS.items() if kind.HEADS == "action_values"]
CHOICES, PARTS, UNBOUNDED = (f"tests.rl.scripted_spaces:make_{name}" for name in ("choices", "parts", "unbounded"))


@pytest.mark.parametrize("name", ["values.py:Values", *LEARN_VALUES])
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--env", "Pendulum-v1"), ("algorithm.name: ", "supports only Discrete actions", "box 1: -2 to 2", "Use ", *POLICIES)),
        (("--env", CHOICES), ("algorithm.name: ", "supports only Discrete actions", "multi_discrete 2,3", "Use ", *POLICIES)),
        (("--set", "network.lstm_size=8"), ("network.lstm_size: ", "can't use an LSTM", "Set it to 0, or use ", *POLICIES)),
        (("--set", "network.separate_critic=true"), ("network.separate_critic: ", "no critic", "auto")),
        (("--set", "network.squash_actions=true"), ("network.squash_actions: ", "discrete 2", "Set it to false")),
        (("--set", "network.name=nature_cnn"), ("network: nature_cnn needs images", "Use mlp for vectors")),
    ],
)
def test_unsupported_combinations_with_action_values_are_rejected(
    run: Run, name: str, options: tuple[str, ...], words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused(run, ("--algorithm", name, *options), (name, *words) if words[0] == "algorithm.name: " else words, tmp_path, monkeypatch)


@pytest.mark.parametrize("name", POLICIES)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--set", "network.dueling=true"), ("network.dueling: ", "doesn't learn action values", "Set it to false")),
        (("--set", "network.squash_actions=true"), ("network.squash_actions: ", "discrete 2", "Set it to false")),
        (("--env", CHOICES, "--set", "network.squash_actions=true"), ("network.squash_actions: ", "multi_discrete 2,3")),
        (("--env", PARTS, "--set", "network.name=nips_cnn"), ("network: nips_cnn needs images", "doesn't have", "Use mlp for vectors")),
        (("--set", "network.name=impala_resnet"), ("network: impala_resnet needs images", "Use mlp for vectors")),
    ],
)
def test_unsupported_combinations_with_a_policy_are_rejected(
    run: Run, name: str, options: tuple[str, ...], words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused(run, ("--algorithm", name, *options), words, tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--env", "CartPole-v1"), ("algorithm.name: sac supports only Box actions with finite bounds", "discrete 2", "Use ", *POLICIES)),
        (
            ("--env", UNBOUNDED),
            ("algorithm.name: sac supports only Box actions with finite bounds", "box 1: -inf to inf", "Use ", *POLICIES),
        ),
        (("--env", "Pendulum-v1", "--set", "network.lstm_size=8"), ("network.lstm_size: ", "can't use an LSTM", "Set it to 0")),
        (("--env", "Pendulum-v1", "--set", "network.separate_critic=false"), ("network.separate_critic: ", "always", "Set it to auto")),
    ],
)
def test_unsupported_combinations_with_sac_are_rejected(
    run: Run, options: tuple[str, ...], words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused(run, ("--algorithm", "sac", *options), words, tmp_path, monkeypatch)


def test_launch_reports_errors_of_the_users_own_algorithm(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = ("--algorithm", f"{ROOT}/examples/custom_algorithm.py:Reinforce", "--set", "network.lstm_size=8")
    refused(run, options, ("Reinforce: ValueError: leave network.lstm_size", "custom_algorithm.py:"), tmp_path, monkeypatch)


def refused(run: Run, options: Sequence[str], words: Sequence[str], folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


@pytest.mark.parametrize("error", [BrokenPipeError("gone"), EOFError("gone"), SystemExit("gone")], ids=lambda error: type(error).__name__)
def test_an_error_of_an_environment_is_never_taken_for_an_end_of_zpala(error: BaseException) -> None:
    app = typer.Typer()

    @app.command(cls=Command)
    def evaluate() -> None:
        raise error

    result = CliRunner().invoke(app)
    assert result.exit_code == ExitCode.UNEXPECTED
    assert f"{type(error).__name__}: gone\n" in result.stderr


def test_a_file_of_another_user_is_one_line_and_exit_2() -> None:
    app = typer.Typer()

    @app.command(cls=Command)
    def evaluate() -> None:
        raise PermissionError(errno.EACCES, "Permission denied", "runs/theirs/nodes")

    result = CliRunner().invoke(app)
    assert result.exit_code == ExitCode.USAGE
    assert result.stderr.startswith("zpala: runs/theirs/nodes: permission denied.")
    assert result.stderr.count("\n") == 1


def test_a_malformed_hosts_line_names_file_and_line(run: Run, tmp_path: Path) -> None:
    hosts = tmp_path / "hosts.txt"
    hosts.write_text("127.0.0.1:5670\nnode2\n")
    status, _, err = run("node", "--peers", str(hosts))
    assert status == ExitCode.USAGE
    assert f"{hosts}:2:" in err


def test_keys_are_made_and_shown(run: Run, tmp_path: Path) -> None:
    status, out, err = run("keys", "new", "--dir", str(tmp_path / "keys"), "--name", "n0")
    path, public = tmp_path / "keys/n0.key", out.strip()
    assert (status, path.stat().st_mode & 0o777) == (0, 0o600)
    assert out == f"{public}\n"
    assert re.fullmatch("[0-9a-f]{64}", public)
    assert parse_hosts(f"127.0.0.1:5670 {public}", "h").keyed
    assert str(path) in err
    assert f"--key {path}" in err
    secret = path.read_text().split()[-1]
    assert secret not in out + err
    for place in (path, path.parent):
        assert run("keys", "show", str(place)) == (0, f"{public}  {path}\n", "")
    assert json.loads(run("keys", "show", str(path), "--json")[1]) == [{"public": public, "path": str(path)}]
    assert run("keys", "new", "--dir", str(tmp_path / "keys"), "--name", "n0")[0] == ExitCode.USAGE
    assert path.read_text().split()[-1] == secret


def test_keys_lie_in_the_configuration_folder_under_the_name_of_the_machine(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(socket, "gethostname", lambda: "gpu1.lan")
    status, _, err = run("keys", "show")
    assert status == ExitCode.USAGE
    assert f"{tmp_path / 'zpala'}: no secret key here" in err
    assert run("keys", "new")[2].count("--key") == 0
    assert run("keys", "show")[1].endswith(f"  {tmp_path / 'zpala/gpu1.lan.key'}\n")


def test_a_key_file_that_others_may_read_is_a_security_error(run: Run, tmp_path: Path) -> None:
    run("keys", "new", "--dir", str(tmp_path), "--name", "n0")
    (tmp_path / "n0.key").chmod(0o640)
    status, out, err = run("keys", "show", str(tmp_path))
    assert (status, out, err.count("\n")) == (ExitCode.SECURITY, "", 1)
    assert f"zpala: {tmp_path / 'n0.key'}: " in err
    assert "chmod 600" in err


def test_options_that_do_not_exist_are_usage_errors(run: Run) -> None:
    status, _, err = run("node", "--peers", "h", "--max-stalness", "3")
    assert status == ExitCode.USAGE
    assert "--max-stalness" in err
    assert run("node")[0] == ExitCode.USAGE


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


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["examples/pong.toml", "-n", "2"], "Use zpala launch examples/pong.toml"),
        (["lanch"], "'launch'"),
        (["env", "train"], "The commands are list, check."),
        (["train"], "The commands are node, launch, eval"),
    ],
)
def test_an_unknown_command_names_the_right_one(run: Run, arguments: list[str], words: str) -> None:
    status, _, err = run(*arguments)
    assert status == ExitCode.USAGE
    assert words in " ".join(err.replace("│", " ").split())


def test_status_without_hosts_checks_this_machine(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    status, out, _ = run("status", "--json")
    assert status == 0
    assert {"subject": "zpala", "value": __version__, "advice": ""} in json.loads(out)["machine"]
    assert "runs/latest" in run("status", "--watch")[2]


def test_the_module_is_the_command() -> None:
    done = subprocess.run([sys.executable, "-m", "zpala", "plot", "absent"], capture_output=True, text=True, timeout=30, check=False)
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


def test_a_machine_without_a_folder_for_temporary_files_is_exit_2(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/nowhere"])
    status, _, error = run("bench", "--env", "CartPole-v1")
    assert status == ExitCode.USAGE
    assert "Set the variable TMPDIR" in error


@pytest.mark.slow
def test_an_environment_with_pygame_ends_by_sigterm(tmp_path: Path) -> None:
    (tmp_path / "game.py").write_text(
        "import os, signal, time, gymnasium, pygame\n"
        "def make():\n"
        "    pygame.init()\n"
        "    os.kill(os.getpid(), signal.SIGTERM)\n"
        "    time.sleep(1)\n"
        "    return gymnasium.make('CartPole-v1')\n"
    )
    command = [sys.executable, "-m", "zpala", "env", "check", "game.py:make"]
    environ = os.environ | {"SDL_VIDEODRIVER": "dummy", "SDL_AUDIODRIVER": "dummy"}
    environ.pop("SDL_NO_SIGNAL_HANDLERS", None)
    ended = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, timeout=60, check=False)
    assert b"killed by signal 15 (SIGTERM)" in ended.stdout, ended.stderr.decode()


def test_a_wrapper_that_does_not_exist_is_exit_2_with_the_closest(run: Run) -> None:
    status, _, error = run("config", "show", "--wrapper", "ClipReward(0, 1)", "--wrapper", "FrameStack(4)")
    assert status == ExitCode.USAGE
    assert error.startswith("zpala: --wrapper: environment.wrappers = ")
    assert "Did you mean FrameStackObservation" in error


def test_an_environment_that_does_not_exist_is_exit_2_with_the_closest(run: Run) -> None:
    for arguments in (("check", "CartPol-v1"), ("list", "cartpol-v1")):
        status, _, error = run("env", *arguments)
        assert status == ExitCode.USAGE
        assert "CartPole-v1" in error
    assert "ALE/Pong-v5" in run("env", "list", "pong")[1]


def test_launch_refuses_a_replay_beyond_the_memory_of_all_its_nodes(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """9 of 10 free GB for three nodes, of which each needs half a GB for itself: 2.5 GB each."""
    monkeypatch.setattr("zpala.system.memory.free_bytes", lambda: 10_000_000_000)
    folder = tmp_path / "run"
    status, _, text = run("launch", "-n", "3", "--algorithm", "dqn", "--set", "algorithm.capacity=100_000_000", "--run-dir", str(folder))
    assert status == ExitCode.USAGE
    said = re.search(
        r"algorithm.capacity = 100,000,000 env_steps of CartPole-v1 need .* GB of memory, but this node may use 2.5 GB.* about ([\d,]+)",
        text,
    )
    assert said is not None, text
    assert 10_000_000 < int(said[1].replace(",", "")) < 100_000_000
    assert not folder.exists()
