"""The settings alone decide whether nodes share their batch. ``end_to_end/test_rounds.py`` has real nodes that do."""

from __future__ import annotations

import pytest
import torch

from tests.simulators.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.node.build import build_parts
from zpala.node.shared_batch import Sharing, plan_sharing


def sharing_for(settings: dict[str, object], env: str = "CartPole-v1") -> Sharing | None:
    config = load_config(None, {"algorithm.name": "ppo", "algorithm.num_steps": 256, **settings})
    spec = environment_spec(env)
    return plan_sharing(config, spec, build_parts(config, spec, 0, torch.device("cpu")).algorithm, rank=0, hosts=2)


@pytest.mark.parametrize(
    ("settings", "shortest"),
    [
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8}, 7),
        ({"algorithm.gamma": 0.9, "algorithm.gae_lambda": 0.8, "network.lstm_size": 8}, 32),
        ({"algorithm.gamma": 1.0, "algorithm.gae_lambda": 1.0}, 256),
        ({"algorithm.name": "dqn", "algorithm.n_steps": 5}, 16),  # (12 x 5 + 4 + 3 + 2 + 1) / 16 = 7/8 x 5
    ],
)
def test_a_piece_is_longer_than_its_returns_and_its_memory_reach(settings: dict[str, object], shortest: int) -> None:
    sharing = sharing_for(settings)
    assert sharing is not None
    assert sharing.shortest == shortest


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"algorithm.scale_with_nodes": False}, ""),
        ({"gossip.enabled": False}, ""),
        ({"algorithm.name": "a2c"}, ""),
        ({"algorithm.name": "tests.node.test_collectors:OwnActing"}, "set SUPPORTS_UNEVEN_STEPS"),
    ],
)
def test_each_node_learns_from_its_own_steps(
    caplog: pytest.LogCaptureFixture, settings: dict[str, object], warning: str
) -> None:
    assert sharing_for(settings) is None
    assert (warning in caplog.text) if warning else not caplog.text


def test_a_batch_of_images_is_exchanged_only_on_request(caplog: pytest.LogCaptureFixture) -> None:
    assert sharing_for({}, "ALE/Pong-v5") is None
    assert "needs more env_steps: a batch has 116 MB" in caplog.text  # 16 x 256 steps with 4 x 84 x 84 bytes
    assert sharing_for({"gossip.max_batch_mb": 120}, "ALE/Pong-v5") is not None
