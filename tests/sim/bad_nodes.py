"""Simulates clusters in which a minority of the nodes has a fault. Exit status 1 after a violation.

    python -m tests.sim.bad_nodes --seeds 2000

The learners follow a moving optimum with noisy steps of a fixed length, as Adam makes them. So the error of an
undisturbed run stays constant. Each seed takes a topology, one kind of fault, and its time and size. No healthy node
may ever be outvoted. If the fault is blatant, the healthy nodes' error must stay near that of an undisturbed run, every
node must know the verdict, and a node with a lasting fault must end. A discovery is no fault: one node finds far larger
rewards, which cause a long step. All nodes must be told, and the finder must never pause.

The table shows by fault and size how many seeds caught it, and the healthy nodes' largest error in steps of one update.
"""

import argparse
import random
import statistics
import sys
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import NamedTuple

import numpy as np

from tests.sim.cluster import VirtualCluster
from tests.sim.learner import Learner
from tests.sim.missing_nodes import NAMES, random_topology
from tests.sim.node import SimulatedNode
from zpala.errors import ExitCode
from zpala.gossip.messages import Extremes, Magnitudes
from zpala.gossip.plausibility import CONFIRMING_ENV_STEPS
from zpala.gossip.settings import GossipSettings
from zpala.transport.topology_files import load_topology

RATE = 0.02  # the root mean square of a healthy step
SPEED = 0.006  # Each coordinate of the optimum moves this far per second.
NOISE = 0.05  # the standard deviation of a gradient
DISCOVERY_STEP = 30.0  # in healthy steps
ERROR_MAX = 3.5  # in steps; undisturbed runs reach 2.5
SETTINGS = GossipSettings(dead_s=12.0)  # Rare heartbeats make a seed cheap.
ONSET_S = (5.0, 10.0)
AFTER_S = 15.0  # the time for which a run is watched after a momentary fault
LASTING_S = 60.0  # Within this time, a node with a lasting blatant fault must have ended.


class Fault(NamedTuple):
    """A kind of fault. The ``sizes`` are factors, or seconds of sleep. From ``blatant`` on, it must be caught."""

    sizes: tuple[int, ...]
    blatant: int
    is_lasting: bool = False


FAULTS = {
    "none": Fault((1,), 1),
    "all rates rise": Fault((100,), 1),  # No fault: a schedule or curriculum changes all nodes within a few updates.
    "learning rate": Fault((3, 8, 30, 100), 30, is_lasting=True),
    "steps": Fault((3, 8, 30, 100), 30, is_lasting=True),  # The node reports the usual learning rate.
    "one step": Fault((3, 8, 30, 1000), 30),
    "one weight": Fault((10, 30, 300, 10_000), 300),
    "discovery": Fault((1000, 10**6), 1000),
    "sleep": Fault((10, 25, 60), 60),
}
HARMLESS = ("none", "all rates rise")


class Result(NamedTuple):
    fault: str
    size: int
    is_caught: bool
    error: float  # the largest error of a healthy node after the fault, in steps
    refused: int  # the number of exchanges that healthy nodes have refused, and of times that they were suspected
    exchanges: int
    violations: list[str]


class TrackingLearner(Learner):
    """A learner that follows the optimum. It has the ``fault`` of the given ``size`` from its next update on."""

    def __init__(self, node: SimulatedNode, epoch: float) -> None:
        super().__init__(node, np.full(node.cluster.numel, 2.0, np.float32), node.learner.period_s, RATE)
        self.vector[-1] = 1.0
        self.fault = "none"
        self.size = 1
        self._epoch = epoch

    def error(self) -> float:
        """Returns the root mean square of the distance from the optimum, in steps."""
        return float(np.sqrt(np.mean(self._gradient()[:-1] ** 2))) / RATE

    def _gradient(self) -> np.typing.NDArray[np.float64]:
        gradient = self.vector.astype(np.float64) - (2.0 + SPEED * (self.node.cluster.now - self._epoch))
        gradient[-1] = 0.0
        return gradient

    def _factor(self, *faults: str) -> int:
        return self.size if self.fault in faults else 1

    def move(self) -> None:
        cluster = self.node.cluster
        gradient = self._gradient() + cluster.noise(NOISE)
        step = -RATE * self._factor("learning rate", "steps", "one step") * gradient / np.sqrt(np.mean(gradient**2))
        step[0] += RATE * (self._factor("one weight") - 1)
        if self.fault == "discovery":  # RMSprop makes a long step when the gradient suddenly grows.
            step *= DISCOVERY_STEP
        before = self.vector.astype(np.float64)
        self.vector += step.astype(np.float32)
        cluster.ledger.moved(self.vector - before)
        self.position += 1
        self.version += 1
        self.magnitudes = Magnitudes(learning_rate=RATE * self._factor("learning rate", "all rates rise"))
        seen = Extremes(reward=self._factor("rewards", "discovery"), observation=self._factor("observations"))
        self.extremes = Extremes._make(map(max, self.extremes, seen, strict=True))
        if self.fault in ("one step", "one weight", "discovery"):
            self.fault = "none"


def tracking_cluster(cluster: VirtualCluster) -> list[TrackingLearner]:
    """Gives all nodes of ``cluster`` a ``TrackingLearner``, starts the run, and returns the learners."""
    cluster.steps_per_update = CONFIRMING_ENV_STEPS // 2
    learners = [TrackingLearner(node, cluster.now) for node in cluster.nodes]
    for node, learner in zip(cluster.nodes, learners, strict=True):
        node.learner = learner
    if not cluster.run(30.0, cluster.all_started):
        cluster.violation("the run has not started")
    return learners


class Story:
    """One seed."""

    def __init__(self, seed: int) -> None:
        rng = self._rng = random.Random(f"bad nodes {seed}")
        self.name = list(FAULTS)[seed % len(FAULTS)]
        self._fault = FAULTS[self.name]
        self.size = rng.choice(self._fault.sizes)
        shape = rng.choice(NAMES)
        nodes = rng.choice((3, 3, 3, 4, 4, 4, 5, 6))
        topology = random_topology(nodes, rng) if shape == "random" else load_topology(shape, nodes, or_more=True)
        periods = [rng.uniform(0.8, 1.4) for _ in range(topology.size)]
        self.cluster = VirtualCluster(
            topology.size,
            seed,
            settings=SETTINGS,
            topology=topology,
            periods=periods,
            latency_s=(0.001, rng.choice((0.002, 0.05))),
            codec_every=50,
            longest_pause_s=max(FAULTS["sleep"].sizes),
        )
        self._learners = tracking_cluster(self.cluster)
        count = 1 if self.name == "discovery" else rng.randint(1, (topology.size - 1) // 2)
        self._bad = rng.sample(self._learners, 0 if self.name in HARMLESS else count)
        self._healthy = [learner for learner in self._learners if learner not in self._bad]
        self._is_blatant = self.size >= self._fault.blatant

    def play(self) -> Result:
        cluster = self.cluster
        cluster.run(self._rng.uniform(*ONSET_S))
        for learner in self._bad or self._learners:
            cluster.later(self._rng.uniform(0.0, 2.0), self._begin, None, learner)
        must_end = self._is_blatant and self._fault.is_lasting
        end = cluster.now + (LASTING_S if must_end else AFTER_S) + (self.size if self.name == "sleep" else 0.0)
        error = 0.0
        while cluster.now < end:
            cluster.run(1.0)
            error = max(error, *(learner.error() for learner in self._healthy))
            if must_end and not any(learner.node.alive for learner in self._bad):
                end = min(end, cluster.now + 5.0)  # The verdict spreads meanwhile.
        is_caught = all(map(self._is_caught, self._bad))
        self._check(error, is_caught, must_end)
        counters = [learner.node.protocol.metrics() for learner in self._healthy]
        refused = sum(counts["suspicions"] + counts["rejoins"] for counts in counters)
        exchanges = sum(counts["applied"] for counts in counters)
        return Result(
            self.name, self.size, is_caught and bool(self._bad), error, refused, exchanges, cluster.problems()
        )

    def _begin(self, learner: TrackingLearner) -> None:
        if self.name == "sleep":
            self.cluster.pause(learner.node.rank)
            self.cluster.later(self.size, self.cluster.resume, None, learner.node.rank)
        else:
            learner.fault = self.name
            learner.size = self.size

    def _is_caught(self, bad: TrackingLearner) -> bool:
        if self.name == "sleep":
            return bad.node.protocol.metrics()["rejoins"] > 0
        views = [learner.view for learner in self._healthy]
        return all(view is not None and bad.node.rank in dict(view.verdicts) for view in views)

    def _check(self, error: float, is_caught: bool, must_end: bool) -> None:
        cluster = self.cluster
        for learner in self._healthy:
            node = learner.node
            if node.fatal is not None or node.protocol._node.standing.verdict.repairs:
                cluster.violation(f"the healthy node {node.rank} was outvoted")
        if not self._is_blatant:
            return
        if self.name == "discovery":
            if any(learner.node.protocol.metrics()["suspicions"] for learner in self._learners):
                cluster.violation("a discovery has paused a node")
        elif error > ERROR_MAX:
            cluster.violation(f"{self.name} x {self.size} has moved a healthy node {error:.1f} steps from the optimum")
        if not is_caught:
            cluster.violation(f"{self.name} x {self.size} was not caught, or not all nodes were told")
        for learner in self._bad:
            exit_code = None if learner.node.fatal is None else learner.node.fatal.exit_code
            if exit_code != (ExitCode.OUTVOTED if must_end else None):
                cluster.violation(f"node {learner.node.rank} with {self.name} x {self.size} has the status {exit_code}")


def simulate(seed: int) -> Result:
    return Story(seed).play()


def print_table(results: list[Result]) -> None:
    groups: dict[tuple[str, int], list[Result]] = defaultdict(list)
    for result in sorted(results, key=lambda result: (list(FAULTS).index(result.fault), result.size)):
        groups[result.fault, result.size].append(result)
    print(f"{'fault':16}{'size':>10}{'seeds':>7}{'caught':>8}{'median error':>14}{'largest':>9}{'false alarms':>14}")
    for (fault, size), group in groups.items():
        errors = [result.error for result in group]
        caught = sum(result.is_caught for result in group)
        alarms = sum(result.refused for result in group) / max(1, sum(result.exchanges for result in group))
        costs = f"{statistics.median(errors):14.1f}{max(errors):9.1f}{alarms:14.2%}"
        print(f"{fault:16}{size:10,}{len(group):7}{caught:8}{costs}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--jobs", type=int, help="number of processes")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    results = []
    with ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn")) as pool:
        for seed, result in zip(seeds, pool.map(simulate, seeds), strict=True):
            results.append(result)
            if result.violations:
                print(f"seed {seed}:", *result.violations[:5], sep="\n  ", flush=True)
    print_table(results)
    failed = sum(bool(result.violations) for result in results)
    print(f"{failed} of {len(seeds)} seeds with violations")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
