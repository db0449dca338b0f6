"""Real nodes that evaluate their model while they train."""

from __future__ import annotations

import os
import signal

import pytest

from tests.end_to_end.processes import Processes, alive
from tests.environments.pools import specification
from tests.runs.evaluations import evaluation_json
from tests.waiting import wait_until
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.runs.checkpoints import EVALUATION, CheckpointContent, CheckpointFolder, load_checkpoint
from zpala.runs.manifest import make_manifest
from zpala.runs.metrics_log import read_rows

pytestmark = pytest.mark.slow

# Steps take time, so that two cores are enough for the nodes and an evaluation.
ENVIRONMENT = """
import os, time
import gymnasium, numpy as np

class Slow(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-1.0, 1.0, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, reward, hangs):
        self._reward, self._hangs = reward, hangs

    def reset(self, *, seed=None, options=None):
        self._steps = 0
        return np.zeros(2, np.float32), {}

    def step(self, action):
        if self._hangs:
            with open("hanging", "w") as file:
                file.write(str(os.getpid()))
        time.sleep(1000.0 if self._hangs else 0.002)
        self._steps += 1
        return np.zeros(2, np.float32), self._reward, self._steps == 10, False, {}

def make(reward=1.0, hangs=False):
    return Slow(reward, hangs)
"""
LONG = ("--env", "slow.py:make", "--workers", "0", "--total-env-steps", "50_000_000", "--eval-every", "200")


def test_an_evaluation_without_a_better_return_ends_the_run_for_all(processes: Processes) -> None:
    """In evaluations, the environment has another reward. A node that is gone had evaluated a better model."""
    (processes.folder / "slow.py").write_text(ENVIRONMENT)
    settings = {
        "environment.id": f"{processes.folder}/slow.py:make",
        "run.eval_every": 200,
        "run.eval_args.reward": 0.5,
    }
    config = load_config(None, {"preset": "cartpole", **settings})
    task = make_manifest(config, specification(config.environment)).evaluation_task
    gone = CheckpointFolder(processes.folder / "run/nodes/gone/checkpoints", "gone")
    model = gone.write_model(CheckpointContent({}, {}, {"evaluation_task": task}))
    (model / EVALUATION).write_text(evaluation_json(5.5))
    gone.keep_as_best(model)
    hosts = processes.hosts(2)
    nodes = [
        processes.node(hosts, "--name", name, *LONG, "--eval-arg", "reward=0.5", "--set", "run.eval_patience=1")
        for name in ("n1", "n0")
    ]
    assert [node.end() for node in nodes] == [ExitCode.FINISHED] * 2
    assert "evaluation return 5.00 from 10 episodes, the best has evaluation return 5.50" in nodes[1].text
    for name, evaluated in (("n0", [5.0]), ("n1", [])):
        directory = processes.folder / "run/nodes" / name
        assert load_checkpoint(directory).state["finish_reason"] == "patience"
        assert [
            row["eval/return"] for row in read_rows(directory / "metrics.jsonl") if "eval/return" in row
        ] == evaluated


def test_a_killed_node_leaves_no_evaluation(processes: Processes) -> None:
    (processes.folder / "slow.py").write_text(ENVIRONMENT)
    node = processes.node(processes.hosts(1), *LONG, "--eval-arg", "hangs=true")
    hanging = processes.folder / "hanging"
    wait_until(lambda: hanging.exists() and bool(hanging.read_text()))
    evaluation = int(hanging.read_text())
    assert evaluation not in (node.pid, os.getpid())
    assert alive(evaluation)
    node.send(signal.SIGKILL)
    wait_until(lambda: not alive(evaluation))
