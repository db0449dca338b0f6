"""Late and restarted nodes copy a complete, verified state, if necessary from another donor."""

import dataclasses
from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import VirtualCluster
from zpala.averaging.connection import JOIN_MARGIN_S
from zpala.errors import ExitCode
from zpala.gossip.messages import TrainingStateData
from zpala.gossip.settings import GossipSettings
from zpala.gossip.state_transfer import FRESH_S


def running(size: int, late: int = 0, seed: int = 1, **options: Any) -> VirtualCluster:
    """``size`` nodes run for five seconds; ``late`` more lines of the list have not started."""
    settings = options.pop("settings", GossipSettings(wait_for=size))
    times = [0.0] * size + [1e6] * late
    cluster = VirtualCluster(
        size + late, seed, settings=settings, start_times=times, periods=options.pop("periods", 0.05), **options
    )
    for node in cluster.nodes[:size]:
        node.learner.slot[:] = 10.0 + node.rank
    cluster.run(5.0)
    assert all(node.learner.state == "learning" for node in cluster.nodes[:size])
    return cluster


def joined(cluster: VirtualCluster, rank: int, within_s: float = 10.0) -> float:
    """Start ``rank``; returns how long it took until it learned."""
    node = cluster.nodes[rank]
    began = cluster.now
    node.run()
    assert cluster.run(within_s, lambda: node.learner.state in ("learning", "stale"))
    return cluster.now - began


def test_a_late_node_takes_parameters_optimizer_version_counters_and_run_id() -> None:
    cluster = running(2, late=1, drift=0.02)
    late = cluster.nodes[2]
    own = late.learner.vector.copy()
    assert joined(cluster, 2) < 1.0
    donors = cluster.nodes[:2]
    assert late.learner.slot[0] == 10.0  # every node loaded the state of rank 0 at the start
    versions = [node.learner.version for node in donors]
    assert min(versions) - 5 <= late.learner.version <= max(versions)
    assert late.learner.updates == 0
    distances = [np.abs(late.learner.vector - node.learner.vector).max() for node in donors]
    assert max(distances) < 0.5
    assert np.abs(own - donors[0].learner.vector).max() > 0.5
    assert late.protocol.run_id == donors[0].protocol.run_id
    cluster.run(1.0)
    assert late.learner.view is not None
    assert (
        abs(late.learner.view.other_env_steps - sum(node.learner.updates for node in donors) * 80)
        < 0.5 / 0.05 * 3 * 80 * 1.5
    )


def test_a_late_node_waits_for_the_end_of_a_long_update() -> None:
    cluster = running(1, late=1)
    donor = cluster.nodes[0]
    donor.learner.hang()
    cluster.later(150.0, donor.learner.wake, donor)
    assert joined(cluster, 1, within_s=JOIN_MARGIN_S) > 140.0


@pytest.mark.slow
def test_a_late_node_averages_soon_and_delays_no_other() -> None:
    cluster = running(3, late=1)
    joined(cluster, 3)
    cluster.run(2.0)
    late = cluster.nodes[3]
    assert late.protocol.metrics()["applied"] > 5
    assert late.learner.view is not None
    assert (late.learner.view.averaged, late.learner.view.neighbours_live) == (3, 3)
    assert cluster.forced == []
    assert cluster.problems() == []


@pytest.mark.slow
def test_a_restarted_node_is_taken_in_at_once_and_its_past_is_fenced() -> None:
    cluster = running(4)
    cluster.kill(2)
    cluster.run(0.3)  # long before anybody can think it dead
    began = cluster.now
    node = cluster.restart(2)
    assert cluster.run(5.0, lambda: node.learner.state == "learning")
    assert cluster.now - began < 1.5
    assert cluster.counter("dead") == 0
    cluster.run(3.0)
    assert node.protocol.metrics()["applied"] > 5
    assert sum(other.protocol.metrics()["renewed"] for other in cluster.nodes if other is not node) == 3
    assert cluster.forced == []
    steps = {
        n.learner.view.other_env_steps + n.learner.updates * 80 for n in cluster.nodes if n.learner.view is not None
    }
    assert min(steps) > 4 * 80 * 60  # the dead process's steps stay counted


def test_several_join_at_the_same_time_from_one_donor() -> None:
    cluster = running(1, late=3, settings=GossipSettings(wait_for=1), bandwidth=1000.0)
    for rank in (1, 2, 3):
        cluster.nodes[rank].run()
    assert cluster.run(10.0, lambda: all(node.learner.state != "waiting" for node in cluster.nodes))
    assert cluster.counter("adoption_rejected") == 0
    assert [node.learner.slot[0] for node in cluster.nodes] == [10.0] * 4
    cluster.run(3.0)
    assert cluster.problems() == []


@pytest.mark.parametrize("pause_s", [0.3, 8.0])
def test_one_after_the_other_the_donor_captures_again(pause_s: float) -> None:
    cluster = running(1, late=2, settings=GossipSettings(wait_for=1))
    joined(cluster, 1)
    cluster.run(pause_s)
    version_before = min(node.learner.version for node in cluster.nodes[:2])
    joined(cluster, 2)
    assert cluster.nodes[2].learner.version >= version_before
    assert cluster.counter("adoption_rejected") == 0


def test_a_node_that_starts_over_does_not_wait_for_its_own_transfer() -> None:
    """The connection breaks during the first part. When it is back, the donor has a newer state."""
    cluster = running(1, late=1, settings=GossipSettings(wait_for=1))

    def interrupt(source: int, target: int, message: Any) -> bool:
        if isinstance(message, TrainingStateData) and not cluster.network.resets:
            cluster.later(0.0, cluster.network.partition, None, [0], [1])
            cluster.later(FRESH_S, cluster.network.heal, None)
            return True
        return False

    cluster.network.drop = interrupt
    assert FRESH_S < joined(cluster, 1) < 0.8 * cluster.settings.exchange_timeout_s
    assert cluster.network.resets > 0


def test_after_an_interrupted_transfer_a_node_gets_the_present_state() -> None:
    cluster = running(1, late=1, settings=GossipSettings(wait_for=1), drift=0.02)
    donor, late = cluster.nodes
    cluster.network.drop = lambda source, target, message: (
        type(message).__name__ == "TrainingStateRequest" and message.part == 1
    )
    late.run()
    assert cluster.run(5.0, lambda: cluster.network.sent["TrainingStateData"] > 0 and cluster.network.resets > 0)
    cluster.kill(1)
    assert len(donor.protocol._donor._transfers) == 1  # it was broken off
    captured_at = cluster.now
    cluster.network.drop = lambda source, target, message: False
    cluster.run(100.0)
    late = cluster.restart(1)
    assert cluster.run(10.0, lambda: late.learner.state in ("learning", "stale"))
    age_s = (donor.learner.version - late.learner.version) * 0.05
    assert age_s < 2.0 < cluster.now - captured_at


def test_a_donor_that_dies_in_the_middle_is_replaced_by_the_next() -> None:
    cluster = running(3, late=1)
    cluster.network.bandwidth = 100.0  # a part of 64 bytes takes most of a second
    late = cluster.nodes[3]
    late.run()
    assert cluster.run(
        5.0, lambda: cluster.network.sent["TrainingStateRequest"] > 0 and late.protocol._joiner.donor is not None
    )
    donor = late.protocol._joiner.donor
    assert donor is not None
    cluster.kill(donor.rank)
    assert cluster.run(20.0, lambda: late.learner.state == "learning")
    assert late.protocol.metrics()["adoption_failures"] >= 1
    assert len(cluster.state_loads) >= 1
    assert late.learner.slot[0] == 10.0


@pytest.mark.parametrize("part", [0, 1])
def test_a_damaged_part_is_rejected_and_the_next_donor_asked(part: int) -> None:
    cluster = running(2, late=1)
    damaged = 0

    def corrupt(source: int, target: int, message: Any, content: Any) -> Any:
        nonlocal damaged
        if type(message).__name__ == "TrainingStateData" and message.part == part and not damaged:
            damaged += 1
            content.view(np.uint8)[3] ^= 0x40
        return content

    cluster.network.corrupt = corrupt
    joined(cluster, 2)
    late = cluster.nodes[2]
    assert damaged == 1
    assert late.protocol.metrics()["adoption_rejected"] == 1
    assert [rank for _, rank in cluster.state_loads].count(2) == 1
    assert late.learner.slot[0] == 10.0
    assert np.abs(late.learner.vector - cluster.nodes[0].learner.vector).max() < 0.5


def test_a_state_of_another_run_is_rejected() -> None:
    cluster = running(1, late=1, settings=GossipSettings(wait_for=1))
    joiner = cluster.nodes[1].protocol._joiner
    original = joiner.on_data

    def on_data(member: Any, message: TrainingStateData, payload: memoryview | None, now: float) -> None:
        original(member, dataclasses.replace(message, run_id=b"12345678"), payload, now)

    joiner.on_data = on_data  # type: ignore[method-assign]
    cluster.nodes[1].run()
    cluster.run(5.0)
    assert cluster.nodes[1].learner.state == "waiting"
    assert cluster.nodes[1].protocol.metrics()["adoption_rejected"] >= 1


@pytest.mark.slow
@pytest.mark.parametrize("reset", [0.02, 0.1])
def test_resets_only_delay_it(reset: float) -> None:
    cluster = running(3, late=1, seed=1, settings=GossipSettings(wait_for=3))
    cluster.network.reset = reset
    joined(cluster, 3, within_s=60.0)
    late = cluster.nodes[3]
    assert late.learner.slot[0] == 10.0
    assert late.protocol.metrics()["adoption_rejected"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, 1])
def test_a_part_that_is_lost_with_its_connection_is_fetched_again_from_the_same_donor(part: int) -> None:
    cluster = running(3, late=1)
    left = 3

    def drop(source: int, target: int, message: Any) -> bool:
        nonlocal left
        lost = left > 0 and isinstance(message, TrainingStateData) and message.part == part
        left -= lost
        return lost

    cluster.network.drop = drop
    late, sent = cluster.nodes[3], cluster.network.sent["TrainingStateData"]
    joined(cluster, 3, within_s=15.0)
    assert left == 0
    assert late.protocol.metrics()["adoption_failures"] == 0
    assert cluster.network.sent["TrainingStateData"] == sent + 3 + 2, "and what was already here is not fetched again"
    assert late.learner.slot[0] == 10.0


def test_a_donor_whose_learner_hangs_is_replaced() -> None:
    cluster = running(2, late=1)
    cluster.nodes[0].learner.state = "hung"
    late = cluster.nodes[2]
    late.run()
    assert cluster.run(30.0, lambda: late.learner.state == "learning")


def stranded(*, is_signalled: bool = False) -> VirtualCluster:
    """Returns a cluster in which rank 1 has lost its only donor during the transfer. Rank 2 never starts."""
    cluster = running(1, late=2, settings=GossipSettings(wait_for=1, start_timeout_s=20.0))
    donor, late, _ = cluster.nodes
    donor.learner.state = "hung"  # never gives its state
    late.run()
    cluster.run(2.0)
    assert late.protocol.phase == "joining"
    if is_signalled:
        donor.do(donor.protocol.on_stop(cluster.now))
    else:
        cluster.kill(0)
    cluster.run(7.0)
    assert any("waiting again" in log.text for log in late.logs)
    return cluster


@pytest.mark.parametrize("is_signalled", [False, True])
def test_when_all_donors_are_gone_it_fails_instead_of_starting_from_nothing(is_signalled: bool) -> None:
    cluster = stranded(is_signalled=is_signalled)
    late = cluster.nodes[1]
    cluster.run(20.0)
    assert not late.learns
    assert late.fatal is not None
    assert late.fatal.exit_code == ExitCode.NETWORK


def test_when_its_donor_comes_back_in_time_it_joins() -> None:
    cluster = stranded()
    cluster.restart(0)
    assert cluster.run(5.0, lambda: cluster.nodes[1].learns)


def test_when_the_leader_dies_right_after_the_start_the_others_start_anew() -> None:
    cluster = VirtualCluster(3, settings=GossipSettings(start_timeout_s=10.0), periods=0.5, bandwidth=50.0)
    assert cluster.run(5.0, lambda: all(node.protocol.phase == "joining" for node in cluster.nodes[1:]))
    cluster.kill(0)
    assert cluster.run(30.0, lambda: all(node.learns for node in cluster.nodes[1:]))
