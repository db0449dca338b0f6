"""``environment.workers``: the same steps in other processes, which end with this one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from tests.diagnostics.broken_environments import Walk
from zpala.errors import EnvironmentFailed
from zpala.rl.environments.make import make_environments
from zpala.rl.rollout import Rollout

WALK = "tests.diagnostics.broken_environments:Walk"


class Stuck(Walk):
    def step(self, action: Any) -> Any:
        os.write(1, f"{os.getpid()}\n".encode())  # at once: two workers share this pipe
        time.sleep(60)


class Careless(Walk):
    """Uses the global generators of its process."""

    def look(self) -> Any:
        return np.array([np.random.rand(), torch.rand(()).item()], dtype=np.float32)


def steps(env_id: str, workers: int) -> list[bytes]:
    """Everything that 120 steps of three environments write, and their episodes."""
    environments = make_environments(env_id, 3, seeds=[1, 2, 3], workers=workers)
    try:
        rollout = Rollout(environments.spec, 120, 3)
        environments.reset(rollout.observation(0, 0, 3))
        found = []
        for t, actions in enumerate(environments.spec.actions.sample(np.random.default_rng(0), 120, 3)):
            row = rollout.row(t, 0, 3)
            found.append(repr(environments.step(actions, row)).encode())
            row.final_observation[~(row.terminated | row.truncated)] = 0
        return [*found, *(array.tobytes() for name, array in rollout.arrays().items() if name != "actions")]
    finally:
        environments.close()


def test_workers_change_nothing() -> None:
    alone = steps(WALK, 0)
    assert steps(WALK, 2) == alone
    assert any(b"Episode" in text for text in alone)


def test_global_generators_differ_between_workers() -> None:
    environments = make_environments("tests.rl.environments.test_workers:Careless", 2, seeds=[1, 2], workers=2)
    try:
        first = np.zeros((2, 2), np.float32)
        environments.reset(first)
    finally:
        environments.close()
    assert (first[0] != first[1]).all()


def test_an_error_is_reported_as_without_workers() -> None:
    texts = []
    for workers in (0, 2):
        with pytest.raises(EnvironmentFailed) as caught:
            steps("tests.diagnostics.broken_environments:Raises", workers)
        texts.append(str(caught.value))
    assert texts[0] == texts[1]
    assert "environment 0 of 3" in texts[0]


@pytest.mark.slow
@pytest.mark.parametrize("no_folder", [False, True])
def test_workers_start_from_any_script_and_do_not_run_it_again(tmp_path: Path, no_folder: bool) -> None:
    """The path of the folder for temporary files can be longer than that of a Unix socket may be, or there is none."""
    long, script = tmp_path / ("x" * 100), tmp_path / "script.py"
    long.mkdir()
    code = "print('once', flush=True)\nimport tempfile\n" + ("tempfile.tempdir = '/nowhere'\n" if no_folder else "")
    code += "from zpala.rl.environments.make import make_environments\n"
    script.write_text(code + "make_environments('CartPole-v1', 2, seeds=[1, 2], workers=2).close()")
    ended = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False, env=os.environ | {"TMPDIR": str(long)})
    assert (ended.returncode, ended.stdout) == (0, "once\n"), ended.stderr
    assert not list(long.iterdir())


@pytest.mark.slow
def test_workers_end_with_a_process_that_is_killed() -> None:
    """Even in the middle of a step."""
    module = "tests.rl.environments.test_workers"
    code = f"from {module} import steps; steps('{module}:Stuck', 2)"
    root = Path(__file__).parents[3]
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, cwd=root) as process:
        assert process.stdout is not None
        workers = [int(process.stdout.readline()) for _ in range(2)]
        assert process.pid not in workers
        process.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + 20
    while any(Path(f"/proc/{worker}").exists() for worker in workers) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not any(Path(f"/proc/{worker}").exists() for worker in workers)
