"""The run files of examples/ work with small budgets: all nodes finish, and eval reads the results."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import stdout_of
from zpala.runs.metrics_log import read_rows

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "nodes", "options"),
    [
        # These are 30 updates. After more, a node that has stalled could count as outdated, and miss the final average.
        ("cartpole", 2, ["--total-env-steps", "3840", "--set", "run.log_interval_s=0.5"]),
        ("pong", 1, ["--total-env-steps", "160", "--num-envs", "2"]),
        ("breakout", 2, ["--total-env-steps", "160", "--num-envs", "2"]),
    ],
)
def test_a_run_file_runs_and_is_evaluated(tmp_path: Path, name: str, nodes: int, options: list[str]) -> None:
    run = tmp_path / name
    options = [*options, "--callback", f"tests.end_to_end.start_barrier:AllUpdate('{tmp_path}/barrier', {nodes})"]
    shown = stdout_of(
        "launch", f"examples/{name}.toml", "-n", nodes, "--run-dir", run, "--device", "cpu", *options, cwd=ROOT
    )
    assert "finished: budget spent" in shown
    for index in range(nodes):
        rows = list(read_rows(run / f"nodes/n{index}/metrics.jsonl"))
        assert rows[-1]["cluster_env_steps"] >= int(options[1])
        assert (run / f"nodes/n{index}/checkpoints/final/model.safetensors").is_file()
        assert rows[-1].get("gossip/averaged", 0) == nodes - 1
    if name == "cartpole":
        document = json.loads(stdout_of("eval", run, "--episodes", 2, "--all-nodes", "--json", cwd=ROOT))
        assert [score["node"] for score in document["scores"]] == ["n0", "n1", "average"]
        assert document["max_distance"] <= 0.01


@pytest.mark.exhaustive
def test_the_agents_of_simple_spread_beat_random_actions(tmp_path: Path) -> None:
    from mpe2 import simple_spread_v4  # it imports pygame and SciPy

    env, generator = simple_spread_v4.parallel_env(), np.random.default_rng(0)
    random_returns = np.zeros(100)
    for seed in range(100):
        env.reset(seed=seed)
        while env.agents:
            _, rewards, *_ = env.step({agent: generator.integers(5) for agent in env.agents})
            random_returns[seed] += np.mean(list(rewards.values()))
    options = ["--total-env-steps", "48000", "--deterministic", "--device", "cpu", "--run-dir", tmp_path / "run"]
    stdout_of("launch", "examples/simple_spread.toml", "-n", 1, *options, cwd=ROOT)
    *_, last = read_rows(tmp_path / "run/nodes/n0/metrics.jsonl")
    assert (last["env_steps"], last["charts/episodic_length"]) == (48_000, 25)
    assert last["charts/episodic_return"] > random_returns.mean() + 4 * random_returns.std() / np.sqrt(100)
