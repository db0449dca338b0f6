"""Liveness, progress and incarnations of peers, also after a pause of this node."""

import pytest

from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.membership import Liveness, Member, Membership
from zpala.gossip.messages import ProcessProgress, ReportedState
from zpala.gossip.phases import Phase
from zpala.gossip.settings import DRAIN_DISTANCE, GossipSettings

SETTINGS = GossipSettings()  # suspect 2 s, dead 5 s, heartbeat 0.5 s


def make(now: float = 0.0) -> tuple[Membership, Member]:
    membership = Membership(SETTINGS)
    membership.add(1)
    membership.add(2)
    member = membership.get(1)
    assert member is not None
    membership.reset_process(member, 7, now)
    membership.bind(member, b"link", 42)
    member.session_out = 5
    FailureDetector(membership, SETTINGS).record_message(member, now)
    return membership, member


def running(updates: int) -> ReportedState:
    return ReportedState(phase=Phase.RUNNING, progress=ProcessProgress(updates=updates), version=updates)


def advance(membership: Membership, start: float, end: float) -> list[tuple[float, Liveness]]:
    """Judge every half second, as the protocol does; returns when line 1 became what."""
    changes = []
    now = start
    detector = FailureDetector(membership, SETTINGS)
    while now <= end:
        changes += [(now, member.liveness) for member in detector.update_liveness(now) if member.rank == 1]
        now += 0.5
    return changes


def test_silence_makes_suspect_then_dead_and_a_message_makes_alive() -> None:
    membership, member = make()
    detector = FailureDetector(membership, SETTINGS)
    assert advance(membership, 0.0, 8.0) == [(2.5, Liveness.SUSPECT), (5.5, Liveness.DEAD)]
    assert detector.record_message(member, 8.0) is Liveness.DEAD
    assert member.liveness is Liveness.ALIVE


def test_an_unknown_peer_is_neither_suspect_nor_dead() -> None:
    membership, _ = make()
    advance(membership, 0.0, 20.0)
    stranger = membership.get(2)
    assert stranger is not None
    assert stranger.liveness is Liveness.UNKNOWN


def test_after_its_own_pause_a_node_resets_peer_timeouts() -> None:
    membership, member = make()
    detector = FailureDetector(membership, SETTINGS)
    membership.record_progress(member, running(20), b"", 0.0)
    assert detector.detect_pause(0.9, 0.9) is False
    assert detector.detect_pause(29.1, 30.0) is True
    assert detector.update_liveness(30.0) == []
    assert not membership.is_stalled(member, 30.0)


def test_a_node_that_left_returns_only_as_a_new_process() -> None:
    membership, member = make()
    detector = FailureDetector(membership, SETTINGS)
    membership.record_leave(member)
    assert detector.record_message(member, 1.0) is Liveness.LEFT
    assert not member.live
    membership.reset_process(member, 8, 2.0)
    assert detector.record_message(member, 2.0) is Liveness.UNKNOWN
    assert member.live


def test_a_new_incarnation_forgets_the_old_one() -> None:
    membership, member = make()
    membership.record_progress(member, running(50), b"n", 0.0)
    member.mixed_version, member.strikes, member.is_blocked = 50, 2, True
    membership.record_final_exchange(member, 0.0)
    membership.reset_process(member, 8, 1.0)
    assert (member.updates, member.run_id, member.mixed_version) == (0, b"", -1)
    assert (member.strikes, member.is_blocked, member.has_converged) == (0, False, False)
    assert membership.by_link(b"link") is None
    assert not member.established


def test_established_needs_both_directions() -> None:
    for session_out, linked in [(5, True), (0, True), (5, False)]:
        membership, member = make()
        member.session_out = session_out
        if not linked:
            membership.unbind(member)
        assert member.established == ((session_out, linked) == (5, True))


def test_a_learner_that_counts_no_updates_stalls() -> None:
    membership, member = make()
    detector = FailureDetector(membership, SETTINGS)
    for k in range(1, 31):
        membership.record_progress(member, running(k), b"", 0.1 * k)
    detector.record_message(member, 8.0)
    assert not membership.is_stalled(member, 8.0)
    assert membership.is_stalled(member, 8.1)
    membership.record_progress(member, running(31), b"", 8.2)
    assert not membership.is_stalled(member, 8.3)


def test_a_slow_learner_has_twenty_of_its_own_updates() -> None:
    membership, member = make()
    for k in range(1, 31):
        membership.record_progress(member, running(k), b"", 2.0 * k)
    assert member.update_period_s == pytest.approx(2.0)
    assert not membership.is_stalled(member, 60.0 + 39.0)
    assert membership.is_stalled(member, 60.0 + 41.0)


def test_the_first_ten_updates_neither_stall_nor_are_waited_for() -> None:
    membership, member = make()
    membership.record_progress(member, running(9), b"", 0.0)
    assert not membership.is_stalled(member, 100.0)
    assert not membership.may_wait_for(member, 0.1)
    membership.record_progress(member, running(10), b"", 1.0)
    assert membership.may_wait_for(member, 1.1)


@pytest.mark.parametrize(
    "reported_state",
    [
        ReportedState(phase=Phase.FINISHED, progress=ProcessProgress(updates=50)),
        ReportedState(phase=Phase.JOINING, progress=ProcessProgress(updates=50)),
        ReportedState(phase=Phase.RUNNING, progress=ProcessProgress(updates=50), finish_reason="budget"),
    ],
)
def test_no_learner_waits_for_a_node_that_does_not_learn(reported_state: ReportedState) -> None:
    membership, member = make()
    membership.record_progress(member, reported_state, b"", 0.0)
    assert not membership.may_wait_for(member, 0.1)


def test_suspects_the_silent_and_the_quarantined_are_not_waited_for() -> None:
    membership, member = make()
    detector = FailureDetector(membership, SETTINGS)
    membership.record_progress(member, running(50), b"", 0.0)
    assert membership.may_wait_for(member, 0.1)
    member.is_blocked = True
    assert not membership.may_wait_for(member, 0.1)
    member.is_blocked = False
    membership.quarantine(member, 1.0)
    assert not membership.may_wait_for(member, 1.9)
    assert not membership.can_offer_to(member, 1.9)
    assert membership.may_wait_for(member, 2.0)
    detector.update_liveness(3.0)
    assert not membership.may_wait_for(member, 100.0)


def test_an_older_progress_report_is_ignored() -> None:
    membership, member = make()
    membership.record_progress(member, running(10), b"n", 0.0)
    membership.record_progress(
        member, ReportedState(phase=Phase.JOINING, progress=ProcessProgress(updates=0)), b"", 0.1
    )
    assert (member.reported_state.phase, member.run_id) == (Phase.RUNNING, b"n")


def test_a_final_exchange_over_a_long_distance_moves_the_node_away_from_all_peers() -> None:
    membership, member = make()
    other = membership.add(2)
    membership.record_final_exchange(member, 0.5 * DRAIN_DISTANCE)
    assert (member.has_converged, other.has_converged) == (True, False)
    membership.record_final_exchange(other, DRAIN_DISTANCE)
    assert (member.has_converged, other.has_converged) == (False, False)


def test_quarantine_doubles() -> None:
    membership, member = make()
    for expected in (1.0, 2.0, 4.0):
        membership.quarantine(member, 0.0)
        assert member.quarantined_until == expected
