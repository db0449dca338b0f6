"""Whole clusters count their live nodes and their steps, with any timeout and after any number of restarts."""

from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster, ring
from zpala.averaging.connection import JOIN_MARGIN_S
from zpala.gossip.events import RunStepCounts
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import NodeIdentity, PriorTraining
from zpala.gossip.settings import GossipSettings
from zpala.gossip.startup import DISCOVER_S


@pytest.mark.slow
@pytest.mark.parametrize("dead_s", [120.0, 600.0])
def test_distant_nodes_stay_live_with_a_long_timeout_until_they_die(dead_s: float) -> None:
    settings = GossipSettings(dead_s=dead_s, enabled=False)
    cluster = VirtualCluster(16, 1, topology=ring(16), settings=settings, periods=dead_s / 2)

    def live_counts() -> set[int]:
        return {node.learner.view.live for node in cluster.live() if node.learner.view is not None}

    assert cluster.run(2 * dead_s, cluster.all_started)
    cluster.run(dead_s)
    for _ in range(10):
        cluster.run(cluster.settings.heartbeat_s)
        assert live_counts() == {15}
    cluster.kill(3)
    assert not cluster.run(5 * dead_s, lambda: min(live_counts()) < 14)
    assert live_counts() == {14}


@pytest.mark.slow
def test_the_budget_holds_after_thousands_of_restarts() -> None:
    counts = tuple((incarnation % 4, incarnation, 10) for incarnation in range(100, 5100))
    run_counts = RunStepCounts(run_id=b"the run.", rank=0, incarnation=0, counts=counts)

    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            identity = NodeIdentity(identity.rank, 10_000, identity.run_id)
            super().__init__(identity=identity, history=PriorTraining(resumed=run_counts), **arguments)

    cluster = VirtualCluster(4, 1, protocol_class=Resumed, periods=0.1, budget=50_000 + 16_000)
    assert cluster.run(60.0, lambda: not cluster.live())
    made_steps = sum(node.learner.updates for node in cluster.nodes) * cluster.steps_per_update
    assert 16_000 <= made_steps < 18_000


def test_the_start_outlasts_the_death_of_a_distant_node_that_should_start_the_run() -> None:
    """Node 0 has the best model, and node 3 the second best. Node 5 never starts, so the others wait for it."""
    settings = GossipSettings(dead_s=300.0)
    versions = {0: 9, 3: 8}

    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            super().__init__(identity=identity, history=PriorTraining(versions.get(identity.rank, 0)), **arguments)

    starts = [0.0, 0.0, 0.0, 0.0, 0.0, 1e9]
    cluster = VirtualCluster(6, 1, topology=ring(6), settings=settings, protocol_class=Resumed, start_times=starts)
    second = cluster.nodes[3].protocol
    deadline = cluster.now + second.start_delay_max_s + DISCOVER_S
    cluster.run(settings.start_timeout_s - 1.0)
    cluster.kill(0)
    assert not cluster.run(JOIN_MARGIN_S + 1.0, lambda: bool(second.run_id))
    assert cluster.run(deadline - cluster.now, lambda: bool(second.run_id))
