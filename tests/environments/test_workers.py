"""``environment.workers``: the same steps in other processes."""

import json
import subprocess
import sys
import warnings
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from tests.diagnostics.broken_environments import Walk
from tests.environments.pools import started
from tests.environments.test_make import new_rollout
from zpala.environments.stepping.pool import WARNINGS_MAX, PoolOptions
from zpala.errors import EnvironmentFailed
from zpala.system import optional_torch

WALK = "tests.diagnostics.broken_environments:Walk"


class Careless(Walk):
    """Uses the global generators of its process."""

    def look(self) -> Any:
        return np.array([np.random.rand(), torch.rand(()).item()], dtype=np.float32)


def steps(env_id: str, workers: int) -> list[bytes]:
    """Returns everything that 120 steps of three environments write, and their episodes."""
    pool = started(env_id, 3, seeds=[1, 2, 3], options=PoolOptions(strict=True, deterministic=True), workers=workers)
    rollout = new_rollout(pool, 120)
    episodes = []
    for t, actions in enumerate(pool.format.spec.actions.sample(np.random.default_rng(0), 120, 3)):
        row = rollout.row(t, 0, 3)
        episodes.append(repr(pool.step(actions, row)).encode())
        row.final_observation[~(row.terminated | row.truncated)] = 0
    return [*episodes, *(array.tobytes() for name, array in rollout.arrays().items() if name != "actions")]


def test_workers_change_nothing() -> None:
    alone = steps(WALK, 0)
    assert steps(WALK, 2) == alone
    assert any(b"Episode" in text for text in alone)


@pytest.mark.slow
def test_global_generators_differ_between_workers() -> None:
    first = started(f"{__name__}:Careless", 2, options=PoolOptions(deterministic=True), workers=2).row.next_observation
    assert (first[0] != first[1]).all()


def test_an_error_is_reported_as_without_workers() -> None:
    texts = []
    for workers in (0, 1):
        with pytest.raises(EnvironmentFailed) as caught:
            steps("tests.diagnostics.broken_environments:Raises", workers)
        texts.append(str(caught.value))
    assert texts[0] == texts[1]
    assert "environment 0 (" in texts[0]


class Unconverged(Walk):
    def look(self) -> Any:
        warnings.warn(f"the residual is {np.random.rand()}", UserWarning, stacklevel=1)
        return super().look()


@pytest.mark.slow
def test_warnings_that_differ_in_every_step_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    steps(f"{__name__}:Unconverged", 2)
    assert len(caplog.messages) == WARNINGS_MAX + 1
    assert f"only its first {WARNINGS_MAX}" in caplog.messages[-1]


class Complaining(Walk):
    def look(self) -> Any:
        warnings.warn("the map is out of date", UserWarning, stacklevel=1)
        return super().look()


@pytest.mark.slow
def test_a_warning_is_logged_once_for_all_workers(
    caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    steps(f"{__name__}:Complaining", 2)
    assert caplog.messages == [f"{__name__}:Complaining: UserWarning: the map is out of date"]
    assert "out of date" not in capfd.readouterr().err


def observed_in_new_process(*class_names: str) -> list[list[float]]:
    """Returns a worker's observation for each class of torch_users.py. This process's fork server may have PyTorch."""
    script = f"""
import numpy as np
import zpala.node.node
from tests.environments.pools import started
from zpala.environments.stepping.preflight import time_limit_of
observations = []
for name in {class_names}:
    with started("tests.environments.torch_users:" + name, 1, seeds=[1], workers=1) as pool:
        pool.inspect(time_limit_of)
        pool.step(np.zeros(1, np.int64))
        observations.append(pool.row.next_observation[0].tolist())
print(observations)
"""
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=Path(__file__).parents[2]
    )
    return json.loads(ended.stdout)


@pytest.mark.slow
def test_a_worker_has_pytorch_only_if_its_environment_imports_it_and_then_seeds_it() -> None:
    first_number = torch.rand((), generator=torch.Generator().manual_seed(1)).item()
    assert observed_in_new_process("Plain", "ImportsLate") == [[0.0, 0.0], [1.0, first_number]]


@pytest.mark.parametrize(
    ("code", "expected"), [("import os", False), ("import torch", True), ("from torch.nn import Linear", True)]
)
def test_the_fork_server_gets_pytorch_if_a_module_of_the_user_has_it(
    code: str, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType("plant")
    exec(code, vars(module))  # noqa: S102
    modules = {"plant": module, "zpala.rl.rollout": sys.modules["zpala.rl.rollout"]}
    monkeypatch.setattr(optional_torch, "sys", SimpleNamespace(modules=modules))
    assert optional_torch.user_code_imports_torch() is expected
