"""Nodes whose parameters have diverged copy one of the others."""

from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import VirtualCluster
from zpala.gossip.budget import Budget
from zpala.gossip.messages import TrainingStateData
from zpala.gossip.phases import Phase
from zpala.gossip.plausibility import UNRELATED_DISTANCE
from zpala.gossip.settings import DRAIN_S, GossipSettings

FAR = 1.0  # a relative distance at which two models are unrelated


def distance(a: Any, b: Any) -> float:
    """||a - b|| / max(||a||, ||b||), in float64."""
    a, b = a.astype(np.float64), b.astype(np.float64)
    return float(np.linalg.norm(a - b) / max(np.linalg.norm(a), np.linalg.norm(b)))


def apart(seed: int, *, size: int = 4, **options: Any) -> VirtualCluster:
    """Returns a partitioned cluster whose two halves have drifted too far apart to average."""
    cluster = VirtualCluster(size, seed, periods=options.pop("periods", 0.05), **options)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(2.0)
    half = size // 2
    assert cluster.run(20.0, lambda: all(node.exchanges.current is None for node in cluster.nodes))
    cluster.network.partition(range(half), range(half, size))
    for node in cluster.nodes:
        node.learner.drift = 0.3
    left, right = cluster.nodes[0].learner, cluster.nodes[-1].learner
    assert cluster.run(300.0, lambda: distance(left.vector, right.vector) > 1.2 * FAR), f"seed {seed}"
    for node in cluster.nodes:
        node.learner.drift = 0.003
    cluster.run(6.0)  # the halves are close in themselves again, and dead to each other
    assert (
        min(distance(a.learner.vector, b.learner.vector) for a in cluster.nodes[:half] for b in cluster.nodes[half:])
        > UNRELATED_DISTANCE
    )
    assert distance(cluster.nodes[0].learner.vector, cluster.nodes[half - 1].learner.vector) < 0.1
    return cluster


def progress(cluster: VirtualCluster, seconds: float) -> list[int]:
    before = {node.rank: node.learner.updates for node in cluster.live()}
    cluster.run(seconds)
    return [node.learner.updates - before[node.rank] for node in cluster.live()]


@pytest.mark.slow
def test_of_two_halves_the_one_with_fewer_updates_loads_the_others_state_while_it_learns() -> None:
    cluster = apart(1, periods=[0.04, 0.04, 0.06, 0.06])
    ahead = cluster.nodes[0].learner.vector.copy()
    versions = [node.learner.version for node in cluster.nodes]
    assert min(versions[:2]) > max(versions[2:]) + 20
    steps = [node.learner.updates for node in cluster.nodes]
    loads_before = len(cluster.state_loads)
    for node in cluster.nodes:
        node.learner.longest_wait_s = 0.0
        node.learner.slot[:] = 7.0 if node.rank < 2 else 8.0
    cluster.network.heal()
    behind = cluster.nodes[2:]
    assert cluster.run(20.0, lambda: len(cluster.state_loads) >= loads_before + 2)
    cluster.run(3.0)
    assert [node.fatal for node in cluster.nodes] == [None] * 4
    assert sorted(rank for _, rank in cluster.state_loads[loads_before:]) == [2, 3]
    assert [node.learner.slot[0] for node in cluster.nodes] == [7.0] * 4  # the optimiser's state came along
    for node in cluster.nodes:
        assert distance(ahead, node.learner.vector) < 0.3
        assert node.learner.version >= min(versions[:2])
        assert (
            node.learner.updates >= steps[node.rank] + 3.0 / 0.06 * 0.9
        )  # it has learned all along, and counts what it did
        assert node.protocol.phase == Phase.RUNNING
    assert cluster.distance() < 0.05
    cluster.run(2.0)
    for node in cluster.nodes:
        assert node.learner.view is not None
        expected = sum(other.learner.updates for other in cluster.nodes) * cluster.steps_per_update
        assert abs(node.protocol._known.total - expected) < 4 / 0.04 * 80  # a second of everybody's work
    before = [node.protocol.metrics()["applied"] for node in behind]
    cluster.run(3.0)
    assert all(node.protocol.metrics()["applied"] > count + 5 for node, count in zip(behind, before, strict=True))
    assert max(node.learner.longest_wait_s for node in cluster.nodes) < 1.5
    assert cluster.forced == []
    assert cluster.problems() == []


@pytest.mark.parametrize(
    ("size", "seed"),
    [(2, 0), *(pytest.param(*case, marks=pytest.mark.slow) for case in ((2, 1), (4, 3), (6, 5)))],
)
def test_it_ends_in_one_state_for_any_difference_in_updates(size: int, seed: int) -> None:
    """The versions of the halves overlap, so either may yield. Connections break all the time."""
    cluster = apart(seed, size=size)
    cluster.network.heal()
    cluster.network.reset = 0.01
    assert cluster.run(60.0, lambda: cluster.distance() < 0.05), f"seed {seed}"
    assert cluster.network.resets > 0
    cluster.network.reset = 0.0
    rejoins = cluster.counter("rejoins")
    assert rejoins >= size // 2, f"seed {seed}"
    cluster.run(5.0)
    assert min(progress(cluster, 5.0)) > 0.9 * 5.0 / 0.05, f"seed {seed}"
    assert cluster.counter("rejoins") == rejoins
    assert {node.protocol.phase for node in cluster.nodes} == {Phase.RUNNING}
    assert cluster.forced == []
    assert not cluster.violations


def test_a_node_that_is_far_from_most_others_loads_one_of_their_states_though_it_has_more_updates() -> None:
    cluster = VirtualCluster(4, 3, periods=[0.04, 0.06, 0.06, 0.06])
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)
    cluster.nodes[0].learner.vector[:-1] *= -1.0
    cluster.run(5.0)
    assert [node.protocol.metrics()["rejoins"] for node in cluster.nodes] == [1, 0, 0, 0]
    assert cluster.distance() < 0.05
    assert cluster.nodes[0].learner.vector[0] > 0


def test_a_node_that_diverges_soon_after_the_start_does_not_get_the_first_state_again() -> None:
    cluster = VirtualCluster(2, 1, periods=[0.01, 0.02])
    ahead, behind = (node.learner for node in cluster.nodes)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(0.1)  # No heartbeat has told the newer versions yet.
    ahead.slot[:] = 7.0
    behind.vector[:-1] *= -1.0
    assert cluster.run(0.3, lambda: len(cluster.state_loads) == 2)
    assert behind.slot[0] == 7.0


def two_apart(seed: int, **options: Any) -> VirtualCluster:
    """Two nodes, the second of which is behind and has just been turned round; no exchange has noticed."""
    cluster = VirtualCluster(2, seed, periods=[0.04, 0.06], **options)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(3.0)
    cluster.nodes[1].learner.vector[:-1] *= -1.0
    return cluster


def test_deltas_that_wait_are_dropped_and_the_buffers_come_back() -> None:
    cluster = two_apart(4)
    node = cluster.nodes[1]
    kept = node.learner.receive
    deltas: list[int] = []

    def receive(event: Any) -> None:
        """The learner is in the middle of an update when the state comes: two deltas have been waiting since before."""
        if type(event).__name__ == "LoadPeerState":
            for _ in range(2):
                buffer = node.exchanges._pool.take()
                node.buffers[buffer][:] = 1e6
                sequence = node.protocol._shadow.queue(buffer)
                deltas.append(sequence)
                node.learner.deltas.append(delta_of(sequence, buffer))
        kept(event)

    node.learner.receive = receive  # type: ignore[method-assign]
    assert cluster.run(5.0, lambda: bool(deltas))
    cluster.run(1.0)
    assert node.learner.dropped == 2
    assert np.abs(node.learner.vector).max() < 100.0
    cluster.quiesce()
    assert node.protocol.metrics()["deltas_queued"] == 0
    assert node.protocol.metrics()["buffers_free"] == cluster.buffers - 2  # the learner's and the shadow's


def delta_of(sequence: int, buffer: int) -> Any:
    from zpala.gossip.events import ApplyAveragingDelta

    return ApplyAveragingDelta(sequence=sequence, buffer=buffer, rank=0, peer_version=0, distance=0.0)


def test_a_peer_that_dies_while_it_gives_its_state_leaves_the_node_with_its_own() -> None:
    cluster = two_apart(5)
    cluster.network.bandwidth = 100.0  # a part of 64 bytes takes most of a second
    node = cluster.nodes[1]
    assert cluster.run(20.0, lambda: node.protocol.phase == Phase.REJOINING)
    own = node.learner.vector.copy()
    began = node.learner.updates
    cluster.kill(0)
    assert cluster.run(20.0, lambda: node.protocol.phase == Phase.RUNNING)
    assert node.learner.updates > began
    assert distance(own, node.learner.vector) < 0.5
    assert any("keeping this node's own" in log.text for log in node.logs)
    cluster.run(5.0)
    assert node.learner.state == "learning"


def test_damaged_parts_are_never_installed_and_the_transfer_starts_anew_after_three() -> None:
    cluster = two_apart(6)
    damaged = 0

    def corrupt(source: int, target: int, message: Any, content: Any) -> Any:
        nonlocal damaged
        if isinstance(message, TrainingStateData) and damaged < 3:
            damaged += 1
            content.view(np.uint8)[3] ^= 0x40
        return content

    cluster.network.corrupt = corrupt
    node = cluster.nodes[1]
    assert cluster.run(20.0, lambda: any("keeping this node's own" in log.text for log in node.logs))
    assert damaged == 3
    assert node.learner.vector[0] < 0
    assert cluster.run(20.0, lambda: cluster.distance() < 0.05)  # the next time it works
    assert node.protocol.metrics()["rejoins"] == 2
    assert node.protocol.metrics()["adoption_rejected"] == 3


def test_the_run_may_end_during_a_state_transfer() -> None:
    cluster = two_apart(8)
    cluster.network.bandwidth = 100.0
    node = cluster.nodes[1]
    assert cluster.run(20.0, lambda: node.protocol.phase == Phase.REJOINING)
    for other in cluster.nodes:
        other.learner.finish("stop")
    assert node.protocol.phase == Phase.FINISHED
    cluster.run(DRAIN_S + 1.5)
    assert {other.drained for other in cluster.nodes} <= {
        "drained",
        "timeout",
    }  # drained: nobody else was known to have finished
    assert [other.fatal for other in cluster.nodes] == [None, None]


@pytest.mark.slow
def test_after_the_heal_the_run_ends_as_any_other() -> None:
    cluster = apart(9, periods=0.1)
    cluster.network.heal()
    cluster.run(20.0)
    for node in cluster.nodes:
        node.protocol._known.budget = Budget(cluster.nodes[0].protocol._known.total + 1)
    assert cluster.run(20.0, lambda: all(node.drained for node in cluster.nodes))
    assert [node.drained for node in cluster.nodes] == ["drained"] * 4
    assert cluster.distance() < 5e-3


def test_a_running_node_that_loads_a_state_again_is_not_ended_by_a_newcomer_that_disagrees() -> None:
    cluster = VirtualCluster(
        3, 10, settings=GossipSettings(wait_for=2), periods=[0.04, 0.06, 0.06], start_times=[0.0, 0.0, 1e6]
    )
    assert cluster.run(20.0, lambda: all(node.learner.state == "learning" for node in cluster.nodes[:2]))
    cluster.run(3.0)
    node = cluster.nodes[1]
    node.learner.vector[:-1] *= -1.0
    cluster.network.bandwidth = 60.0
    assert cluster.run(20.0, lambda: node.protocol.phase == Phase.REJOINING)
    cluster.nodes[2].protocol._sessions.config_fingerprint["seed"] = "2"
    cluster.nodes[2].run()
    assert cluster.run(3.0, lambda: cluster.nodes[2].fatal is not None and cluster.nodes[2].fatal.exit_code == 2)
    assert node.protocol.phase == Phase.REJOINING
    cluster.network.bandwidth = float("inf")
    assert cluster.run(20.0, lambda: node.protocol.phase == Phase.RUNNING)
    assert [other.fatal for other in cluster.nodes[:2]] == [None, None]
