"""A command that fails or doesn't exist ends with one paragraph and an exit status."""

from __future__ import annotations

import errno
import tempfile
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from tests.cli.helpers import Run
from zpala.cli.error_handling import Command
from zpala.errors import ExitCode
from zpala.rl.registry import ALGORITHMS


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["config", "show", "--lr", "fast"], ["--lr", "algorithm.lr", "'fast'", "a number"]),
        (["config", "show", "--set", "gossip.max_stalness=3"], ["--set gossip.max_stalness", "max_staleness"]),
        (["config", "show", "--set", "network.net_arch=[8]"], ["--set network.net_arch", "network.hidden_sizes"]),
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
        (
            ["launch", "--algorithm", "tests.rl.scripted:GuessEnv", "-n", "2"],
            ["GuessEnv", "not a subclass of Algorithm"],
        ),
        (
            ["launch", "--set", "algorithm.speed=3", "-n", "2"],
            ["--set algorithm.speed: unknown field 'speed' in [algorithm] of a2c"],
        ),
        (
            ["launch", "--set", "network.name=nature_cnn", "-n", "2"],
            ["network: nature_cnn needs images", "Use mlp for vectors"],
        ),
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


@pytest.mark.parametrize(
    "error", [BrokenPipeError("gone"), EOFError("gone"), SystemExit("gone")], ids=lambda error: type(error).__name__
)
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


def test_options_that_do_not_exist_are_usage_errors(run: Run) -> None:
    status, _, err = run("node", "--peers", "h", "--max-stalness", "3")
    assert status == ExitCode.USAGE
    assert "--max-stalness" in err
    assert run("node")[0] == ExitCode.USAGE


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


def test_a_machine_without_a_folder_for_temporary_files_is_exit_2(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/nowhere"])
    status, _, error = run("bench", "--env", "CartPole-v1")
    assert status == ExitCode.USAGE
    assert "Set the variable TMPDIR" in error
