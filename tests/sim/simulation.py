"""Simulates one seed: a cluster with random faults, to the end of its run.

Faults occur in the first 60 % of the ``seconds`` virtual seconds, and end soon after. At 85 % one node reaches the end
of the run; then all nodes finish, drain and leave. ``ledger``, ``node`` and ``cluster`` check all events. At the end
all nodes must have left, with no uncounted exchange and no missing buffer, and drained nodes must be equal.

If the nodes share their steps, the simulators stop before that end. Then every log must get every step that has
survived, and every node must learn from its whole batches. ``step_ledger`` checks that no step counts twice.
"""

import math
import random
import traceback
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tests.sim.cluster import VirtualCluster, distance
from tests.sim.faults import FAULTS, LATE_JOIN, LOG_FAULTS, LOG_NAMES, LONGEST_PAUSE_S, NAMES, SKEWED_BOOT
from tests.sim.node import SimulatedNode
from tests.sim.round_learner import Training
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import BUFFERS_MIN
from zpala.gossip.settings import DRAIN_S, GossipSettings
from zpala.transport.topology_files import load_topology

PERIOD_S = 1.5  # mean time of an update, so about one exchange per second and node
SLOW_ROUND_S = 6.0  # Rounds take many messages, so those of long scenarios take this time.
FAULTS_UNTIL = 0.6  # share of the run in which faults occur
END_AT = 0.85
HEALED_S = 10.0  # time until all nodes are connected again
JOINED_S = 15.0  # time until a restarted node learns; if a neighbour hangs, the node asks the next one after 10 s
FAULT_EVERY_S = 4.0  # on average
LOG_FAULT_EVERY_S = 2.0
QUICK_SHARE = 0.125
ROUNDS_EVERY = 4  # in one of this many seeds, the nodes share their steps
OWN_ROLLOUTS_SEED = 1  # With this remainder, they run ``OwnRollouts``. In the other seeds, they have no simulators.
PACED_SEED = 2  # With this remainder, updates pace the exchanges.
QUICKER = 4.0  # quick seeds update this many times as often
LONGEST_UPDATE = 20  # in periods; covers the slowest learner when a fault makes it ten times slower
WATCH_EVERY_S = 0.5
BOOT_S = 15.0
SETTLE_S = 70.0  # time until all logs are complete; it covers the longest hang
NEAR = 0.01  # largest relative distance from the mean of nodes that left as drained
TRACE_LINES = 400


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """Settings of a simulation; the seed determines everything else.

    ``sizes`` is the smallest and largest number of nodes, and ``seconds`` is the virtual duration. A ``topology`` of
    None selects a random one. ``faults`` is a subset of ``NAMES``. With ``logs``, the nodes share their steps in
    every seed, faults come sooner and more often, and they are a subset of ``LOG_NAMES``.
    """

    seed: int
    seconds: float = 120.0
    sizes: tuple[int, int] = (6, 12)
    topology: str | None = None
    faults: tuple[str, ...] = NAMES
    logs: bool = False


LOGS = Scenario(seed=0, seconds=24.0, sizes=(3, 5), faults=LOG_NAMES, logs=True)


@dataclass(slots=True)
class Outcome:
    """The result of one seed.

    Attributes:
        distances: (virtual second, distance from the mean), about twice per second.
        halves: How far each delta that only one side applied moves the mean of all nodes. The unit is the distance that
            the mean moves when every node makes one update.
    """

    seed: int
    nodes: int
    topology: str
    seconds: float
    violations: list[str]
    faults: dict[str, int]
    counts: dict[str, int]
    events: int
    worst_error: float
    longest_wait_s: float
    distances: list[tuple[float, float]] = field(default_factory=list)
    halves: list[float] = field(default_factory=list)
    trace: list[str] = field(default_factory=list)

    def record(self) -> dict[str, Any]:
        """The result for JSON, without trace and distances."""
        return {name: value for name, value in asdict(self).items() if name not in ("distances", "trace")}


class Simulation:
    """Simulates a scenario with ``protocol_class``. With ``traced``, it keeps the last messages and faults."""

    def __init__(self, scenario: Scenario, protocol_class: type[Protocol] = Protocol, traced: bool = False) -> None:
        rng = random.Random(f"scenario {scenario.seed}")
        size = rng.randint(*scenario.sizes)
        if scenario.logs:  # The messages grow with the square of the size, so small clusters come more often.
            size = min(size, rng.randint(*scenario.sizes))
        topology = scenario.topology or rng.choice(("full", "ring", "exponential"))
        self.scenario = scenario
        self.rng = rng
        self.ended: list[SimulatedNode] = []
        self.distances: list[tuple[float, float]] = []
        self.faults: Counter[str] = Counter()
        self._lines: deque[str] = deque(maxlen=TRACE_LINES)
        late = SKEWED_BOOT in scenario.faults and rng.random() < 0.3
        settings = GossipSettings(
            topology=topology,
            max_staleness=rng.choice((1, 2, 4, 16)),
            dead_s=10.0,
            wait_for=1 if scenario.logs else "all",
        )
        # Nodes wait for a hanging learner during 20 of its updates, which only quick updates make shorter than a hang.
        quick = rng.random() < QUICK_SHARE
        shares_steps = scenario.logs or scenario.seed % ROUNDS_EVERY == ROUNDS_EVERY - 1
        has_own_rollouts = scenario.seed % ROUNDS_EVERY == OWN_ROLLOUTS_SEED
        period_s = PERIOD_S / QUICKER if quick else PERIOD_S
        if shares_steps:
            period_s = PERIOD_S if scenario.logs else SLOW_ROUND_S
        late_s = [0.0] * size
        if LATE_JOIN in scenario.faults and rng.random() < 0.5:
            self.faults[LATE_JOIN] += 1
            late_s[rng.randrange(size)] = rng.uniform(4.0, FAULTS_UNTIL * scenario.seconds)
        self.cluster = VirtualCluster(
            size,
            scenario.seed,
            settings=settings,
            topology=load_topology(topology, size),
            periods=[period_s * rng.uniform(0.5, 1.5) for _ in range(size)],
            drift=rng.choice((0.0, 0.01, 0.05)),
            spread=0.1,
            latency_s=(0.001, rng.choice((0.002, 0.02, 0.1))),
            bandwidth=rng.choice((1e3, 1e5, 1e9)),
            buffers=BUFFERS_MIN + rng.choice((0, 4)),
            protocol_class=protocol_class,
            start_times=[delay_s + rng.uniform(0.0, BOOT_S if late else 0.5) for delay_s in late_s],
            longest_pause_s=LONGEST_PAUSE_S,
            training=_random_training(size, rng, shares_steps) if shares_steps or has_own_rollouts else None,
            paced_by_updates=scenario.seed % ROUNDS_EVERY == PACED_SEED,
        )
        self.faults[SKEWED_BOOT] += late
        if traced:
            self.cluster.network.trace = self._note
        self.started_at = self.cluster.now
        self._connected_at = self.started_at  # when the nodes will have found each other after the newest partition
        self._settle_by = math.inf
        self._step_counts: dict[str, int] = {}

    def play(self) -> Outcome:
        """Runs the simulation."""
        cluster, scenario = self.cluster, self.scenario
        cluster.later(3.0 if scenario.logs else BOOT_S + 3.0, self._fault, None)
        cluster.later(WATCH_EVERY_S, self._watch, None)
        cluster.later(END_AT * scenario.seconds, self._settle if cluster.shares_steps else self._end, None)
        limit_s = DRAIN_S + cluster.settings.dead_s + LONGEST_UPDATE * PERIOD_S + BOOT_S + HEALED_S + JOINED_S
        limit_s += SETTLE_S if cluster.shares_steps else 0.0
        try:
            cluster.run(END_AT * scenario.seconds)
            cluster.run(limit_s, lambda: not cluster.live())
        except Exception as error:
            self._violation(f"{type(error).__name__}: {error}")
            self._lines.extend(traceback.format_exc().splitlines())
        else:
            self._check_end()
        return self._outcome()

    # ---- events ------------------------------------------------------------------------------------------------------

    def _fault(self) -> None:
        elapsed_s = self.cluster.now - self.started_at
        faults = FAULTS | LOG_FAULTS
        names = [name for name in self.scenario.faults if name in faults]
        if not names or elapsed_s > FAULTS_UNTIL * self.scenario.seconds:
            return
        name = self.rng.choice(names)
        said = faults[name](self.cluster, self.rng)
        if said is not None:
            self.faults[name] += 1
            self._note(f"*** {name}: {said}")
        every_s = LOG_FAULT_EVERY_S if self.scenario.logs else FAULT_EVERY_S
        self.cluster.later(self.rng.expovariate(1 / every_s), self._fault, None)

    def _watch(self) -> None:
        cluster = self.cluster
        if cluster.network.cut or cluster.network.blocked:
            self._connected_at = cluster.now + HEALED_S
        cluster.check_total()
        cluster.ledger.check_halves(cluster.now)
        cluster.check_waits()
        cluster.check_constant()
        for node in cluster.nodes:
            if node.fatal is not None and node not in self.ended:
                self.ended.append(node)
                self._violation(f"node {node.rank} stopped with exit status {node.fatal.exit_code}: {node.fatal.text}")
        learning = cluster.learning()
        if learning:
            self.distances.append((cluster.now - self.started_at, distance([node.learner.vector for node in learning])))
        if cluster.live():
            cluster.later(WATCH_EVERY_S, self._watch, None)

    def _settle(self) -> None:
        """Stops the simulators, and ends the run when logs and models are in their final state."""
        cluster, steps = self.cluster, self.cluster.steps
        self._settle_by = min(self._settle_by, cluster.now + SETTLE_S)
        cluster.network.heal()
        for learner in cluster.round_learners():
            learner.simulates = False
        problems = ["a node has not got into the run"]
        if len(cluster.live()) == cluster.size and cluster.all_started():
            problems = cluster.unsettled()
        if problems and cluster.now < self._settle_by:
            cluster.later(WATCH_EVERY_S, self._settle, None)
            return
        for problem in problems:
            self._violation(problem)
        surviving = steps.surviving(node.process for node in cluster.live())
        self._step_counts = {"steps": len(steps.records), "steps_lost_in_kills": len(steps.records) - len(surviving)}
        self._end()

    def _end(self) -> None:
        """One node reaches the end of the run and tells the others."""
        cluster = self.cluster
        if cluster.network.cut or cluster.network.blocked:  # the announcement of the end would not cross a partition
            cluster.network.heal()
            self._connected_at = cluster.now + HEALED_S
        if cluster.now < self._connected_at:  # also after a partition that has just ended by itself
            cluster.later(WATCH_EVERY_S, self._end, None)
            return
        outside = [node for node in cluster.live() if not node.learns]
        if outside and cluster.now < self.started_at + END_AT * self.scenario.seconds + JOINED_S:
            cluster.later(WATCH_EVERY_S, self._end, None)
            return
        for node in outside:
            self._violation(f"node {node.rank} ({node.protocol.phase}) has not got into the run")
        first = self.rng.choice(cluster.learning() or cluster.nodes)
        self._note(f"*** {first.rank} finishes")
        first.learner.finish_reason = "target"

    # ---- checks at the end -------------------------------------------------------------------------------------------

    def _check_end(self) -> None:
        for node in self.cluster.nodes:
            metrics = node.protocol.metrics()
            if node.alive:
                self._violation(
                    f"node {node.rank} ({node.protocol.phase}, {node.learner.state}) has not come to its end"
                )
            elif node.drained is not None:
                self._check_leaver(node, metrics)
        left = [node for node in self.cluster.nodes if node.drained is not None]
        if left and all(node.drained == "drained" for node in left):
            apart = distance([node.learner.vector for node in left])
            if apart > NEAR:
                self._violation(f"the nodes left as drained, {apart:.3g} away from their mean")

    def _check_leaver(self, node: SimulatedNode, metrics: Mapping[str, float]) -> None:
        """Checks that a node that left has counted all its open exchanges and returned all buffers."""
        if node.exchanges.current is not None:
            self._violation(f"node {node.rank} left with an open exchange")
        # Payloads that are being sent at the end are never reported as sent, and the last deltas are never published.
        used = metrics["deltas_queued"] + node.sending + 2  # the learner and the shadow hold one buffer each
        if metrics["buffers_free"] + used < self.cluster.buffers:
            self._violation(
                f"node {node.rank}: {metrics['buffers_free']} of {self.cluster.buffers} buffers are free, {used} in use"
            )

    def _update_of_all(self) -> float:
        """Returns how far the sum over all nodes moves when each node makes one random update."""
        return self.cluster.drift * math.sqrt((self.cluster.numel - 1) * self.cluster.size)

    def _violation(self, text: str) -> None:
        self.cluster.violation(text)

    def _note(self, text: str) -> None:
        self._lines.append(f"{self.cluster.now:10.4f} {text}")

    def _outcome(self) -> Outcome:
        cluster = self.cluster
        names = ("applied", "unconfirmed", "timeouts", "busy_sent", "suspects", "dead", "renewed", "pauses")
        counts = {name: int(cluster.counter(name)) for name in names}
        counts |= {
            "adoptions": len(cluster.state_loads),
            "staleness_timeouts": len(cluster.forced),
            "resets": cluster.network.resets,
            "held": cluster.network.held,
            "replayed": cluster.network.replayed,
            "missing_halves": len(cluster.ledger.missing),
            "settled_deaths": cluster.ledger.deaths,
            "messages": cluster.network.sent.total(),
            "shared_updates" if cluster.shares_steps else "own_updates": len(cluster.steps.lineages) - 1,
            **self._step_counts,
        }
        return Outcome(
            seed=self.scenario.seed,
            nodes=cluster.size,
            topology=cluster.topology.name,
            seconds=cluster.now - self.started_at,
            violations=list(cluster.violations),
            faults=dict(self.faults),
            counts=counts,
            events=cluster.clock.events,
            worst_error=cluster.ledger.worst_error,
            longest_wait_s=max(node.learner.longest_wait_s for node in cluster.nodes),
            distances=self.distances,
            halves=[half / update for half in cluster.ledger.halves] if (update := self._update_of_all()) else [],
            trace=list(self._lines),
        )


def _random_training(size: int, rng: random.Random, shares_steps: bool) -> Training:
    return Training(
        slots=[rng.randint(1, 3) for _ in range(size)],
        shares_steps=shares_steps,
        is_off_policy=rng.random() < 0.5,
        has_shared_disk=rng.random() < 0.5,
        is_crowded=rng.random() < 0.3,
    )


def simulate(scenario: Scenario, protocol_class: type[Protocol] = Protocol, traced: bool = False) -> Outcome:
    """Runs one simulation."""
    return Simulation(scenario, protocol_class, traced).play()


def examine(scenario: Scenario) -> Outcome:
    """Simulates one seed, and repeats it with a trace if it has violations."""
    outcome = simulate(scenario)
    return simulate(scenario, traced=True) if outcome.violations else outcome
