"""A node's updates pace its exchanges, if the run's batch grows with its nodes."""

import math

import pytest

from tests.sim.cluster import VirtualCluster
from zpala.gossip.partners import ExchangeQuota


def test_only_three_missed_or_surplus_exchanges_carry_over() -> None:
    quota = ExchangeQuota()
    quota.cost(600.0, 0.0)
    quota.updated(100, live_nodes=16)
    for _ in range(3):
        assert quota.ready_at(urgent=False) == -math.inf
        quota.averaged()
    assert quota.ready_at(urgent=False) == math.inf
    for _ in range(100):
        quota.averaged()
    quota.updated(3, live_nodes=16)
    assert (quota.ready_at(urgent=False), quota.ready_at(urgent=True)) == (math.inf, -math.inf)
    quota.updated(1, live_nodes=16)
    assert quota.ready_at(urgent=False) == -math.inf


@pytest.mark.slow
def test_updates_pace_the_exchanges_by_the_number_of_live_nodes() -> None:
    cluster = VirtualCluster(4, 1, periods=0.1, paced_by_updates=True)
    assert cluster.run(20.0, cluster.all_started)

    def totals() -> tuple[int, int]:
        exchanges = sum(node.protocol.metrics()["applied"] for node in cluster.live())
        return exchanges, sum(node.learner.updates for node in cluster.live())

    for nodes, expected in ((4, 0.5), (2, 2**0.5 / 4)):
        for rank in range(nodes, 4):
            cluster.kill(rank)
        cluster.run(8.0)
        exchanges_before, updates_before = totals()
        cluster.run(15.0)
        exchanges, updates = totals()
        assert (exchanges - exchanges_before) / (updates - updates_before) == pytest.approx(expected, abs=0.03)
    assert not cluster.violations
