"""Real nodes that evaluate their model while they train."""

import os
import signal

import pytest

from tests.end_to_end.processes import SMALL, Processes, alive, column, log_of
from tests.environments.pools import specification
from tests.node.recording import digest_of
from tests.runs.evaluations import evaluation_json
from tests.waiting import wait_until
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.runs.checkpoints import EVALUATION, CheckpointContent, CheckpointFolder, checkpoint_paths, load_checkpoint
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


VARIETY = """
import gymnasium, numpy as np

class Variety(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-1.0, 1.0, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        self._actions = []
        return np.zeros(2, np.float32), {}

    def step(self, action):
        self._actions.append(int(action))
        has_ended = len(self._actions) == 40
        return np.zeros(2, np.float32), 1000.0 * has_ended * len(set(self._actions)), has_ended, False, {}
"""


def test_a_run_names_the_settings_that_it_needs_and_resumes_with_them(processes: Processes) -> None:
    """An episode returns 1,000 for each different action, so the best action gets half of the training return."""
    (processes.folder / "variety.py").write_text(VARIETY)
    options = ("--env", "variety.py:Variety", "--workers", 0, "--lr", 1e-9, "--eval-every", 2000, "--run-dir", "run")
    greedy = processes("launch", "-n", 1, *SMALL, *options, "--total-env-steps", 2000)
    assert greedy.end() == 0, greedy.text
    assert "evaluation return 1000" in greedy.text
    assert "--set run.eval_stochastic=true" in greedy.text
    assert "--set algorithm.scale_rewards=true" in greedy.text

    sampled = processes("launch", "run", "--resume", "--total-env-steps", 4000, "--set", "run.eval_stochastic=true")
    assert sampled.end() == 0, sampled.text
    sampled.wait_for(r"evaluation return 2000.* with sampled actions; the best model, at 4,0")
    sampled.wait_for("eval run/best$")
    assert "run.eval_stochastic=true" not in sampled.text


def test_checkpoints_and_evaluations_have_the_model_with_which_the_node_acts(processes: Processes) -> None:
    """With a growing batch, an update adds the last update's step, whose averaging arrives only afterwards."""
    options = ["--env=CartPole-v1", "--set=algorithm.scale_with_nodes=growing_batch", "--set=gossip.max_staleness=2"]
    options += ["--algorithm=tests.node.recording:ActingLog", "--total-env-steps=1000000000", "--eval-every=600"]
    options += (
        "--set=run.checkpoint_interval_s=0.01",
        "--set=run.checkpoint_limit=100000",
        "--set=run.eval_episodes=1",
    )
    hosts = processes.hosts(2)
    nodes = [processes.node(hosts, "--name", name, *options) for name in ("n0", "n1")]
    nodes[0].wait_for("the best so far")
    assert "aims at 0.35 exchange" in log_of(processes.folder / "run/nodes/n0")
    folder = processes.folder / "run/nodes/n0/checkpoints"
    wait_until(lambda: len(checkpoint_paths(folder)) >= 20)
    saved = [digest_of(load_checkpoint(path).model) for path in (folder / "best", *checkpoint_paths(folder)[:20])]
    log = processes.folder / f"acted-{nodes[0].pid}"
    size = log.stat().st_size
    wait_until(lambda: log.stat().st_size > size)
    assert column(folder.parent, "gossip/deltas_applied")[-1] > 0
    assert set(saved) <= set(log.read_text().split())
