"""The end of a run: all nodes stop together, average until they agree, and leave in limited time."""

import pytest

from tests.sim.cluster import VirtualCluster, distance, full, ring
from zpala.gossip.messages import MetricMean
from zpala.gossip.phases import COPYING
from zpala.gossip.settings import DRAIN_DISTANCE, DRAIN_S, GossipSettings
from zpala.gossip.shutdown import FIRST_EPISODES_S
from zpala.gossip.topology import Topology

PER_UPDATE = 80


def drained(cluster: VirtualCluster, within_s: float = 60.0) -> float:
    """Run to the end; returns the seconds between the first FINISHED and the last leaving."""
    assert cluster.run(
        within_s, lambda: all(node.drained or node.fatal for node in cluster.nodes if node.alive or node.drained)
    )
    return cluster.now - min(node.phases.get("finished", cluster.now) for node in cluster.nodes)


def star(size: int) -> Topology:
    return Topology("star", "memory", size, (frozenset(range(1, size)), *(frozenset({0}) for _ in range(size - 1))))


@pytest.mark.parametrize(
    "topology",
    [
        full(2),
        pytest.param(full(5), marks=pytest.mark.slow),
        pytest.param(ring(6), marks=pytest.mark.slow),
        pytest.param(star(5), marks=pytest.mark.slow),
    ],
    ids=lambda topology: f"{topology.name}{topology.size}",
)
def test_all_end_close_together(topology: Topology) -> None:
    size = topology.size
    cluster = VirtualCluster(size, 1, topology=topology, budget=size * 60 * PER_UPDATE, periods=0.05, drift=0.02)
    took_s = drained(cluster)
    assert [node.drained for node in cluster.nodes] == ["drained"] * size
    assert took_s < 3.0
    for i, node in enumerate(cluster.nodes):
        for j in topology.neighbours(i):
            own, peer = node.learner.vector, cluster.nodes[j].learner.vector
            assert float(((own - peer) ** 2).sum() ** 0.5 / (own**2).sum() ** 0.5) < 3e-3
    assert cluster.ledger.half_applied() == []
    assert cluster.problems() == []


@pytest.mark.slow
def test_the_last_view_has_all_exchanges_and_the_peers_that_left_first() -> None:
    for seed in range(25):
        cluster = VirtualCluster(4, seed, budget=4 * PER_UPDATE, periods=0.05)
        drained(cluster)
        for node in cluster.nodes:
            view = node.learner.view
            assert view is not None
            assert (view.averaged, view.neighbours_live) == (3, 3)
            assert view.exchanges == node.protocol.metrics()["applied"]


@pytest.mark.slow
def test_without_the_drain_they_would_not_be_close(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.gossip.shutdown.DRAIN_S", 0.0)
    cluster = VirtualCluster(5, 0, budget=5 * 60 * PER_UPDATE, periods=0.05, drift=0.02)
    drained(cluster)
    assert cluster.distance() > 3e-3


def test_the_sum_is_conserved_to_the_very_end() -> None:
    cluster = VirtualCluster(4, 2, budget=4 * 60 * PER_UPDATE, periods=0.05, drift=0.02)
    cluster.linger_s = 1e9  # processes that have left stay to be counted
    assert cluster.run(20.0, cluster.all_started)
    drained(cluster)
    cluster.run(1.0)
    assert cluster.drift_error() < 1e-4
    assert [node.protocol.metrics()["deltas_queued"] for node in cluster.nodes] == [0] * 4
    assert [node.protocol.metrics()["buffers_free"] for node in cluster.nodes] == [
        cluster.buffers - 2
    ] * 4  # the learner's and the shadow's


@pytest.mark.slow
def test_resets_during_the_drain() -> None:
    cluster = VirtualCluster(5, 1, budget=5 * 60 * PER_UPDATE, periods=0.05, drift=0.02, reset=0.01)
    drained(cluster)
    assert cluster.distance() < 5e-3
    assert cluster.problems() == []


def test_the_budget_is_the_clusters_and_fast_nodes_do_more_of_it() -> None:
    cluster = VirtualCluster(3, 3, budget=300 * PER_UPDATE, periods=[0.02, 0.05, 0.2])
    drained(cluster)
    updates = [node.learner.updates for node in cluster.nodes]
    assert updates[0] > updates[1] > updates[2]
    assert 300 <= sum(updates) <= 300 + 1.5 * (50 + 20 + 5)  # overshoot <= 1.5 s of the cluster's rate
    for node in cluster.nodes:
        assert node.learner.view is not None
        assert node.learner.view.finish_reason == "budget"
        assert node.learner.view.other_env_steps + node.learner.updates * cluster.steps_per_update >= cluster.budget


def test_one_that_finishes_finishes_all() -> None:
    cluster = VirtualCluster(4, 4, periods=0.05)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(2.0)
    node = cluster.nodes[2]
    node.learner.finish("stop")
    drained(cluster, 12.0)
    assert [node.drained for node in cluster.nodes] == ["drained"] * 4
    assert {other.protocol._node.finish_reason for other in cluster.nodes} == {"stop"}


def test_the_target_is_reached_when_the_games_of_the_cluster_have_reached_it() -> None:
    cluster = VirtualCluster(3, 5, periods=0.05, target_return=475.0)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)  # until everybody has heard of everybody's games
    cluster.nodes[0].return_mean = cluster.nodes[1].return_mean = 500.0
    cluster.nodes[2].return_mean = 400.0
    cluster.run(3.0)
    assert {node.learner.state for node in cluster.nodes} == {"learning"}
    assert {node.learner.view.return_mean for node in cluster.nodes if node.learner.view} == {1400 / 3}
    cluster.nodes[2].return_mean = 426.0
    drained(cluster, 5.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.parametrize("size", [2, 3])
def test_the_returns_of_one_node_do_not_reach_the_target(size: int) -> None:
    cluster = VirtualCluster(size, 5, periods=0.2, target_return=475.0)
    for node in cluster.nodes:
        node.return_mean = 1500.0 if node.rank == 1 else 300.0
    cluster.run(3.0)
    assert all(node.learner.view and node.learner.view.return_mean > 475.0 for node in cluster.nodes)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {""}


def test_no_target_is_reached_while_many_episodes_of_the_cluster_crash() -> None:
    cluster = VirtualCluster(2, 5, periods=0.05, target_return=0.0)
    cluster.nodes[1].crashes = 30
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)
    assert {node.learner.state for node in cluster.nodes} == {"learning"}
    assert [node.learner.view.crashed_share for node in cluster.nodes if node.learner.view] == [0.3, 0.3]
    cluster.nodes[1].crashes = 5
    drained(cluster, 5.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


def test_targets_are_means_of_the_episodes_of_all_nodes_that_have_the_metric() -> None:
    cluster = VirtualCluster(3, 5, periods=0.05, target_return=475.0, targets=[0.1, 2.0])
    for node, success in zip(cluster.nodes, ((0.09375, 30), (0.125, 10), (0.0, 0)), strict=True):  # a mean above 0.1
        node.return_mean, node.metrics = 500.0, (MetricMean(*success), MetricMean())
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)
    assert {node.learner.state for node in cluster.nodes} == {"learning"}, "no episode has the second metric"
    cluster.nodes[1].metrics = (MetricMean(0.1, 10), MetricMean(2.0, 1))
    cluster.run(3.0)
    assert {node.learner.state for node in cluster.nodes} == {"learning"}, "0.095 < 0.1"
    cluster.nodes[1].metrics = (MetricMean(0.125, 10), MetricMean(2.0, 1))
    drained(cluster, 5.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.slow
def test_the_target_does_not_wait_for_the_episodes_of_a_restarted_node() -> None:
    cluster = VirtualCluster(4, 5, periods=0.05, target_return=475.0)
    cluster.nodes[0].episodes = 3
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)
    assert {node.learner.view.return_count for node in cluster.nodes if node.learner.view} == {3 * 34 + 3}
    for node in cluster.nodes:
        node.return_mean = 500.0
    drained(cluster, 5.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.slow
def test_the_old_episodes_of_a_slow_node_do_not_delay_the_target() -> None:
    cluster = VirtualCluster(4, 5, periods=[0.05, 0.05, 0.05, 0.5], target_return=475.0)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(10.0)
    # The slow node makes 1/31 of the episodes, so the mean is 490. With a quarter of them, it would be 425.
    for node, return_mean in zip(cluster.nodes, (500.0, 500.0, 500.0, 200.0), strict=True):
        node.return_mean = return_mean
    drained(cluster, 10.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.slow
def test_the_survivors_of_a_crash_do_not_report_their_old_episodes() -> None:
    cluster = VirtualCluster(8, 5, periods=0.2)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(10.0)
    cluster.kill(7)
    shares = []
    for _ in range(200):
        cluster.run(0.05)
        shares += [node.learner.view.return_share for node in cluster.nodes[:7] if node.learner.view]
    assert (shares[0], shares[-1]) == (13, 15), "100 episodes of eight nodes, then of seven"
    assert max(shares) <= 2 * 15 + 1


@pytest.mark.slow
def test_the_target_waits_for_the_first_episodes_of_every_node_but_not_for_ever() -> None:
    cluster = VirtualCluster(2, 5, periods=0.2, target_return=475.0)
    cluster.nodes[0].return_mean = 500.0
    cluster.nodes[1].episodes = 0
    cluster.run(FIRST_EPISODES_S - 1.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {""}
    drained(cluster, 10.0)
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"target"}


@pytest.mark.slow
def test_a_neighbour_that_never_finishes_is_waited_for_no_longer_than_the_limit() -> None:
    cluster = VirtualCluster(3, 6, periods=0.05, budget=3 * 60 * PER_UPDATE)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(1.0)
    cluster.nodes[0].learner.state = "hung"
    cluster.run(40.0, lambda: all(node.drained for node in cluster.nodes[1:]))
    assert [node.drained for node in cluster.nodes[1:]] == ["timeout"] * 2
    finished = min(node.phases["finished"] for node in cluster.nodes[1:])
    assert cluster.now - finished < DRAIN_S + 2.0


@pytest.mark.slow
def test_a_peer_that_dies_during_the_drain_is_not_waited_for() -> None:
    cluster = VirtualCluster(3, 7, periods=0.05, budget=3 * 60 * PER_UPDATE)
    assert cluster.run(60.0, lambda: cluster.nodes[0].protocol.phase == "finished")
    cluster.kill(2)
    cluster.run(20.0, lambda: all(node.drained for node in cluster.nodes[:2]))
    assert [node.drained for node in cluster.nodes[:2]] == ["drained"] * 2


def test_a_node_that_joins_in_the_last_seconds_ends_with_the_others() -> None:
    settings = GossipSettings(wait_for=2)
    cluster = VirtualCluster(
        3, 8, periods=0.05, budget=2 * 60 * PER_UPDATE, settings=settings, start_times=[0.0, 0.0, 2.8]
    )
    drained(cluster, 30.0)
    assert [node.drained for node in cluster.nodes] == ["drained"] * 3


@pytest.mark.parametrize("has_trained", [True, False])
def test_the_last_learner_stays_for_a_peer_that_loads_its_state_and_has_not_heard_of_the_end(has_trained: bool) -> None:
    start_times = [0.0, 0.0 if has_trained else 3.0]
    cluster = VirtualCluster(2, 8, periods=0.05, settings=GossipSettings(wait_for=1), start_times=start_times)
    cluster.run(2.9)
    donor, copier = cluster.nodes
    donor.learner.period_s = 0.001  # Its last update ends before the copy does.
    cluster.run(0.1)
    if has_trained:
        copier.protocol._startup.rejoin(None, cluster.now)
    assert cluster.run(10.0, lambda: any(peer.reported_state.phase in COPYING for peer in donor.protocol._node.members))
    donor.learner.finish_reason = "target"
    drained(cluster, 20.0)
    assert [node.drained for node in cluster.nodes] == ["drained"] * 2
    assert distance([node.learner.vector for node in cluster.nodes]) < DRAIN_DISTANCE


def test_leaving_alone_ends_one_node_and_not_the_run() -> None:
    cluster = VirtualCluster(3, 9, periods=0.05)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(2.0)
    leaver = cluster.nodes[1]
    left = cluster.now
    leaver.do(leaver.protocol.on_stop(cluster.now))
    assert cluster.run(3.0, lambda: leaver.drained is not None)
    assert leaver.drained == "leave"
    assert cluster.now - left < 1.2
    cluster.run(0.3)
    others = [cluster.nodes[0], cluster.nodes[2]]
    for node in others:
        assert node.protocol._node.finish_reason == ""
        assert node.learner.view is None or 1 not in node.learner.view.eligible
        assert node.protocol.metrics()["left"] == 1
    cluster.run(8.0)
    assert cluster.counter("dead") == 0  # it said so
    assert cluster.counter("redials") == 0
    assert cluster.run(1.0, lambda: cluster.ledger.half_applied() == [])  # the others go on exchanging
    assert all(node.learner.longest_wait_s < 0.5 for node in others)


def test_stopping_before_the_run_has_begun() -> None:
    cluster = VirtualCluster(2, 10, start_times=[0.0, 1e6])
    cluster.run(1.0)
    node = cluster.nodes[0]
    node.do(node.protocol.on_stop(cluster.now))
    cluster.run(0.1)
    assert node.drained == "leave"


def test_finishing_before_the_run_has_begun() -> None:
    cluster = VirtualCluster(2, 11, start_times=[0.0, 1e6])
    cluster.run(1.0)
    node = cluster.nodes[0]
    node.do(node.protocol.on_finished("stop", cluster.now))
    cluster.run(0.1)
    assert node.drained == "stop"


def test_a_learner_that_ends_the_run_ends_it_for_all() -> None:
    cluster = VirtualCluster(4, 5, periods=0.05, topology=ring(4))
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(2.0)
    cluster.nodes[1].do(cluster.nodes[1].protocol.end_run("patience", cluster.now))
    drained(cluster, 12.0)
    assert [node.drained for node in cluster.nodes] == ["drained"] * 4
    assert {node.protocol._node.finish_reason for node in cluster.nodes} == {"patience"}
