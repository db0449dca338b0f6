"""Run files are read and written without loss."""

import tomllib
from pathlib import Path
from pprint import pformat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.config.helpers import error_of, values, write
from zpala.config.cli_options import parse_argument
from zpala.config.precedence import load_config
from zpala.config.toml_files import key_lines, preset_names, toml_source


def test_config_show_has_what_a_source_has_set_and_all_of_the_algorithm(tmp_path: Path) -> None:
    config = load_config(None, {"preset": "ppo-cartpole", "network.activation": "tanh", "gossip.topology": "ring"})
    text = config.to_toml(everything=False)
    assert load_config(write(tmp_path, text), {}) == config
    assert set(tomllib.loads(text)) == {"preset", "run", "environment", "network", "algorithm", "gossip"}
    assert tomllib.loads(text)["algorithm"].keys() == config.algorithm.model_dump(exclude_none=True).keys()


def test_a_file_that_is_missing_broken_or_binary(tmp_path: Path) -> None:
    assert "cannot read" in error_of(tmp_path / "absent.toml")
    assert "invalid TOML" in error_of(write(tmp_path, "[run]\nseed = = 3\n"))
    (tmp_path / "run.toml").write_bytes(b"\xff\xfe\x00")
    assert "UTF-8" in error_of(tmp_path / "run.toml")


def test_lines_of_keys_in_all_their_spellings() -> None:
    text = 'preset = "a"\n[run] # c\nseed = 1\n[ gossip ]\n\n"topology" = "x"\nnode.device = 3\n'
    lines = key_lines(text)
    assert lines == {"preset": 1, "run": 2, "run.seed": 3, "gossip": 4, "gossip.topology": 6, "gossip.node.device": 7}


@pytest.mark.parametrize("preset", [None, *preset_names()])
def test_what_is_written_loads_to_the_same_configuration(tmp_path: Path, preset: str | None) -> None:
    overrides: dict[str, object] = {
        "environment.args.path": 'a "b"\\\n\u00e4',
        "environment.args.n": [1, [2.5, True]],
        "environment.args.d": {"x y": 1},
    }
    config = load_config(None, {**overrides, **({"preset": preset} if preset else {}), "run.directory": "runs/x"})
    path = write(tmp_path, config.to_toml())
    assert load_config(path, {}) == config


@pytest.mark.slow
@settings(max_examples=100, deadline=None, derandomize=True, database=None)
@given(st.dictionaries(st.sampled_from("abc"), values(st.text(), st.dates())))
def test_arguments_survive_the_run_file_that_nodes_read(args: dict[str, object]) -> None:
    """``launch`` writes it, its nodes and ``eval`` read it."""
    config = load_config(None, {f"environment.args.{name}": value for name, value in args.items()})
    loaded = toml_source(config.to_toml(), "config.toml").values["environment.args"]
    # pformat tells 1 from 1.0 and True, and sorts the keys, which have no order in TOML.
    assert pformat(loaded) == pformat(args)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("{1: 2}", "keys of a table must be strings, not 1"),
        ("{('a', 'b'): 2}", "must be strings"),
        ("\udcff", "not valid UTF-8"),
    ],
)
def test_an_argument_that_no_run_file_can_hold_is_rejected(text: str, words: str) -> None:
    error = error_of(overrides=dict([parse_argument("environment.args", f"x={text}")]))
    assert error.startswith("--env-arg x: ")
    assert words in error


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_run_file_of_a_windows_editor(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "run.toml"
    path.write_bytes('preset = "cartpole"\r\n[environment.args]\nname = "\u00e4"\r\n'.encode(encoding))
    config = load_config(path, {})
    assert (config.preset, config.environment.args) == ("cartpole", {"name": "\u00e4"})
    path.write_bytes('preset = "cartpole"'.encode("utf-16-le"))  # without its mark
    assert "not UTF-8 text. Save it as UTF-8" in error_of(path)


@pytest.mark.parametrize("value", ["[" * 60 + "]" * 60, "[" * 5000 + "]" * 5000, "{a" + ".a" * 900 + " = 1}"], ids=len)
def test_a_value_that_is_nested_too_deeply_is_refused(tmp_path, value):
    error = error_of(write(tmp_path, f"[environment]\nargs = {{ grid = {value} }}"))
    assert "run.toml" in error
    assert "more than 50 levels" in error


def test_a_file_without_end_is_refused():
    assert "at most 64 MiB" in error_of(Path("/dev/zero"))
