"""In an exchange, both nodes add their half or neither does, unless a connection ends in the last moment."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import VirtualCluster, ring
from zpala.gossip.messages import ExchangeData, ExchangeDone, ExchangeOffer
from zpala.gossip.settings import GossipSettings

ROUNDING = 2e-4  # float32 sums of thousands of deltas; one lost delta is more than ten times that


def started(cluster: VirtualCluster) -> VirtualCluster:
    assert cluster.run(20.0, cluster.all_started)
    return cluster


def conserved(cluster: VirtualCluster) -> None:
    """Both or neither added, so nothing is lost; nothing stays open; every buffer is back."""
    assert cluster.problems() == []
    assert cluster.ledger.half_applied() == []
    assert cluster.drift_error() < ROUNDING
    for node in cluster.live():
        metrics = node.protocol.metrics()
        assert node.exchanges.current is None
        assert metrics["deltas_queued"] == 0
        assert metrics["buffers_free"] == cluster.buffers - 2  # the learner's and the shadow's


def pair(**options: Any) -> VirtualCluster:
    """Two started nodes whose learners stand still; ``trigger`` leads to one exchange."""
    cluster = started(VirtualCluster(2, 1, periods=1e6, drift=0.0, **options))
    cluster.run(3.0)  # the first snapshots have been averaged
    for node in cluster.nodes:
        pacing = node.protocol._partners.pacing
        pacing.not_before = 1e9
        node.learner.apply_and_publish(waiting=False)
        pacing.has_new_snapshot, pacing.not_before = False, 0.0
    cluster.run(0.1)
    cluster.network.sent.clear()
    cluster.ledger.applied.clear()
    return cluster


def trigger(cluster: VirtualCluster, rank: int = 0) -> None:
    """A learner moves and publishes: its node offers."""
    learner = cluster.nodes[rank].learner
    moved = np.ones_like(learner.vector)
    moved[-1] = 0.0
    learner.vector += moved
    cluster.ledger.moved(moved)
    learner.version += 1
    learner.apply_and_publish(waiting=False)


def finish(cluster: VirtualCluster) -> None:
    cluster.quiesce(30.0)
    conserved(cluster)


def test_an_exchange_takes_four_messages_and_both_end_in_the_middle() -> None:
    cluster = pair()
    expected = (cluster.nodes[0].learner.vector.astype(np.float64) + cluster.nodes[1].learner.vector) / 2
    expected[:-1] += 0.5
    trigger(cluster)
    cluster.run(0.1)
    sent = {name: count for name, count in cluster.network.sent.items() if name != "Heartbeat"}
    assert sent == {"ExchangeOffer": 1, "ExchangeData": 2, "ExchangeDone": 1}
    assert list(map(sorted, cluster.ledger.applied.values())) == [[0, 1]]
    finish(cluster)
    for node in cluster.nodes:
        np.testing.assert_allclose(node.learner.vector, expected, rtol=1e-6)


def test_only_the_cpu_time_of_exchanges_delays_the_next_offer() -> None:
    cluster = pair(settings=GossipSettings(max_share=0.05))
    protocol = cluster.nodes[0].protocol
    protocol.on_cost(0.0, cluster.now)  # This is the turn in which the first exchange has ended.
    protocol.on_cost(1.0, cluster.now)
    trigger(cluster)
    cluster.run(0.1)
    assert cluster.network.sent["ExchangeOffer"] == 1
    protocol.on_cost(0.25, cluster.now)  # The share allows that in 5 s, of which the token bucket has saved 1 s.
    trigger(cluster)
    cluster.run(3.9)
    assert cluster.network.sent["ExchangeOffer"] == 1
    cluster.run(0.2)
    assert cluster.network.sent["ExchangeOffer"] == 2


def test_progress_made_during_an_exchange_is_kept() -> None:
    cluster = pair(latency_s=(0.05, 0.1))
    for _ in range(6):
        trigger(cluster, 0)
        trigger(cluster, 1)
        cluster.run(0.07)
    finish(cluster)


@pytest.mark.parametrize(("kind", "nth"), [("ExchangeOffer", 1), ("ExchangeData", 1), ("ExchangeData", 2)])
def test_a_connection_that_breaks_before_both_have_the_data_changes_neither(kind: str, nth: int) -> None:
    cluster = pair()
    lose(cluster, kind, nth)
    trigger(cluster)
    cluster.run(0.05)
    assert cluster.network.resets == 1
    assert cluster.ledger.applied == {}
    cluster.run(8.0)
    trigger(cluster)  # the next one works
    cluster.run(3.0)
    assert sorted(list(cluster.ledger.applied.values())[-1]) == [0, 1]
    finish(cluster)


def test_a_lost_confirmation_is_the_one_case_in_which_only_one_side_adds_and_it_is_counted() -> None:
    cluster = pair()
    lose(cluster, "ExchangeDone", 1)
    trigger(cluster)
    cluster.run(12.0)
    assert next(iter(cluster.ledger.applied.values())) == [1]
    assert [node.protocol.metrics()["unconfirmed"] for node in cluster.nodes] == [1, 0]
    assert len(cluster.ledger.missing) == 1
    trigger(cluster)
    cluster.run(3.0)
    assert sorted(list(cluster.ledger.applied.values())[-1]) == [0, 1]
    cluster.quiesce(10.0)
    assert cluster.problems() == []


def lose(cluster: VirtualCluster, kind: str, nth: int) -> None:
    """The n-th message of a kind is lost with everything in transit, and the pair reconnects."""
    count = 0

    def drop(source: int, target: int, message: Any) -> bool:
        nonlocal count
        count += type(message).__name__ == kind
        return type(message).__name__ == kind and count == nth

    cluster.network.drop = drop


@pytest.mark.slow
def test_on_a_connection_that_is_too_slow_for_one_chunk_neither_side_adds_and_the_log_names_the_setting() -> None:
    cluster = started(VirtualCluster(2, 8, periods=0.05))
    cluster.run(3.0)
    cluster.network.bandwidth = (
        cluster.numel * 4 / (0.7 * cluster.settings.exchange_timeout_s)
    )  # once in time, twice too late
    cluster.run(20.0)
    applied, timeouts = cluster.counter("applied"), cluster.counter("timeouts")
    cluster.run(60.0)
    assert cluster.counter("applied") == applied > 0
    assert cluster.counter("timeouts") > timeouts
    assert cluster.counter("unconfirmed") == 0
    assert any("increase gossip.exchange_timeout_s" in log.text for log in cluster.nodes[0].logs)
    assert "increase gossip.exchange_timeout_s" in cluster.nodes[0].protocol.status(cluster.now).isolation
    cluster.network.bandwidth = 1e9
    finish(cluster)


@pytest.mark.slow
def test_exchanges_that_succeed_within_a_long_timeout_count_as_averaging() -> None:
    settings = GossipSettings(exchange_timeout_s=120.0, dead_s=60.0)
    cluster = started(VirtualCluster(2, 8, periods=1.0, settings=settings))
    cluster.run(20.0)
    cluster.network.bandwidth = cluster.numel * 4 / 30.0  # An exchange takes more than a minute.
    cluster.run(5.0)
    applied = cluster.counter("applied")
    for _ in range(30):
        cluster.run(10.0)
        status = cluster.nodes[0].protocol.status(cluster.now)
        assert status.peers[0].averaged
    assert 0 < cluster.counter("applied") - applied <= 12
    assert not any("has not averaged" in log.text for log in cluster.nodes[0].logs)


def test_a_paused_process_loses_nothing() -> None:
    """It finds DONE among the messages of the time when it was paused."""
    cluster = pair()
    seen: list[Any] = []

    def pause(source: int, target: int, message: Any) -> bool:
        if isinstance(message, ExchangeDone) and not seen:
            seen.append(message)
            cluster.pause(0)
            cluster.later(25.0, cluster.resume, None, 0)
        return False

    cluster.network.drop = pause
    trigger(cluster)
    cluster.run(26.0)
    assert next(map(sorted, cluster.ledger.applied.values())) == [0, 1]
    assert cluster.counter("unconfirmed") == 0
    finish(cluster)


def test_a_short_pause_does_not_shorten_the_wait_for_the_confirmation() -> None:
    """DONE arrives within two timeouts, but more than one timeout after the pause."""
    cluster = pair(settings=GossipSettings(exchange_timeout_s=2.0))
    seen: list[Any] = []

    def delay(source: int, target: int, message: Any) -> bool:
        if isinstance(message, ExchangeData) and source == 0 and not seen:
            seen.append(message)
            cluster.network.block(1, 0)
            cluster.later(0.01, cluster.pause, None, 0)
            cluster.later(1.4, cluster.resume, None, 0)
            cluster.later(3.7, cluster.network.unblock, None, 1, 0)
        return False

    cluster.network.drop = delay
    trigger(cluster)
    cluster.run(5.0)
    assert cluster.counter("pauses") == 1
    assert next(map(sorted, cluster.ledger.applied.values())) == [0, 1]
    finish(cluster)


# ---- many exchanges under faults -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "reset", "latency_s"),
    [
        (2, 0.0, (0.0, 0.05)),
        pytest.param(5, 0.0, (0.0, 0.3), marks=pytest.mark.slow),
        (5, 0.02, (0.0002, 0.03)),
        pytest.param(6, 0.1, (0.0, 0.1), marks=pytest.mark.slow),
    ],
)
def test_the_sum_is_conserved_but_for_halves_that_are_counted(
    size: int, reset: float, latency_s: tuple[float, float]
) -> None:
    periods = [0.05 * (1 + i % 3) for i in range(size)]
    cluster = started(VirtualCluster(size, 1, periods=periods, reset=reset, latency_s=latency_s, send_s=(0.0, 0.01)))
    cluster.run(12.0)
    assert cluster.counter("applied") > 20
    assert (cluster.network.resets > 0) == (reset > 0)
    cluster.quiesce()
    assert cluster.problems() == []
    assert cluster.drift_error() < ROUNDING
    assert len(cluster.ledger.half_applied()) == len(cluster.ledger.missing) <= cluster.counter("unconfirmed")
    if not reset:
        conserved(cluster)


def test_offers_in_a_circle_do_not_lock() -> None:
    cluster = started(VirtualCluster(6, 3, periods=0.05, topology=ring(6), settings=GossipSettings(max_staleness=1)))
    cluster.run(5.0)
    assert cluster.counter("busy_sent") > 0
    assert cluster.forced == []
    assert min(node.learner.updates for node in cluster.nodes) > 50
    finish(cluster)


@pytest.mark.slow
def test_every_neighbour_is_chosen_about_as_often() -> None:
    cluster = started(VirtualCluster(5, 1, periods=0.05))
    cluster.run(20.0)
    for node in cluster.nodes:
        asked = Counter(exchange.peer.rank for exchange in node.endings if exchange.xid.rank == node.rank)
        assert len(asked) == 4
        assert max(asked.values()) < 1.5 * min(asked.values())


# ---- bad data --------------------------------------------------------------------------------------------------------


def flip(content: Any) -> None:
    content.view(np.uint8)[3] ^= 0x40


@pytest.mark.parametrize(
    ("harm", "counter"),
    [
        pytest.param(flip, "rejected_checksum", marks=pytest.mark.slow),
        (lambda content: content.fill(np.nan), "rejected_nonfinite"),
    ],
)
def test_bad_parameters_are_rejected_change_no_node_and_are_logged(harm: Callable[[Any], None], counter: str) -> None:
    """Of node 1, from either side of the exchange."""
    cluster = started(VirtualCluster(3, 2, periods=0.05))
    cluster.run(2.0)
    sides: set[bool] = set()

    def corrupt(source: int, target: int, message: Any, content: Any) -> Any:
        if source == 1 and isinstance(message, ExchangeData):
            harm(content)
            sides.add(message.xid.rank == 1)
        return content

    cluster.network.corrupt = corrupt
    if counter != "rejected_checksum":  # the node itself sends them: their checksum is right
        for node in cluster.nodes:
            node.exchanges._snapshots.compare = checked(node.exchanges._snapshots.compare)
    cluster.run(20.0)
    assert sides == {True, False}
    assert cluster.counter(counter) > 2
    assert all(
        np.isfinite(node.learner.vector).all() and np.abs(node.learner.vector).max() < 100 for node in cluster.nodes
    )
    assert any(
        "rejected parameters of n1" in log.text and "ignoring it for" in log.text for log in cluster.nodes[0].logs
    )
    cluster.network.corrupt = lambda source, target, message, content: content
    cluster.quiesce()
    assert cluster.ledger.half_applied() == []
    assert cluster.drift_error() < ROUNDING


def checked(compare: Any) -> Any:
    from zpala.gossip.snapshots import checksum

    return lambda own, payload, told, out: compare(own, payload, checksum(np.frombuffer(payload, np.float32)), out)


def test_a_node_whose_own_parameters_are_not_finite_changes_no_other_and_is_repaired() -> None:
    cluster = started(VirtualCluster(3, 5, periods=0.05, drift=0.001))
    cluster.run(2.0)
    cluster.nodes[0].learner.vector[2] = np.nan
    cluster.run(5.0)
    assert [node.protocol._node.standing.verdict.repairs for node in cluster.nodes] == [1, 0, 0]
    assert all(np.isfinite(node.learner.vector).all() for node in cluster.nodes)


def test_an_offer_that_arrives_twice_is_one_exchange() -> None:
    cluster = pair()
    node = cluster.nodes[1]
    hear = node.hear
    offers = []

    def twice(link: bytes, message: Any) -> None:
        hear(link, message)
        if isinstance(message, ExchangeOffer):
            offers.append(message)
            hear(link, message)

    node.hear = twice  # type: ignore[method-assign]
    trigger(cluster)
    cluster.run(1.0)
    assert len(offers) == 1
    assert list(map(sorted, cluster.ledger.applied.values())) == [[0, 1]]
    finish(cluster)
