"""What a node says when it resumes from a checkpoint."""

from pathlib import Path

import pytest

from zpala.config.precedence import load_config
from zpala.gossip.budget import Budget
from zpala.node.state.restore import warn_of_jumps


def test_a_new_budget_names_every_schedule_that_jumps(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "rates.py").write_text("def falling(progress):\n    return 2.0 - progress\n")
    settings = {
        "algorithm.name": "dqn",
        "algorithm.epsilon": [1.0, 0.05, 0.1],
        "algorithm.lr": f"{tmp_path}/rates.py:falling",
    }
    warn_of_jumps(
        load_config(None, {**settings, "run.total_env_steps": 100_000}),
        budget_before=Budget(1_000),
        cluster_env_steps=1_000,
    )
    assert "algorithm.epsilon jumps from 0.05 to 0.905" in caplog.text  # a tenth of the way from 1 to 0.05
    assert "algorithm.lr jumps from 1 to 1.99" in caplog.text


def test_a_new_budget_is_not_mentioned_if_no_value_jumps(caplog: pytest.LogCaptureFixture) -> None:
    settings = {"algorithm.name": "dqn", "algorithm.epsilon": [1.0, 0.05, 0.1], "run.total_env_steps": 2_000}
    warn_of_jumps(load_config(None, settings), budget_before=Budget(1_000), cluster_env_steps=1_000)
    assert not caplog.text
