"""A2C and n-step Q-learning divide their environments among the nodes, and scale their learning rate."""

import logging
from functools import cache
from types import SimpleNamespace
from typing import cast

import pytest
import torch

from tests.environments.pools import environment_spec
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.experience.strategies.strategy import GossipLink
from zpala.gossip.events import ApplyAveragingDelta, ClusterView
from zpala.node.loop.growing_batch import learning_rate_factor
from zpala.node.loop.node_count_scaling import (
    REPORT_UPDATES,
    CubeRootScaling,
    GrowingBatchScaling,
    batch_grows,
    describe_scaling,
    own_environments,
)
from zpala.node.setup.build import create_algorithm
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.training_state import TrainingState

GROWING = {"algorithm.scale_with_nodes": "growing_batch"}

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
        ("ALE/Pong-v5", {"preset": "pala"}, 2, 8),
        ("ALE/Pong-v5", {"preset": "pala"}, 12, 12),
        ("ALE/Pong-v5", {"preset": "paac"}, 2, 4),
        ("ALE/Pong-v5", {"algorithm.name": "nstep_q", **GROWING}, 2, 8),
        ("ALE/Pong-v5", {"algorithm.name": "a2c", "algorithm.optimizer": "soap"}, 2, 4),
        ("CartPole-v1", GROWING, 2, 16),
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


@pytest.mark.parametrize("preset", ["cartpole", "a2c-acrobot", "nstep_q-cartpole", "paac", "gala", "ppo-atari", "pala"])
def test_only_the_batch_of_pala_grows(preset: str) -> None:
    assert batch_grows(load_config(None, {"preset": preset})) == (preset == "pala")


@pytest.mark.parametrize("workers", [0, 2, 16])
@pytest.mark.parametrize("optimizer", ["adam", "soap"])
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (
            True,
            "= true, this node multiplies the learning rate by up to 2.5, and averages as often as",
        ),
        (
            "growing_batch",
            "= growing_batch, this node multiplies the learning rate by up to 12, and aims at 1 exchange",
        ),
    ],
)
def test_only_the_setting_chooses_the_rule_and_a_node_names_it(
    rule: object, expected: str, optimizer: str, workers: int
) -> None:
    settings = {"algorithm.scale_with_nodes": rule, "algorithm.optimizer": optimizer, "environment.workers": workers}
    config = load_config(None, {"environment.num_envs": 16, **settings})
    own_envs = own_environments(config, spec_of("CartPole-v1"), nodes=16, cores=1)
    (line,) = describe_scaling(config, nodes=16, own_envs=own_envs)
    assert expected in line
    assert not describe_scaling(config, nodes=1, own_envs=16)


@pytest.mark.parametrize("algorithm", ["ppo", "dqn", "sac"])
def test_an_algorithm_with_several_steps_per_rollout_refuses_a_growing_batch(algorithm: str) -> None:
    with pytest.raises(ConfigError, match=r"scale_with_nodes.*growing_batch"):
        load_config(None, {"algorithm.name": algorithm, **GROWING})


@pytest.mark.parametrize(
    ("nodes", "environment_share", "exchanges", "expected"),
    [
        (1, 1.0, 0.0, 1.0),
        (4, 1 / 2, 0.5, 4.0),
        (16, 1 / 4, 4.0, 16.0),
        (16, 1.0, 4.0, 16.0),  # Nodes with many cores keep all their environments.
        (16, 1 / 4, 1.0, 12.0),
        (16, 1 / 4, 1 / 4, 6.0),
        (16, 1 / 4, 0.0, 1.0),
        (4, 1 / 4, 1.0, 4 * 0.5**0.5),  # Twelve of 16 nodes are missing.
        (1, 1 / 4, 0.0, 0.5),
    ],
)
def test_the_learning_rate_follows_the_live_nodes_and_their_exchanges(
    nodes: int, environment_share: float, exchanges: float, expected: float
) -> None:
    assert learning_rate_factor(nodes, environment_share, exchanges) == pytest.approx(expected)


def test_the_default_rule_follows_the_live_nodes() -> None:
    config = load_config(None, {"network.hidden_sizes": [8]})
    algorithm = create_algorithm(config, spec_of("CartPole-v1"), 0, torch.device("cpu"))
    scaling = CubeRootScaling(config, algorithm, environment_share=1 / 4)
    # A node that is left alone has a quarter of the batch.
    for nodes, expected in ((8, 2.0), (27, 3.0), (1, 0.5)):
        link = cast(GossipLink, SimpleNamespace(view=ClusterView(live=nodes - 1)))
        assert scaling.begin(link) == pytest.approx(expected)
        assert algorithm.max_grad_norm == nodes * config.algorithm.max_grad_norm


def test_too_few_exchanges_lower_the_learning_rate_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    config = load_config(None, {"algorithm.optimizer": "soap", "network.hidden_sizes": [8]})
    algorithm = create_algorithm(config, spec_of("CartPole-v1"), 0, torch.device("cpu"))
    scaling = GrowingBatchScaling(algorithm, environment_share=1 / 4)
    delta = ApplyAveragingDelta(sequence=1, buffer=0, rank=1, peer_version=1, distance=0.01)

    def factor_with(updates_per_exchange: int) -> float:
        factor = 0.0
        for update in range(2 * REPORT_UPDATES):
            applied = [] if update % updates_per_exchange else [delta]
            factor = scaling.begin(cast(GossipLink, SimpleNamespace(view=ClusterView(live=15), applied=applied)))
        return factor

    with caplog.at_level(logging.INFO, "zpala.node.loop.node_count_scaling"):
        assert factor_with(updates_per_exchange=1) == pytest.approx(12.0)
        assert algorithm.optimizer.lr_multiplier == pytest.approx(12.0)
        assert algorithm.max_grad_norm == 16 * config.algorithm.max_grad_norm
        assert not caplog.records
        assert factor_with(updates_per_exchange=4) == pytest.approx(6.0, rel=0.05)
        assert factor_with(updates_per_exchange=1) == pytest.approx(12.0)
    warning, recovery = caplog.records
    assert (warning.levelname, recovery.levelname) == ("WARNING", "INFO")
    assert "0.25 times per update instead of 1" in warning.message


def test_peers_get_each_step_one_update_before_the_node_acts_with_it() -> None:
    config = load_config(None, {"algorithm.optimizer": "soap", "network.hidden_sizes": [8]})
    node, undelayed = (create_algorithm(config, spec_of("CartPole-v1"), 0, torch.device("cpu")) for _ in range(2))
    scaling = GrowingBatchScaling(node, environment_share=1.0)
    snapshot = torch.empty_like(node.flat.parameters)
    generator = torch.Generator().manual_seed(0)

    def update(peers: int) -> None:
        scaling.begin(cast(GossipLink, SimpleNamespace(view=ClusterView(live=peers), applied=[])))
        gradients = torch.randn(node.flat.numel, generator=generator)
        for algorithm in (node, undelayed):
            algorithm.optimizer.step(algorithm.flat.parameters, gradients, 1.0, is_clipped=True)
        TrainingStateAdapter(TrainingState(node)).copy_parameters(snapshot)

    for peers in (0, 3, 3, 3, 0, 0, 1):
        before = undelayed.flat.parameters.clone()
        update(peers)
        torch.testing.assert_close(snapshot, undelayed.flat.parameters)
        torch.testing.assert_close(node.flat.parameters, before if peers else snapshot)

    before = node.flat.parameters.clone()
    scaling.restart()  # A peer's model has replaced this node's, so the delayed step must not reach it.
    update(peers=1)
    torch.testing.assert_close(node.flat.parameters, before)


def test_a_node_with_several_steps_per_update_holds_them_until_it_learns_from_the_next_rollout():
    settings = {"algorithm.optimizer": "soap", "algorithm.envs_per_step": 2, "environment.num_envs": 4}
    config = load_config(None, settings | {"network.hidden_sizes": [8], "algorithm.hold_steps": True})
    node = create_algorithm(config, spec_of("CartPole-v1"), 0, torch.device("cpu"))
    model = TrainingStateAdapter(TrainingState(node))
    scaling = GrowingBatchScaling(node, environment_share=1.0)
    link = SimpleNamespace(view=ClusterView(live=7), applied=[])
    start = node.flat.parameters.clone()
    snapshot = torch.empty_like(start)

    def average_with_a_peer_at_the_start():
        model.add((start - snapshot) / 2)
        link.applied = [ApplyAveragingDelta(sequence=1, buffer=0, rank=1, peer_version=1, distance=0.01)]

    link.add_arrived_deltas = average_with_a_peer_at_the_start
    assert scaling.begin(link) == 1.0
    for _ in range(node.steps_per_update):
        node.optimizer.step(node.flat.parameters, torch.ones_like(start), 1.0, is_clipped=True)
    model.copy_parameters(snapshot)
    assert torch.equal(node.flat.parameters, start)
    assert not torch.equal(snapshot, start)

    scaling.begin_learning(link)
    torch.testing.assert_close(node.flat.parameters, (start + snapshot) / 2)
    link.applied = []
    assert scaling.begin(link) > 1.0, "the exchange counts, although the last averaging has applied none"
