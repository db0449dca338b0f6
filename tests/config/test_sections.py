"""The settings themselves: schedules, paths, descriptions, and settings that depend on each other."""

import re
from pathlib import Path

import pytest

from tests.config.helpers import error_of, write
from zpala.config.cli_options import parse_assignment
from zpala.config.precedence import load_config
from zpala.config.sections import Config, fields
from zpala.errors import ConfigError
from zpala.rl.algorithm_lookup import ALGORITHMS
from zpala.rl.algorithms.a2c import A2CSettings
from zpala.rl.algorithms.sac import SACSettings
from zpala.rl.learning.hyperparameters import Schedule, check_functions, value_at, warn_of_rising_functions


def test_a_configuration_can_be_built_in_python() -> None:
    assert Config(algorithm=SACSettings(lr=1e-3)).algorithm.lr == 1e-3


@pytest.mark.parametrize(
    ("schedule", "values"),
    [(0.2, [0.2, 0.2, 0.2, 0.2]), ((1.0, 0.0), [1.0, 0.75, 0.5, 0.0]), ((1.0, 0.2, 0.5), [1.0, 0.6, 0.2, 0.2])],
)
def test_a_schedule_is_a_straight_line(schedule: Schedule, values: list[float]) -> None:
    assert [value_at(schedule, progress) for progress in (0.0, 0.25, 0.5, 1.0)] == pytest.approx(values)


def test_a_schedule_may_be_a_function_of_the_progress(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def falls(progress):\n    return 0.5 * (1 - progress) ** 2\n")
    for name, field in (("a2c", "lr"), ("ppo", "entropy_coefficient"), ("ppo", "clip_range"), ("dqn", "epsilon")):
        settings = load_config(
            None, {"algorithm.name": name, f"algorithm.{field}": f"{tmp_path}/mine.py:falls"}
        ).algorithm
        assert [value_at(getattr(settings, field), progress) for progress in (0.0, 0.5, 1.0, 1.1)] == [
            0.5,
            0.125,
            0.0,
            0.0,
        ]
    assert dict([parse_assignment("algorithm.lr=mine.py:falls")]) == {"algorithm.lr": "mine.py:falls"}


@pytest.mark.parametrize(
    ("code", "warned"), [("1e-3 * p", True), ("1e-3 * (1 - p)", False), ("min(1e-3, p / 100)", False)]
)
def test_a_schedule_of_stable_baselines3_is_noticed(
    code: str, warned: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "mine.py").write_text(f"def f(p):\n    return {code}\n")
    warn_of_rising_functions(A2CSettings(lr=f"{tmp_path}/mine.py:f"))
    assert ("algorithm.lr" in caplog.text) == warned


@pytest.mark.parametrize(
    ("code", "words"),
    [
        ("1 / (0.5 - p)", "mine.py:f raised ZeroDivisionError for the progress 0.5: division by zero"),
        ("0.5 - p", "mine.py:f returned -0.01"),
        ("float('nan')", "mine.py:f returned nan for the progress 0, not a finite number of 0 or more"),
        ("None", "mine.py:f raised TypeError for the progress 0"),
    ],
)
def test_a_function_that_is_no_schedule_is_rejected_when_training_starts(code: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(f"def f(p):\n    return {code}\n")
    with pytest.raises(ValueError, match=r"^algorithm\.lr: " + re.escape(words)):
        check_functions(A2CSettings(lr=f"{tmp_path}/mine.py:f"))
    with pytest.raises(ValueError, match=r"^algorithm\.entropy_coefficient: .*has no 'g'"):
        check_functions(A2CSettings(entropy_coefficient=f"{tmp_path}/mine.py:g"))


def test_an_environment_of_a_file_is_named_by_its_absolute_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    config = load_config(None, {"environment.id": "envs/mine.py:make"})
    assert config.environment.id == f"{tmp_path}/envs/mine.py:make"
    assert config.environment.label == "mine.py:make"
    for name in ("ALE/Pong-v5", "module:make", "CartPole-v1"):
        assert load_config(None, {"environment.id": name}).environment.id == name


def test_a_file_of_a_run_from_another_machine_is_found_below_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "envs").mkdir()
    for file in ("envs/mine.py", "mine.py"):
        (tmp_path / file).touch()

    def found(name: str) -> str:
        return load_config(None, {"environment.id": f"{name}:make"}).environment.id.removesuffix(":make")

    assert found("/home/other/envs/mine.py") == f"{tmp_path}/envs/mine.py"
    assert caplog.messages == [f"/home/other/envs/mine.py doesn't exist on this machine: using {tmp_path}/envs/mine.py"]
    assert found("/home/other/old/mine.py") == f"{tmp_path}/mine.py"
    assert found("/home/other/absent.py") == "/home/other/absent.py"
    assert found("absent/mine.py") == f"{tmp_path}/absent/mine.py"


def test_files_of_an_algorithm_and_a_topology_are_absolute_from_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("from zpala import A2C as Mine\n")
    config = load_config(None, {"algorithm.name": "./mine.py:Mine", "gossip.topology": "sub/../graph.edges"})
    assert config.algorithm.name == f"{tmp_path}/mine.py:Mine"
    assert config.gossip.topology == f"{tmp_path}/graph.edges"
    assert config.algorithm.label == "mine.py:Mine"
    monkeypatch.chdir("/")
    assert load_config(write(tmp_path, config.to_toml()), {}).algorithm.name == config.algorithm.name
    assert load_config(None, {"algorithm.name": "zpala:A2C"}).algorithm.label == "zpala:A2C"


def test_the_home_directory_in_every_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "mine.py").write_text("from zpala import A2C as Mine\n")
    run_file = write(tmp_path, '[run]\ndirectory = "~/runs/x"\n[node]\nkey = "~/n0.key"\n')
    config = load_config(run_file, {"environment.id": "~/envs/mine.py:make", "algorithm.name": "~/mine.py:Mine"})
    assert (config.run.directory, config.node.key) == (tmp_path / "runs/x", tmp_path / "n0.key")
    assert (config.environment.id, config.algorithm.name) == (
        f"{tmp_path}/envs/mine.py:make",
        f"{tmp_path}/mine.py:Mine",
    )


def test_without_a_home_directory_a_path_from_there_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)  # a container's user without an entry
    error = error_of(overrides={"run.directory": "~/x"})
    assert error.startswith("--run-dir")
    assert "needs the variable HOME" in error


@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_field_has_one_line_of_description_and_is_read(name: str) -> None:
    package = Path(__file__).parents[2] / "zpala"
    sources = "\n".join(path.read_text() for path in package.rglob("*.py"))
    for key, field in fields(ALGORITHMS[name].Settings):
        assert str(field.description).endswith("."), key
        section, _, short = key.partition(".")
        if section not in ("gossip", "network", "environment", "preset"):  # these are handed over as a whole
            assert re.search(rf"\.{short}\b|\"{short}\"", sources), f"{key} is a setting that nothing reads"


def test_settings_of_evaluations_need_their_interval() -> None:
    with pytest.raises(ConfigError, match=r"--set run.eval_patience.*eval_patience has no effect without eval_every"):
        load_config(None, {"run.eval_patience": 3})
    config = load_config(None, {"run.eval_every": 100, "run.eval_args.size": 3})
    assert config.run.eval_args == {"size": 3}
