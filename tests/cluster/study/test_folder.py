"""A study's folder keeps its runs comparable when a later command continues or extends it."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.node.test_run_choice import launch_command, start_run
from zpala.cluster.study.folder import OWN_NODES, Experiment, StudyFolder
from zpala.errors import RunDirectoryError
from zpala.runs.manifest import SourceFile
from zpala.runs.study import read_study

STUDY = Path("study")


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def launch(variant="baseline", env="CartPole-v1", seed=1, nodes=1, given=(), exit_code=0, code="first", **settings):
    """Checks and lists one run as a command would, and leaves the files of its node. Returns its directory."""
    folder = StudyFolder(STUDY)
    directory = folder.add(variant, env, seed, has_only_seeds=False)
    command = launch_command(nodes, environment__id=env, run__seed=seed, run__directory=str(directory), **settings)
    names = {*given, *(name.replace("__", ".") for name in settings)}
    sources = {"mine.py": SourceFile(path="/mine.py", checksum=code, text=code)}
    command = replace(command, manifest=command.manifest.model_copy(update={"sources": sources}), is_seed=True)
    folder.check([Experiment(variant, names, command.manifest, nodes)])
    with folder.opened():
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


def test_only_a_variant_with_its_own_nodes_may_have_another_number():
    launch("many", nodes=4, given=[OWN_NODES])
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
    folder.check([Experiment("baseline", (), upgraded, 1)])
    with pytest.raises(RunDirectoryError, match="games_per_core"):
        folder.check([Experiment("baseline", ["node.games_per_core"], upgraded, 1)])


def test_a_new_comment_does_not_end_a_study():
    assert launch() == launch(code="first  # a comment")
    assert not (STUDY / "discarded").exists()
