"""The training loop with real actors and proxies tells the algorithm when its parameters were replaced."""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.environments.pools import specification, started
from tests.node.recording import Call, Recorder
from tests.node.states import State
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.averaging.connection import GossipConnection
from zpala.averaging.transport_threads import ProcessHooks
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.stepping.pool import PoolOptions
from zpala.errors import Interrupted
from zpala.gossip.budget import Budget
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.protocol_arguments import ClusterSpec, PriorTraining, StopConditions
from zpala.node.loop.learner import Learner
from zpala.node.loop.peer_link import NodeGossipLink
from zpala.node.loop.updates import Updater, _save_batch
from zpala.node.setup.build import build_collector, create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.rl.rollout import Rollout
from zpala.rl.seeding import environment_seeds
from zpala.system.threads import ThreadErrorCollector
from zpala.transport.rank_claim import claim_rank
from zpala.transport.topology_files import load_topology

pytestmark = pytest.mark.usefixtures("_no_model_is_behind")

SMALL: dict[str, object] = {
    "algorithm.name": "tests.node.recording:Recorder",
    "environment.id": "tests.rl.scripted:GuessEnv",
    "environment.num_envs": 2,
    "network.hidden_sizes": [8],
    "run.total_env_steps": 10**9,
    "algorithm.lr": 1e-3,
}


class Node:
    """A node without files, in a thread. It trains until all nodes have had ``enough``."""

    def __init__(
        self, rank: int, hosts: HostList, folder: Path, over: Sequence[threading.Event], **settings: object
    ) -> None:
        given = {key.replace("__", "."): value for key, value in settings.items()}
        self.config: Config = load_config(None, {**SMALL, **given})
        self.rank, self.hosts, self.folder, self.over = rank, hosts, folder, over
        self.enough: Callable[[Node], bool] = lambda node: False
        self.turned_at = 0
        self.algorithm: Recorder
        self.port: GossipConnection
        self.initial: np.ndarray

    def run(self) -> None:
        torch.set_flush_denormal(True)
        device = torch.device("cpu")
        deadline = time.monotonic() + LIMIT_S
        spec = specification(self.config.environment)
        algorithm = create_algorithm(self.config, spec, self.rank, device)
        self.initial = algorithm.flat.parameters.numpy().copy()
        assert isinstance(algorithm, Recorder)
        self.algorithm = algorithm
        self.algorithm.turned_at = self.turned_at
        log = open_log(self.config, spec, algorithm, slots=self.config.environment.num_envs)
        state = State(self.config, algorithm, log.strategy)
        updates = Updater(algorithm, state.report, self.folder)
        collector = build_collector(self.config, updates, log, len(self.hosts))
        supervisor = ThreadErrorCollector()
        claim = claim_rank(self.hosts, name=self.hosts.hosts[self.rank].name)

        def interrupted() -> bool:
            return all(event.is_set() for event in self.over) or time.monotonic() > deadline

        def check() -> None:
            supervisor.raise_if_failed()
            if interrupted():
                raise Interrupted

        settings = self.config.environment
        seeds = environment_seeds(self.config.run.seed, self.rank, settings.num_envs, 0)
        environments = started(
            settings.id, settings.num_envs, seeds, options=PoolOptions(check=check), args=settings.args
        )
        collector.attach(environments)
        connection = GossipConnection(
            claim,
            ClusterSpec(self.hosts, load_topology("full", len(self.hosts)), self.config.gossip, config_fingerprint={}),
            StopConditions(Budget(self.config.run.total_env_steps)),
            PriorTraining(),
            TrainingStateAdapter(state.training),
            ProcessHooks(supervisor, interrupted),
        )

        def report_work() -> None:
            if self.enough(self):
                self.over[self.rank].set()

        learner = Learner(NodeGossipLink(connection, log, updates), collector, updates, report_work)
        try:
            with connection as self.port:
                self.port.join()
                with pytest.raises(Interrupted):
                    learner.train(after_round=lambda: False, after_averaging=lambda: None)
        finally:
            environments.close()
            claim.close()
        assert time.monotonic() < deadline, f"node {self.rank} never had enough"

    @property
    def calls(self) -> list[Call]:
        return self.algorithm.calls


def told(node: Node) -> int:
    """Returns how often the algorithm was told of a state transfer, which must never happen within an update."""
    names = [call.name for call in node.calls]
    for index, name in enumerate(names):
        if name == "state_loaded":
            assert index == 0 or names[index - 1] == "update"
            assert index + 1 == len(names) or names[index + 1] == "begin"
    return names.count("state_loaded")


def distance(one: np.ndarray, other: np.ndarray) -> float:
    return float(np.linalg.norm(one - other) / np.linalg.norm(other))


@pytest.fixture
def make(tmp_path: Path) -> Callable[..., list[Node]]:
    """Makes two nodes, the second from another seed, so that its own parameters are others."""

    def factory(**settings: object) -> list[Node]:
        hosts = parse_hosts("".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(2))), "hosts.txt")
        over = [threading.Event(), threading.Event()]
        return [Node(rank, hosts, tmp_path, over, run__seed=rank + 1, **settings) for rank in range(2)]

    return factory


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(2, thread_name_prefix="node") as executor:
        yield executor


@pytest.mark.slow
def test_state_loaded_is_called_once_for_a_state_transfer_and_never_for_averaging(
    make: Callable[..., list[Node]], pool: ThreadPoolExecutor
) -> None:
    first, second = nodes = make()
    for node in nodes:
        node.enough = lambda node: node.port.deltas_applied >= 20
    list(pool.map(Node.run, nodes))
    assert all(node.port.deltas_applied >= 20 for node in nodes)
    assert (told(first), told(second)) == (0, 1) == (first.port.state_loads, second.port.state_loads)
    assert second.calls[0].name == "state_loaded"
    assert distance(second.initial, first.initial) > 0.1
    assert np.array_equal(second.calls[0].parameters, first.initial)


@pytest.mark.slow
def test_a_late_node_loads_a_peers_state_before_its_first_rollout(
    make: Callable[..., list[Node]], pool: ThreadPoolExecutor
) -> None:
    early, late = make(gossip__wait_for=1)
    learned = threading.Event()

    def enough(node: Node) -> bool:
        if node.algorithm.optimizer.steps >= 30:
            learned.set()
        return node.port.deltas_applied >= 5

    early.enough = enough
    late.enough = lambda node: node.port.deltas_applied >= 5
    running = pool.submit(early.run)
    assert learned.wait(LIMIT_S), running.exception(0)
    pool.submit(late.run).result(LIMIT_S)
    running.result(LIMIT_S)
    assert (told(early), told(late)) == (0, 1)
    assert late.calls[0].name == "state_loaded"
    assert late.calls[0].optimizer_steps >= 30, "the optimiser's state is the other's already"
    assert distance(late.calls[0].parameters, early.initial) < distance(late.calls[0].parameters, late.initial)
    loaded_from = [call for call in early.calls if np.array_equal(call.parameters, late.calls[0].parameters)]
    assert loaded_from, "what it was told of are the other's parameters, whole"


@pytest.mark.slow
def test_a_long_round_serves_no_model_that_is_ahead_of_its_version(
    make: Callable[..., list[Node]], pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zpala.node.loop.learner.LONG_UPDATE_S", 0.0)
    monkeypatch.setattr("zpala.node.loop.learner.POLL_INTERVAL_S", 0.0)
    first, second = nodes = make()
    served: list[tuple[int, int]] = []

    def enough(node: Node) -> bool:  # The learner calls this whenever it has served its peers, and after an update.
        if not node.over[node.rank].is_set():
            served.append((node.port.version, node.algorithm.optimizer.steps))
        return node.algorithm.count("update") >= 3

    first.enough = enough
    second.enough = lambda node: True
    list(pool.map(Node.run, nodes))
    assert served.count((2, 2)) > 1, "it has served within a round"
    assert set(served) == {(0, 0), (1, 1), (2, 2), (3, 3)}


@pytest.mark.slow
def test_a_diverged_node_loads_a_peers_state(make: Callable[..., list[Node]], pool: ThreadPoolExecutor) -> None:
    nodes = make(gossip__max_staleness=4)
    nodes[1].turned_at = 40
    deltas_before = [0, 0]

    def enough(node: Node) -> bool:
        if sum(each.algorithm.count("state_loaded") for each in nodes) < 2:  # the start was one
            deltas_before[node.rank] = node.port.deltas_applied
        return node.port.deltas_applied >= deltas_before[node.rank] + 20  # averaged again

    for node in nodes:
        node.enough = lambda node: node.algorithm.count("update") > 40 and enough(node)
    list(pool.map(Node.run, nodes))
    assert nodes[1].algorithm.count("update") > 40, "it did diverge"
    again = [told(node) - start for node, start in zip(nodes, (0, 1), strict=True)]
    assert again == [node.port.protocol.metrics()["rejoins"] for node in nodes]
    assert sum(again) >= 1
    turned = []
    for node, times in zip(nodes, again, strict=True):
        rejoined = [index for index, call in enumerate(node.calls) if call.name == "state_loaded" and index > 0]
        assert len(rejoined) == times
        for index in rejoined:
            before, after = node.calls[index - 1].parameters, node.calls[index].parameters
            turned.append(distance(before, after))
    # Both may copy the other at the same time. Then the second one gets its own parameters back.
    assert max(turned) > 1.0
    assert all(far > 1.0 or far < 0.5 for far in turned), "an average of the two"


@pytest.mark.slow
def test_a_node_that_averages_makes_longer_steps_by_default(
    make: Callable[..., list[Node]], pool: ThreadPoolExecutor
) -> None:
    scaled, fixed = nodes = make()
    fixed.config = make(algorithm__scale_with_nodes=False)[1].config
    scaled.enough = lambda node: node.algorithm.learning_rates[-1] > 1.2e-3
    fixed.enough = lambda node: node.port.deltas_applied > 0
    list(pool.map(Node.run, nodes))
    assert max(scaled.algorithm.learning_rates) == pytest.approx(1e-3 * 2 ** (1 / 3))
    assert set(fixed.algorithm.learning_rates) == {1e-3}


def test_a_batch_that_cannot_be_saved_does_not_hide_the_loss(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    rollout = Rollout(specification(load_config(None, SMALL).environment), 1, 1)
    assert "update 3 is not finite" in (text := _save_batch(rollout.copies(), tmp_path / "file/faults", 3))
    assert "can't be saved ([Errno 20] Not a directory" in text
