"""The start of a run, and joining it later. Runs in the proxy thread.

Nodes wait until enough of them are connected. Then the one with the highest version starts the run, of equals that with the lowest rank:
it gives the run its nonce and its parameters. A new node has version 0, so a checkpoint always wins over new parameters. All other nodes
join the run, at its start as well as later: they copy parameters and optimiser state of a node that learns.

A node that learns may have to join again: when its parameters have diverged, or when two runs have begun at the same time, because some
nodes were not connected yet. Then the younger run joins the older one. Meanwhile the learner continues without waiting for peers. If no
peer can send its state, the node keeps its own.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from zpala.errors import ExitCode
from zpala.gossip.events import Start
from zpala.gossip.heartbeats import KnownProcesses
from zpala.gossip.membership import ACTIVE, Member, NodeState, Phase
from zpala.gossip.state_transfer import Donor, Joiner

# shortest time that a node looks for a running cluster if it doesn't wait for all nodes
DISCOVER_S = 1.5
MISSING_SHOWN = 10  # names in a log line
REJOIN_FAILURES = 3  # failed transfers; then a node that joins again keeps its own state
NONCE = re.compile("[0-9a-f]{16}")
YOUNG_S = 30.0  # since the start of a run; later it joins no other


class Seen(NamedTuple):
    """A live node: a peer with a session each way, or one known from heartbeats."""

    rank: int
    phase: str
    nonce: bytes
    version: int = 0


def run_to_join(seen: Sequence[Seen]) -> bytes:
    """The nonce of the run that most live nodes are in, of equals the smallest; empty if none learns yet."""
    counts = Counter(node.nonce for node in seen if node.phase in ACTIVE)
    return min(counts, key=lambda nonce: (-counts[nonce], nonce), default=b"")


def leads(rank: int, version: int, seen: Sequence[Seen]) -> bool:
    """Whether this node starts the run: all others wait, it has the highest version, and of equals the lowest rank."""
    return all(
        node.phase == Phase.WAITING and (-version, rank) < (-node.version, node.rank)
        for node in seen
    )


class Startup:
    """Takes a node from WAITING to RUNNING.

    ``nonce`` becomes the run's if this node starts it. With ``resumed`` it has learned in that run before, and joins no other.
    ``starts_anew``: see ``History``.
    """

    def __init__(
        self,
        node: NodeState,
        known: KnownProcesses,
        joiner: Joiner,
        donor: Donor,
        nonce: bytes,
        resumed: bool,
        starts_anew: bool,
    ) -> None:
        self._node = node
        self._settings = node.settings
        self._known = known
        self._joiner = joiner
        self._donor = donor
        self._own_nonce = nonce
        self._resumed = resumed
        self._starts_anew = starts_anew
        self._predecessor_noticed = False
        self._source: Member | None = None  # the peer to copy when this node joins again; None: any
        self._failures = 0  # of the joiner, when ``rejoin`` was called

    def deadline(self, now: float) -> float:
        """When the next timeout ends, in monotonic seconds; inf once this node learns."""
        if self._node.phase is Phase.JOINING:
            return self._joiner.deadline()
        ends = (
            self._node.since + limit_s for limit_s in (DISCOVER_S, self._settings.start_timeout_s)
        )
        return min(
            (end for end in ends if end > now and self._node.phase is Phase.WAITING),
            default=math.inf,
        )

    def step(self, now: float) -> None:
        """Starts or joins a run if it is time, unless the learner is busy with a state."""
        self._notice_predecessor()
        if self._node.halted or self._joiner.installing or self._donor.capturing:
            return
        if self._node.rejoining:
            self._join_again(now)
        elif self._node.phase is Phase.WAITING:
            self._look_for_run(now)
        elif self._node.phase is Phase.JOINING:
            self._join(now)

    # ---- waiting ----------------------------------------------------------------------------------------------------------------------

    def _look_for_run(self, now: float) -> None:
        node, seen = self._node, self._seen(now)
        nonce = run_to_join(seen)
        if nonce and self._resumed and nonce != self._own_nonce:
            node.fail(
                ExitCode.NETWORK,
                f"the other nodes are in run {nonce.hex()}, and this node's checkpoint is of run {self._own_nonce.hex()}. Joining "
                "would replace what it has learned. Stop the others and resume all together. Or, to join them, start this node with "
                "--resume never, and another --run-dir if it has one.",
            )
        elif nonce:
            node.out.log("info", f"joining run {nonce.hex()}")
            node.nonce = nonce
            self._joiner.begin()
            node.enter(Phase.JOINING, now)
        elif self._enough(len(seen) + 1, now) and leads(node.rank, node.version, seen):
            missing = [
                host.name
                for host in node.hosts
                if host.rank not in {node.rank, *(peer.rank for peer in seen)}
            ]
            more = (
                f" and {len(missing) - MISSING_SHOWN} more" if len(missing) > MISSING_SHOWN else ""
            )
            without = f" without {missing[:MISSING_SHOWN]}{more}" if missing else ""
            node.out.log(
                "warning" if missing and self._settings.wait_for == "all" else "info",
                f"starting run {self._own_nonce.hex()}{without}",
            )
            self._donor.capture()  # the others get this state even if the first update takes long

    def _seen(self, now: float) -> list[Seen]:
        """All live nodes: neighbours with a session each way, and others known from heartbeats, which wait, too."""
        near = [member for member in self._node.members if member.live and member.established]
        far = [
            Seen(rank, process.phase, b"", process.version)
            for rank, process in self._known.others(now)
        ]
        return [
            Seen(peer.rank, peer.condition.phase, peer.nonce, peer.condition.version)
            for peer in near
        ] + [node for node in far if node.phase == Phase.WAITING]

    def _enough(self, connected: int, now: float) -> bool:
        """Whether the run can start with ``connected`` nodes, this one included."""
        node, size = self._node, len(self._node.hosts)
        if connected >= size:
            return True
        if now < max(node.since + DISCOVER_S, node.unknown_until):  # a run may be under way
            return False
        wait_for = self._settings.wait_for
        return (
            wait_for != "all" and connected >= wait_for
        ) or now >= node.since + self._settings.start_timeout_s

    def captured(self, version: int, now: float) -> None:
        """The learner has copied its state for the donor."""
        if self._node.rejoining:
            self._donor.withdraw()  # it was asked before
        elif self._node.phase is Phase.WAITING:
            self._node.nonce = self._own_nonce
            self._node.version = version
            self._start_learning(now)

    def _start_learning(self, now: float) -> None:
        self._node.changed = True
        self._node.enter(Phase.RUNNING, now)
        self._node.out.learner(Start())

    # ---- joining ----------------------------------------------------------------------------------------------------------------------

    def _join(self, now: float) -> None:
        """Continues to copy a state; back to WAITING when no node of the run is live."""
        node = self._node
        if donors := self._donors():
            self._joiner.on_timer(donors, now)
            return
        node.out.log("warning", "all other nodes of the run have left: waiting again")
        self._joiner.cancel()
        node.nonce = b""
        node.enter(Phase.WAITING, now)

    def _notice_predecessor(self) -> None:
        """Refuses or warns, once, if this node's line has trained before in a run that this process doesn't resume."""
        node = self._node
        if (
            self._predecessor_noticed
            or not self._known.has_predecessor
            or node.nonce in (b"", self._own_nonce)
        ):
            return
        self._predecessor_noticed = True
        names = (
            ", ".join(node.name(member) for member in self._donors()[:MISSING_SHOWN])
            or "other nodes"
        )
        fact = f"run {node.nonce.hex()}, in which this node has trained before, is still running on {names}"
        advice = "For a new run, stop all nodes (zpala stop HOSTS.txt), and start them with --resume never"
        if self._starts_anew:
            node.fail(
                ExitCode.NETWORK,
                f"{fact}. {advice}. To rejoin the old run, add --run-dir with its directory, and --resume auto.",
            )
        else:
            node.out.log(
                "warning",
                f"{fact}: this node continues with the model and the env_steps of that run. {advice}",
            )

    def _donors(self) -> list[Member]:
        nonce = self._node.nonce
        of_run = [
            member
            for member in self._node.members
            if member.nonce == nonce and member.condition.phase in ACTIVE
        ]
        return [member for member in of_run if member.live and member.established]

    def adopted(self, version: int, now: float) -> None:
        """The learner has installed the state of another node."""
        self._notice_predecessor()
        if self._node.halted:
            return
        if self._node.rejoining:
            # a version never falls while a process learns
            self._node.version = max(self._node.version, version)
            self._continue(now)
        else:
            self._node.version = version
            self._start_learning(now)

    # ---- joining again ----------------------------------------------------------------------------------------------------------------

    def rejoin(self, source: Member | None, now: float) -> None:
        """Replaces the state of this node, which is RUNNING, by that of ``source``, or of any node of its run."""
        self._source = source
        self._failures = self._node.counters["adoption_failures"]
        self._donor.withdraw()
        self._joiner.begin()
        self._node.rejoining = True
        self._node.enter(Phase.JOINING, now)

    def gives_way(self, run: str, now: float) -> bool:
        """A peer is in ``run``, a nonce as 16 hex digits: whether this node leaves its own run for it.

        Nonces begin with the time in seconds, so the smaller one is older. No node joins a much older run: it is probably a leftover.
        """
        node = self._node
        young = node.phase is Phase.RUNNING and now - node.since < YOUNG_S and not self._resumed
        if not young or not NONCE.fullmatch(run) or run >= node.nonce.hex():
            return False
        older_s = int.from_bytes(node.nonce[:4]) - int(run[:8], 16)
        if older_s > self._settings.start_timeout_s + YOUNG_S:
            return False
        node.out.log("info", f"two runs have begun at the same time: joining {run}")
        node.nonce = bytes.fromhex(run)
        self.rejoin(None, now)
        return True

    def _join_again(self, now: float) -> None:
        donors = [donor for donor in self._donors() if self._source in (None, donor)]
        failures = self._node.counters["adoption_failures"] - self._failures
        if failures < REJOIN_FAILURES and donors:
            self._joiner.on_timer(donors, now)
        elif (
            failures >= REJOIN_FAILURES
            or self._source is not None
            or now > self._node.since + self._settings.dead_s
        ):
            self._node.out.log(
                "warning", "no other node can send its state: keeping this node's own"
            )
            self.stay(now)

    def stay(self, now: float) -> None:
        """Cancels ``rejoin``: RUNNING again with this node's own state."""
        if self._node.rejoining:
            self._joiner.cancel()
            self._continue(now)

    def _continue(self, now: float) -> None:
        self._source = None
        self._node.rejoining = False
        self._node.changed = True
        self._node.enter(Phase.RUNNING, now)
