"""This node and its peers: phases, sessions, liveness and progress, as this node sees them. Runs in the proxy thread.

``NodeState`` is the record that all parts of the protocol share. ``Membership`` holds the peers: the neighbours in the topology, and nodes
that have connected to this node, because their copy of hosts.txt may be newer. Liveness has three independent signs: a session each way
(connection), any message (process), updates (learner). Times are monotonic seconds, passed as arguments.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, fields
from enum import StrEnum

from zpala.gossip.events import Fatal, Outbox, Payload, Published, SendDown, SendUp
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import NO_ROUND, Condition, DownMessage, Leave, Round, UpMessage
from zpala.gossip.settings import GossipSettings

# the first updates may take long (compilation): until then a learner neither stalls nor is waited for
WARM_UPDATES = 10
UNANSWERED_MAX = 3  # unanswered offers in a row; then the learner doesn't wait for the peer
STALL_PERIODS = 20  # a learner that makes no update for so many of its update periods has stalled
# "averaged with 3/3" looks back that far, or three updates of the peer if they take longer
AVERAGED_WITHIN_S = 30.0
# upper bound on one measured update period, as a multiple of the peer's mean period
PERIOD_GROWTH = 4.0
QUARANTINE_S = 1.0  # after a bad snapshot; doubles with each one until the next good one


class Phase(StrEnum):
    """Phase of a node in its run."""

    WAITING = "waiting"  # for other nodes, before the run
    JOINING = "joining"  # copies the state of a running node
    RUNNING = "running"
    FINISHED = "finished"  # has stopped learning, still averages
    DRAINED = "drained"  # finished, and equal to its neighbours; leaves when they are drained too
    LEAVING = "leaving"


ENDED = frozenset({Phase.FINISHED, Phase.DRAINED})
ACTIVE = ENDED | {Phase.RUNNING}


class Liveness(StrEnum):
    UNKNOWN = "unknown"  # never heard of
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"  # sent LEAVE; only a higher incarnation brings it back


@dataclass(slots=True, eq=False)
class ProcessState:
    """What this node knows of a peer's present process. A restart resets it."""

    liveness: Liveness = Liveness.UNKNOWN
    condition: Condition = field(default_factory=lambda: Condition(phase=Phase.WAITING))
    nonce: bytes = b""
    heard_at: float = 0.0
    progress_at: float = 0.0
    update_period_s: float = 0.0  # running mean; 0.0 until known
    mixed_version: int = -1  # its newest version that was averaged with
    averaged_at: float = float("-inf")
    unanswered: int = 0
    avoid_until: float = 0.0
    no_news_wait_s: float = 0.0
    strikes: int = 0


@dataclass(slots=True, eq=False)
class Member(ProcessState):
    """One peer: a line of hosts.txt, its present process, and the connections to it."""

    rank: int = -1
    incarnation: int = 0  # of its process; 0: none has been heard of
    # inbound: its DEALER on this node's ROUTER
    link: bytes | None = None
    session_in: int = 0
    # outbound: this node's DEALER on its ROUTER
    session_out: int = 0  # 0: none
    quarantined_until: float = 0.0
    hello_at: float = 0.0  # next HELLO while there is no outbound session
    hello_wait_s: float = 0.0
    hello_sent_at: float = float("-inf")
    dialled_at: float = float("-inf")

    @property
    def established(self) -> bool:
        """A session each way."""
        return self.link is not None and self.session_out > 0

    def averaged(self, now: float) -> bool:
        return now - self.averaged_at <= max(AVERAGED_WITHIN_S, 3.0 * self.update_period_s)

    @property
    def live(self) -> bool:
        return self.liveness is Liveness.ALIVE or self.liveness is Liveness.SUSPECT


class Membership:
    """The peers of this node: ``ranks``, and those that are added."""

    def __init__(self, ranks: Iterable[int], settings: GossipSettings, now: float) -> None:
        self._settings = settings
        self._members = {rank: Member(rank=rank) for rank in sorted(ranks)}
        self._links: dict[bytes, Member] = {}
        self._seen_at = now

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def __contains__(self, rank: int) -> bool:
        return rank in self._members

    def get(self, rank: int) -> Member | None:
        return self._members.get(rank)

    def add(self, rank: int) -> Member:
        """``rank`` is a peer from now on, if it wasn't."""
        return self._members.setdefault(rank, Member(rank=rank))

    # ---- sessions ---------------------------------------------------------------------------------------------------------------------

    def of_link(self, link: bytes) -> Member | None:
        return self._links.get(link)

    def bind(self, member: Member, link: bytes, session: int) -> int:
        """Its DEALER is ``link``: give it ``session``, or keep the session that the link has. Returns the session in force."""
        if member.link == link:
            return member.session_in
        self.unbind(member)
        other = self._links.get(link)
        if other is not None:
            self.unbind(other)
        member.link, member.session_in = link, session
        self._links[link] = member
        return session

    def unbind(self, member: Member) -> None:
        if member.link is not None:
            del self._links[member.link]
            member.link = None

    def renew(self, member: Member, incarnation: int, now: float) -> None:
        """A new process has this rank: resets everything known of the old one."""
        self.unbind(member)
        member.session_out = 0
        fresh = ProcessState()
        for field_ in fields(ProcessState):
            setattr(member, field_.name, getattr(fresh, field_.name))
        member.incarnation = incarnation
        member.progress_at = now

    # ---- news -------------------------------------------------------------------------------------------------------------------------

    def heard(self, member: Member, now: float) -> Liveness:
        """Any valid message of its present process; returns the liveness before."""
        before = member.liveness
        member.heard_at = now
        if before is not Liveness.LEFT:
            member.liveness = Liveness.ALIVE
        return before

    def learn(self, member: Member, condition: Condition, nonce: bytes, now: float) -> None:
        """Takes the progress that ``member`` reports. Older reports (fewer updates) are ignored."""
        before = member.condition
        if condition.updates < before.updates:
            return
        gained = condition.updates - before.updates
        if gained or condition.phase != before.phase:
            if gained and before.updates:
                period = (now - member.progress_at) / gained
                if member.update_period_s:  # one long hang must not inflate the mean
                    period = min(period, PERIOD_GROWTH * member.update_period_s)
                member.update_period_s += (0.2 if member.update_period_s else 1.0) * (
                    period - member.update_period_s
                )
            member.progress_at = now
        member.condition, member.nonce = condition, nonce

    def left(self, member: Member) -> None:
        member.liveness = Liveness.LEFT
        member.session_out = 0

    # ---- liveness ---------------------------------------------------------------------------------------------------------------------

    def observe(self, now: float) -> bool:
        """Call at every event. A gap of more than two heartbeats means that *this* process was paused: peer timeouts restart."""
        gap, self._seen_at = now - self._seen_at, now
        if gap <= 2 * self._settings.heartbeat_s:
            return False
        for member in self:
            if member.live:
                member.heard_at = now
            member.progress_at = now
        return True

    def judge(self, now: float) -> list[Member]:
        """Marks silent peers as SUSPECT or DEAD; returns the members that changed."""
        changed = []
        for member in self:
            silence = now - member.heard_at
            if member.live and silence > self._settings.suspect_s:
                after = Liveness.DEAD if silence > self._settings.dead_s else Liveness.SUSPECT
                if after is not member.liveness:
                    member.liveness = after
                    changed.append(member)
        return changed

    def stalled(self, member: Member, now: float) -> bool:
        """Its learner counts no updates although its proxy sends heartbeats."""
        limit_s = max(self._settings.stall_s, STALL_PERIODS * member.update_period_s)
        return member.condition.updates >= WARM_UPDATES and now - member.progress_at > limit_s

    def strike(self, member: Member, now: float) -> None:
        """A bad snapshot: no exchange with this peer for a while."""
        member.quarantined_until = now + QUARANTINE_S * 2 ** min(member.strikes, 10)
        member.strikes += 1

    def partner(self, member: Member, now: float) -> bool:
        """Whether an exchange can be offered to it. The caller checks the run and open exchanges."""
        return (
            self._reachable(member, now)
            and member.condition.phase in ACTIVE
            and now >= member.avoid_until
        )

    def holds_gate(self, member: Member, now: float) -> bool:
        """Whether this node's learner may wait for it outside of rounds. The caller checks the run."""
        return member.condition.updates >= WARM_UPDATES and self.is_healthy(member, now)

    def is_healthy(self, member: Member, now: float) -> bool:
        """Whether it trains, and answers offers. The caller checks the run."""
        return (
            self._reachable(member, now)
            and member.condition.phase == Phase.RUNNING
            and not member.condition.finish_reason
            and member.unanswered < UNANSWERED_MAX
            and not self.stalled(member, now)
        )

    def _reachable(self, member: Member, now: float) -> bool:
        return (
            member.liveness is Liveness.ALIVE
            and member.established
            and now >= member.quarantined_until
        )


@dataclass(slots=True, kw_only=True)
class NodeState:
    """This node and its run. All parts of the protocol read it and write it; ``Protocol`` acts on what changed after every event."""

    rank: int
    hosts: HostList
    settings: GossipSettings
    incarnation: int  # of this process
    members: Membership
    rng: random.Random
    out: Outbox = field(default_factory=Outbox)
    phase: Phase = Phase.WAITING
    nonce: bytes = b""  # of the run; empty while WAITING
    since: float = 0.0  # when this phase began
    version: int = 0
    published: Published | None = None
    finish_reason: str = ""
    gate_closed: bool = False  # the learner waits for new parameters
    round: Round = NO_ROUND  # the learner's newest
    # a peer's hosts.txt lacks this node: no run is started before
    unknown_until: float = float("-inf")
    # JOINING again, to replace diverged parameters, while the learner continues
    rejoining: bool = False
    announce: bool = False  # send the state to peers and learner at once, not at the next heartbeat
    changed: bool = True  # the eligible neighbours or the run's end may have changed
    halted: bool = False  # stopped by ``fail``
    counters: Counter[str] = field(default_factory=Counter)  # of whatever happened

    @property
    def active(self) -> bool:
        return self.phase in ACTIVE

    @property
    def committed(self) -> bool:
        """This node has learned in the run ``nonce`` and belongs to no other."""
        return self.active or self.rejoining

    def enter(self, phase: Phase, now: float) -> None:
        self.phase = phase
        self.since = now
        self.announce = True

    def name(self, member: Member) -> str:
        return self.hosts[member.rank].name

    def send(self, member: Member, message: UpMessage) -> None:
        """Sends on this node's DEALER. Without a session nothing is sent."""
        if member.session_out:
            self.out.append(SendUp(member.rank, message))

    def answer(self, member: Member, message: DownMessage, payload: Payload | None = None) -> bool:
        """Sends on this node's ROUTER, in the peer's session; False without one."""
        if member.link is not None:
            self.out.append(SendDown(member.link, message, payload))
        return member.link is not None

    def leave(self, reason: str) -> None:
        """Sends LEAVE to every connected peer, so that they don't wait for a timeout."""
        for member in self.members:
            self.answer(member, Leave(session=member.session_in, reason=reason))

    def fail(self, exit_code: int, text: str) -> None:
        """Stops this node, after LEAVE to its peers and ``Fatal`` to its learner."""
        if not self.halted:
            self.halted = True
            self.leave("fatal")
            self.out.learner(Fatal(exit_code=exit_code, text=text))

    def condition(self) -> Condition:
        """This node's progress, for HELLO, WELCOME and HEARTBEAT."""
        published = self.published
        if published is None:
            return Condition(
                phase=self.phase.value, version=self.version, finish_reason=self.finish_reason
            )
        return Condition(
            phase=self.phase.value,
            updates=published.updates,
            version=published.version,
            env_steps=published.env_steps,
            return_mean=published.return_mean,
            return_count=published.return_count,
            metrics=published.metrics,
            crashes=published.crashes,
            finish_reason=self.finish_reason,
            round=self.round,
            prefers_whole=published.prefers_whole,
        )

    def live(self) -> list[Member]:
        """Live peers of this run that learn or have finished."""
        nonce = self.nonce
        return [
            member
            for member in self.members
            if member.nonce == nonce and member.live and member.condition.phase in ACTIVE
        ]

    def eligible(self, now: float) -> tuple[int, ...]:
        """Lines of the peers that this node's learner may wait for."""
        if self.phase is not Phase.RUNNING or not self.settings.enabled:
            return ()
        nonce, holds_gate = self.nonce, self.members.holds_gate
        return tuple(
            [
                member.rank
                for member in self.members
                if member.nonce == nonce and holds_gate(member, now)
            ]
        )

    def peer_rounds(self, now: float) -> tuple[tuple[int, Round], ...]:
        """Returns the rank and the round of every healthy peer of this run that learns in rounds."""
        if self.phase is not Phase.RUNNING:
            return ()
        in_rounds = [
            member
            for member in self.members
            if member.condition.round != NO_ROUND and member.nonce == self.nonce
        ]
        return tuple(
            [
                (member.rank, member.condition.round)
                for member in in_rounds
                if self.members.is_healthy(member, now)
            ]
        )
