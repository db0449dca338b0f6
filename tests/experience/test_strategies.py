"""The decisions of one node about its rounds, from hand-made steps and views."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, cast

import pytest

from zpala.experience.progress import Progress
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.pending_steps import ALL_COLUMNS, ConsumerOffsets, LoggedStep
from zpala.experience.strategies.shared_batch import POLICY_AGE_MAX, SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.sharing import RoundAction, SharingStrategy
from zpala.experience.strategies.strategy import GossipLink, RoundSettings, Strategy
from zpala.gossip import codec
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import COUNT_MAX, LogDigest, LogId, RoundEntry, RoundStatus

SIZE = 4
BUDGET = 10**6
WAIT_S = 5.0
RULES = RoundSettings(num_steps=SIZE, columns=1, shortest=1, size_max=100, wait_s=WAIT_S)
OWN, PEER, GONE = LogId(1, 1), LogId(0, 1), LogId(2, 1)


@dataclass
class Clock:
    now: float = 0.0

    def __call__(self) -> float:
        return self.now


class NoPeers:
    """Has the part of a ``GossipLink`` that ``commit`` needs. tests/gossip/test_rounds.py runs the ways with a whole
    one.
    """

    view = ClusterView()

    def updated(self, version: int) -> None: ...


class NoScaling:
    def begin(self, link: GossipLink) -> float:
        return 1.0

    def end(self) -> None: ...

    def restart(self) -> None: ...


LINK = cast(GossipLink, NoPeers())


def shared_batch(**changes: Any) -> SharedBatch:
    return SharedBatch(replace(RULES, **changes), OWN, 1, Progress(BUDGET), Clock())


def shared_replay() -> SharedReplay:
    return SharedReplay(RULES, OWN, 1, Progress(BUDGET), Clock())


def decide(way: SharingStrategy, now: float) -> RoundAction:
    cast(Clock, way._clock).now = now
    return way.decide()


def add(way: Strategy, log: LogId, count: int, version: int | None = None, column: int = 0) -> None:
    """Appends steps to ``log``. By default, the current model has chosen their actions."""
    first = way.steps.lengths[log]
    version = way.progress.learned if version is None else version
    way.add(
        log, first + count, [(column, LoggedStep(position, version, b"")) for position in range(first, first + count)]
    )


def see(way: SharingStrategy, leading: int | None = None, **fields: int) -> None:
    """Shows one live peer, whose ``RoundStatus`` has these ``fields``."""
    peer = RoundStatus(PEER.number, columns=1)._replace(**fields)
    way.see(ClusterView(rounds=((PEER.rank, peer),), leading=peer.learned if leading is None else leading, live=1))


def learn(way: Strategy) -> dict[LogId, list[int]]:
    """Makes an update, and returns the positions of its steps."""
    batch = way.batch()
    way.commit(batch, LINK, 0.0)
    return {log: [step.position for step in steps] for (log, _), steps in batch.items()}


def marks(learned: int, logs: Iterable[tuple[LogId, int]] = ()) -> ConsumerOffsets:
    return ConsumerOffsets(learned=learned, logs=[(log, {ALL_COLUMNS: position}) for log, position in logs])


def test_a_batch_waits_for_the_closed_steps_of_a_peer_and_surplus_ones_enter_the_next() -> None:
    way = shared_batch()
    see(way)
    add(way, OWN, 2)
    add(way, PEER, 2)
    assert decide(way, 0.0) is RoundAction.WAIT
    add(way, OWN, 1)
    see(way, closed=SIZE, closed_at=3)
    assert decide(way, 0.1) is RoundAction.WAIT
    add(way, PEER, 1)
    assert decide(way, 0.2) is RoundAction.UPDATE
    assert learn(way) == {PEER: [0, 1, 2], OWN: [0]}
    add(way, PEER, 3)
    assert learn(way) == {PEER: [3, 4], OWN: [1, 2]}


def test_a_node_closes_its_round_when_a_peer_has() -> None:
    way = shared_batch()
    add(way, OWN, 1)
    see(way, closed=SIZE, closed_at=3)
    decide(way, 0.0)
    add(way, OWN, 1)
    assert way.news() == RoundStatus(OWN.number, 1, 0, SIZE, closed=SIZE, closed_at=1)
    assert way.news(is_overdue=True) is None


def test_a_peer_that_never_closes_costs_one_wait() -> None:
    way = shared_batch()
    see(way)
    add(way, OWN, 2 * SIZE)
    assert [decide(way, now) for now in (0.0, WAIT_S - 0.1, WAIT_S)] == [*2 * [RoundAction.WAIT], RoundAction.UPDATE]
    learn(way)
    assert decide(way, WAIT_S) is RoundAction.UPDATE


def test_no_node_waits_for_a_peer_that_has_copied_the_next_model() -> None:
    way = shared_batch()
    add(way, OWN, SIZE)
    see(way, learned=SIZE)
    assert decide(way, 0.0) is RoundAction.UPDATE


@pytest.mark.parametrize("is_off_policy", [False, True])
@pytest.mark.parametrize("age", [POLICY_AGE_MAX, POLICY_AGE_MAX + 1, 1000])
def test_late_steps_are_dropped_only_on_policy_and_beyond_the_age_limit(is_off_policy: bool, age: int) -> None:
    way = shared_replay() if is_off_policy else shared_batch()
    way.load_marks(marks(age * SIZE))
    add(way, GONE, 2, version=0)
    add(way, OWN, SIZE)
    assert decide(way, 0.0) is RoundAction.UPDATE
    assert (GONE in learn(way)) == (is_off_policy or age == POLICY_AGE_MAX)


def test_steps_of_a_copied_model_are_not_new_even_if_they_arrive_later() -> None:
    way = shared_batch()
    add(way, PEER, 3)
    way.load_marks(marks(SIZE, [(PEER, 2), (GONE, 2)]))
    add(way, GONE, 5, version=0)
    assert learn(way) == {PEER: [2], GONE: [2, 3, 4]}


def test_the_marks_keep_the_place_of_each_column() -> None:
    way = shared_batch(num_steps=2)
    add(way, PEER, 1, version=1, column=0)
    add(way, PEER, 2, version=0, column=1)
    assert learn(way) == {PEER: [1, 2]}
    successor = shared_batch(num_steps=2)
    successor.load_marks(json.loads(json.dumps(way.marks())))
    for column in (0, 1, 1, 1):
        add(successor, PEER, 1, column=column)
    assert {stream[1]: steps[0].position for stream, steps in successor.batch().items()} == {0: 0, 1: 3}


def test_only_off_policy_rounds_grow_with_the_simulators_and_the_limit_of_age_follows_the_pieces() -> None:
    rules = replace(RULES, num_steps=64, columns=4, shortest=32, size_max=1000)
    on_policy = SharedBatch(rules, OWN, 4, Progress(BUDGET), Clock())
    off_policy = SharedReplay(rules, OWN, 4, Progress(BUDGET), Clock())
    for columns, grown, age_max in ((4, 256, 4), (8, 12 * 32, 5), (2**20, 1000, 7), (4, 256, 4)):
        see(on_policy, columns=columns)
        see(off_policy, columns=columns)
        assert (on_policy.size, on_policy.age_max, off_policy.size) == (256, age_max * 256, grown)


def pieces_after(way: Strategy, counts: list[int]) -> list[list[int]] | None:
    """Learns from ``counts`` new steps of each column, and returns the rounds in which the reused ones were made."""
    for column, count in enumerate(counts):
        add(way, GONE, count, column=column)
    batch = way.batch()
    reused = way.reused_steps(batch)
    way.commit(batch, LINK, 0.0)
    if reused is None:
        return None
    return [[step.version // way.size for step in steps] for steps in reused.values()]


def test_short_pieces_are_lengthened_to_whole_rounds_but_not_with_old_steps() -> None:
    way = shared_batch(num_steps=8, shortest=5)
    assert pieces_after(way, [2, 2, 2, 2]) == [[], [], [], []]
    assert pieces_after(way, [2, 2, 2, 2]) == 4 * [[0, 0]]
    assert pieces_after(way, [2, 2, 2, 2]) == 4 * [[0, 0, 1, 1]]
    assert pieces_after(way, [4, 2, 1, 1]) == [[2, 2], [1, 1, 2, 2], [0, 1, 1, 2, 2], [0, 1, 1, 2, 2]]
    assert [pieces_after(way, [8]) for _ in range(3)] == 3 * [None]
    assert pieces_after(way, [4, 4]) == [4 * [6], [3, 3]], "the limit is four rounds"


def test_the_simulators_of_the_run_file_get_no_earlier_steps_however_uneven_they_are() -> None:
    way = shared_batch(num_steps=4, columns=2, shortest=4)
    assert [pieces_after(way, counts) for counts in ([4, 4], [7, 1], [1, 7])] == 3 * [None]


def test_without_a_shortest_piece_no_steps_are_kept_for_reuse() -> None:
    way = shared_batch(shortest=0)
    assert [pieces_after(way, [SIZE]) for _ in range(3)] == 3 * [None]
    assert not way._used


def test_a_node_that_is_overtaken_with_all_steps_at_hand_copies_even_if_its_batch_fills_meanwhile() -> None:
    way = shared_batch()
    add(way, OWN, 1)
    see(way, learned=SIZE, closed=SIZE, closed_at=2)
    assert decide(way, 0.0) is RoundAction.WAIT
    add(way, PEER, 2)
    assert decide(way, 0.0) is RoundAction.COPY
    add(way, OWN, 1)
    assert decide(way, 0.0) is RoundAction.COPY
    assert decide(way, WAIT_S) is RoundAction.UPDATE


def test_simulators_pause_at_a_backlog_unless_a_neighbour_has_learned_from_it() -> None:
    way = shared_replay()
    add(way, OWN, 2 * SIZE)
    assert not way.may_step()
    see(way, learned=2 * SIZE)
    assert way.may_step()
    assert decide(way, 0.0) is RoundAction.COPY


# ---- hostile peers ---------------------------------------------------------------------------------------------------


def test_a_peer_that_claims_to_be_far_ahead_does_not_let_the_backlog_grow_for_ever() -> None:
    way = shared_replay()
    see(way, learned=COUNT_MAX)
    add(way, OWN, 4 * RULES.size_max)
    assert not way.may_step()


def test_the_greatest_numbers_in_marks_and_rounds_still_leave_a_round_that_can_be_sent() -> None:
    way = shared_batch()
    way.load_marks(marks(COUNT_MAX, [(OWN, COUNT_MAX), (PEER, COUNT_MAX)]))
    see(way, learned=COUNT_MAX, size=COUNT_MAX, closed=COUNT_MAX, closed_at=COUNT_MAX)
    way.commit(SIZE, LINK, 0.0)
    add(way, OWN, SIZE)
    assert [decide(way, now) for now in (0.0, WAIT_S)] == [RoundAction.COPY, RoundAction.UPDATE]
    assert learn(way) == {OWN: [4, 5, 6, 7]}
    own_round = way.news()
    assert own_round is not None
    assert codec.encode(LogDigest(session=1, run_id=b"", rounds=(RoundEntry(1, 1, 1, own_round),), lengths=(), total=0))


def test_invented_logs_and_columns_dont_pile_up_in_the_marks() -> None:
    way = shared_batch()
    add(way, OWN, 1)
    for number in range(10, 20):
        way.load_marks(ConsumerOffsets(logs=[(LogId(0, number), {0: 5}), (GONE, {number: 5})]))
    assert dict(way.marks()["logs"]).keys() == {OWN, GONE, LogId(0, 19)}
    for column in range(100):
        add(way, GONE, SIZE, column=column)
        learn(way)
    assert len(way.steps._marks[GONE]) <= 3
    for column in range(100, 300):
        add(way, GONE, SIZE, column=column)
        learn(way)
    assert sum(map(len, way._used.values())) <= 2 * RULES.size_max


def test_the_steps_of_a_crashed_simulator_do_not_wait_for_the_rest_of_their_segment() -> None:
    way = OwnRollouts(replace(RULES, columns=2, shortest=0), OWN, Progress(BUDGET), NoScaling())
    add(way, OWN, SIZE - 1, column=0)
    add(way, OWN, SIZE, column=1)
    assert way.ready() == SIZE
    way.rest(stepped=[1], resting=[0])
    assert way.ready() == 2 * SIZE - 1
    way.rest(stepped=[0], resting=[])
    assert way.ready() == SIZE


@pytest.mark.parametrize(("stores_frames", "ready"), [(False, 2 * SIZE), (True, SIZE)])
def test_own_steps_for_a_replay_buffer_wait_for_a_segment_only_as_frames(stores_frames: bool, ready: int) -> None:
    rules = replace(RULES, columns=2, shortest=2, stores_frames=stores_frames)
    way = OwnRollouts(rules, OWN, Progress(BUDGET), NoScaling(), averages_each_step=True)
    add(way, OWN, 1, column=0)
    add(way, OWN, 2 * SIZE - 1, column=1)
    assert way.ready() == ready
