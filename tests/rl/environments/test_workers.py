"""``environment.workers``: the same steps in other processes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from tests.diagnostics.broken_environments import Walk
from zpala.errors import EnvironmentFailed
from zpala.rl.environments.make import make_environments
from zpala.rl.rollout import Rollout

WALK = "tests.diagnostics.broken_environments:Walk"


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
    assert "environment 0 (" in texts[0]
