"""Each command checks its input and calls its function."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from tests.cli.helpers import Run
from tests.waiting import LIMIT_S
from zpala import __version__
from zpala.cli import commands as cli
from zpala.cluster import launch
from zpala.config.sections import Config
from zpala.config.task_preset import CONTINUOUS_PRESET
from zpala.errors import ExitCode

ROOT = Path(__file__).resolve().parents[2]


def test_launch_passes_the_number_of_nodes_and_its_status(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[Config, int]] = []

    def record(config: Config, *, nodes: int, resume: bool | None, verbose: bool) -> launch.LaunchResult:
        assert resume is None
        assert verbose
        calls.append((config, nodes))
        return launch.LaunchResult(Path("run"), 7)

    monkeypatch.setattr(launch, "launch", record)
    assert run("launch", str(ROOT / "examples/cartpole.toml"), "-n", "3", "--seed", "5", "-v")[0] == 7
    ((config, nodes),) = calls
    assert (nodes, config.run.seed, config.preset) == (3, 5, "cartpole")


def test_a_dry_run_prints_the_plan_and_creates_nothing(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("zpala.node.setup.machine_facts.available_cores", lambda: 32)
    monkeypatch.setattr("zpala.node.setup.machine_facts.free_bytes", lambda: 10**11)
    status, out, _ = run("launch", "--env", "ALE/Breakout-v5", "--dry-run")
    assert (status, out.replace("\N{MULTIPLICATION SIGN}", "x")) == (
        0,
        "a2c for 10,000,000 env_steps\nplan: 16 nodes x 4 games x 2 threads on 32 cores; preset pala for images\n",
    )
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_dry_run_checks_the_machines_of_a_hosts_file(run, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    hosts = tmp_path / "hosts.txt"
    command = ("launch", "--peers", "hosts.txt", "--dry-run", "--no-preflight")
    hosts.write_text("here 127.0.0.1:5670\n")
    status, out, _ = run(*command)
    assert status == 0
    assert re.fullmatch(r"a2c for .*\n0  here \(127.0.0.1:5670\)\nplan: 1 node\(s\) over ssh.*\n", out)
    for line, problem in (("127.0.0.1", "hosts.txt:1: "), ("b 127.0.0.1:1 python=/absent", "it has no /absent")):
        hosts.write_text(line)
        status, _, error = run(*command)
        assert status == ExitCode.USAGE
        assert problem in error
    assert not {"runs", "zpala-runs"} & {path.name for path in tmp_path.iterdir()}


@pytest.mark.parametrize(
    "options", [("--run-dir", "a\ntouch b"), ("--run-dir", "a\\b"), ("--slurm", "--comment 'a\ntouch b'")]
)
def test_no_line_of_a_name_reaches_a_batch_script(run, options, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    status, out, error = run("launch", "--slurm", "-t 5", "--dry-run", "--no-preflight", *options)
    assert (status, out) == (ExitCode.USAGE, "")
    assert "line break" in error
    assert not list(tmp_path.iterdir())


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


@pytest.mark.parametrize("words", ["", "env", "config", "keys", "launch", "eval"])
def test_the_help_fits_a_narrow_terminal(run: Run, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    status, text, _ = run(*words.split(), "--help")
    assert status == 0
    assert max(map(len, text.splitlines())) <= 80
    assert "..." not in text.partition("Commands:")[2], "the first sentence of a command is too long"


@pytest.mark.parametrize("name", cli.COMMON_OPTIONS)
def test_the_examples_in_the_help_are_valid(run: Run, name: str) -> None:
    examples = re.findall(rf"^ +zpala {name} (.+)$", run(name, "--help")[1].partition("Example")[2], re.MULTILINE)
    assert examples
    command: Any = get_command(cli.app)
    for example in examples:
        command.commands[name].make_context(name, example.split())


@pytest.mark.parametrize("name", cli.COMMON_OPTIONS)
def test_the_help_fits_two_screens_and_names_every_option(run: Run, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    text = run(name, "--help")[1]
    lines = text.splitlines()
    assert len(lines) <= 50
    command: Any = get_command(cli.app)
    flags = {parameter.opts[0] for parameter in command.commands[name].params if parameter.param_type_name == "option"}
    assert flags <= set(text.split())
    assert cli.HELP_ALL in lines[-1]
    status, whole_text, _ = run(name, cli.HELP_ALL)
    assert status == 0
    assert flags <= set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", whole_text, re.MULTILINE))


def test_status_without_hosts_checks_this_machine(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    status, out, _ = run("status", "--json")
    assert status == 0
    assert {"subject": "zpala", "value": __version__, "advice": ""} in json.loads(out)["machine"]
    assert "runs/latest" in run("status", "--watch")[2]


@pytest.mark.slow
def test_the_module_is_the_command() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "zpala", "plot", "absent"], capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    assert done.returncode == ExitCode.USAGE
    assert done.stderr.startswith("zpala: absent")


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
    ended = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, timeout=LIMIT_S, check=False)
    assert ended.returncode == -signal.SIGTERM, ended.stderr.decode()


@pytest.mark.slow
def test_an_environment_that_does_not_exist_is_exit_2_with_the_closest(run: Run) -> None:
    status, _, error = run("env", "check", "CartPol-v1")
    assert status == ExitCode.USAGE
    assert "CartPole-v1" in error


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
    said = re.search(r"algorithm.capacity = 100,000,000 .* this node may use 2.5 GB.* about ([\d,]+)", text)
    assert said is not None, text
    assert 10_000_000 < int(said[1].replace(",", "")) < 100_000_000
    assert not folder.exists()


@pytest.mark.slow
def test_the_launcher_and_config_show_name_the_tasks_preset(run, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    plan = run("launch", "--env", "Pendulum-v1", "--dry-run")[1].splitlines()[1]
    assert plan.endswith(f"; preset {CONTINUOUS_PRESET} for continuous actions")
    assert f'preset = "{CONTINUOUS_PRESET}"' in run("config", "show", "--env", "Pendulum-v1")[1]


@pytest.mark.slow
def test_a_variant_with_another_learning_rate_keeps_the_preset_of_its_baseline(run, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    variants = ("--variant", "baseline", "--variant", "fast=--lr 0.01", "--variant", "other=--algorithm a2c --lr 0.01")
    status, out, error = run("launch", "--env", "Pendulum-v1", "--total-env-steps", "1000", *variants, "--dry-run")
    assert status == 0, error
    lines = [line for line in out.splitlines() if f"preset {CONTINUOUS_PRESET} for" in line]
    assert [any(name in line for line in lines) for name in ("baseline", "fast", "other")] == [True, True, False], out
