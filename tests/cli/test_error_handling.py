"""A command that fails or doesn't exist ends with one paragraph and an exit status."""

import errno
import tempfile
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from tests.cases import slow_except
from tests.cli.helpers import Run
from zpala.cli.error_handling import ErrorReportingCommand
from zpala.errors import ExitCode
from zpala.rl.algorithm_lookup import ALGORITHMS

MINE = """from zpala import A2C, NStepQ

class Values(NStepQ):
    pass

class Unlicensed(A2C):
    def __init__(self, *arguments, **options):
        raise ValueError("no licence")
"""
POLICIES = [name for name, algorithm in ALGORITHMS.items() if algorithm.CAPABILITIES.heads == "actor_critic"]
SPACES = "tests.rl.scripted_spaces"
SAC = "launch --algorithm sac --env"

# Each command line has the words that its error must contain.
WRONG_INPUT = {
    "config show --lr fast": ["--lr", "algorithm.lr", "'fast'", "a number"],
    "config show --set nonsense": ["--set 'nonsense'", "section.field=value"],
    "config show --wrapper ClipReward(0,1) --wrapper FrameStack(4)": ["zpala: --wrapper", "FrameStackObservation"],
    "node --peers absent.txt": ["absent.txt", "cannot read hosts.txt"],
    "eval absent": ["absent", "is not a run directory"],
    "eval absent --device gpu": ["--device gpu", "Use cpu, cuda"],
    "dashboard absent": ["absent", "no run directory"],
    "launch --topology cube": ["'cube'"],
    "launch --topology hypercube -n 3": ["hypercube.py", "power of two"],
    "launch --env CartPol-v1": ["environment.id", "CartPole-v1"],
    "launch --algorithm ppp": ["--algorithm", ", ".join(ALGORITHMS), "Did you mean 'ppo'"],
    "launch --algorithm absent.py:Mine": ["algorithm.name: ", "absent.py:Mine: file "],
    "launch --algorithm tests.rl.scripted:GuessEnv": ["GuessEnv", "not a subclass of Algorithm"],
    "launch --algorithm mine.py:Unlicensed": ["Unlicensed: ValueError: no licence", "mine.py:"],
    "launch --algorithm mine.py:Values --env Pendulum-v1": ["mine.py:Values", "only Discrete actions", *POLICIES],
    f"launch --algorithm dqn --env {SPACES}:make_choices": ["algorithm.name: dqn", "multi_discrete 2,3", *POLICIES],
    "launch --algorithm nstep_q --set network.lstm_size=8": ["network.lstm_size: ", "Set it to 0", *POLICIES],
    "launch --algorithm dqn --set network.separate_critic=true": ["network.separate_critic: ", "no critic", "auto"],
    "launch --algorithm dqn --set network.squash_actions=true": ["network.squash_actions: ", "discrete 2"],
    f"launch --env {SPACES}:make_choices --set network.squash_actions=true": ["squash_actions: ", "multi_discrete"],
    "launch --set network.dueling=true": ["network.dueling: ", "doesn't learn action values", "Set it to false"],
    "launch --algorithm ppo --set network.critic_layer_norm=true": ["network.critic_layer_norm: ", "critics of sac"],
    "launch --network nature_cnn": ["network: nature_cnn needs images", "Use mlp for vectors"],
    f"launch --env {SPACES}:make_parts --network nips_cnn": ["network: nips_cnn needs images", "8 x 8"],
    f"{SAC} CartPole-v1": ["algorithm.name: sac supports only Box actions with finite bounds", *POLICIES],
    f"{SAC} {SPACES}:make_unbounded": ["algorithm.name: sac", "box 1: -inf to inf"],
    f"{SAC} Pendulum-v1 --set network.lstm_size=8": ["network.lstm_size: ", "can't use an LSTM", "Set it to 0"],
    f"{SAC} Pendulum-v1 --set network.separate_critic=false": ["network.separate_critic: ", "Set it to auto"],
}


# An environment of the user is tried in a worker process.
@pytest.mark.parametrize(
    "command", slow_except(WRONG_INPUT, *(command for command in WRONG_INPUT if SPACES not in command))
)
def test_wrong_input_is_one_paragraph_and_exit_2(
    run: Run, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "mine.py").write_text(MINE)
    monkeypatch.chdir(tmp_path)
    status, out, err = run(*command.split())
    assert (status, out, err.count("\n")) == (ExitCode.USAGE, "", 1)
    assert err.startswith("zpala: ")
    assert [word for word in WRONG_INPUT[command] if word not in err] == [], err
    assert {path.name for path in tmp_path.iterdir()} <= {"mine.py", "__pycache__"}, "nothing was written"


@pytest.mark.parametrize(
    "error", [BrokenPipeError("gone"), EOFError("gone"), SystemExit("gone")], ids=lambda error: type(error).__name__
)
def test_an_error_of_an_environment_is_never_taken_for_an_end_of_zpala(error: BaseException) -> None:
    app = typer.Typer()

    @app.command(cls=ErrorReportingCommand)
    def evaluate() -> None:
        raise error

    result = CliRunner().invoke(app)
    assert result.exit_code == ExitCode.UNEXPECTED
    assert f"{type(error).__name__}: gone\n" in result.stderr


def test_a_file_of_another_user_is_one_line_and_exit_2() -> None:
    app = typer.Typer()

    @app.command(cls=ErrorReportingCommand)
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
        (["env", "train"], "The commands are check."),
        (["train"], "The commands are node, status, stop"),
    ],
)
def test_an_unknown_command_names_the_right_one(run: Run, arguments: list[str], words: str) -> None:
    status, _, err = run(*arguments)
    assert status == ExitCode.USAGE
    assert words in " ".join(err.split())


def test_a_machine_without_a_folder_for_temporary_files_is_exit_2(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: ["/nowhere"])
    status, _, error = run("bench", "--env", "CartPole-v1")
    assert status == ExitCode.USAGE
    assert "Set the variable TMPDIR" in error
