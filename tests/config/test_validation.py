"""An unknown name or an invalid value is an error that names its source and its field."""

import re
from pathlib import Path

import pytest

from tests.config.helpers import error_of, write
from zpala.config.cli_options import parse_assignment
from zpala.config.precedence import load_config
from zpala.config.sb3_cleanrl_names import COUNTERPARTS
from zpala.config.validation import hint_for_option


@pytest.mark.parametrize(
    "schedule", ["fast", "[1]", "[1, 0, 0.5, 1]", "[0, 1]", "[1, -1]", "[1, 0, 0]", "[1, 0, 2]", "true"]
)
def test_a_schedule_that_is_none_is_rejected(schedule: str) -> None:
    error = error_of(overrides=dict([parse_assignment(f"algorithm.lr={schedule}")]))
    assert error.startswith("--lr (or --set algorithm.lr): algorithm.lr = ")
    assert re.search("a (valid )?number|must exceed 0", error)


@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("optimizer.lr", "unknown field 'optimizer.lr'. Did you mean algorithm.lr?"),
        ("gossip.seed", "unknown field 'seed' in [gossip]. Did you mean run.seed?"),
        ("max_staleness", "unknown field 'max_staleness'. Did you mean gossip.max_staleness?"),
        ("gosip.dead", "unknown field 'gosip.dead'. Did you mean gossip?"),
        ("gossip", "gossip is a section, not a field. Write [gossip] and its fields below it."),
        (
            "algorithm.epochs",
            "unknown field 'epochs' in [algorithm] of a2c. It is a setting of ppo. "
            "Name the algorithm with --algorithm, or a preset for it with --preset.",
        ),
        ("algorithm.gama", "unknown field 'gama' in [algorithm] of a2c. Did you mean gamma?"),
        (
            "algorithm.num_envs",
            "unknown field 'num_envs' in [algorithm] of a2c. Did you mean environment.num_envs or node.num_envs?",
        ),
    ],
)
def test_a_setting_in_the_wrong_place_is_shown_its_place(key: str, words: str) -> None:
    assert error_of(overrides={"preset": "none", key: 1}) == f"--set {key}: {words}"


@pytest.mark.parametrize("name", ["pp", "mine.py", ":Mine"])
def test_a_name_that_is_no_algorithm_offers_what_there_is(name: str) -> None:
    text = error_of(overrides={"algorithm.name": name})
    assert text.startswith("--algorithm (or --set algorithm.name): algorithm.name: ")
    assert "path/to/mine.py:Class or module:Class" in text


def test_an_unknown_field_names_file_line_and_the_closest_field(tmp_path: Path) -> None:
    run_file = write(tmp_path, "[run]\nseed = 3\n\n[gossip]\n# a comment\nmax_stalness = 3\n")
    text = error_of(run_file)
    assert text.startswith(f"{run_file}, line 6: ")
    assert "[gossip]" in text
    assert "max_staleness" in text


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('max_staleness = "3"', ["gossip.max_staleness", "'3'", "a valid integer"]),
        ("max_staleness = 0", ["gossip.max_staleness", "0", "greater than or equal to 1"]),
        ("max_staleness = true", ["gossip.max_staleness", "True", "a valid integer"]),
        ("max_staleness = 1.5", ["gossip.max_staleness", "1.5", "a valid integer"]),
        ('wait_for = "most"', ["gossip.wait_for", "a valid integer or be 'all'"]),
        ('enabled = "yes"', ["gossip.enabled", "a valid boolean"]),
        ("max_share = nan", ["gossip.max_share", "nan"]),
        ("dead_s = inf", ["gossip.dead_s", "inf"]),
    ],
)
def test_a_wrong_value_names_line_field_value_and_what_is_allowed(tmp_path: Path, line: str, words: list[str]) -> None:
    text = error_of(write(tmp_path, f"[gossip]\n\n{line}\n"))
    assert "run.toml, line 3" in text
    for word in words:
        assert word in text


@pytest.mark.parametrize(
    ("overrides", "place", "words"),
    [
        ({"node.device": "gpu"}, "--device ", "cpu, cuda or cuda:1"),
        ({"gossip.dead_s": "long"}, "--set gossip.dead_s: ", "it should be a valid number."),
        ({"network.hidden_sizes": 64}, "--set network.hidden_sizes: ", "it should be a valid list."),
        ({"network.hidden_sizes": ["64"]}, "--set network.hidden_sizes: ", "it should be a valid integer."),
        ({"algorithm.name": "dqn", "algorithm.epsilon": [1.0, 2.0]}, "--set algorithm.epsilon: ", "at most 1"),
    ],
)
def test_a_wrong_value_names_its_option(overrides: dict[str, object], place: str, words: str) -> None:
    text = error_of(overrides=overrides)
    assert text.startswith(place)
    assert words in text


@pytest.mark.parametrize(
    ("algorithm", "name", "offered"),
    [
        ("sac", "buffer_size", ["algorithm.capacity"]),
        ("sac", "gradient_steps", ["algorithm.train_frequency"]),
        ("sac", "target_entropy", ["algorithm.entropy_per_action"]),
        ("sac", "target_update_interval", []),
        ("dqn", "target_update_interval", ["algorithm.target_update_steps"]),
        ("ppo", "n_steps", ["algorithm.num_steps"]),
        ("ppo", "batch_size", ["algorithm.minibatch_size"]),
    ],
)
def test_a_name_of_another_library_gets_only_the_setting_with_its_meaning(
    algorithm: str, name: str, offered: list[str]
) -> None:
    text = error_of(overrides={"algorithm.name": algorithm, f"algorithm.{name}": 2})
    assert re.findall(r"algorithm\.\w+", text) == [f"algorithm.{name}", *offered]
    assert "Did you mean" not in text


def test_every_counterpart_of_such_a_name_exists() -> None:
    for name, counterpart in COUNTERPARTS.items():
        assert counterpart.setting in hint_for_option(name), name


@pytest.mark.parametrize("budget", [2.5e6, "2.5e6", "2.5M", "2500k", "0.0025B"])
def test_a_number_of_steps_may_have_an_exponent_or_a_suffix(budget):
    names = ("run.total_env_steps", "run.eval_every", "algorithm.capacity")
    values = load_config(None, {"algorithm.name": "dqn", "node.name": "2M", **dict.fromkeys(names, budget)}).values()
    assert [repr(values[name]) for name in (*names, "node.name")] == ["2500000", "2500000", "2500000", "'2M'"]


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("run.total_env_steps", "1.2345k", "a valid integer"),
        ("run.total_env_steps", "5m", "a valid integer"),
        ("run.total_env_steps", 1e30, "less than 2^63"),
        ("environment.num_envs", "1M", "less than or equal to 65536"),
        ("node.max_memory_mb", "2G", "a valid integer"),
        ("gossip.dead_s", "5M", "a valid number"),
    ],
)
def test_a_count_is_never_guessed(name, value, words):
    assert words in error_of(overrides={name: value})
