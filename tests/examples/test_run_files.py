"""The run files of examples/ work with small budgets: all nodes finish, and eval reads the results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.end_to_end.processes import stdout_of
from zpala.runs.metrics_log import read_rows

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.timeout(150)


@pytest.mark.parametrize(
    ("name", "nodes", "options"),
    [
        ("cartpole", 2, ["--total-env-steps", "6000", "--set", "run.log_interval_s=0.5"]),
        pytest.param("pong", 1, ["--total-env-steps", "160", "--num-envs", "2"], marks=pytest.mark.slow),
        pytest.param("breakout", 2, ["--total-env-steps", "160", "--num-envs", "2"], marks=pytest.mark.slow),
    ],
)
def test_a_run_file_runs_and_is_evaluated(tmp_path: Path, name: str, nodes: int, options: list[str]) -> None:
    run = tmp_path / name
    shown = stdout_of("launch", f"examples/{name}.toml", "-n", nodes, "--run-dir", run, "--device", "cpu", *options, cwd=ROOT)
    assert "finished: budget spent" in shown
    for index in range(nodes):
        rows = list(read_rows(run / f"nodes/n{index}/metrics.jsonl"))
        assert rows[-1]["cluster_env_steps"] >= int(options[1])
        assert (run / f"nodes/n{index}/checkpoints/final/model.safetensors").is_file()
        assert rows[-1].get("gossip/averaged", 0) == nodes - 1
    if name == "cartpole":
        document = json.loads(stdout_of("eval", run, "--episodes", 2, "--json", cwd=ROOT))
        assert [score["node"] for score in document["scores"]] == ["n0", "n1", "average"]
        assert document["max_distance"] <= 0.01
