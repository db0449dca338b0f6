"""The output of environments is separate from zpala's in every command that runs them."""

import json
from pathlib import Path

import pytest

from tests.end_to_end.processes import stdout_of

pytestmark = pytest.mark.slow

CHATTY = f"{Path(__file__).parent / 'chatty_environment.py'}:Chatty"


def test_an_environment_that_prints_disturbs_no_command(tmp_path: Path) -> None:
    small = ("--env", CHATTY, "--num-envs", 2, "--total-env-steps", 1000)
    shown = stdout_of("launch", "-n", 1, *small, "--run-dir", "run", cwd=tmp_path)
    evaluation = json.loads(stdout_of("eval", "run", "--episodes", 2, "--json", cwd=tmp_path))
    check = json.loads(stdout_of("env", "check", CHATTY, "--num-envs", 2, "--steps", 100, "--json", cwd=tmp_path))

    assert "env_steps 1,000 (100 %)" in shown
    assert any(
        line.startswith("[n0] ") and "{from a process" in line and "{from C" in line for line in shown.splitlines()
    )
    assert (evaluation["environment"], check["id"]) == (CHATTY, CHATTY)
