"""Runs that earlier releases really wrote open, play and resume; ``older_formats/write.py`` has trained them.

Format 5 is from the commit 014fc4da with Python 3.11, format 6 from 9c319059 and format 7 from 5daa475e with 3.14.
"""

import json
import platform
import signal
import tarfile
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch

import zpala
from tests.end_to_end.processes import Processes, log_of
from tests.environments.pools import started
from tests.runs.older_formats.write import RUNS, STUDY, actions, observations
from zpala.cli.results import export
from zpala.cluster.launch import settings_of_launch
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import ConfigError, ExitCode, RunDirectoryError
from zpala.node.setup.experience_log import read_earlier_runs
from zpala.node.setup.run_choice import has_finished
from zpala.node.state.init_from import weights
from zpala.rl.models.networks import build_network
from zpala.runs.checkpoints import archived_paths, best_checkpoint, load_checkpoint
from zpala.runs.code_trust import settings_for_resuming
from zpala.runs.directory import FORMAT_VERSION, OLDEST_FORMAT
from zpala.runs.manifest import Manifest, make_manifest, read_revisions, task_checksum
from zpala.runs.migrations import upgraded_settings

FOLDER = Path(__file__).with_name("older_formats")
ARCHIVES = {int(file.name.split(".")[0].removeprefix("format-")): file for file in FOLDER.glob("format-*.tar.xz")}
NAMED = """import gymnasium

def make():
    return gymnasium.make("CartPole-v1", max_episode_steps=30)

def lr(progress):
    return 1e-3 * (1 - progress)
"""
PALA = {"environment.id": "game.py:Dot", "preset": "pala", "network.freeze": "trunk.convolution3"}
every_format = pytest.mark.parametrize("project", sorted(ARCHIVES), indirect=True)
format_5 = pytest.mark.parametrize("project", [5], indirect=True)
format_7 = pytest.mark.parametrize("project", [7], indirect=True)
every_run = pytest.mark.parametrize("name", RUNS)


@pytest.fixture
def project(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Unpacks the project of a format into the working directory, and returns what its own version read from it."""
    with tarfile.open(ARCHIVES[request.param]) as archive:
        archive.extractall(tmp_path, filter="data")
    (tmp_path / "named.py").write_text(NAMED)
    monkeypatch.chdir(tmp_path)
    results: dict[str, Any] = json.loads((tmp_path / "results.json").read_text())
    return results


def stored_manifest(name: str) -> Manifest:
    return read_revisions(Path("runs", name, "nodes/n0"))[0]


def named_env(name: str) -> str | None:
    return "named.py:make" if stored_manifest(name).other_python("environment.id") else None


def files_in(folder: str) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path(folder).rglob("*") if file.is_file()}


def as_numbered_run() -> Path:
    """Gives the run of pala the name that it would have without --run-dir."""
    return Path("runs/pala").rename(f"runs/game.py_Dot__pala__s1__{platform.node().partition('.')[0]}__001")


def repeated(**changes: object) -> dict[str, object]:
    """Returns the settings of the command that began the run of pala, with ``changes``."""
    overrides = {**PALA, **{name.replace("__", "."): value for name, value in changes.items()}}
    return settings_of_launch(load_config(None, overrides), None, resume=None).values()


def test_every_earlier_format_has_real_runs() -> None:
    assert sorted(ARCHIVES) == list(range(OLDEST_FORMAT, FORMAT_VERSION)), "see older_formats/write.py"
    assert OLDEST_FORMAT == 5
    assert max(file.stat().st_size for file in ARCHIVES.values()) < 3e6


@every_format
@every_run
def test_a_model_acts_as_in_its_own_version_and_no_file_changes(project: dict[str, Any], name: str) -> None:
    before = files_in("runs")
    for checkpoint, expected in ((None, "actions"), ("best", "best_actions")):
        policy = zpala.load_policy(f"runs/{name}", checkpoint=checkpoint, env=named_env(name), trust=True)
        np.testing.assert_allclose(actions(policy), project[name][expected], atol=1e-5)
    assert len(set(map(str, project[name]["actions"]))) > 1
    assert files_in("runs") == before


@every_format
def test_the_steps_are_those_that_their_own_version_read(project: dict[str, Any]) -> None:
    assert zpala.Run("runs/sac").steps()["reward"].tolist() == project["sac"]["rewards"]
    config = load_config(None, {"environment.id": "Pendulum-v1", "algorithm.name": "sac", "run.steps_from": "runs/sac"})
    imported = read_earlier_runs(config, started("Pendulum-v1", 1).format, task_checksum(config))
    assert sum(len(part.steps) for part in imported) == len(project["sac"]["rewards"])


@pytest.mark.parametrize("place", ["", "best", "nodes/n0", "nodes/n0/checkpoints/final"])
def test_a_run_of_format_4_names_the_commit_that_reads_it(tmp_path: Path, place: str) -> None:
    (tmp_path / "nodes/n0/checkpoints/final").mkdir(parents=True)
    (tmp_path / "nodes/n0/checkpoints/final/manifest.json").write_text("{}")  # It had the role of checksums.json.
    for folder in (tmp_path, tmp_path / "nodes/n0"):
        (folder / "run.json").write_text('{"format_version": 4, "versions": {"zpala": "0.4.0"}}')
    with pytest.raises(RunDirectoryError, match="commit dbca81d0"):
        zpala.load_policy(tmp_path / place)


@pytest.mark.slow
@every_format
def test_eval_plot_video_and_export_take_the_runs(project: dict[str, Any]) -> None:
    for name in RUNS:
        evaluation = zpala.evaluate(f"runs/{name}/best", episodes=2, env=named_env(name), trust=True)
        stored = json.loads(next(Path("runs", name).glob("nodes/*/checkpoints/best/evaluation.json")).read_text())
        assert evaluation.greedy == stored["greedy"]
    assert zpala.plot([f"runs/{name}" for name in RUNS], "curves.png").stat().st_size
    assert zpala.video("runs/pala", "pala.gif", trust=True).stat().st_size
    assert zpala.plot_episode("runs/lambda", "episode.png", env=named_env("lambda"), trust=True).stat().st_size
    export(Path("runs/lambda"), Path("lambda.onnx"), env=named_env("lambda"), trust=True)
    assert Path("lambda.onnx").stat().st_size


@every_format
@pytest.mark.parametrize("name", ["pala", "ppo", "sac"])
def test_a_resumed_run_has_the_settings_and_checksums_that_it_began_with(project: dict[str, Any], name: str) -> None:
    stored = stored_manifest(name)
    config = settings_for_resuming(Path("runs", name), {}, trust=True)
    now = make_manifest(config, None).continuing(stored)
    assert stored.differences(now) == {}
    state = load_checkpoint(Path("runs", name, "nodes/n0")).summary
    assert (now.task, now.evaluation_task) == (state.task, state.evaluation_task)
    assert now.samples_actions == (name == "pala" and stored.format_version >= 7)
    added = {key: value for key, value in now.settings.items() if key not in stored.settings}
    assert added.items() <= load_config(None, {"algorithm.name": config.algorithm.name}).values().items()


@every_format
def test_the_repeated_command_of_pala_has_the_settings_of_its_run(project: dict[str, Any]) -> None:
    resumed = make_manifest(settings_for_resuming(Path("runs/pala"), {}, trust=True), None)
    as_numbered_run()
    assert resumed.learning() == resumed.model_copy(update={"settings": repeated()}).learning()
    assert resumed.settings["algorithm.hold_steps"] is False


@format_7
def test_a_run_whose_option_declined_the_preset_continues_without_one(project: dict[str, Any]) -> None:
    def settings(given: dict[str, object]) -> Config:
        return settings_of_launch(load_config(None, {"environment.id": "Pendulum-v1", **given}), None, resume=None)

    stored = stored_manifest("tuned")
    run = Path("runs/tuned").rename(f"runs/Pendulum-v1__default__s1__{platform.node().partition('.')[0]}__001")
    config = settings({"algorithm.lr": 1e-3, "network.hidden_sizes": [8]})
    assert (config.run.directory, config.algorithm.name) == (run, "a2c")
    assert stored.differences(make_manifest(config, None)) == {}
    assert settings({"algorithm.lr": 1e-3}).given.is_preset_open


@format_7
def test_sac_keeps_its_earlier_default_budget(project: dict[str, Any]) -> None:
    given = {"environment.id": "Pendulum-v1", "algorithm.name": "sac", "run.directory": "runs/sac"}
    assert settings_of_launch(load_config(None, given), None, resume=None).run.total_env_steps == 1_000_000


@pytest.mark.slow
@format_7
@pytest.mark.parametrize(
    "call", [STUDY | {"run_dir": "runs/study"}, {"run_file": "runs/study"}], ids=["call", "folder"]
)
def test_a_study_continues_with_its_settings(project: dict[str, Any], call: dict[str, Any]) -> None:
    finished = files_in("runs/study/baseline/CartPole-v1/seed-1")
    began = {name: stored_manifest(f"study/{name}/CartPole-v1/seed-1") for name in STUDY["variants"]}
    study = zpala.train(**call)
    assert files_in("runs/study/baseline/CartPole-v1/seed-1") == finished
    assert len(study.runs()) == 4
    for (variant, _, _), run in study.runs().items():
        assert began[variant].differences(read_revisions(run / "nodes/n0")[-1]).keys() <= {"run.seed"}
        assert has_finished(run.path)
    assert "resuming from" in log_of(study / "low/CartPole-v1/seed-1/nodes/n0")
    assert "low" in study.evaluate(episodes=2).table()


@format_5
def test_pala_of_format_5_keeps_its_network_and_its_scaling(project: dict[str, Any]) -> None:
    run = as_numbered_run()
    expected = {
        "run.directory": str(run),
        "network.name": "plain_cnn",
        "algorithm.scale_with_nodes": "growing_batch",
        "algorithm.entropy_bonus_below": None,
        "algorithm.value_coefficient": 0.5,
    }
    assert expected.items() <= repeated().items()
    assert expected.items() <= repeated(network__name="small_cnn", algorithm__scale_with_nodes=True).items()
    assert repeated(algorithm__gamma=0.9)["network.name"] == "small_cnn"  # That is a new run.
    restarted = repeated(algorithm__gamma=0.9, run__init_from=str(run), run__init_state=True)
    assert (restarted["network.name"], restarted["run.directory"]) == ("plain_cnn", None)


@format_5
@pytest.mark.parametrize(
    ("observation", "workers", "changes", "rule"),
    [
        ("Box[4] from -1 to 1", 0, {}, True),
        ("Box[4] from -1 to 1", 2, {}, "growing_batch"),
        ("Box[40, 40] from 0 to 1", 0, {}, "growing_batch"),
        ("Box[40, 40] from -inf to inf", 0, {}, True),
        ("Box[4] from -1 to 1", 2, {"algorithm.optimizer": "adam"}, True),
        ("Box[4] from -1 to 1", 2, {"algorithm.epochs": 4}, True),
        ("Box[4] from -1 to 1", 2, {"algorithm.scale_with_nodes": False}, False),
    ],
)
def test_format_5_had_the_growing_batch_only_with_soap_on_slow_environments(
    project: dict[str, Any], observation: str, workers: int, changes: dict[str, object], rule: object
) -> None:
    run = stored_manifest("pala").model_copy(update={"spaces": {"observation space": observation}, "workers": workers})
    settings = {**run.settings, "algorithm.scale_with_nodes": True, **changes}
    assert upgraded_settings(settings, run, 5)["algorithm.scale_with_nodes"] == rule


@format_5
@pytest.mark.parametrize(
    ("observation", "is_table"),
    [
        ("Box[48, 64] from 0 to inf", True),
        ("Box[48, 64] from 0.1 to 3.402823e+38", True),
        ("Box[48, 64] from 0 to 10", False),
        ("Box[1, 48, 64] from 0 to inf", False),
    ],
)
def test_a_depth_image_stays_a_table_in_an_earlier_run(project, observation, is_table):
    run = stored_manifest("pala").model_copy(update={"spaces": {"observation space": observation}})
    assert upgraded_settings(run.settings, run, 6).get("environment.depth_images", True) is not is_table


@format_5
def test_an_evaluation_that_format_5_has_retracted_is_not_the_best(project: dict[str, Any]) -> None:
    node = Path("runs/sac/nodes/n0")
    assert best_checkpoint([node]) == node / "checkpoints/best"
    (node / "retraction.json").write_text('{"env_steps": 1000000}')
    assert best_checkpoint([node]) is None


@every_format
def test_init_from_gives_the_network_of_todays_pala_the_same_outputs(project: dict[str, Any]) -> None:
    policy = zpala.load_policy("runs/pala", trust=True)
    config = load_config(None, PALA)
    network = build_network(policy.spec, config.network, "actor_critic", seed=5)
    network.load_state_dict(weights(Path("runs/pala")).chosen(network, ()).parameters)
    images = torch.from_numpy(observations(policy))
    torch.testing.assert_close(network(images), policy.module(images))
    network(images).values.sum().backward()
    gradient = network.get_parameter("trunk.block.convolution2.weight").grad
    assert gradient is not None
    assert gradient.any()


@format_5
def test_functions_of_another_python_are_listed_with_their_options(project: dict[str, Any]) -> None:
    run = Path("runs/lambda")
    with pytest.raises(ConfigError, match=r"cpython 3\.11 has pickled environment\.id, .* --env FILE\.py:NAME\."):
        zpala.load_policy(run, trust=True)
    with pytest.raises(ConfigError, match=r"pickled algorithm\.lr, .* --set algorithm\.lr=FILE\.py:NAME\."):
        settings_for_resuming(run, {"environment.id": "named.py:make"}, trust=True)
    policy = zpala.load_policy(run, env=lambda: gymnasium.make("CartPole-v1"), trust=True)
    assert actions(policy) == project["lambda"]["actions"]


@pytest.mark.slow
@every_format
@every_run
def test_a_run_resumes(project: dict[str, Any], processes: Processes, name: str) -> None:
    run = Path("runs", name)
    arguments = [str(run), "--resume", "--trust"]
    stored = stored_manifest(name)
    env = named_env(name)
    if env:
        arguments += ["--env", env, "--lr", "named.py:lr"]
    if name == "pala":  # Its preset has changed, and the user repeats the command.
        run = as_numbered_run()
        arguments = ["--env", "game.py:Dot", "--preset", "pala", "--freeze", "trunk.convolution3"]
    node = run / "nodes/n0"
    before = load_checkpoint(node).summary
    old_files = files_in(f"{node}/manifests")

    launch = processes("launch", *arguments, "--set", "run.log_interval_s=0.25")
    launch.wait_for_env_steps(before.cluster_env_steps + 1000)
    launch.send(signal.SIGTERM)
    assert launch.end() == ExitCode.STOPPED, launch.text

    after = load_checkpoint(node).summary
    assert f"{before.env_steps:,} env_steps, {before.updates} updates" in log_of(node)
    assert after.updates > before.updates
    assert old_files.items() <= files_in(f"{node}/manifests").items()
    changed = stored.differences(read_revisions(node)[-1]).keys()
    assert changed == ({"environment.id", "algorithm.lr", "named.py"} if env else set())
    if not env:
        assert (after.task, after.evaluation_task) == (before.task, before.evaluation_task)
        assert best_checkpoint([node]) is not None
        assert archived_paths(node / "checkpoints") == []
    if name == "sac":
        assert f"the log of experience has {len(project['sac']['rewards']):,} earlier env_steps" in log_of(node)
