"""Simulates topologies whose nodes die, leave, start late or never start. Exit status 1 after a violation.

    python -m tests.sim.missing_nodes --seeds 2000

Each seed takes a shipped topology or a random connected graph. After its faults, the live nodes must be in one run,
and be connected exactly as the rule says. In half of the seeds, the missing nodes then return, and the graph must
return with them. At last all nodes must end at one budget. Without faults, no model may ever travel outside the graph.
"""

import argparse
import itertools
import math
import random
import sys
from collections import Counter
from collections.abc import Collection
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import networkx

from tests.sim.cluster import VirtualCluster
from zpala.gossip.budget import Budget
from zpala.gossip.messages import ExchangeData, TrainingStateData
from zpala.gossip.settings import DRAIN_S, GossipSettings
from zpala.gossip.topology import Topology
from zpala.transport.topology_files import load_topology, shipped_topologies

NAMES = (*shipped_topologies(), "random", "random")
PERIOD_S = 1.0  # the mean time of an update
BOOT_S = 6.0  # Nodes without a fault start within this time.
START_TIMEOUT_S = 12.0
FAULTS_S = 20.0
SETTLE_S = 60.0  # It covers the time for which the heartbeats still report a dead node.
STABLE_S = 3.0
REST_S = 12.0  # The last part of the budget takes this time.
Edges = set[frozenset[int]]


def topology_of(graph: networkx.Graph) -> Topology:
    return Topology("random", "memory", len(graph), tuple(frozenset(graph[rank]) for rank in range(len(graph))))


def random_topology(size: int, rng: random.Random) -> Topology:
    """Returns a random tree, in most cases with a few further edges."""
    graph = networkx.from_prufer_sequence([rng.randrange(size) for _ in range(size - 2)])
    graph.add_edges_from(rng.sample(range(size), 2) for _ in range(rng.randrange(size // 2 + 1)))
    return topology_of(graph)


def contracted_edges(topology: Topology, live: Collection[int]) -> Edges:
    """Computes the rule from the distances between all nodes."""
    graph = networkx.Graph(dict(enumerate(topology.adjacency)))
    substitutes = {
        rank: min((distances[other], other) for other in live)[1]
        for rank, distances in networkx.all_pairs_shortest_path_length(graph)
    }
    edges = {frozenset({substitutes[first], substitutes[second]}) for first, second in graph.edges}
    return {edge for edge in edges if len(edge) == 2}


class Story:
    """One seed. ``counts`` says what has happened, and ``cluster.violations`` what was wrong."""

    def __init__(self, seed: int) -> None:
        rng = self._rng = random.Random(f"missing nodes {seed}")
        name = NAMES[seed % len(NAMES)]
        size = rng.randint(18, 20) if rng.random() < 0.01 else rng.randint(3, 8)  # ``full`` changes at 18.
        topology = random_topology(size, rng) if name == "random" else load_topology(name, size, or_more=True)
        self._has_faults = rng.random() < 0.85
        self.counts = Counter([name, "with faults" if self._has_faults else "without faults"])
        boot_s = rng.choice((0.2, BOOT_S))
        starts = [rng.uniform(0.0, boot_s) for _ in range(topology.size)]
        settings = GossipSettings(start_timeout_s=START_TIMEOUT_S)
        if self._has_faults:
            settings = settings.model_copy(update={"wait_for": rng.choice(("all", "all", 1))})
            for rank in rng.sample(range(topology.size), rng.randrange(topology.size)):
                starts[rank] = rng.choice((rng.uniform(BOOT_S, START_TIMEOUT_S + FAULTS_S), math.inf))
                self.counts["never started" if starts[rank] == math.inf else "started late"] += 1
        self.cluster = VirtualCluster(
            topology.size,
            seed,
            settings=settings,
            topology=topology,
            periods=[PERIOD_S * rng.uniform(0.7, 1.3) for _ in starts],
            spread=0.1,
            latency_s=(0.001, rng.choice((0.002, 0.02, 0.1))),
            start_times=starts,
        )
        for rank, start in enumerate(starts):
            if start == math.inf:
                self.cluster.kill(rank)
        self._faults_end_at = self.cluster.now + START_TIMEOUT_S + FAULTS_S
        self._processes = list(self.cluster.nodes)
        self._expected: Edges = set()
        self._travelled: Edges = set()
        self.cluster.network.drop = self._note_model

    def play(self) -> None:
        cluster = self.cluster
        cluster.run(SETTLE_S, lambda: bool(cluster.learning()))
        if self._has_faults:
            self._cause_faults()
        self._check_graph()
        if self._has_faults and self._rng.random() < 0.5:
            for node in cluster.nodes:
                if not node.alive:
                    cluster.later(self._rng.uniform(0.0, 3.0), self._restart, None, node.rank)
            cluster.run(3.0)
            self._check_graph()
        self._check_budget()
        self._check_travel()
        self._check_starts()

    def _note_model(self, source: int, target: int, message: object) -> bool:
        if isinstance(message, ExchangeData | TrainingStateData):
            self._travelled.add(frozenset({source, target}))
        return False

    def _restart(self, rank: int) -> None:
        self.counts["returned"] += 1
        self._processes.append(self.cluster.restart(rank))

    def _cause_faults(self) -> None:
        """Ends groups of nodes, in any phase. One node that learns always stays, or the run would be over."""
        cluster, rng = self.cluster, self._rng
        survivor = rng.choice(cluster.learning())
        for _ in range(rng.randint(1, 3)):
            cluster.run(rng.uniform(2.0, 7.0))
            running = [node for node in cluster.live() if node.started and node is not survivor]
            for node in rng.sample(running, min(len(running), rng.randint(1, 3))):
                if rng.random() < 0.3:
                    self.counts["left"] += 1
                    node.do(node.protocol.on_stop(cluster.now))
                else:
                    self.counts["killed"] += 1
                    cluster.kill(node.rank)
                if rng.random() < 0.3:
                    delay_s = rng.uniform(2.0, 10.0)
                    self._faults_end_at = max(self._faults_end_at, cluster.now + delay_s)
                    cluster.later(delay_s, self._restart, None, node.rank)
        cluster.run(max(2.0, self._faults_end_at - cluster.now))

    def _problem(self) -> str | None:
        """Returns why the live nodes are not yet one run on the expected graph."""
        nodes = self.cluster.live()
        if not self.cluster.all_started() or len({node.protocol.run_id for node in nodes}) > 1:
            return "the live nodes are not in one run"
        edges = {frozenset({node.rank, peer.rank}) for node in nodes for peer in node.membership if peer.live}
        if wrong := edges ^ self._expected:
            return f"these connections are missing or needless: {sorted(map(sorted, wrong))}"
        return None

    def _check_graph(self) -> None:
        """Waits until the nodes have had the expected connections for a while."""
        cluster = self.cluster
        self._expected = contracted_edges(cluster.topology, [node.rank for node in cluster.live()])
        deadline = cluster.now + SETTLE_S
        stable_at = cluster.now + STABLE_S
        while cluster.now < stable_at:
            cluster.run(0.5)
            if problem := self._problem():
                stable_at = cluster.now + STABLE_S
                if cluster.now > deadline:
                    cluster.violation(problem)
                    break
        if self._has_faults:
            self._travelled.clear()

    def _check_travel(self) -> None:
        if outside := self._travelled - self._expected:
            self.cluster.violation(f"models have travelled outside the graph: {sorted(map(sorted, outside))}")
        if self.cluster.topology.name == "ring":
            ranks = sorted(set().union(*self._expected))
            if self._travelled != set(map(frozenset, itertools.pairwise(ranks + ranks[:1]))):
                self.cluster.violation("the live nodes of a ring have not averaged in a ring")

    def _check_starts(self) -> None:
        """Only runs that begin at about the same time may have to merge."""
        leaders = [node for node in self._processes if any("starting run" in log.text for log in node.logs)]
        times = [node.phases["running"] for node in leaders]
        if max(times) - min(times) > STABLE_S:
            self.cluster.violation("a node has started a run although one was under way")

    def _check_budget(self) -> None:
        """Lowers the budget, and compares the steps that the nodes then make with the rest of it."""
        cluster = self.cluster
        nodes = cluster.live()
        rate = sum(cluster.steps_per_update / node.learner.period_s for node in nodes)
        budget = max(node.protocol._known.total for node in nodes) + round(REST_S * rate)
        updates_before = sum(node.learner.updates for node in nodes)
        for node in nodes:
            node.protocol._known.budget = Budget(budget)
        cluster.run(2 * REST_S + DRAIN_S, lambda: not any(node.alive for node in nodes))
        made = (sum(node.learner.updates for node in nodes) - updates_before) * cluster.steps_per_update
        # Counts are a few heartbeats old when they arrive, and every node completes its update.
        if abs(made / rate - REST_S) > 3 * PERIOD_S or any(node.drained is None for node in nodes):
            cluster.violation(f"the nodes have not kept one budget: {made} steps instead of {REST_S * rate:.0f}")
        for node in self._processes:
            if node.fatal is not None:
                cluster.violation(f"node {node.rank} has failed: {node.fatal.text}")
        for node in nodes:
            absences = node.learner.view.absences if node.learner.view else ()
            if {other.rank for other in nodes}.intersection(absence.rank for absence in absences):
                cluster.violation(f"node {node.rank} names a live node as lost")


def simulate(seed: int) -> tuple[list[str], Counter[str]]:
    """Returns the violations of one seed, and the counts of its topology and faults."""
    story = Story(seed)
    story.play()
    return story.cluster.problems(), story.counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--jobs", type=int, help="number of processes")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    totals = Counter[str]()
    failed = 0
    with ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn")) as pool:
        for seed, (violations, counts) in zip(seeds, pool.map(simulate, seeds), strict=True):
            totals.update(counts)
            if violations:
                failed += 1
                print(f"seed {seed}:", *violations[:5], sep="\n  ", flush=True)
    print(", ".join(f"{name} {count:,}" for name, count in sorted(totals.items())))
    print(f"{failed} of {len(seeds)} seeds with violations")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
