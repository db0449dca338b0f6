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

from zpala.gossip.events import INHERITED, RunRecord, View
from zpala.gossip.exchange import Exchanges
from zpala.gossip.logs import FIRST_ROUND_TRIP_S, Logs
from zpala.gossip.membership import Liveness, Member, NodeState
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
from zpala.gossip.phases import ACTIVE, COMMITTED, COPYING, ENDED, EXITING, Phase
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
PHASES_OUTSIDE_RUN = EXITING | {Phase.WAITING}
STARTING = COPYING | {Phase.WAITING}
_TENTHS_PER_S = 10  # Ages in messages count tenths of a second.


@dataclass(slots=True)
class Process:
    """The latest progress and sign of life that this node knows of one process of the run."""

    env_steps: int = 0
    counted: bool = False  # whether any number of env_steps was reported
    phase: str = Phase.WAITING
    version: int = 0
    episodes: EpisodeMeans = NO_EPISODES
    heard_at: float = -math.inf  # The time is by this node's clock.


class KnownProcesses:
    """Tracks the environment steps, episodes and liveness of every process of the run.

    Ended processes stay in the table, because their steps count towards the budget.
    """

    def __init__(self, node: NodeState, budget: int, resumed: RunRecord | None) -> None:
        self.budget = budget
        self.decision = UNDECIDED
        self.total = 0  # The known env_steps of the cluster never exceed the true number.
        self.has_predecessor = False  # whether an earlier process of this rank has trained here
        self._node = node
        self._resumed = resumed
        self._run_id = node.run_id  # The id of the run that the counts belong to.
        self._processes: dict[tuple[int, int], Process] = {}  # The keys are (rank, incarnation).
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
        return self._node.rank, self._node.incarnation

    @property
    def _own_env_steps(self) -> int:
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
        self._processes.setdefault(self._own_key, Process(counted=True))
        self._record_env_steps(self._own_key, env_steps)

    def decide(self, decision: Decision) -> None:
        self.decision = max(self.decision, decision)

    def merge(self, entries: Iterable[ProcessEntry], run_id: bytes, now: float) -> None:
        """Updates the table with the entries that a peer in the run ``run_id`` reports.

        Reports from another run are ignored. If this node or the peer has no run yet, only the
        signs of life of waiting and leaving nodes are used. Otherwise two runs that form at the
        same time would each count the other's nodes, and start.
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
        """Records the last report of ``member`` about itself, optionally with another ``phase``."""
        condition = member.condition
        version = condition.version if not member.run_id else 0
        entry = ProcessEntry(
            rank=member.rank,
            incarnation=member.incarnation,
            env_steps=condition.progress.env_steps,
            age=0,
            phase=phase or condition.phase,
            version=version,
            episodes=condition.progress.episodes,
        )
        self.merge([entry], member.run_id, now)

    def _get_or_add(self, key: tuple[int, int]) -> Process | None:
        """Returns the entry for ``key``, or None if it is missing and the table is full."""
        capacity = max(ENTRIES_MAX, 2 * len(self._node.hosts))
        if key not in self._processes and len(self._processes) >= capacity:
            self._node.counters["counters_refused"] += 1
            return None
        return self._processes.setdefault(key, Process())

    def _record_env_steps(self, key: tuple[int, int], env_steps: int) -> None:
        """Stores a count and updates the total. Lower and impossibly large counts are ignored."""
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
            rank, incarnation = key
            if env_steps and rank == self._node.rank and key != self._own_key and incarnation != INHERITED:
                self.has_predecessor = True

    def _record_sign_of_life(self, entry: ProcessEntry, heard_at: float) -> None:
        """Stores the entry, unless a newer one is known or its node has restarted since."""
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
        """Returns the entries for one heartbeat. Those that don't fit come first in the next."""
        self.set_own(0)
        phase = self._node.phase
        version = self._node.version if phase is Phase.WAITING else 0
        others = [key for key in self._processes if key != self._own_key]
        first = self._cursor % max(1, len(others))
        reported = (others[first:] + others[:first])[: ENTRIES_SENT_MAX - 1]
        self._cursor = first + len(reported)
        own_entry = ProcessEntry(
            *self._own_key,
            env_steps=self._own_env_steps,
            age=0,
            phase=phase,
            version=version,
            episodes=self._node.progress.episodes,
        )
        return own_entry, *(self._entry(key, now) for key in reported)

    def _entry(self, key: tuple[int, int], now: float) -> ProcessEntry:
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
        processes = self._processes.items()
        return tuple((*key, process.env_steps) for key, process in processes if process.counted)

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
            (rank, process) for rank, process in newest if process.heard_at >= since and process.phase not in EXITING
        ]

    def unmet(self) -> tuple[int, ...]:
        """Returns the ranks of the other nodes from which no sign of life has ever arrived."""
        if self._node.hosts.is_meeting:  # Nodes that come and go needn't meet each other.
            return ()
        met = {self._node.rank, *self._newest_incarnations}
        return tuple(host.rank for host in self._node.hosts if host.rank not in met)

    def lost(self, trained_until: float) -> tuple[int, ...]:
        """Returns the ranks that fell silent before they had finished or left, and so may have trained on.

        After ``trained_until``, the silence of a distant node means nothing, because the nodes in between leave.
        """
        node = self._node
        # The news of a distant node takes up to one heartbeat for each hop.
        due_at = trained_until - node.settings.dead_s - len(node.hosts) * node.settings.heartbeat_s
        ranks = []
        for rank, incarnation in sorted(self._newest_incarnations.items()):
            process = self._processes[rank, incarnation]
            member = node.members.get(rank)
            if member is None or member.liveness is Liveness.UNKNOWN:
                is_silent = process.heard_at < due_at
            else:
                is_silent = member.liveness in (Liveness.SUSPECT, Liveness.DEAD)
            if is_silent and process.phase not in ENDED | EXITING:
                ranks.append(rank)
        return tuple(ranks)

    def refused(self) -> tuple[int, ...]:
        """Returns the ranks that had other settings or another run, and have not been heard of in this run since."""
        ranks = []
        for rank, refused_at in sorted(self._node.refused_at.items()):
            incarnation = self._newest_incarnations.get(rank)
            if incarnation is None or self._processes[rank, incarnation].heard_at <= refused_at:
                ranks.append(rank)
        return tuple(ranks)

    def episodes(self, now: float) -> ClusterEpisodes:
        """Returns the means over the last episodes of all live nodes that learn or finished."""
        near = [member.condition.progress.episodes for member in self._node.live()]
        far = [process.episodes for _, process in self.others(now) if process.phase in ACTIVE]
        return ClusterEpisodes([self._node.progress.episodes, *near, *far])

    def all_have_episodes(self, now: float) -> bool:
        """Returns whether every live node, even one about to join, has reported an episode."""
        near = [peer.condition.progress.episodes for peer in self._node.members if peer.live]
        far = [process.episodes for _, process in self.others(now)]
        return all(means.return_count for means in (self._node.progress.episodes, *near, *far))

    def decides(self, now: float) -> bool:
        """Returns whether this node has the lowest rank of all live nodes, even joining ones."""
        ranks = [member.rank for member in self._node.members if member.live]
        ranks += [rank for rank, _ in self.others(now)]
        return self._node.rank < min(ranks, default=math.inf)

    def rate(self, now: float) -> float:
        """Takes a sample of the cluster's env_steps, and returns their rate per second."""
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
        """Returns this process's fraction of the cluster's env_steps in the window of ``rate``."""
        if not self._samples:
            return 1.0
        _, growth_before, own_before = self._samples[0]
        growth = self._growth - growth_before
        return (self._own_env_steps - own_before) / growth if growth else 1.0


class _Urgent(NamedTuple):
    """The fields of a ``View`` that can't wait for the next heartbeat."""

    eligible: tuple[int, ...] = ()
    neighbours_live: int = 0
    joining: int = 0
    rounds: tuple[tuple[int, Round], ...] = ()
    leading: int = -1


class Heartbeats:
    """Sends heartbeats to the connected peers, and the cluster's state to the learner."""

    def __init__(self, node: NodeState, known: KnownProcesses, exchanges: Exchanges, logs: Logs) -> None:
        self.due_at = math.inf
        self._told = _Urgent()
        self._announced: tuple[object, ...] = ()  # the ``_announcement`` of the last heartbeat
        self._trained_until = -math.inf  # the time of the last heartbeat before the end of the run
        self._logs = logs
        self._node = node
        self._known = known
        self._exchanges = exchanges

    @property
    def is_outdated(self) -> bool:
        """Whether the peers need a heartbeat before it is due."""
        return self._announcement() != self._announced

    def _announcement(self) -> tuple[object, ...]:
        node = self._node
        return node.phase, node.run_id, node.finish_reason, node.progress.learns

    def send(self, now: float) -> None:
        node = self._node
        known = self._known
        near_end = node.active and known.budget - known.total < END_IS_NEAR_S * known.rate(now)
        heartbeat_s = node.settings.heartbeat_s
        self.due_at = now + (min(NEAR_END_S, heartbeat_s) if near_end else heartbeat_s)
        self._announced = self._announcement()
        if not node.finish_reason:
            self._trained_until = now
        self._logs.on_heartbeat(bool(known.others(now)))
        condition = node.condition()
        entries = known.entries(now)
        for member in node.members:
            heartbeat = Heartbeat(
                session=member.session_out,
                run_id=node.run_id,
                condition=condition,
                processes=entries,
                decision=known.decision,
                needs_receiver=member.is_needed,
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
        """Sends the learner a ``View`` if one of its urgent fields has changed."""
        if self._urgent(now) != self._told:
            self.send_view(now)

    def _urgent(self, now: float) -> _Urgent:
        node = self._node
        joining = [member for member in node.members if member.live and member.condition.phase in STARTING]
        urgent = _Urgent(eligible=node.eligible(now), neighbours_live=len(node.live_or_drained()), joining=len(joining))
        if not (node.shares_steps and node.committed):
            return urgent
        rounds = [(member.rank, own_round) for member in node.reachable(now) if (own_round := node.round_of(member))]
        # A node that copies a state is not active, but its simulators go on.
        rounds += [(rank, node.rounds[rank].round) for rank, _ in self._known.others(now) if rank in node.rounds]
        leader = node.leader(now)
        return urgent._replace(rounds=tuple(rounds), leading=-1 if leader is None else node.version_of(leader))

    def send_view(self, now: float) -> None:
        node = self._node
        known = self._known
        counters = node.counters
        self._told = self._urgent(now)
        live = {member.rank for member in node.live()}
        # A neighbour that has made updates goes on learning while it copies a state.
        live |= {member.rank for member in node.in_run() if member.live and member.updates}
        live |= {rank for rank, process in known.others(now) if process.phase in COMMITTED}
        averaged = [member for member in node.live_or_drained() if node.averaged_with(member, now)]
        episodes = known.episodes(now)
        view = View(
            **self._told._asdict(),
            live=len(live),
            unmet=known.unmet(),
            lost=known.lost(self._trained_until),
            refused=known.refused(),
            first=all(rank > node.rank for rank in live),
            averaged=len(averaged),
            other_env_steps=known.total - node.progress.env_steps,
            cluster_rate=known.rate(now),
            phase=str(node.phase),
            exchanges=counters["applied"],
            unconfirmed=counters["unconfirmed"],
            rejected=sum(count for name, count in counters.items() if name.startswith("rejected_")),
            distance=self._exchanges.last_distance,
            exchange_p50_s=self._exchanges.median_s,
            round_trip_s=self._logs.round_trip_s or FIRST_ROUND_TRIP_S,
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
