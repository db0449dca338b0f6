"""Nodes that start at different moments learn in the same rounds, and no slow, hanging or dead node holds the others."""

from __future__ import annotations

import msgpack
import pytest

from tests.sim.cluster import VirtualCluster, ring
from tests.sim.round_learner import ROLLOUT_STEPS, RoundLearner
from zpala.gossip.messages import COUNT_MAX, Round
from zpala.gossip.rounds import Rounds
from zpala.gossip.settings import GossipSettings
from zpala.gossip.staleness import affordable_staleness
from zpala.gossip.topology import Topology

PERIOD_S = 1.0


def running(periods: list[float], topology: Topology | None = None) -> VirtualCluster:
    size = len(periods)
    settings = GossipSettings(max_staleness=2, wait_for=1)
    start_times = [0.37 * rank for rank in range(size)]
    cluster = VirtualCluster(size, 5, settings=settings, topology=topology, periods=periods, start_times=start_times, rounds=True)
    cluster.run(8.0)
    assert cluster.all_started()
    return cluster


def learners(cluster: VirtualCluster) -> list[RoundLearner]:
    return [node.learner for node in cluster.nodes if isinstance(node.learner, RoundLearner)]


def collected_within(cluster: VirtualCluster, seconds: float) -> list[int]:
    before = [learner.collected for learner in learners(cluster)]
    cluster.run(seconds)
    assert cluster.problems() == []
    return [learner.collected - count for learner, count in zip(learners(cluster), before, strict=True)]


@pytest.mark.parametrize("topology", [None, ring(6)], ids=["full", "ring"])
def test_nodes_make_their_optimiser_steps_together(topology: Topology | None) -> None:
    cluster = running([PERIOD_S] * 6, topology)
    collected_within(cluster, 15.0)
    numbers = [learner.rounds.current.number for learner in learners(cluster)]
    assert max(numbers) - min(numbers) <= 1
    for learner in learners(cluster):
        assert learner.shared_steps > 0.7 * learner.position
    assert cluster.forced == []


def test_a_slow_node_brings_fewer_steps_instead_of_holding_the_others() -> None:
    equal = collected_within(running([PERIOD_S] * 4), 20.0)
    *fast, slow = collected_within(running([PERIOD_S] * 3 + [10 * PERIOD_S]), 20.0)
    assert min(fast) > 0.9 * min(equal)
    assert 0 < slow < 0.2 * min(fast)


@pytest.mark.parametrize("slowdowns", [[1, 1, 1, 1], [1, 1, 1, 10], [1, 2, 2, 2]])
def test_a_round_begins_when_the_cluster_has_its_batch(slowdowns: list[int]) -> None:
    cluster = running([PERIOD_S * slowdown for slowdown in slowdowns])
    first = learners(cluster)[0].rounds.current.number
    collected = sum(collected_within(cluster, 40.0))
    rounds = learners(cluster)[0].rounds.current.number - first
    assert collected / rounds == pytest.approx(4 * ROLLOUT_STEPS, rel=0.2)


def test_a_partner_that_hangs_within_a_round_costs_one_wait() -> None:
    cluster = running([PERIOD_S] * 2)
    healthy, hanging = learners(cluster)
    assert cluster.run(5.0, lambda: hanging.rounds.current.learning and hanging.rounds.current == healthy.rounds.current)
    hanging.hang()
    before = healthy.collected
    cluster.run(20.0)
    assert len(cluster.forced) == 1
    assert healthy.collected - before > 0.8 * ROLLOUT_STEPS * (20.0 - cluster.settings.max_wait_s) / PERIOD_S


def test_one_of_two_nodes_does_not_wait_for_a_batch_that_the_slow_one_cannot_fill() -> None:
    equal = collected_within(running([PERIOD_S] * 2), 20.0)
    fast, _ = collected_within(running([PERIOD_S, 10 * PERIOD_S]), 20.0)
    assert fast > 0.9 * min(equal)


def test_the_largest_round_number_of_a_peer_can_still_be_answered() -> None:
    rounds = Rounds()
    rounds.set_peers({1: Round(COUNT_MAX)}, 0.0)
    rounds.begin(0.0)
    assert msgpack.unpackb(msgpack.packb(rounds.current))[0] == COUNT_MAX


def test_slow_exchanges_are_made_less_often() -> None:
    assert affordable_staleness(320, working_s=10.0, exchange_s=0.001) == 2
    limit = affordable_staleness(320, working_s=10.0, exchange_s=0.1)
    assert 320 / limit * 0.1 <= 0.5 < 320 / (limit - 1) * 0.1
