"""Evaluations during training: one at a time, in a process that can fail or hang, and the best model is kept."""

import json
import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.end_to_end.processes import alive
from tests.system.chatty import LAST_LINE, flood
from tests.waiting import LIMIT_S, wait_until
from zpala.config.precedence import load_config
from zpala.gossip.messages import Verdict, VerdictState
from zpala.node.reporting import evaluation
from zpala.node.reporting.evaluation import Evaluator
from zpala.results.evaluate import Evaluation, EvaluationOptions, Score
from zpala.runs.absent_nodes import Evaluators
from zpala.runs.checkpoints import (
    CheckpointContent,
    CheckpointFolder,
    best_checkpoint,
    checkpoint_paths,
    load_checkpoint,
)
from zpala.runs.directory import NodeDirectory
from zpala.runs.manifest import make_manifest
from zpala.system.child_process import MemoryRole, open_children, start_fork_server


def play(node: Connection, path: Path, players: str, options: EvaluationOptions, overrides: dict[str, Any]) -> None:
    """Replaces the child's work. The only parameter is the return; -1 fails, -2 hangs, -3 is slow, and -4 prints."""
    value = float(load_file(path / "model.safetensors")["w"][0])
    if players == "controller":
        value = 5.0
        wait_until((path.parents[1] / "go").exists)
    args = {name.rpartition(".")[2]: value for name, value in overrides.items() if ".args." in name}
    if value == -2:  # The node lowers the priority after the start.
        wait_until(lambda: os.nice(0) > min(18, os.getpriority(os.PRIO_PROCESS, os.getppid())))
    (path.parents[1] / "arguments").write_text(
        json.dumps([os.getpid(), os.getpriority(os.PRIO_PROCESS, 0), options.episodes, args])
    )
    node.send((0, 0))
    if value == -1:
        sys.exit(7)
    if value == -2:
        time.sleep(1000)
    if value == -4:
        flood()
    for _ in range(80 if value == -3 else 0):
        time.sleep(0.1)
        node.send((1, 1234))
    metrics = {"env/cost": 2 * value}
    score = Score(
        "controller" if players == "controller" else "n0",
        1,
        value,
        value,
        0.0,
        value,
        value,
        1.0,
        0.0,
        metrics,
        0.0,
        ({"return": value, "crashed": False, **metrics},),
    )
    node.send(Evaluation("", True, (score,)))


Make = Callable[..., Evaluator]


class Model:
    """What ``capture`` returns."""

    value = 0.0
    task = ""
    best_by = "max return"

    def __call__(self) -> CheckpointContent:
        model = {"w": np.full(1, self.value, np.float32), "policy.bias": np.ones(1, np.float32)}
        return CheckpointContent(model, {}, {"evaluation_task": self.task, "best_by": self.best_by})


@pytest.fixture
def model() -> Model:
    return Model()


@pytest.fixture
def make(tmp_path: Path, model: Model, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    monkeypatch.setattr(evaluation, "_play", play)
    start_fork_server("zpala.node.reporting.evaluation")
    made = []

    def factory(
        node: str = "n0",
        limit_s: float = 2 * LIMIT_S,
        controller: int | None = None,
        **settings: object,
    ) -> Evaluator:
        directory = NodeDirectory(tmp_path / "nodes" / node)
        directory.path.mkdir(parents=True, exist_ok=True)
        run = {f"run.{name}": value for name, value in {"eval_every": 100, **settings}.items()}
        config = load_config(
            None,
            {
                "environment.workers": 1,
                "environment.timeout_s": limit_s / 10,
                "environment.controller": controller,
                **run,
            },
        )
        folder = CheckpointFolder(directory.checkpoints_path, node)
        made.append(Evaluator(config, make_manifest(config, None), directory, 0, folder, model))
        return made[-1]

    yield factory
    for each in made:
        each.stop()


def evaluate(evaluations: Evaluator, env_steps: int) -> object:
    """The mean return of the evaluation at ``env_steps``, None without one."""
    evaluations.updated(env_steps, lowest_rank=0)
    evaluations.finish(env_steps, lambda: False)
    return evaluations.take_result().get("eval/return")


def best(node: Path) -> float:
    return float(load_checkpoint(node / "checkpoints/best").model["w"][0])


@pytest.mark.slow
def test_the_output_of_an_evaluation_stays_small(make: Make, model: Model, tmp_path: Path) -> None:
    model.value = -4.0
    assert evaluate(make(), 100) == -4.0
    assert (tmp_path / "nodes/n0/evaluation.txt").read_text().endswith(f"{LAST_LINE}\n")


@pytest.mark.slow
def test_the_memory_limit_may_end_an_evaluation(make: Make, model: Model, caplog: pytest.LogCaptureFixture) -> None:
    model.value = -2.0
    evaluations = make()
    evaluations.updated(100, lowest_rank=0)
    wait_until(lambda: any(child.memory_role is MemoryRole.REPLACEABLE for child in open_children()))
    (child,) = open_children()
    child.kill_reason = "it has grown"
    child.kill()
    wait_until(lambda: "killed, because it has grown" in caplog.text)


@pytest.mark.slow
def test_the_best_model_is_kept_and_patience_counts_the_others(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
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
    assert json.loads((node / "arguments").read_text())[2:] == [3, {"size": [1, None], "name": "a b"}]

    # Another node continues after this one has died, with the best of both.
    other = tmp_path / "nodes/n1"
    follower = make("n1")
    model.value = 4.5
    assert evaluate(follower, 499) is None, "the one at 400 has been made"
    assert evaluate(follower, 500) == 4.5
    assert not (other / "checkpoints/best").exists()
    model.value = 6.0
    evaluate(follower, 600)
    assert best_checkpoint([node, other]) == other / "checkpoints/best"


@pytest.mark.slow
def test_patience_counts_across_processes_and_nodes(make: Make, model: Model) -> None:
    for node, env_steps, model.value in (("n0", 100, 5.0), ("n0", 200, 4.0), ("n1", 300, 4.0), ("n0", 400, 4.0)):
        evaluations = make(node, eval_patience=3)
        assert evaluate(evaluations, env_steps) == model.value
        assert evaluations.out_of_patience is (env_steps == 400)

    def ends_at_once(env_steps: int, **settings: object) -> bool:
        resumed = make(**{"eval_patience": 3, **settings})
        assert evaluate(resumed, env_steps) is None
        return resumed.out_of_patience

    assert ends_at_once(450)
    assert not ends_at_once(450, eval_patience=4)
    assert not ends_at_once(450, eval_args={"level": 2})
    assert not ends_at_once(350), "an earlier checkpoint hasn't had the last evaluation"


@pytest.mark.slow
def test_a_resume_repeats_only_an_interrupted_evaluation(make: Make, model: Model) -> None:
    model.value = -2.0
    interrupted = make()
    interrupted.updated(100, lowest_rank=0)
    interrupted.stop()
    model.value = 1.0
    assert evaluate(make("n1"), 120) == 1.0
    assert evaluate(make("n1"), 140) is None


@pytest.mark.slow
def test_patience_remembers_the_best_agent_behind_the_controller(make: Make, model: Model, tmp_path: Path) -> None:
    first = make(controller=0)
    (tmp_path / "nodes/n0/go").touch()
    evaluate(first, 0)
    for env_steps, model.value in ((100, 2.0), (200, 3.0), (300, 2.5)):
        evaluations = make(controller=0, eval_patience=1)
        assert evaluate(evaluations, env_steps) == model.value
        assert evaluations.out_of_patience is (env_steps == 300)


@pytest.mark.slow
def test_the_controller_is_the_first_candidate_and_costs_no_evaluation(
    make: Make, model: Model, tmp_path: Path
) -> None:
    node = tmp_path / "nodes/n0"
    evaluations = make(controller=0, eval_patience=2)
    for env_steps, model.value in ((0, 0.0), (100, 3.0), (200, 5.0), (300, 4.0)):
        evaluations.updated(env_steps, lowest_rank=0)
    (node / "go").touch()
    evaluations.finish(300, lambda: False)
    assert [evaluations.take_result().get("eval/return") for _ in range(4)] == [None, 3.0, 5.0, 4.0]
    assert load_checkpoint(node / "checkpoints/best").model["policy.bias"] == 0.0
    (line,) = evaluation.describe_best(tmp_path, load_config(None, {"run.eval_every": 100}).run, "{} {}".format)
    assert line.startswith("keep your controller: no evaluation has beaten its evaluation return 5")
    model.value = 6.0
    evaluate(evaluations, 400)
    assert best(node) == 6.0


@pytest.mark.slow
def test_a_metric_chooses_the_best_model_and_an_absent_one_is_reported(
    make: Make, model: Model, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node = tmp_path / "nodes/n0"
    model.value = 5.0
    evaluate(make(), 100)
    model.best_by = "min env/cost"  # as after resuming with another measure
    evaluations = make(best_by=model.best_by, eval_patience=1)
    model.value = 3.0
    evaluations.updated(200, lowest_rank=0)
    evaluations.finish(200, lambda: False)
    assert evaluations.take_result()["eval/env/cost"] == 6.0
    model.value = 4.0
    evaluate(evaluations, 300)
    assert evaluations.out_of_patience
    assert best(node) == 3.0

    misspelt = make(best_by="min env/cots", eval_patience=1)
    assert evaluate(misspelt, 400) == 4.0
    assert "no episode of the evaluation had env/cots" in caplog.text
    assert not misspelt.out_of_patience
    assert best(node) == 3.0


@pytest.mark.slow
def test_a_return_with_other_arguments_is_no_measure(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    for env_steps, level, model.value in ((100, 1, 9.0), (200, 1, 8.0), (300, 2, 5.0), (400, 2, 4.0)):
        model.task = f"level {level}"
        evaluate(make(eval_args={"level": level}), env_steps)
        assert best(node) == (9.0 if level == 1 else 5.0)


@pytest.mark.slow
def test_one_that_fails_or_hangs_costs_a_warning(
    make: Make, model: Model, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model.value = -1.0
    assert evaluate(make(), 100) is None
    assert "the evaluation at 100 env_steps failed: its process ended with exit status 7" in caplog.text
    model.value = -2.0
    assert evaluate(make(limit_s=2.0), 100) is None
    assert "no heartbeat for 2 s" in caplog.text
    process, priority = (int(word) for word in (tmp_path / "nodes/n0/arguments").read_text()[1:].split(", ")[:2])
    assert not alive(process)
    assert priority > os.getpriority(os.PRIO_PROCESS, 0) or priority == 19
    assert not list((tmp_path / "nodes/n0/checkpoints").iterdir())


@pytest.mark.slow
def test_one_that_makes_progress_has_no_time_limit_and_the_wait_is_explained(
    make: Make, model: Model, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zpala.system.wait_notices.FIRST_NOTICE_S", 0.0)
    monkeypatch.setattr("zpala.system.wait_notices.NOTICE_INTERVAL_S", 1.0)
    caplog.set_level(logging.INFO, "zpala")
    model.value = -3.0
    assert evaluate(make(limit_s=5.0), 100) == -3.0
    assert "waiting for the last evaluation (1 of 10 episodes, 1,234 env_steps" in caplog.text


def test_a_node_records_which_nodes_have_evaluated(make: Make, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    evaluations = make()
    for env_steps, lowest_rank in ((0, 4), (100, 1), (150, 5), (200, 2)):
        evaluations.updated(env_steps, lowest_rank)
    assert Evaluators.read(node) == Evaluators(ranks=frozenset({1, 2}))
    make().updated(350, lowest_rank=3)
    assert Evaluators.read(node) == Evaluators(ranks=frozenset({1, 2, 3}), has_missed=True)


def test_only_the_first_node_evaluates_one_at_a_time_and_none_is_left(make: Make, model: Model, tmp_path: Path) -> None:
    node = tmp_path / "nodes/n0"
    model.value = -2.0
    evaluations = make()
    evaluations.updated(100, lowest_rank=1)
    evaluations.updated(150, lowest_rank=0)
    assert not (node / "checkpoints").exists(), "another node has made it"
    evaluations.updated(200, lowest_rank=0)
    running = evaluations._thread
    evaluations.updated(300, lowest_rank=0)
    assert evaluations._thread is running
    evaluations.stop()
    assert running is not None
    running.join(LIMIT_S)  # The child may have to start before it can be ended.
    assert not running.is_alive()
    assert not list((node / "checkpoints").iterdir())


# ---- a faulty node ---------------------------------------------------------------------------------------------------


def test_a_suspected_node_discards_its_running_evaluation_and_starts_none(make: Make, tmp_path: Path) -> None:
    evaluations = make(controller=1)
    evaluations.updated(100, lowest_rank=0)  # The controller's evaluation waits for the file "go".
    evaluations.judged(Verdict(VerdictState.SUSPECTED, "step"))
    (tmp_path / "nodes/n0/go").touch()
    assert evaluate(evaluations, 200) is None
    assert (tmp_path / "nodes/n0/arguments").exists()
    assert not evaluations.baseline


def test_unusual_rewards_make_no_best_model_until_a_peer_has_seen_them(
    make: Make, model: Model, tmp_path: Path
) -> None:
    evaluations = make(controller=1)
    node = tmp_path / "nodes/n0"
    evaluations.updated(100, lowest_rank=0)  # The controller's evaluation waits for the file "go".
    evaluations.judged(Verdict(), has_unusual_rewards=True)
    (node / "go").touch()
    model.value = 1e6
    assert evaluate(evaluations, 200) is None
    assert (node / "arguments").exists()
    assert (evaluations.baseline, best_checkpoint([node])) == ({}, None)
    evaluations.judged(Verdict(), has_unusual_rewards=False)
    evaluate(evaluations, 300)
    assert evaluations.baseline
    assert best(node) == 1e6
