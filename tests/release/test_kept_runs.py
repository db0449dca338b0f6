"""This version reads and continues the runs of released versions."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import zpala
from tests.release.keep_run import KEPT

VERSIONS = sorted(folder.name for folder in KEPT.iterdir())


@pytest.mark.parametrize("version", VERSIONS)
def test_the_policy_takes_the_actions_that_it_took_then(version: str, tmp_path: Path) -> None:
    kept = json.loads((KEPT / version / "actions.json").read_text())
    policy = zpala.load_policy(shutil.copytree(KEPT / version / "run", tmp_path / "run"))
    actions = [policy(observation) for observation in np.array(kept["observations"], np.float32)]
    np.testing.assert_allclose(actions, kept["actions"], rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_the_run_continues_with_a_larger_budget(version: str, tmp_path: Path) -> None:
    run = zpala.Run(shutil.copytree(KEPT / version / "run", tmp_path / "run"))
    before = run.metrics()["updates"]
    zpala.train(run, resume=True, total_env_steps=1024 + 2 * 128)
    after = run.metrics()["updates"]
    assert after[: len(before)] == before
    assert after[-1] == before[-1] + 2
