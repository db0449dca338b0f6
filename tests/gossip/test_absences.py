"""The last known cause of an absent peer, as the log, the status and the last view give it."""

import pytest

from tests.sim.cluster import VirtualCluster, causes
from zpala.gossip.codec import encode
from zpala.gossip.messages import ABSENCES_MAX
from zpala.gossip.settings import GossipSettings


def logged(cluster: VirtualCluster, rank: int) -> str:
    return "\n".join(log.text for log in cluster.nodes[rank].logs)


def only_cause(cluster: VirtualCluster, rank: int) -> str:
    (absence,) = cluster.nodes[rank].protocol.status(cluster.now).absences
    return absence.text


def behind_a_firewall(firewalled: int, start_timeout_s: float) -> VirtualCluster:
    settings = GossipSettings(start_timeout_s=start_timeout_s)
    cluster = VirtualCluster(2, settings=settings, periods=0.5, start_times=[0.1, 0.2])
    cluster.network.firewalled.add(firewalled)
    return cluster


@pytest.mark.parametrize("firewalled", [0, 1])
def test_both_sides_of_a_firewall_name_it_even_after_they_have_started_two_runs(firewalled: int) -> None:
    cluster = behind_a_firewall(firewalled, start_timeout_s=20.0)
    cluster.run(90.0)
    outside = 1 - firewalled
    assert all("starting run" in logged(cluster, rank) for rank in range(2))
    assert causes(cluster.nodes[outside]) == {firewalled: "no outgoing"}
    assert causes(cluster.nodes[firewalled]) == {outside: "no incoming"}
    for rank, node in enumerate(cluster.nodes):
        assert only_cause(cluster, rank) in logged(cluster, rank)
        assert node.fatal is None or only_cause(cluster, rank) in node.fatal.text
        assert logged(cluster, rank).count("is dead") <= 2
    assert "is dead" not in logged(cluster, outside)


def test_the_cause_is_forgotten_when_the_firewall_opens() -> None:
    cluster = behind_a_firewall(1, start_timeout_s=100.0)
    cluster.run(15.0)
    assert all(map(causes, cluster.nodes))
    cluster.network.firewalled.clear()
    cluster.run(10.0)
    assert cluster.all_started()
    assert not any(map(causes, cluster.nodes))


@pytest.mark.parametrize("pause_s", [3.0, 7.0, 30.0])
def test_a_pause_is_not_taken_for_a_firewall(pause_s: float) -> None:
    cluster = VirtualCluster(2, periods=0.5)
    for _ in range(2):
        cluster.run(3.0)
        cluster.pause(1)
        cluster.run(pause_s)
        assert causes(cluster.nodes[0]) == {1: "silent"}
        cluster.resume(1)
    cluster.run(3.0)
    assert not any(map(causes, cluster.nodes))
    assert "firewall" not in logged(cluster, 0) + logged(cluster, 1)


@pytest.mark.parametrize("down_s", [6.0, 9.0])
def test_a_link_that_is_mostly_down_is_not_taken_for_a_firewall(down_s: float) -> None:
    cluster = VirtualCluster(2, periods=0.5)
    cluster.run(3.0)
    for tenths in range(1, 15):
        cluster.network.partition([0], [1])
        cluster.run(down_s)
        cluster.network.heal()
        cluster.run(tenths / 10)
    assert logged(cluster, 0).count("is dead") > 3
    assert "firewall" not in logged(cluster, 0) + logged(cluster, 1)


@pytest.mark.parametrize(("fault", "evidence"), [("token", "another token"), ("seed", '"seed"'), ("", "nothing heard")])
def test_a_lone_node_repeats_the_last_cause_after_the_peer_has_ended(fault: str, evidence: str) -> None:
    cluster = VirtualCluster(2, periods=0.5)
    cluster.run(8.0)
    cluster.kill(1)
    if fault == "token":
        cluster.nodes[0].protocol.on_link_failed(1, evidence, cluster.now)
    if fault == "seed":
        cluster.agreements[1] = {**cluster.agreements[1], "seed": "another"}
        cluster.restart(1)
    cluster.run(40.0)
    (warning,) = [line for line in logged(cluster, 0).splitlines() if "has not averaged" in line]
    assert evidence in warning
    assert evidence in only_cause(cluster, 0)
    assert "hosts.txt" not in logged(cluster, 0), "under torchrun, the user has no such file"


def test_a_peer_that_only_other_nodes_hear_is_named() -> None:
    cluster = VirtualCluster(3, periods=0.5, settings=GossipSettings(start_timeout_s=3.0), start_times=[0.1, 0.2, 0.3])
    cluster.network.partition([0], [2])
    cluster.run(15.0)
    assert [causes(node) for node in cluster.nodes] == [{2: "no answer"}, {}, {0: "no answer"}]


def test_many_long_causes_fit_into_a_status() -> None:
    cluster = VirtualCluster(12, start_times=[0.0] + 11 * [1e6])
    cluster.run(1.0)
    protocol = cluster.nodes[0].protocol
    protocol.on_link_failed(11, 1000 * "ä\n", cluster.now)
    status = protocol.status(cluster.now)
    encode(status)
    assert [absence.rank for absence in status.absences] == [11, *range(1, ABSENCES_MAX)]
    assert "3 more" in status.absences[-1].text
