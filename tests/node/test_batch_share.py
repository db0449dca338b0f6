"""The nodes' shares add up to the run's batch, where dividing it is possible and makes the run sooner."""

from __future__ import annotations

import logging

import pytest
import torch

from tests.simulators.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.gossip.events import View
from zpala.node.batch_share import BatchShare, own_environments
from zpala.node.build import build_parts
from zpala.rl.algorithms.ppo import PPO
from zpala.rl.learning.algorithm import Statistics
from zpala.rl.rollout import Rollout


def share_for(settings: dict[str, object]) -> BatchShare:
    config = load_config(None, {"algorithm.name": "ppo", "algorithm.num_steps": 256, "algorithm.gae_lambda": 0.948, **settings}, {})
    return BatchShare(config, build_parts(config, environment_spec("CartPole-v1"), 0, torch.device("cpu")).algorithm)


def plan(share: BatchShare, nodes: int) -> None:
    """Plans the next rollout in a cluster whose nodes all vote alike."""
    others = nodes - 1
    share.plan(View(live=others, neighbours_live=others, preferring_whole=others if share.prefers_whole else 0))


class OwnUpdate(PPO):
    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        return Statistics(True, {})


def test_the_share_follows_nodes_that_join_and_die_until_rollouts_cannot_get_shorter(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    share = share_for({})
    for nodes in (1, 4, 8, 7, 4, 1):
        plan(share, nodes)
        assert 256 <= nodes * share.num_steps < 256 + nodes
        assert share.in_round == (nodes > 1)
    assert len(caplog.messages) == 3
    assert "batch has grown" not in caplog.text
    plan(share, 20)
    assert share.num_steps == 32
    assert "the batch has grown, and more than 8 nodes gain less" in caplog.text


@pytest.mark.parametrize(
    ("settings", "shortest"),
    [
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8}, 7),
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8, "network.lstm_size": 8}, 32),
        ({"algorithm.gamma": 1.0, "algorithm.gae_lambda": 1.0}, 256),
    ],
)
def test_a_rollout_stays_longer_than_its_advantages_and_its_memory_reach(settings: dict[str, object], shortest: int) -> None:
    share = share_for(settings)
    plan(share, 100)
    assert share.num_steps == shortest


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm.scale_with_nodes": False},
        {"gossip.enabled": False},
        {"algorithm.name": "tests.node.test_collectors:OwnActing"},
        {"algorithm.name": f"{__name__}:OwnUpdate"},
    ],
)
def test_the_batch_stays_whole(settings: dict[str, object]) -> None:
    share = share_for(settings)
    plan(share, 4)
    assert (share.num_steps, share.in_round) == (256, False)


def test_the_batch_is_divided_only_while_the_simulator_takes_much_of_the_time() -> None:
    share = share_for({})
    for whole_rollout_s, divided in ((0.1, False), (1.2, False), (2.0, True), (1.2, True)):
        for _ in range(30):
            plan(share, 4)
            share.measured(share.num_steps, whole_rollout_s * share.num_steps / 256, learning_s=1.0, exchange_s=0.001)
        assert share.in_round == divided


def test_the_batch_stays_whole_if_nodes_cannot_average_once_in_a_round(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    share = share_for({})
    plan(share, 4)
    for exchange_s, divided in ((2.0, True), (4.0, False), (1.0, True)):
        for _ in range(5):
            share.measured(share.num_steps, 8.0 * share.num_steps / 256, learning_s=1.0, exchange_s=exchange_s)
            plan(share, 4)
        assert share.in_round == divided
    assert "because averaging takes longer than a round" in caplog.text


@pytest.mark.parametrize("learning_s", [0.1, 10.0])
def test_a_node_follows_the_majority(learning_s: float) -> None:
    share = share_for({})
    for _ in range(5):
        share.measured(256, simulating_s=1.0, learning_s=learning_s, exchange_s=0.001)
    assert share.prefers_whole == (learning_s > 1.0)
    for preferring_whole in (0, 3):
        share.plan(View(live=3, neighbours_live=3, preferring_whole=preferring_whole))
        assert share.in_round == (preferring_whole == 0)


def test_every_env_step_has_the_weight_that_it_has_on_one_node() -> None:
    """Adam divides by the gradient's noise, so an env_step in a batch of n moves a node by lr / sqrt(n), and the average by 1/N of that."""
    share = share_for({})
    plan(share, 4)
    rollout = Rollout(environment_spec("CartPole-v1"), share.room, 2)
    for steps in (16, 64, 90):
        rollout.valid.fill_(True)
        rollout.end_at(steps)
        assert share.step_factor(rollout) / (2 * steps) ** 0.5 / 4 == pytest.approx(1 / (2 * 256) ** 0.5)


@pytest.mark.parametrize(
    ("env", "settings", "cores", "expected"),
    [
        ("ALE/Pong-v5", {}, 2, 4),
        ("ALE/Pong-v5", {"algorithm.name": "nstep_q"}, 2, 4),
        ("ALE/Pong-v5", {}, 8, 8),
        ("ALE/Pong-v5", {}, 64, 16),
        ("ALE/Pong-v5", {"algorithm.name": "dqn"}, 2, 16),
        ("ALE/Pong-v5", {"preset": "gala"}, 2, 16),
        ("CartPole-v1", {}, 2, 16),
        ("CartPole-v1", {"environment.workers": 2}, 2, 4),
        ("CartPole-v1", {"environment.workers": 16}, 2, 16),
    ],
)
def test_four_nodes_divide_only_environments_that_take_turns(env: str, settings: dict[str, object], cores: int, expected: int) -> None:
    config = load_config(None, {"environment.num_envs": 16, "environment.workers": 0, **settings}, {})
    assert own_environments(config, environment_spec(env), 4, cores) == expected
