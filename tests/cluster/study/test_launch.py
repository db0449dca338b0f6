"""A later command gives a study's runs the hardware of the earlier ones, or says that it can't."""

import pytest

from tests.cluster.study.test_folder import STUDY, launch
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.study.launch import launch_study
from zpala.config.settings_source import SettingsSource
from zpala.config.study import find_study
from zpala.errors import ConfigError
from zpala.node.setup import preflight
from zpala.runs.study import read_record, write_record
from zpala.system.cgroups import available_cores

pytestmark = pytest.mark.slow

LARGE = {"network.hidden_sizes": [1024, 1024]}  # A GPU suits this network.


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def dry_run(shared, **fields):
    overrides = {"preset": "cartpole", "run.directory": str(STUDY), **shared}
    study = find_study(None, overrides, SettingsSource("", {"seeds": [1, 2], "nodes": 1, **fields}, {}))
    launch_study(study, RemoteOptions(dry_run=True), resume=None, repeat="")


def begin(shared, **facts):
    """Leaves a study whose first seed has a result, and whose study.json has ``facts``."""
    launch(shared={"preset": "cartpole", **shared}, code=None)
    write_record(STUDY, read_record(STUDY).model_copy(update=facts))


def test_a_study_leaves_its_gpu_only_on_request_and_notes_the_other_machine(monkeypatch, capfd):
    monkeypatch.setattr("zpala.cluster.local_planner.working_gpus", lambda *_: [])
    begin(LARGE, uses_gpu=True, hardware=["elsewhere with 1 GPU(s)"])
    with pytest.raises(ConfigError, match="--device cpu"):
        dry_run(LARGE)
    dry_run(LARGE | {"node.device": "cpu"})
    assert "earlier runs have trained on elsewhere with 1 GPU(s)" in capfd.readouterr().out


def test_runs_with_a_budget_in_time_get_equal_cores():
    timed = {"run.time": "1m"}
    with pytest.raises(ConfigError, match="--parallel"):
        dry_run(timed, seeds=[1, 2], nodes=available_cores(), parallel=2)
    begin(timed, cores_per_node=available_cores() + 1)
    with pytest.raises(ConfigError, match="for the same time"):
        dry_run(timed)


def test_variants_share_the_trial_of_their_environment(monkeypatch):
    trials = []
    check = preflight.check_environment
    monkeypatch.setattr(
        preflight, "check_environment", lambda *given, **more: trials.append(1) or check(*given, **more)
    )
    dry_run({}, variants={"baseline": {}, "low": {"lr": 0.001}, "short": {"environment.max_episode_steps": 9}})
    assert len(trials) == 2
