"""hosts.txt grows during a run, in one copy after the other, without restarts."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from tests.gossip.test_protocol import fatals, hello, make, of_type
from tests.sim.cluster import VirtualCluster, full, ring
from tests.sim.node import SimulatedNode
from zpala.gossip.events import Connect, Disconnect, SendRequest, WriteLogLine
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.messages import Hello, ProcessProgress, Reject, ReportedState, Welcome
from zpala.gossip.phases import Phase, PhaseTrigger
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology

PERIOD_S = 0.1


def hosts_of(size: int, names: str = "n") -> HostList:
    return parse_hosts("\n".join(f"{names}{i} 10.0.0.{i + 1}:5000" for i in range(size)), "memory")


class GrowingCluster(VirtualCluster):
    """Every node has a copy of hosts.txt of its own; at the start they are the same."""

    def __init__(self, size: int, seed: int = 0, graph: Callable[[int], Topology] = full, **options: Any) -> None:
        super().__init__(size, seed, topology=graph(size), **options)
        self.graph = graph

    def append(self, count: int = 1) -> range:
        """Lines for further nodes, which are not started; nobody has read them. Whoever starts from now on does."""
        lines = range(self.size, self.size + count)
        self.size += count
        self.hosts, self.topology = hosts_of(self.size), self.graph(self.size)
        self.periods += self.periods[:1] * count
        config_fingerprint = {
            "seed": "1",
            "hosts": self.hosts.agreed(self.size),
            "topology graph": self.topology.digest(),
        }
        self.agreements[:] = [config_fingerprint] * self.size
        for rank in lines:
            self._absent(rank)
        return lines

    def _absent(self, rank: int) -> None:
        node = SimulatedNode(self, rank, 1 + rank, self._start_vector(self.spread))
        node.alive = False
        self.nodes.append(node)

    def read(self, lines: Iterable[int]) -> None:
        """These nodes read their copies, which have been changed."""
        for rank in lines:
            node = self.nodes[rank]
            node.do(node.protocol.on_hosts(self.hosts, self.topology, self.now))


def running(size: int, seed: int = 0, period_s: float = PERIOD_S, **options: Any) -> GrowingCluster:
    cluster = GrowingCluster(size, seed, periods=period_s, **options)
    assert cluster.run(30.0, cluster.all_started)
    cluster.run(2.0)
    return cluster


def averaged(cluster: GrowingCluster, seconds: float) -> set[frozenset[int]]:
    """Who averages with whom within the next seconds."""
    endings_before = {node.rank: len(node.endings) for node in cluster.nodes}
    cluster.run(seconds)
    return {
        frozenset({node.rank, ending.peer.rank})
        for node in cluster.nodes
        for ending in node.endings[endings_before[node.rank] :]
        if ending.added
    }


def everybody(size: int) -> set[frozenset[int]]:
    return {frozenset({i, j}) for i in range(size) for j in range(i)}


def texts(cluster: GrowingCluster, rank: int) -> list[str]:
    return [log.text for log in cluster.nodes[rank].logs]


def shown_unknown(node: SimulatedNode) -> bool:
    """What the node's learner has been told last."""
    assert node.learner.view is not None
    return node.learner.view.unknown


@pytest.mark.slow
@pytest.mark.parametrize("order", ["first", "last"])
def test_new_lines_come_in_while_the_copies_change_one_after_the_other(order: str) -> None:
    cluster = running(3, 1)
    run_id = cluster.nodes[0].protocol.run_id
    sessions = [(m.rank, m.session_in, m.session_out) for m in cluster.nodes[0].protocol._node.members]
    new = cluster.append(2)
    if order == "first":  # the new nodes are there before anybody knows of them
        for rank in new:
            cluster.restart(rank)
        cluster.run(5.0)
        assert [cluster.nodes[rank].protocol.phase for rank in new] == [Phase.WAITING] * 2
    cluster.read([0])
    assert everybody(3) <= averaged(cluster, 4.0), "a longer and a shorter list go on together"
    cluster.read([1])
    assert everybody(3) <= averaged(cluster, 4.0)
    if order == "last":
        for rank in new:
            cluster.restart(rank)
    cluster.run(4.0)
    assert all(cluster.nodes[rank].protocol.run_id == run_id for rank in new), (
        "they join the run by those who know them"
    )
    assert frozenset({2, 3}) not in averaged(cluster, 4.0)
    assert sum("has 5 nodes in its hosts.txt, this node 3" in text for text in texts(cluster, 2)) == 1
    cluster.read([2])
    cluster.run(1.0)
    assert averaged(cluster, 6.0) == everybody(5)
    for rank in new:
        assert {text.split(" ")[3] for text in texts(cluster, rank) if "does not know this node yet" in text} <= {
            "n0",
            "n1",
            "n2",
        }
        assert sum("n2" in text and "does not know this node yet" in text for text in texts(cluster, rank)) == 1
        assert rank in {who for _, who in cluster.state_loads}
    assert cluster.counter("renewed") == cluster.counter("dead") == cluster.counter("unconfirmed") == 0
    kept = [(m.rank, m.session_in, m.session_out) for m in cluster.nodes[0].protocol._node.members if m.rank < 3]
    assert kept == sessions, "nobody has lost a session"
    assert all(node.fatal is None for node in cluster.nodes)
    assert cluster.problems() == []


@pytest.mark.slow
def test_totals_and_staleness_limits_continue() -> None:
    cluster = running(2, settings=GossipSettings(max_staleness=8), budget=80 * 1500)
    (rank,) = cluster.append()
    cluster.read([0, 1])
    before = [node.learner.updates for node in cluster.nodes[:2]]
    cluster.restart(rank)
    assert cluster.run(60.0, lambda: all(node.drained == "drained" for node in cluster.nodes)), (
        "the run ends for all three"
    )
    assert min(before) > 0
    assert cluster.nodes[rank].learner.updates > 100
    done = sum(node.learner.updates for node in cluster.nodes) * cluster.steps_per_update
    assert 80 * 1500 <= done < 80 * 1600
    assert cluster.problems() == []


@pytest.mark.slow
def test_a_crash_in_between_and_a_restart_with_either_copy() -> None:
    """One node dies with the old copy and comes back with the new one, another the other way round."""
    cluster = running(4, 1)
    old = cluster.hosts, cluster.topology, list(cluster.agreements)
    (rank,) = cluster.append()
    cluster.read([0, 3])
    cluster.restart(rank)
    cluster.run(3.0)
    cluster.kill(1)
    cluster.kill(3)
    cluster.run(2.0)
    cluster.restart(1)
    new = cluster.hosts, cluster.topology, list(cluster.agreements)
    cluster.hosts, cluster.topology, cluster.agreements[:4] = old
    cluster.restart(3)
    cluster.hosts, cluster.topology, cluster.agreements[:] = new
    cluster.run(5.0)
    assert everybody(5) - {frozenset({2, rank}), frozenset({3, rank})} == averaged(cluster, 8.0)
    cluster.read([2, 3])
    cluster.run(1.0)
    assert averaged(cluster, 8.0) == everybody(5)
    assert len({node.protocol.run_id for node in cluster.nodes}) == 1
    assert all(node.fatal is None for node in cluster.nodes)
    assert cluster.problems() == []


@pytest.mark.slow
def test_a_ring_that_grows_is_a_ring() -> None:
    """A ring of four grows to five. Nodes 3 and 0 no longer average, nor after a restart with the new list."""
    cluster = running(4, graph=ring)
    (rank,) = cluster.append()
    cluster.restart(rank)
    cluster.read(range(4))
    cluster.run(1.0)
    edges = {frozenset({i, (i + 1) % 5}) for i in range(5)}
    assert averaged(cluster, 6.0) == edges
    cluster.kill(0)
    cluster.restart(0)
    cluster.run(3.0)
    assert averaged(cluster, 6.0) == edges
    assert cluster.problems() == []


@pytest.mark.slow
def test_a_new_node_that_no_peer_knows_waits_beyond_all_timeouts_and_starts_no_run() -> None:
    cluster = running(2, settings=GossipSettings(start_timeout_s=5.0, wait_for=1))
    (rank,) = cluster.append()
    node = cluster.restart(rank)
    cluster.run(90.0)
    assert node.protocol.phase is Phase.WAITING
    assert node.fatal is None
    assert shown_unknown(node)
    assert (
        sum("does not know this node yet" in text and "waiting for that" in text for text in texts(cluster, rank)) == 2
    )
    cluster.read([0, 1])
    assert cluster.run(3.0, lambda: node.learner.state == "learning")
    cluster.run(10.0)
    assert not shown_unknown(node)
    assert node.protocol.run_id == cluster.nodes[0].protocol.run_id


# ---- one node --------------------------------------------------------------------------------------------------------


def config_fingerprint(hosts: HostList, graph: str, lines: int | None = None) -> dict[str, str]:
    return {"seed": "1", "hosts": hosts.agreed(lines or len(hosts)), "topology graph": graph}


def protocol_of(size: int, **options: Any) -> Any:
    hosts = hosts_of(size)
    return make(size, hosts=hosts, config_fingerprint=config_fingerprint(hosts, full(size).digest()), **options)


RUNNING = ReportedState(phase="running", progress=ProcessProgress(updates=5))


def test_a_shorter_list_with_other_nodes_is_rejected_with_both_values() -> None:
    protocol = protocol_of(4)
    other = config_fingerprint(hosts_of(3, "x"), full(3).digest())
    actions = protocol.on_up(b"x", hello(config_fingerprint=other), 0.2)
    (reject,) = of_type(actions, Reject)
    assert (reject.code, reject.field) == ("config_mismatch", "hosts")
    assert (reject.mine, reject.yours) == (hosts_of(4).agreed(3), other["hosts"])
    assert '"hosts"' in fatals(actions)[0].text


def test_a_newcomer_that_is_not_known_and_disagrees_stops() -> None:
    protocol = protocol_of(4, rank=3)
    reject = Reject(code="unknown_line", field="hosts", mine=hosts_of(3, "x").agreed(3), yours="", fatal=False)
    (fatal,) = fatals(protocol.on_down(0, reject, None, 0.3))
    assert fatal.exit_code == 2
    assert hosts_of(3, "x").agreed(3) in fatal.text
    assert hosts_of(4).agreed(3) in fatal.text


def test_a_line_beyond_the_senders_own_list_is_rejected_for_good() -> None:
    (reject,) = of_type(
        protocol_of(3).on_up(b"x", hello(rank=7, config_fingerprint=config_fingerprint(hosts_of(5), "")), 0.2), Reject
    )
    assert (reject.code, reject.fatal) == ("unknown_line", True)


def test_two_lists_that_grew_differently_part_company() -> None:
    """Each has appended another node: the next HELLO shows it, and says both."""
    protocol = protocol_of(2)
    protocol.on_up(b"x", hello(config_fingerprint=config_fingerprint(hosts_of(2), full(2).digest())), 0.2)
    protocol._node.fire(PhaseTrigger.RUN_STARTED, 0.3)
    protocol.on_hosts(hosts_of(3), full(3), 0.4)
    strange = parse_hosts("n0 10.0.0.1:5000\nn1 10.0.0.2:5000\nq 10.0.0.3:5000", "x")
    actions = protocol.on_up(
        b"x", hello(config_fingerprint=config_fingerprint(strange, full(3).digest()), reported_state=RUNNING), 0.5
    )
    (reject,) = of_type(actions, Reject)
    assert (reject.field, reject.mine, reject.yours) == ("hosts", hosts_of(3).agreed(3), strange.agreed(3))
    assert not next(iter(protocol._node.members)).established
    assert any(isinstance(action, WriteLogLine) and "do not agree" in action.text for action in actions)


def test_two_graphs_are_compared_once_the_lists_are_equally_long() -> None:
    protocol = protocol_of(2)
    other = config_fingerprint(hosts_of(3), ring(3).digest() + "0")
    assert of_type(protocol.on_up(b"x", hello(config_fingerprint=other), 0.2), Welcome)
    protocol._node.fire(PhaseTrigger.RUN_STARTED, 0.3)
    asked = of_type(protocol.on_hosts(hosts_of(3), full(3), 0.4), Hello)
    assert all(message.config_fingerprint == config_fingerprint(hosts_of(3), full(3).digest()) for message in asked)
    (reject,) = of_type(protocol.on_up(b"x", hello(config_fingerprint=other), 0.5), Reject)
    assert reject.field == "topology graph"


def test_a_moved_node_is_connected_at_its_new_address_unless_there_is_a_session() -> None:
    protocol = protocol_of(3)
    protocol.on_up(b"x", hello(config_fingerprint=config_fingerprint(hosts_of(3), full(3).digest())), 0.2)
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=RUNNING), None, 0.3
    )
    moved = parse_hosts("n0 10.0.0.1:5000\nn1 10.9.9.1:5000\nn2 10.9.9.2:5000", "x")
    actions = protocol.on_hosts(moved, full(3), 2.0)
    assert [action.rank for action in actions if isinstance(action, Disconnect)] == [2]
    assert [action.rank for action in actions if isinstance(action, Connect)] == [2]
    assert next(iter(protocol._node.members)).established


def test_new_lines_are_connected_and_old_peers_informed() -> None:
    protocol = protocol_of(2)
    protocol.on_up(b"x", hello(config_fingerprint=config_fingerprint(hosts_of(2), full(2).digest())), 0.2)
    protocol.on_down(
        1, Welcome(session=5, node="n1", rank=1, incarnation=7, run_id=b"", reported_state=RUNNING), None, 0.2
    )
    actions = protocol.on_hosts(hosts_of(4), full(4), 0.21)
    assert [action.rank for action in actions if isinstance(action, Connect)] == [2, 3]
    told = [action for action in actions if isinstance(action, SendRequest) and isinstance(action.message, Hello)]
    assert [action.rank for action in told] == [1, 2, 3]
    assert {action.message.config_fingerprint["hosts"] for action in told} == {hosts_of(4).agreed(4)}  # type: ignore[union-attr]


def test_what_does_not_follow_is_never_taken() -> None:
    protocol = protocol_of(3)
    for wrong, graph in ((hosts_of(2), full(2)), (hosts_of(4, "x"), full(4)), (hosts_of(4), full(5))):
        with pytest.raises(ValueError, match=r"does not extend|the topology is for"):
            protocol.on_hosts(wrong, graph, 0.1)
    assert len(list(protocol._node.members)) == 2


def test_a_key_that_is_appended_speaks_for_its_line() -> None:
    keys = ["a" * 64, "b" * 64, "c" * 64]
    two, three = (parse_hosts("\n".join(f"n{i} 10.0.0.{i + 1}:5000 {keys[i]}" for i in range(n)), "x") for n in (2, 3))
    protocol = make(2, hosts=two, config_fingerprint=config_fingerprint(two, full(2).digest()))
    newcomer = hello(rank=2, config_fingerprint=config_fingerprint(three, full(3).digest()))
    (reject,) = of_type(protocol.on_up(b"x", newcomer, 0.1, keys[2]), Reject)
    assert reject.code == "key"
    protocol.on_hosts(three, full(3), 0.2)
    assert of_type(protocol.on_up(b"x", newcomer, 0.3, keys[2]), Welcome)
    (reject,) = of_type(protocol.on_up(b"y", newcomer, 0.4, keys[1]), Reject)
    assert reject.code == "key"


def test_a_node_with_a_rejected_key_starts_no_run() -> None:
    protocol = protocol_of(2, settings=GossipSettings(start_timeout_s=1.0))
    for tick in range(1, 60):
        protocol.on_denied(tick * 0.5)
        protocol.on_timer(tick * 0.5)
    assert protocol.phase is Phase.WAITING
    assert not protocol._donor.capturing
    for tick in range(60, 230):
        protocol.on_timer(tick * 0.5)
    assert protocol._donor.capturing, "nobody has denied it for a while: it starts a run"
