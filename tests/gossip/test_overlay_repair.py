"""The rule that repairs the overlay around missing nodes, and the connections that follow from it."""

import itertools
import random

import networkx
import pytest

from tests.sim.cluster import VirtualCluster, causes, ring
from tests.sim.missing_nodes import NAMES, contracted_edges, random_topology, simulate, topology_of
from zpala.gossip.messages import UNNEEDED, Leave
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology
from zpala.transport.topology_files import load_topology


def bridged(topology: Topology, live: set[int]) -> networkx.Graph:
    return networkx.Graph({rank: topology.repair_peers(rank, live)[0] for rank in live})


def subsets(size: int, smallest: int = 1) -> list[set[int]]:
    return [set(live) for count in range(smallest, size + 1) for live in itertools.combinations(range(size), count)]


def running(topology: Topology, settings: GossipSettings | None = None) -> VirtualCluster:
    cluster = VirtualCluster(topology.size, topology=topology, settings=settings, periods=0.5)
    assert cluster.run(10.0, cluster.all_started)
    cluster.run(2.0)
    return cluster


def partners(cluster: VirtualCluster, rank: int) -> set[int]:
    """Returns the ranks with which a node averages in the next seconds."""
    node = cluster.nodes[rank]
    node.endings.clear()
    cluster.run(5.0)
    return {exchange.peer.rank for exchange in node.endings if exchange.added}


def test_any_live_nodes_stay_connected_and_need_to_know_only_the_nodes_that_they_dial() -> None:
    rng = random.Random(0)
    for topology, live in itertools.product([random_topology(7, rng) for _ in range(5)], subsets(7)):
        assert networkx.is_connected(bridged(topology, live))
        edges = contracted_edges(topology, live)
        for rank in live:
            neighbours, missing = topology.repair_peers(rank, live)
            assert neighbours == {other for other in live if {rank, other} in edges}
            for belief in (neighbours, set(range(7)) - missing):
                assert topology.repair_peers(rank, belief) == (neighbours, missing)


def test_a_ring_in_any_order_stays_a_ring_and_a_star_a_star() -> None:
    shuffled_ring = topology_of(networkx.cycle_graph([3, 0, 5, 1, 4, 2]))
    star = load_topology("star", 6)
    for live in subsets(6, smallest=3):
        assert networkx.is_isomorphic(bridged(shuffled_ring, live), networkx.cycle_graph(len(live)))
        assert networkx.is_isomorphic(bridged(star, live), networkx.star_graph(len(live) - 1))


def test_the_end_reaches_the_nodes_behind_a_hub_that_dies_at_that_moment_and_they_name_it() -> None:
    cluster = running(load_topology("star", 4))
    cluster.kill(0)
    cluster.nodes[3].learner.finish_reason = "target"
    assert cluster.run(20.0, lambda: not cluster.live())
    views = [node.learner.view for node in cluster.nodes[1:] if node.learner.view]
    assert [view.finish_reason for view in views] == ["target"] * 3
    assert [causes(node) for node in cluster.nodes[1:]] == [{0: "silent"}] * 3


def test_a_node_that_alone_has_lost_the_hub_is_the_guest_of_another_until_it_is_back() -> None:
    cluster = running(load_topology("star", 4))
    cluster.network.partition([0], [3])
    cluster.run(7.0)
    assert partners(cluster, 3) == {1}
    assert partners(cluster, 1) == {0, 3}
    cluster.network.heal()
    cluster.run(3.0)
    assert partners(cluster, 3) == {0}
    assert [set(node.dealers) for node in cluster.nodes] == [{1, 2, 3}, {0}, {0}, {0}]
    assert cluster.problems() == []


@pytest.mark.slow
def test_a_node_with_another_graph_is_bridged_over_and_reported_as_refused() -> None:
    cluster = running(ring(4))
    cluster.kill(1)
    cluster.agreements[1] = {**cluster.agreements[1], "topology graph": "another"}
    stranger = cluster.restart(1)
    cluster.run(7.0)
    assert stranger.fatal is not None
    assert partners(cluster, 0) == {2, 3}
    assert [causes(cluster.nodes[rank]) for rank in (0, 2)] == [{1: "refused"}] * 2
    cluster.agreements[1] = cluster.agreements[0]
    cluster.restart(1)
    cluster.run(2.0)
    assert [causes(node) for node in cluster.nodes] == [{}] * 4


@pytest.mark.slow
def test_nodes_that_return_together_find_a_distant_run_that_no_longer_dials_them() -> None:
    cluster = running(ring(6), GossipSettings(wait_for=1))
    for rank in (2, 4, 1, 5, 0):
        cluster.nodes[rank].do(cluster.nodes[rank].protocol.on_stop(cluster.now))
        cluster.run(3.0)
    returned = [cluster.restart(rank) for rank in (5, 0, 1)]
    assert cluster.run(10.0, cluster.all_started)
    assert not any("starting run" in log.text for node in returned for log in node.logs)


@pytest.mark.slow
def test_slow_nodes_have_not_lost_each_other_when_the_fast_ones_between_them_have_finished() -> None:
    cluster = VirtualCluster(4, topology=ring(4), periods=[1.0, 40.0, 1.0, 40.0], budget=800)
    assert cluster.run(100.0, lambda: not cluster.live())
    assert [causes(node) for node in cluster.nodes] == [{}] * 4


@pytest.mark.slow
def test_a_needed_peer_that_disconnects_is_dialled_again_and_keeps_its_quarantine() -> None:
    cluster = running(ring(3))
    node = cluster.nodes[0]
    peer = node.membership.get(1)
    peer.quarantined_until = cluster.now + 100.0
    node.do(node.protocol.on_down(1, Leave(session=peer.session_out, reason=UNNEEDED), None, cluster.now))
    assert not peer.established
    assert partners(cluster, 0) == {2}
    assert peer.established


@pytest.mark.slow
def test_every_topology_survives_deaths_and_late_starts() -> None:
    """In seed 1932, a connection to a repair peer ends just as the run begins."""
    for seed in (*range(2 * len(NAMES)), 1932):
        assert simulate(seed)[0] == [], f"seed {seed}"


@pytest.mark.parametrize("updates", [2, 12], ids=["during its first updates", "later"])
def test_a_ring_is_closed_over_hanging_learners_until_they_recover(updates: int) -> None:
    cluster = running(ring(4))
    hanging = [cluster.nodes[1].learner, cluster.nodes[3].learner]
    assert cluster.run(20.0, lambda: all(learner.updates >= updates for learner in hanging))
    for learner in hanging:
        learner.hang()
    cluster.run(25.0)
    assert partners(cluster, 0) == {2}
    for learner in hanging:
        learner.wake()
    cluster.run(5.0)
    assert partners(cluster, 0) == {1, 3}
    assert 2 not in cluster.nodes[0].membership
    assert cluster.problems() == []


def test_a_pause_of_all_learners_opens_no_connection() -> None:
    cluster = running(ring(5))
    cluster.run(6.0)
    for node in cluster.nodes:
        node.learner.hang()
    cluster.run(25.0)
    assert {member.rank for member in cluster.nodes[0].membership} == {1, 4}
