"""``zpala bench``: arithmetic, errors, and one real measurement, without checking speeds."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from zpala.cli import commands as cli
from zpala.diagnostics import bench
from zpala.diagnostics.bench import measured_rows, speed_of
from zpala.errors import ExitCode


def row(time_s: float, updates: int, learn_ms: float = 2.0) -> dict[str, Any]:
    stages = {"time/env_step_ms": 1.0, "time/inference_ms": 0.5, "time/learn_ms": learn_ms}
    system = {"system/cpu_share": 1.5, "system/rss_mb": 500.0}
    return {"time_s": time_s, "env_steps": 80 * updates, "updates": updates, **system, **stages}


def test_a_speed_is_measured_after_the_warm_up() -> None:
    rows = [row(second, 10 * second) for second in range(1, 20)]
    interval = measured_rows(rows, 10.0, 4.5)
    assert (interval[0]["time_s"], interval[-1]["time_s"]) == (5, 15)
    assert not measured_rows(rows[:14], 10.0, 4.5)
    assert not measured_rows([row(second, 7) for second in range(20)], 5.0, 1.0)  # it makes no updates


def test_the_speed_between_rows() -> None:
    # 100 updates with 2 ms of learning, then 300 with 4 ms: 400 updates in 4 s.
    found = speed_of([row(5, 50), row(6, 150, 2.0), row(9, 450, 4.0)])
    assert found.stages_ms == pytest.approx({"environment": 1.0, "inference": 0.5, "learning": 3.5, "other": 5.0})
    assert (found.sps, found.cores, found.rss_mb) == pytest.approx((8000, 1.5, 500))


@pytest.mark.slow
def test_a_node_that_fails_ends_the_command_with_its_status(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("def make():\n    raise RuntimeError('no licence')\n")
    result = CliRunner().invoke(cli.app, ["bench", "--env", f"{tmp_path}/broken.py:make"])
    assert result.exit_code == ExitCode.USAGE, result.stderr
    assert result.stderr.startswith("zpala: the node ended with exit status 2 (invalid input")
    assert "no licence" in result.stderr


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_real_node_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "random.py").write_text("raise SystemExit('this is not the standard library')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bench, "SECONDS", 1.0)
    monkeypatch.setattr(bench, "WARMUP_S", 0.2)
    result = CliRunner().invoke(cli.app, ["bench", "--num-envs", "4", "--device", "cpu", "--json"])
    assert result.exit_code == 0, result.stderr
    document = json.loads(result.stdout)
    assert (document["environment"], document["num_envs"]) == ("CartPole-v1", 4)
    assert document["steps_per_second"] > 0
    assert document["limit"] == max(document["stages"], key=lambda name: document["stages"][name]["ms"])
    assert sum(stage["share"] for stage in document["stages"].values()) == pytest.approx(1.0)
    for name in ("environment", "inference", "learning"):
        assert document["stages"][name]["ms"] > 0
