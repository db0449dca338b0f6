"""Clusters in which no node is connected to all others: one start, one count, one end."""

import random
from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster, ring
from zpala.gossip.messages import MetricMean
from zpala.gossip.settings import GossipSettings
from zpala.transport.topology_files import load_topology

SIZE = 8
PERIOD_S = 0.4


def test_all_start_at_once_know_the_totals_and_end_with_the_budget() -> None:
    budget = 80 * SIZE * 40
    cluster = VirtualCluster(
        SIZE, 1, topology=ring(SIZE), periods=PERIOD_S, budget=budget, start_times=[0.2 * i for i in range(SIZE)]
    )
    assert cluster.run(0.2 * SIZE + 3.0, cluster.all_started), "as soon as the last one is there"
    assert len({node.protocol.run_id for node in cluster.nodes}) == 1
    assert sum("starting run" in log.text for node in cluster.nodes for log in node.logs) == 1
    cluster.run(10.0)
    done = sum(node.learner.updates for node in cluster.nodes) * cluster.steps_per_update
    per_second = SIZE / PERIOD_S * cluster.steps_per_update
    for node in cluster.nodes:
        view = node.learner.view
        assert view is not None
        assert set(node.dealers) == set(view.eligible) == cluster.topology.neighbours(node.rank)
        assert view.live == SIZE - 1
        assert done - 4.0 * per_second < view.other_env_steps + node.learner.updates * cluster.steps_per_update <= done
    assert cluster.run(30.0, lambda: not cluster.live())
    assert {node.drained for node in cluster.nodes} == {"drained"}
    done = sum(node.learner.updates for node in cluster.nodes) * cluster.steps_per_update
    assert budget <= done < 1.1 * budget
    assert cluster.problems() == []


@pytest.mark.slow
@pytest.mark.parametrize("target", ["return", "metric"])
def test_the_target_is_that_of_all_nodes_and_not_of_the_luckiest_neighbours(target: str) -> None:
    goal: dict[str, Any] = {"target_return": 0.9} if target == "return" else {"targets": [0.9]}
    cluster = VirtualCluster(SIZE, 1, topology=ring(SIZE), periods=PERIOD_S, **goal)

    def set_means(means: list[float]) -> None:
        for node, mean in zip(cluster.nodes, means, strict=True):
            node.return_mean = mean
            node.metrics = (MetricMean(mean, 13),)

    set_means([1.0, 1.0, 1.0, 1.0, 1.0, 0.5, 0.0, 0.5])
    assert cluster.run(10.0, cluster.all_started)
    cluster.run(6.0)
    assert {node.learner.state for node in cluster.nodes} <= {"learning", "stale"}
    assert {node.learner.view.return_mean for node in cluster.nodes if node.learner.view} == {0.75}
    set_means([1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 0.5, 1.0])
    assert cluster.run(20.0, lambda: not cluster.live())
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.slow
def test_a_dead_node_is_no_longer_counted_and_one_that_leaves_at_once() -> None:
    cluster = VirtualCluster(SIZE, 1, topology=ring(SIZE), periods=PERIOD_S)
    assert cluster.run(10.0, cluster.all_started)
    cluster.run(3.0)
    cluster.nodes[3].do(cluster.nodes[3].protocol.on_stop(cluster.now))
    cluster.run(4.0)
    assert {node.learner.view.live for node in cluster.live() if node.learner.view} == {SIZE - 2}
    cluster.kill(4)
    cluster.run(cluster.nodes[0].protocol._detector.distant_dead_s + 1.0)
    assert {node.learner.view.live for node in cluster.live() if node.learner.view} == {SIZE - 3}


def test_two_runs_that_form_at_the_same_time_become_one() -> None:
    """Each side of a partition starts a run, and repairs its overlay around the other side."""
    size, rng = 10, random.Random(5)
    starts = [rng.uniform(0.0, 4.0) for _ in range(size)]
    topology = load_topology("torus", size)
    cluster = VirtualCluster(
        size, 5, topology=topology, settings=GossipSettings(wait_for=2), periods=3.0, start_times=starts
    )
    cluster.network.partition(range(size // 2), range(size // 2, size))
    cluster.later(8.0, cluster.network.heal, None)
    cluster.run(15.0)
    assert cluster.all_started()
    assert sum(any("starting run" in log.text for log in node.logs) for node in cluster.nodes) > 1
    assert len({node.protocol.run_id for node in cluster.nodes}) == 1
    assert [node.fatal for node in cluster.nodes] == [None] * size
