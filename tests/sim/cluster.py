"""N simulated nodes on one clock and one network, with faults and checks."""

import math
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from tests.sim.clock import Clock
from tests.sim.ledger import Ledger
from tests.sim.network import Network
from tests.sim.node import SimulatedNode
from tests.sim.patience import Patience
from tests.sim.round_learner import Disk, RoundLearner, Training
from tests.sim.step_ledger import StepLedger, numbers_in
from zpala.experience.strategies.shared_batch import POLICY_AGE_MAX, SharedBatch
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import BUFFERS_MIN
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Vector
from zpala.gossip.topology import Topology

NUMEL = 16
EVERY_EXCHANGE = 64  # a cluster of k times this many nodes checks the sums after every k-th exchange
SLACK_S = 3.0  # added to the protocol's limits for timers, latency and repeated messages


def full(size: int) -> Topology:
    return Topology("full", "memory", size, tuple(frozenset(range(size)) - {i} for i in range(size)))


def ring(size: int) -> Topology:
    return Topology(
        "ring", "memory", size, tuple(frozenset({(i - 1) % size, (i + 1) % size}) - {i} for i in range(size))
    )


def schema_of(numel: int) -> ParameterLayout:
    return ParameterLayout((("weight", (numel,), 0, numel),), numel)


class VirtualCluster:
    """A cluster of simulated nodes.

    Args:
        size: Number of nodes.
        periods: Mean seconds per update, as one value per node or one for all.
        drift: Standard deviation of the noise that an update adds.
        spread: Standard deviation of the nodes' initial parameters around 2.
        latency_s, bandwidth, send_s, reset, codec_every: See ``Network``.
        budget, target_return, targets: The conditions that end the run; see ``Protocol``.
        numel: Length of the parameter vector.
        buffers: Number of buffers in each node's pool.
        protocol_class: The class under test.
        start_times: Start time of each process in seconds. By default, all start within the first 0.2 s.
        longest_pause_s: The longest pause of a process. Exchanges may stay one-sided that much longer.
        training: With these settings, every node has simulators and runs a ``Strategy``.
        paced_by_updates: See ``ClusterSpec``.
    """

    def __init__(
        self,
        size: int,
        seed: int = 0,
        *,
        settings: GossipSettings | None = None,
        topology: Topology | None = None,
        periods: Iterable[float] | float = 0.02,
        drift: float = 0.01,
        spread: float = 0.3,
        latency_s: tuple[float, float] = (0.0002, 0.002),
        bandwidth: float = math.inf,
        send_s: tuple[float, float] = (0.0, 0.001),
        reset: float = 0.0,
        budget: int = 10**9,
        target_return: float | None = None,
        targets: Sequence[float] = (),
        numel: int = NUMEL,
        buffers: int = BUFFERS_MIN + 4,
        codec_every: int = 10,
        protocol_class: type[Protocol] = Protocol,
        start_times: Iterable[float] | None = None,
        longest_pause_s: float = 20.0,
        training: Training | None = None,
        paced_by_updates: bool = False,
    ) -> None:
        self.paced_by_updates = paced_by_updates
        self.training = training
        self.shares_steps = training is not None and training.shares_steps
        self.disks = [Disk() for _ in range(size)]
        self.steps = StepLedger(self.violation)
        self.size = size
        self.seed = seed
        self.rng = random.Random(f"cluster {seed}")
        self._noise = np.random.default_rng(seed)
        self.settings = settings or GossipSettings()
        self.topology = topology or full(size)
        self.periods = [periods] * size if isinstance(periods, float) else list(periods)
        self.drift = drift
        self.spread = spread
        self.budget = budget
        self.target_return, self.targets = target_return, targets
        self.numel = numel
        self.buffers = buffers
        self.protocol_class = protocol_class
        self.steps_per_update = 80
        self.mail_s = 0.0001  # delay of a message between proxy and learner
        self.linger_s = 0.5  # time from the end of a run until its process exits
        self.hosts = parse_hosts("\n".join(f"n{i} 10.0.{i // 250}.{i % 250 + 1}:5000" for i in range(size)), "memory")
        self.schema = schema_of(numel)
        config_fingerprint = {"seed": "1", "hosts": self.hosts.agreed(size), "topology graph": self.topology.digest()}
        self.agreements = [config_fingerprint] * size
        self.violations: list[str] = []
        self.forced: list[
            tuple[float, int, tuple[int, ...]]
        ] = []  # waits that timed out: (time, waiting rank, awaited ranks)
        self.state_loads: list[tuple[float, int]] = []
        self._exchanged = 0  # deltas applied since the sums were last checked
        self.nodes: list[SimulatedNode] = []
        self.clock = Clock()
        self.network = Network(
            self.clock,
            self.rng,
            self.nodes,
            self.violations,
            latency_s=latency_s,
            bandwidth=bandwidth,
            send_s=send_s,
            reset=reset,
            codec_every=codec_every,
        )
        half_s = 2 * self.settings.exchange_timeout_s + longest_pause_s + SLACK_S
        self.ledger = Ledger(numel, half_s, self.violations)
        self.patience = Patience(self.settings, self.violations)
        starts = [self._start_vector(spread) for _ in range(size)]
        self.nodes.extend(SimulatedNode(self, rank, 1 + rank, starts[rank]) for rank in range(size))
        times = list(start_times) if start_times is not None else [self.rng.uniform(0, 0.2) for _ in range(size)]
        for node, delay_s in zip(self.nodes, times, strict=True):
            self.later(delay_s, node.run, node)

    def _start_vector(self, spread: float) -> Vector:
        vector = (2.0 + spread * self._noise.standard_normal(self.numel)).astype(np.float32)
        vector[-1] = 1.0
        return vector

    def noise(self, drift: float) -> Vector:
        noise = (drift * self._noise.standard_normal(self.numel)).astype(np.float32)
        noise[-1] = 0.0
        return noise

    # ---- time --------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        return self.clock.now

    def at(self, when: float, what: Callable[..., Any], node: SimulatedNode | None, *arguments: Any) -> None:
        self.clock.at(when, what, node, *arguments)

    def later(self, delay_s: float, what: Callable[..., Any], node: SimulatedNode | None, *arguments: Any) -> None:
        self.clock.later(delay_s, what, node, *arguments)

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advances the clock, and returns True if ``until`` became true."""
        return self.clock.run(seconds, until)

    # ---- faults ------------------------------------------------------------------------------------------------------

    def kill(self, rank: int) -> None:
        node = self.nodes[rank]
        if not node.alive:
            return
        node.alive = False
        self.network.died(node)
        if node.learns:
            self.ledger.moved(-node.effective())
        self.ledger.ended(node.process)
        self.check_total()

    def restart(self, rank: int) -> SimulatedNode:
        """Starts a new process for ``rank``, with parameters far from all others, unless it may run on alone."""
        start = self._start_vector(self.spread if self.shares_steps else 5.0)
        node = SimulatedNode(self, rank, self.nodes[rank].incarnation + 100, start)
        self.nodes[rank] = node
        node.run()
        return node

    def pause(self, rank: int) -> None:
        self.nodes[rank].paused = True

    def resume(self, rank: int) -> None:
        node = self.nodes[rank]
        node.paused = False
        self.patience.woke(node.process, self.now)
        backlog, node.backlog = node.backlog, []
        for call in backlog:
            if node.alive:
                call()

    # ---- nodes -------------------------------------------------------------------------------------------------------

    def live(self) -> list[SimulatedNode]:
        return [node for node in self.nodes if node.alive]

    def learning(self) -> list[SimulatedNode]:
        """Nodes whose parameters are in the sum of the ledger."""
        return [node for node in self.nodes if node.alive and node.learns]

    def round_learners(self) -> list[RoundLearner]:
        return [node.learner for node in self.live() if isinstance(node.learner, RoundLearner)]

    def all_started(self) -> bool:
        return all(node.learner.state not in ("waiting", "catching up") for node in self.live())

    # ---- checks ------------------------------------------------------------------------------------------------------

    def violation(self, text: str) -> None:
        self.violations.append(f"{self.now:.3f}: {text}")

    def total(self) -> Any:
        """Sum over the learning nodes of parameters and queued deltas, float64."""
        vectors = [vector for node in self.learning() for vector in node.parameters()]
        if not vectors:
            return np.zeros(self.numel)
        return np.add.reduce(
            np.concatenate(vectors).reshape(-1, self.numel), axis=0, dtype=np.float64
        )  # np.sum takes twice as long

    def drift_error(self) -> float:
        """Largest difference of a coordinate's sum from the ledger."""
        return self.ledger.error(self.total())

    def check_total(self) -> None:
        self.ledger.check(self.total(), self.now)

    def exchanged(self) -> None:
        """Counts an applied delta and checks the sums. Large clusters check less often."""
        self._exchanged += 1
        if self._exchanged >= self.size // EVERY_EXCHANGE:
            self._exchanged = 0
            self.check_total()

    def check_waits(self) -> None:
        """Checks that no learner waits for peers longer than the limit, or stops for another reason."""
        for node in self.learning():
            learner = node.learner
            if learner.state in ("learning", "stale") and not node.paused and self.now > learner.due_at + SLACK_S:
                self.violations.append(
                    f"{self.now:.3f}: node {node.rank} ({learner.state}) should have gone on at {learner.due_at:.3f}"
                )
                learner.due_at = math.inf

    def check_constant(self) -> None:
        for node in self.learning():
            if node.learner.vector[-1] != 1.0 or not np.isfinite(node.learner.vector).all():
                self.violations.append(
                    f"{self.now:.3f}: node {node.rank} holds {node.learner.vector}, and its last element must be 1"
                )

    def unsettled(self) -> list[str]:
        """Returns what keeps the logs and models from their final state, once faults and simulators have stopped."""
        steps = self.steps
        learners = self.round_learners()
        surviving = steps.surviving(learner.node.process for learner in learners)
        problems = [
            f"node {learner.node.rank} lacks {len(missing)} steps in its log"
            for learner in learners
            if (missing := surviving - steps.logs[learner.node.process])
        ]
        round_settings = learners[0].strategy.settings
        oldest = max(map(len, steps.lineages)) - POLICY_AGE_MAX * round_settings.num_steps * round_settings.slots
        for learner in learners:
            rank, strategy = learner.node.rank, learner.strategy
            new = {
                number
                for stream in strategy.steps.streams.values()
                for step in stream
                for number in numbers_in(step.record)
            }
            unused = steps.logs[learner.node.process] - steps.used - new
            if isinstance(strategy, SharedBatch):
                unused = {number for number in unused if steps.version(number) >= oldest}
            if unused:
                problems.append(f"node {rank} has dropped {len(unused)} steps from which no model has learned")
            if strategy.is_full and not strategy.follows:
                problems.append(f"node {rank} doesn't learn from a whole batch")
        return problems

    def problems(self) -> list[str]:
        """All violations so far."""
        self.check_constant()
        self.check_total()
        counters = {name: self.counter(name) for name in ("rejected_checksum", "rejected_nonfinite")}
        return self.violations + [f"{name}: {count}" for name, count in counters.items() if count]

    def quiesce(self, seconds: float = 30.0) -> None:
        """Stops faults, new exchanges and updates, and runs until the learners have applied all deltas."""
        self.network.reset = 0.0
        self.network.heal()
        self.network.drop = lambda source, target, message: False
        for node in self.live():
            node.exchanges.__class__ = _no_new(node.exchanges.__class__)
            if node.learner.state in ("learning", "stale"):
                node.learner.state = "finished"
                node.learner.apply_and_publish(waiting=True)
        self.run(seconds)

    def distance(self) -> float:
        """max_i ||x_i - mean|| / ||mean|| over the last parameters of all nodes."""
        return distance([node.learner.vector for node in self.nodes])

    def counter(self, name: str) -> float:
        return sum(node.protocol.metrics()[name] for node in self.nodes)


def causes(node: SimulatedNode) -> dict[int, str]:
    """Returns the cause of each absent peer in the node's last view."""
    assert node.learner.view is not None
    return {absence.rank: absence.cause for absence in node.learner.view.absences}


def distance(vectors: Iterable[Vector]) -> float:
    """max_i ||x_i - mean|| / ||mean||"""
    stacked = np.array(list(vectors), np.float64)
    mean = stacked.mean(0)
    return float(np.linalg.norm(stacked - mean, axis=1).max() / np.linalg.norm(mean))


_QUIET: dict[type, type] = {}


def _no_new(cls: type) -> type:
    """Returns a subclass of ``cls`` that starts no new exchanges."""
    if cls not in _QUIET:
        _QUIET[cls] = type("Quiet" + cls.__name__, (cls,), {"can_start": property(lambda self: False)})
    return _QUIET[cls]
