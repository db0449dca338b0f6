"""The kind of task chooses the preset, and a run keeps the choice with which it began."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from gymnasium import spaces
from hypothesis import HealthCheck, settings
from hypothesis import given as given_by_hypothesis
from hypothesis import strategies as st

from tests.environments.pools import specification
from tests.node.test_run_choice import start_run
from tests.results.test_evaluate import parameters_of, save
from zpala.cluster.launch import settings_of_launch
from zpala.config import task_preset
from zpala.config.precedence import CHOOSING, DERIVED, load_config
from zpala.config.settings_source import SettingsSource
from zpala.config.task_preset import preset_for, with_task_preset
from zpala.config.toml_files import toml_source
from zpala.environments.settings import SimulatorProfile
from zpala.environments.spaces.storage_format import spec_of
from zpala.errors import ConfigError
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.node.setup.build import check_parts
from zpala.node.setup.machine_plan import Learning, Machine, Workload, plan_machine
from zpala.node.setup.run_choice import Invocation, choose_run, resumed_launch
from zpala.node.start import settings_of_node
from zpala.runs.directory import LaunchInfo, LaunchMethod, ResumeMode
from zpala.runs.manifest import make_manifest

SCREEN = spaces.Box(0, 255, (40, 40, 3), np.uint8)
VECTOR = spaces.Box(-1.0, 1.0, (2,))
CHOICE = spaces.Discrete(3)
PIXELS = spec_of("task", SCREEN, CHOICE)
CONTROL = spec_of("task", VECTOR, VECTOR)
UNBOUNDED = spec_of("task", VECTOR, spaces.Box(-np.inf, np.inf, (1,)))
TASK = {"environment.id": "Task-v0"}
FACTORY = {"environment.id": "tests.environments.test_batched:Counters"}
SUBCLASS = """
import zpala
class Mine(zpala.A2C):
    class Settings(zpala.A2CSettings):
        gae_lambda: float = 0.5
        weight: float = 1.0
"""


@pytest.fixture(autouse=True)
def project(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(SUBCLASS)


def chosen(spec, given):
    config = load_config(None, TASK | given)
    return with_task_preset(config, preset_for(config, spec))


def launch_of(config, spec, **manifest):
    facts = LaunchInfo(launcher=LaunchMethod.LOCAL, nodes=1)
    stored = make_manifest(config, spec).model_copy(update=manifest)
    return Invocation(config, stored, "n0 127.0.0.1:5670\n", None, facts=facts)


def repeated(spec, given):
    config = settings_of_launch(load_config(None, TASK | given), None, resume=None)
    return with_task_preset(config, preset_for(config, spec))


@pytest.mark.parametrize(
    ("spec", "preset"),
    [
        (PIXELS, "pala"),
        (PIXELS.with_masks().with_controller(), "pala"),
        (spec_of("task", spaces.Dict(eye=SCREEN, speed=VECTOR), VECTOR), "pala"),
        (spec_of("task", spaces.Box(0.0, np.inf, (48, 64)), CHOICE), "pala"),
        (spec_of("task", spaces.Box(0.0, np.inf, (48, 64)), CHOICE, depth_images=False), None),
        (spec_of("task", spaces.Box(0, 255, (7, 7, 3), np.uint8), CHOICE).with_masks(), None),
        (spec_of("task", VECTOR, CHOICE), None),
        (CONTROL, "sac-simulator"),
        (UNBOUNDED, "ppo-mujoco"),
        (spec_of("task", spaces.Box(-1.0, 1.0, (5000,)), VECTOR), "ppo-mujoco"),
    ],
)
def test_the_spaces_choose_the_preset(spec, preset):
    config = chosen(spec, {})
    assert config.preset == preset
    assert ("small_cnn" in check_parts(config, spec).describe()) == (preset == "pala")


@pytest.mark.parametrize("env", ["Task-v0", "ALE/Pong-v5"])
@pytest.mark.parametrize("given", [{"algorithm.name": "a2c"}, {"preset": "none"}, {"preset": None}])
def test_a_named_algorithm_or_no_preset_gives_the_plain_defaults(given, env):
    assert chosen(PIXELS, given | {"environment.id": env}).values() == load_config(None, {}).values() | {
        "environment.id": env
    }


@pytest.mark.parametrize(
    ("given", "preset", "num_envs"),
    [
        ({"environment.id": "CartPole-v1"}, None, 16),
        ({"environment.id": "CartPole-v1", "environment.num_envs": 64}, "batched", 64),
        (FACTORY, "batched", 256),
        (FACTORY | {"environment.num_envs": 8}, None, 8),
        (FACTORY | {"environment.num_envs": 8192, "algorithm.name": "ppo"}, "batched", 8192),
        (FACTORY | {"environment.num_envs": 8192, "algorithm.name": "a2c"}, None, 8192),
        ({"environment.id": "tests.rl.scripted:make_vector", "environment.num_envs": 64}, None, 64),
    ],
)
def test_a_batched_simulator_gets_its_preset_and_one_node(given, preset, num_envs):
    spec = specification(load_config(None, given).environment)
    config = chosen(spec, given)
    assert (config.preset, config.environment.num_envs) == (preset, num_envs)
    if preset:
        assert config.values() == load_config(None, given | {"preset": preset}).values()
        workload = Workload(config, spec, 0, SimulatorProfile())
        assert plan_machine(Machine(32, 0, 2**40), workload, Learning(OwnRollouts, 1e-5)).nodes == 1


@pytest.mark.parametrize("named", [{}, {"algorithm.name": "ppo"}])
@pytest.mark.parametrize("preset", [None, "batched"])
def test_a_run_on_a_batched_simulator_continues_with_or_without_the_preset(named, preset):
    spec = replace(CONTROL, is_batched=True)
    given = FACTORY | named | {"environment.num_envs": 64}
    first = with_task_preset(load_config(None, given), preset)
    run = start_run(launch_of(first, spec, task_preset=preset))
    config = repeated(spec, given)
    assert (config.preset, config.algorithm) == (preset, first.algorithm)
    assert choose_run(launch_of(config, spec), ResumeMode.UNFINISHED) == run


def test_ppo_declines_the_presets_of_other_tasks():
    assert chosen(CONTROL, {"algorithm.name": "ppo"}).preset is chosen(PIXELS, {"algorithm.name": "ppo"}).preset is None


def test_no_preset_wins_over_that_of_the_run_file():
    assert load_config(toml_source('preset = "gala"', "run.toml"), {"preset": "none"}) == load_config(None, {})


TASKS = [("ALE/Pong-v5", PIXELS), ("Task-v0", PIXELS), ("Task-v0", CONTROL), ("Task-v0", UNBOUNDED)]
TASKS += [("Pendulum-v1", UNBOUNDED), ("Task-v0", spec_of("task", VECTOR, CHOICE))]
VALUES = [True, False, None, 0, 1, 3, 64, 100_000, 0.25, [8], [0.5, 0.0], "10m", "relu", "adam", "nature_cnn", "cpu"]
VALUES += ["ring", "all", "auto", "mine.py:Mine", ["mine.py:Mine"], ["old"], {"size": 3}, {"env/cost": "<= 1"}]


@settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
@given_by_hypothesis(st.sampled_from(TASKS), st.booleans(), st.data())
def test_an_option_changes_only_its_setting_and_those_derived_from_it(task, is_in_file, data):
    env, spec = task
    before = chosen(spec, {"environment.id": env}).values()
    name = data.draw(st.sampled_from(sorted(before.keys() - {*CHOOSING, "environment.id"})))
    for value in data.draw(st.permutations(VALUES)):
        file = SettingsSource("run.toml", {name: value} if is_in_file else {}, {})
        try:
            config = load_config(file, {"environment.id": env} | ({} if is_in_file else {name: value}))
            after = with_task_preset(config, preset_for(config, spec)).values()
        except ConfigError:
            continue
        assert after.keys() == before.keys()
        assert {key for key in after if after[key] != before[key]} <= {name, *DERIVED.get(name, ())}
        if after != before:
            return


def test_the_manual_lists_the_derived_settings():
    rows = (Path(__file__).parents[2] / "examples/docs/reference/presets.md").read_text().splitlines()
    for name, derived in DERIVED.items():
        (row,) = [row for row in rows if row.startswith(f"| `{name}`")]
        assert all(other in row for other in derived)


@pytest.mark.parametrize("name", ["algorithm.target_update_weight", "algorithm.batch_size"])
def test_a_setting_that_the_chosen_algorithm_lacks_is_refused(name):
    assert chosen(CONTROL, {name: 1}).values()[name] == 1
    for spec in (PIXELS, UNBOUNDED, spec_of("task", VECTOR, CHOICE)):
        with pytest.raises(ConfigError, match=rf"--set {name}: .* --algorithm"):
            chosen(spec, {name: 1})


def test_a_path_stays_if_the_environment_changes_the_working_directory(monkeypatch, tmp_path):
    config = load_config(None, {"environment.id": "mine.py:make"})
    monkeypatch.chdir("/")
    assert with_task_preset(config, "pala").environment.id == f"{tmp_path}/mine.py:make"


@pytest.mark.parametrize("preset", ["ppo-mujoco", "sac-simulator"])
def test_a_chosen_preset_leaves_the_task_and_the_budget_alone(preset, monkeypatch):
    monkeypatch.setattr(task_preset, "CONTINUOUS_PRESET", preset)
    given = {"environment.args.size": 3, "environment.controller": 0.0, "environment.num_envs": 3, "run.seed": 7}
    config = chosen(CONTROL.with_controller(), given)
    expected = load_config(None, TASK | given | {"preset": preset, "environment.wrappers": []}).values()
    if preset == "ppo-mujoco":
        expected |= {"algorithm.scale_rewards": True, "algorithm.num_steps": 128}
    assert config.values() == expected


@pytest.mark.parametrize("spec", [PIXELS, CONTROL, UNBOUNDED, spec_of("task", VECTOR, CHOICE)])
@pytest.mark.parametrize("is_stored", [False, True])
def test_the_nodes_of_a_launcher_read_its_choice_and_make_none(spec, is_stored):
    config = chosen(spec, {})
    assert config.run.total_env_steps == (100_000 if spec is CONTROL else 1_000_000)
    of_node = load_config(toml_source(config.to_toml(), "config.toml"), {}, is_stored=is_stored)
    assert of_node.values() == config.values()
    assert of_node.has_given_num_envs == config.has_given_num_envs
    assert not of_node.given.is_preset_open
    assert (of_node.given.source.values == TASK) == is_stored


@pytest.mark.parametrize("cores", [2, 32])
def test_a_slow_simulator_gets_the_same_plan_as_with_the_plain_algorithm(cores):
    def plan(config):
        workload = Workload(config, UNBOUNDED, 16, SimulatorProfile(step_s=0.05, computes=True))
        return plan_machine(Machine(cores, 0, 2**40), workload, Learning(SharedBatch, 1e-4))

    assert plan(chosen(UNBOUNDED, {})) == plan(chosen(UNBOUNDED, {"algorithm.name": "ppo"}))
    assert plan(chosen(UNBOUNDED, {"environment.num_envs": 5})).node.environments == 5
    stored = toml_source(chosen(UNBOUNDED, {}).to_toml(), "config.toml")
    assert plan(load_config(stored, {"environment.num_envs": 5}, is_stored=True)).node.environments == 5


def test_an_environment_of_gymnasium_keeps_the_environments_of_the_preset():
    named = load_config(None, {"preset": "ppo-mujoco"})
    assert chosen(UNBOUNDED, {"environment.id": "Pendulum-v1"}).environment.num_envs == named.environment.num_envs


@pytest.mark.parametrize("env", ["Task-v0", "ALE/Pong-v5"])
def test_a_subclass_of_a2c_gets_the_preset_of_its_baseline_but_keeps_its_own_defaults(env):
    baseline = chosen(PIXELS, {"environment.id": env}).values()
    mine = chosen(PIXELS, {"environment.id": env, "algorithm.name": "mine.py:Mine", "algorithm.weight": 2.0}).values()
    differing = {name for name, value in mine.items() if value != baseline.get(name)}
    assert differing == {"algorithm.name", "algorithm.gae_lambda", "algorithm.weight"}
    assert chosen(CONTROL, {"algorithm.name": "mine.py:Mine"}).preset is None


@pytest.mark.parametrize("named", [{}, {"run.directory": "named"}])
@pytest.mark.parametrize(
    ("spec", "given"),
    [(PIXELS, {}), (CONTROL, {}), (PIXELS, {"environment.id": "ALE/Pong-v5", "algorithm.name": "mine.py:Mine"})],
)
def test_a_run_from_before_the_choice_continues_without_a_preset(spec, given, named):
    first = chosen(spec, given | named | {"preset": None})
    run = start_run(launch_of(first, spec, task_preset=None, given=TASK | given))
    config = repeated(spec, given | named)
    assert config.preset is None
    assert choose_run(launch_of(config, spec), ResumeMode.UNFINISHED) == run


def test_a_run_keeps_its_preset_if_the_task_would_choose_another_now(monkeypatch):
    monkeypatch.setattr(task_preset, "CONTINUOUS_PRESET", "ppo-mujoco")
    run = start_run(launch_of(chosen(CONTROL, {}), CONTROL))
    monkeypatch.setattr(task_preset, "CONTINUOUS_PRESET", "sac-simulator")
    assert choose_run(launch_of(repeated(CONTROL, {}), CONTROL), ResumeMode.UNFINISHED) == run
    assert repeated(CONTROL, {"run.total_env_steps": 5000}).preset == "sac-simulator"


@pytest.mark.parametrize("given", [{"algorithm.name": "a2c"}, {"preset": "gala"}, {"preset": "pala"}])
def test_the_run_of_another_command_lends_no_settings(given):
    start_run(launch_of(chosen(PIXELS, given), PIXELS))
    assert repeated(PIXELS, {}).values() == chosen(PIXELS, {}).values()


def test_a_late_node_of_a_slurm_job_finds_the_run_of_the_first(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "5")
    first = settings_of_node(None, TASK, Path("slurm:"), ResumeMode.UNFINISHED)
    start_run(replace(launch_of(with_task_preset(first, "pala"), PIXELS), node="n0"))
    late = settings_of_node(None, TASK, Path("slurm:"), ResumeMode.UNFINISHED)
    assert (late.preset, late.run.directory) == ("pala", first.run.directory)


@pytest.mark.parametrize("spec", [PIXELS, CONTROL])
def test_another_learning_rate_keeps_the_preset_of_a_run_that_resumes(spec):
    first = chosen(spec, {"run.directory": "named"})
    start_run(launch_of(first, spec))
    config = repeated(spec, {"run.directory": "named", "algorithm.lr": 0.1})
    assert config.values() == first.values() | {"algorithm.lr": 0.1}


@pytest.mark.parametrize("given", [{"network.freeze": "trunk"}, {"algorithm.lr": 0.1, "run.init_state": True}])
def test_fine_tuning_keeps_the_preset_of_the_earlier_run(given):
    pendulum = {"environment.id": "Pendulum-v1"}
    first = chosen(CONTROL, pendulum)
    save(Path("old"), "n0", first, parameters_of(first, 0))
    given = pendulum | given | {"run.init_from": "old"}
    assert repeated(CONTROL, given).preset == first.preset
    assert repeated(CONTROL, given | {"algorithm.name": "a2c", "run.init_state": False}).preset is None


@pytest.mark.parametrize("learner", [{"algorithm.name": "ppo"}, {"preset": "ppo-cartpole"}])
def test_fine_tuning_takes_the_algorithm_and_the_network_unless_the_user_names_others(learner):
    def learning(config):
        return config.algorithm, config.network

    spec = spec_of("task", VECTOR, CHOICE)
    source = {"environment.id": "CartPole-v1", "algorithm.epochs": 3, "network.hidden_sizes": [8], **learner}
    first = chosen(spec, source)
    save(Path("old"), "n0", first, parameters_of(first, 0))
    given = {"environment.id": "CartPole-v1", "run.init_from": "old"}
    assert learning(repeated(spec, given)) == learning(first)
    assert learning(repeated(spec, given | {"algorithm.name": "a2c"})) == (
        load_config(None, {}).algorithm,
        first.network,
    )
    assert repeated(spec, given | {"network.name": "mlp"}).network.hidden_sizes == (64, 64)

    run = start_run(launch_of(repeated(spec, given), spec))
    shutil.rmtree("old")
    assert choose_run(launch_of(repeated(spec, given), spec), ResumeMode.UNFINISHED) == run


def test_fine_tuning_asks_for_the_code_of_its_source():
    given = {"environment.id": "CartPole-v1", "algorithm.name": "mine.py:Mine"}
    first = chosen(PIXELS, given | {"preset": None})
    save(Path("old"), "n0", first, parameters_of(first, 0))
    with pytest.raises(ConfigError, match=r"mine\.py:Mine.* --algorithm"):
        repeated(PIXELS, {"run.init_from": "old"})


@pytest.mark.parametrize(("given", "env_steps"), [({}, None), ({"run.total_env_steps": 5000}, 5000)])
def test_a_time_replaces_the_default_budget_of_a_run_with_a_chosen_preset(given, env_steps):
    run = start_run(launch_of(chosen(PIXELS, given), PIXELS))
    assert resumed_launch(run, {"run.time": "1h"}, trust=True)[0].run.budget == (env_steps, 3600)
