"""The sessions and progress of this node and its peers.

This module runs in the proxy thread. ``LocalNodeState`` is the state that all components of the protocol share.
``Membership`` lists the peers: the nodes that ``overlay_repair`` has dialled, and those that have connected to this
node. While no node is missing, the peers are this node's neighbours in the topology.

A peer's health has three independent indicators. A session in each direction shows that the connection works, any
message shows that the process runs, and new updates show that the learner runs. Times are monotonic seconds, and
are passed as arguments. ``failure_detector`` decides when a peer is dead.
"""

import math
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from enum import StrEnum

from zpala.gossip import messages as m
from zpala.gossip.chunks import ChunkSize
from zpala.gossip.events import ExitWithError, Outbox, PayloadRef, SendReply, SendRequest
from zpala.gossip.hosts import Host, HostList
from zpala.gossip.phases import ACTIVE, COMMITTED, ENDED, LEARNING, TRANSITIONS, Phase, PhaseTrigger
from zpala.gossip.settings import DRAIN_DISTANCE, GossipSettings
from zpala.gossip.slow_peers import SLOW_EXCHANGE_MIN_S, SLOW_SHARE, slow_above_s

# The first updates may take long because of compilation. Before a learner has made this many, it
# doesn't count as stalled, and no node waits for it.
WARM_UPDATES = 10
# A learner has stalled if it makes no update for this many of its usual update periods.
STALL_PERIODS = 20
# The status "averaged with 3/3" counts the exchanges within this time, or within three updates of
# either node or the pause after a slow exchange if those take longer.
AVERAGED_WITHIN_S = 30.0
AVERAGED_WITHIN_UPDATES = 3
# One measured update period counts as at most this multiple of the peer's mean period.
PERIOD_GROWTH = 4.0
# A peer is ignored for this time after it has sent invalid data. The time doubles with each further offence, until
# an exchange with the peer succeeds.
QUARANTINE_S = 1.0
# For this time after a node has copied a model, its donor's return stands in for its own, which is of the old model.
DONOR_RETURN_S = 60.0


class Liveness(StrEnum):
    """Whether a peer is alive, as far as this node knows."""

    UNKNOWN = "unknown"  # No message of the peer has arrived yet.
    ALIVE = "alive"
    SUSPECT = "suspect"  # The peer has been silent for ``suspect_s``.
    DEAD = "dead"  # The peer has been silent for ``dead_s``.
    LEFT = "left"  # The peer has sent LEAVE. Only a restart brings it back.


LIVE = frozenset({Liveness.ALIVE, Liveness.SUSPECT})


@dataclass(slots=True, eq=False)
class PeerProcessState:
    """What this node knows about a peer's current process. A restart of the peer resets all fields."""

    liveness: Liveness = Liveness.UNKNOWN
    reported_state: m.ReportedState = field(default_factory=lambda: m.ReportedState(phase=Phase.WAITING))
    run_id: bytes = b""  # It is empty while the peer waits for a run.
    heard_at: float = 0.0
    progress_at: float = 0.0  # the time at which the peer last reported a new update or phase
    progress_at_update: int = 0  # the number of this node's updates at that time
    update_period_s: float = 0.0  # a running mean; 0.0 until it is known
    mixed_version: int = -1  # the peer's highest version in an exchange with this node
    own_mixed_version: int = -1  # this node's version in the last exchange with the peer
    was_dead: bool = False  # whether the peer has counted as dead since that exchange
    averaged_at: float = -math.inf  # the time of the last exchange with this node
    averaged_at_update: float = -math.inf  # the number of this node's updates at that time
    averaging_s: float = 0.0  # the duration of that exchange
    exchange_s: float = 0.0  # the mean duration of exchanges, failed ones included; 0.0 until it is known
    is_slow: bool = False  # whether exchanges with the peer are slow; see ``slow_peers``
    is_blocked: bool = False  # whether the last exchange or offer has shown that the peer can't average soon
    fetch_s: float = 0.0  # the mean duration of a request for transitions; 0.0 until it is known
    is_slow_source: bool = False  # whether these requests are slow
    chunk_size: ChunkSize = field(default_factory=ChunkSize)
    avoid_until: float = 0.0  # The peer gets no offer before this time.
    stale_backoff_s: float = 0.0  # the back-off after an exchange that brought no newer version
    strikes: int = 0  # the number of consecutive invalid snapshots or log chunks
    has_converged: bool = False  # whether the peer's final parameters are known to be near this node's
    has_drained: bool = False  # whether the peer has left after the final averaging
    # The peer's high-water mark for each log in which it is ahead of this node.
    ahead: dict[m.ExperienceLogId, int] = field(default_factory=dict)
    first_total: int | None = None  # the sum of the peer's high-water marks in its first digest


@dataclass(slots=True, eq=False)
class Member(PeerProcessState):
    """One peer: its rank, its current process, and the connections to it."""

    rank: int = -1
    incarnation: int = 0  # 0 until the first handshake with the peer
    link: bytes | None = None  # the ZeroMQ routing id of its connection, once that is accepted
    session_in: int = 0  # the session that this node gave to the peer
    session_out: int = 0  # the session that the peer gave to this node, or 0
    quarantined_until: float = 0.0
    hello_at: float = 0.0  # the time of the next HELLO, while this node has no session
    hello_wait_s: float = 0.0
    hello_sent_at: float = -math.inf
    dialled_at: float = -math.inf
    connect_by: float = -math.inf  # the deadline for both sessions; a peer that lacks one then counts as missing
    is_expected: bool = False  # whether the peer counts as live until ``connect_by``, even before its first message
    is_needed: bool = True  # whether this node needs the connection
    needs_this_node: bool = True

    def is_connecting(self, now: float) -> bool:
        """Returns whether the handshake is incomplete, and its deadline ``connect_by`` has not passed."""
        return not self.established and now < self.connect_by and self.liveness is not Liveness.LEFT

    @property
    def established(self) -> bool:
        """Whether the handshake has succeeded in both directions, so that each node has a session from the other."""
        return self.link is not None and self.session_out > 0

    @property
    def live(self) -> bool:
        return self.liveness in LIVE

    @property
    def updates(self) -> int:
        return self.reported_state.progress.updates

    @property
    def learns(self) -> bool:
        """Whether the peer makes updates, and offers their results for averaging."""
        return self.reported_state.progress.learns and self.verdict.is_trusted

    @property
    def verdict(self) -> m.Verdict:
        return self.reported_state.standing.verdict

    @property
    def entry(self) -> m.ProcessEntry:
        """The peer's last reported state as an entry of the process table, with age 0 and without env_steps."""
        return m.ProcessEntry(
            self.rank,
            self.incarnation,
            env_steps=0,
            age=0,
            phase=self.reported_state.phase,
            version=0 if self.run_id else self.reported_state.version,
            episodes=self.reported_state.progress.episodes,
            standing=self.reported_state.standing,
            extremes=self.reported_state.progress.extremes,
        )


class Membership:
    """Stores this node's peers by rank, and tracks their connections and progress."""

    def __init__(self, settings: GossipSettings) -> None:
        self._settings = settings
        self._members: dict[int, Member] = {}
        self._links: dict[bytes, Member] = {}

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __contains__(self, rank: int) -> bool:
        return rank in self._members

    def get(self, rank: int) -> Member | None:
        return self._members.get(rank)

    def add(self, rank: int) -> Member:
        """Returns the peer with ``rank``, and adds it first if it is new."""
        return self._members.setdefault(rank, Member(rank=rank))

    def remove(self, member: Member) -> None:
        """Forgets the peer. Components that still have a reference to ``member`` see a peer that has left."""
        self.unbind(member)
        self.record_leave(member)
        del self._members[member.rank]

    # ---- sessions --------------------------------------------------------------------------------

    def by_link(self, link: bytes) -> Member | None:
        return self._links.get(link)

    def bind(self, member: Member, link: bytes, session: int) -> int:
        """Records that the incoming connection ``link`` belongs to the peer ``member``, and returns its session id.

        If the peer already uses this connection, it keeps its session id. Otherwise it gets ``session``.
        """
        if member.link == link:
            return member.session_in
        self.unbind(member)
        other = self._links.get(link)
        if other is not None:
            self.unbind(other)
        member.link = link
        member.session_in = session
        self._links[link] = member
        return session

    def unbind(self, member: Member) -> None:
        """Forgets the peer's incoming connection, so that it must repeat HELLO."""
        if member.link is not None:
            del self._links[member.link]
            member.link = None

    def reset_process(self, member: Member, incarnation: int, now: float) -> None:
        """Clears a restarted peer's sessions, liveness and progress."""
        self.unbind(member)
        member.session_out = 0
        defaults = PeerProcessState()
        for state_field in fields(PeerProcessState):
            setattr(member, state_field.name, getattr(defaults, state_field.name))
        member.incarnation = incarnation
        member.progress_at = now

    def has_connected_peer(self) -> bool:
        return any(member.live and member.established for member in self)

    def is_searching(self, now: float) -> bool:
        """Returns whether the handshake with any peer is still pending."""
        return any(member.is_connecting(now) for member in self)

    # ---- messages from peers ---------------------------------------------------------------------

    def record_progress(self, member: Member, reported_state: m.ReportedState, run_id: bytes, now: float) -> None:
        """Records the training progress that the peer reports. A report with fewer updates than the last is ignored."""
        new_updates = reported_state.progress.updates - member.updates
        if new_updates < 0:
            return
        if new_updates and member.updates:
            period = (now - member.progress_at) / new_updates
            weight = 1.0
            if member.update_period_s:
                # One long hang must not inflate the mean.
                period = min(period, PERIOD_GROWTH * member.update_period_s)
                # The slow first updates must not outweigh the many that follow them.
                weight = max(0.2, new_updates / reported_state.progress.updates)
            member.update_period_s += weight * (period - member.update_period_s)
        if new_updates or reported_state.phase != member.reported_state.phase:
            member.progress_at = now
        member.reported_state = reported_state
        member.run_id = run_id

    def record_leave(self, member: Member) -> None:
        member.liveness = Liveness.LEFT
        member.session_out = 0

    def record_final_exchange(self, member: Member, distance: float) -> None:
        """Updates which peers count as converged, from the parameter distance in an exchange between finished nodes."""
        if distance < DRAIN_DISTANCE:
            member.has_converged = True
        else:  # The exchange has moved this node away from all its neighbours.
            for peer in self:
                peer.has_converged = False

    # ---- faulty learners -------------------------------------------------------------------------

    def is_stalled(self, member: Member, now: float) -> bool:
        """Returns whether the peer's learner hangs, even if the peer's proxy thread still sends heartbeats."""
        return member.updates >= WARM_UPDATES and self.lacks_progress(member, now)

    def lacks_progress(self, member: Member, now: float) -> bool:
        return now - member.progress_at > max(self._settings.dead_s, STALL_PERIODS * member.update_period_s)

    def quarantine(self, member: Member, now: float) -> None:
        member.quarantined_until = now + QUARANTINE_S * 2 ** min(member.strikes, 10)
        member.strikes += 1

    # ---- the caller of these three checks that the peer is in this node's run --------------------

    def is_reachable(self, member: Member, now: float) -> bool:
        return member.liveness is Liveness.ALIVE and member.established and now >= member.quarantined_until

    def can_offer_to(self, member: Member, now: float) -> bool:
        is_active = member.reported_state.phase in ACTIVE and member.learns
        return is_active and self.is_reachable(member, now) and now >= member.avoid_until

    def may_wait_for(self, member: Member, now: float) -> bool:
        return (
            member.updates >= WARM_UPDATES
            and member.learns
            and self.is_reachable(member, now)
            and member.reported_state.phase in LEARNING
            and not member.reported_state.finish_reason
            and not (member.is_slow or member.is_blocked)
            and not self.is_stalled(member, now)
        )


@dataclass(slots=True, kw_only=True)
class LocalNodeState:
    """The state of this node and its run, which all components of the protocol read and write."""

    rank: int
    hosts: HostList
    settings: GossipSettings
    incarnation: int
    members: Membership
    rng: random.Random  # the protocol's only source of randomness
    out: Outbox = field(default_factory=Outbox)
    phase: Phase = Phase.WAITING  # Only ``fire`` changes it.
    started_at: float = 0.0  # the time at which the node began to connect
    since: float = 0.0  # the time at which the phase began
    run_id: bytes = b""  # It is empty in the phase WAITING.
    version: int = 0
    first_version: int = 0  # the version with which this process began to train
    published_version: int | None = None  # the version of the learner's last snapshot
    progress: m.ProcessProgress = m.NO_PROGRESS
    time: m.RunTime = m.NO_TIME  # Only ``run_clock`` changes it.
    standing: m.Standing = m.NO_STANDING  # Only ``plausibility`` changes it.
    donor_return: float = m.UNKNOWN_RETURN  # the ``model_return`` of the last peer whose state this node has loaded
    copied_at: float = -math.inf
    finish_reason: str = ""
    learner_waits: bool = False  # whether the learner is at its staleness limit
    slow_exchange_from: float = math.inf  # the time from which the current exchange counts as slow
    slow_share_used_until: float = -math.inf  # Until then, this node doesn't average with slow peers.
    has_extra_state: bool = False  # whether a state transfer has extra state besides the vectors
    shares_steps: bool = False  # whether the nodes share their transitions; see ``experience_replication``
    rounds: dict[int, m.BatchRoundEntry] = field(default_factory=dict)  # the latest round status of each rank
    unknown_until: float = -math.inf  # Until then, this node starts no run, because a peer's hosts.txt lacks it.
    # The missing ranks that this node must dial before it starts a run without them.
    sought: set[int] = field(default_factory=set)
    counters: Counter[str] = field(default_factory=Counter)

    @property
    def host(self) -> Host:
        return self.hosts[self.rank]

    @property
    def active(self) -> bool:
        """Whether this node is training, or has finished training and still averages parameters with peers."""
        return self.phase in ACTIVE

    @property
    def committed(self) -> bool:
        """Whether this node has started or joined a training run, and so has that run's model."""
        return self.phase in COMMITTED

    @property
    def averages(self) -> bool:
        return self.active and self.settings.enabled and self.progress.learns and self.standing.verdict.is_trusted

    @property
    def round(self) -> m.BatchRoundStatus:
        return self.rounds[self.rank].round if self.rank in self.rounds else m.BatchRoundStatus()

    @property
    def is_learning(self) -> bool:
        return self.phase in LEARNING and not self.finish_reason

    @property
    def announcement(self) -> tuple[object, ...]:
        """The facts about this node whose change triggers an immediate heartbeat."""
        peaks, verdict, _ = self.standing
        has_updated = peaks.learning_rate > 0.0  # A peer can't judge its own updates until it knows another node's.
        return self.phase, self.run_id, self.finish_reason, self.progress.learns, verdict.state, has_updated

    def model_return(self, now: float) -> float:
        """Returns the mean return of this node's last episodes, or that of a recent donor if it is higher."""
        episodes = self.progress.episodes
        own_return = episodes.return_mean if episodes.return_count else m.UNKNOWN_RETURN
        return max(own_return, self.donor_return) if now - self.copied_at < DONOR_RETURN_S else own_return

    def fire(self, trigger: PhaseTrigger, now: float) -> bool:
        """Moves this node to the lifecycle phase that ``TRANSITIONS`` lists for ``trigger``; returns False if none."""
        if trigger not in TRANSITIONS[self.phase]:
            return False
        self.phase = TRANSITIONS[self.phase][trigger]
        self.since = now
        self.sought.clear()
        return True

    def name(self, member: Member) -> str:
        return self.hosts[member.rank].name

    def send(self, member: Member, message: m.UpMessage) -> None:
        """Queues a request or heartbeat for the peer; drops it if no handshake has opened a session with the peer."""
        if member.session_out:
            self.out.append(SendRequest(member.rank, message))

    def answer(self, member: Member, message: m.DownMessage, payload: PayloadRef | None = None) -> bool:
        """Queues a reply on the peer's incoming connection; returns False if there is none."""
        if member.link is not None:
            self.out.append(SendReply(member.link, message, payload))
        return member.link is not None

    def leave(self, reason: str) -> None:
        """Sends LEAVE to every connected peer, so that they don't wait for a timeout."""
        for member in self.members:
            self.answer(member, m.Leave(session=member.session_in, reason=reason))

    def fail(self, exit_code: int, text: str) -> None:
        """Stops this node: tells its peers, and makes its learner exit with the error ``text``."""
        if self.fire(PhaseTrigger.FATAL_ERROR, self.since):  # No timeout counts from the start of HALTED.
            self.leave("fatal")
            self.out.learner(ExitWithError(exit_code=exit_code, text=text))

    def reported_state(self) -> m.ReportedState:
        return m.ReportedState(
            phase=self.phase.value,
            version=self.version if self.published_version is None else self.published_version,
            progress=self.progress,
            finish_reason=self.finish_reason,
            standing=self.standing,
            time=self.time,
        )

    @property
    def averaged_within_s(self) -> float:
        """The seconds for which a parameter exchange counts as recent.

        This is at least three exchange timeouts, because an exchange without progress can last that long.
        """
        return max(AVERAGED_WITHIN_S, 3 * self.settings.exchange_timeout_s)

    def averaged_with(self, member: Member, now: float) -> bool:
        """Returns whether this node has recently averaged parameters with the peer."""
        # A node whose environments are slow or unavailable makes few updates, and so has nothing new to average.
        updates_since = self.progress.updates - member.averaged_at_update
        if member.live and updates_since < AVERAGED_WITHIN_UPDATES:
            return True
        updates_s = AVERAGED_WITHIN_UPDATES * member.update_period_s
        return now - member.averaged_at <= max(self.averaged_within_s, updates_s, 2 * member.averaging_s / SLOW_SHARE)

    def slow_exchange_above_s(self, member: Member | None, now: float) -> float:
        """Returns the duration above which an exchange is slow, compared with the working peers except ``member``."""
        others = [peer for peer in self.reachable(now) if peer is not member and peer.learns]
        working = [peer for peer in others if peer.reported_state.phase in ACTIVE and not self.hangs(peer, now)]
        return slow_above_s([peer.exchange_s for peer in working], SLOW_EXCHANGE_MIN_S)

    def has_used_share(self, member: Member, now: float) -> bool:
        """Returns whether the peer is slow, and slow peers have had their share of this node's training time."""
        return member.is_slow and now < self.slow_share_used_until and self.phase in LEARNING

    def hangs(self, member: Member, now: float) -> bool:
        """Returns whether the peer's learner has stood still for long while this node's has gone on.

        Unlike ``Membership.is_stalled``, this covers the peer's first updates, and a pause of all nodes doesn't count.
        """
        own_updates = self.progress.updates - member.progress_at_update
        return own_updates >= STALL_PERIODS and self.members.lacks_progress(member, now)

    def in_run(self) -> list[Member]:
        """Returns the peers that have this node's run id."""
        return [member for member in self.members if member.run_id == self.run_id]

    def reachable(self, now: float) -> list[Member]:
        return [peer for peer in self.in_run() if self.members.is_reachable(peer, now)]

    def live(self) -> list[Member]:
        """Returns the live peers in this run that are training or have finished training."""
        return [peer for peer in self.in_run() if peer.live and peer.reported_state.phase in ACTIVE]

    def live_or_drained(self) -> list[Member]:
        """Returns the live peers, and at the end of the run also those that have left after the final averaging."""
        return self.live() + [peer for peer in self.in_run() if peer.has_drained and self.finish_reason]

    def has_converged(self) -> bool:
        """Returns whether all live neighbours have finished training, with parameters close to this node's.

        The parameters of a node that may not average don't matter.
        """
        is_trusted = self.standing.verdict.is_trusted
        return all(
            peer.reported_state.phase in ENDED and (peer.has_converged or not (is_trusted and peer.verdict.is_trusted))
            for peer in self.live()
        )

    def eligible(self, now: float) -> tuple[int, ...]:
        """Returns the peer ranks that the learner may wait for when it has made too many updates without averaging."""
        if self.phase not in LEARNING or not self.averages or now >= self.slow_exchange_from:
            return ()
        return tuple(peer.rank for peer in self.in_run() if self.members.may_wait_for(peer, now))

    def round_of(self, member: Member) -> m.BatchRoundStatus | None:
        """Returns the peer's last reported progress in collecting the next update's transitions, if any.

        Reports from before the peer's last restart don't count.
        """
        entry = self.rounds.get(member.rank)
        return entry.round if entry is not None and entry.incarnation == member.incarnation else None

    def version_of(self, member: Member) -> int:
        """Returns the peer's latest known model version, from its last heartbeat or its ``BatchRoundStatus``."""
        return max(member.reported_state.version, (self.round_of(member) or m.BatchRoundStatus()).learned)

    def can_average(self, version: int, other_version: int) -> bool:
        """Returns whether models with these versions may be averaged; always True unless the nodes share transitions.

        Nodes that share their transitions make the same updates, and their versions count the env_steps learned from.
        The versions may differ by at most half a batch, because averaging with an older model would undo progress.
        """
        return not self.shares_steps or 2 * abs(version - other_version) <= self.round.size

    def leader(self, now: float) -> Member | None:
        """Returns the reachable neighbour with the most-trained model. Nodes that only collect data don't count."""
        learners = [peer for peer in self.reachable(now) if peer.learns and peer.reported_state.phase in ACTIVE]
        learners = [peer for peer in learners if not peer.is_slow_source]  # Copying would stall this node.
        return max(learners, key=self.version_of, default=None)
