"""A repeated command continues its run after a preset has changed."""

import shutil
from pathlib import Path

import pytest

from tests.node.test_run_choice import start_run
from zpala.cluster.launch import settings_of_launch
from zpala.config import toml_files
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.node.setup.run_choice import Invocation, choose_run, resumed_launch
from zpala.node.start import settings_of_node
from zpala.runs.directory import LaunchInfo, LaunchMethod, ResumeMode
from zpala.runs.manifest import add_revision, make_manifest, read_revisions

HOSTS = "n0 127.0.0.1:5670\n"
BEFORE = "[algorithm]\ngamma = 0.9\n"
AFTER = "[algorithm]\ngamma = 0.8\n[environment]\nmax_episode_steps = 50\n"


@pytest.fixture(autouse=True)
def preset(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(toml_files, "_PRESETS", tmp_path)
    (tmp_path / "mine.toml").write_text(BEFORE)
    return tmp_path / "mine.toml"


def settings(
    given: dict[str, object] | None = None,
    nodes: int | None = None,
    resume: bool | None = None,
    seeds: tuple[int, ...] | None = None,
) -> Config:
    overrides = {"preset": "mine", **(given or {})}
    return settings_of_launch(load_config(None, overrides), nodes, resume=resume, seeds=seeds)


def launch_of(config: Config) -> Invocation:
    facts = LaunchInfo(launcher=LaunchMethod.LOCAL, nodes=1)
    return Invocation(config, make_manifest(config, None), HOSTS, None, facts=facts)


def values(config: Config) -> tuple[object, object]:
    return config.values()["algorithm.gamma"], config.values()["environment.max_episode_steps"]


@pytest.mark.parametrize("given", [{}, {"run.total_env_steps": 5000}], ids=["default", "given"])
def test_a_time_replaces_the_default_budget_of_an_earlier_run_but_not_a_given_one(given: dict[str, object]) -> None:
    run = start_run(launch_of(settings(given)))
    resumed, _ = resumed_launch(run, {"run.time": "1m"}, trust=False)
    repeated = settings({**given, "run.time": "1m", "run.directory": str(run)})
    assert resumed.run.budget == repeated.run.budget == (given.get("run.total_env_steps"), 60)


def test_a_run_keeps_its_values_through_every_later_resume(preset: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = start_run(launch_of(settings()))
    preset.write_text(AFTER)
    assert values(resumed_launch(run, {}, trust=False)[0]) == (0.9, None)
    for _ in range(2):
        config = settings()
        assert values(config) == (0.9, None)
        assert values(load_config(toml_files.toml_source(config.to_toml(), ""), {}, is_stored=True)) == (0.9, None)
        assert choose_run(launch_of(config), ResumeMode.UNFINISHED) == run
        add_revision(run / "nodes/n0", make_manifest(config, None))
    assert f"{run} began with other defaults" in caplog.text


def test_a_run_that_is_older_than_a_setting_gets_its_default(preset: Path) -> None:
    command = launch_of(settings())
    del command.manifest.settings["environment.max_episode_steps"]
    start_run(command)
    preset.write_text(AFTER)
    assert values(settings()) == (0.9, None)


def test_another_command_gets_todays_preset(preset: Path) -> None:
    start_run(launch_of(settings()))
    preset.write_text(AFTER)
    assert values(settings({"algorithm.gamma": 0.8})) == (0.8, 50)
    assert values(settings({"algorithm.lr": 0.1})) == (0.8, 50)
    assert values(settings(nodes=2)) == (0.8, 50)
    assert values(settings(resume=False)) == (0.8, 50)


def test_a_finished_run_and_a_chosen_value_are_not_taken_over(preset: Path) -> None:
    start_run(launch_of(settings()), reason="budget")
    start_run(launch_of(settings({"algorithm.gamma": 0.5})))
    changed_later = start_run(launch_of(settings()))
    add_revision(changed_later / "nodes/n0", make_manifest(settings({"algorithm.gamma": 0.6}), None))
    preset.write_text(AFTER)
    assert values(settings()) == (0.8, 50)
    assert values(settings({"algorithm.gamma": 0.5})) == (0.5, None)


def test_all_seeds_get_the_values_of_the_unfinished_one(preset: Path) -> None:
    start_run(launch_of(settings({"run.seed": 2})))
    preset.write_text(AFTER)
    config = settings(seeds=(1, 2, 3))
    assert (values(config), config.run.directory) == ((0.9, None), None)


def test_a_node_keeps_the_values_of_its_run(preset: Path) -> None:
    hosts = Path("hosts.txt")
    hosts.write_text(HOSTS)
    config = settings()
    run = start_run(Invocation(config, make_manifest(config, None), HOSTS, "n0"))
    shutil.copytree(run, "named")
    preset.write_text(AFTER)
    assert values(settings_of_node(None, {"preset": "mine"}, hosts, ResumeMode.UNFINISHED)) == (0.9, None)
    assert values(settings_of_node(None, {"preset": "mine"}, hosts, ResumeMode.NEVER)) == (0.8, 50)
    changed = {"preset": "mine", "algorithm.lr": 0.1}
    assert values(settings_of_node(None, changed, Path("dir:named"), ResumeMode.UNFINISHED)) == (0.9, None)
    assert values(settings_of_node(None, {**changed, "run.directory": "named"}, hosts, ResumeMode.AUTO)) == (0.9, None)


def end_by_time(config: Config, env_steps: int) -> Path:
    """Leaves a run that has spent the time of ``config`` after ``env_steps``."""
    budget = config.run.budget
    state = {"budget": budget.env_steps, "budget_s": budget.time_s}
    return start_run(launch_of(config), reason="budget", steps=env_steps, state=state)


def test_a_repeated_command_gives_a_run_its_time_again_until_it_has_its_env_steps() -> None:
    given: dict[str, object] = {"run.total_env_steps": 5000, "run.time": "1m"}
    run = end_by_time(settings(given), 1000)
    assert settings(given, seeds=()).run.time == settings(given, resume=False).run.time == "1m"
    assert settings(given | {"run.time": "3m"}).run.directory is None
    assert start_run(launch_of(settings(given)), steps=1500) == run  # A signal stops it.
    assert settings(given).run.time == "2m"
    assert end_by_time(settings(given), 2000) == run
    assert settings(given).run.time == "3m"
    assert end_by_time(settings(given), 5000) == run
    assert (settings(given).run.time, settings(given).run.directory) == ("1m", None)


def test_a_run_adds_no_code_to_the_command() -> None:
    command = launch_of(settings())
    command.manifest.settings["run.callbacks"] = ["theirs.py:Callback"]
    run = start_run(command)
    assert "run.callbacks" not in read_revisions(run / "nodes/n0")[0].given
    assert settings({"run.directory": str(run)}).run.callbacks == ()


def test_an_atari_game_keeps_its_default_preset_after_the_network_has_changed(tmp_path: Path) -> None:
    game = {"environment.id": "PongNoFrameskip-v4"}
    (tmp_path / "pala.toml").write_text(f"{BEFORE}[network]\nname = 'nips_cnn'\n")
    run = start_run(launch_of(load_config(None, game)))
    (tmp_path / "pala.toml").write_text(f"{BEFORE}[network]\nname = 'small_cnn'\n")
    config = settings_of_launch(load_config(None, game), None, resume=None)
    assert choose_run(launch_of(config), ResumeMode.UNFINISHED) == run
