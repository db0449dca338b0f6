"""Evaluations during training: one at a time, in a process that can fail or hang, and the best model is kept."""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from tests.end_to_end.processes import alive
from tests.programs import run_python
from zpala.config.options_and_variables import parse_argument
from zpala.config.sections import RunConfig
from zpala.node import evaluation
from zpala.node.evaluation import Evaluations
from zpala.simulators.instances import numbered_instances
from zpala.runs.checkpoints import CheckpointFolder, Content, best_checkpoint, checkpoint_paths, load_checkpoint

# In place of ``zpala eval``: the model's only parameter is its return; -1 fails, -2 hangs.
PLAY = """
import json, os, sys, time
from pathlib import Path
from safetensors.numpy import load_file
value = float(load_file(Path(sys.argv[2]) / "model.safetensors")["w"][0])
Path(sys.argv[2]).parents[1].joinpath("arguments").write_text(json.dumps([os.getpid(), os.getpriority(os.PRIO_PROCESS, 0), *sys.argv[3:]]))
if value == -1:
    sys.exit("the arm is not connected")
if value == -2:
    time.sleep(60)
metrics = {"env/cost": 2 * value}
outcomes = [{"return": value, "crashed": False, **metrics}]
print(json.dumps({"scores": [{"mean": value, "metrics": metrics, "crashed_share": 0.0, "outcomes": outcomes}]}))
"""

Make = Callable[..., Evaluations]


class Model:
    """What ``capture`` returns."""

    value = 0.0
    task = ""
    best_by = "max return"

    def __call__(self) -> Content:
        return Content({"w": np.full(1, self.value, np.float32)}, {}, {"task": self.task, "best_by": self.best_by})


@pytest.fixture
def model() -> Model:
    return Model()


@pytest.fixture
def make(tmp_path: Path, model: Model) -> Iterator[Make]:
    made = []

    def factory(node: str = "n0", step_s: float = 6.0, env_steps: int = 0, **settings: object) -> Evaluations:
        directory = tmp_path / "nodes" / node
        run = RunConfig.model_validate({"eval_every": 100, **settings})
        folder = CheckpointFolder(directory / "checkpoints", node, 1.0)
        play = functools.partial(run_python, PLAY)
        instances = numbered_instances(0, run.eval_episodes, directory, evaluation=True)
        made.append(Evaluations(run, directory, folder, model, step_s=step_s, instances=instances, env_steps=env_steps, child_main=play))
        return made[-1]

    yield factory
    for each in made:
        each.stop()


def evaluate(evaluations: Evaluations, env_steps: int) -> object:
    """The mean return of the evaluation at ``env_steps``, None without one."""
    evaluations.updated(env_steps, first=True)
    evaluations.finish(env_steps, lambda: False)
    return evaluations.news().get("eval/return")


def best(node: Path) -> float:
    return float(load_checkpoint(node / "checkpoints/best").model["w"][0])


@pytest.mark.slow
def test_the_best_model_is_kept_and_patience_counts_the_others(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    node.mkdir(parents=True)
    evaluations = make(eval_patience=2, eval_args={"size": [1, None], "name": "a b"}, eval_episodes=3)
    found = []
    for env_steps, model.value in ((50, 9.0), (100, 3.0), (150, 9.0), (200, 5.0), (300, 4.0)):
        found.append(evaluate(evaluations, env_steps))
        assert not evaluations.out_of_patience
    assert found == [None, 3.0, None, 5.0, 4.0]
    assert best(node) == 5.0
    assert evaluate(evaluations, 400) == 4.0
    assert evaluations.out_of_patience
    assert [path.name for path in (node / "checkpoints").iterdir()] == ["best"]
    assert not checkpoint_paths(node / "checkpoints"), "a run can't resume from it"
    *options, first_flag, first, second_flag, second = json.loads((node / "arguments").read_text())
    assert (options[-3:], first_flag, second_flag) == (["--json", "--episodes", "3"], "--env-arg", "--env-arg")
    assert int(options[options.index("--seed") + 1]) > 10**6, "users try small seeds with zpala eval"
    assert [parse_argument("run.eval_args", text)[1] for text in (first, second)] == [[1, None], "a b"]
    assert [text.partition("=")[0] for text in (first, second)] == ["size", "name"]

    # Another node continues after this one has died, with the best of both.
    other = tmp_path / "nodes/n1"
    other.mkdir()
    follower = make("n1", env_steps=450)
    model.value = 4.5
    assert evaluate(follower, 499) is None, "the one at 400 has been made"
    assert evaluate(follower, 500) == 4.5
    assert not (other / "checkpoints/best").exists()
    model.value = 6.0
    evaluate(follower, 600)
    assert best_checkpoint([node, other]) == other / "checkpoints/best"


@pytest.mark.slow
def test_a_metric_chooses_the_best_model_and_an_absent_one_is_reported(
    make: Make, model: Model, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = tmp_path / "nodes/n0"
    node.mkdir(parents=True)
    model.value = 5.0
    evaluate(make(), 100)
    model.best_by = "min env/cost"  # as after resuming with another measure
    evaluations = make(best_by=model.best_by, eval_patience=1)
    model.value = 3.0
    evaluations.updated(100, first=True)
    evaluations.finish(100, lambda: False)
    assert evaluations.news()["eval/env/cost"] == 6.0
    model.value = 4.0
    evaluate(evaluations, 200)
    assert evaluations.out_of_patience
    assert best(node) == 3.0

    misspelt = make(best_by="min env/cots", eval_patience=1)
    assert evaluate(misspelt, 100) == 4.0
    assert "no episode of the evaluation had env/cots" in caplog.text
    assert not misspelt.out_of_patience
    assert best(node) == 3.0


@pytest.mark.slow
def test_a_return_with_other_arguments_is_no_measure(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    node.mkdir(parents=True)
    for level, model.value in ((1, 9.0), (1, 8.0), (2, 5.0), (2, 4.0)):
        model.task = f"level {level}"
        evaluate(make(eval_args={"level": level}), 100)
        assert best(node) == (9.0 if level == 1 else 5.0)


@pytest.mark.slow
def test_one_that_fails_or_hangs_costs_a_warning(
    make: Make, model: Model, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nodes/n0").mkdir(parents=True)
    model.value = -1.0
    assert evaluate(make(), 100) is None
    assert "the evaluation at 100 env_steps failed: exit status 1: the arm is not connected" in caplog.text
    model.value = -2.0
    monkeypatch.setattr(evaluation, "TIMEOUTS", 1.0)
    assert evaluate(make(step_s=2.0), 100) is None
    assert all(words in caplog.text for words in ("longer than 2 s", "environment.max_episode_steps", "run.eval_episodes"))
    process, priority = (int(word) for word in (tmp_path / "nodes/n0/arguments").read_text()[1:].split(", ")[:2])
    assert not alive(process)
    assert priority > os.getpriority(os.PRIO_PROCESS, 0) or priority == 19
    assert not list((tmp_path / "nodes/n0/checkpoints").iterdir())


def test_only_the_first_node_evaluates_one_at_a_time_and_none_is_left(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    node.mkdir(parents=True)
    model.value = -2.0
    evaluations = make(step_s=60.0)
    evaluations.updated(100, first=False)
    evaluations.updated(150, first=True)
    assert not (node / "checkpoints").exists(), "another node has made it"
    evaluations.updated(200, first=True)
    running = evaluations._thread
    evaluations.updated(300, first=True)
    assert evaluations._thread is running
    evaluations.stop()
    assert running is not None
    assert not running.is_alive()
    assert not list((node / "checkpoints").iterdir())
