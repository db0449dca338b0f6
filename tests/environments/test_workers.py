"""``environment.workers``: the same steps in other processes."""

import warnings
from typing import Any

import numpy as np
import pytest
import torch

from tests.diagnostics.broken_environments import Walk
from tests.environments.pools import started
from tests.environments.test_make import new_rollout
from zpala.environments.stepping.pool import WARNINGS_MAX, PoolOptions
from zpala.errors import EnvironmentFailed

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
