"""Heartbeats: progress and liveness of all nodes. Runs in the proxy thread.

A node has sessions with its neighbours in the topology only. So its heartbeats also carry a table of processes: env_steps, phase, mean
return and last sign of life of this one and of up to 63 others, in turn. From it every node knows which nodes are ready before the run
starts, how many env_steps the cluster has made, how many nodes are live, and the cluster's return.

* env_steps of a process only grow, and copies are merged by maximum: heartbeats may be lost, repeated or reordered. Entries of dead and
  departed processes stay, because their steps were done.
* A sign of life has an age, and every hop adds to it. An entry older than ``FRESH_S`` doesn't count as a sign of life.

* Heartbeats also carry the newest decision of the users' callbacks, so it reaches all nodes over several hops.

The learner gets the same numbers as a ``View`` with every heartbeat.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

from zpala.gossip.events import RunRecord, View
from zpala.gossip.exchange import Exchanges
from zpala.gossip.membership import ACTIVE, Member, NodeState, Phase
from zpala.gossip.messages import (
    AGE_UNKNOWN,
    ENTRIES_SENT_MAX,
    NO_EPISODES,
    UNDECIDED,
    Decision,
    EpisodeMeans,
    Heartbeat,
    ProcessEntry,
    Round,
)
from zpala.gossip.returns import ClusterEpisodes

FRESH_S = 30.0
# counted processes, or two per node if that is more; limits the memory when a node restarts in a loop
ENTRIES_MAX = 4096
ENV_STEPS_MAX = 2**50  # of one process; the sum of ENTRIES_MAX such entries still fits 64 bits
RATE_WINDOW_S = 5.0
# if they take longer: env_steps are counted once per update, so a shorter window sees none or too many
RATE_WINDOW_UPDATES = 4
RATE_SAMPLE_S = 0.1
END_IS_NEAR_S = 2.0  # of work left at the cluster's rate: heartbeats come every NEAR_END_S
NEAR_END_S = 0.1
PHASES = frozenset(Phase)
OF_NO_RUN = frozenset({Phase.WAITING, Phase.LEAVING})
STARTING = frozenset({Phase.WAITING, Phase.JOINING})
_TENTHS = 10  # of a second


@dataclass(slots=True)
class Process:
    """One process. ``heard_at``: monotonic seconds of this node's clock."""

    env_steps: int = 0
    counted: bool = False  # its env_steps are known
    phase: str = Phase.WAITING
    version: int = 0  # of the checkpoint that it resumes from, while it waits
    episodes: EpisodeMeans = NO_EPISODES
    heard_at: float = -math.inf


class KnownProcesses:
    """What this node knows of all processes of its run.

    Args:
        budget: env_steps of the whole cluster, >= 1.
        resumed: the run of the checkpoint that this node resumes from.
    """

    def __init__(self, node: NodeState, budget: int, resumed: RunRecord | None) -> None:
        self.budget = budget
        self.decision = UNDECIDED  # the newest of this run
        self.total = 0  # known env_steps of the cluster; never more than were really done
        # an earlier process of this node's line has trained in the run
        self.has_predecessor = False
        self._node = node
        self._resumed = resumed
        self._nonce = node.nonce  # of the run that the counts are about
        self._processes: dict[tuple[int, int], Process] = {}
        self._newest: dict[int, int] = {}  # rank -> incarnation
        self._cursor = 0  # of the next heartbeat's entries
        self._grown = 0
        self._samples: deque[tuple[float, int]] = deque()
        # when ``rate`` last saw the own env_steps change, and their number
        self._updated: tuple[float, int] | None = None
        self._window_s = RATE_WINDOW_S

    @property
    def _own(self) -> tuple[int, int]:
        return self._node.rank, self._node.incarnation

    def follow_run(self) -> None:
        """When this node enters another run, counts from 0, or from the checkpoint of that run. Waiting nodes stay known."""
        if self._node.nonce == self._nonce:
            return
        if self._nonce:
            self._processes.clear()
            self._newest.clear()
            self._samples.clear()
            self.total = self._grown = 0
            self.decision = UNDECIDED
            self.has_predecessor = False
        self._nonce = self._node.nonce
        if self._resumed is not None and self._resumed.nonce == self._nonce:
            self.decide(self._resumed.decision)
            for rank, incarnation, env_steps in self._resumed.counts:
                self._count((rank, incarnation), env_steps)

    # ---- from other nodes -------------------------------------------------------------------------------------------------------------

    def set_own(self, env_steps: int) -> None:
        """Sets the env_steps of this process."""
        self._processes.setdefault(self._own, Process(counted=True))
        self._count(self._own, env_steps)

    def decide(self, decision: Decision) -> None:
        """Takes a decision about this run if it is newer."""
        self.decision = max(self.decision, decision)

    def merge(self, entries: Iterable[ProcessEntry], nonce: bytes, now: float) -> None:
        """Merges the entries of a peer in the run ``nonce`` (empty: it waits for one).

        Entries don't name their run. So env_steps and progress count only from peers of this node's run: if two runs form at the same time,
        each would count the other's nodes, and start.
        """
        if nonce != self._nonce and nonce and self._nonce:
            return
        same_run, own = bool(nonce) and nonce == self._nonce, self._own
        for entry in entries:
            key = entry.rank, entry.incarnation
            if key == own:  # peers have only older values
                continue
            if same_run:
                self._count(key, entry.env_steps)
            if (
                entry.age < AGE_UNKNOWN
                and entry.phase in PHASES
                and entry.rank != own[0]
                and (same_run or entry.phase in OF_NO_RUN)
            ):
                self._hear(entry, now - entry.age / _TENTHS)

    def met(self, member: Member, now: float, phase: Phase | None = None) -> None:
        """Takes the progress that ``member`` reports of itself; ``phase``: it has left."""
        condition = member.condition
        version = condition.version if not member.nonce else 0
        entry = ProcessEntry(
            member.rank,
            member.incarnation,
            condition.env_steps,
            0,
            phase or condition.phase,
            version,
            condition.episodes,
        )
        self.merge([entry], member.nonce, now)

    def _known(self, key: tuple[int, int]) -> Process | None:
        if key not in self._processes and len(self._processes) >= max(
            ENTRIES_MAX, 2 * len(self._node.hosts)
        ):
            self._node.counters["counters_refused"] += 1
            return None
        return self._processes.setdefault(key, Process())

    def _count(self, key: tuple[int, int], env_steps: int) -> None:
        if env_steps > ENV_STEPS_MAX:
            self._node.counters["counters_refused"] += 1
            return
        process = self._known(key)
        if process is not None:
            growth = max(0, env_steps - process.env_steps)
            process.env_steps += growth
            self.total += growth
            self._grown += growth * process.counted  # the first known count is not growth
            process.counted = True
            if env_steps and key[0] == self._node.rank and key != self._own:
                self.has_predecessor = True

    def _hear(self, entry: ProcessEntry, heard_at: float) -> None:
        process = self._known((entry.rank, entry.incarnation))
        if (
            process is None
            or entry.incarnation < self._newest.get(entry.rank, 0)
            or heard_at < process.heard_at
        ):
            return
        self._newest[entry.rank] = entry.incarnation
        process.phase = entry.phase
        process.version = entry.version
        process.episodes = entry.episodes
        process.heard_at = heard_at

    # ---- to other nodes ---------------------------------------------------------------------------------------------------------------

    def entries(self, now: float) -> tuple[ProcessEntry, ...]:
        """For one heartbeat: the own entry first, then the others in turn from one call to the next."""
        self.set_own(0)
        phase = self._node.phase
        version = self._node.version if phase is Phase.WAITING else 0
        others = [key for key in self._processes if key != self._own]
        first = self._cursor % max(1, len(others))
        told = (others[first:] + others[:first])[: ENTRIES_SENT_MAX - 1]
        self._cursor = first + len(told)
        own = ProcessEntry(
            *self._own,
            self._processes[self._own].env_steps,
            0,
            phase,
            version,
            self._node.condition().episodes,
        )
        return own, *(self._entry(key, now) for key in told)

    def _entry(self, key: tuple[int, int], now: float) -> ProcessEntry:
        process = self._processes[key]
        age = min(now - process.heard_at, AGE_UNKNOWN / _TENTHS)
        return ProcessEntry(
            *key,
            process.env_steps,
            math.ceil(max(0.0, age) * _TENTHS),
            process.phase,
            process.version,
            process.episodes,
        )

    def counts(self) -> tuple[tuple[int, int, int], ...]:
        """(rank, incarnation, env_steps) of every process, for a checkpoint."""
        return tuple(
            [
                (*key, process.env_steps)
                for key, process in self._processes.items()
                if process.counted
            ]
        )

    # ---- for this node ----------------------------------------------------------------------------------------------------------------

    def others(self, now: float) -> list[tuple[int, Process]]:
        """Live nodes that are not neighbours, from the entries of peers."""
        since, near = now - FRESH_S, self._node.members
        newest = [
            (rank, self._processes[rank, incarnation])
            for rank, incarnation in self._newest.items()
            if rank not in near
        ]
        return [
            (rank, process)
            for rank, process in newest
            if process.heard_at >= since and process.phase != Phase.LEAVING
        ]

    def episodes(self, now: float) -> ClusterEpisodes:
        """The last episodes of all live nodes that learn or have finished, neighbours or not."""
        near = [member.condition.episodes for member in self._node.live()]
        far = [process.episodes for _, process in self.others(now) if process.phase in ACTIVE]
        return ClusterEpisodes([self._node.condition().episodes, *near, *far])

    def all_have_episodes(self, now: float) -> bool:
        """Whether every live node is known to have ended an episode. Those that are about to join count, too."""
        near = [member.condition.episodes for member in self._node.members if member.live]
        far = [process.episodes for _, process in self.others(now)]
        return all(
            episodes.return_count for episodes in (self._node.condition().episodes, *near, *far)
        )

    def decides(self, now: float) -> bool:
        """Whether this node has the lowest rank of all live ones. Those that are about to join count, too."""
        others = [member.rank for member in self._node.members if member.live] + [
            rank for rank, _ in self.others(now)
        ]
        return self._node.rank < min(others, default=math.inf)

    def rate(self, now: float) -> float:
        """The cluster's env_steps/s up to ``now`` (monotonic seconds), over 5 s or four own updates; 0.0 before there are two samples."""
        own = self._processes.get(self._own, Process()).env_steps
        updated_at, before = self._updated or (now, -1)
        if own != before:
            self._updated, self._window_s = (
                (now, own),
                max(RATE_WINDOW_S, RATE_WINDOW_UPDATES * (now - updated_at)),
            )
        if not self._samples or now - self._samples[-1][0] >= RATE_SAMPLE_S:
            self._samples.append((now, self._grown))
        while len(self._samples) > 2 and now - self._samples[1][0] >= self._window_s:
            self._samples.popleft()
        since, grown = self._samples[0]
        return (self._grown - grown) / (now - since) if now > since else 0.0


class Heartbeats:
    """Sends a heartbeat to every peer with a session, every ``heartbeat_s`` and when the run's state changes."""

    def __init__(
        self, node: NodeState, known: KnownProcesses, exchanges: Exchanges, now: float
    ) -> None:
        self.due_at = now
        self.eligible: tuple[int, ...] = ()  # as in the last ``View``
        self.rounds: tuple[tuple[int, Round], ...] = ()  # the same
        self._node = node
        self._known = known
        self._exchanges = exchanges

    def send(self, now: float) -> None:
        node, known = self._node, self._known
        near_end = node.active and known.budget - known.total < END_IS_NEAR_S * known.rate(now)
        heartbeat_s = node.settings.heartbeat_s
        self.due_at = now + (min(NEAR_END_S, heartbeat_s) if near_end else heartbeat_s)
        node.announce = False
        condition, entries = node.condition(), known.entries(now)
        for member in node.members:
            heartbeat = Heartbeat(
                session=member.session_out,
                nonce=node.nonce,
                condition=condition,
                processes=entries,
                decision=known.decision,
            )
            node.send(member, heartbeat)
        record = RunRecord(
            nonce=node.nonce,
            rank=node.rank,
            incarnation=node.incarnation,
            counts=known.counts(),
            decision=known.decision,
        )
        node.out.learner(record)
        self.send_view(now)  # last: a learner that has a view knows the run

    def send_view(self, now: float) -> None:
        """Sends a ``View`` to the learner."""
        node, known, counters = self._node, self._known, self._node.counters
        self.eligible = node.eligible(now)
        self.rounds = node.peer_rounds(now)
        near = node.live()
        live = [
            *(member.rank for member in near),
            *(rank for rank, process in known.others(now) if process.phase in ACTIVE),
        ]
        episodes = known.episodes(now)
        view = View(
            eligible=self.eligible,
            rounds=self.rounds,
            live=len(live),
            joining=len(
                [
                    member
                    for member in node.members
                    if member.live and member.condition.phase in STARTING
                ]
            ),
            preferring_whole=len([member for member in near if member.condition.prefers_whole]),
            first=all(rank > node.rank for rank in live),
            neighbours_live=len(near),
            averaged=sum(member.averaged(now) for member in near),
            other_env_steps=known.total - (node.published.env_steps if node.published else 0),
            cluster_rate=known.rate(now),
            phase=str(node.phase),
            exchanges=counters["applied"],
            unconfirmed=counters["unconfirmed"],
            rejected=sum(count for name, count in counters.items() if name.startswith("rejected_")),
            distance=self._exchanges.last_distance,
            exchange_p50_s=self._exchanges.median_s,
            exchange_min_s=self._exchanges.shortest_s,
            unknown=now < node.unknown_until,
            return_mean=episodes.return_mean(),
            return_count=episodes.count,
            crashed_share=episodes.crashed_share(),
            return_share=episodes.share,
            decides=known.decides(now),
            decision=known.decision,
            finish_reason=node.finish_reason,
        )
        node.out.learner(view)
