"""The settings that the runs of a study get."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.node.test_run_choice import launch_command, start_run
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.study.groups import prepare_groups
from zpala.config.precedence import load_config
from zpala.config.settings_source import SettingsSource
from zpala.config.study import find_study
from zpala.errors import ExitCode
from zpala.runs.study import StudySettings
from zpala.system.user_code.file_importer import forget_edited_files

pytestmark = pytest.mark.slow

IDEA = """\
import zpala

class Idea(zpala.A2C):
    class Settings(zpala.A2CSettings):
        weight: float = {}
"""


@pytest.fixture(autouse=True)
def in_empty_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def groups_of(variants, shared):
    study = find_study(None, shared, SettingsSource("", {"variants": variants, "nodes": 1}, {}))
    return prepare_groups(study, RemoteOptions(), None, False, lambda *given: (load_config(*given), given[1]))


def test_the_fix_of_a_failed_run_gets_its_new_default():
    variants = {"idea": {"algorithm": "tuned_idea.py:Idea"}}
    Path("tuned_idea.py").write_text(IDEA.format(1000.0))
    folder, (group,) = groups_of(variants, {"environment.id": "CartPole-v1"})
    with folder.opened(StudySettings()):
        command = replace(launch_command(1), config=group.launcher.config, manifest=group.launcher.manifest)
        start_run(command, exit_code=ExitCode.NUMERICAL)
    Path("tuned_idea.py").write_text(IDEA.format(0.1))
    forget_edited_files()
    _, (group,) = groups_of(variants, {"environment.id": "CartPole-v1"})
    assert group.launcher.config.algorithm.weight == 0.1


def test_a_variant_may_change_a_setting_of_the_algorithm_that_the_task_chooses():
    variants = {"baseline": {}, "slow": {"algorithm.target_update_weight": 0.01}}
    _, groups = groups_of(variants, {"environment.id": "Pendulum-v1", "algorithm.lr": 0.002})
    baseline, slow = (group.launcher.config.values() for group in groups)
    assert [name for name in slow if slow[name] != baseline[name]] == [
        "run.directory",
        "algorithm.target_update_weight",
    ]
