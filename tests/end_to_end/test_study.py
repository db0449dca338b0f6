"""Studies with real nodes."""

import re
import shlex
import signal

import pytest

import zpala
from tests.end_to_end.processes import PACED, SMALL, log_of
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import newest_state
from zpala.runs.log_tailing import last_row
from zpala.runs.study import read_study
from zpala.system.cgroups import available_cores

pytestmark = pytest.mark.slow

IDEA = """\
import zpala

class Idea(zpala.A2C):
    def update(self, *arguments):
        raise RuntimeError("a bug in the idea")
"""


def test_a_failed_run_stops_no_other_and_its_fix_trains_only_that_run(processes, tmp_path):
    (tmp_path / "idea.py").write_text(IDEA)
    variants = ("--variant", "idea=--algorithm idea.py:Idea", "--variant", "baseline")
    command = ("launch", *SMALL, *variants, "--total-env-steps", 200, "--parallel", 1)
    launcher = processes(*command)
    assert launcher.end() == ExitCode.UNEXPECTED, launcher.text
    assert re.search("idea, seed 1: .*a bug in the idea", launcher.text)
    assert "1 failed, 1 finished" in launcher.text
    baseline = tmp_path / "runs/study/baseline/CartPole-v1/seed-1/nodes/n0"
    log = log_of(baseline)

    (tmp_path / "idea.py").write_text(IDEA.replace("update", "unused"))
    launcher = processes(*command)
    assert launcher.end() == 0, launcher.text
    assert log_of(baseline) == log


@pytest.mark.parametrize("status", [ExitCode.INTERRUPTED, ExitCode.STOPPED])
def test_a_stopped_study_saves_its_runs_and_starts_no_more(processes, tmp_path, status):
    command = ("launch", *SMALL, *PACED, "--seeds", "1-3", "--parallel", "2", "-n", "1", "--run-dir", "study")
    launcher = processes(*command, "--no-resume")
    nodes = [tmp_path / f"study/seed-{seed}/nodes/n0" for seed in (1, 2)]
    wait_until(lambda: all(last_row(node).get("updates") for node in nodes))
    if status == ExitCode.STOPPED:
        assert processes("stop", "study").end() == 0
    else:
        launcher.send(signal.SIGINT)
    assert launcher.end() == status, launcher.text
    assert all(map(newest_state, nodes))
    assert not (tmp_path / "study/seed-3").exists()
    watcher = processes("status", "study")
    watcher.end()
    assert "study/seed-3: not started" in watcher.text
    assert re.search(rf"continue: .*zpala {re.escape(shlex.join(command))}$", launcher.text, re.MULTILINE)


def test_runs_side_by_side_divide_the_cores(processes, tmp_path):
    options = ("--env", "ALE/Pong-v5", "--num-envs", 2, "--total-env-steps", 20, "--seeds", "1-2", "--parallel", 2)
    launcher = processes("launch", *options, "-n", 1, "--run-dir", "study")
    assert launcher.end() == 0, launcher.text
    threads = 1 if available_cores() < 4 else 2  # Two games need no more.
    assert [f" {threads} thread(s)" in log_of(node) for node in tmp_path.glob("study/*/nodes/n0")] == [True, True]


def test_python_trains_a_study_of_its_own_classes(monkeypatch, tmp_path):
    class Idea(zpala.A2C):
        pass

    monkeypatch.chdir(tmp_path)
    variants = {"baseline": {}, "idea": {"algorithm": Idea, "nodes": 2}}
    study = zpala.train(envs=["CartPole-v1"], seeds=range(3, 4), variants=variants, total_env_steps=200)
    assert [run.variant for run in read_study(study.path)] == ["baseline", "idea"]
    assert [len(list(run.path.glob("nodes/*"))) for run in study.runs().values()] == [1, 2]
    assert max(study.runs()["idea", "CartPole-v1", 3].metrics()["cluster_env_steps"]) >= 200
    assert list(zpala.train("runs/latest", seeds=[4]).runs()) == [
        (variant, "CartPole-v1", seed) for variant in variants for seed in (3, 4)
    ]
