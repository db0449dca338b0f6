"""Completes this node's copies of all logs of experience from its peers. This module runs in the proxy thread.

A *log* has the steps of one process, as records of equal size whose bytes mean nothing here. It only
grows, so its length says which steps a node has. Every node tells its neighbours these lengths
(LOGS), and asks a random neighbour that is further for the rest (STEPS_REQ, STEPS_DATA). So a step is
passed on in any topology, arrives only once, and outlives the node that has made it.

The same message spreads each node's ``RoundStatus``. All this goes on whatever the learner does, so a node
whose learner is slow or hangs still connects its neighbours.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import islice

from zpala.gossip.events import Chunk, Payload, StepsArrived
from zpala.gossip.membership import Member, NodeState
from zpala.gossip.messages import (
    ENTRIES_SENT_MAX,
    LogDigest,
    LogId,
    LogLength,
    RoundEntry,
    RoundStatus,
    StepsData,
    StepsRequest,
)
from zpala.gossip.snapshots import checksum
from zpala.gossip.store import StepStore

DIGEST_INTERVAL_S = 0.01  # Changes within this time are told in one message.
PAYLOAD_BYTES = 4 * 2**20  # One message has at most this many bytes of steps, or one step.
LOGS_MAX = 2**14  # This limits the memory when a node restarts in a loop, or a peer invents logs.
# The assumed duration of a request before one is measured. It must not be too short: fast simulators
# would then outrun the peers.
FIRST_ROUND_TRIP_S = 0.1
_SMOOTHING = 0.2  # The weight of a new duration in the mean.


@dataclass(frozen=True, slots=True)
class _Request:
    log: LogId
    session: int
    sent_at: float
    length: int  # the length that the peer had told by then


class LogReplicator:
    """Fetches the steps that ``store`` lacks, passes on those that it has, and tells the learner of new ones."""

    def __init__(self, node: NodeState, store: StepStore) -> None:
        self.round_trip_s = 0.0  # the mean duration of a request, or 0 before the first
        self._node = node
        self._store = store
        self._known: dict[LogId, None] = {}  # the logs in the store, in the order in which heartbeats name them
        self._requests: dict[Member, _Request] = {}  # A peer gets one request at a time.
        self._has_undelivered = False
        self._learner_is_ready = True  # It confirms each delivery, so that none pile up if it hangs.
        self._catching_up_until: float | None = math.inf  # None after the first delivery
        self._reached: set[LogId] = set()  # the logs that it has fetched to their end while catching up
        # Dictionaries keep their order, so that a seed always gives the same messages.
        self._untold: dict[LogId, None] = {}
        self._has_changes = False
        self._told_at = -math.inf
        self._has_distant_nodes = False
        self._relays_until = -math.inf  # Until then, a neighbour needs this node to pass on the news of others.

    def deadline(self) -> float:
        digest_at = self._told_at + DIGEST_INTERVAL_S if self._has_changes else math.inf
        timeout_s = self._node.settings.exchange_timeout_s
        return min([digest_at, *(request.sent_at + timeout_s for request in self._requests.values())])

    def on_heartbeat(self, has_distant_nodes: bool) -> None:
        """Repeats some lengths soon, so that a lost message does no harm."""
        for log in list(islice(self._known, ENTRIES_SENT_MAX // 2)):
            self._known[log] = self._known.pop(log)  # The logs take turns.
            self._untold[log] = None
        self._has_distant_nodes = has_distant_nodes
        self._has_changes = True

    # ---- from the learner ------------------------------------------------------------------------

    def on_round(self, own_round: RoundStatus) -> None:
        """Takes the learner's round. The store has its steps, and from the first call on those of the disk."""
        node = self._node
        earlier = node.rounds.get(node.rank)
        for log in self._store.lengths() if earlier is None else [LogId(node.rank, own_round.log)]:
            self._note_growth(log)
        serial = 0 if earlier is None else earlier.serial + 1
        node.rounds[node.rank] = RoundEntry(node.rank, node.incarnation, serial, own_round)
        self._has_changes = True

    def on_taken(self) -> None:
        self._learner_is_ready = True

    # ---- from peers ------------------------------------------------------------------------------

    def on_digest(self, member: Member, digest: LogDigest, now: float) -> None:
        node = self._node
        if digest.has_distant_nodes:
            self._relays_until = now + node.settings.dead_s
        if member.first_total is None:  # It may be new, and then lacks all lengths.
            member.first_total = digest.total
            self._untold |= dict.fromkeys(self._known)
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

    def on_request(self, member: Member, request: StepsRequest) -> None:
        """Sends the requested steps, or the first ones after them that are still held."""
        (_, first, data), _ = self._store.read(request.log, request.first, PAYLOAD_BYTES)
        header = StepsData(session=member.session_in, log=request.log, first=first, checksum=checksum(data))
        if self._node.answer(member, header, Payload("bytes", data=data)):
            self._node.counters["bytes_sent"] += len(data)

    def on_data(self, member: Member, message: StepsData, payload: memoryview | None, now: float) -> None:
        """Keeps steps if their size and checksum are right. Late ones count, too, or a slow link would bring none."""
        log = message.log
        told_length = 0
        if member in self._requests and self._requests[member].log == log:
            told_length = self._requests[member].length
            weight = _SMOOTHING if self.round_trip_s else 1.0
            self.round_trip_s += weight * (now - self._requests.pop(member).sent_at - self.round_trip_s)
        data = bytes(payload or b"")
        if len(data) % self._store.step_bytes or checksum(data) != message.checksum:
            self._node.counters["rejected_steps"] += 1
            self._node.members.quarantine(member, now)
            self._node.out.log("warning", f"{self._node.name(member)} has sent damaged steps")
            return
        length = self._store.length(log)
        if self._accepts(log):
            self._store.add(Chunk(log, message.first, data))
        if not self._accepts(log) or self._store.length(log) == length:
            member.ahead.pop(log, None)
            return
        self._note_growth(log)
        self._has_undelivered = True
        self._has_changes |= now < self._relays_until  # Otherwise all nodes ask the writer itself.
        # The newest steps of a log don't prolong the wait, because they never stop coming.
        if self._catching_up_until is not None and log not in self._reached:
            self._catching_up_until = now + self._node.settings.exchange_timeout_s
            has_room = len(data) + self._store.step_bytes <= PAYLOAD_BYTES
            if has_room and self._store.length(log) >= told_length:  # A piece also ends at a gap.
                self._reached.add(log)

    # ---- after every event -----------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Asks for missing steps, gives the learner those that have arrived, and tells the neighbours."""
        self._ask(now)
        self._deliver(now)
        if self._has_changes and now >= self._told_at + DIGEST_INTERVAL_S:
            self._send_digest(now)

    def _ask(self, now: float) -> None:
        node = self._node
        for member, request in list(self._requests.items()):
            is_overdue = now >= request.sent_at + node.settings.exchange_timeout_s
            if is_overdue or member.session_out != request.session or not node.members.is_reachable(member, now):
                member.ahead.pop(request.log, None)  # Until it tells this length again, others are asked.
                del self._requests[member]
        idle = [peer for peer in node.reachable(now) if peer.ahead and peer not in self._requests]
        requested = {request.log for request in self._requests.values()}
        node.rng.shuffle(idle)
        for member in idle:
            member.ahead = {log: length for log, length in member.ahead.items() if length > self._store.length(log)}
            if missing := [log for log in member.ahead if log not in requested]:
                log = node.rng.choice(missing)
                requested.add(log)
                self._requests[member] = _Request(log, member.session_out, now, member.ahead[log])
                node.send(member, StepsRequest(session=member.session_out, log=log, first=self._store.length(log)))

    def _deliver(self, now: float) -> None:
        """Tells the learner of new steps. The first delivery waits until this node has caught up."""
        if self._catching_up_until is not None:
            self._catching_up_until = min(self._catching_up_until, now + self._node.settings.exchange_timeout_s)
            if now < self._catching_up_until and any(map(self._lacks_steps_of, self._node.live())):
                return
            self._catching_up_until = None
        elif not (self._has_undelivered and self._learner_is_ready):
            return
        self._node.out.learner(StepsArrived())
        self._has_undelivered = False
        self._learner_is_ready = False

    def _lacks_steps_of(self, member: Member) -> bool:
        """Returns whether the peer had further steps when they met. The total covers logs that it has yet to name."""
        total = member.first_total
        return total is None or total > self._store.total or not self._reached.issuperset(member.ahead)

    def _send_digest(self, now: float) -> None:
        node = self._node
        lengths = tuple(LogLength(log, self._store.length(log)) for log in islice(self._untold, ENTRIES_SENT_MAX))
        for log, _ in lengths:
            del self._untold[log]
        rounds = [node.rounds[node.rank]] if node.rank in node.rounds else []
        if now < self._relays_until:
            others = (entry for entry in reversed(node.rounds.values()) if entry.rank != node.rank)
            rounds += islice(others, ENTRIES_SENT_MAX - 1)
        self._has_changes = bool(self._untold)
        self._told_at = now
        for member in node.members:
            digest = LogDigest(
                session=member.session_out,
                run_id=node.run_id,
                rounds=tuple(rounds),
                lengths=lengths,
                total=self._store.total,
                has_distant_nodes=self._has_distant_nodes,
            )
            node.send(member, digest)

    # ---- the logs --------------------------------------------------------------------------------

    def _accepts(self, log: LogId) -> bool:
        """Returns whether a peer may add steps to ``log``."""
        is_own = log == (self._node.rank, self._node.round.log)
        return not is_own and (log in self._known or len(self._known) < LOGS_MAX)

    def _note_growth(self, log: LogId) -> None:
        self._known[log] = self._untold[log] = None
