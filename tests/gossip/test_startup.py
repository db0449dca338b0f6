"""The start of a run: who starts it, and simulated clusters that start in any order."""

import itertools
import random
from collections.abc import Iterable
from typing import Literal

import numpy as np
import pytest

from tests.gossip.test_protocol import hello, make
from tests.sim.cluster import VirtualCluster, ring
from tests.sim.node import SimulatedNode
from zpala.errors import ExitCode
from zpala.gossip.events import StateCaptured
from zpala.gossip.membership import Member
from zpala.gossip.messages import Hello, ProcessProgress, ReportedState, TrainingStateData, Welcome
from zpala.gossip.phases import Phase
from zpala.gossip.settings import GossipSettings
from zpala.gossip.startup import leads, run_to_join

A, B = b"aaaaaaaa", b"bbbbbbbb"
WAITING, JOINING, RUNNING, FINISHED = Phase.WAITING, Phase.JOINING, Phase.RUNNING, Phase.FINISHED


def peer(rank: int, phase: Phase, run_id: bytes, version: int = 0) -> Member:
    return Member(rank=rank, run_id=run_id, reported_state=ReportedState(phase=phase, version=version))


@pytest.mark.parametrize(
    ("seen", "run_id"),
    [
        ([], b""),
        ([peer(1, WAITING, b""), peer(2, JOINING, A)], b""),  # it can't give its state yet
        ([peer(1, RUNNING, A), peer(2, WAITING, b"")], A),
        ([peer(1, FINISHED, A)], A),
        ([peer(1, RUNNING, B), peer(2, RUNNING, A), peer(3, RUNNING, B)], B),
        ([peer(1, RUNNING, B), peer(2, RUNNING, A)], A),
    ],
)
def test_the_run_of_most_nodes_is_joined(seen: list[Member], run_id: bytes) -> None:
    assert run_to_join(seen) == run_id


def test_one_node_starts_the_run() -> None:
    versions = [0, 5, 5, 3]
    nodes = [peer(rank, WAITING, b"", version).entry for rank, version in enumerate(versions)]
    assert [leads(node.rank, node.version, nodes[:i] + nodes[i + 1 :]) for i, node in enumerate(nodes)] == [
        False,
        True,
        False,
        False,
    ]
    assert leads(0, 0, [])
    assert not leads(0, 0, [peer(1, JOINING, A).entry])  # a run has begun somewhere


# ---- in a cluster ----------------------------------------------------------------------------------------------------


def when_running(node: SimulatedNode) -> float:
    return node.phases[RUNNING]


def one_run(cluster: VirtualCluster) -> None:
    assert len({node.protocol.run_id for node in cluster.nodes}) == 1
    assert {node.protocol.phase for node in cluster.nodes} == {RUNNING}


@pytest.mark.parametrize("order", list(itertools.permutations([0.0, 1.0, 2.5]))[:4])
def test_all_nodes_start_together_with_the_lowest_lines_parameters(order: tuple[float, ...]) -> None:
    cluster = VirtualCluster(3, 1, start_times=order, periods=10.0, drift=0.0)
    first = cluster.nodes[0].learner.vector.copy()
    cluster.run(2.4)
    assert {node.learner.state for node in cluster.nodes} == {"waiting"}
    assert cluster.run(5.0, cluster.all_started)
    assert cluster.now < 1000.0 + 2.5 + 1.5
    cluster.run(0.3)
    one_run(cluster)
    assert cluster.nodes[0].protocol.run_id[4] == 0  # that byte is the leader's line
    assert max(map(when_running, cluster.nodes)) - min(map(when_running, cluster.nodes)) < 0.1
    assert sorted(rank for _, rank in cluster.state_loads) == [1, 2]
    for node in cluster.nodes:
        np.testing.assert_array_equal(node.learner.vector, first)


def test_a_welcome_that_a_heartbeat_has_overtaken_does_not_take_a_peer_out_of_the_run() -> None:
    cluster = VirtualCluster(2, 1, periods=10.0)
    assert cluster.run(5.0, cluster.all_started)
    node = cluster.nodes[1]
    peer = node.membership.get(0)
    before = peer.run_id, peer.reported_state
    late = Welcome(
        session=peer.session_out,
        node="n0",
        rank=0,
        incarnation=peer.incarnation,
        run_id=b"",
        reported_state=ReportedState(phase=WAITING.value),
    )
    node.do(node.protocol.on_down(0, late, None, cluster.now))
    assert (peer.run_id, peer.reported_state) == before


def test_after_the_timeout_it_starts_with_the_connected_nodes_and_logs_it() -> None:
    cluster = VirtualCluster(3, 3, settings=GossipSettings(start_timeout_s=4.0), start_times=[1e6, 0.0, 1.0])
    cluster.run(3.9)
    assert {node.learner.state for node in cluster.nodes} == {"waiting"}
    cluster.run(2.5)
    assert [node.learner.state for node in cluster.nodes] == ["waiting", "learning", "learning"]
    assert any("without n0 (" in log.text for log in cluster.nodes[1].logs)
    view = cluster.nodes[1].learner.view
    assert view is not None
    assert view.unmet == (0,)


@pytest.mark.parametrize("wait_for", ["all", 1])
def test_nodes_that_require_the_first_one_fail_after_the_timeout_and_start_no_run(wait_for: Literal["all", 1]) -> None:
    settings = GossipSettings(require_first_node=True, start_timeout_s=4.0, wait_for=wait_for)
    cluster = VirtualCluster(3, 3, settings=settings, start_times=[1e6, 0.0, 1.0])
    cluster.run(3.9)
    assert not any(node.fatal for node in cluster.nodes)
    cluster.run(4.0)
    for node in cluster.nodes[1:]:
        assert RUNNING not in node.phases
        assert node.fatal is not None
        assert node.fatal.exit_code == ExitCode.NETWORK
        assert "gossip.require_first_node" in node.fatal.text


def test_a_node_that_requires_the_first_one_joins_a_run_that_has_lost_it() -> None:
    settings = GossipSettings(require_first_node=True, start_timeout_s=4.0)
    cluster = VirtualCluster(3, 3, settings=settings, start_times=[3.0, 0.0, 20.0])
    cluster.run(10.0)
    assert [node.learner.state for node in cluster.nodes] == ["learning", "learning", "waiting"]
    cluster.kill(0)
    cluster.run(20.0)
    assert cluster.nodes[2].learner.state == "learning"
    assert cluster.nodes[2].protocol.run_id == cluster.nodes[1].protocol.run_id


def test_wait_for_a_number() -> None:
    cluster = VirtualCluster(4, 4, settings=GossipSettings(wait_for=2), start_times=[1e6, 0.0, 1e6, 2.0])
    cluster.run(1.9)
    assert cluster.nodes[1].learner.state == "waiting"
    cluster.run(1.0)
    assert cluster.nodes[1].learner.state == "learning"
    assert cluster.nodes[3].learner.state == "learning"


def test_alone_in_the_list_starts_at_once() -> None:
    cluster = VirtualCluster(1, 5, topology=ring(1), start_times=[0.0])
    cluster.run(0.01)
    assert cluster.nodes[0].learner.state == "learning"


def test_resets_only_delay_the_start() -> None:
    cluster = VirtualCluster(5, 1, reset=0.05)
    assert cluster.run(30.0, cluster.all_started)
    cluster.run(1.0)
    one_run(cluster)


@pytest.mark.parametrize("dies_at", [0.30, 0.31, 0.32, 0.33, 0.35])
def test_a_leader_that_dies_during_the_start_is_replaced(dies_at: float) -> None:
    cluster = VirtualCluster(
        3, 6, settings=GossipSettings(start_timeout_s=3.0), start_times=[0.3, 0.0, 0.0], latency_s=(0.005, 0.01)
    )
    cluster.run(dies_at)
    cluster.kill(0)
    assert cluster.run(20.0, lambda: all(node.learner.state == "learning" for node in cluster.nodes[1:]))
    assert cluster.nodes[1].protocol.run_id == cluster.nodes[2].protocol.run_id != b""
    np.testing.assert_allclose(cluster.nodes[1].learner.vector, cluster.nodes[2].learner.vector, atol=0.2)


def test_a_cluster_of_sixteen_starts_within_a_second() -> None:
    cluster = VirtualCluster(16, 7, start_times=[0.0] * 16, periods=0.5)
    assert cluster.run(1.0, cluster.all_started)
    cluster.run(0.2)
    one_run(cluster)


# ---- who does not belong ---------------------------------------------------------------------------------------------


def test_two_waiting_nodes_that_disagree_both_stop_and_name_field_and_values() -> None:
    cluster = VirtualCluster(2, 8)
    cluster.nodes[1].protocol._sessions.config_fingerprint["seed"] = "2"
    cluster.run(2.0)
    for node, mine, theirs in ((cluster.nodes[0], "1", "2"), (cluster.nodes[1], "2", "1")):
        assert node.fatal is not None
        assert node.fatal.exit_code == 2
        assert '"seed"' in node.fatal.text
        assert f"here it is {mine}, there {theirs}" in node.fatal.text


def test_a_running_node_only_mentions_a_newcomer_that_disagrees() -> None:
    cluster = VirtualCluster(3, 9, settings=GossipSettings(wait_for=2), start_times=[0.0, 0.0, 3.0])
    cluster.nodes[2].protocol._sessions.config_fingerprint["topology"] = "other"
    cluster.run(5.0)
    assert cluster.nodes[2].fatal is not None
    assert cluster.nodes[2].fatal.exit_code == 2
    for node in cluster.nodes[:2]:
        assert node.fatal is None
        assert node.learner.state == "learning"
        assert sum("do not agree" in log.text for log in node.logs) == 1


def two_runs(left: int, right: int, periods: Iterable[float] | float = 0.4, apart_s: float = 40.0) -> VirtualCluster:
    """Two clusters that cannot see each other start; then they meet."""
    size = left + right
    cluster = VirtualCluster(size, 10, settings=GossipSettings(start_timeout_s=1.0), periods=periods)
    cluster.network.partition(range(left), range(left, size))
    cluster.run(apart_s)
    assert {node.protocol.phase for node in cluster.nodes} == {RUNNING}
    assert cluster.nodes[0].protocol.run_id != cluster.nodes[-1].protocol.run_id
    cluster.network.heal()
    cluster.run(8.0)
    return cluster


def test_two_runs_that_began_at_the_same_time_become_one() -> None:
    cluster = two_runs(2, 2, periods=0.1, apart_s=8.0)
    one_run(cluster)
    assert cluster.nodes[0].protocol.run_id[4] == 0  # the older one
    assert {node.learner.view.live for node in cluster.nodes if node.learner.view} == {3}
    assert cluster.distance() < 0.05
    assert cluster.problems() == []


@pytest.mark.parametrize(("older_s", "joins"), [(60, True), (1000, False)])
def test_a_young_run_does_not_join_one_that_began_long_ago(older_s: int, joins: bool) -> None:
    began = 10_000
    protocol = make(run_id=began.to_bytes(4) + b"mine")
    protocol.on_timer(GossipSettings().start_timeout_s)
    protocol.on_state_captured(StateCaptured(state_id=1, version=0), 60.1)
    assert protocol.phase is RUNNING
    other = (began - older_s).to_bytes(4) + b"them"
    protocol.on_up(
        b"x",
        hello(run_id=other, reported_state=ReportedState(phase="running", progress=ProcessProgress(updates=500))),
        61.0,
    )
    assert (protocol.run_id == other) is joins


@pytest.mark.slow
def test_a_lone_straggler_of_another_run_stops_and_names_both() -> None:
    cluster = two_runs(3, 1)
    straggler = cluster.nodes[3].fatal
    assert straggler is not None
    assert straggler.exit_code == 3
    assert cluster.nodes[0].protocol.run_id.hex() in straggler.text
    assert cluster.nodes[3].protocol._node.run_id.hex() in straggler.text
    assert [node.learner.state for node in cluster.nodes[:3]] == ["learning"] * 3


@pytest.mark.slow
def test_two_runs_of_several_nodes_reject_each_other_and_continue() -> None:
    cluster = two_runs(2, 2)
    assert [node.fatal for node in cluster.nodes] == [None] * 4
    for node in cluster.nodes:
        assert any("another run" in log.text for log in node.logs)
    for ending in cluster.nodes[0].endings:
        assert ending.peer.rank == 1


@pytest.mark.parametrize("slower", [0, 1])
def test_of_two_lone_nodes_the_one_that_has_learned_less_stops(slower: int) -> None:
    """Their start times are by the clocks of two machines, so they don't count."""
    nodes = two_runs(1, 1, periods=[0.8 if rank == slower else 0.4 for rank in range(2)]).nodes
    stopped = nodes[slower].fatal
    assert stopped is not None
    assert stopped.exit_code == 3
    assert nodes[1 - slower].fatal is None


def test_without_gossip_nodes_form_the_run_and_never_average() -> None:
    cluster = VirtualCluster(
        3, 11, settings=GossipSettings(enabled=False, max_staleness=1), periods=0.1, budget=3 * 80 * 30
    )
    first = cluster.nodes[0].learner.vector.copy()
    assert cluster.run(5.0, cluster.all_started)
    for node in cluster.nodes:
        assert np.abs(node.learner.vector - first).max() < 0.1
    assert cluster.run(20.0, lambda: all(node.drained for node in cluster.nodes))
    assert cluster.network.sent["ExchangeOffer"] == 0
    assert cluster.forced == []
    assert [node.learner.staleness_limit.waits for node in cluster.nodes] == [0, 0, 0]
    assert sum(node.learner.updates for node in cluster.nodes) * 80 < cluster.budget * 1.3


@pytest.mark.slow
def test_all_nodes_get_the_first_state_although_the_run_begins_before_their_last_connection() -> None:
    states: list[TrainingStateData] = []
    late_handshakes: list[Hello | Welcome] = []

    def record(source: int, target: int, message: object) -> bool:
        if isinstance(message, TrainingStateData):
            states.append(message)
        elif isinstance(message, Hello | Welcome) and message.reported_state.version > 0:
            late_handshakes.append(message)
        return False

    for seed in range(20):
        rng = random.Random(seed)
        start_times = [rng.uniform(0.0, 3.0) for _ in range(5)]
        cluster = VirtualCluster(5, seed, topology=ring(5), periods=0.005, start_times=start_times)
        cluster.network.drop = record
        assert cluster.run(30.0, cluster.all_started)
    assert late_handshakes
    assert {state.version for state in states} == {0}
