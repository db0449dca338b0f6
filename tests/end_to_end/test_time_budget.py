"""Real nodes with a budget in time."""

import time
from pathlib import Path
from typing import Any

import gymnasium
import pytest

import zpala
from tests.end_to_end.processes import log_of
from zpala.runs.checkpoints import load_checkpoint


@pytest.mark.slow
def test_schedules_follow_the_clock_and_a_longer_time_continues_the_run(tmp_path: Path) -> None:
    run = zpala.train(env="CartPole-v1", lr=[1e-3, 0.0], time="8s", nodes=2, run_dir=tmp_path / "run")
    node = run / "nodes/n0"
    first = load_checkpoint(node).summary
    assert (first.finish_reason, first.budget) == ("budget", 0)
    assert first.cluster_start_s > 0
    metrics = run.metrics("n0")
    assert (metrics["progress"][-1], metrics["time_left_s"][-1]) == (1.0, 0.0)
    assert metrics["charts/learning_rate"][-1] < 1e-3 * metrics["gossip/step_factor"][-1]

    zpala.train(run, resume=True, time=f"{sum(first.time) + 8:.0f}s")
    second = load_checkpoint(node).summary
    assert second.cluster_start_s > first.cluster_start_s
    assert second.cluster_time_s > first.cluster_time_s
    assert sum(second.time) >= second.budget_s
    assert load_checkpoint(node / "checkpoints/final-8s").summary == first


@pytest.mark.slow
def test_the_time_may_end_before_an_update(tmp_path: Path) -> None:
    """An untrained agent gets a warning. A trained one gets a checkpoint that marks its run as finished."""
    no_update = {"algorithm.num_steps": 10_000}
    task: dict[str, Any] = {"env": f"{__name__}:slow", "num_envs": 1, "workers": 0, "nodes": 1}
    untrained = zpala.train(**task, time="2s", run_dir=tmp_path / "untrained", settings=no_update)
    assert "the time ran out before the first update" in log_of(untrained / "nodes/n0")

    run = zpala.train(**task, total_env_steps=10, run_dir=tmp_path / "trained")
    before = load_checkpoint(run / "nodes/n0").summary
    budget_s = round(sum(before.time)) + 2
    zpala.train(run, resume=True, time=f"{budget_s}s", total_env_steps=10**6, settings=no_update)
    after = load_checkpoint(run / "nodes/n0").summary
    assert (after.updates, after.budget_s, after.finish_reason) == (before.updates, budget_s, "budget")


def slow() -> gymnasium.Env[Any, Any]:
    return gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda reward: time.sleep(0.01) or reward)
