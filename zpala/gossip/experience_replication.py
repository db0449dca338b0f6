"""Replicates the experience logs of all nodes by anti-entropy. This module runs in the proxy thread.

A *log* contains the transitions of one process, as opaque records of equal size. It is append-only, so its length
is a high-water mark that says which transitions a node has. Every node sends its neighbours a digest of its
high-water marks (LOGS), and pulls missing transitions from a random neighbour that is ahead (STEPS_REQ,
STEPS_DATA). So a transition spreads in any topology, arrives only once, and outlives the node that collected it.

The digests also spread each node's ``BatchRoundStatus``. Replication doesn't depend on the learner, so a node whose
learner is slow or hangs still relays between its neighbours. A request asks for one chunk; see ``chunks``.
"""

import math
from dataclasses import dataclass
from itertools import islice

from zpala.gossip.events import PayloadRef, TransitionChunk, TransitionsArrived
from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.messages import (
    ENTRIES_SENT_MAX,
    BatchRoundEntry,
    BatchRoundStatus,
    ExperienceLogDigest,
    ExperienceLogId,
    ExperienceLogLength,
    TransitionsData,
    TransitionsRequest,
)
from zpala.gossip.slow_peers import slow_above_s, smoothed_s
from zpala.gossip.snapshots import checksum
from zpala.gossip.transition_store import TransitionStore

DIGEST_INTERVAL_S = 0.01  # Changes within this time are batched into one digest.
PAYLOAD_BYTES = 4 * 2**20  # The limit on the bytes of transitions in one message. A single transition may exceed it.
LOGS_MAX = 2**14  # This limits the memory when a node restarts in a loop, or a peer invents logs.
# The assumed round-trip time before the first measurement. It must not be too short, or a node with fast
# environments would run ahead of its peers.
FIRST_ROUND_TRIP_S = 0.1
_SMOOTHING = 0.2  # The weight of a new round-trip time in the moving average.


@dataclass(frozen=True, slots=True)
class _Request:
    log: ExperienceLogId
    session: int
    sent_at: float


class ExperienceReplicator:
    """Replicates experience logs, the append-only sequences of the transitions that each process has collected.

    It pulls missing transitions from peers, serves them the stored ones, and notifies the learner of new ones.
    """

    def __init__(self, node: LocalNodeState, store: TransitionStore) -> None:
        self.round_trip_s = 0.0  # a moving average over requests to peers that aren't slow, or 0 before the first
        self.congested_until = -math.inf  # Until then, even the fastest peer is over a chunk behind in this node's log.
        self._served_until = 0  # the offset in this node's log up to which some peer has fetched it
        self._node = node
        self._store = store
        # the logs in the store, in round-robin order for ``on_heartbeat``
        self._known: dict[ExperienceLogId, None] = {}
        self._requests: dict[Member, _Request] = {}  # At most one request per peer is in flight.
        self._has_undelivered = False
        self._learner_is_ready = True  # The learner acknowledges each notification, so that none pile up if it hangs.
        self._catching_up_until: float | None = math.inf  # the deadline of the initial catch-up; None once it is over
        # the logs that were fetched up to their high-water mark during catch-up
        self._reached: set[ExperienceLogId] = set()
        # The high-water mark of each log at its first request during catch-up. A slow link may never reach later ones.
        self._catch_up_lengths: dict[ExperienceLogId, int] = {}
        # The logs to announce in the next digests. A dictionary keeps its order, so a seed always gives the same
        # messages.
        self._unannounced: dict[ExperienceLogId, None] = {}
        self._has_changes = False
        self._digest_sent_at = -math.inf
        self._has_distant_nodes = False
        self._relays_until = -math.inf  # Until then, a neighbour needs this node to relay the updates of other nodes.

    def deadline(self) -> float:
        digest_at = self._digest_sent_at + DIGEST_INTERVAL_S if self._has_changes else math.inf
        timeout_s = self._node.settings.exchange_timeout_s
        return min([digest_at, *(request.sent_at + timeout_s for request in self._requests.values())])

    def on_heartbeat(self, has_distant_nodes: bool) -> None:
        """Schedules the lengths of some experience logs to be announced again, in case a digest was lost."""
        for log in list(islice(self._known, ENTRIES_SENT_MAX // 2)):
            self._known[log] = self._known.pop(log)  # The logs take turns.
            self._unannounced[log] = None
        self._has_distant_nodes = has_distant_nodes
        self._mark_slow_sources()
        self._has_changes = True

    # ---- from the learner ------------------------------------------------------------------------

    def on_round(self, own_round: BatchRoundStatus) -> None:
        """Schedules a digest with the learner's ``BatchRoundStatus`` and the new length of its experience log.

        The first call announces all stored experience logs, because the learner may have loaded some from disk.
        """
        node = self._node
        earlier = node.rounds.get(node.rank)
        for log in self._store.lengths() if earlier is None else [ExperienceLogId(node.rank, own_round.log)]:
            self._note_growth(log)
        serial = 0 if earlier is None else earlier.serial + 1
        node.rounds[node.rank] = BatchRoundEntry(node.rank, node.incarnation, serial, own_round)
        self._has_changes = True

    def on_taken(self) -> None:
        self._learner_is_ready = True

    # ---- from peers ------------------------------------------------------------------------------

    def on_digest(self, member: Member, digest: ExperienceLogDigest, now: float) -> None:
        node = self._node
        if digest.has_distant_nodes:
            self._relays_until = now + node.settings.dead_s
        if member.first_total is None:  # The peer may be new, and then needs all high-water marks.
            member.first_total = digest.total
            self._unannounced |= dict.fromkeys(self._known)
            self._has_changes = True
        for log, length in digest.lengths:
            if length > self._store.length(log) and self._accepts(log) and len(member.ahead) < LOGS_MAX:
                member.ahead[log] = length
        for entry in digest.rounds:
            known = node.rounds.get(entry.rank)
            is_newer = known is None or (entry.incarnation, entry.serial) > (known.incarnation, known.serial)
            if is_newer and entry.rank != node.rank and entry.rank < len(node.hosts):
                node.rounds.pop(entry.rank, None)  # The newest entries come last.
                node.rounds[entry.rank] = entry
                self._has_changes |= now < self._relays_until

    def on_request(self, member: Member, request: TransitionsRequest, now: float) -> None:
        """Sends the requested transitions. If they aren't stored, sends the next stored ones of that experience log."""
        bytes_max = min(request.bytes_max, PAYLOAD_BYTES)
        length = self._store.length(request.log)
        (_, first, data), serials = self._store.read(request.log, request.first, bytes_max)
        stop = first + len(serials)
        # A peer that is still catching up has no slots, and must not pause this node.
        peer_round = self._node.round_of(member)
        if self._is_own(request.log) and stop > self._served_until and peer_round is not None and peer_round.slots:
            self._served_until = stop
            self.congested_until = now + 2 * self._node.settings.chunk_s if stop < length else -math.inf
        header = TransitionsData(session=member.session_in, log=request.log, first=first, checksum=checksum(data))
        if self._node.answer(member, header, PayloadRef("bytes", data=data)):
            self._node.counters["bytes_sent"] += len(data)

    def on_data(self, member: Member, message: TransitionsData, payload: memoryview | None, now: float) -> None:
        """Stores a chunk of transitions if its size and checksum are valid.

        A reply after the timeout is accepted, too, or a slow connection would never deliver anything.
        """
        log = message.log
        data = bytes(payload or b"")
        if member in self._requests and self._requests[member].log == log:
            elapsed_s = now - self._requests.pop(member).sent_at
            member.chunk_size.record(len(data), elapsed_s, self._node.settings.chunk_s)
            self._record_fetch(member, elapsed_s)
            if not member.is_slow_source:
                weight = _SMOOTHING if self.round_trip_s else 1.0
                self.round_trip_s += weight * (elapsed_s - self.round_trip_s)
        if len(data) % self._store.step_bytes or checksum(data) != message.checksum:
            self._node.counters["rejected_steps"] += 1
            self._node.members.quarantine(member, now)
            self._node.out.log("warning", f"{self._node.name(member)} has sent damaged steps")
            return
        length = self._store.length(log)
        if self._accepts(log):
            self._store.add(TransitionChunk(log, message.first, data))
        if not self._accepts(log) or self._store.length(log) == length:
            member.ahead.pop(log, None)
            return
        self._note_growth(log)
        self._has_undelivered = True
        self._has_changes |= now < self._relays_until  # Without relaying, all nodes pull from the log's writer.
        # Once a log has been fetched to its end, its new transitions don't extend the catch-up: they never stop.
        if self._catching_up_until is not None and log not in self._reached:
            self._catching_up_until = now + self._node.settings.exchange_timeout_s
            has_room = len(data) + self._store.step_bytes <= PAYLOAD_BYTES
            # A chunk also ends at a gap in the log, and at the size that suits the link.
            if has_room and self._store.length(log) >= self._catch_up_lengths.get(log, 0):
                self._reached.add(log)

    def _record_fetch(self, member: Member, elapsed_s: float) -> None:
        member.fetch_s = smoothed_s(member.fetch_s, elapsed_s)
        self._mark_slow_sources()

    def _mark_slow_sources(self) -> None:
        """Decides which peers deliver transitions slowly. On a saturated link, a request takes about ``chunk_s``."""
        node = self._node
        min_s = node.settings.chunk_s / 2
        for member in node.members:
            member.is_slow_source = member.fetch_s > min_s and member.fetch_s > slow_above_s(
                [peer.fetch_s for peer in node.live() if peer is not member], min_s
            )

    # ---- after every event -----------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Requests missing transitions, notifies the learner of received ones, and sends a digest if one is due."""
        self._ask(now)
        self._deliver(now)
        if self._has_changes and now >= self._digest_sent_at + DIGEST_INTERVAL_S:
            self._send_digest(now)

    def _ask(self, now: float) -> None:
        node = self._node
        for member, request in list(self._requests.items()):
            is_overdue = now >= request.sent_at + node.settings.exchange_timeout_s
            if is_overdue:
                member.chunk_size.record_timeout()
                self._record_fetch(member, now - request.sent_at)
            if is_overdue or member.session_out != request.session or not node.members.is_reachable(member, now):
                member.ahead.pop(request.log, None)  # Ask other peers until this one announces the log again.
                del self._requests[member]
        idle = [peer for peer in node.reachable(now) if peer.ahead and peer not in self._requests]
        requested = {request.log for request in self._requests.values()}
        node.rng.shuffle(idle)
        for member in idle:
            member.ahead = {log: length for log, length in member.ahead.items() if length > self._store.length(log)}
            missing = [log for log in member.ahead if log not in requested]
            if member.is_slow_source:
                fast_peers = [peer for peer in node.reachable(now) if not peer.is_slow_source]
                missing = [log for log in missing if not any(self._is_ahead(peer, log) for peer in fast_peers)]
            if missing:
                log = node.rng.choice(missing)
                requested.add(log)
                self._request(member, log, now)

    def _is_ahead(self, member: Member, log: ExperienceLogId) -> bool:
        return member.ahead.get(log, 0) > self._store.length(log)

    def _request(self, member: Member, log: ExperienceLogId, now: float) -> None:
        self._requests[member] = _Request(log, member.session_out, now)
        if self._catching_up_until is not None:
            self._catch_up_lengths.setdefault(log, member.ahead[log])
        request = TransitionsRequest(
            session=member.session_out, log=log, first=self._store.length(log), bytes_max=member.chunk_size.nbytes
        )
        self._node.send(member, request)

    def _deliver(self, now: float) -> None:
        """Notifies the learner of new transitions, at first only once this node has caught up with its peers' logs."""
        if self._catching_up_until is not None:
            self._catching_up_until = min(self._catching_up_until, now + self._node.settings.exchange_timeout_s)
            if now < self._catching_up_until and any(map(self._lacks_steps_of, self._node.live())):
                return
            self._catching_up_until = None
        elif not (self._has_undelivered and self._learner_is_ready):
            return
        self._node.out.learner(TransitionsArrived())
        self._has_undelivered = False
        self._learner_is_ready = False

    def _lacks_steps_of(self, member: Member) -> bool:
        """Returns whether this node has yet to catch up with the peer's experience logs.

        The peer's first digest gives the total length of all its logs, even of those that it hasn't announced yet.
        """
        total = member.first_total
        return total is None or total > self._store.total or not self._reached.issuperset(member.ahead)

    def _send_digest(self, now: float) -> None:
        node = self._node
        lengths = tuple(
            ExperienceLogLength(log, self._store.length(log)) for log in islice(self._unannounced, ENTRIES_SENT_MAX)
        )
        for log, _ in lengths:
            del self._unannounced[log]
        rounds = [node.rounds[node.rank]] if node.rank in node.rounds else []
        if now < self._relays_until:
            others = (entry for entry in reversed(node.rounds.values()) if entry.rank != node.rank)
            rounds += islice(others, ENTRIES_SENT_MAX - 1)
        self._has_changes = bool(self._unannounced)
        self._digest_sent_at = now
        for member in node.members:
            digest = ExperienceLogDigest(
                session=member.session_out,
                run_id=node.run_id,
                rounds=tuple(rounds),
                lengths=lengths,
                total=self._store.total,
                has_distant_nodes=self._has_distant_nodes,
            )
            node.send(member, digest)

    # ---- the logs --------------------------------------------------------------------------------

    def _accepts(self, log: ExperienceLogId) -> bool:
        """Returns whether this node accepts a peer's transitions for the experience log ``log``.

        It rejects those for the log that it writes itself, and for a new log if it already stores ``LOGS_MAX`` logs.
        """
        return not self._is_own(log) and (log in self._known or len(self._known) < LOGS_MAX)

    def _is_own(self, log: ExperienceLogId) -> bool:
        return log == (self._node.rank, self._node.round.log)

    def _note_growth(self, log: ExperienceLogId) -> None:
        if log not in self._known and len(self._known) == LOGS_MAX - 1:
            text = (
                f"nodes of this run have started {LOGS_MAX:,} times, so this node ignores the steps of peers that "
                "start later; continue in a new run, with run.init_from and run.init_state"
            )
            self._node.out.log("warning", text)
        self._known[log] = self._unannounced[log] = None
