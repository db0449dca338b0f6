"""Measures how well large simulated clusters average. Run by hand.

    python -m tests.benchmarks.scale --sizes 16,128,1000 --topologies full,exponential
    python -m tests.benchmarks.scale --sizes 10000 --topologies exponential --dead-s 10 --short

The nodes don't learn. Right after the start, every node gets its own random parameters (i.i.d.), and then exchanges once per second. Next,
30 % of the nodes are cut off from the others for 20 s. Meanwhile 10 % crash one after the other, and restart 5 s later with the parameters
of a peer. The benchmark checks these conditions:

* After the partition heals, the distance from the mean falls below 1 % of its initial value within 30 rounds (full) or 60 rounds (other
  topologies). In a cluster of N nodes, a round is N / 2 applied exchanges.
* No node has more sessions than the topology's largest degree, and the mean is conserved (the simulator's ledger checks it).

``--short`` leaves out the partition and the crashes. The first node starts the run alone, and rounds count from the moment when all others
have joined.

The benchmark prints one Markdown table row per size and topology. The exit status is 1 if a check failed. Control bytes are the encoded
size of all messages since the start of the run, without payloads. They are estimated from a tenth of the messages.
"""

from __future__ import annotations

import argparse
import random
import resource
import sys
import time
from dataclasses import dataclass

from tests.sim.cluster import VirtualCluster
from zpala.gossip.settings import GossipSettings
from zpala.network.topology_files import load_topology

CUT_OFF, CUT_S = 0.3, 20.0
CRASHED, BACK_AFTER_S = 0.1, 5.0
SPREAD = 0.3  # standard deviation of the parameters around 2
NEAR = 0.01  # share of the initial distance that counts as converged
ROUNDS = {"full": 30.0}
ROUNDS_ELSE = 60.0
STEP_S = 0.1
PERIOD_S = 1.0
START_LIMIT_S = 150.0
ALONE_S = 5.0  # with --short, the first node waits this long before it starts alone
BACK_LIMIT_S = 60.0
HEADER = "| nodes | topology | rounds | virtual s | sessions (mean, most) | control bytes/s and node | unconfirmed | CPU s | RSS MB |"


@dataclass
class Watch:
    """Samples the sessions per node every ``STEP_S``. ``most`` is the maximum, and ``total / samples`` is the mean."""

    most: int = 0
    total: int = 0
    samples: int = 0

    def look(self, cluster: VirtualCluster) -> None:
        counts = [len(node.protocol._node.members) for node in cluster.live()]
        self.most = max(self.most, *counts)
        self.total += sum(counts)
        self.samples += len(counts)


def advance(cluster: VirtualCluster, watch: Watch, seconds: float) -> None:
    until = cluster.now + seconds
    while cluster.now < until:
        cluster.run(min(STEP_S, until - cluster.now))
        watch.look(cluster)


def play(size: int, topology: str, seed: int, dead_s: float, short: bool) -> tuple[str, list[str]]:
    """Simulates one cluster. Returns its table row and the failed checks."""
    began_s = time.process_time()
    rng = random.Random(f"scale {seed}")
    cluster = VirtualCluster(
        size,
        seed,
        settings=GossipSettings(
            topology=topology,
            dead_s=dead_s,
            start_timeout_s=ALONE_S if short else GossipSettings().start_timeout_s,
        ),
        topology=load_topology(topology, size),
        periods=PERIOD_S,
        drift=0.0,
        start_times=[0.0] + [ALONE_S + 1.0 + rng.uniform(0.0, 0.2) for _ in range(size - 1)] if short else None,
    )
    watch, problems = Watch(), []
    started_by = cluster.now + START_LIMIT_S
    while not cluster.all_started() and cluster.now < started_by:
        advance(cluster, watch, STEP_S)
    if not cluster.all_started():
        return f"| {size} | {topology} | - |", [f"not all have started within {START_LIMIT_S:g} virtual seconds"]
    for node in cluster.nodes:
        noise = cluster.noise(SPREAD)
        node.learner.vector += noise
        cluster.ledger.moved(noise)
    at_start = cluster.distance()
    began, messages, sampled, sampled_bytes = (
        cluster.now,
        cluster.network.sent.total(),
        cluster.network.coded,
        cluster.network.coded_bytes,
    )
    if not short and cut_and_crash(cluster, watch, rng) < NEAR * at_start:
        problems.append("the cut did not keep the two sides apart")
    healed, applied = cluster.now, cluster.counter("applied")
    while cluster.distance() > NEAR * at_start and cluster.now < healed + BACK_LIMIT_S:
        advance(cluster, watch, STEP_S)
    rounds = (cluster.counter("applied") - applied) / size
    limit = ROUNDS.get(topology, ROUNDS_ELSE)
    if cluster.distance() > NEAR * at_start:
        problems.append(
            f"the distance is {cluster.distance() / at_start:.2%} of that at the start after {rounds:.1f} rounds"
        )
    elif rounds > limit:
        problems.append(f"{rounds:.1f} rounds, {limit:g} are allowed")
    bound = max(map(len, cluster.topology.adjacency))
    if watch.most > bound:
        problems.append(f"a node had {watch.most} sessions, {bound} are allowed")
    seconds = cluster.now - began
    message_bytes = (cluster.network.coded_bytes - sampled_bytes) / (cluster.network.coded - sampled)
    control = message_bytes * (cluster.network.sent.total() - messages) / size / seconds
    problems += cluster.problems()
    row = (
        f"| {size:,} | {topology} | {rounds:.1f} | {cluster.now - healed:.1f} | {watch.total / watch.samples:.1f}, {watch.most} "
        f"| {control:,.0f} | {cluster.counter('unconfirmed'):.0f} | {time.process_time() - began_s:.0f} "
        f"| {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024:,} |"
    )
    return row, problems


def cut_and_crash(cluster: VirtualCluster, watch: Watch, rng: random.Random) -> float:
    """Runs the partition and the crashes, then heals the network. Returns the distance from the mean just before healing."""
    size = cluster.size
    lines = list(range(size))
    rng.shuffle(lines)
    cut = round(CUT_OFF * size)
    cluster.network.partition(lines[:cut], lines[cut:])
    for line in rng.sample(lines, max(1, round(CRASHED * size))):
        at_s = rng.uniform(0.0, CUT_S - BACK_AFTER_S - 1.0)
        cluster.later(at_s, cluster.kill, None, line)
        cluster.later(at_s + BACK_AFTER_S, cluster.restart, None, line)
    advance(cluster, watch, CUT_S)
    apart = cluster.distance()
    cluster.network.heal()
    return apart


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", default="16,128,1000")
    parser.add_argument("--topologies", default="full,exponential")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--dead-s", type=float, default=GossipSettings().dead_s)
    parser.add_argument(
        "--short", action="store_true", help="skip the partition and the crashes; meant for very large clusters"
    )
    arguments = parser.parse_args()
    print(HEADER)
    print("|---" * HEADER.count(" |") + "|", flush=True)
    held = True
    for topology in arguments.topologies.split(","):
        for size in map(int, arguments.sizes.split(",")):
            row, problems = play(size, topology, arguments.seed, arguments.dead_s, arguments.short)
            print(row, flush=True)
            for problem in problems[:5]:
                print(f"  {size} nodes, {topology}: {problem}", flush=True)
            held = held and not problems
    return 0 if held else 1


if __name__ == "__main__":
    sys.exit(main())
