"""The text of an option becomes the value of its field."""

import math
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.config.helpers import values, write
from zpala.config.cli_options import parse_argument, parse_assignment, parse_option, parse_value
from zpala.config.precedence import load_config
from zpala.errors import ConfigError


@pytest.mark.parametrize("text", ["gossip.max_staleness=32", " gossip.max_staleness = 32"])
def test_set_takes_a_dotted_name_and_a_toml_value(text: str) -> None:
    assert parse_assignment(text) == ("gossip.max_staleness", 32)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("12", 12),
        ("0.5", 0.5),
        ("1e-3", 1e-3),
        ("true", True),
        ('"12"', "12"),
        ("[1, 2]", [1, 2]),
        ("ring", "ring"),
        ("none", None),
        ("a b", "a b"),
        ("", ""),
        ("False", False),
        ("None", None),
        (".5", 0.5),
        ("(-inf, inf)", [-math.inf, math.inf]),
        ("{[1]: 2}", "{[1]: 2}"),
        ("[true, False, none, a]", [True, False, None, "a"]),
        ("(1, [2, None])", [1, [2, None]]),
        ("{'a': {'b': None}}", {"a": {"b": None}}),
        ("{a = {none = true}}", {"a": None}),
        ("[1,\n 2]", [1, 2]),
        ("1, 2", "1, 2"),
        ("1#2", "1#2"),
        ("2024-05-01", "2024-05-01"),
        ("007", "007"),
        ("[a-z]+", "[a-z]+"),
        ("b'x'", "b'x'"),
    ],
)
def test_values_are_toml_or_text(text: str, value: object) -> None:
    assert parse_value(text) == value


def test_the_measure_of_the_best_model_gives_a_target_its_direction() -> None:
    settings = {"run.eval_every": 10, "run.best_by": "min  env/a", "run.target": {"env/a": 10}}
    assert list(map(str, load_config(None, settings).run.targets)) == ["env/a <= 10"]
    with pytest.raises(ConfigError, match=r"--best-by.*expected min or max"):
        load_config(None, {**settings, "run.best_by": "env/a"})
    with pytest.raises(ConfigError, match="best_by has no effect without eval_every"):
        load_config(None, {"run.best_by": "min env/a"})


def test_targets_are_the_return_or_metrics_of_the_environment(tmp_path: Path) -> None:
    path = write(tmp_path, '[run]\ntarget_return = 400\ntarget = {"env/b.c" = ">= 1"}\n')
    given = dict(parse_argument("run.target", text) for text in ("return=475", "env/a<=0.5", "env/is_success=0.9"))
    config = load_config(path, given)
    assert list(map(str, config.run.targets)) == ["return 475", "env/a <= 0.5", "env/b.c >= 1", "env/is_success >= 0.9"]
    assert load_config(path, dict([parse_argument("run.target", "env/b.c=none")])).run.targets == [
        (("return", False), 400)
    ]
    (tmp_path / "again.toml").write_text(config.to_toml())
    assert load_config(tmp_path / "again.toml", {}).run == config.run
    for text, error in {
        "is_success=1": "--target is_success: .* expected return or a metric of the environment",
        "env/a=high": "--target env/a: .*'high' is not allowed: expected a number",
        "env/a=nan": "--target env/a: .* is not allowed",
        "env/a": "expected NAME>=VALUE or NAME<=VALUE, in quotes",
        "=1": "expected NAME>=VALUE",
        "env/a=10": "env/a doesn't say whether lower or higher is better. Write --target 'env/a<=10'",
        "return<=1": "training increases the return",
    }.items():
        with pytest.raises(ConfigError, match=error):
            load_config(None, dict([parse_argument("run.target", text)]))


def test_a_list_that_is_too_deep_to_parse_does_not_become_a_string():
    with pytest.raises(ConfigError, match="more than 50 levels"):
        parse_argument("environment.args", "grid=" + "[" * 5000 + "]" * 5000)


def test_environment_arguments_are_named() -> None:
    assert parse_argument("environment.args", "size=8") == ("environment.args.size", 8)
    assert parse_assignment('environment.args={"size": 8}') == ("environment.args", {"size": 8})
    with pytest.raises(ConfigError, match="--env-arg 'size'"):
        parse_argument("environment.args", "size")


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(values(st.text("a\u00e4 1#,=[]{}"), st.nothing()))
def test_what_python_prints_can_be_typed(value: object) -> None:
    assert repr(parse_value(repr([value]))) == repr([value])


def test_a_text_that_looks_like_something_else_is_the_text_of_its_field() -> None:
    assert parse_option("node.name", "5") == "5"
    assert parse_assignment("node.name=5") == ("node.name", "5")
    assert parse_assignment("run.directory=2024-05-01") == ("run.directory", "2024-05-01")
