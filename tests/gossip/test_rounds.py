"""Nodes collect each batch together and all learn from it, and no slow, hanging or dead node holds the others."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import VirtualCluster, ring
from tests.sim.round_learner import STEPS_PER_NODE, RoundLearner
from zpala.gossip.messages import Data, PartData, PartId, Round
from zpala.gossip.rounds import Rounds
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology

PERIOD_S = 1.0


def running(periods: list[float], topology: Topology | None = None) -> VirtualCluster:
    size = len(periods)
    start_times = [0.37 * rank for rank in range(size)]
    cluster = VirtualCluster(
        size,
        5,
        settings=GossipSettings(wait_for=1),
        topology=topology,
        periods=periods,
        start_times=start_times,
        rounds=True,
    )
    cluster.run(8.0)
    assert cluster.all_started()
    return cluster


def learners(cluster: VirtualCluster) -> list[RoundLearner]:
    return [node.learner for node in cluster.nodes if isinstance(node.learner, RoundLearner)]


def made_within(cluster: VirtualCluster, seconds: float) -> list[list[int]]:
    """Returns the steps that each node has put into parts."""
    before = [len(learner.made) for learner in learners(cluster)]
    cluster.run(seconds)
    assert cluster.problems() == []
    return [learner.made[count:] for learner, count in zip(learners(cluster), before, strict=True)]


@pytest.mark.parametrize("topology", [None, ring(6)], ids=["full", "ring"])
@pytest.mark.parametrize("slowdowns", [[1] * 6, [1, 1, 2, 2, 1, 3]], ids=["equal", "unequal"])
def test_every_node_learns_from_every_step_in_whole_batches(topology: Topology | None, slowdowns: list[int]) -> None:
    cluster = running([PERIOD_S * slowdown for slowdown in slowdowns], topology)
    made = {step for steps in made_within(cluster, 20.0) for step in steps}
    cluster.run(5.0)
    for learner in learners(cluster):
        assert made <= learner.learned
        assert np.mean(learner.batch_sizes[-10:]) == pytest.approx(6 * STEPS_PER_NODE, rel=0.05)
        assert learner.timeouts == 0


def test_a_part_arrives_only_once_and_nodes_average_twice_per_update() -> None:
    cluster = running([PERIOD_S] * 6)
    sent, updates = cluster.network.sent.copy(), learners(cluster)[0].updates
    cluster.run(20.0)
    rounds = learners(cluster)[0].updates - updates
    sent = cluster.network.sent - sent
    assert sent[PartData.__name__] == pytest.approx(6 * 5 * rounds, abs=6 * 5)
    assert sent[Data.__name__] == pytest.approx(6 * 2 * rounds, abs=6 * 2)


def test_a_slow_node_brings_fewer_steps_instead_of_holding_the_others() -> None:
    equal = made_within(running([PERIOD_S] * 4), 20.0)
    *fast, slow = made_within(running([PERIOD_S] * 3 + [4 * PERIOD_S]), 20.0)
    assert min(map(len, fast)) > 0.95 * min(map(len, equal))
    assert 0 < len(slow) < 0.3 * len(fast[0])


@pytest.mark.parametrize("topology", [None, ring(5)], ids=["full", "ring"])
def test_a_learner_that_hangs_costs_one_wait_and_then_copies_a_state(topology: Topology | None) -> None:
    cluster = running([PERIOD_S] * 5, topology)
    *healthy, hanging = learners(cluster)
    hanging.hang()
    cluster.run(20.0)
    assert all(learner.timeouts <= 1 and learner.version > hanging.version + 5 for learner in healthy)
    adoptions = len(cluster.adoptions)
    hanging.wake()
    cluster.run(3.0)
    assert {rank for _, rank in cluster.adoptions[adoptions:]} == {4}
    assert abs(hanging.version - healthy[0].version) <= 1
    added = [exchange for node in cluster.nodes for exchange in node.endings if exchange.added]
    assert all(exchange.snapshot and exchange.snapshot.version == exchange.peer_version for exchange in added)
    assert cluster.problems() == []


def test_a_dead_node_holds_nobody_and_the_others_fill_the_batch() -> None:
    cluster = running([PERIOD_S] * 4)
    cluster.kill(3)
    made_within(cluster, 15.0)
    for learner in learners(cluster)[:3]:
        assert learner.timeouts == 0
        assert learner.batch_sizes[-3:] == [4 * STEPS_PER_NODE] * 3


def test_a_damaged_part_is_fetched_from_another_node() -> None:
    cluster = running([PERIOD_S] * 3)

    def corrupt(source: int, target: int, message: Any, content: Any) -> Any:
        return content[::-1].copy() if isinstance(message, PartData) and (source, target) == (0, 1) else content

    cluster.network.corrupt = corrupt
    made = made_within(cluster, 10.0)[0]
    cluster.run(3.0)
    assert cluster.nodes[1].protocol.metrics()["rejected_part"] > 0
    assert set(made) <= learners(cluster)[1].learned


def test_a_part_above_the_limit_is_rejected() -> None:
    cluster = running([PERIOD_S] * 2)
    parts = cluster.nodes[0].protocol._parts
    close = parts.on_closed
    parts.on_closed = lambda number, data: close(number, data * 10)  # type: ignore[method-assign]
    made = made_within(cluster, 3.0)[0]
    assert cluster.nodes[1].protocol.metrics()["rejected_part"] > 0
    assert not set(made) & learners(cluster)[1].learned


def steps_of(batch: list[tuple[PartId, Any]]) -> list[int]:
    return [step for _, steps in batch for step in steps.tolist()]


def test_late_and_surplus_steps_enter_the_next_batch_and_no_later_one() -> None:
    rounds = Rounds(rank=0, columns=1, batch=4, shortest=1)
    rounds.begin(0)
    rounds.add(PartId(0, 1), 1, np.array([10, 11, 12]))
    rounds.add(PartId(0, 0), 1, np.array([0, 1]))
    assert steps_of(rounds.take_batch()) == [0, 1, 10, 11]
    rounds.add(PartId(0, 1), 1, np.array([10, 11, 12]))  # a repetition
    rounds.add(PartId(0, 2), 1, np.array([20]))  # late
    rounds.begin(1)
    assert (rounds.is_due(1), rounds.is_due(2)) == (False, True)
    rounds.add(PartId(1, 0), 1, np.array([2, 3]))
    assert steps_of(rounds.take_batch()) == [12, 20, 2, 3]
    rounds.begin(2)
    rounds.add(PartId(0, 3), 1, np.array([30]))  # too late
    assert steps_of(rounds.take_batch()) == []


def test_a_copied_model_has_learned_from_the_earlier_parts_already() -> None:
    rounds = Rounds(rank=0, columns=1, batch=4, shortest=1)
    rounds.begin(3)
    rounds.add(PartId(3, 1), 1, np.array([10]))
    rounds.add(PartId(4, 1), 1, np.array([11]))
    rounds.begin(4)
    assert steps_of(rounds.take_batch()) == [11]


def test_a_slow_part_of_a_ring_does_not_take_its_few_steps_for_a_batch() -> None:
    rounds = Rounds(rank=0, columns=4, batch=2048, shortest=33)
    rounds.set_peers({1: Round(0, 0, 4), 7: Round(0, 0, 4)}, distant_nodes=5)
    rounds.begin(0)
    for rank, steps in enumerate([8, 0, 408, 408, 408, 408, 408, 0]):
        rounds.add(PartId(0, rank), 4, np.zeros(steps))
    rounds.take_batch()
    rounds.begin(1)
    assert (rounds.is_due(33), rounds.is_due(2048 * 3 // 8 + 1)) == (False, True)


def test_the_batch_grows_when_its_pieces_would_get_too_short() -> None:
    rounds = Rounds(rank=0, columns=4, batch=256, shortest=32)
    rounds.begin(0)
    for neighbours, size in ((1, 256), (2, 12 * 32), (1, 256)):
        rounds.set_peers(dict.fromkeys(range(1, neighbours + 1), Round(0, 0, 4)), 0)
        assert rounds.size == size
