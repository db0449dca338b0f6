"""The run file: precedence, types, the text of errors, and presets."""

from __future__ import annotations

import math
import re
import tomllib
from pathlib import Path
from pprint import pformat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zpala.config.options_and_variables import OPTION_FIELDS, parse_argument, parse_assignment, parse_value
from zpala.config.precedence import load_config
from zpala.config.sections import SECTIONS, Config, fields
from zpala.config.toml_files import key_lines, preset_names, toml_source, toml_value
from zpala.errors import ConfigError
from zpala.rl.algorithms.a2c import A2CSettings
from zpala.rl.algorithms.dqn import DQNSettings
from zpala.rl.algorithms.ppo import PPOSettings
from zpala.rl.algorithms.sac import SACSettings
from zpala.rl.environments.make import environment_spec
from zpala.rl.learning.hyperparameters import Schedule, check_functions, value_at
from zpala.rl.learning.optimizers import optimizer_settings
from zpala.rl.models.networks import build_network
from zpala.rl.registry import ALGORITHMS

PRESETS = Path(__file__).parents[2] / "zpala/config/presets"


def error_of(path: Path | None = None, overrides: dict[str, object] | None = None, environ: dict[str, str] | None = None) -> str:
    with pytest.raises(ConfigError) as caught:
        load_config(path, overrides or {}, environ or {})
    text = str(caught.value)
    assert "\n" not in text, "an error is one paragraph"
    return text


def write(directory: Path, text: str) -> Path:
    path = directory / "run.toml"
    path.write_text(text, encoding="utf-8")
    return path


# ------------------------------------------------------------------------------------------------------------------ precedence


def test_each_source_wins_over_the_ones_after_it(tmp_path: Path) -> None:
    run_file = write(tmp_path, 'preset = "ppo-cartpole"\n[algorithm]\nnum_steps = 20\n[environment]\nnum_envs = 3\n')
    assert load_config(None, {"algorithm.name": "ppo"}, {}).algorithm.num_steps == PPOSettings().num_steps != 32
    from_preset = load_config(None, {"preset": "ppo-cartpole"}, {})
    assert from_preset.algorithm.num_steps == 32
    from_file = load_config(run_file, {}, {})
    assert (from_file.algorithm.num_steps, from_file.environment.num_envs, from_file.algorithm.gamma) == (20, 3, 0.98)
    from_variable = load_config(run_file, {}, {"ZPALA_NUM_STEPS": "30"})
    assert (from_variable.algorithm.num_steps, from_variable.environment.num_envs) == (30, 3)
    from_option = load_config(run_file, {"algorithm.num_steps": 40}, {"ZPALA_NUM_STEPS": "30", "ZPALA_NUM_ENVS": "5"})
    assert (from_option.algorithm.num_steps, from_option.environment.num_envs) == (40, 5)


def test_the_preset_itself_follows_the_precedence(tmp_path: Path) -> None:
    run_file = write(tmp_path, 'preset = "cartpole"\n')
    assert load_config(run_file, {}, {"ZPALA_PRESET": "gala"}).preset == "gala"
    assert load_config(run_file, {"preset": "paac"}, {"ZPALA_PRESET": "gala"}).algorithm.lr == (0.0224, 0.0)


def test_an_algorithm_has_its_own_defaults_in_every_section() -> None:
    config = load_config(None, {"algorithm.name": "sac"}, {})
    assert config.algorithm == SACSettings()
    assert (config.environment.num_envs, config.network.hidden_sizes, config.network.activation) == (1, (256, 256), "relu")


def test_another_algorithm_starts_from_its_own_defaults(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The values of preset and run file were chosen for A2C. Those of the command line stay, and so does what describes the task."""
    run_file = write(tmp_path, 'preset = "cartpole"\n[run]\nseed = 7\n[algorithm]\ngamma = 0.9\n[environment]\nworkers = 2\n')
    config = load_config(run_file, {"algorithm.name": "dqn", "algorithm.batch_size": 64}, {})
    assert config.algorithm == DQNSettings(batch_size=64)
    assert (config.network.hidden_sizes, config.environment.num_envs) == ((64, 64), 16)
    assert (config.run.seed, config.environment.workers, config.network.name) == (7, 2, "mlp")
    (message,) = caplog.messages
    assert message.startswith(f"dqn starts from its own defaults. Not used: the values for a2c in {run_file} and preset cartpole (")
    assert "algorithm.gamma" in message
    caplog.clear()
    again = load_config(write(tmp_path, config.to_toml()), {}, {})  # as the nodes of ``launch`` read it
    assert again == config
    assert not caplog.messages


def test_a_configuration_can_be_built_in_python() -> None:
    assert Config(algorithm={"name": "dqn", "batch_size": 64}).algorithm == DQNSettings(batch_size=64)
    assert Config(algorithm=SACSettings(lr=1e-3)).algorithm.lr == 1e-3
    with pytest.raises(ValueError, match="epochs"):
        Config(algorithm={"name": "dqn", "epochs": 4})


def test_a_subclass_keeps_the_values_for_its_parent(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "mine.py").write_text("from zpala.rl.algorithms.ppo import PPO\n\n\nclass Mine(PPO): ...\n")
    config = load_config(None, {"preset": "ppo-cartpole", "algorithm.name": f"{tmp_path}/mine.py:Mine"}, {})
    assert (config.algorithm.num_steps, config.algorithm.gamma) == (32, 0.98)
    assert not caplog.messages


def test_a_run_file_without_an_algorithm_is_for_all(tmp_path: Path) -> None:
    assert load_config(write(tmp_path, "[algorithm]\ngamma = 0.9\n"), {"algorithm.name": "ppo"}, {}).algorithm.gamma == 0.9


def test_a_number_changes_only_the_start_of_a_schedule(tmp_path: Path) -> None:
    assert load_config(None, {"preset": "cartpole", "algorithm.lr": 0.1}, {}).algorithm.lr == (0.1, 0.0)
    assert load_config(None, {"algorithm.name": "dqn", "algorithm.epsilon": 0.5}, {}).algorithm == DQNSettings(epsilon=(0.5, 0.05, 0.1))
    assert load_config(None, {"algorithm.name": "ppo", "algorithm.lr": 0.1}, {}).algorithm.lr == 0.1
    constant = write(tmp_path, "[algorithm]\nlr = [0.2, 0.2]\n")
    assert load_config(constant, {"algorithm.lr": [0.3, 0.1]}, {}).algorithm.lr == (0.3, 0.1)


@pytest.mark.parametrize(
    ("schedule", "values"),
    [(0.2, [0.2, 0.2, 0.2, 0.2]), ((1.0, 0.0), [1.0, 0.75, 0.5, 0.0]), ((1.0, 0.2, 0.5), [1.0, 0.6, 0.2, 0.2])],
)
def test_a_schedule_is_a_straight_line(schedule: Schedule, values: list[float]) -> None:
    assert [value_at(schedule, progress) for progress in (0.0, 0.25, 0.5, 1.0)] == pytest.approx(values)


@pytest.mark.parametrize("schedule", ["fast", "[1]", "[1, 0, 0.5, 1]", "[0, 1]", "[1, -1]", "[1, 0, 0]", "[1, 0, 2]", "true"])
def test_a_schedule_that_is_none_is_rejected(schedule: str) -> None:
    error = error_of(overrides=dict([parse_assignment(f"algorithm.lr={schedule}")]))
    assert error.startswith("--lr (or --set algorithm.lr): algorithm.lr = ")
    assert re.search("expected a number|must exceed 0", error)


def test_a_schedule_may_be_a_function_of_the_progress(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def falls(progress):\n    return 0.5 * (1 - progress) ** 2\n")
    for name, field in (("a2c", "lr"), ("ppo", "entropy_coefficient"), ("ppo", "clip_range"), ("dqn", "epsilon")):
        settings = load_config(None, {"algorithm.name": name, f"algorithm.{field}": f"{tmp_path}/mine.py:falls"}, {}).algorithm
        assert [value_at(getattr(settings, field), progress) for progress in (0.0, 0.5, 1.0, 1.1)] == [0.5, 0.125, 0.0, 0.0]
    assert dict([parse_assignment("algorithm.lr=mine.py:falls")]) == {"algorithm.lr": "mine.py:falls"}


@pytest.mark.parametrize(
    ("code", "words"),
    [
        ("1 / (0.5 - p)", "mine.py:f raised ZeroDivisionError for the progress 0.5: float division by zero"),
        ("0.5 - p", "mine.py:f returned -0.01"),
        ("float('nan')", "mine.py:f returned nan for the progress 0, not a finite number of 0 or more"),
        ("None", "mine.py:f raised TypeError for the progress 0"),
    ],
)
def test_a_function_that_is_no_schedule_is_rejected_when_training_starts(code: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(f"def f(p):\n    return {code}\n")
    with pytest.raises(ValueError, match=r"^algorithm\.lr: " + re.escape(words)):
        check_functions(A2CSettings(lr=f"{tmp_path}/mine.py:f"))
    with pytest.raises(ValueError, match=r"^algorithm\.entropy_coefficient: .*has no function 'g'"):
        check_functions(A2CSettings(entropy_coefficient=f"{tmp_path}/mine.py:g"))


@pytest.mark.parametrize(
    ("key", "words"),
    [
        ("optimizer.lr", "unknown field 'optimizer.lr'. Did you mean algorithm.lr?"),
        ("algorithm.epochs", "unknown field 'epochs' in [algorithm] of a2c. It is a setting of ppo."),
        ("algorithm.gama", "unknown field 'gama' in [algorithm] of a2c. Did you mean gamma or name?"),
        ("algorithm.learning_rate", "unknown field 'learning_rate' in [algorithm] of a2c. Did you mean lr?"),
    ],
)
def test_a_setting_in_the_wrong_place_is_shown_its_place(key: str, words: str) -> None:
    assert error_of(overrides={key: 1}) == f"--set {key}: {words}"


def test_config_show_has_what_a_source_has_set_and_all_of_the_algorithm(tmp_path: Path) -> None:
    config = load_config(None, {"preset": "ppo-cartpole", "network.activation": "tanh", "gossip.topology": "ring"}, {})
    text = config.to_toml(everything=False)
    assert load_config(write(tmp_path, text), {}, {}) == config
    assert set(tomllib.loads(text)) == {"preset", "run", "environment", "network", "algorithm", "gossip"}
    assert tomllib.loads(text)["algorithm"].keys() == config.algorithm.model_dump(exclude_none=True).keys()


def test_arguments_of_the_environment_are_merged(tmp_path: Path) -> None:
    run_file = write(tmp_path, '[environment]\nargs = { size = 3, name = "a" }\n')
    config = load_config(run_file, {"environment.args.size": 8, "environment.args.deep": [1, 2]}, {})
    assert config.environment.args == {"size": 8, "name": "a", "deep": [1, 2]}


def test_a_variable_for_a_text_is_never_read_as_a_number() -> None:
    assert load_config(None, {}, {"ZPALA_NAME": "5"}).node.name == "5"


def test_a_variable_is_named_after_its_option(caplog: pytest.LogCaptureFixture) -> None:
    config = load_config(None, {}, {"ZPALA_MAX_STALENESS": "7", "ZPALA_GOSSIP": "false", "ZPALA_RUN_DIR": "runs/x"})
    assert (config.gossip.max_staleness, config.gossip.enabled, config.run.directory) == (7, False, Path("runs/x"))
    assert not caplog.messages


@pytest.mark.parametrize("variable", ["ZPALA_NODE_THREADS", "ZPALA_NODE_METRICS_PORT", "ZPALA_ALGORITHM_EPOCHS"])
def test_a_variable_named_after_a_field_is_ignored_with_a_warning(variable: str, caplog: pytest.LogCaptureFixture) -> None:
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
    assert load_config(None, {}, {"ZPALA_LOG_FORMAT": "json", "HOME": "/", **of_kubernetes}) == Config()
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


def test_targets_are_the_return_or_metrics_of_the_environment(tmp_path: Path) -> None:
    path = write(tmp_path, '[run]\ntarget_return = 400\ntarget = {"env/b.c" = 1}\n')
    given = dict(parse_argument("run.target", text) for text in ("return=475", "env/a=0.5"))
    config = load_config(path, given, {})
    assert config.run.targets == {"return": 475, "env/a": 0.5, "env/b.c": 1}
    assert load_config(path, dict([parse_argument("run.target", "env/b.c=none")]), {}).run.targets == {"return": 400}
    (tmp_path / "again.toml").write_text(config.to_toml())
    assert load_config(tmp_path / "again.toml", {}, {}).run == config.run
    for text, error in {
        "is_success=1": "--target is_success: .* expected return or a metric of the environment, such as env/is_success",
        "env/a=high": "--target env/a: .*'high' is not allowed: expected a number",
        "env/a=nan": "--target env/a: .* is not allowed",
        "env/a": "expected NAME=VALUE",
        "=1": "expected NAME=VALUE",
    }.items():
        with pytest.raises(ConfigError, match=error):
            load_config(None, dict([parse_argument("run.target", text)]), {})


def test_none_is_no_value() -> None:
    assert parse_assignment("run.target_return=none") == ("run.target_return", None)


def test_an_environment_of_a_file_is_named_by_its_absolute_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = load_config(None, {"environment.id": "envs/mine.py:make"}, {})
    assert config.environment.id == f"{tmp_path}/envs/mine.py:make"
    assert config.environment.label == "mine.py:make"
    for name in ("ALE/Pong-v5", "module:make", "CartPole-v1"):
        assert load_config(None, {"environment.id": name}, {}).environment.id == name


def test_a_file_of_a_run_from_another_machine_is_found_below_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "envs").mkdir()
    for file in ("envs/mine.py", "mine.py"):
        (tmp_path / file).touch()

    def found(name: str) -> str:
        return load_config(None, {"environment.id": f"{name}:make"}, {}).environment.id.removesuffix(":make")

    assert found("/home/other/envs/mine.py") == f"{tmp_path}/envs/mine.py"
    assert caplog.messages == [f"/home/other/envs/mine.py doesn't exist on this machine: using {tmp_path}/envs/mine.py"]
    assert found("/home/other/old/mine.py") == f"{tmp_path}/mine.py"
    assert found("/home/other/absent.py") == "/home/other/absent.py"
    assert found("absent/mine.py") == f"{tmp_path}/absent/mine.py"


def test_environment_arguments_are_named() -> None:
    assert parse_argument("environment.args", "size=8") == ("environment.args.size", 8)
    assert parse_assignment('environment.args={"size": 8}') == ("environment.args", {"size": 8})
    with pytest.raises(ConfigError, match="--env-arg 'size'"):
        parse_argument("environment.args", "size")


def test_files_of_an_algorithm_and_a_topology_are_absolute_from_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("from zpala import A2C as Mine\n")
    config = load_config(None, {"algorithm.name": "./mine.py:Mine", "gossip.topology": "sub/../graph.edges"}, {})
    assert config.algorithm.name == f"{tmp_path}/mine.py:Mine"
    assert config.gossip.topology == f"{tmp_path}/graph.edges"
    assert config.algorithm.label == "mine.py:Mine"
    monkeypatch.chdir("/")
    assert load_config(write(tmp_path, config.to_toml()), {}, {}).algorithm.name == config.algorithm.name
    assert load_config(None, {"algorithm.name": "zpala:A2C"}, {}).algorithm.label == "zpala:A2C"


@pytest.mark.parametrize("name", ["pp", "mine.py", ":Mine"])
def test_a_name_that_is_no_algorithm_offers_what_there_is(name: str) -> None:
    text = error_of(overrides={"algorithm.name": name})
    assert text.startswith("--algorithm (or --set algorithm.name): algorithm.name: ")
    assert "path/to/mine.py:Class or module:Class" in text


# --------------------------------------------------------------------------------------------------------------------- errors


def test_an_unknown_field_names_file_line_and_the_closest_field(tmp_path: Path) -> None:
    run_file = write(tmp_path, "[run]\nseed = 3\n\n[gossip]\n# a comment\nmax_stalness = 3\n")
    text = error_of(run_file)
    assert text.startswith(f"{run_file}, line 6: ")
    assert "[gossip]" in text
    assert "max_staleness" in text


def test_an_unknown_section_offers_the_closest(tmp_path: Path) -> None:
    text = error_of(write(tmp_path, "[gosip]\nmax_staleness = 3\n"))
    assert "line 2" in text
    assert "gossip" in text


def test_a_field_outside_its_section_is_shown_its_section(tmp_path: Path) -> None:
    assert "Did you mean gossip.max_staleness?" in error_of(write(tmp_path, "max_staleness = 3\n"))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('max_staleness = "3"', ["gossip.max_staleness", "'3'", "whole number"]),
        ("max_staleness = 0", ["gossip.max_staleness", "0", "greater than or equal to 1"]),
        ("max_staleness = true", ["gossip.max_staleness", "True", "whole number"]),
        ("max_staleness = 1.5", ["gossip.max_staleness", "1.5", "whole number"]),
        ('wait_for = "most"', ["gossip.wait_for", '"all"']),
        ('enabled = "yes"', ["gossip.enabled", "true or false"]),
        ("max_share = nan", ["gossip.max_share", "nan"]),
        ("dead_s = inf", ["gossip.dead_s", "inf"]),
    ],
)
def test_a_wrong_value_names_line_field_value_and_what_is_allowed(tmp_path: Path, line: str, words: list[str]) -> None:
    text = error_of(write(tmp_path, f"[gossip]\n\n{line}\n"))
    assert "run.toml, line 3" in text
    for word in words:
        assert word in text


def test_the_error_for_a_missing_device_lists_the_existing_ones() -> None:
    text = error_of(overrides={"node.device": "gpu"})
    assert text.startswith("--device")
    assert '"cuda"' in text


def test_errors_name_the_option_or_the_variable() -> None:
    assert error_of(overrides={"algorithm.lr": "fast"}).startswith("--lr ")
    assert error_of(overrides={"gossip.dead_s": "long"}).startswith("--set gossip.dead_s")
    assert error_of(environ={"ZPALA_LR": "fast"}).startswith("environment variable ZPALA_LR")
    assert error_of(overrides={"network.hidden_sizes": 64}).partition(": expected ")[2].startswith("a list of numbers. (")
    assert "at most 1" in error_of(overrides={"algorithm.name": "dqn", "algorithm.epsilon": [1.0, 2.0]})


def test_a_preset_that_does_not_exist(tmp_path: Path) -> None:
    assert "Did you mean cartpole or " in error_of(write(tmp_path, 'preset = "cartpol"\n'))
    assert error_of(overrides={"preset": "x"}).startswith("--preset")


def test_a_file_that_is_missing_broken_or_binary(tmp_path: Path) -> None:
    assert "cannot read" in error_of(tmp_path / "absent.toml")
    assert "invalid TOML" in error_of(write(tmp_path, "[run]\nseed = = 3\n"))
    (tmp_path / "run.toml").write_bytes(b"\xff\xfe\x00")
    assert "UTF-8" in error_of(tmp_path / "run.toml")


def test_a_section_that_is_no_table(tmp_path: Path) -> None:
    assert "Write [gossip]" in error_of(write(tmp_path, "gossip = 3\n"))


def test_lines_of_keys_in_all_their_spellings() -> None:
    text = 'preset = "a"\n[run] # c\nseed = 1\n[ gossip ]\n\n"topology" = "x"\nnode.device = 3\n'
    lines = key_lines(text)
    assert lines == {"preset": 1, "run": 2, "run.seed": 3, "gossip": 4, "gossip.topology": 6, "gossip.node.device": 7}


# ------------------------------------------------------------------------------------------------------------ writing, presets


@pytest.mark.parametrize("preset", [None, *preset_names()])
def test_what_is_written_loads_to_the_same_configuration(tmp_path: Path, preset: str | None) -> None:
    overrides: dict[str, object] = {
        "environment.args.path": 'a "b"\\\n\u00e4',
        "environment.args.n": [1, [2.5, True]],
        "environment.args.d": {"x y": 1},
    }
    config = load_config(None, {**overrides, **({"preset": preset} if preset else {}), "run.directory": "runs/x"}, {})
    path = write(tmp_path, config.to_toml())
    assert load_config(path, {}, {}) == config


def values(texts: st.SearchStrategy[str], others: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    """None, numbers and the like, and lists and tables of them."""
    single = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_subnormal=False) | texts | others
    return st.recursive(single, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3), max_leaves=5)


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(st.dictionaries(st.sampled_from("abc"), values(st.text(), st.dates())))
def test_arguments_survive_the_run_file_that_nodes_read(args: dict[str, object]) -> None:
    """``launch`` writes it, its nodes and ``eval`` read it."""
    config = load_config(None, {f"environment.args.{name}": value for name, value in args.items()}, {})
    loaded = toml_source(config.to_toml(), "config.toml").values["environment.args"]
    assert pformat(loaded) == pformat(args)  # tells 1 from 1.0 and True, and sorts the keys, which have no order in TOML


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(values(st.text(), st.nothing()))
def test_a_value_survives_the_option_of_a_child_process(value: object) -> None:
    assert repr(parse_value(toml_value(value))) == repr(value)


@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(values(st.text("a\u00e4 1#,=[]{}"), st.nothing()))
def test_what_python_prints_can_be_typed(value: object) -> None:
    assert repr(parse_value(repr([value]))) == repr([value])


@pytest.mark.parametrize(
    ("text", "words"),
    [("{1: 2}", "keys of a table must be strings, not 1"), ("{('a', 'b'): 2}", "must be strings"), ("\udcff", "not valid UTF-8")],
)
def test_an_argument_that_no_run_file_can_hold_is_rejected(text: str, words: str) -> None:
    error = error_of(overrides=dict([parse_argument("environment.args", f"x={text}")]))
    assert error.startswith("--env-arg x: ")
    assert words in error


def test_a_run_file_can_unset_what_its_preset_sets(tmp_path: Path) -> None:
    config = load_config(write(tmp_path, "[run]\ntarget_return = {none = true}\n[environment.args]\ngoal = {none = true}\n"), {}, {})
    assert (config.run.target_return, config.environment.args) == (None, {"goal": None})


def test_a_text_that_looks_like_something_else_is_the_text_of_its_field() -> None:
    assert parse_assignment("node.name=5") == ("node.name", "5")
    assert parse_assignment("run.directory=2024-05-01") == ("run.directory", "2024-05-01")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_run_file_of_a_windows_editor(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "run.toml"
    path.write_bytes('preset = "cartpole"\r\n[environment.args]\nname = "\u00e4"\r\n'.encode(encoding))
    config = load_config(path, {}, {})
    assert (config.preset, config.environment.args) == ("cartpole", {"name": "\u00e4"})
    path.write_bytes('preset = "cartpole"'.encode("utf-16-le"))  # without its mark
    assert "not UTF-8 text. Save it as UTF-8" in error_of(path)


def test_the_home_directory_in_every_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "mine.py").write_text("from zpala import A2C as Mine\n")
    run_file = write(tmp_path, '[run]\ndirectory = "~/runs/x"\n[node]\nkey = "~/n0.key"\n')
    config = load_config(run_file, {"environment.id": "~/envs/mine.py:make", "algorithm.name": "~/mine.py:Mine"}, {})
    assert (config.run.directory, config.node.key) == (tmp_path / "runs/x", tmp_path / "n0.key")
    assert (config.environment.id, config.algorithm.name) == (f"{tmp_path}/envs/mine.py:make", f"{tmp_path}/mine.py:Mine")


def test_without_a_home_directory_a_path_from_there_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)  # a container's user without an entry
    error = error_of(overrides={"run.directory": "~/x"})
    assert error.startswith("--run-dir")
    assert "needs the variable HOME" in error


@pytest.mark.parametrize("name", preset_names())
def test_every_value_of_a_preset_has_its_source_beside_it(name: str) -> None:
    for line in (PRESETS / f"{name}.toml").read_text().splitlines():
        if "=" in line and not line.startswith("#") and line != 'name = "a2c"':
            assert re.search(r"=.*\S\s+# \S", line), line


def test_presets_set_no_field_that_a_run_file_could_not_unset() -> None:
    optional = {name for name, field in fields() if field.default is None}
    for name in preset_names():
        tree = tomllib.loads((PRESETS / f"{name}.toml").read_text())
        assert not {f"{section}.{field}" for section, table in tree.items() for field in table} & optional


def test_gala_and_paac_differ_where_their_optimisers_do() -> None:
    gala, paac = (optimizer_settings(load_config(None, {"preset": name}, {}).algorithm) for name in ("gala", "paac"))
    assert (gala.epsilon_inside_root, paac.epsilon_inside_root) == (False, True)
    assert (gala.initial_square_average, gala.epsilon) == (0.0, 1e-5)
    assert paac.initial_square_average == pytest.approx(1 / 5**2)
    assert paac.epsilon == pytest.approx(0.1 / 5**2)


def test_paac_has_the_network_of_its_code() -> None:
    """train.py: --arch is NIPS unless told otherwise; networks.py: 16 filters 8 x 8, 32 filters 4 x 4, 256 units; both heads on them."""
    paac = load_config(None, {"preset": "paac"}, {})
    n = paac.network
    spec = environment_spec(paac.environment.id, {}, paac.environment.atari_settings())
    network = build_network(spec, n.name, n.hidden_sizes, n.activation, False, 1, separate_critic=n.separate_critic)
    assert network.describe() == "nips_cnn 4-16-32-2592-256 relu, policy 6, value 1"


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_field_has_one_line_of_description_and_is_read(name: str) -> None:
    package = PRESETS.parent
    sources = "\n".join(path.read_text() for path in package.rglob("*.py"))
    for key, field in fields(ALGORITHMS[name].Settings):
        assert str(field.description).endswith("."), key
        section, _, short = key.partition(".")
        if section not in ("gossip", "network", "environment", "preset"):  # these are handed over as a whole
            assert re.search(rf"\.{short}\b|\"{short}\"", sources), f"{key} is a setting that nothing reads"


def test_options_name_existing_fields() -> None:
    known = {name for name, _ in fields()}
    assert set(OPTION_FIELDS.values()) <= known
    assert set(SECTIONS) == {name.partition(".")[0] for name in known} - {"preset"}


def test_settings_of_evaluations_need_their_interval() -> None:
    with pytest.raises(ConfigError, match=r"--eval-patience.*eval_patience has no effect without eval_every"):
        load_config(None, {"run.eval_patience": 3}, {})
    config = load_config(None, {"run.eval_every": 100, "run.eval_args.size": 3}, {})
    assert config.run.eval_args == {"size": 3}
