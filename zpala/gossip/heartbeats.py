"""Heartbeats, which spread the progress and liveness of all nodes. They run in the proxy thread.

A node has sessions only with its neighbours in the topology. So its heartbeats also relay the process table of the
``FailureDetector``, with the env_steps, phase, mean return and last heartbeat of each rank. One heartbeat has
entries for the sender and up to 63 other ranks, in round-robin order. From the table, every node knows which nodes
are ready before the run starts, how many env_steps the cluster has made, how many nodes are live, and the cluster's
mean return.

* A rank has two grow-only counters: the env_steps of its newest process, and the total of all earlier processes.
  Merging takes the maximum, so heartbeats may be lost, duplicated or reordered. No step counts twice. Steps are
  missed only if a node restarts twice, and no node that knows the second process's count has received the first
  process's count.
* Each entry has the age of its rank's last heartbeat, and every hop adds to that age.
* Heartbeats also relay to all nodes the environment arguments that the user's callbacks have set last.

The learner gets the same numbers as a ``ClusterView`` with every heartbeat.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zpala.gossip.absences import Absences
from zpala.gossip.budget import Budget
from zpala.gossip.episode_statistics import ClusterEpisodeMeans
from zpala.gossip.events import ClusterView, RunStepCounts
from zpala.gossip.exchange import ExchangeCoordinator
from zpala.gossip.experience_replication import FIRST_ROUND_TRIP_S, ExperienceReplicator
from zpala.gossip.extremes import find_record
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.membership import LocalNodeState
from zpala.gossip.messages import (
    AGE_UNIT_S,
    AGE_UNKNOWN,
    COUNT_MAX,
    ENTRIES_SENT_MAX,
    NO_STANDING,
    UNDECIDED,
    BatchRoundStatus,
    EnvArgsUpdate,
    Heartbeat,
    ProcessEntry,
    Verdict,
)
from zpala.gossip.phases import ACTIVE, COMMITTED, COPYING, EXITING, TRANSITIONS, Phase
from zpala.gossip.plausibility import Plausibility

# The largest count of one rank. The sum over 2**16 ranks still fits into 64 bits.
ENV_STEPS_MAX = 2**46
REFUTATION_MAX = 2**20  # The largest increment of an incarnation in ``set_own``. Clocks count nanoseconds.
# The cluster's rate is measured over RATE_WINDOW_S, or over RATE_WINDOW_UPDATES updates if they
# take longer. env_steps are counted once per update, so a shorter window sees none or too many.
RATE_WINDOW_S = 5.0
RATE_WINDOW_UPDATES = 4
RATE_SAMPLE_S = 0.1
# When the rest of the budget takes less than END_IS_NEAR_S, heartbeats are sent every NEAR_END_S.
END_IS_NEAR_S = 2.0
NEAR_END_S = 0.1
PHASES_OUTSIDE_RUN = EXITING | {Phase.WAITING}
STARTING = COPYING | {Phase.WAITING}


class ProcessTable:
    """Merges and relays the gossiped table of each rank's newest process, with its progress and last heartbeat.

    It also aggregates the cluster's env_steps and episode statistics.
    """

    def __init__(
        self, node: LocalNodeState, detector: FailureDetector, budget: Budget, resumed: RunStepCounts | None
    ) -> None:
        self.budget = budget
        self.decision = UNDECIDED
        self.total = 0  # the cluster's known env_steps, a lower bound on the true number
        self._node = node
        self.detector = detector
        self._processes = detector.processes
        self._resumed = resumed
        self._run_id = node.run_id  # The id of the run that the counts belong to.
        self._own_env_steps = 0
        self._incarnation = node.incarnation  # this process's incarnation in the table; see ``set_own``
        self._reaped_env_steps = 0  # the env_steps that this process has made under earlier incarnations
        self._cursor = 0  # The next heartbeat reports the processes from this position on.
        self._growth = 0  # The env_steps by which known counts have grown.
        # ``rate`` keeps samples of (time, growth, env_steps of this process).
        self._samples: deque[tuple[float, int, int]] = deque()
        # The time at which ``rate`` last saw this process's env_steps change, and their number.
        self._last_update: tuple[float, int] | None = None
        self._window_s = math.inf  # The duration of an update is unknown before the first one.
        self.set_own(0)

    @property
    def has_predecessor(self) -> bool:
        """Whether an earlier process of this rank has trained in this run."""
        return self._processes[self._node.rank].entry.total_env_steps > self._own_env_steps

    @property
    def fraction(self) -> float:
        """The share of its budget that the run has used."""
        return self.budget.fraction(self.total, self._node.time)

    def follow_run(self) -> None:
        """Resets the process table if this node's run id has changed.

        The env_steps counts start from 0, or from this node's checkpoint of the new run. If this node had no run
        before, the table keeps the nodes that this node heard of while waiting.
        """
        if self._node.run_id == self._run_id:
            return
        if self._run_id:
            self._processes.clear()
            self._samples.clear()
            self.total = self._growth = self._own_env_steps = self._reaped_env_steps = 0
            self.decision = UNDECIDED
            self.set_own(0)
        self._run_id = self._node.run_id
        if self._resumed is not None and self._resumed.run_id == self._run_id:
            self.decide(self._resumed.decision)
            earlier = Counter[int]()
            for rank, incarnation, env_steps in sorted(self._resumed.counts):
                self._record_env_steps(ProcessEntry(rank, incarnation, env_steps, earlier_env_steps=earlier[rank]))
                earlier[rank] += env_steps

    # ---- from other nodes ------------------------------------------------------------------------

    def set_own(self, env_steps: int) -> None:
        """Records the env_steps of this process in the process table.

        If the clock was set back, an earlier process of this rank has a higher incarnation, and its entry would
        supersede this process's. So this process refutes that entry with a still higher incarnation, as a node does
        in HashiCorp's memberlist. The increment is random: two processes that refute the same entry must get
        different incarnations, or only the larger of their counts would remain.
        """
        node = self._node
        newest = self.detector.newest(node.rank, self._incarnation).entry.incarnation
        if max(newest, node.incarnation) > self._incarnation:
            self._incarnation = min(max(newest + node.rng.randrange(1, REFUTATION_MAX), node.incarnation), COUNT_MAX)
            self._reaped_env_steps = self._own_env_steps
        self._own_env_steps = max(self._own_env_steps, env_steps)
        self._record_env_steps(ProcessEntry(node.rank, self._incarnation, self._own_env_steps - self._reaped_env_steps))

    def decide(self, decision: EnvArgsUpdate) -> None:
        self.decision = max(self.decision, decision)

    def merge(self, entries: Iterable[ProcessEntry], run_id: bytes, now: float) -> None:
        """Merges into the process table the entries that a peer in the run ``run_id`` reports."""
        own_key = self._node.rank, self._incarnation
        for entry in entries:
            if run_id and run_id == self._run_id:
                # A peer's count of this process is stale, but its total of this rank's earlier processes may be higher.
                self._record_env_steps(entry._replace(env_steps=0) if entry[:2] == own_key else entry)
            self.record_heartbeat(entry, run_id, now)

    def _record_env_steps(self, entry: ProcessEntry) -> None:
        """Stores the entry's env_steps counts, and updates the cluster's total.

        Counts that are lower than the known ones, or impossibly large, are ignored.
        """
        process = self.detector.newest(entry.rank, entry.incarnation)
        known = process.entry
        is_reaped = entry.incarnation < known.incarnation
        env_steps = known.env_steps if is_reaped else max(known.env_steps, entry.env_steps)
        earlier = max(known.earlier_env_steps, entry.total_env_steps if is_reaped else entry.earlier_env_steps)
        if earlier + env_steps > ENV_STEPS_MAX:
            self._node.counters["counters_refused"] += 1
            return
        process.entry = known._replace(env_steps=env_steps, earlier_env_steps=earlier)
        self.total += earlier + env_steps - known.total_env_steps
        if process.counted:  # The first known count is not growth.
            self._growth += env_steps - known.env_steps
        process.counted |= not is_reaped

    def record_heartbeat(self, entry: ProcessEntry, run_id: bytes, now: float) -> None:
        """Passes a process table entry to the failure detector. A peer in the run ``run_id`` has reported the entry.

        Reports from another run are ignored. If this node or the peer has no run yet, only the entries of waiting and
        leaving nodes are used. Otherwise two runs that form at the same time would each count the other's nodes, and
        start.
        """
        if run_id and self._run_id:
            is_relevant = run_id == self._run_id and entry.phase in TRANSITIONS
        else:
            is_relevant = entry.phase in PHASES_OUTSIDE_RUN
        if is_relevant and entry.age < AGE_UNKNOWN and entry.rank != self._node.rank:
            self.detector.record_entry(entry, now)

    # ---- to other nodes --------------------------------------------------------------------------

    def entries(self, now: float) -> tuple[ProcessEntry, ...]:
        """Returns the process table's entries for one heartbeat. Entries that don't fit come first in the next one."""
        self.set_own(0)
        node = self._node
        others = [rank for rank in self._processes if rank != node.rank]
        first = self._cursor % max(1, len(others))
        reported = (others[first:] + others[:first])[: ENTRIES_SENT_MAX - 1]
        self._cursor = first + len(reported)
        own_entry = self._entry(node.rank, now)._replace(
            age=0,
            phase=node.phase,
            version=node.version if node.phase is Phase.WAITING else 0,
            episodes=node.progress.episodes,
            standing=node.standing,
            extremes=node.progress.extremes,
        )
        return own_entry, *(self._entry(rank, now) for rank in reported)

    def _entry(self, rank: int, now: float) -> ProcessEntry:
        process = self._processes[rank]
        age = min(max(0.0, now - process.heard_at) / AGE_UNIT_S, AGE_UNKNOWN)
        return process.entry._replace(age=math.ceil(age))

    def step_counts(self) -> RunStepCounts:
        """Returns all ranks' env_steps, and the environment arguments that a callback set last, for checkpoints."""
        entries = [process.entry for process in self._processes.values()]
        earlier = [(entry.rank, 0, entry.earlier_env_steps) for entry in entries if entry.earlier_env_steps]
        newest = [(entry.rank, entry.incarnation, entry.env_steps) for entry in entries if entry.total_env_steps]
        return RunStepCounts(
            run_id=self._node.run_id,
            rank=self._node.rank,
            incarnation=self._incarnation,
            counts=(*earlier, *newest),
            decision=self.decision,
            reaped_env_steps=self._reaped_env_steps,
            has_predecessor=self.has_predecessor,
        )

    # ---- for this node ---------------------------------------------------------------------------

    def episodes(self, now: float) -> ClusterEpisodeMeans:
        """Returns the means over the last episodes of all live nodes that are training or have finished training.

        Nodes that may not decide don't count, unless there are no others.
        """
        node = self._node
        entries = [entry for entry in self.detector.live(node.in_run(), now) if entry.phase in ACTIVE]
        means = {node.rank: node.progress.episodes} | {entry.rank: entry.episodes for entry in entries}
        return ClusterEpisodeMeans([means[rank] for rank in self._deciding(entries, now)])

    def _deciding(self, entries: Sequence[ProcessEntry], now: float) -> list[int]:
        """Returns the ranks of this node and ``entries`` without a strike, a suspicion or unusual rewards, or all."""
        node = self._node
        unusual_rank = find_record("reward", node, self.detector, now).unusual_rank
        standings = {node.rank: node.standing} | {entry.rank: entry.standing for entry in entries}
        ranks = [rank for rank, standing in standings.items() if standing.verdict.may_decide and rank != unusual_rank]
        return ranks or list(standings)

    def all_have_episodes(self, now: float) -> bool:
        """Returns whether every live node, even one about to join, has reported an episode."""
        means = [entry.episodes for entry in self.detector.live(self._node.members, now)]
        return all(episodes.return_count for episodes in (self._node.progress.episodes, *means))

    def decides(self, now: float) -> bool:
        """Returns whether this node's user callbacks set the environment arguments for all nodes.

        The ``first_rank`` of the live nodes does so, even if it is still joining.
        """
        return self.first_rank(self.detector.live(self._node.members, now), now) == self._node.rank

    def first_rank(self, entries: Sequence[ProcessEntry], now: float) -> int:
        """Returns the lowest rank among this node and ``entries``. A node that is unlike the others comes last."""
        return min(self._deciding(entries, now))

    def rate(self, now: float) -> float:
        """Records the cluster's current count of env_steps, and returns the cluster's recent env_steps per second."""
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
        """Returns this process's fraction of the cluster's env_steps, over the time window that ``rate`` measures."""
        if not self._samples:
            return 1.0
        _, growth_before, own_before = self._samples[0]
        growth = self._growth - growth_before
        return (self._own_env_steps - own_before) / growth if growth else 1.0


class _Urgent(NamedTuple):
    """The fields of a ``ClusterView`` whose changes the learner gets at once, instead of at the next heartbeat."""

    eligible: tuple[int, ...] = ()
    neighbours_live: int = 0
    joining: int = 0
    rounds: tuple[tuple[int, BatchRoundStatus], ...] = ()
    leading: int = -1
    verdict: Verdict = NO_STANDING.verdict
    slow_sources: tuple[int, ...] = ()
    congested: bool = False


class Heartbeats:
    """Sends heartbeats to the connected peers, and the cluster's state to the learner."""

    def __init__(
        self,
        node: LocalNodeState,
        known: ProcessTable,
        exchanges: ExchangeCoordinator,
        logs: ExperienceReplicator,
        plausibility: Plausibility,
        absences: Absences,
    ) -> None:
        self.due_at = math.inf
        self.live_nodes = 1  # the number of live nodes in the last view, including this one
        self._sent_urgent = _Urgent()
        self.announced: tuple[object, ...] = ()  # the ``LocalNodeState.announcement`` of the last heartbeat
        self._absences = absences
        self._logs = logs
        self._plausibility = plausibility
        self._node = node
        self._known = known
        self._detector = known.detector
        self._exchanges = exchanges

    def send(self, now: float) -> None:
        node = self._node
        known = self._known
        near_end = node.active and known.budget.expected_s(known.total, node.time, known.rate(now)) < END_IS_NEAR_S
        heartbeat_s = node.settings.heartbeat_s
        self.due_at = now + (min(NEAR_END_S, heartbeat_s) if near_end else heartbeat_s)
        self.announced = node.announcement
        if not node.finish_reason:
            self._absences.trained_until = now
        self._logs.on_heartbeat(bool(self._detector.others(now)))
        reported_state = node.reported_state()
        entries = known.entries(now)
        for member in node.members:
            heartbeat = Heartbeat(
                session=member.session_out,
                run_id=node.run_id,
                reported_state=reported_state,
                processes=entries,
                decision=known.decision,
                needs_receiver=member.is_needed,
            )
            node.send(member, heartbeat)
        node.out.learner(known.step_counts())
        # The view is sent last, so that a learner with a view also has the run's id and counts.
        self.send_view(now)

    def send_view_if_changed(self, now: float) -> None:
        """Sends the learner a ``ClusterView`` at once, if one of the fields listed in ``_Urgent`` has changed."""
        if self._urgent(now) != self._sent_urgent:
            self.send_view(now)

    def _urgent(self, now: float) -> _Urgent:
        node = self._node
        joining = [member for member in node.members if member.live and member.reported_state.phase in STARTING]
        urgent = _Urgent(
            eligible=node.eligible(now),
            neighbours_live=len(node.live_or_drained()),
            joining=len(joining),
            verdict=node.standing.verdict,
        )
        if not (node.shares_steps and node.committed):
            return urgent
        rounds = [(member.rank, own_round) for member in node.reachable(now) if (own_round := node.round_of(member))]
        # A node that loads a peer's state is not ACTIVE, but it still collects transitions, so its round counts.
        rounds += [(rank, node.rounds[rank].round) for rank, *_ in self._detector.others(now) if rank in node.rounds]
        leader = node.leader(now)
        return urgent._replace(
            rounds=tuple(rounds),
            leading=-1 if leader is None else node.version_of(leader),
            slow_sources=tuple(member.rank for member in node.members if member.is_slow_source),
            congested=now < self._logs.congested_until,
        )

    def send_view(self, now: float) -> None:
        node = self._node
        known = self._known
        counters = node.counters
        self._sent_urgent = self._urgent(now)
        live = [entry for entry in self._detector.live(node.in_run(), now) if entry.phase in COMMITTED]
        self.live_nodes = len(live) + 1
        averaged = [member for member in node.live_or_drained() if node.averaged_with(member, now)]
        episodes = known.episodes(now)
        self._plausibility.collect_verdicts(now)
        view = ClusterView(
            **self._sent_urgent._asdict(),
            live=len(live),
            unmet=self._absences.unmet(),
            absences=self._absences.current(now),
            lowest_rank=known.first_rank(live, now),
            averaged=len(averaged),
            other_env_steps=known.total - node.progress.env_steps,
            cluster_rate=known.rate(now),
            time=node.time,
            phase=str(node.phase),
            exchanges=counters["applied"],
            unconfirmed=counters["unconfirmed"],
            rejected=sum(count for name, count in counters.items() if name.startswith("rejected_")),
            outdated=counters["outdated"],
            suspicions=counters["suspicions"],
            verdicts=tuple(sorted(self._plausibility.verdicts)),
            has_unusual_rewards=find_record("reward", node, self._detector, now).unusual_rank == node.rank,
            observation_limit=find_record("observation", node, self._detector, now).limit,
            largest_step=self._plausibility.largest_step,
            distance=self._exchanges.last_distance,
            exchange_p50_s=self._exchanges.median_s,
            round_trip_s=self._logs.round_trip_s or FIRST_ROUND_TRIP_S,
            bytes_sent=counters["bytes_sent"],
            state_bytes=counters["state_bytes_max"],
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
