"""The decisions of one node about its rounds, from hand-made steps and views."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, cast

import pytest

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.pending_steps import ALL_SLOTS, ConsumerOffsets, EncodedTransition
from zpala.experience.strategies.shared_batch import POLICY_AGE_MAX, SharedBatch
from zpala.experience.strategies.shared_replay import SharedReplay
from zpala.experience.strategies.sharing import RoundDecision, SharingStrategy
from zpala.experience.strategies.strategy import BatchRoundSettings, GossipLink, Strategy
from zpala.gossip import codec
from zpala.gossip.budget import Budget
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import COUNT_MAX, BatchRoundEntry, BatchRoundStatus, ExperienceLogDigest, ExperienceLogId

SIZE = 4
BUDGET = 10**6
WAIT_S = 5.0
ROUND_SETTINGS = BatchRoundSettings(num_steps=SIZE, slots=1, shortest=1, size_max=100, wait_s=WAIT_S)
OWN, PEER, GONE = ExperienceLogId(1, 1), ExperienceLogId(0, 1), ExperienceLogId(2, 1)


@dataclass
class Clock:
    now: float = 0.0

    def __call__(self) -> float:
        return self.now


class NoPeers:
    """Has the part of a ``GossipLink`` that ``commit`` needs.

    tests/gossip/test_rounds.py runs the strategies with a whole one.
    """

    view = ClusterView()

    def updated(self, version: int) -> None: ...


class NoScaling:
    def begin(self, link: GossipLink) -> float:
        return 1.0

    def restart(self) -> None: ...


LINK = cast(GossipLink, NoPeers())


def shared_batch(**changes: Any) -> SharedBatch:
    return SharedBatch(replace(ROUND_SETTINGS, **changes), OWN, 1, ProgressCounters(Budget(BUDGET)), Clock())


def shared_replay() -> SharedReplay:
    return SharedReplay(ROUND_SETTINGS, OWN, 1, ProgressCounters(Budget(BUDGET)), Clock())


def decide(strategy: SharingStrategy, now: float) -> RoundDecision:
    cast(Clock, strategy._clock).now = now
    return strategy.decide()


def add(strategy: Strategy, log: ExperienceLogId, count: int, version: int | None = None, slot: int = 0) -> None:
    """Appends steps to ``log``. By default, the current model has chosen their actions."""
    first = strategy.steps.lengths[log]
    version = strategy.progress.learned if version is None else version
    strategy.add(
        log,
        first + count,
        [(slot, EncodedTransition(position, version, b"")) for position in range(first, first + count)],
    )


def set_view(strategy: SharingStrategy, leading: int | None = None, **fields: int) -> None:
    """Shows one live peer, whose ``BatchRoundStatus`` has these ``fields``."""
    peer = BatchRoundStatus(PEER.number, slots=1)._replace(**fields)
    strategy.set_view(
        ClusterView(rounds=((PEER.rank, peer),), leading=peer.learned if leading is None else leading, live=1)
    )


def learn(strategy: Strategy) -> dict[ExperienceLogId, list[int]]:
    """Makes an update, and returns the positions of its steps."""
    batch = strategy.batch()
    strategy.commit(batch, LINK, 0.0)
    return {log: [step.position for step in steps] for (log, _), steps in batch.items()}


def offsets(learned: int, logs: Iterable[tuple[ExperienceLogId, int]] = ()) -> ConsumerOffsets:
    return ConsumerOffsets(learned=learned, logs=[(log, {ALL_SLOTS: position}) for log, position in logs])


def test_a_batch_waits_for_the_closed_steps_of_a_peer_and_surplus_ones_enter_the_next() -> None:
    strategy = shared_batch()
    set_view(strategy)
    add(strategy, OWN, 2)
    add(strategy, PEER, 2)
    assert decide(strategy, 0.0) is RoundDecision.WAIT
    add(strategy, OWN, 1)
    set_view(strategy, closed=SIZE, closed_at=3)
    assert decide(strategy, 0.1) is RoundDecision.WAIT
    add(strategy, PEER, 1)
    assert decide(strategy, 0.2) is RoundDecision.UPDATE
    assert learn(strategy) == {PEER: [0, 1, 2], OWN: [0]}
    add(strategy, PEER, 3)
    assert learn(strategy) == {PEER: [3, 4], OWN: [1, 2]}


def test_a_node_closes_its_round_when_a_peer_has() -> None:
    strategy = shared_batch()
    add(strategy, OWN, 1)
    set_view(strategy, closed=SIZE, closed_at=3)
    decide(strategy, 0.0)
    add(strategy, OWN, 1)
    assert strategy.take_announcement() == BatchRoundStatus(OWN.number, 1, 0, SIZE, closed=SIZE, closed_at=1)
    assert strategy.take_announcement(is_overdue=True) is None


def test_a_peer_that_never_closes_costs_one_wait() -> None:
    strategy = shared_batch()
    set_view(strategy)
    add(strategy, OWN, 2 * SIZE)
    assert [decide(strategy, now) for now in (0.0, WAIT_S - 0.1, WAIT_S)] == [
        *2 * [RoundDecision.WAIT],
        RoundDecision.UPDATE,
    ]
    learn(strategy)
    assert decide(strategy, WAIT_S) is RoundDecision.UPDATE


def test_no_node_waits_for_a_peer_that_has_loaded_the_next_model() -> None:
    strategy = shared_batch()
    add(strategy, OWN, SIZE)
    set_view(strategy, learned=SIZE)
    assert decide(strategy, 0.0) is RoundDecision.UPDATE


@pytest.mark.parametrize("is_off_policy", [False, True])
@pytest.mark.parametrize("age", [POLICY_AGE_MAX, POLICY_AGE_MAX + 1, 1000])
def test_late_steps_are_dropped_only_on_policy_and_beyond_the_age_limit(is_off_policy: bool, age: int) -> None:
    strategy = shared_replay() if is_off_policy else shared_batch()
    strategy.load_offsets(offsets(age * SIZE))
    add(strategy, GONE, 2, version=0)
    add(strategy, OWN, SIZE)
    assert decide(strategy, 0.0) is RoundDecision.UPDATE
    assert (GONE in learn(strategy)) == (is_off_policy or age == POLICY_AGE_MAX)


def test_steps_that_a_loaded_model_has_consumed_are_not_pending_even_if_they_arrive_later() -> None:
    strategy = shared_batch()
    add(strategy, PEER, 3)
    strategy.load_offsets(offsets(SIZE, [(PEER, 2), (GONE, 2)]))
    add(strategy, GONE, 5, version=0)
    assert learn(strategy) == {PEER: [2], GONE: [2, 3, 4]}


def test_the_consumer_offsets_keep_the_position_of_each_slot() -> None:
    strategy = shared_batch(num_steps=2)
    add(strategy, PEER, 1, version=1, slot=0)
    add(strategy, PEER, 2, version=0, slot=1)
    assert learn(strategy) == {PEER: [1, 2]}
    successor = shared_batch(num_steps=2)
    successor.load_offsets(json.loads(json.dumps(strategy.offsets())))
    for slot in (0, 1, 1, 1):
        add(successor, PEER, 1, slot=slot)
    assert {stream[1]: steps[0].position for stream, steps in successor.batch().items()} == {0: 0, 1: 3}


def test_only_off_policy_rounds_grow_with_the_simulators_and_the_age_limit_follows_the_fragments() -> None:
    round_settings = replace(ROUND_SETTINGS, num_steps=64, slots=4, shortest=32, size_max=1000)
    on_policy = SharedBatch(round_settings, OWN, 4, ProgressCounters(Budget(BUDGET)), Clock())
    off_policy = SharedReplay(round_settings, OWN, 4, ProgressCounters(Budget(BUDGET)), Clock())
    for slots, grown, age_max in ((4, 256, 4), (8, 12 * 32, 5), (2**20, 1000, 7), (4, 256, 4)):
        set_view(on_policy, slots=slots)
        set_view(off_policy, slots=slots)
        assert (on_policy.size, on_policy.age_max, off_policy.size) == (256, age_max * 256, grown)


def chunks_after(strategy: Strategy, counts: list[int]) -> list[list[int]] | None:
    """Learns from ``counts`` pending steps of each slot, and returns the rounds in which the reused ones were made."""
    for slot, count in enumerate(counts):
        add(strategy, GONE, count, slot=slot)
    batch = strategy.batch()
    reused = strategy.reused_steps(batch)
    strategy.commit(batch, LINK, 0.0)
    if reused is None:
        return None
    return [[step.version // strategy.size for step in steps] for steps in reused.values()]


def test_short_fragments_are_extended_to_whole_rounds_but_not_with_old_steps() -> None:
    strategy = shared_batch(num_steps=8, shortest=5)
    assert chunks_after(strategy, [2, 2, 2, 2]) == [[], [], [], []]
    assert chunks_after(strategy, [2, 2, 2, 2]) == 4 * [[0, 0]]
    assert chunks_after(strategy, [2, 2, 2, 2]) == 4 * [[0, 0, 1, 1]]
    assert chunks_after(strategy, [4, 2, 1, 1]) == [[2, 2], [1, 1, 2, 2], [0, 1, 1, 2, 2], [0, 1, 1, 2, 2]]
    assert [chunks_after(strategy, [8]) for _ in range(3)] == 3 * [None]
    assert chunks_after(strategy, [4, 4]) == [4 * [6], [3, 3]], "the limit is four rounds"


def test_the_simulators_of_the_run_file_get_no_earlier_steps_however_uneven_they_are() -> None:
    strategy = shared_batch(num_steps=4, slots=2, shortest=4)
    assert [chunks_after(strategy, counts) for counts in ([4, 4], [7, 1], [1, 7])] == 3 * [None]


def test_without_a_minimum_fragment_length_no_steps_are_kept_for_reuse() -> None:
    strategy = shared_batch(shortest=0)
    assert [chunks_after(strategy, [SIZE]) for _ in range(3)] == 3 * [None]
    assert not strategy._used


def test_a_node_that_is_overtaken_with_all_steps_at_hand_loads_a_state_even_if_its_batch_fills_meanwhile() -> None:
    strategy = shared_batch()
    add(strategy, OWN, 1)
    set_view(strategy, learned=SIZE, closed=SIZE, closed_at=2)
    assert decide(strategy, 0.0) is RoundDecision.WAIT
    add(strategy, PEER, 2)
    assert decide(strategy, 0.0) is RoundDecision.COPY
    add(strategy, OWN, 1)
    assert decide(strategy, 0.0) is RoundDecision.COPY
    assert decide(strategy, WAIT_S) is RoundDecision.UPDATE


def test_simulators_pause_at_a_backlog_unless_a_neighbour_has_learned_from_it() -> None:
    strategy = shared_replay()
    add(strategy, OWN, 2 * SIZE)
    assert not strategy.may_step()
    set_view(strategy, learned=2 * SIZE)
    assert strategy.may_step()
    assert decide(strategy, 0.0) is RoundDecision.COPY


# ---- hostile peers ---------------------------------------------------------------------------------------------------


def test_a_peer_that_claims_to_be_far_ahead_does_not_let_the_backlog_grow_for_ever() -> None:
    strategy = shared_replay()
    set_view(strategy, learned=COUNT_MAX)
    add(strategy, OWN, 4 * ROUND_SETTINGS.size_max)
    assert not strategy.may_step()


def test_the_greatest_numbers_in_offsets_and_rounds_still_leave_a_round_that_can_be_sent() -> None:
    strategy = shared_batch()
    strategy.load_offsets(offsets(COUNT_MAX, [(OWN, COUNT_MAX), (PEER, COUNT_MAX)]))
    set_view(strategy, learned=COUNT_MAX, size=COUNT_MAX, closed=COUNT_MAX, closed_at=COUNT_MAX)
    strategy.commit(SIZE, LINK, 0.0)
    add(strategy, OWN, SIZE)
    assert [decide(strategy, now) for now in (0.0, WAIT_S)] == [RoundDecision.COPY, RoundDecision.UPDATE]
    assert learn(strategy) == {OWN: [4, 5, 6, 7]}
    own_round = strategy.take_announcement()
    assert own_round is not None
    assert codec.encode(
        ExperienceLogDigest(session=1, run_id=b"", rounds=(BatchRoundEntry(1, 1, 1, own_round),), lengths=(), total=0)
    )


def test_invented_logs_and_slots_dont_pile_up_in_the_consumer_offsets() -> None:
    strategy = shared_batch()
    add(strategy, OWN, 1)
    for number in range(10, 20):
        strategy.load_offsets(ConsumerOffsets(logs=[(ExperienceLogId(0, number), {0: 5}), (GONE, {number: 5})]))
    assert dict(strategy.offsets()["logs"]).keys() == {OWN, GONE, ExperienceLogId(0, 19)}
    for slot in range(100):
        add(strategy, GONE, SIZE, slot=slot)
        learn(strategy)
    assert len(strategy.steps._offsets[GONE]) <= 3
    for slot in range(100, 300):
        add(strategy, GONE, SIZE, slot=slot)
        learn(strategy)
    assert sum(map(len, strategy._used.values())) <= 2 * ROUND_SETTINGS.size_max


def test_the_steps_of_a_crashed_simulator_do_not_wait_for_the_rest_of_their_segment() -> None:
    strategy = OwnRollouts(
        replace(ROUND_SETTINGS, slots=2, shortest=0), OWN, ProgressCounters(Budget(BUDGET)), NoScaling()
    )
    add(strategy, OWN, SIZE - 1, slot=0)
    add(strategy, OWN, SIZE, slot=1)
    assert strategy.ready() == SIZE
    strategy.rest(stepped=[1], resting=[0])
    assert strategy.ready() == 2 * SIZE - 1
    strategy.rest(stepped=[0], resting=[])
    assert strategy.ready() == SIZE


@pytest.mark.parametrize(("stores_frames", "ready"), [(False, 2 * SIZE), (True, SIZE)])
def test_own_steps_for_a_replay_buffer_wait_for_a_segment_only_as_frames(stores_frames: bool, ready: int) -> None:
    round_settings = replace(ROUND_SETTINGS, slots=2, shortest=2, stores_frames=stores_frames)
    strategy = OwnRollouts(round_settings, OWN, ProgressCounters(Budget(BUDGET)), NoScaling(), averages_each_step=True)
    add(strategy, OWN, 1, slot=0)
    add(strategy, OWN, 2 * SIZE - 1, slot=1)
    assert strategy.ready() == ready
