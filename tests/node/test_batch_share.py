"""The nodes' shares add up to the run's batch, where dividing it is possible and makes the run sooner."""

from __future__ import annotations

import logging

import pytest
import torch

from zpala.config.precedence import load_config
from zpala.node.batch_share import BatchShare
from zpala.node.build import build_parts
from zpala.rl.environments.make import environment_spec


def share_for(settings: dict[str, object]) -> BatchShare:
    config = load_config(None, {"algorithm.name": "ppo", "algorithm.num_steps": 256, **settings}, {})
    return BatchShare(config, build_parts(config, environment_spec("CartPole-v1"), 0, torch.device("cpu")).algorithm)


def test_the_share_follows_nodes_that_join_and_die_until_rollouts_cannot_get_shorter(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    share = share_for({})
    for nodes in (1, 4, 8, 7, 4, 1):
        share.plan(nodes)
        assert 256 <= nodes * share.num_steps < 256 + nodes
        assert share.in_round == (nodes > 1)
    assert len(caplog.messages) == 3
    assert "batch grows" not in caplog.text
    share.plan(20)
    assert share.num_steps == 32
    assert "with more than 8 node(s) the batch grows" in caplog.text


@pytest.mark.parametrize(
    "settings",
    [{"algorithm.scale_with_nodes": False}, {"gossip.enabled": False}, {"algorithm.name": "tests.node.test_collectors:OwnActing"}],
)
def test_the_batch_stays_whole(settings: dict[str, object]) -> None:
    share = share_for(settings)
    share.plan(4)
    assert (share.num_steps, share.in_round) == (256, False)


def test_the_batch_is_divided_only_while_the_simulator_takes_much_of_the_time() -> None:
    share = share_for({})
    for whole_rollout_s, divided in ((0.1, False), (0.5, False), (2.0, True), (0.5, True)):
        for _ in range(30):
            share.plan(4)
            share.measured(1.0, whole_rollout_s * share.num_steps / 256, learning_s=1.0)
        assert share.in_round == divided
