"""Nodes complete each other's logs, within limits that no peer can move. The tests call ``ExperienceReplicator``
directly.
"""

import random
from collections.abc import Iterable, Iterator

import pytest

from zpala.gossip import codec, experience_replication
from zpala.gossip.events import SendReply, SendRequest, ToLearner, TransitionChunk, TransitionsArrived
from zpala.gossip.experience_replication import DIGEST_INTERVAL_S, LOGS_MAX, ExperienceReplicator
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.membership import Liveness, LocalNodeState, Member, Membership
from zpala.gossip.messages import (
    COUNT_MAX,
    ENTRIES_SENT_MAX,
    STEPS_MAX,
    BatchRoundEntry,
    BatchRoundStatus,
    ExperienceLogDigest,
    ExperienceLogId,
    ExperienceLogLength,
    ReportedState,
    TransitionsData,
    TransitionsRequest,
)
from zpala.gossip.phases import Phase
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import checksum
from zpala.gossip.transition_store import TransitionStore

HOSTS = parse_hosts("\n".join(f"n{rank} 10.0.0.{rank + 1}:5000" for rank in range(6)), "hosts.txt")
OWN_NUMBER = 7
OLD = ExperienceLogId(5, 1)  # the log of a process that has ended


class Node:
    """A node whose steps have two bytes, with sessions to its ``peers``. All its messages pass the codec."""

    def __init__(
        self, rank: int, peers: Iterable[int], chunks: Iterable[TransitionChunk] = (), held_steps: int = 10**6
    ) -> None:
        settings = GossipSettings()
        members = Membership(settings)
        for peer in peers:
            members.add(peer)
        for member in members:
            members.bind(member, bytes([member.rank]), session=1)
            member.session_out = 1
            member.liveness = Liveness.ALIVE
            member.reported_state = ReportedState(phase=Phase.RUNNING)
        self.state = LocalNodeState(
            rank=rank, hosts=HOSTS, settings=settings, incarnation=1, members=members, rng=random.Random(0)
        )
        self.store = TransitionStore(2, held_steps)
        self.logs = ExperienceReplicator(self.state, self.store)
        for chunk in chunks:
            self.store.add(chunk)
        self._seen = self.store.lengths()
        self.logs.on_round(BatchRoundStatus(OWN_NUMBER))
        self.now = 0.0
        self.deliveries: list[list[TransitionChunk]] = []

    def peer(self, rank: int) -> Member:
        return self.state.members.add(rank)

    def advance(self, seconds: float = DIGEST_INTERVAL_S) -> list[SendRequest | SendReply]:
        """Lets time pass, takes the steps that have arrived, and returns the node's messages."""
        self.now += seconds
        self.logs.advance(self.now)
        sent = []
        for action in self.state.out.take():
            if isinstance(action, ToLearner) and isinstance(action.event, TransitionsArrived):
                self.deliveries.append(list(self._read_unseen()))
                self.logs.on_taken()
            elif isinstance(action, SendRequest | SendReply):
                codec.encode(action.message)
                sent.append(action)
        return sent

    def _read_unseen(self) -> Iterator[TransitionChunk]:
        for log, length in self.store.lengths().items():
            while (seen := self._seen.get(log, 0)) < length:
                chunk, serials = self.store.read(log, seen, 10**6)
                self._seen[log] = chunk.first + len(serials)
                yield chunk

    def hear(self, rank: int, lengths: Iterable[tuple[ExperienceLogId, int]], total: int = 0) -> None:
        entries = tuple(ExperienceLogLength(*entry) for entry in lengths)
        digest = ExperienceLogDigest(session=1, run_id=b"", rounds=(), lengths=entries, total=total)
        self.logs.on_digest(self.peer(rank), digest, self.now)

    def receive(self, rank: int, chunk: TransitionChunk, digest: int | None = None) -> None:
        digest = checksum(chunk.data) if digest is None else digest
        header = TransitionsData(session=1, log=chunk.log, first=chunk.first, checksum=digest)
        self.logs.on_data(self.peer(rank), header, memoryview(chunk.data), self.now)

    @property
    def delivered(self) -> list[TransitionChunk]:
        return [chunk for chunks in self.deliveries for chunk in chunks]


def talk(*nodes: Node, turns: int = 10, loses_digests: bool = False) -> None:
    by_rank = {node.state.rank: node for node in nodes}
    for _ in range(turns):
        for node in nodes:
            for action in node.advance():
                target = by_rank[action.rank if isinstance(action, SendRequest) else action.link[0]]
                sender = target.peer(node.state.rank)
                if isinstance(action.message, ExperienceLogDigest) and not loses_digests:
                    target.logs.on_digest(sender, action.message, target.now)
                elif isinstance(action.message, TransitionsRequest):
                    target.logs.on_request(sender, action.message, target.now)
                elif isinstance(action, SendReply) and isinstance(action.message, TransitionsData) and action.payload:
                    target.logs.on_data(sender, action.message, memoryview(action.payload.data), target.now)


def requests(sent: list[SendRequest | SendReply]) -> list[SendRequest]:
    return [
        action for action in sent if isinstance(action, SendRequest) and isinstance(action.message, TransitionsRequest)
    ]


def test_a_new_node_has_all_of_many_logs_in_its_first_delivery() -> None:
    chunks = [
        TransitionChunk(ExperienceLogId(0, number), 0, b"aabb") for number in range(10, 10 + 3 * ENTRIES_SENT_MAX)
    ]
    old, new = Node(0, [1], chunks), Node(1, [0])
    talk(old, new, turns=3 * len(chunks))
    assert new.now > new.state.settings.exchange_timeout_s
    assert sorted(new.deliveries[0]) == chunks


def test_heartbeats_repeat_the_lengths_of_all_logs_in_turn() -> None:
    old, new = Node(0, [1]), Node(1, [0])
    talk(old, new)
    chunks = [TransitionChunk(ExperienceLogId(0, number), 0, b"aa") for number in range(10, 10 + 2 * ENTRIES_SENT_MAX)]
    for chunk in chunks:
        old.receive(1, chunk)
    old.logs.on_round(BatchRoundStatus(OWN_NUMBER))
    talk(old, new, loses_digests=True)
    assert new.delivered == []
    for _ in range(5):  # The fifth is needed because its own log takes a turn, too.
        old.logs.on_heartbeat(has_distant_nodes=False)
        talk(old, new, turns=2 * ENTRIES_SENT_MAX)
    assert sorted(new.delivered) == chunks


def test_steps_from_its_own_disk_dont_end_the_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(experience_replication, "PAYLOAD_BYTES", 4)
    chunk = TransitionChunk(OLD, 0, b"aabbccddee")
    old, new = Node(0, [1], [chunk]), Node(1, [0], [TransitionChunk(ExperienceLogId(1, 1), 0, bytes(100))])
    talk(old, new)
    assert new.deliveries[0] == [chunk]


def test_a_gap_does_not_end_the_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(experience_replication, "PAYLOAD_BYTES", 4)
    chunks = [TransitionChunk(OLD, 0, b"aa"), TransitionChunk(OLD, 2, b"ccddeeff")]
    old, new = Node(0, [1], chunks), Node(1, [0], [TransitionChunk(ExperienceLogId(1, 1), 0, bytes(100))])
    talk(old, new)
    assert new.deliveries[0] == chunks


def test_a_false_total_delays_the_first_delivery_only_until_the_timeout() -> None:
    node = Node(0, [1, 2])
    node.hear(1, [], total=COUNT_MAX)
    for position in range(7):
        node.hear(2, [(OLD, position + 1)])
        assert requests(node.advance(1.0))
        node.receive(2, TransitionChunk(OLD, position, b"aa"))
    assert node.deliveries[0] == [TransitionChunk(OLD, 0, 5 * b"aa")]


def test_the_steps_on_both_sides_of_a_gap_are_passed_on() -> None:
    old, new = (
        Node(0, [1], [TransitionChunk(OLD, 0, b"aabb"), TransitionChunk(OLD, 5, b"ffgg")]),
        Node(1, [0], [TransitionChunk(OLD, 0, b"aa")]),
    )
    talk(old, new)
    old.receive(1, TransitionChunk(OLD, 6, b"gghh"))
    old.logs.on_heartbeat(has_distant_nodes=False)
    talk(old, new)
    assert new.delivered == [
        TransitionChunk(OLD, 1, b"bb"),
        TransitionChunk(OLD, 5, b"ffgg"),
        TransitionChunk(OLD, 7, b"hh"),
    ]


def test_beyond_the_memory_limit_the_steps_that_came_first_go() -> None:
    second, third = ExperienceLogId(5, 2), ExperienceLogId(5, 3)
    chunks = [TransitionChunk(OLD, 0, b"aabb"), TransitionChunk(second, 0, b"ccddee"), TransitionChunk(third, 0, b"ff")]
    old, new = Node(0, [1], chunks, held_steps=3), Node(1, [0])
    talk(old, new)
    assert sorted(new.deliveries[0]) == [
        TransitionChunk(OLD, 2, b""),
        TransitionChunk(second, 1, b"ddee"),
        TransitionChunk(third, 0, b"ff"),
    ]


def test_after_a_timeout_another_peer_is_asked_and_a_late_answer_still_counts() -> None:
    node = Node(0, [1, 2])
    node.hear(1, [(OLD, 2)])
    assert [request.rank for request in requests(node.advance())] == [1]
    node.hear(2, [(OLD, 2)])
    assert requests(node.advance()) == []
    assert [request.rank for request in requests(node.advance(node.state.settings.exchange_timeout_s))] == [2]
    for rank in (1, 2):
        node.receive(rank, TransitionChunk(OLD, 0, b"aabb"))
        node.advance()
        assert node.delivered == [TransitionChunk(OLD, 0, b"aabb")]


def test_the_centre_of_a_star_passes_digests_on_only_if_its_neighbours_have_distant_nodes() -> None:
    centre, left, right = Node(0, [1, 2]), Node(1, [0]), Node(2, [0])
    talk(centre, left, right)
    assert 1 not in right.state.rounds
    right.logs.on_heartbeat(has_distant_nodes=True)
    talk(centre, left, right)
    chunk = TransitionChunk(ExperienceLogId(1, OWN_NUMBER), 0, b"aa")
    left.store.add(chunk)
    left.logs.on_round(BatchRoundStatus(OWN_NUMBER, learned=80))
    talk(centre, left, right)
    assert right.state.rounds[1].round.learned == 80
    assert right.delivered == [chunk]


# ---- hostile peers ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("data", "digest"), [(b"aabb", 1), (b"aab", None)], ids=["checksum", "size"])
def test_damaged_steps_are_rejected_and_their_sender_is_not_asked(data: bytes, digest: int | None) -> None:
    node = Node(0, [1])
    node.hear(1, [(OLD, 2)])
    assert requests(node.advance())
    node.receive(1, TransitionChunk(OLD, 0, data), digest)
    assert requests(node.advance()) == []
    assert node.state.counters["rejected_steps"] == 1
    assert requests(node.advance(10.0))
    assert node.delivered == []


def test_no_peer_writes_into_the_log_or_the_round_of_this_node() -> None:
    own = ExperienceLogId(0, OWN_NUMBER)
    node = Node(0, [1], [TransitionChunk(own, 0, b"aa")])
    entries = tuple(
        BatchRoundEntry(rank, COUNT_MAX, COUNT_MAX, BatchRoundStatus(learned=5)) for rank in (0, len(HOSTS))
    )
    digest = ExperienceLogDigest(session=1, run_id=b"", rounds=entries, lengths=(ExperienceLogLength(own, 9),), total=0)
    node.logs.on_digest(node.peer(1), digest, node.now)
    assert requests(node.advance()) == []
    node.receive(1, TransitionChunk(own, 1, b"xx"))
    node.advance()
    assert node.deliveries == [[]]
    assert [entry.round for entry in node.state.rounds.values()] == [BatchRoundStatus(OWN_NUMBER)]


@pytest.mark.slow
def test_invented_logs_of_the_greatest_length_are_limited_and_fit_into_messages() -> None:
    node = Node(0, [1])
    invented = [ExperienceLogId(1, number) for number in range(5 * LOGS_MAX)]
    node.hear(1, [(log, COUNT_MAX) for log in invented])
    assert len(node.peer(1).ahead) == LOGS_MAX
    node.receive(1, TransitionChunk(invented[0], COUNT_MAX, b"aa"))
    for log in invented:
        node.receive(1, TransitionChunk(log, STEPS_MAX - 1, b"aa"))
    assert sum("run.init_state" in str(action) for action in node.state.out.take()) == 1, "one warning"
    node.logs.on_request(node.peer(1), TransitionsRequest(session=1, log=invented[0], first=COUNT_MAX), node.now)
    totals = {action.message.total for action in node.advance() if isinstance(action.message, ExperienceLogDigest)}
    assert totals == {LOGS_MAX * STEPS_MAX}


@pytest.mark.parametrize("data", [b"", b"aa"])
def test_endless_gaps_take_no_more_memory_than_the_limit(data: bytes) -> None:
    node = Node(0, [1], held_steps=10)
    for position in range(0, 300, 3):
        node.receive(1, TransitionChunk(OLD, position, data))
    assert node.store.length(OLD) >= 297
    assert len(node.store._indices[OLD].positions) <= 10 + 10 // 8
