"""The manifest of a run: its revisions, and what its readers make of changed settings, spaces and code."""

import math
import re
from datetime import date
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium.spaces import Box, Dict, Discrete

from tests.environments.pools import specification, started
from tests.results.test_evaluate import change_manifest, save
from tests.results.test_plot import make_run, rows_of
from tests.runs.evaluations import evaluation_json
from zpala import Run, load_policy
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.settings import SimulatorProfile
from zpala.environments.spaces.observations import ObservationEncoder
from zpala.errors import ConfigError, RunDirectoryError
from zpala.node.callbacks import find_callback
from zpala.node.setup.build import check_parts
from zpala.node.setup.experience_log import read_earlier_runs
from zpala.node.setup.run_choice import Invocation, choose_run
from zpala.node.state.init_from import weights
from zpala.results.curves import read_runs
from zpala.runs.checkpoints import EVALUATION, CheckpointContent, CheckpointFolder, best_checkpoint
from zpala.runs.code_trust import settings_for_resuming
from zpala.runs.directory import FORMAT_VERSION, ResumeMode
from zpala.runs.manifest import Manifest, add_revision, make_manifest, newest_manifest, parse_manifest, read_revisions
from zpala.system.user_code.pickled_objects import names_of
from zpala.version import __version__

NUMBER = Box(-1.0, 1.0, (1,), np.float32)
SOURCE = "import gymnasium\n\ndef make():\n    return gymnasium.make('CartPole-v1')\n"


class Spaces(gymnasium.Env[Any, Any]):
    """An environment whose observation space the tests replace."""

    observation_space = Dict(agent=NUMBER, goal=Discrete(2))
    action_space = Discrete(2)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        return self.observation_space.sample(), {}


def configure(**settings: object) -> Config:
    return load_config(None, {name.replace("__", "."): value for name, value in settings.items()})


def manifest_with(**settings: object) -> Manifest:
    config = configure(**settings)
    return make_manifest(config, specification(config.environment))


@pytest.mark.parametrize("everything", [True, False])
def test_a_preset_does_not_replace_a_none_in_a_written_run_file(tmp_path: Path, everything: bool) -> None:
    assert configure(preset="ppo-mujoco").values()["algorithm.clip_range_values"] is not None
    file = tmp_path / "config.toml"
    file.write_text(configure(preset="ppo-mujoco", algorithm__clip_range_values=None).to_toml(everything=everything))
    assert load_config(file, {}).values()["algorithm.clip_range_values"] is None


def test_a_manifest_keeps_every_kind_of_value() -> None:
    args = {"none": None, "day": date(2020, 1, 2), "limit": math.inf, "text": 'a\n"""b', "mixed": [1, None, {"a": 0.5}]}
    manifest = make_manifest(configure(environment__args=args), specification(configure().environment))
    read = parse_manifest(manifest.to_toml(), Path())
    assert read == manifest
    assert read.settings["environment.args"] == args
    assert read.settings["run.target_return"] is None


def test_a_stored_object_changes_with_its_values_and_not_with_its_pickle() -> None:
    def trained(limit: int, rate: float) -> Manifest:
        code = {
            "environment.id": lambda: gymnasium.make("CartPole-v1", max_episode_steps=limit),
            "algorithm.lr": lambda progress: rate,
        }
        return manifest_with(**names_of(code))

    first, slower, longer = trained(5, 0.1), trained(5, 0.01), trained(9, 0.1)
    assert first.settings["environment.id"] != slower.settings["environment.id"]
    assert list(first.differences(slower)) == ["algorithm.lr"]
    assert first.task == slower.task != longer.task


def test_a_setting_that_a_later_version_adds_is_no_difference() -> None:
    manifest = manifest_with()
    later = manifest.model_copy(update={"settings": manifest.settings | {"network.added": 1, "run.seed": 2}})
    assert manifest.differences(later) == {"run.seed": (1, 2)}


def test_only_a_change_adds_a_revision(tmp_path: Path) -> None:
    assert newest_manifest(tmp_path) is None
    numbers = [add_revision(tmp_path, manifest_with(algorithm__gamma=gamma)).revision for gamma in (0.9, 0.9, 0.5, 0.9)]
    assert numbers == [1, 1, 2, 3]
    assert [manifest.settings["algorithm.gamma"] for manifest in read_revisions(tmp_path)] == [0.9, 0.5, 0.9]
    measured = manifest_with(algorithm__gamma=0.9).model_copy(update={"simulator": SimulatorProfile(step_s=0.1)})
    assert add_revision(tmp_path, measured).revision == 3


def test_manifests_differ_in_code_and_settings_of_learning_but_not_in_folders(tmp_path: Path) -> None:
    manifests = []
    for folder, source in (("here", SOURCE), ("there", SOURCE), ("edited", SOURCE + "COST = 1\n")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "recorded.py").write_text(source)
        manifests.append(manifest_with(environment__id=f"{tmp_path / folder}/recorded.py:make", node__name=folder))
    here, there, edited = manifests
    assert (here.differences(there), here.task) == ({}, there.task)
    assert list(here.differences(edited)) == ["recorded.py"]
    assert here.task != edited.task
    (tmp_path / "there/recorded.py").write_text("")
    assert (here.edited_files(), there.edited_files()) == ([], [str(tmp_path / "there/recorded.py")])
    assert manifest_with().differences(manifest_with(algorithm__gamma=0.5)) == {"algorithm.gamma": (0.99, 0.5)}


@pytest.mark.parametrize(
    ("settings", "same_task", "same_evaluation"),
    [
        ({"environment__args": {"sutton_barto_reward": True}}, False, False),
        ({"environment__wrappers": ["TimeLimit(5)"]}, False, False),
        ({"run__eval_every": 5, "run__eval_args": {"sutton_barto_reward": True}}, True, False),
        ({"run__eval_every": 5, "run__eval_stochastic": True}, True, False),
        ({"environment__controller": 0}, True, False),
        ({"run__eval_every": 5, "environment__num_envs": 3, "algorithm__lr": 0.1}, True, True),
    ],
)
def test_the_task_changes_only_with_the_transitions_of_training(
    settings: dict[str, object], same_task: bool, same_evaluation: bool
) -> None:
    before, now = manifest_with(), manifest_with(**settings)
    assert (now.task == before.task) is same_task
    assert (now.evaluation_task == before.evaluation_task) is same_evaluation


@pytest.mark.parametrize(
    ("edited", "same_task"),
    [
        ('"""A docstring."""\nCOST = ( 1 )  # a comment\n\n', True),
        ('COST = 1\nif __name__ == "__main__":\n    print(COST)\n', True),
        ('COST = 1\nif __name__ == "__main__":\n    pass\nelse:\n    COST = 2\n', False),
        ("COST = 1.0\n", False),
        ("COST = '1'\n", False),
    ],
)
def test_only_an_edit_of_code_that_runs_changes_the_task(tmp_path: Path, edited: str, same_task: bool) -> None:
    tasks = []
    for folder, source in (("before", "COST = 1\n"), ("edited", edited)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "recorded.py").write_text(SOURCE + source)
        tasks.append(manifest_with(environment__id=f"{tmp_path / folder}/recorded.py:make").task)
    assert (tasks[0] == tasks[1]) is same_task


def test_the_best_model_is_one_of_the_newest_task_on_any_node(tmp_path: Path) -> None:
    for node, task, env_steps, mean in (("n0", "old", 100, 9.0), ("n1", "new", 200, 2.0), ("n2", "new", 300, 1.0)):
        folder = CheckpointFolder(tmp_path / node / "checkpoints", node)
        model = folder.write_model(
            CheckpointContent(
                {"w": np.zeros(1, np.float32)}, {}, {"evaluation_task": task, "cluster_env_steps": env_steps}
            )
        )
        (model / EVALUATION).write_text(evaluation_json(mean))
        folder.keep_as_best(model)
    assert best_checkpoint(sorted(tmp_path.iterdir())) == tmp_path / "n1/checkpoints/best"


def test_the_order_of_keys_does_not_change_the_input_of_the_network() -> None:
    observation = {"goal": [0.5], "agent": {"y": [0.25], "x": [-1.0]}}
    for order in (list, reversed):
        agent = Dict(list(order([("x", NUMBER), ("y", NUMBER)])))
        encoder = ObservationEncoder(Dict(list(order([("goal", NUMBER), ("agent", agent)]))))
        row = np.zeros((1, *encoder.shape), np.uint8)
        encoder.pack(observation, row)
        assert row.view(np.float32)[0, ::4].tolist() == [-1.0, 0.25, 0.5]


def untrained(run: Path, **settings: object) -> Path:
    config = configure(**settings)
    network = check_parts(config, specification(config.environment))
    save(run, "n0", config, {name: parameter.detach().numpy() for name, parameter in network.named_parameters()})
    return run


def test_renamed_keys_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = untrained(tmp_path, environment__id=f"{__name__}:Spaces")
    monkeypatch.setattr(Spaces, "observation_space", Dict(player=NUMBER, goal=Discrete(2)))
    with pytest.raises(ConfigError, match="player"):
        load_policy(run)
    with pytest.raises(ConfigError, match=r"run\.init_from.*player"):
        weights(run).compare(manifest_with(environment__id=f"{__name__}:Spaces"), ())


@pytest.mark.parametrize(
    ("parts", "wrappers", "named"),
    [
        ([("agent", NUMBER), ("goal", Discrete(2, start=1))], [], "goal"),
        pytest.param(
            [("agent", Box(0.0, 5.0, (1,), np.float32)), ("goal", Discrete(2))], [], "agent", marks=pytest.mark.slow
        ),
        pytest.param(
            [("goal", Discrete(2)), ("agent", NUMBER)], ["FlattenObservation"], "(goal, agent)", marks=pytest.mark.slow
        ),
    ],
)
def test_other_spaces_are_reported(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    parts: Any,
    wrappers: list[str],
    named: str,
) -> None:
    run = untrained(tmp_path, environment__id=f"{__name__}:Spaces", environment__wrappers=wrappers)
    load_policy(run)
    assert not caplog.messages
    monkeypatch.setattr(Spaces, "observation_space", Dict(parts))
    load_policy(run)
    assert named in caplog.text


def test_other_versions_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = untrained(tmp_path)
    change_manifest(run, versions={**manifest_with().versions, "gymnasium": "0.1"})
    load_policy(run)
    assert "gymnasium '0.1'" in caplog.text


def install(folder: Path, package: str, version: str, code: str = "", requires: str = "") -> None:
    """Installs a package of one module, as pip does. The module's name differs from the package's."""
    info = folder / f"{package}_sim.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text(f"Name: {package}-sim\nVersion: {version}\n{requires}")
    (info / "RECORD").write_text(f"{package}.py,,\n")
    (folder / f"{package}.py").write_text(code)


@pytest.mark.parametrize("way", ["factory", "registration", "import", "late_import"])
def test_another_version_of_the_simulator_or_its_solver_is_reported(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    site = tmp_path / "site-packages"
    valve = f"valve_{way}"
    code = f"{SOURCE}gymnasium.register('{valve}-v0', make)\n"
    requires = "Requires-Dist: solver-sim>=1\nRequires-Dist: zpala\nRequires-Dist: plots-sim; extra == 'plots'\n"
    for package in ("solver", "plots", "unused"):
        install(site, package, "1.0")
    install(site, valve, "1.4.2", code, requires)
    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr(gymnasium.envs.registration, "registry", registry := dict(gymnasium.registry))
    monkeypatch.setattr(gymnasium, "registry", registry)
    (tmp_path / "direct.py").write_text(f"from {valve} import make\n")
    (tmp_path / "late.py").write_text(f"def make():\n    import {valve}\n    return {valve}.make()\n")
    env_id = {
        "factory": f"{valve}:make",
        "registration": f"{valve}:{valve}-v0",
        "import": f"{tmp_path / 'direct.py'}:make",
        "late_import": f"{tmp_path / 'late.py'}:make",
    }[way]
    run = untrained(tmp_path, environment__id=env_id)
    load_policy(run)
    assert not caplog.messages
    for package in ("solver", "plots", "unused"):
        install(site, package, "1.1")
    install(site, valve, "2.0.1", code, requires)
    load_policy(run)
    assert caplog.messages[0].endswith(f": solver-sim '1.0' -> '1.1', {valve}-sim '1.4.2' -> '2.0.1'")
    assert manifest_with(environment__id=env_id).versions["zpala"] == manifest_with().versions["zpala"]


def test_the_engine_of_one_of_gymnasium_s_environments_is_recorded_beside_a_damaged_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(tmp_path / "site-packages", "mujoco", "9.9")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    (tmp_path / "site-packages/damaged.dist-info").mkdir()
    (tmp_path / "site-packages/damaged.dist-info/RECORD").write_bytes(b"\xff")
    (tmp_path / "cheetah.py").write_text(SOURCE.replace("CartPole-v1", "HalfCheetah-v5"))
    env_ids = ("HalfCheetah-v5", f"{tmp_path / 'cheetah.py'}:make", "CartPole-v1")
    manifests = [make_manifest(configure(environment__id=env_id), None) for env_id in env_ids]
    assert [manifest.versions.get("mujoco-sim") for manifest in manifests] == ["9.9", "9.9", None]


def test_runs_are_pooled_only_if_everything_that_affects_learning_is_equal(tmp_path: Path) -> None:
    nodes = {"n0": rows_of([100] * 3)}
    runs = [make_run(tmp_path / f"seed{seed}", nodes, run__seed=seed, run__log_interval_s=seed) for seed in (1, 2)]
    runs.append(make_run(tmp_path / "tuned", nodes, run__init_from=str(runs[0])))
    for level in (1, 2):
        file = tmp_path / str(level) / "curriculum.py"
        file.parent.mkdir()
        file.write_text(f"import zpala\n\nclass Levels(zpala.Callback):\n    level = {level}\n")
        find_callback(f"{file}:Levels")
        runs.append(make_run(tmp_path / f"level{level}", nodes, run__callbacks=[f"{file}:Levels"]))
    runs.append(make_run(tmp_path / "resumed", nodes, algorithm__gamma=0.5))
    add_revision(runs[-1] / "nodes/n0", manifest_with())
    labels = [run.label for run in read_runs(runs)]
    assert labels[0] == labels[1]
    assert len(set(labels)) == len(runs) - 1


@pytest.mark.parametrize(
    ("limit", "number", "age"), [("OLDEST_FORMAT", FORMAT_VERSION + 1, "an older"), ("FORMAT_VERSION", 6, "a newer")]
)
def test_another_format_is_refused_with_the_version_that_wrote_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, number: int, age: str
) -> None:
    run = untrained(tmp_path)
    (run / "nodes/n0/metrics.jsonl").write_text('{"time_s": 1.0, "env_steps": 1}\n')
    command = Invocation(configure(run__directory=str(run)), manifest_with(), "n0 a:1\n", "n0")
    importing = configure(algorithm__name="dqn", run__steps_from=[str(run)])
    monkeypatch.setattr(f"zpala.runs.directory.{limit}", number)
    monkeypatch.setattr("zpala.runs.directory._LAST_READERS", {FORMAT_VERSION: "0123abcd"})
    for read in (
        lambda: load_policy(run),
        lambda: read_runs([run]),
        lambda: weights(run),
        lambda: read_earlier_runs(importing, started("CartPole-v1", 1).format, ""),
        lambda: Run(run).steps(),
        lambda: choose_run(command, ResumeMode.UNFINISHED),
        lambda: settings_for_resuming(run, {}, trust=False),
    ):
        with pytest.raises(
            (RunDirectoryError, ConfigError), match=rf"zpala {re.escape(__version__)}\S* wrote this in {age} format"
        ):
            read()
