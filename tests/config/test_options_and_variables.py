"""The text of an option or variable becomes the value of its field."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.config.helpers import values, write
from zpala.config.options_and_variables import OPTION_FIELDS, parse_argument, parse_assignment, parse_value
from zpala.config.precedence import load_config
from zpala.config.sections import SECTIONS, Config, fields
from zpala.errors import ConfigError


def test_a_variable_for_a_text_is_never_read_as_a_number() -> None:
    assert load_config(None, {}, {"ZPALA_NAME": "5"}).node.name == "5"


def test_a_variable_is_named_after_its_option(caplog: pytest.LogCaptureFixture) -> None:
    config = load_config(None, {}, {"ZPALA_MAX_STALENESS": "7", "ZPALA_GOSSIP": "false", "ZPALA_RUN_DIR": "runs/x"})
    assert (config.gossip.max_staleness, config.gossip.enabled, config.run.directory) == (7, False, Path("runs/x"))
    assert not caplog.messages


@pytest.mark.parametrize("variable", ["ZPALA_NODE_THREADS", "ZPALA_NODE_METRICS_PORT", "ZPALA_ALGORITHM_EPOCHS"])
def test_a_variable_named_after_a_field_is_ignored_with_a_warning(
    variable: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert load_config(None, {}, {variable: "4"}) == Config()
    (message,) = caplog.messages
    assert variable in message


def test_variables_that_are_not_settings_are_left_alone(caplog: pytest.LogCaptureFixture) -> None:
    of_kubernetes = {
        "ZPALA_NODE_SERVICE_HOST": "10.0.0.1",
        "ZPALA_NODE_PORT": "tcp://10.0.0.1:5670",
        "ZPALA_NODE_PORT_5670_TCP_PORT": "5670",
        "ZPALA_NODE_METRICS_PORT": "tcp://10.0.0.1:9090",
    }
    assert load_config(None, {}, {"ZPALA_LOG_FOLLOWED": "1", "HOME": "/", **of_kubernetes}) == Config()
    assert not caplog.messages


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
        ("inf", math.inf),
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
    assert list(map(str, load_config(None, settings, {}).run.targets)) == ["env/a <= 10"]
    with pytest.raises(ConfigError, match=r"--best-by.*expected min or max"):
        load_config(None, {**settings, "run.best_by": "env/a"}, {})
    with pytest.raises(ConfigError, match="best_by has no effect without eval_every"):
        load_config(None, {"run.best_by": "min env/a"}, {})


def test_targets_are_the_return_or_metrics_of_the_environment(tmp_path: Path) -> None:
    path = write(tmp_path, '[run]\ntarget_return = 400\ntarget = {"env/b.c" = ">= 1"}\n')
    given = dict(parse_argument("run.target", text) for text in ("return=475", "env/a<=0.5", "env/is_success=0.9"))
    config = load_config(path, given, {})
    assert list(map(str, config.run.targets)) == ["return 475", "env/a <= 0.5", "env/b.c >= 1", "env/is_success >= 0.9"]
    assert load_config(path, dict([parse_argument("run.target", "env/b.c=none")]), {}).run.targets == [
        (("return", False), 400)
    ]
    (tmp_path / "again.toml").write_text(config.to_toml())
    assert load_config(tmp_path / "again.toml", {}, {}).run == config.run
    for text, error in {
        "is_success=1": "--target is_success: .* expected return or a metric of the environment, such as env/is_success",
        "env/a=high": "--target env/a: .*'high' is not allowed: expected a number",
        "env/a=nan": "--target env/a: .* is not allowed",
        "env/a": "expected NAME>=VALUE or NAME<=VALUE, in quotes",
        "=1": "expected NAME>=VALUE",
        "env/a=10": "env/a doesn't say whether lower or higher is better. Write --target 'env/a<=10'",
        "return<=1": "training increases the return",
    }.items():
        with pytest.raises(ConfigError, match=error):
            load_config(None, dict([parse_argument("run.target", text)]), {})


def test_none_is_no_value() -> None:
    assert parse_assignment("run.target_return=none") == ("run.target_return", None)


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
    assert parse_assignment("node.name=5") == ("node.name", "5")
    assert parse_assignment("run.directory=2024-05-01") == ("run.directory", "2024-05-01")


def test_options_name_existing_fields() -> None:
    known = {name for name, _ in fields()}
    assert set(OPTION_FIELDS.values()) <= known
    assert set(SECTIONS) == {name.partition(".")[0] for name in known} - {"preset"}
