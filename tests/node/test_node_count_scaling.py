"""A2C and n-step Q-learning divide their environments among the nodes."""

from __future__ import annotations

from functools import cache

import pytest

from tests.environments.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.node.loop.node_count_scaling import own_environments

spec_of = cache(environment_spec)  # Loading a game takes much longer than a case.


@pytest.mark.parametrize(
    ("env", "settings", "cores", "expected"),
    [
        ("ALE/Pong-v5", {}, 2, 4),
        ("ALE/Pong-v5", {"algorithm.name": "nstep_q"}, 2, 4),
        ("ALE/Pong-v5", {}, 8, 8),
        ("ALE/Pong-v5", {}, 64, 16),
        ("ALE/Pong-v5", {"algorithm.name": "dqn"}, 2, 16),
        ("ALE/Pong-v5", {"preset": "gala"}, 2, 16),
        ("ALE/Pong-v5", {"preset": "pala"}, 2, 16),
        ("CartPole-v1", {}, 2, 16),
        ("CartPole-v1", {"environment.workers": 2}, 2, 4),
        ("CartPole-v1", {"environment.workers": 16}, 2, 16),
    ],
)
def test_four_nodes_divide_only_environments_that_take_turns(
    env: str, settings: dict[str, object], cores: int, expected: int
) -> None:
    config = load_config(None, {"environment.num_envs": 16, "environment.workers": 0, **settings})
    assert own_environments(config, spec_of(env), 4, cores) == expected
