"""Heartbeats, which spread the progress and liveness of all nodes. They run in the proxy thread.

A node has sessions only with its neighbours in the topology. So its heartbeats also carry a table
of processes, with the env_steps, phase, mean return and last sign of life of each. The table has
the sender and up to 63 other processes, which take turns. From it, every node knows which nodes are
ready before the run starts, how many env_steps the cluster has made, how many nodes are live, and
the cluster's mean return.

* The env_steps of a process only grow, and the largest reported count wins. So heartbeats may be
  lost, repeated or reordered. Entries of dead and departed processes stay, because their steps were
  made.
* A sign of life has an age, and every hop adds to it. An entry older than ``FRESH_S`` doesn't count
  as a sign of life.
* Heartbeats also carry the newest decision of the user's callbacks, so it reaches all nodes over
  several hops.

The learner gets the same numbers as a ``View`` with every heartbeat.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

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
from zpala.gossip.parts import Parts
from zpala.gossip.returns import ClusterEpisodes

FRESH_S = 30.0  # A process counts as live for this time after its last sign of life.
# The table holds at most this many processes, or two per node if that is more. This limits the
# memory when a node restarts in a loop.
ENTRIES_MAX = 4096
# The largest count of one process. The sum of ENTRIES_MAX such counts still fits into 64 bits.
ENV_STEPS_MAX = 2**50
# The cluster's rate is measured over RATE_WINDOW_S, or over RATE_WINDOW_UPDATES updates if they
# take longer. env_steps are counted once per update, so a shorter window sees none or too many.
RATE_WINDOW_S = 5.0
RATE_WINDOW_UPDATES = 4
RATE_SAMPLE_S = 0.1
# When the rest of the budget takes less than END_IS_NEAR_S, heartbeats are sent every NEAR_END_S.
END_IS_NEAR_S = 2.0
NEAR_END_S = 0.1
PHASES = frozenset(Phase)
PHASES_OUTSIDE_RUN = frozenset({Phase.WAITING, Phase.LEAVING})
STARTING = frozenset({Phase.WAITING, Phase.JOINING})
_TENTHS_PER_S = 10  # Ages in messages count tenths of a second.


@dataclass(slots=True)
class Process:
    """The latest progress and sign of life that this node knows of one process of the run.

    Attributes:
        env_steps: The largest number of environment steps that was reported for the process.
        counted: Whether any number of env_steps was reported for it.
        phase: Its phase at its last sign of life.
        version: The number of updates in its model while it waits for the start; otherwise 0.
        episodes: The means over its last episodes.
        heard_at: The time of its last sign of life, in monotonic seconds of this node's clock.
    """

    env_steps: int = 0
    counted: bool = False
    phase: str = Phase.WAITING
    version: int = 0
    episodes: EpisodeMeans = NO_EPISODES
    heard_at: float = -math.inf


class KnownProcesses:
    """Tracks the environment steps, episodes and liveness of every process of the run.

    Processes are listed by (rank, incarnation); the incarnation grows with every restart of a node.
    Ended processes stay in the table, because their steps count towards the budget.

    Args:
        node: The state of this node.
        budget: The number of env_steps that the whole cluster may make, >= 1.
        resumed: The run of the checkpoint that this node resumes from.

    Attributes:
        decision: The newest environment arguments that a callback has set in this run.
        total: The known environment steps of the cluster. They never exceed the true number.
        has_predecessor: Whether an earlier process of this node's rank has trained in the run.
    """

    def __init__(self, node: NodeState, budget: int, resumed: RunRecord | None) -> None:
        self.budget = budget
        self.decision = UNDECIDED
        self.total = 0
        self.has_predecessor = False
        self._node = node
        self._resumed = resumed
        self._run_id = node.run_id  # The id of the run that the counts belong to.
        self._processes: dict[tuple[int, int], Process] = {}
        self._newest_incarnations: dict[int, int] = {}  # The keys are ranks.
        self._cursor = 0  # The next heartbeat reports the processes from this position on.
        self._growth = 0  # The env_steps by which known counts have grown.
        # ``rate`` keeps samples of (time, growth, env_steps of this process).
        self._samples: deque[tuple[float, int, int]] = deque()
        # The time at which ``rate`` last saw this process's env_steps change, and their number.
        self._last_update: tuple[float, int] | None = None
        self._window_s = math.inf  # The duration of an update is unknown before the first one.

    @property
    def _own_key(self) -> tuple[int, int]:
        """The (rank, restart number) under which the table lists this process."""
        return self._node.rank, self._node.incarnation

    @property
    def _own_env_steps(self) -> int:
        """The environment steps that the table lists for this process."""
        return self._processes.get(self._own_key, Process()).env_steps

    def follow_run(self) -> None:
        """Resets the table of processes if this node's run id has changed.

        The step counts start from 0, or from this node's checkpoint of the new run. If the node had
        no run before, the nodes that it heard of while waiting stay listed.
        """
        if self._node.run_id == self._run_id:
            return
        if self._run_id:
            self._processes.clear()
            self._newest_incarnations.clear()
            self._samples.clear()
            self.total = self._growth = 0
            self.decision = UNDECIDED
            self.has_predecessor = False
        self._run_id = self._node.run_id
        if self._resumed is not None and self._resumed.run_id == self._run_id:
            self.decide(self._resumed.decision)
            for rank, incarnation, env_steps in self._resumed.counts:
                self._record_env_steps((rank, incarnation), env_steps)

    # ---- from other nodes ------------------------------------------------------------------------

    def set_own(self, env_steps: int) -> None:
        """Records this process's total of environment steps, unless a higher one is recorded."""
        self._processes.setdefault(self._own_key, Process(counted=True))
        self._record_env_steps(self._own_key, env_steps)

    def decide(self, decision: Decision) -> None:
        """Keeps the environment arguments that a callback has set, if they are the newest."""
        self.decision = max(self.decision, decision)

    def merge(self, entries: Iterable[ProcessEntry], run_id: bytes, now: float) -> None:
        """Updates the table with the step counts and signs of life that a peer reports.

        Reports from another run are ignored. If this node or the peer has no run yet, only the
        signs of life of waiting and leaving nodes are used. Otherwise two runs that form at the
        same time would each count the other's nodes, and start.

        Args:
            entries: The processes that the peer reports.
            run_id: The id of the peer's run; empty while the peer waits for a run.
            now: The time in monotonic seconds.
        """
        if run_id != self._run_id and run_id and self._run_id:
            return
        same_run = bool(run_id) and run_id == self._run_id
        own_key = self._own_key
        for entry in entries:
            key = entry.rank, entry.incarnation
            if key == own_key:  # Peers have only older values of this process.
                continue
            if same_run:
                self._record_env_steps(key, entry.env_steps)
            if (
                entry.age < AGE_UNKNOWN
                and entry.phase in PHASES
                and entry.rank != own_key[0]
                and (same_run or entry.phase in PHASES_OUTSIDE_RUN)
            ):
                self._record_sign_of_life(entry, now - entry.age / _TENTHS_PER_S)

    def record_peer(self, member: Member, now: float, phase: Phase | None = None) -> None:
        """Records the progress that ``member`` has last reported about itself.

        ``phase`` replaces the reported phase; the caller passes it when the peer has left.
        """
        condition = member.condition
        version = condition.version if not member.run_id else 0
        entry = ProcessEntry(
            rank=member.rank,
            incarnation=member.incarnation,
            env_steps=condition.env_steps,
            age=0,
            phase=phase or condition.phase,
            version=version,
            episodes=condition.episodes,
        )
        self.merge([entry], member.run_id, now)

    def _get_or_add(self, key: tuple[int, int]) -> Process | None:
        """Returns the entry for ``key`` (rank, restart number), and creates it if it is missing.

        Returns None if it is missing and the table is full.
        """
        if key not in self._processes and len(self._processes) >= self._capacity():
            self._node.counters["counters_refused"] += 1
            return None
        return self._processes.setdefault(key, Process())

    def _capacity(self) -> int:
        """Returns the largest number of processes that the table may hold."""
        return max(ENTRIES_MAX, 2 * len(self._node.hosts))

    def _record_env_steps(self, key: tuple[int, int], env_steps: int) -> None:
        """Stores the environment steps of process ``key``, and updates the cluster's total.

        ``key`` is (rank, restart number). Lower or impossibly large counts are ignored. Steps of an
        earlier process of this node's rank set ``has_predecessor``.
        """
        if env_steps > ENV_STEPS_MAX:
            self._node.counters["counters_refused"] += 1
            return
        process = self._get_or_add(key)
        if process is not None:
            growth = max(0, env_steps - process.env_steps)
            process.env_steps += growth
            self.total += growth
            if process.counted:  # The first known count is not growth.
                self._growth += growth
            process.counted = True
            if env_steps and key[0] == self._node.rank and key != self._own_key:
                self.has_predecessor = True

    def _record_sign_of_life(self, entry: ProcessEntry, heard_at: float) -> None:
        """Stores a report that a process was alive at ``heard_at``, with its phase and progress.

        The report is ignored if a newer one is known, or if that node has restarted since.
        """
        process = self._get_or_add((entry.rank, entry.incarnation))
        if (
            process is None
            or entry.incarnation < self._newest_incarnations.get(entry.rank, 0)
            or heard_at < process.heard_at
        ):
            return
        self._newest_incarnations[entry.rank] = entry.incarnation
        process.phase = entry.phase
        process.version = entry.version
        process.episodes = entry.episodes
        process.heard_at = heard_at

    # ---- to other nodes --------------------------------------------------------------------------

    def entries(self, now: float) -> tuple[ProcessEntry, ...]:
        """Returns the step counts and signs of life to put into one heartbeat, the own ones first.

        If the other processes don't fit into one message, they take turns from call to call.
        """
        self.set_own(0)
        phase = self._node.phase
        version = self._node.version if phase is Phase.WAITING else 0
        others = [key for key in self._processes if key != self._own_key]
        first = self._cursor % max(1, len(others))
        reported = (others[first:] + others[:first])[: ENTRIES_SENT_MAX - 1]
        self._cursor = first + len(reported)
        own_entry = ProcessEntry(
            *self._own_key,
            env_steps=self._processes[self._own_key].env_steps,
            age=0,
            phase=phase,
            version=version,
            episodes=self._node.condition().episodes,
        )
        return own_entry, *(self._entry(key, now) for key in reported)

    def _entry(self, key: tuple[int, int], now: float) -> ProcessEntry:
        """Returns the steps, phase and age of process ``key`` (rank, restart number), to send."""
        process = self._processes[key]
        age = min(now - process.heard_at, AGE_UNKNOWN / _TENTHS_PER_S)
        return ProcessEntry(
            *key,
            process.env_steps,
            math.ceil(max(0.0, age) * _TENTHS_PER_S),
            process.phase,
            process.version,
            process.episodes,
        )

    def counts(self) -> tuple[tuple[int, int, int], ...]:
        """Returns (rank, restart number, environment steps) of every process, for a checkpoint."""
        counts = [
            (*key, process.env_steps) for key, process in self._processes.items() if process.counted
        ]
        return tuple(counts)

    # ---- for this node ---------------------------------------------------------------------------

    def others(self, now: float) -> list[tuple[int, Process]]:
        """Returns the rank and the process of every live node that is not a neighbour."""
        since = now - FRESH_S
        neighbours = self._node.members
        newest = [
            (rank, self._processes[rank, incarnation])
            for rank, incarnation in self._newest_incarnations.items()
            if rank not in neighbours
        ]
        return [
            (rank, process)
            for rank, process in newest
            if process.heard_at >= since and process.phase != Phase.LEAVING
        ]

    def unmet(self) -> tuple[int, ...]:
        """Returns the ranks of the other nodes from which no sign of life has ever arrived."""
        met = {self._node.rank, *self._newest_incarnations}
        if self._node.hosts.is_meeting:  # Nodes that come and go needn't meet each other.
            return ()
        return tuple(host.rank for host in self._node.hosts if host.rank not in met)

    def episodes(self, now: float) -> ClusterEpisodes:
        """Returns the means over the last episodes of all live nodes that learn or finished."""
        near = [member.condition.episodes for member in self._node.live()]
        far = [process.episodes for _, process in self.others(now) if process.phase in ACTIVE]
        return ClusterEpisodes([self._node.condition().episodes, *near, *far])

    def all_have_episodes(self, now: float) -> bool:
        """Returns whether every live node, even one about to join, has reported an episode."""
        near = [member.condition.episodes for member in self._node.members if member.live]
        far = [process.episodes for _, process in self.others(now)]
        return all(
            episodes.return_count for episodes in (self._node.condition().episodes, *near, *far)
        )

    def decides(self, now: float) -> bool:
        """Returns whether this node is the one whose callbacks set environment arguments for all.

        That is the live node with the lowest rank, including nodes that are about to join.
        """
        ranks = [member.rank for member in self._node.members if member.live]
        ranks += [rank for rank, _ in self.others(now)]
        return self._node.rank < min(ranks, default=math.inf)

    def rate(self, now: float) -> float:
        """Takes a sample of the cluster's env_steps, and returns their rate per second.

        The rate is measured over 5 s, or over four updates of this node if they take longer. It is
        0.0 until time has passed since the first sample.
        """
        env_steps = self._own_env_steps
        self._last_update = self._last_update or (now, env_steps)
        updated_at, env_steps_before = self._last_update
        if env_steps != env_steps_before:
            self._last_update = (now, env_steps)
            self._window_s = max(RATE_WINDOW_S, RATE_WINDOW_UPDATES * (now - updated_at))
        if not self._samples or now - self._samples[-1][0] >= RATE_SAMPLE_S:
            self._samples.append((now, self._growth, env_steps))
        while len(self._samples) > 2 and now - self._samples[1][0] >= self._window_s:
            self._samples.popleft()
        since, growth_before, _ = self._samples[0]
        return (self._growth - growth_before) / (now - since) if now > since else 0.0

    def own_fraction(self) -> float:
        """Returns this process's fraction of the cluster's env_steps in the window of ``rate``.

        It is 1.0 if the window has no env_steps.
        """
        if not self._samples:
            return 1.0
        _, growth_before, own_before = self._samples[0]
        growth = self._growth - growth_before
        return (self._own_env_steps - own_before) / growth if growth else 1.0


class _Urgent(NamedTuple):
    """The fields of a ``View`` that can't wait for the next heartbeat."""

    eligible: tuple[int, ...] = ()
    rounds: tuple[tuple[int, Round], ...] = ()
    complete_round: int = -1


class Heartbeats:
    """Sends heartbeats to the connected peers, and the cluster's state to the learner.

    Heartbeats are sent every ``heartbeat_s``, and when the state of the run changes.

    Attributes:
        due_at: The time of the next heartbeat, in monotonic seconds.
    """

    def __init__(
        self, node: NodeState, known: KnownProcesses, exchanges: Exchanges, parts: Parts, now: float
    ) -> None:
        self.due_at = now
        self._told = _Urgent()
        self._parts = parts
        self._node = node
        self._known = known
        self._exchanges = exchanges

    def send(self, now: float) -> None:
        """Sends a heartbeat to every connected peer, and the cluster's state to the learner.

        It also schedules the next heartbeat, which comes sooner when the run's budget of
        environment steps is nearly used.
        """
        node = self._node
        known = self._known
        near_end = node.active and known.budget - known.total < END_IS_NEAR_S * known.rate(now)
        heartbeat_s = node.settings.heartbeat_s
        self.due_at = now + (min(NEAR_END_S, heartbeat_s) if near_end else heartbeat_s)
        node.announce = False
        self._parts.tell()
        condition = node.condition()
        entries = known.entries(now)
        for member in node.members:
            heartbeat = Heartbeat(
                session=member.session_out,
                run_id=node.run_id,
                condition=condition,
                processes=entries,
                decision=known.decision,
            )
            node.send(member, heartbeat)
        record = RunRecord(
            run_id=node.run_id,
            rank=node.rank,
            incarnation=node.incarnation,
            counts=known.counts(),
            decision=known.decision,
        )
        node.out.learner(record)
        # The view comes last, so that a learner with a view also knows the run.
        self.send_view(now)

    def send_view_if_changed(self, now: float) -> None:
        """Sends the learner a ``View`` if it may be waiting for something that has changed."""
        if self._urgent(now) != self._told:
            self.send_view(now)

    def _urgent(self, now: float) -> _Urgent:
        node = self._node
        if not (node.shares_batch and node.committed):
            return _Urgent(node.eligible(now))
        distant = {rank for rank, process in self._known.others(now) if process.phase in ACTIVE}
        return _Urgent(
            node.eligible(now),
            tuple((member.rank, member.round) for member in node.reachable(now)),
            self._parts.round.number if self._parts.is_complete(distant, now) else -1,
        )

    def send_view(self, now: float) -> None:
        """Sends the learner a ``View``: the live nodes, and the cluster's steps and returns."""
        node = self._node
        known = self._known
        counters = node.counters
        self._told = self._urgent(now)
        neighbours = node.live()
        live = [member.rank for member in neighbours]
        live += [rank for rank, process in known.others(now) if process.phase in ACTIVE]
        joining = [
            member for member in node.members if member.live and member.condition.phase in STARTING
        ]
        averaged = [member for member in neighbours if node.averaged_with(member, now)]
        own_env_steps = node.published.env_steps if node.published else 0
        episodes = known.episodes(now)
        view = View(
            **self._told._asdict(),
            live=len(live),
            unmet=known.unmet(),
            joining=len(joining),
            first=all(rank > node.rank for rank in live),
            neighbours_live=len(neighbours),
            averaged=len(averaged),
            other_env_steps=known.total - own_env_steps,
            cluster_rate=known.rate(now),
            phase=str(node.phase),
            exchanges=counters["applied"],
            unconfirmed=counters["unconfirmed"],
            rejected=sum(count for name, count in counters.items() if name.startswith("rejected_")),
            distance=self._exchanges.last_distance,
            exchange_p50_s=self._exchanges.median_s,
            bytes_sent=counters["bytes_sent"],
            unknown=now < node.unknown_until,
            return_mean=episodes.return_mean(),
            return_count=episodes.count,
            crashed_share=episodes.crashed_share(),
            return_share=episodes.own_share(known.own_fraction()),
            decides=known.decides(now),
            decision=known.decision,
            finish_reason=node.finish_reason,
        )
        node.out.learner(view)
