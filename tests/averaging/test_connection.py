"""Three nodes as threads of one process, over TCP on loopback, with real proxies and simple learners."""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np
import pytest
import torch

from tests.averaging.vector_model import VectorModel
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.averaging.connection import GossipConnection
from zpala.averaging.transport_threads import ProcessHooks
from zpala.errors import Interrupted
from zpala.gossip.budget import Budget
from zpala.gossip.events import ClusterView
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.messages import BatchRoundStatus, ProcessProgress
from zpala.gossip.protocol_arguments import ClusterSpec, PriorTraining, StopConditions
from zpala.gossip.settings import DRAIN_DISTANCE, GossipSettings
from zpala.gossip.transition_store import TransitionStore
from zpala.system.threads import ThreadErrorCollector
from zpala.transport.rank_claim import claim_rank
from zpala.transport.topology_files import load_topology

NUMEL = 1024


@dataclass
class Node:
    """A thread that joins the run and then does what ``learn`` says."""

    rank: int
    hosts: HostList
    settings: GossipSettings
    learn: Callable[[Node, GossipConnection], None]
    budget: int = 600
    config_fingerprint: dict[str, str] = field(default_factory=dict)
    start: float = 0.0
    store: TransitionStore | None = None
    extra_state: bytes = b""
    interrupt: threading.Event = field(default_factory=threading.Event)
    vector: torch.Tensor = field(init=False)
    drift: np.ndarray = field(init=False)
    updates: int = 0
    has_joined: bool = False

    def __post_init__(self) -> None:
        self.vector = torch.full((NUMEL,), float(self.start))
        self.model = VectorModel(self.vector, self.extra_state)
        self.drift = np.zeros(NUMEL, dtype=np.float64)

    def run(self, nodes: Sequence[Node] = ()) -> GossipConnection:
        """Learns when all ``nodes`` have joined. Until then, it serves their requests for its state."""
        torch.set_flush_denormal(True)
        claim = claim_rank(self.hosts, name=self.hosts.hosts[self.rank].name)
        topology = load_topology("full", len(self.hosts))
        config_fingerprint = {"seed": "1", **self.config_fingerprint}
        made = GossipConnection(
            claim,
            ClusterSpec(self.hosts, topology, self.settings, config_fingerprint, store=self.store),
            StopConditions(Budget(self.budget)),
            PriorTraining(),
            self.model,
            ProcessHooks(ThreadErrorCollector(), self.interrupt.is_set),
        )
        assert made.protocol._node.incarnation == claim.incarnation
        try:
            with made as port:
                port.join()
                self.has_joined = True
                deadline = time.monotonic() + LIMIT_S
                while not all(node.has_joined for node in nodes):
                    assert time.monotonic() < deadline
                    port.serve(ProcessProgress(), 0)
                    time.sleep(0.01)
                self.learn(self, port)
        finally:
            claim.close()
        return port

    def step(self, port: GossipConnection, size: float) -> int:
        """One update: a drift of ``size`` in a direction of this node's own, kept in a ledger."""
        staleness = port.sync(ProcessProgress(updates=self.updates, env_steps=self.updates))
        drift = np.random.default_rng([self.rank, self.updates]).normal(0, size, NUMEL).astype(np.float32)
        self.vector.add_(torch.from_numpy(drift))
        self.drift += drift
        self.updates += 1
        port.updated()
        return staleness


def until_the_budget(size: float) -> Callable[[Node, GossipConnection], None]:
    """Updates until the cluster's budget is spent, then drains."""

    def learn(node: Node, port: GossipConnection) -> None:
        node.step(port, size)
        while not port.view.finish_reason and port.view.other_env_steps + node.updates < node.budget:
            node.step(port, size)
        port.drain("budget", ProcessProgress(updates=node.updates, env_steps=node.updates), LIMIT_S)

    return learn


def host_list(count: int) -> HostList:
    return parse_hosts("".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(count))), "hosts.txt")


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8, thread_name_prefix="node") as executor:
        yield executor


@pytest.mark.usefixtures("_no_model_is_behind")
def test_three_nodes_average_while_they_learn(pool: ThreadPoolExecutor) -> None:
    """All nodes end with the same vector: node 0's start plus the mean of all drifts."""
    hosts = host_list(3)
    settings = GossipSettings(max_staleness=8)
    nodes = [Node(i, hosts, settings, until_the_budget(1e-3), start=1.0 + i) for i in range(3)]
    ports = list(pool.map(lambda node: node.run(nodes), nodes))
    assert all(node.updates > 0 for node in nodes)
    assert all(port.drained is not None and port.deltas_applied > 0 for port in ports)
    assert all(port.view.unconfirmed == 0 and port.staleness_limit.forced == 0 for port in ports)
    expected = 1.0 + sum(node.drift for node in nodes) / 3
    mean = sum(node.vector.double().numpy() for node in nodes) / 3
    assert np.abs(mean - expected).max() < 1e-5
    assert (
        max(float(np.linalg.norm(node.vector.numpy() - mean) / np.linalg.norm(mean)) for node in nodes)
        < 2 * DRAIN_DISTANCE
    )


def test_extra_state_reaches_a_peer_even_if_it_is_larger_than_the_parameters(pool: ThreadPoolExecutor) -> None:
    hosts = host_list(2)
    extra_state = [letter * 100 * NUMEL for letter in (b"a", b"b")]
    nodes = [
        Node(i, hosts, GossipSettings(), lambda node, port: None, start=1.0 + i, extra_state=extra_state[i])
        for i in range(2)
    ]
    list(pool.map(lambda node: node.run(nodes), nodes))
    assert nodes[1].model.extra_state == extra_state[0]


def test_the_view_before_a_leave_has_the_episodes_of_a_neighbour_that_was_still_stopping() -> None:
    training = ClusterView(live=1, neighbours_live=1, return_count=30)
    stopping = ClusterView(live=1, neighbours_live=0, return_count=10)
    left = ClusterView(live=0, neighbours_live=0, return_count=10)

    def learn(node: Node, port: GossipConnection) -> None:
        for view in (training, stopping, left):
            port._handle_event(view)

    assert Node(0, host_list(1), GossipSettings(), learn).run().view_before_leave is training


def test_a_long_update_averages_within(pool: ThreadPoolExecutor) -> None:
    """Two nodes average several times in their first update, although a signal has arrived."""
    wanted = 5

    def learn(node: Node, port: GossipConnection) -> None:
        deadline = time.monotonic() + LIMIT_S
        port.sync(ProcessProgress())
        node.interrupt.set()
        while port.deltas_applied < wanted and time.monotonic() < deadline:
            drift = np.random.default_rng([node.rank, node.updates]).normal(0, 1e-3, NUMEL).astype(np.float32)
            node.vector.add_(torch.from_numpy(drift))
            node.drift += drift
            node.updates += 1
            port.average(ProcessProgress())
            time.sleep(1e-3)
        node.interrupt.clear()
        port.updated()
        port.drain("target", ProcessProgress(updates=1), LIMIT_S)

    hosts = host_list(2)
    nodes = [Node(i, hosts, GossipSettings(), learn, budget=10**9, start=1.0 + i) for i in range(2)]
    ports = list(pool.map(lambda node: node.run(nodes), nodes))
    assert all(port.deltas_applied >= wanted for port in ports)
    expected = 1.0 + sum(node.drift for node in nodes) / 2
    mean = sum(node.vector.double().numpy() for node in nodes) / 2
    assert np.abs(mean - expected).max() < 1e-5


def test_the_final_average_includes_what_was_learned_in_an_unfinished_round(pool: ThreadPoolExecutor) -> None:
    def learn(node: Node, port: GossipConnection) -> None:
        port.report_round(BatchRoundStatus())
        deadline = time.monotonic() + LIMIT_S
        while not port.deltas_applied:
            assert time.monotonic() < deadline, "the round has not begun with an exchange"
            port.poll(ProcessProgress(), 0.02)
        node.vector.add_(node.rank)
        port.drain("target", ProcessProgress(), LIMIT_S)

    hosts = host_list(2)
    nodes = [Node(i, hosts, GossipSettings(), learn, start=1.0, store=TransitionStore(100, 1)) for i in range(2)]
    list(pool.map(lambda node: node.run(nodes), nodes))
    for node in nodes:
        np.testing.assert_allclose(node.vector, 1.5)


def test_no_learner_runs_further_than_its_staleness_bound(pool: ThreadPoolExecutor) -> None:
    hosts = host_list(3)
    bound, wanted = 3, 200
    seen: list[list[int]] = [[], [], []]

    def learn(node: Node, port: GossipConnection) -> None:
        while not port.view.finish_reason and len(seen[node.rank]) < wanted:
            staleness = node.step(port, 1e-4)
            if (
                port.view.eligible and not port.view.finish_reason
            ):  # there was a peer to wait for when this update began
                seen[node.rank].append(staleness)
        port.drain("target", ProcessProgress(updates=node.updates, env_steps=node.updates), LIMIT_S)

    nodes = [Node(i, hosts, GossipSettings(max_staleness=bound), learn, budget=10**9, start=1.0) for i in range(3)]
    ports = list(pool.map(lambda node: node.run(nodes), nodes))
    assert max(len(s) for s in seen) == wanted
    assert (
        sum(port.staleness_limit.waits for port in ports) > 0
    )  # toy learners are faster than any exchange: they do reach the staleness limit
    assert sum(port.staleness_limit.forced for port in ports) == 0
    assert max(max(s) for s in seen if s) < bound


def test_a_wait_at_the_barrier_can_be_interrupted(pool: ThreadPoolExecutor) -> None:
    node = Node(0, host_list(2), GossipSettings(), until_the_budget(0.0))
    future = pool.submit(node.run)
    node.interrupt.set()
    assert isinstance(future.exception(LIMIT_S), Interrupted)


def test_an_interrupted_node_first_adds_the_deltas_that_have_arrived(pool: ThreadPoolExecutor) -> None:
    """Its checkpoint would otherwise have its last step without the averaging."""

    def learn(node: Node, port: GossipConnection) -> None:
        port.updated()
        deadline = time.monotonic() + LIMIT_S
        if node.rank == 0:
            while not port._buffers.deltas:
                assert time.monotonic() < deadline
                port._publish(ProcessProgress(updates=1), urgent=True)
                port._receive(0.01)
            node.interrupt.set()
            with pytest.raises(Interrupted):
                node.step(port, 0.0)
            assert not port._buffers.deltas
            assert port.applied
        while time.monotonic() < deadline:
            node.step(port, 0.0)

    hosts = host_list(2)
    nodes = [Node(rank, hosts, GossipSettings(), learn, budget=10**9, start=1.0) for rank in range(2)]
    futures = [pool.submit(node.run, nodes) for node in nodes]
    error = futures[0].exception(LIMIT_S)
    nodes[1].interrupt.set()
    assert isinstance(error, Interrupted), error
