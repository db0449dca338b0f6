"""Spreads the parts of a shared batch to all nodes. This module runs in the proxy thread.

A *part* has the steps that one node has collected for one round. Its bytes mean nothing here. Every
node tells its neighbours which parts it holds (ROUND), and asks a random holder for each part that
it lacks (PART_REQ, PART_DATA). So a part is passed on in any topology, and arrives only once.

A node holds the parts of the newest two rounds, whatever its own learner does. A node whose learner
is slow or hangs thus still connects its neighbours.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from zpala.gossip.events import PartArrived, Payload
from zpala.gossip.membership import Member, NodeState
from zpala.gossip.messages import HELD_BYTES_MAX, PartData, PartId, PartRequest, Round, RoundNews
from zpala.gossip.snapshots import checksum

NEWS_INTERVAL_S = 0.01  # Changes within this time are told in one message.
# All parts that a node holds may together be this many times as large as the largest one may be.
HELD_SIZES = 8


@dataclass(slots=True)
class _Held:
    columns: int
    data: bytes
    checksum: int
    is_delivered: bool = False  # whether the learner has it


@dataclass(frozen=True, slots=True)
class _Request:
    part: PartId
    session: int
    deadline: float


class Parts:
    """Holds, fetches and passes on the parts of the newest two rounds."""

    def __init__(self, node: NodeState, bytes_max: int) -> None:
        self.round = Round()  # this node's progress
        self._node = node
        self._bytes_max = bytes_max
        self._run_id = node.run_id
        self._held: dict[PartId, _Held] = {}
        self._ranks: dict[int, int] = {}  # for each round, the bit 1 << rank of every held part
        self._newest = 0  # the newest round of which a part has been held
        self._requests: dict[Member, _Request] = {}  # A peer gets one request at a time.
        self._refused: set[PartId] = set()  # Parts that didn't fit into the memory.
        self._has_news = False
        self._told_at = -math.inf

    def deadline(self) -> float:
        news_at = self._told_at + NEWS_INTERVAL_S if self._has_news else math.inf
        return min([news_at, *(request.deadline for request in self._requests.values())])

    def tell(self) -> None:
        """Sends the news soon. Heartbeats call this, too, so that a lost message does no harm."""
        self._has_news = True

    # ---- from the learner ------------------------------------------------------------------------

    def on_progress(self, progress: Round) -> None:
        self._follow_run()
        self.round = progress
        self._has_news = self._node.changed = True
        self._deliver()

    def on_closed(self, number: int, data: bytes) -> None:
        """Takes the learner's own part of the round ``number``."""
        held = _Held(self.round.columns, data, checksum(data), is_delivered=True)
        self._hold(PartId(number, self._node.rank), held)

    # ---- from peers ------------------------------------------------------------------------------

    def on_news(self, member: Member, news: RoundNews) -> None:
        member.round = news.round
        member.has_rounds = True
        member.held = {
            news.newest - age: int.from_bytes(ranks, "little")
            for age, ranks in enumerate(news.held)
            if news.newest >= age
        }
        self._node.changed = True

    def on_request(self, member: Member, request: PartRequest) -> None:
        """Sends a part, or a message without a payload if it is no longer held."""
        held = self._held.get(request.part)
        if held is None:
            self._node.answer(member, PartData(session=member.session_in, part=request.part))
            return
        header = PartData(session=member.session_in, part=request.part, columns=held.columns, checksum=held.checksum)
        if self._node.answer(member, header, Payload("part", data=held.data)):
            self._node.counters["bytes_sent"] += len(held.data)

    def on_data(self, member: Member, message: PartData, payload: memoryview | None, now: float) -> None:
        """Keeps a requested part if its size and checksum are right."""
        request = self._requests.get(member)
        if request is None or request.part != message.part:
            return
        del self._requests[member]
        self._node.changed = True
        if payload is None:
            member.held.pop(message.part.number, None)
            return
        data = bytes(payload)
        if len(data) > self._bytes_max or checksum(data) != message.checksum:
            self._node.counters["rejected_part"] += 1
            self._node.members.quarantine(member, now)
            self._node.out.log("warning", f"{self._node.name(member)} has sent damaged steps")
            return
        self._hold(message.part, _Held(message.columns, data, message.checksum))

    # ---- after every event -----------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Asks for the parts that are missing, and tells the neighbours what has changed."""
        node = self._node
        self._follow_run()
        if node.version > self.round.number:
            self.on_progress(Round(node.version, 0, self.round.columns))
        neighbours = node.reachable(now)
        for member, request in list(self._requests.items()):
            if now >= request.deadline or member.session_out != request.session:
                member.held = {}  # Until its next message, others are asked.
                del self._requests[member]
                node.changed = True
            elif member not in neighbours:
                del self._requests[member]
        idle = [peer for peer in neighbours if peer not in self._requests and any(self._missing(peer))]
        requested = {request.part for request in self._requests.values()}
        node.rng.shuffle(idle)
        for member in idle:
            if missing := [part for part in self._missing(member) if part not in requested]:
                part = node.rng.choice(missing)
                requested.add(part)
                deadline = now + node.settings.exchange_timeout_s
                self._requests[member] = _Request(part, member.session_out, deadline)
                node.send(member, PartRequest(session=member.session_out, part=part))
        if self._has_news and now >= self._told_at + NEWS_INTERVAL_S:
            self._send_news(now)

    def is_complete(self, distant: set[int], now: float) -> bool:
        """Returns whether the learner has closed its part, and no other is expected for its round.

        ``distant`` has the ranks of the live nodes that are no neighbours. Their progress is
        unknown, so their parts are expected if they had one in the round before.
        """
        number = self.round.number
        if number < self._newest - 1:
            return True  # The other nodes no longer hold parts of this round.
        if not self._has_closed():
            return False
        if before := {part.rank for part in self._held if part.number == number - 1}:
            distant = distant & before
        neighbours = self._node.reachable(now)
        expected = {member.rank for member in neighbours if member.round.number == number}
        for member in neighbours:
            expected |= {part.rank for part in self._missing(member) if part.number == number}
        return all(PartId(number, rank) in self._held for rank in expected | distant)

    def leader(self, now: float) -> Member | None:
        """Returns a neighbour that is two rounds ahead of the learner, if that isn't learning.

        The learner has then missed an update, whose parts are gone.
        """
        if self._has_closed():
            return None
        number = self.round.number
        ahead = [member for member in self._node.reachable(now) if member.round.number > number + 1]
        return self._node.rng.choice(ahead) if ahead else None

    def _has_closed(self) -> bool:
        return PartId(self.round.number, self._node.rank) in self._held

    def _follow_run(self) -> None:
        if self._run_id != self._node.run_id:
            self._run_id = self._node.run_id
            self._held.clear()
            self._ranks.clear()
            self._requests.clear()
            self._refused.clear()
            self._newest = 0

    def _missing(self, member: Member) -> Iterator[PartId]:
        """Yields the parts that ``member`` holds and this node wants."""
        oldest = max(self._newest, *member.held, 0) - 1
        for number, ranks in member.held.items():
            wanted = ranks & ~self._ranks.get(number, 0) & ~(1 << self._node.rank)
            wanted &= (1 << len(self._node.hosts)) - 1
            while wanted and number >= oldest:
                rank = wanted.bit_length() - 1
                wanted ^= 1 << rank
                if PartId(number, rank) not in self._refused:
                    yield PartId(number, rank)

    def _hold(self, part: PartId, held: _Held) -> None:
        self._newest = max(self._newest, part.number)
        oldest = self._newest - 1
        self._held = {key: value for key, value in self._held.items() if key.number >= oldest}
        self._ranks = {number: bits for number, bits in self._ranks.items() if number >= oldest}
        self._refused = {key for key in self._refused if key.number >= oldest}
        held_bytes = sum(len(value.data) for value in self._held.values())
        if part.rank != self._node.rank and held_bytes > HELD_SIZES * self._bytes_max:
            self._refused.add(part)
        elif part.number >= oldest:
            self._held[part] = held
            self._ranks[part.number] = self._ranks.get(part.number, 0) | 1 << part.rank
            self._deliver()
        self._has_news = self._node.changed = True

    def _deliver(self) -> None:
        """Gives the learner only the parts near its round, so that none pile up if it hangs."""
        for part, held in self._held.items():
            if not held.is_delivered and abs(part.number - self.round.number) <= 1:
                held.is_delivered = True
                self._node.out.learner(PartArrived(part=part, columns=held.columns, data=held.data))

    def _send_news(self, now: float) -> None:
        self._has_news = False
        self._told_at = now
        size = math.ceil(len(self._node.hosts) / 8)
        held = tuple(
            self._ranks.get(self._newest - age, 0).to_bytes(size, "little")[:HELD_BYTES_MAX] for age in range(2)
        )
        for member in self._node.members:
            news = RoundNews(
                session=member.session_out, run_id=self._run_id, round=self.round, newest=self._newest, held=held
            )
            self._node.send(member, news)
