"""The table of transitions is complete, and nodes follow it when triggers come late."""

import re
from pathlib import Path

from tests.sim.cluster import VirtualCluster
from zpala.gossip import phases
from zpala.gossip.events import END_MISSED, StartTraining, ToLearner
from zpala.gossip.phases import TRANSITIONS, Phase, PhaseTrigger
from zpala.gossip.settings import DRAIN_S, GossipSettings


def reachable_from(start: Phase) -> set[Phase]:
    reached = {start}
    for _ in Phase:
        reached |= {target for phase in reached for target in TRANSITIONS[phase].values()}
    return reached


def test_every_phase_can_be_reached_and_can_end() -> None:
    assert reachable_from(Phase.WAITING) == set(TRANSITIONS) == set(Phase)
    for phase in set(Phase) - {Phase.HALTED}:
        assert Phase.LEAVING in reachable_from(phase)


def test_the_code_fires_the_triggers_of_the_table_and_sets_the_phase_in_one_place() -> None:
    table = Path(phases.__file__)
    code = "".join(path.read_text(encoding="utf-8") for path in table.parent.glob("*.py") if path != table)
    listed = {trigger.name for transitions in TRANSITIONS.values() for trigger in transitions}
    assert set(re.findall(r"Trigger\.(\w+)", code)) == listed == set(PhaseTrigger.__members__)
    assert re.findall(r"(?:node|self)\.phase = (\w+)", code) == ["TRANSITIONS"]


def with_a_late_node() -> VirtualCluster:
    """Returns two nodes, of which the second has just begun to load the state of the first."""
    cluster = VirtualCluster(2, 1, periods=0.2, settings=GossipSettings(wait_for=1), start_times=[0.0, 3.0])
    assert cluster.run(5.0, lambda: cluster.nodes[1].protocol.phase is Phase.JOINING)
    return cluster


def test_a_state_that_is_loaded_after_a_stop_starts_no_learner() -> None:
    cluster = with_a_late_node()
    protocol = cluster.nodes[1].protocol
    assert cluster.run(5.0, lambda: protocol._joiner.arrived is not None)
    protocol.on_stop(cluster.now)
    assert ToLearner(StartTraining()) not in protocol.on_state_loaded(cluster.now)
    assert protocol.phase is Phase.LEAVING


def test_a_node_whose_state_transfer_outlasts_the_drain_ends_without_training() -> None:
    cluster = with_a_late_node()
    donor, late = cluster.nodes
    cluster.network.corrupt = lambda source, target, message, content: content + 1.0
    donor.learner.finish_reason = "target"
    assert cluster.run(2 * DRAIN_S, lambda: late.protocol.phase is not Phase.JOINING)
    cluster.run(0.1)
    assert (donor.drained, late.protocol.phase) == ("timeout", Phase.LEAVING)
    assert (late.drained, late.fatal, late.learns) == (END_MISSED, None, False)
    assert late.learner.view is not None
    assert late.learner.view.finish_reason == "target"


def test_a_node_that_is_stopped_during_an_exchange_completes_it() -> None:
    cluster = VirtualCluster(2, 1, periods=0.2, latency_s=(0.05, 0.05))
    node = cluster.nodes[0]
    assert cluster.run(10.0, lambda: cluster.counter("applied") > 2 and node.exchanges.current is not None)
    node.do(node.protocol.on_stop(cluster.now))
    assert node.protocol.status(cluster.now).reported_state.phase == Phase.STOPPING
    cluster.run(1.0)
    assert (node.protocol.phase, node.drained) == (Phase.LEAVING, "leave")
    assert node.endings[-1].reason != "leaving"
    assert cluster.problems() == []
