"""Real nodes with a budget in time."""

from pathlib import Path

import pytest

import zpala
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
