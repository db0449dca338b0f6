"""The environments step during A2C's updates, on the CPU and on the pretended GPU."""

import random
import threading
import time
from pathlib import Path

import gymnasium
import numpy as np
import pytest
import torch

from tests.environments.pools import started
from tests.node.test_collectors import Idle
from tests.rl.pretended_cuda import CPU, CUDA, install
from tests.waiting import LIMIT_S, wait_until
from zpala.config.precedence import load_config
from zpala.environments.stepping.pool import PoolOptions
from zpala.errors import ConfigError, EnvironmentFailed, UnsupportedEnvironment
from zpala.node.loop.overlapping_collector import OverlappingCollector
from zpala.node.loop.updates import Updater
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.setup.build import build_collector, create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.training_state import TrainingState
from zpala.rl.learning import cuda_graphs
from zpala.rl.learning.policy_gradient_base import STATES_BEFORE

ENVS, GROUPS, ROWS, STEPS_PER_UPDATE = 8, 2, 5, 4
LSTM = {"network.lstm_size": 8}
_jitter = random.Random()
_released = threading.Event()


class Noise(gymnasium.Env):
    """Shows random pictures, forbids one action, and takes a random time. Episodes end in both ways."""

    observation_space = gymnasium.spaces.Box(0, 255, (1, 10, 10), np.uint8)
    action_space = gymnasium.spaces.Discrete(3)

    def __init__(self, ends=0.1, crashes=0.0, breaks_at=None, hangs_at=None):
        self._ends, self._crashes, self._breaks_at, self._hangs_at = ends, crashes, breaks_at, hangs_at
        self._steps = 0

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return self._show()

    def step(self, action):
        assert self._mask[action]
        assert torch.is_grad_enabled(), "a simulator may use autograd"
        self._steps += 1
        if self._steps == self._breaks_at:
            raise UnsupportedEnvironment("no way")
        if self._steps == self._hangs_at:
            _released.wait(LIMIT_S)
        if self._crashes and self.np_random.random() < self._crashes:
            raise RuntimeError("crashed")
        time.sleep(_jitter.choice([0.0, 0.0, 0.001]))
        observation, info = self._show()
        terminated, truncated = self.np_random.random(2) < self._ends
        return observation, float(action), terminated, truncated, info

    def _show(self):
        self._mask = np.arange(3) != self.np_random.integers(3)
        return self.np_random.integers(256, size=(1, 10, 10), dtype=np.uint8), {"action_mask": self._mask}


class Node:
    def __init__(self, settings=None, device=CPU, is_fixed=True, pool_settings=None, **args):
        own = {
            "preset": "pala",
            "environment.id": f"{__name__}:Noise",
            "environment.num_envs": ENVS,
            "environment.workers": 0,
            "algorithm.envs_per_step": ENVS // STEPS_PER_UPDATE,
            "node.overlap": True,
        }
        config = load_config(None, own | (settings or {}))
        self.pool = started(
            config.environment.id, ENVS, options=PoolOptions(actors=GROUPS), args=args, **pool_settings or {}
        )
        spec = self.pool.format.spec
        self.algorithm = create_algorithm(config, spec, 0, device)
        log = open_log(config, spec, self.algorithm, slots=ENVS)
        self.strategy = log.strategy
        self.report = MetricsAggregator(log.strategy.progress, 1, 1.0, 0.0)
        self.updater = Updater(self.algorithm, self.report, Path("faults"))
        self.collector = build_collector(config, self.updater, log)
        if not is_fixed:
            self.collector = OverlappingCollector(self.updater, log, ENVS, is_fixed=False)
        self.algorithm.network.inputs.start(self.collector.attach(self.pool).to(device))

    def update(self, lr_factor=1.0):
        self.updater.begin(lr_factor)
        rollout, batch = self.collector.collect(Idle(), lambda: None)
        self.updater.learn(rollout)
        self.strategy.commit(batch, Idle(), 0.0)
        return rollout

    def steps_of_environments(self):
        return {self.pool._episode_tracker.steps_since_start(number) for number in range(ENVS)}

    def trained(self, updates):
        for _ in range(updates):
            self.update()
        return self.algorithm.flat.parameters.cpu()


@pytest.fixture
def cuda(monkeypatch):
    monkeypatch.setattr(cuda_graphs, "WARM_UP_RUNS", 1)
    with install(monkeypatch) as device:
        yield device


def test_without_learning_the_rollouts_and_episodes_are_those_of_lock_step():
    fixed = LSTM | {"network.normalize_observations": False}
    overlapping, lock_step = Node(fixed), Node(fixed | {"node.overlap": False})
    for _ in range(6):
        found, expected = overlapping.update(lr_factor=0.0), lock_step.update(lr_factor=0.0)
        for name in ("observations", "actions", "rewards", "terminated", "truncated", "valid"):
            assert torch.equal(getattr(found, name), getattr(expected, name)), name
        assert torch.equal(found.extra[STATES_BEFORE], expected.extra[STATES_BEFORE])
    lock_step.collector.release_episodes()
    ended = [episode[:3] for episode in lock_step.report.take_episodes()]
    overlapping.collector.release_episodes()
    assert len(ended) > ENVS
    assert set(ended) <= {episode[:3] for episode in overlapping.report.take_episodes()}
    assert overlapping.strategy.progress.env_steps == 6 * ROWS * ENVS


def test_a_fixed_overlap_repeats_whatever_the_timing_and_reports_its_lag():
    first, second = Node(), Node()
    assert torch.equal(first.trained(6), second.trained(6))
    assert first.report.ended == second.report.ended
    # Two of five rows are one update old, and the last part waits for three optimiser steps.
    assert first.report.batch == {"batch/policy_lag_mean": 0.4 * 4 + 1.5, "batch/policy_lag_max": 7}


def test_free_actors_play_the_next_rollout_without_the_learner_and_go_no_further():
    node = Node(is_fixed=False)
    node.collector.collect(Idle(), lambda: None)
    wait_until(lambda: node.steps_of_environments() == {2 * ROWS})
    node.pool.close()
    assert node.steps_of_environments() == {2 * ROWS}


def test_free_actors_keep_the_bound_on_the_lag():
    node = Node(is_fixed=False)
    for _ in range(8):
        node.update()
        assert node.report.batch["batch/policy_lag_max"] <= 2 * STEPS_PER_UPDATE - 1
    assert node.strategy.progress.env_steps == 8 * ROWS * ENVS


def test_an_actor_replaces_a_crashed_environment_as_lock_step_does():
    overlapping, lock_step = (Node({"node.overlap": overlaps}, crashes=0.03) for overlaps in (True, False))
    invalid = 0
    for _ in range(6):
        found, expected = overlapping.update(lr_factor=0.0), lock_step.update(lr_factor=0.0)
        for name in ("observations", "terminated", "truncated", "valid"):
            assert torch.equal(getattr(found, name), getattr(expected, name)), name
        invalid += (~found.valid).sum()
    assert invalid > 0


def test_an_error_in_an_actor_reaches_the_learner_only_between_updates():
    node = Node(is_fixed=False, breaks_at=ROWS + 1)
    with pytest.raises(ConfigError, match="no way"):
        node.trained(2)
    assert node.algorithm.optimizer.steps == STEPS_PER_UPDATE * node.strategy.progress.updates


def test_the_learner_notices_an_environment_that_hangs_in_an_actor():
    node = Node(is_fixed=False, pool_settings={"timeout_s": 0.5}, hangs_at=2)
    try:
        with pytest.raises(EnvironmentFailed, match="has not returned"):
            node.update()
    finally:
        _released.set()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, LSTM], ids=["plain", "lstm"])
def test_the_graphs_of_a_deterministic_gpu_node_learn_as_the_cpu_does(cuda, settings):
    settings = settings | {"run.deterministic": True, "algorithm.optimizer": "adam", "algorithm.optimizer_epsilon": 0.1}
    node, reference = Node(settings, CUDA), Node(settings)
    for limit in (np.inf, 0.9, 0.5):  # Peers change it.
        node.algorithm.network.inputs.limit = reference.algorithm.network.inputs.limit = limit
        torch.testing.assert_close(node.trained(4), reference.trained(4), rtol=1e-3, atol=1e-4)
    assert node.algorithm.executor.recorded.keys() == {"A2C._steps", "Algorithm._observe"}


@pytest.mark.cuda
@pytest.mark.parametrize("settings", [{}, LSTM], ids=["plain", "lstm"])
def test_on_a_real_gpu_graphs_on_two_streams_learn_as_eager_calls_do(settings, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", True)
    settings = settings | {"run.deterministic": True}
    node, eager = Node(settings, CUDA), Node(settings | {"node.compile": False}, CUDA)
    torch.testing.assert_close(node.trained(30), eager.trained(30))
    assert "A2C._steps" in node.algorithm.executor.recorded
    assert not node.algorithm.executor.refused


@pytest.mark.slow
@pytest.mark.parametrize("has_peers", [False, True])
def test_an_update_on_a_gpu_needs_few_waits_and_few_operations_outside_of_graphs(cuda, has_peers):
    node = Node({"run.deterministic": True}, CUDA, ends=0.0)
    model = TrainingStateAdapter(TrainingState(node.algorithm))
    buffer = torch.zeros(node.algorithm.flat.numel, pin_memory=True)
    node.algorithm.optimizer.delay_steps(has_peers)
    node.algorithm.optimizer.holds_steps = has_peers
    node.algorithm.optimizer.lr_multiplier = 2.0 if has_peers else 1.0
    node.trained(6)
    cuda.waits.clear()
    cuda.eager.clear()
    node.update()
    assert cuda.waits == {
        "ActingPolicy._run": ROWS * GROUPS,
        "sleep_until_done": 2,
        "OverlappingCollector._order": 1,
        "A2C._update_on_device": 1,
    }
    if has_peers:
        model.add(buffer.to(CUDA, non_blocking=True))
        model.copy_parameters(buffer)
    assert cuda.eager.pop("ActingPolicy.act") == (1 + ROWS) * GROUPS  # the new parameters, and the observations
    del cuda.eager["Soap._improve_basis"]
    assert cuda.eager.total() <= 24, cuda.eager
