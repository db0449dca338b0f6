"""The phases, sessions, liveness and progress of this node and its peers.

This module runs in the proxy thread. ``NodeState`` is the record that all parts of the protocol
share. ``Membership`` holds the peers. These are the neighbours in the topology, and also nodes that
have connected to this node, because their copy of hosts.txt may be newer.

A peer gives three independent signs of life. A session in each direction shows that the connection
works, any message shows that the process runs, and updates show that the learner runs. Times are
monotonic seconds, and are passed as arguments.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, fields
from enum import StrEnum

from zpala.gossip.events import Fatal, Outbox, Payload, Published, SendDown, SendUp
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import Condition, DownMessage, Leave, Round, UpMessage
from zpala.gossip.settings import GossipSettings

# The first updates may take long because of compilation. Before a learner has made this many, it
# doesn't count as stalled, and no node waits for it.
WARM_UPDATES = 10
# After this many unanswered offers in a row, the learner doesn't wait for the peer.
UNANSWERED_MAX = 3
# A learner has stalled if it makes no update for this many of its usual update periods.
STALL_PERIODS = 20
# The status "averaged with 3/3" counts the exchanges within this time, or within three updates of
# either node if they take longer.
AVERAGED_WITHIN_S = 30.0
AVERAGED_WITHIN_UPDATES = 3
# One measured update period counts as at most this multiple of the peer's mean period.
PERIOD_GROWTH = 4.0
# A peer is ignored for this time after a bad snapshot. The time doubles with each further bad
# snapshot, until the peer sends a good one.
QUARANTINE_S = 1.0


class Phase(StrEnum):
    """The stage that a node has reached, from waiting for other nodes to leaving the run."""

    WAITING = "waiting"  # The node waits for other nodes, before the run.
    JOINING = "joining"  # The node copies the state of a running node.
    RUNNING = "running"
    FINISHED = "finished"  # The node has stopped learning, but still averages.
    # The node has finished and agrees with its neighbours. It leaves when they are drained, too.
    DRAINED = "drained"
    LEAVING = "leaving"


ENDED = frozenset({Phase.FINISHED, Phase.DRAINED})
ACTIVE = ENDED | {Phase.RUNNING}


class Liveness(StrEnum):
    """Whether a peer is alive, as far as this node knows."""

    UNKNOWN = "unknown"  # No message of the peer has arrived yet.
    ALIVE = "alive"
    SUSPECT = "suspect"  # The peer has been silent for ``suspect_s``.
    DEAD = "dead"  # The peer has been silent for ``dead_s``.
    LEFT = "left"  # The peer has sent LEAVE. Only a restart brings it back.


@dataclass(slots=True, eq=False)
class ProcessState:
    """This node's record of a peer's liveness, progress and failures. A restart resets it.

    Attributes:
        liveness: Whether the process is alive.
        condition: The progress that it has last reported.
        run_id: The id of its run; empty while it waits for one.
        heard_at: The time of its last message.
        progress_at: The time at which it last reported a new update or phase.
        update_period_s: The running mean of the time between its updates; 0.0 until it is known.
        mixed_version: The highest update count of its parameters that this node has averaged with.
        averaged_at: The time at which this node last averaged with it.
        averaged_at_update: The number of this node's updates at that time.
        unanswered: The number of requests to average in a row that it has left unanswered.
        avoid_until: The time before which this node doesn't ask it to average.
        no_news_wait_s: The current back-off after averaging that brought no newer parameters.
        strikes: The number of times in a row that it has sent invalid parameters.
        has_rounds: Whether it has reported ``round``, its progress with a shared batch.
        held: For its newest rounds, the bit 1 << rank of each part of the batch that it holds.
    """

    liveness: Liveness = Liveness.UNKNOWN
    condition: Condition = field(default_factory=lambda: Condition(phase=Phase.WAITING))
    run_id: bytes = b""
    heard_at: float = 0.0
    progress_at: float = 0.0
    update_period_s: float = 0.0
    mixed_version: int = -1
    averaged_at: float = float("-inf")
    averaged_at_update: float = float("-inf")
    unanswered: int = 0
    avoid_until: float = 0.0
    no_news_wait_s: float = 0.0
    strikes: int = 0
    has_rounds: bool = False
    round: Round = field(default_factory=Round)
    held: dict[int, int] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class Member(ProcessState):
    """One peer: its rank, its current process, and the connections to it.

    Attributes:
        rank: The peer's position in hosts.txt.
        incarnation: The restart number of its process; 0 until a process has been heard of.
        link: The ZeroMQ routing id of the peer's connection to this node; None until accepted.
        session_in: The number that this node gave to the peer in the handshake (HELLO).
        session_out: The number that the peer gave to this node in the handshake; 0 until then.
        quarantined_until: The time until which the peer is ignored for sending invalid parameters.
        hello_at: The time of the next HELLO, while the peer hasn't accepted this node.
        hello_wait_s: The current interval between two HELLOs.
        hello_sent_at: The time of the last HELLO.
        dialled_at: The time at which this node last opened a connection to the peer.
    """

    rank: int = -1
    incarnation: int = 0
    link: bytes | None = None
    session_in: int = 0
    session_out: int = 0
    quarantined_until: float = 0.0
    hello_at: float = 0.0
    hello_wait_s: float = 0.0
    hello_sent_at: float = float("-inf")
    dialled_at: float = float("-inf")

    @property
    def established(self) -> bool:
        """Whether the handshake with the peer has succeeded in both directions."""
        return self.link is not None and self.session_out > 0

    @property
    def live(self) -> bool:
        """Whether the peer has been heard from, and has neither left nor been declared dead."""
        return self.liveness is Liveness.ALIVE or self.liveness is Liveness.SUSPECT


class Membership:
    """Holds this node's peers by rank, and tracks their connections, liveness and progress."""

    def __init__(self, ranks: Iterable[int], settings: GossipSettings, now: float) -> None:
        self._settings = settings
        self._members = {rank: Member(rank=rank) for rank in sorted(ranks)}
        self._links: dict[bytes, Member] = {}
        self._last_event_at = now

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    def __contains__(self, rank: int) -> bool:
        return rank in self._members

    def get(self, rank: int) -> Member | None:
        """Returns the peer with ``rank``, or None if that node is not a peer of this one."""
        return self._members.get(rank)

    def add(self, rank: int) -> Member:
        """Returns the peer with ``rank``, and adds it first if it is new."""
        return self._members.setdefault(rank, Member(rank=rank))

    # ---- sessions --------------------------------------------------------------------------------

    def by_link(self, link: bytes) -> Member | None:
        """Returns the accepted peer on the connection with ZeroMQ routing id ``link``, or None."""
        return self._links.get(link)

    def bind(self, member: Member, link: bytes, session: int) -> int:
        """Records that messages on the incoming connection ``link`` come from ``member``.

        ``link`` is a ZeroMQ routing id, and ``session`` is the number that these messages must
        carry. The peer's previous connection and the link's previous peer are forgotten.

        Returns:
            ``session``, or the peer's existing number if it already uses this connection.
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
        """Forgets the peer's incoming connection, so that it must repeat the handshake."""
        if member.link is not None:
            del self._links[member.link]
            member.link = None

    def reset_process(self, member: Member, incarnation: int, now: float) -> None:
        """Clears a restarted peer's connections, liveness and progress.

        ``incarnation`` is the restart number of its new process.
        """
        self.unbind(member)
        member.session_out = 0
        defaults = ProcessState()
        for state_field in fields(ProcessState):
            setattr(member, state_field.name, getattr(defaults, state_field.name))
        member.incarnation = incarnation
        member.progress_at = now

    # ---- messages from peers ---------------------------------------------------------------------

    def record_message(self, member: Member, now: float) -> Liveness:
        """Marks the peer as alive now, unless it has left; returns its previous liveness."""
        before = member.liveness
        member.heard_at = now
        if before is not Liveness.LEFT:
            member.liveness = Liveness.ALIVE
        return before

    def record_progress(
        self, member: Member, condition: Condition, run_id: bytes, now: float
    ) -> None:
        """Records the progress that ``member`` reports. A report with fewer updates is ignored."""
        before = member.condition
        if condition.updates < before.updates:
            return
        new_updates = condition.updates - before.updates
        if new_updates or condition.phase != before.phase:
            if new_updates and before.updates:
                period = (now - member.progress_at) / new_updates
                weight = 1.0
                if member.update_period_s:
                    # One long hang must not inflate the mean.
                    period = min(period, PERIOD_GROWTH * member.update_period_s)
                    weight = 0.2
                member.update_period_s += weight * (period - member.update_period_s)
            member.progress_at = now
        member.condition = condition
        member.run_id = run_id

    def record_leave(self, member: Member) -> None:
        """Marks the peer as having left the run, so that no more requests are sent to it."""
        member.liveness = Liveness.LEFT
        member.session_out = 0

    # ---- liveness --------------------------------------------------------------------------------

    def detect_pause(self, now: float) -> bool:
        """Restarts the timeouts of all peers if this process was paused.

        Call it at every event. A gap of more than two heartbeats between calls means that *this*
        process was paused, so the peers are not to blame for their silence.

        Returns:
            Whether this process was paused.
        """
        gap = now - self._last_event_at
        self._last_event_at = now
        if gap <= 2 * self._settings.heartbeat_s:
            return False
        for member in self:
            if member.live:
                member.heard_at = now
            member.progress_at = now
        return True

    def update_liveness(self, now: float) -> list[Member]:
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

    def is_stalled(self, member: Member, now: float) -> bool:
        """Returns whether the peer's learner has made no update for too long.

        The peer may still send heartbeats, because they come from its proxy thread.
        """
        limit_s = max(self._settings.stall_s, STALL_PERIODS * member.update_period_s)
        return member.condition.updates >= WARM_UPDATES and now - member.progress_at > limit_s

    def quarantine(self, member: Member, now: float) -> None:
        """Stops averaging with a peer for a while, because it has sent invalid parameters.

        The time doubles with every further case in a row.
        """
        member.quarantined_until = now + QUARANTINE_S * 2 ** min(member.strikes, 10)
        member.strikes += 1

    def can_offer_to(self, member: Member, now: float) -> bool:
        """Returns whether this node can ask the peer to average parameters now.

        The peer must be alive, connected, and training or finished. It must not be blocked after
        invalid parameters or a failed request. The caller checks that both are in the same run, and
        that no averaging is in progress.
        """
        return (
            self.is_reachable(member, now)
            and member.condition.phase in ACTIVE
            and now >= member.avoid_until
        )

    def may_wait_for(self, member: Member, now: float) -> bool:
        """Returns whether the learner may pause until it has averaged with this peer.

        The peer must be healthy, and past its first ``WARM_UPDATES`` updates, which may be slow.
        The caller checks that both are in the same run.
        """
        return member.condition.updates >= WARM_UPDATES and self.is_healthy(member, now)

    def is_healthy(self, member: Member, now: float) -> bool:
        """Returns whether the peer is reachable, still trains, and answers requests to average.

        The peer's run is not compared with this node's.
        """
        return (
            self.is_reachable(member, now)
            and member.condition.phase == Phase.RUNNING
            and not member.condition.finish_reason
            and member.unanswered < UNANSWERED_MAX
            and not self.is_stalled(member, now)
        )

    def is_reachable(self, member: Member, now: float) -> bool:
        """Returns whether the peer is alive, connected, and not blocked for invalid parameters."""
        return (
            member.liveness is Liveness.ALIVE
            and member.established
            and now >= member.quarantined_until
        )


@dataclass(slots=True, kw_only=True)
class NodeState:
    """The state of this node and its run.

    All parts of the protocol read and write it. After every event, ``Protocol`` acts on the
    changes.

    Attributes:
        rank: This node's position in hosts.txt.
        hosts: All nodes in hosts.txt.
        settings: The ``[gossip]`` section of the run's settings.
        incarnation: The restart number of this process; see ``arguments.Identity``.
        members: The peers of this node.
        rng: The protocol's only source of randomness.
        out: The actions that the current event has caused so far.
        phase: The phase of this node in its run.
        run_id: The id of the run; empty in the phase WAITING.
        since: The time at which the phase began.
        version: The number of updates in this node's parameters.
        published: The progress that the learner reported with its last copy of the parameters.
        finish_reason: The reason why the run ends; empty until then.
        learner_waits: Whether the learner is blocked until it has averaged with a peer.
        shares_batch: Whether the nodes collect each batch together; see ``rounds``.
        unknown_until: The time before which this node starts no run, because a peer's hosts.txt
            doesn't list it.
        rejoining: Whether the node is JOINING again to replace its state, while its learner
            continues.
        announce: Whether peers and learner must get this state at once, instead of with the next
            heartbeat.
        changed: Whether the peers to wait for, or the conditions that end the run, may have
            changed.
        halted: Whether ``fail`` has stopped this node.
        counters: The number of times that each event has happened, by name.
    """

    rank: int
    hosts: HostList
    settings: GossipSettings
    incarnation: int
    members: Membership
    rng: random.Random
    out: Outbox = field(default_factory=Outbox)
    phase: Phase = Phase.WAITING
    run_id: bytes = b""
    since: float = 0.0
    version: int = 0
    published: Published | None = None
    finish_reason: str = ""
    learner_waits: bool = False
    shares_batch: bool = False
    unknown_until: float = float("-inf")
    rejoining: bool = False
    announce: bool = False
    changed: bool = True
    halted: bool = False
    counters: Counter[str] = field(default_factory=Counter)

    @property
    def active(self) -> bool:
        """Whether this node learns, or has finished and still averages."""
        return self.phase in ACTIVE

    @property
    def committed(self) -> bool:
        """Whether this node has begun to train in its run, and isn't leaving.

        Unlike ``active``, it stays True while the node replaces its model with a peer's.
        """
        return self.active or self.rejoining

    def enter(self, phase: Phase, now: float) -> None:
        """Switches to ``phase``, and requests an immediate heartbeat to announce it."""
        self.phase = phase
        self.since = now
        self.announce = True

    def name(self, member: Member) -> str:
        """Returns the peer's name in hosts.txt."""
        return self.hosts[member.rank].name

    def send(self, member: Member, message: UpMessage) -> None:
        """Queues a request or heartbeat for the peer; drops it if the handshake is incomplete."""
        if member.session_out:
            self.out.append(SendUp(member.rank, message))

    def answer(self, member: Member, message: DownMessage, payload: Payload | None = None) -> bool:
        """Queues a reply on the peer's incoming connection; returns False if there is none.

        ``payload`` names an array to send with the message.
        """
        if member.link is not None:
            self.out.append(SendDown(member.link, message, payload))
        return member.link is not None

    def leave(self, reason: str) -> None:
        """Sends LEAVE to every connected peer, so that they don't wait for a timeout."""
        for member in self.members:
            self.answer(member, Leave(session=member.session_in, reason=reason))

    def fail(self, exit_code: int, text: str) -> None:
        """Stops this node: tells its peers, and makes its learner exit with the error ``text``."""
        if not self.halted:
            self.halted = True
            self.leave("fatal")
            self.out.learner(Fatal(exit_code=exit_code, text=text))

    def condition(self) -> Condition:
        """Returns this node's phase and training progress, to report them to peers."""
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
        )

    @property
    def updates(self) -> int:
        """The number of updates that the learner has reported."""
        return self.published.updates if self.published else 0

    def averaged_with(self, member: Member, now: float) -> bool:
        """Returns whether this node has recently averaged with the peer."""
        # A node whose simulators are slow or away has had nothing new to average.
        if member.live and self.updates - member.averaged_at_update < AVERAGED_WITHIN_UPDATES:
            return True
        within_s = max(AVERAGED_WITHIN_S, AVERAGED_WITHIN_UPDATES * member.update_period_s)
        return now - member.averaged_at <= within_s

    def live(self) -> list[Member]:
        """Returns the live peers in this run that learn or have finished."""
        run_id = self.run_id
        return [
            member
            for member in self.members
            if member.run_id == run_id and member.live and member.condition.phase in ACTIVE
        ]

    def eligible(self, now: float) -> tuple[int, ...]:
        """Returns the ranks that the learner may wait for when it must average before updating.

        These are the healthy peers in this run that are past their first updates. There are none
        unless this node trains with averaging enabled.
        """
        if self.phase is not Phase.RUNNING or not self.settings.enabled:
            return ()
        run_id = self.run_id
        may_wait_for = self.members.may_wait_for
        ranks = [
            member.rank
            for member in self.members
            if member.run_id == run_id and may_wait_for(member, now)
        ]
        return tuple(ranks)

    def reachable(self, now: float) -> list[Member]:
        """Returns the reachable peers in this run that have reported their progress in a round."""
        return [
            member
            for member in self.members
            if member.has_rounds
            and member.run_id == self.run_id
            and self.members.is_reachable(member, now)
        ]
