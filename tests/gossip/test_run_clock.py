"""A budget in time: simulated nodes with different clocks agree on the run's progress, and end together."""

import inspect
from dataclasses import replace
from typing import Any

import pytest

from tests.sim.cluster import VirtualCluster, ring
from tests.sim.node import SimulatedNode
from zpala.gossip.budget import Budget
from zpala.gossip.messages import NO_TIME, RunTime
from zpala.gossip.protocol import Protocol
from zpala.gossip.settings import GossipSettings

BUDGET = Budget(time_s=20)
OFFSETS_S = (0.0, 3600.0, -900.0, 1e6)
SPEEDS = (1.0, 0.9, 1.0, 0.99)


class OnOwnClock:
    """A protocol whose node reads another clock than the simulation does."""

    def __init__(self, start_s: float, budget: Budget, resumed: dict[int, RunTime], **arguments: Any) -> None:
        self._rank = rank = arguments["identity"].rank
        now = arguments["now"] = self._read(arguments["now"])
        arguments["goal"] = replace(arguments["goal"], budget=budget, command_started_at=now - start_s)
        arguments["history"] = replace(arguments["history"], time=resumed.get(rank, NO_TIME))
        self._protocol = Protocol(**arguments)

    def _read(self, now: float) -> float:
        return OFFSETS_S[self._rank] + SPEEDS[self._rank] * now

    def deadline(self) -> float:
        return (self._protocol.deadline() - OFFSETS_S[self._rank]) / SPEEDS[self._rank] + 1e-6

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._protocol, name)
        if not (inspect.ismethod(attribute) and "now" in (signature := inspect.signature(attribute)).parameters):
            return attribute

        def call(*arguments: Any) -> Any:
            values = signature.bind(*arguments).arguments
            return attribute(**{**values, "now": self._read(values["now"])})

        return call


def cluster_of(
    size: int, *, start_s: float = 0.0, budget: Budget = BUDGET, resumed: Any = None, **options: Any
) -> VirtualCluster:
    def create(**arguments: Any) -> Any:
        return OnOwnClock(start_s, budget, resumed or {}, **arguments)

    return VirtualCluster(size, **{"periods": 0.2, "start_times": [0.0] * size, "protocol_class": create, **options})


def time_of(node: SimulatedNode) -> RunTime:
    assert node.learner.view is not None
    return node.learner.view.time


def seconds_to_end(cluster: VirtualCluster) -> float:
    began = cluster.now
    nodes = cluster.live()
    assert cluster.run(100.0, lambda: all(node.drained for node in nodes))
    assert {node.drained for node in nodes} == {"drained"}
    assert {node.protocol._node.finish_reason for node in nodes} == {"budget"}
    return max(node.phases.get("finished", cluster.now) for node in nodes) - began


@pytest.mark.parametrize("size", [1, 4])
def test_nodes_with_different_clocks_agree_on_the_progress_and_end_on_time(size: int) -> None:
    cluster = cluster_of(size, start_s=8.0, topology=ring(size))
    cluster.run(6.0)
    for node in cluster.nodes:
        assert BUDGET.fraction(0, time_of(node)) == pytest.approx(0.5, abs=0.1), "the start is no progress"
    assert seconds_to_end(cluster) == pytest.approx(6.0, abs=0.6)


def test_a_late_node_takes_the_time_of_the_run_before_its_first_update() -> None:
    late_checkpoint = {1: RunTime(19.0)}
    cluster = cluster_of(2, resumed=late_checkpoint, settings=GossipSettings(wait_for=1), start_times=[0.0, 10.0])
    first, late = cluster.nodes
    assert cluster.run(15.0, lambda: late.learner.updates > 0)
    assert time_of(late) == pytest.approx(time_of(first), abs=0.6)
    left_s = BUDGET.time_left_s(time_of(first))
    cluster.kill(0)
    assert seconds_to_end(cluster) == pytest.approx(left_s / SPEEDS[1], abs=1.0)


def test_a_resumed_run_gets_the_rest_of_its_time_and_pays_for_its_new_start() -> None:
    cluster = cluster_of(2, start_s=3.0, resumed={0: RunTime(8.0, 2.0), 1: RunTime(5.0, 2.0)})
    assert seconds_to_end(cluster) == pytest.approx(7.0, abs=0.6)


def test_a_slow_start_leaves_half_of_the_time_for_training() -> None:
    assert seconds_to_end(cluster_of(1, start_s=500.0)) == pytest.approx(10.0, abs=0.6)


@pytest.mark.parametrize(("paused", "lost_s"), [([0, 1], 5.0), ([1], 8.0)], ids=["all nodes", "one node"])
def test_a_pause_counts_only_while_another_node_trains(paused: list[int], lost_s: float) -> None:
    cluster = cluster_of(2)
    cluster.run(2.0)
    for rank in paused:
        cluster.pause(rank)
    cluster.run(3600.0 if len(paused) == 2 else lost_s)
    for rank in paused:
        cluster.resume(rank)
    assert seconds_to_end(cluster) == pytest.approx(18.0 - lost_s, abs=1.0)


@pytest.mark.parametrize(("env_steps", "expected_s"), [(2000, 5.0), (10**6, 20.0)])
def test_the_budget_that_is_further_along_decides(env_steps: int, expected_s: float) -> None:
    cluster = cluster_of(1, budget=Budget(env_steps, 20))  # The node makes 400 env_steps per second.
    assert seconds_to_end(cluster) == pytest.approx(expected_s, abs=0.8)
