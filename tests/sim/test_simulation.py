"""Simulations of whole runs are reproducible, include every class of faults, and report violations."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster
from tests.sim.faults import NAMES
from tests.sim.simulation import LOGS, Scenario, Simulation, simulate
from zpala.gossip.protocol import Protocol


@pytest.mark.slow
def test_a_seed_is_played_in_the_same_way_twice_and_another_is_not() -> None:
    first, again, traced, other = (
        simulate(Scenario(seed=seed, seconds=60.0, sizes=(6, 6)), traced=bool(traced))
        for seed, traced in ((1, 0), (1, 0), (1, 1), (2, 0))
    )
    assert first == again
    assert first.counts["applied"] > 100
    assert (traced.record(), traced.distances) == (first.record(), first.distances)
    assert traced.trace
    assert first.record() != other.record()


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_class_of_faults_alone(name: str) -> None:
    effect = {
        "reset": "resets",
        "lost_message": "resets",
        "partition": "dead",
        "one_way": "held",
        "crash": "renewed",
        "pause": "pauses",
    }
    happened = Counter[str]()
    for seed in range(100, 108):
        outcome = simulate(Scenario(seed=seed, seconds=60.0, faults=(name,)))
        assert outcome.violations == [], f"seed {seed}"
        assert outcome.counts["applied"] > 100
        happened.update(outcome.faults)
        happened.update(outcome.counts)
        if happened[name] and happened[effect.get(name, "applied")]:
            return
    pytest.fail(f"{name} has not happened, or had no effect")


@pytest.mark.slow
def test_all_classes_together() -> None:
    happened = Counter[str]()
    counts = Counter[str]()
    for seed in range(200, 210):
        outcome = simulate(Scenario(seed=seed, seconds=60.0, sizes=(4, 6)))
        assert outcome.violations == [], f"seed {seed}"
        happened.update(outcome.faults)
        counts.update(outcome.counts)
    assert counts["own_updates"] > 100
    assert counts["shared_updates"] > 10
    assert {name for name, count in happened.items() if count} == set(NAMES)


@pytest.mark.slow
def test_logs_survive_kills_partitions_late_joins_and_slow_learners() -> None:
    happened = Counter[str]()
    faults = ("crash", "blackout", "partition", "late_join", "slow_learner")
    for seed in range(4):
        outcome = simulate(replace(LOGS, seed=seed, sizes=(3, 3), faults=faults))
        assert outcome.violations == [], f"seed {seed}"
        happened.update(outcome.faults)
        happened.update(outcome.counts)
    for name in (*faults, "steps_lost_in_kills"):
        assert happened[name], name


@pytest.mark.slow
def test_without_faults_no_node_is_suspected() -> None:
    outcome = simulate(Scenario(seed=7, seconds=60.0, sizes=(4, 4), faults=(), topology="full"))
    assert outcome.violations == []
    assert outcome.faults == {"boot": 0}
    assert not any(outcome.counts[name] for name in ("suspects", "dead", "unconfirmed", "staleness_timeouts"))
    assert outcome.distances[-1][1] < 1e-3


class Raises(Protocol):
    def on_waiting(self, closed: bool, now: float) -> Any:
        raise RuntimeError("a broken proxy")


@pytest.mark.slow
def test_an_exception_of_the_protocol_is_a_violation() -> None:
    for seed in range(20):
        outcome = simulate(Scenario(seed=seed, seconds=60.0, faults=("hang",)), Raises)
        if outcome.violations:
            assert "RuntimeError: a broken proxy" in outcome.violations[0]
            assert any("on_waiting" in rank for rank in outcome.trace)
            return
    pytest.fail("no learner ever waited")


@pytest.mark.slow
def test_a_node_that_stands_still_is_noticed() -> None:
    simulation = Simulation(Scenario(seed=1, seconds=60.0, faults=()))
    cluster = simulation.cluster
    cluster.later(20.0, setattr, None, cluster.nodes[2].learner, "update", lambda: None)
    cluster.later(20.0, setattr, None, cluster.nodes[2].learner, "when_idle", lambda: None)
    assert any("node 2" in text and "should have gone on" in text for text in simulation.play().violations)


def test_a_learner_that_hung_answers_its_mail_when_it_wakes() -> None:
    """Otherwise no peer could ever load that node's state again."""
    cluster = VirtualCluster(3, 4, periods=0.2)
    assert cluster.run(10.0, cluster.all_started)
    donor = cluster.nodes[0]
    donor.learner.hang()
    donor.protocol._donor.capture()
    donor.do(donor.protocol.on_timer(cluster.now))
    cluster.run(2.0)
    assert donor.protocol._donor.capturing
    donor.learner.wake()
    assert not donor.protocol._donor.capturing


def test_a_changed_parameter_is_noticed() -> None:
    cluster = VirtualCluster(3, 1, periods=0.1)
    assert cluster.run(20.0, cluster.all_started)
    cluster.run(1.0)
    assert cluster.problems() == []
    cluster.nodes[1].learner.vector[3] += 0.01
    cluster.run(1.0)
    assert any("away from the ledger" in text for text in cluster.problems())
    cluster.nodes[1].learner.vector[-1] += 0.01
    assert any("must be 1" in text for text in cluster.problems())
