"""A run of two nodes with workers corrects a controller, resumes, and gives its steps to the next run."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import zpala
from tests.end_to_end.processes import Processes
from tests.environments import tank
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint

pytestmark = pytest.mark.slow

VERDICT = r"the best agent, on new episodes, is .* the controller|keep your controller: no evaluation has beaten"
# A launch with these options uses all that a controller and earlier steps need of its machines.
OPTIONS = (
    "--env tank.py:Tank --controller tank.py:steady --algorithm sac --set algorithm.train_frequency=16 "
    "--set algorithm.batch_size=16 --set network.hidden_sizes=[16] --set run.eval_episodes=2 --set node.compile=false"
)


def prepare(folder: Path) -> Path:
    """Gives ``folder`` the file tank.py, and the run "old" with 64 env_steps of PPO in it."""
    shutil.copy(tank.__file__, folder)
    settings = {"environment.num_envs": 2, "algorithm.num_steps": 32, "environment.workers": 0}
    env = f"{folder}/tank.py:Tank"
    return zpala.train(
        env=env, algorithm="ppo", nodes=1, total_env_steps=64, run_dir=folder / "old", settings=settings
    ).path


def test_the_controller_plays_its_episodes_once_although_the_run_resumes(processes: Processes) -> None:
    old = prepare(processes.folder)
    options = ("--steps-from", "old", "--workers", 2, "--num-envs", 2, "--eval-every", 600, "--run-dir", "run")
    first = processes("launch", "-n", 2, *OPTIONS.split(), *options, "--max-correction", 0.1, "--total-env-steps", 700)
    assert first.end() == ExitCode.FINISHED, first.text
    assert re.search(r"learning also from 64 env_steps of \S*old", first.text)
    assert "controller tank.py:steady: the agent learns a correction to it" in first.text
    assert first.text.count("the controller has the evaluation return") == 1
    assert re.search(VERDICT, first.text)
    run = zpala.Run(processes.folder / "run")
    steps = run.steps()
    is_new = ~np.isin(steps["simulator"], zpala.Run(old).steps()["simulator"])
    assert 0.01 < np.abs(steps["action.0"] - steps["observation.target.0"] / 2)[is_new].max() <= 0.1 + 1e-6
    assert (~is_new).sum() == 64

    shutil.rmtree(old)
    second = processes("launch", "run", "--resume", "--total-env-steps", 2_000)
    assert second.end() == ExitCode.FINISHED, second.text
    assert re.search(VERDICT, second.text)
    logs = "".join(file.read_text() for file in run.path.glob("nodes/*/log.txt"))
    assert logs.count("the controller tank.py:steady has the evaluation return") == 1
    for node in ("n0", "n1"):
        assert load_checkpoint(run / "nodes" / node).state["cluster_env_steps"] < 2_000 + 200
    baseline = np.nanmax(run.metrics()["controller/return"])
    assert f"controller ({baseline:.4g})" in run.plot(run / "curves.svg").read_text(encoding="utf-8")

    third = processes("launch", "run", "--resume", "--total-env-steps", 2_100, "--controller", 0.4)
    assert third.end() == ExitCode.FINISHED, third.text
    assert "doesn't learn from" not in third.text, "the steps stay true"
    assert "keep your controller" in third.text, "the earlier best model has corrected another one"
    assert zpala.load_policy(run / "best")({"level": [0.0], "target": [1.0]}) == np.float32(0.4)
