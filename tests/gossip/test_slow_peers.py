"""A slow link costs only its own node, and a transfer that makes progress doesn't time out.

One simulated byte stands for a kilobyte, so that models of realistic size are cheap to simulate.
"""

from dataclasses import replace
from typing import Any

import pytest

from tests.gossip.test_rounds import made_within
from tests.sim.cluster import VirtualCluster, ring
from tests.sim.round_learner import Training
from tests.sim.simulation import Scenario, simulate
from tests.sim.step_ledger import RECORD
from zpala.gossip import chunks
from zpala.gossip.messages import ExchangeData, ExchangeDone, TrainingStateData
from zpala.gossip.settings import GossipSettings
from zpala.gossip.slow_peers import SLOW_SHARE
from zpala.gossip.topology import Topology

MBIT_PER_S = 125.0
PALA, GALA = 182, 1675  # The numbers of elements that stand for 0.73 MB and 6.7 MB.
LINE = Topology("line", "memory", 3, (frozenset({1}), frozenset({0, 2}), frozenset({1})))


@pytest.fixture(autouse=True)
def _chunks_in_kilobytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "FIRST_BYTES", chunks.FIRST_BYTES // 1024)
    monkeypatch.setattr(chunks, "MIN_BYTES", chunks.MIN_BYTES // 1024)


def cluster_of(size: int, numel: int, period_s: float, **options: Any) -> VirtualCluster:
    """Returns nodes with links of 1 Gbit/s, whose learners wait after 4 updates without averaging."""
    options.setdefault("settings", GossipSettings(max_staleness=4))
    return VirtualCluster(size, 1, numel=numel, periods=period_s, bandwidth=1000 * MBIT_PER_S, **options)


def averaged(cluster: VirtualCluster, rank: int) -> int:
    return cluster.nodes[rank].protocol.metrics()["applied"]


def waited_s(cluster: VirtualCluster, rank: int) -> float:
    return cluster.nodes[rank].learner.staleness_limit.waited_s


@pytest.mark.parametrize(
    ("size", "topology"),
    [(3, None), pytest.param(3, LINE, marks=pytest.mark.slow), pytest.param(4, ring(4), marks=pytest.mark.slow)],
    ids=["full", "line", "ring"],
)
def test_beside_a_slow_uplink_the_others_hardly_wait(size: int, topology: Topology | None) -> None:
    """In the line, the only neighbour of rank 0 averages with the slow node."""
    cluster = cluster_of(size, PALA, 0.2, topology=topology)
    slow = size - 1
    cluster.network.uplinks[slow] = 2 * MBIT_PER_S
    cluster.run(70.0)
    assert averaged(cluster, slow) >= 3
    assert max(waited_s(cluster, rank) for rank in range(slow)) < 0.02 * 70.0
    assert cluster.counter("timeouts") == cluster.counter("suspects") == 0
    assert cluster.problems() == []


@pytest.mark.slow
def test_slow_peers_together_get_their_share_of_a_nodes_time_and_no_more() -> None:
    cluster = cluster_of(4, PALA, 0.5)
    cluster.network.uplinks |= dict.fromkeys((2, 3), 2 * MBIT_PER_S)
    cluster.run(300.0)
    for node in cluster.nodes[:2]:
        slow = [exchange for exchange in node.endings if exchange.added and exchange.peer.rank >= 2]
        assert {exchange.peer.rank for exchange in slow} == {2, 3}
        exchange_s = 4 * PALA / (2 * MBIT_PER_S)
        assert 0.7 * SLOW_SHARE < len(slow) * exchange_s / 300.0 < 1.2 * SLOW_SHARE


@pytest.mark.slow
def test_a_link_that_becomes_slow_hardly_delays_the_others_and_is_forgiven_when_it_recovers() -> None:
    cluster = cluster_of(3, GALA, 0.5)
    cluster.run(10.0)
    cluster.network.uplinks[2] = 20 * MBIT_PER_S
    cluster.run(60.0)
    assert cluster.nodes[0].membership.get(2).is_slow
    assert max(waited_s(cluster, 0), waited_s(cluster, 1)) < 0.05 * 60.0
    cluster.network.uplinks.clear()
    cluster.run(45.0)
    assert not cluster.nodes[0].membership.get(2).is_slow


@pytest.mark.slow
def test_a_peer_that_never_answers_offers_becomes_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_of(3, PALA, 0.5)
    cluster.run(10.0)
    monkeypatch.setattr(cluster.nodes[2].exchanges, "on_offer", lambda member, message, now: None)
    monkeypatch.setattr(cluster.nodes[2].exchanges, "offer", lambda member, now: None)
    cluster.run(100.0)
    timeouts = cluster.nodes[0].protocol.metrics()["timeouts"]
    cluster.run(100.0)
    assert 1 <= cluster.nodes[0].protocol.metrics()["timeouts"] - timeouts <= 3
    assert max(waited_s(cluster, 0), waited_s(cluster, 1)) < 0.05 * 200.0


def test_if_all_links_are_slow_the_nodes_average_and_keep_the_staleness_limit() -> None:
    cluster = cluster_of(4, GALA, 0.8, latency_s=(0.025, 0.025))
    cluster.network.uplinks |= dict.fromkeys(range(4), 20 * MBIT_PER_S)
    cluster.run(60.0)
    before = [averaged(cluster, rank) for rank in range(4)]
    cluster.run(60.0)
    assert all(averaged(cluster, rank) - before[rank] >= 4 for rank in range(4))
    assert all(waited_s(cluster, rank) > 0.0 for rank in range(4))
    assert not any(member.is_slow for node in cluster.nodes for member in node.membership)
    assert cluster.counter("timeouts") == cluster.counter("suspects") == 0
    assert cluster.problems() == []


def with_late_nodes(running: int, late: int) -> VirtualCluster:
    settings = GossipSettings(wait_for=running)
    cluster = cluster_of(running + late, GALA, 1.0, settings=settings, start_times=[0.0] * running + [1e6] * late)
    cluster.run(5.0)
    return cluster


def test_a_large_model_joins_and_averages_at_2_mbit_per_s_without_looking_dead() -> None:
    cluster = with_late_nodes(2, 1)
    cluster.network.uplinks[2] = cluster.network.downlinks[2] = 2 * MBIT_PER_S
    cluster.nodes[2].run()
    assert cluster.run(65.0, lambda: cluster.nodes[2].learns)  # The two parts need 54 s.
    assert cluster.run(65.0, lambda: averaged(cluster, 2) > 0)
    assert cluster.counter("adoption_failures") == cluster.counter("timeouts") == cluster.counter("suspects") == 0
    assert not any(log.level == "warning" for node in cluster.nodes[2:] for log in node.logs)
    assert cluster.problems() == []


def test_a_slow_joiner_does_not_delay_the_next_and_keeps_the_state_that_it_began_with() -> None:
    cluster = with_late_nodes(1, 2)
    donor, slow, fast = cluster.nodes
    cluster.network.downlinks[1] = 2 * MBIT_PER_S
    slow.run()
    cluster.run(10.0)
    fast.run()
    assert cluster.run(2.0, lambda: fast.learns)
    assert fast.learner.version >= donor.learner.version - 1
    assert cluster.run(50.0, lambda: slow.learns)
    assert cluster.counter("adoption_rejected") == 0


def test_a_joiner_leaves_a_slow_donor_for_a_fast_one() -> None:
    cluster = with_late_nodes(2, 1)
    late = cluster.nodes[2]
    late.run()
    assert cluster.run(2.0, lambda: late.protocol._joiner.donor is not None)
    donor = late.protocol._joiner.donor
    assert donor is not None
    cluster.network.uplinks[donor.rank] = 2 * MBIT_PER_S
    began = cluster.now
    assert cluster.run(5.0, lambda: late.learns)
    assert cluster.now - began > 1.0


def test_on_a_fast_link_a_large_model_soon_is_one_message_in_each_direction() -> None:
    cluster = cluster_of(2, GALA, 0.5)
    cluster.run(3.0)
    assert cluster.network.sent.pop("ExchangeDataRequest") > 0
    before = averaged(cluster, 0)
    cluster.run(3.0)
    assert averaged(cluster, 0) > before
    assert cluster.network.sent["ExchangeDataRequest"] == 0


@pytest.mark.parametrize(("is_last", "unconfirmed"), [(False, 0), (True, 1)], ids=["earlier chunk", "last chunk"])
def test_only_after_its_last_chunk_must_the_initiator_assume_that_the_peer_has_committed(
    is_last: bool, unconfirmed: int
) -> None:
    cluster = cluster_of(2, PALA, 0.5)
    cluster.network.uplinks |= dict.fromkeys(range(2), 2 * MBIT_PER_S)

    def drop(source: int, target: int, message: Any) -> bool:
        from_initiator = isinstance(message, ExchangeData) and message.xid.rank == source
        return from_initiator and (message.remaining_bytes == 0) == is_last and not cluster.network.resets

    cluster.network.drop = drop
    assert cluster.run(60.0, lambda: cluster.counter("applied") > 0)
    assert (cluster.network.resets, cluster.counter("unconfirmed")) == (1, unconfirmed)
    cluster.quiesce()
    assert cluster.ledger.half_applied() == []


def test_a_peer_cannot_hold_the_lock_with_tiny_chunks() -> None:
    cluster = cluster_of(2, PALA, 0.5)
    cluster.run(3.0)
    reasons = set()

    def watch(source: int, target: int, message: Any) -> bool:
        if isinstance(message, ExchangeDone):
            reasons.add(message.reason)
        return False

    exchanges = cluster.nodes[0].exchanges
    on_data = exchanges.on_data
    exchanges.on_data = lambda member, message, payload, now: on_data(
        member, replace(message, remaining_bytes=4 * PALA - 4), payload[:4], now
    )
    cluster.network.drop = watch
    cluster.run(3.0)
    assert "size" in reasons


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_guarantees_hold_under_all_faults_if_every_model_has_four_chunks(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "FIRST_BYTES", chunks.MIN_BYTES)
    monkeypatch.setattr(chunks, "GROWTH_MAX", 1)
    outcome = simulate(Scenario(seed=seed, seconds=60.0, sizes=(4, 6)))
    assert outcome.violations == []
    assert outcome.counts["applied"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("is_off_policy", [False, True], ids=["on-policy", "off-policy"])
def test_nodes_that_share_their_steps_keep_their_speed_beside_a_slow_uplink(is_off_policy: bool) -> None:
    """The slow node could make 8 steps per second, but its link carries only 4."""
    training = Training(slots=[2] * 4, is_off_policy=is_off_policy)
    cluster = cluster_of(4, 16, 1.0, settings=GossipSettings(), training=training)
    cluster.run(10.0)
    usual = made_within(cluster, 20.0)
    cluster.network.uplinks[3] = 4.0 * RECORD.size
    cluster.run(10.0)
    donors = set()

    def watch(source: int, target: int, message: Any) -> bool:
        if isinstance(message, TrainingStateData):
            donors.add(source)
        return False

    cluster.network.drop = watch
    made = made_within(cluster, 20.0)
    assert sum(made[:3]) >= 0.95 * sum(usual[:3])
    assert 0 < made[3] < 0.7 * usual[3]
    assert 3 not in donors
