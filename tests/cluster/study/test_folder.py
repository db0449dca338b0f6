"""A study's folder keeps its runs comparable when a later command continues or extends it."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.node.test_run_choice import launch_command, start_run
from zpala.cluster.study.comparability import Experiment
from zpala.cluster.study.folder import StudyFolder
from zpala.cluster.study.stored import study_in
from zpala.config.settings_source import SettingsSource
from zpala.errors import RunDirectoryError
from zpala.runs.manifest import SourceFile
from zpala.runs.study import StudySettings, read_study

STUDY = Path("study")


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def launch(
    variant="baseline", env="CartPole-v1", seed=1, nodes=1, own=None, shared=None, exit_code=0, code="first", **settings
):
    """Checks and lists one run as a command would, and leaves the files of its node. Returns its directory."""
    folder = StudyFolder(STUDY)
    directory = folder.add(variant, env, seed, has_only_seeds=False)
    shared = shared or {}
    settings = {name.replace("__", "."): value for name, value in settings.items()}
    named = settings | (own or {})
    of_run = {"environment.id": env, "run.seed": seed, "run.directory": str(directory)}
    command = launch_command(nodes, **of_run | shared | settings)
    sources = {"mine.py": SourceFile(path="/mine.py", checksum=code, text=code)} if code else {}
    command = replace(command, manifest=command.manifest.model_copy(update={"sources": sources}), is_seed=True)
    folder.check([Experiment(variant, named, shared, command.manifest, nodes)])
    with folder.opened(StudySettings(overrides=shared, variants={variant: named}, has_envs=True)):
        start_run(command, exit_code=exit_code)
    return directory


def test_later_commands_add_runs_and_keep_the_baseline_first():
    launch()
    launch("idea", "ALE/Pong-v5", algorithm__gamma=0.5)
    launch("idea", seed=2, algorithm__gamma=0.5)
    launch(env="ALE/Pong-v5")
    assert [str(run.directory) for run in read_study(STUDY)] == [
        "baseline/CartPole-v1/seed-1",
        "baseline/Pong/seed-1",
        "idea/Pong/seed-1",
        "idea/CartPole-v1/seed-2",
    ]


@pytest.mark.parametrize("other", [{}, {"seed": 2}, {"env": "Acrobot-v1"}])
@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"algorithm__gamma": 0.6}, "algorithm.gamma"),
        ({}, "algorithm.gamma"),
        ({"algorithm__gamma": 0.5, "node__num_envs": 3}, "node.num_envs"),
        ({"algorithm__gamma": 0.5, "code": "second"}, "mine.py"),
        ({"algorithm__gamma": 0.5, "nodes": 2}, "nodes 1 -> 2"),
    ],
)
def test_a_changed_variant_is_refused(other, settings, name):
    launch(algorithm__gamma=0.5)
    with pytest.raises(RunDirectoryError, match=name):
        launch(**other, **settings)


@pytest.mark.parametrize("env", ["CartPole-v1", "Acrobot-v1"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("run.total_env_steps", 20_000),
        ("algorithm.gamma", 0.5),
        ("environment.max_episode_steps", 9),
        ("node.num_envs", 3),
    ],
)
def test_a_new_variant_differs_only_in_what_a_variant_names(name, value, env):
    shared = {"run.total_env_steps": 1000}
    launch(shared=shared)
    with pytest.raises(RunDirectoryError, match=f"no variant names: {name}"):
        launch("idea", env, shared=shared | {name: value})
    launch("idea", env, shared=shared, **{name: value})
    launch("other", env, shared=shared, algorithm__lr=0.1)


def test_a_variant_that_names_one_argument_names_no_other():
    launch(shared={"environment.args.size": 3})
    with pytest.raises(RunDirectoryError, match=r"names: environment\.args\.size 3 -> 4\."):
        launch("idea", shared={"environment.args.size": 4}, environment__args__walls=True)


def test_a_preset_may_change_all_but_the_budget():
    launch()
    launch("ppo", preset="ppo-cartpole")
    with pytest.raises(RunDirectoryError, match=r"names: run\.total_env_steps 1000000 -> 100000\."):
        launch("sac", preset="sac-simulator")


def stored_study(trust=False, **fields):
    return study_in(STUDY, {}, SettingsSource("", fields, {}), trust=trust)


def test_the_folder_describes_the_study_of_all_its_commands():
    shared = {"run.total_env_steps": 1000}
    launch(shared=shared, algorithm__lr=0.1)
    launch("idea", "Acrobot-v1", seed=2, shared=shared | {"algorithm.lr": 0.2}, algorithm__gamma=0.5)
    study = stored_study(variants={"new": {"lr": 0.3}})
    assert (study.envs, study.seeds) == (["CartPole-v1", "Acrobot-v1"], [1, 2])
    shared["run.directory"] = str(STUDY)
    assert {variant.name: study.overrides_of(variant, None) for variant in study.variants} == {
        "baseline": shared | {"algorithm.lr": 0.1},
        "idea": shared | {"algorithm.lr": 0.2, "algorithm.gamma": 0.5},
        "new": shared | {"algorithm.lr": 0.3},
    }


def test_a_folder_adds_no_code_of_a_stranger():
    launch(environment__args__size=3)
    assert stored_study().variants[0].settings.values == {"environment.args.size": 3}
    file = STUDY / "study.json"
    file.write_text(
        file.read_text().replace(
            '"environment.args.size"', '"callbacks": ["theirs.py:Callback"], "environment.args.size"'
        )
    )
    launch("idea")
    with pytest.raises(RunDirectoryError, match=r"theirs\.py.*--trust"):
        stored_study()
    assert "run.callbacks" in stored_study(trust=True).variants[0].settings.values


def test_only_a_variant_with_its_own_nodes_may_have_another_number():
    launch("many", nodes=4, own={"nodes": 4})
    launch(nodes=2)
    assert StudyFolder(STUDY).earlier_nodes() == 2
    with pytest.raises(RunDirectoryError, match="-n"):
        launch("idea", nodes=3)


def test_a_failed_run_makes_room_for_its_fix_and_is_kept():
    launch(algorithm__gamma=0.5, exit_code=1)
    launch(algorithm__gamma=0.6)
    assert "gamma = 0.5" in (STUDY / "discarded/baseline/CartPole-v1/seed-1/config.toml").read_text()
    assert len(read_study(STUDY)) == 1


def test_the_seeds_of_a_folder_without_a_list_stay_where_they_are():
    start_run(launch_command(1, run__seed=3, run__directory="study/seed-3"))
    assert launch(seed=4) == STUDY / "baseline/CartPole-v1/seed-4"
    assert [(run.seed, run.directory.parts[0]) for run in read_study(STUDY)] == [(3, "seed-3"), (4, "baseline")]


def test_a_list_that_leaves_its_folder_is_refused():
    launch()
    file = STUDY / "study.json"
    file.write_text(file.read_text().replace("baseline/", "../"))
    with pytest.raises(RunDirectoryError, match=r"study\.json"):
        read_study(STUDY)


def test_a_new_default_for_the_nodes_does_not_end_a_study():
    launch()
    folder = StudyFolder(STUDY)
    upgraded = launch_command(1, node__games_per_core=3).manifest
    folder.check([Experiment("baseline", (), (), upgraded, 1)])
    with pytest.raises(RunDirectoryError, match="games_per_core"):
        folder.check([Experiment("baseline", ["node.games_per_core"], (), upgraded, 1)])


def test_a_new_comment_does_not_end_a_study():
    assert launch() == launch(code="first  # a comment")
    assert not (STUDY / "discarded").exists()
