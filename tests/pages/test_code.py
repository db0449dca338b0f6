"""Runs the manual's Python blocks and the commands of its Start pages, with tiny budgets.

A block whose first line is a comment with a file name is saved as that file. All other Python blocks run in one script.
"""

import re
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import Processes, log_of
from tests.environments.pools import started
from tests.pages.markdown import MANUAL, PAGES, block_commands, blocks

FILE_NAME = re.compile(r"# (\w+\.(?:py|toml))\n")
CODE = [block for page in MANUAL.values() for language in ("python", "toml") for block in blocks(page, language)]
FILES = {match[1]: block for block in CODE if (match := FILE_NAME.match(block))}
SMALLER = {
    "node": "--total-env-steps 1000",
    "launch": "--total-env-steps 1000",
    "eval": "--episodes 2",
    "video": "--seconds 0.2",
    "env": "--steps 100",
}

# The pages leave these names to the reader.
SIMULATOR = """
import gymnasium

def MySimulator(port, output, gui):
    return gymnasium.make("CartPole-v1")
"""
PRELUDE = """
import functools
import numpy as np
import zpala
from gymnasium.wrappers import RecordEpisodeStatistics as MyWrapper
from network import Net as MyNetwork

zpala.train = functools.partial(zpala.train, total_env_steps=200, num_envs=2)
observations = np.zeros((3, 4), np.float32)
"""
SCRIPT_PAGES = ("guides/trained-runs.md", "guides/own-training-loop.md", "guides/python.md")


def run(processes: Processes, line: str) -> None:
    """Runs a command of a page. The options of ``SMALLER`` come last, so they replace those of the page."""
    words = shlex.split(re.sub(r"--eval-every \d+", "--eval-every 400", line))[1:]
    process = processes(*words, *SMALLER.get(words[0], "").split())
    assert process.end() == 0, f"{line}\n{process.text}"


def run_page(processes: Processes, name: str) -> None:
    for line in block_commands(MANUAL[name]):
        run(processes, line)


@pytest.fixture(autouse=True)
def _files(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)


def test_no_code_is_left_out() -> None:
    pages = [name for name, page in MANUAL.items() if not all(map(FILE_NAME.match, blocks(page, "python")))]
    assert sorted(pages) == sorted(SCRIPT_PAGES)
    guides = {
        "simulator.py",
        "network.py",
        "mine.py",
        "idea.py",
        "compare.py",
        "plateau.py",
        "curriculum.py",
        "my_ring.py",
        "walkers.py",
        "solver.py",
        "control.py",
        "doom.py",
        "pool.py",
        "on_jax.py",
        "points.py",
    }
    assert FILES.keys() == {"corridor.py", "zoo.toml", *guides}


def test_the_batched_simulator_of_the_guide_ends_its_episodes(tmp_path: Path) -> None:
    pool = started(f"{tmp_path}/points.py:Points", 4)
    episodes = [episode for _ in range(30) for episode in pool.step(np.zeros((4, 2), np.float32))]
    assert [episode.length for episode in episodes] == [30] * 4
    assert not pool.warnings


def test_the_controller_of_the_guide_reaches_its_target(tmp_path: Path) -> None:
    controller = f"{tmp_path}/control.py:PI(gain=0.5)"
    pool = started("tests.environments.tank:Tank", 1, controller=controller)
    errors = []
    for _ in range(9):
        pool.step(pool.format.spec.controller_actions(pool.row.next_observation))
        errors.append(-pool.row.reward[0])
    assert errors[-1] < errors[0] / 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["first-run", "own-environment", "stable-baselines3"])
def test_a_start_page(processes: Processes, name: str) -> None:
    processes.hosts(1)
    run_page(processes, f"start/{name}.md")


@pytest.mark.slow
def test_the_readme_needs_no_checkout(processes: Processes, tmp_path: Path) -> None:
    """The study is only planned, and several machines are left to the next test."""
    for block in blocks(PAGES["README.md"], "python"):
        if match := FILE_NAME.match(block):
            (tmp_path / match[1]).write_text(block)
    lines = [line for line in block_commands(PAGES["README.md"]) if line.startswith("zpala") and "--peers" not in line]
    train, evaluate, plot, in_steps, study, _, own_environment = lines
    # Two games end within 1,000 env_steps, so that there is a curve to draw.
    train += " --time none -n 1 --num-envs 2"
    for line in (train, evaluate, plot, in_steps, f"{study} --dry-run", own_environment):
        run(processes, line)


@pytest.mark.slow
def test_several_machines_and_the_scripts(processes: Processes, tmp_path: Path) -> None:
    """The launcher starts lines of this machine without ssh.

    The script of the page on ONNX reads the policy that is exported here.
    """
    token, node, plot, launch, *others = block_commands(MANUAL["start/several-machines.md"])
    processes.hosts(1)
    configuration = str(tmp_path / ".config")
    assert processes(*shlex.split(token)[1:], XDG_CONFIG_HOME=configuration).end() == 0
    first = processes(*shlex.split(node)[1:], "--num-envs", 2, "--total-env-steps", 1000, XDG_CONFIG_HOME=configuration)
    assert first.end() == 0, first.text
    assert "with the token in" in log_of(tmp_path / "runs/latest/nodes/n0")
    assert plot.startswith("zpala plot runs/latest")  # No game of Pong ends within this budget.
    processes.hosts(2)
    options = ["--total-env-steps", "2000", "--eval-every", "1200"]
    launcher = processes(*shlex.split(launch)[1:], *options, HOME=str(tmp_path))
    assert launcher.end() == 0, launcher.text
    for line in others:
        run(processes, line)

    processes.hosts(1)
    code = [block for name in SCRIPT_PAGES for block in blocks(MANUAL[name], "python")]
    (tmp_path / "script.py").write_text("\n".join([PRELUDE, *code]))
    script = processes("script.py", command=[sys.executable])
    assert script.end() == 0, script.text


@pytest.mark.slow
def test_the_files_of_the_guides(processes: Processes, tmp_path: Path) -> None:
    """One run uses all of these files, because starting a run takes most of the time."""
    (tmp_path / "simulator.py").write_text(SIMULATOR + FILES["simulator.py"])
    code = "--env simulator.py:make --network network.py:Net --algorithm mine.py:Mine --topology my_ring.py"
    callbacks = "--callback plateau.py:Plateau --callback curriculum.py:Curriculum"
    run(processes, f"zpala launch -n 2 --num-envs 2 --workers 0 {code} {callbacks}")
    run(processes, "zpala env check walkers.py:Walkers")
    run(processes, "zpala env check solver.py:make --num-envs 1")
