"""Classes of faults for simulated runs. The seed determines each fault, which ends after a while.

A fault is a function of the cluster and a random generator. It schedules its own end and returns one line for the
trace, or None if it is not possible now.
"""

import itertools
import random
from collections.abc import Callable
from typing import Any

from tests.sim.cluster import VirtualCluster
from tests.sim.node import SimulatedNode
from tests.sim.round_learner import RoundLearner
from zpala.gossip.snapshots import Vector

LONGEST_PAUSE_S = 8.0
Fault = Callable[[VirtualCluster, random.Random], str | None]


def victim(cluster: VirtualCluster, rng: random.Random) -> SimulatedNode | None:
    """Returns a random node without a fault, or None if a third of the nodes already have one."""
    healthy = [node for node in cluster.learning() if not node.paused and node.learner.state in ("learning", "stale")]
    return rng.choice(healthy) if len(healthy) > 2 * cluster.size / 3 else None


def reset(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """For a while, every message may reset the connections of its two nodes."""
    before, rate, seconds = cluster.network.reset, rng.choice((0.002, 0.01, 0.05)), rng.uniform(1.0, 10.0)
    if before:
        return None
    cluster.network.reset = rate
    cluster.later(seconds, setattr, None, cluster.network, "reset", 0.0)
    return f"{rate:.1%} of the messages reset their pair for {seconds:.1f} s"


def lost_message(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """The next few messages of one kind are lost, each with all others in transit on the connection."""
    kind, count = (
        rng.choice(
            (
                "ExchangeOffer",
                "ExchangeData",
                "ExchangeDone",
                "Hello",
                "Welcome",
                "TrainingStateRequest",
                "TrainingStateData",
            )
        ),
        rng.randint(1, 6),
    )
    left = count

    def drop(source: int, target: int, message: Any) -> bool:
        nonlocal left
        if left and type(message).__name__ == kind:
            left -= 1
            return True
        return False

    cluster.network.drop = drop
    return f"the next {count} {kind} are lost"


def sides(cluster: VirtualCluster, rng: random.Random, most: int) -> tuple[list[int], list[int]] | None:
    """Splits the ranks into 1 to ``most`` random ones and the rest. Returns None during another partition."""
    if cluster.network.cut or cluster.network.blocked:
        return None
    lines = list(range(cluster.size))
    rng.shuffle(lines)
    at = rng.randint(1, most)
    return sorted(lines[:at]), sorted(lines[at:])


def partition(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """Two groups of nodes lose their connections to each other, and notice it at once."""
    divided = sides(cluster, rng, cluster.size // 2)
    if divided is None:
        return None
    seconds = rng.uniform(2.0, 20.0)
    cluster.network.partition(*divided)
    cluster.later(seconds, cluster.network.heal, None)
    return f"{divided[0]} cut off from the others for {seconds:.1f} s"


def one_way(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """No message passes from some nodes to the others; the other direction works."""
    divided = sides(cluster, rng, 2)
    if divided is None:
        return None
    seconds = rng.uniform(0.5, 20.0)
    for source, target in itertools.product(*divided):
        cluster.network.block(source, target)
    cluster.later(seconds, cluster.network.heal, None)
    return f"nothing comes from {divided[0]} for {seconds:.1f} s"


def crash(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """A process dies and is restarted."""
    node = victim(cluster, rng)
    if node is None:
        return None
    seconds = rng.choice((0.1, rng.uniform(0.5, 15.0)))
    cluster.kill(node.rank)
    cluster.later(seconds, cluster.restart, None, node.rank)
    return f"{node.rank} is killed and comes back after {seconds:.1f} s"


def pause(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """A process is paused, as by SIGSTOP; its connections stay."""
    node = victim(cluster, rng)
    if node is None:
        return None
    seconds = rng.uniform(0.5, LONGEST_PAUSE_S)
    cluster.pause(node.rank)
    cluster.later(seconds, cluster.resume, None, node.rank)
    return f"{node.rank} is paused for {seconds:.1f} s"


def slow(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """A learner becomes several times slower."""
    node = victim(cluster, rng)
    if node is None:
        return None
    seconds, factor, learner = rng.uniform(5.0, 20.0), rng.choice((3.0, 10.0)), node.learner
    period_s = cluster.periods[node.rank]
    if learner.period_s != period_s:  # it is slow already
        return None
    learner.period_s = factor * period_s
    cluster.later(seconds, setattr, None, learner, "period_s", period_s)
    return f"{node.rank} is {factor:.0f} times slower for {seconds:.1f} s"


def hang(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """A learner hangs; its proxy continues."""
    node = victim(cluster, rng)
    if node is None:
        return None
    seconds = rng.uniform(3.0, 25.0)
    if seconds > 22.0:  # one hang in seven lasts longer than nodes usually wait for a learner
        seconds *= 2.0
    node.learner.hang()
    cluster.later(seconds, node.learner.wake, node)
    return f"the learner of {node.rank} hangs for {seconds:.1f} s"


def replay(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """Old messages arrive again, also those of ended sessions and processes."""
    count = rng.randint(3, 20)
    for _ in range(count):
        cluster.later(rng.uniform(0.0, 5.0), cluster.network.replay, None)
    return f"{count} messages are repeated within 5 s"


def latency(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """All messages are delayed."""
    before, worst, seconds = cluster.network.latency_s, rng.choice((0.1, 0.5, 1.5)), rng.uniform(2.0, 15.0)
    if before[1] >= 0.1:
        return None
    cluster.network.latency_s = (0.01, worst)
    cluster.later(seconds, setattr, None, cluster.network, "latency_s", before)
    return f"messages take up to {worst:.1f} s for {seconds:.1f} s"


def damage(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """Payloads from one node arrive with a flipped bit."""
    node = victim(cluster, rng)
    if node is None:
        return None
    seconds, rank = rng.uniform(1.0, 5.0), node.rank
    bit = rng.randrange(32 * cluster.numel)

    def corrupt(source: int, target: int, message: Any, content: Vector) -> Vector:
        if source == rank and content.nbytes:  # Steps may be shorter than a model.
            content.view("u1")[bit // 8 % content.nbytes] ^= 1 << bit % 8
        return content

    cluster.network.corrupt = corrupt
    cluster.later(seconds, setattr, None, cluster.network, "corrupt", lambda source, target, message, content: content)
    return f"payloads of {rank} have a flipped bit for {seconds:.1f} s"


def slow_learner(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """Learning from a round takes longer than making it, while the simulators keep their speed."""
    node = victim(cluster, rng)
    if node is None or not isinstance(learner := node.learner, RoundLearner) or learner.learning_s > learner.period_s:
        return None
    seconds, periods = rng.uniform(5.0, 20.0), rng.uniform(1.1, 4.0)
    cluster.later(seconds, setattr, None, learner, "learning_s", learner.learning_s)
    learner.learning_s = periods * learner.period_s
    return f"an update of {node.rank} takes {learner.learning_s:.1f} s for {seconds:.1f} s"


def blackout(cluster: VirtualCluster, rng: random.Random) -> str | None:
    """Several processes die at once, often all, and are restarted one after the other."""
    running = [node.rank for node in cluster.learning() if not node.paused]
    if len(running) < 2:
        return None
    ranks = sorted(rng.sample(running, rng.choice((len(running), rng.randint(2, len(running))))))
    for rank in ranks:
        cluster.kill(rank)
        cluster.later(rng.uniform(0.1, 6.0), cluster.restart, None, rank)
    return f"{ranks} are killed and come back within 6 s"


FAULTS: dict[str, Fault] = {
    "reset": reset,
    "lost_message": lost_message,
    "partition": partition,
    "one_way": one_way,
    "crash": crash,
    "pause": pause,
    "slow": slow,
    "hang": hang,
    "replay": replay,
    "latency": latency,
    "damage": damage,
}
SKEWED_BOOT = "boot"  # not an event: the processes start in random order within 15 s
NAMES = (*FAULTS, SKEWED_BOOT)
# Only scenarios with logs have the following faults.
LOG_FAULTS: dict[str, Fault] = {"slow_learner": slow_learner, "blackout": blackout}
LATE_JOIN = "late_join"  # not an event: the run begins without one node
# These scenarios are short, so the faults that can lose steps are drawn more often.
LOG_NAMES = (*FAULTS, *LOG_FAULTS, *2 * ("crash", "partition", "slow_learner"), LATE_JOIN)
