"""The budget in time: how it is written, and how it combines with the budget in env_steps."""

from pathlib import Path

import pytest

from zpala.config.budgets import describe_spent_budget, doubled_budget
from zpala.config.cli_options import parse_option
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.gossip.budget import Budget
from zpala.gossip.messages import RunTime


@pytest.mark.parametrize("text", ["1h30m", "90m", "1.5h", "5400s", " 1 Hour 30 min ", "1:30:00", "01:30:00"])
def test_equal_durations_are_the_same_setting(text: str) -> None:
    run = load_config(None, {"run.time": parse_option("run.time", text)}).run
    assert (run.time, run.budget.time_s) == ("1h30m", 5400)


@pytest.mark.parametrize("value", [600, "10", "10:00", "0s", "-1m", "500ms", "1001d", "", True, ["1m"]])
def test_a_duration_without_a_clear_meaning_is_refused(value: object) -> None:
    with pytest.raises(ConfigError, match="--time"):
        load_config(None, {"run.time": value})


@pytest.mark.parametrize("settings", [{"run.total_env_steps": None}, {"run.time": "1m", "run.deterministic": True}])
def test_a_run_needs_a_budget_that_it_can_follow(settings: dict[str, object]) -> None:
    with pytest.raises(ConfigError, match="total_env_steps"):
        load_config(None, settings)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("", None), ('preset = "paac"', None), ('preset = "paac"\n[run]\ntotal_env_steps = 500', 500)],
    ids=["default", "preset", "run file"],
)
def test_a_time_replaces_only_a_budget_that_the_user_has_not_given(tmp_path: Path, text: str, expected: int) -> None:
    file = tmp_path / "run.toml"
    file.write_text(text)
    config = load_config(file, {"run.time": "1m"})
    assert config.run.budget == Budget(expected, 60)
    for everything in (True, False):
        file.write_text(config.to_toml(everything=everything))
        assert load_config(file, {}, is_stored=everything).run.budget == config.run.budget


def test_advice_names_the_budgets_of_the_run() -> None:
    both = Budget(1000, 45)
    assert doubled_budget(both) == "--total-env-steps 2000 --time 1m30s"
    assert "--time" in describe_spent_budget(both, 999, RunTime(40.0, 5.0))
    assert "--total-env-steps" in describe_spent_budget(both, 1000, RunTime(39.0, 5.0))
    assert not describe_spent_budget(both, 999, RunTime(39.0, 5.0))
