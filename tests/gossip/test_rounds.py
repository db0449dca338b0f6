"""Nodes collect each batch together and all learn from it, and no slow, hanging or dead node blocks the others."""

from dataclasses import replace
from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster, ring
from tests.sim.round_learner import STEPS_PER_PERIOD, RoundLearner, Training
from tests.sim.step_ledger import RECORD
from zpala.gossip.messages import COUNT_MAX, ExchangeData, TransitionsData
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology

PERIOD_S = 1.0  # about the duration of a round
SLOTS = 2
both_modes = pytest.mark.parametrize("is_off_policy", [False, True], ids=["on-policy", "off-policy"])


def running(periods: list[float], topology: Topology | None = None, **training: Any) -> VirtualCluster:
    """Returns a cluster in which rank 0 has begun alone, and the others have joined."""
    size = len(periods)
    cluster = VirtualCluster(
        size,
        5,
        settings=GossipSettings(wait_for=1),
        topology=topology,
        periods=periods,
        start_times=[0.37 * rank for rank in range(size)],
        training=Training(**{"slots": [SLOTS] * size, **training}),
    )
    cluster.run(4.0)
    assert cluster.all_started()
    return cluster


def made_within(cluster: VirtualCluster, seconds: float) -> list[int]:
    """Returns the number of steps that each live node has made."""
    before = cluster.steps.made.copy()
    cluster.run(seconds)
    assert cluster.problems() == []
    return [cluster.steps.made[node.process] - before[node.process] for node in cluster.live()]


def copiers(cluster: VirtualCluster, since: float) -> set[int]:
    return {rank for when, rank in cluster.state_loads if when >= since}


def last_batches(learner: RoundLearner, count: int) -> list[set[int]]:
    return [set(batch) for batch in learner.batches[-count:]]


@pytest.mark.parametrize("topology", [pytest.param(None, marks=pytest.mark.slow), ring(5)], ids=["full", "ring"])
@pytest.mark.parametrize(
    "slowdowns", [pytest.param([1] * 5, marks=pytest.mark.slow), [1, 1, 2, 2, 3]], ids=["equal", "unequal"]
)
def test_every_node_learns_from_every_step_in_equal_batches(topology: Topology | None, slowdowns: list[int]) -> None:
    cluster = running([PERIOD_S * slowdown for slowdown in slowdowns], topology)
    began, made = cluster.now, set(range(len(cluster.steps.records)))
    made_within(cluster, 7.0)
    assert copiers(cluster, began) == set()
    for learner in cluster.round_learners():
        assert made <= learner.lineage
        assert last_batches(learner, 2)[0] in last_batches(cluster.round_learners()[0], 3)
        assert len(learner.batches[-1]) == 5 * SLOTS * STEPS_PER_PERIOD
        assert learner.timeouts == 0


@pytest.mark.slow
def test_a_step_is_sent_to_each_node_once_and_nodes_average_twice_per_update() -> None:
    cluster = running([PERIOD_S] * 4)
    sent_steps = []

    def count(source: int, target: int, message: Any, content: Any) -> Any:
        sent_steps.append(len(content) // RECORD.size if isinstance(message, TransitionsData) else 0)
        return content

    cluster.network.corrupt = count
    sent, updates = cluster.network.sent.copy(), cluster.round_learners()[0].updates
    made = sum(made_within(cluster, 10.0))
    rounds = cluster.round_learners()[0].updates - updates
    assert sum(sent_steps) == pytest.approx(3 * made, rel=0.05)
    assert (cluster.network.sent - sent)[ExchangeData.__name__] == pytest.approx(4 * 2 * rounds, abs=4 * 2)


@pytest.mark.slow
def test_a_slow_node_brings_fewer_steps_instead_of_holding_the_others() -> None:
    seconds = 30.0  # The slow node makes only two steps per second, and their durations are random.
    equal = made_within(running([PERIOD_S] * 3), seconds)
    *fast, slow = made_within(running([PERIOD_S] * 2 + [4 * PERIOD_S]), seconds)
    assert min(fast) > 0.95 * min(equal)
    assert 0 < slow < 0.3 * fast[0]


@pytest.mark.slow
@pytest.mark.parametrize("topology", [None, ring(4)], ids=["full", "ring"])
def test_a_learner_that_hangs_costs_one_wait_and_then_loads_a_peers_state(topology: Topology | None) -> None:
    cluster = running([PERIOD_S] * 4, topology)
    *healthy, hanging = cluster.round_learners()
    hanging.hang()
    cluster.run(14.0)
    assert all(learner.timeouts <= 1 and learner.updates > hanging.updates + 5 for learner in healthy)
    woke_at = cluster.now
    hanging.wake()
    cluster.run(3.0)
    assert copiers(cluster, woke_at) == {3}
    assert abs(hanging.version - healthy[0].version) <= hanging.strategy.size
    added = [exchange for node in cluster.nodes for exchange in node.endings if exchange.added]
    assert all(exchange.snapshot and exchange.snapshot.version == exchange.peer_version for exchange in added)
    assert cluster.problems() == []


def test_a_dead_node_blocks_nobody_and_the_others_fill_the_batch() -> None:
    cluster = running([PERIOD_S] * 3)
    updates = cluster.round_learners()[0].updates
    cluster.kill(2)
    made_within(cluster, 10.0)
    for learner in cluster.round_learners():
        assert learner.timeouts == 0
        assert learner.updates >= updates + 4


def test_damaged_steps_are_fetched_from_another_node() -> None:
    cluster = running([PERIOD_S] * 3)

    def corrupt(source: int, target: int, message: Any, content: Any) -> Any:
        return content[::-1].copy() if isinstance(message, TransitionsData) and (source, target) == (0, 1) else content

    cluster.network.corrupt = corrupt
    cluster.run(4.0)
    made = set(range(len(cluster.steps.records)))
    made_within(cluster, 2.0)
    assert cluster.nodes[1].protocol.metrics()["rejected_steps"] > 0
    assert made <= cluster.steps.logs[cluster.nodes[1].process]


@pytest.mark.slow
def test_after_a_partition_the_model_with_more_env_steps_is_loaded_not_that_with_more_rounds() -> None:
    cluster = running([PERIOD_S, PERIOD_S, 0.7 * PERIOD_S], is_off_policy=True, is_crowded=True)
    first, _, lone = cluster.round_learners()
    before = first.updates, lone.updates
    cluster.network.partition([0, 1], [2])
    cluster.run(14.0)
    assert lone.updates - before[1] > first.updates - before[0]
    healed_at, lineage = cluster.now, first.lineage
    cluster.network.heal()
    assert cluster.run(10.0, lambda: bool(copiers(cluster, healed_at)))
    assert copiers(cluster, healed_at) == {2}
    made_within(cluster, 3.0)
    assert all(lineage <= learner.lineage for learner in cluster.round_learners())


@pytest.mark.slow
def test_after_a_partition_the_nodes_return_to_equal_batches() -> None:
    cluster = running([PERIOD_S] * 3, slots=[4] * 3)
    first, _, lone = cluster.round_learners()
    cluster.network.partition([0, 1], [2])
    cluster.run(6.0)
    assert not last_batches(lone, 1)[0] <= first.lineage
    cluster.network.heal()
    made_within(cluster, 10.0)
    assert last_batches(lone, 2)[0] in last_batches(first, 3)


@pytest.mark.slow
@both_modes
def test_a_slow_learner_keeps_simulating_and_loads_its_peers_state_until_that_dies(is_off_policy: bool) -> None:
    cluster = running([PERIOD_S] * 2, is_off_policy=is_off_policy)
    fast, slow = cluster.round_learners()
    slow.learning_s = 4 * PERIOD_S
    assert cluster.run(20.0, lambda: slow.strategy.follows)
    updates = slow.updates
    fast_steps, slow_steps = made_within(cluster, 15.0)
    assert slow_steps >= 0.9 * fast_steps > 100
    assert slow.updates == updates
    assert 0 <= fast.version - slow.version <= fast.strategy.size
    cluster.kill(0)
    made_within(cluster, 15.0)
    assert slow.updates >= updates + 2


def test_a_node_that_does_not_learn_is_left_out_and_loads_a_peers_state_before_it_averages_again() -> None:
    cluster = VirtualCluster(2, periods=0.1, settings=GossipSettings(max_staleness=2))
    cluster.run(4.0)
    peer, idle = cluster.nodes
    assert peer.learner.view is not None
    assert peer.learner.view.eligible == (1,)
    idle.learner.learns = False
    idle.learner.version += 1000
    cluster.run(1.0)
    began, applied, updates = cluster.now, cluster.counter("applied"), peer.learner.updates
    peer.do(peer.protocol.on_behind(cluster.now))
    cluster.run(3.0)
    assert cluster.counter("applied") == applied
    assert peer.learner.updates > updates + 25
    assert copiers(cluster, began) == set()
    idle.learner.learns = True
    assert cluster.run(3.0, lambda: cluster.counter("applied") > applied)
    assert copiers(cluster, began) == {1}
    assert cluster.problems() == []


def test_a_joining_node_catches_up_before_it_changes_any_model() -> None:
    cluster = running([PERIOD_S] * 2, is_off_policy=True)
    cluster.kill(1)
    cluster.run(6.0)
    earlier = set(cluster.steps.logs[cluster.nodes[0].process])
    cluster.network.bandwidth = 1000.0
    new = cluster.restart(1)
    assert cluster.run(5.0, lambda: new.learner.state == "catching up")
    began, applied = cluster.now, len(cluster.nodes[0].learner.applied)
    assert cluster.run(10.0, cluster.all_started)
    assert cluster.now > began + 0.5
    assert earlier <= cluster.steps.logs[new.process]
    assert len(cluster.nodes[0].learner.applied) == applied
    assert not any(exchange.added for exchange in new.endings)
    assert cluster.run(10.0, lambda: len(cluster.nodes[0].learner.applied) > applied)


def test_a_state_whose_version_would_overflow_a_message_is_not_loaded() -> None:
    cluster = running([PERIOD_S] * 2)
    protocol = cluster.nodes[0].protocol
    capture = protocol.on_state_captured
    protocol.on_state_captured = lambda captured, now: capture(replace(captured, version=COUNT_MAX), now)  # type: ignore[method-assign]
    cluster.kill(1)
    cluster.run(3.0)
    new = cluster.restart(1)
    assert cluster.run(5.0, lambda: new.protocol.metrics()["adoption_rejected"] > 0)
    assert not new.learns
