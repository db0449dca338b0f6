"""Heartbeats pass on counters and liveness correctly if messages are lost, repeated or reordered."""

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.sim.cluster import VirtualCluster, ring
from zpala.gossip.budget import Budget
from zpala.gossip.events import INHERITED, RunStepCounts
from zpala.gossip.failure_detector import FailureDetector
from zpala.gossip.heartbeats import ENV_STEPS_MAX, ProcessTable
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.membership import LocalNodeState, Membership
from zpala.gossip.messages import AGE_UNKNOWN, ENTRIES_SENT_MAX, NO_EPISODES, NO_EXTREMES, NO_STANDING, ProcessEntry
from zpala.gossip.phases import Phase
from zpala.gossip.settings import GossipSettings

RUN = b"12345678"
QUICK = settings(max_examples=100, deadline=None, derandomize=True, database=None)
_entry = st.builds(
    ProcessEntry,
    st.integers(1, 4),
    st.integers(1, 2),
    st.integers(0, 50),
    st.just(0),
    st.just("running"),
    st.just(0),
    st.just(NO_EPISODES),
    st.just(0),
    st.just(NO_STANDING),
    st.just(NO_EXTREMES),
)
RUNNING, LEAVING, WAITING = Phase.RUNNING, Phase.LEAVING, Phase.WAITING


def node_state(rank: int = 0, run_id: bytes = RUN, incarnation: int = 1) -> LocalNodeState:
    hosts = parse_hosts("\n".join(f"10.0.0.{i + 1}:5000" for i in range(5)), "memory")
    rules = GossipSettings()
    members = Membership(rules)
    return LocalNodeState(
        rank=rank,
        hosts=hosts,
        settings=rules,
        incarnation=incarnation,
        members=members,
        rng=random.Random(incarnation),
        run_id=run_id,
    )


def table_of(node: LocalNodeState, budget: int = 1000, resumed: RunStepCounts | None = None) -> ProcessTable:
    return ProcessTable(node, FailureDetector(node.members, node.settings), Budget(budget), resumed)


def made(rank: int = 0, budget: int = 1000, run_id: bytes = RUN, incarnation: int = 1) -> ProcessTable:
    return table_of(node_state(rank, run_id, incarnation), budget)


def resume(run_counts: RunStepCounts, incarnation: int) -> ProcessTable:
    state = node_state(run_counts.rank, b"", incarnation)
    node = table_of(state, resumed=run_counts)
    state.run_id = RUN
    node.follow_run()
    return node


def told(rank: int, age: int, phase: str = RUNNING, incarnation: int = 1) -> ProcessEntry:
    return ProcessEntry(rank, incarnation, 0, age, phase)


def live(node: ProcessTable, now: float) -> list[tuple[int, str]]:
    return [(entry.rank, entry.phase) for entry in node.detector.others(now)]


@QUICK
@given(st.lists(st.lists(_entry, max_size=12), max_size=6))
def test_the_total_is_the_sum_of_maxima_in_any_order_and_never_falls(heartbeats: list[list[ProcessEntry]]) -> None:
    best: dict[tuple[int, int], int] = {}
    forward, backward = made(), made()
    totals = [0]
    for heartbeat in heartbeats:
        for entry in heartbeat:
            best[entry[:2]] = max(entry.env_steps, best.get(entry[:2], 0))
        forward.merge(heartbeat, RUN, 0.0)
        totals.append(forward.total)
    for heartbeat in reversed(heartbeats + heartbeats):
        backward.merge(heartbeat[::-1], RUN, 0.0)
    assert forward.total == backward.total == sum(best.values())
    assert all(before <= after for before, after in pairwise(totals))


def test_the_total_counts_the_own_env_steps_once() -> None:
    node = made()
    node.set_own(50)
    node.set_own(30)
    node.merge([ProcessEntry(0, 1, 45), ProcessEntry(0, 1, 500)], RUN, 0.0)
    assert node.total == 50, "no peer knows my count better"
    node.merge([ProcessEntry(0, 0, 40)], RUN, 0.0)
    assert node.total == 90, "my predecessor's"


def test_a_long_digest_is_sent_in_turn_and_the_own_entry_every_time() -> None:
    node = made(107)
    node.set_own(5)
    node.merge((ProcessEntry(rank, 9, rank) for rank in range(100)), RUN, 0.0)
    heard: set[ProcessEntry] = set()
    for _ in range(2):
        entries = node.entries(0.0)
        assert len(entries) == len(set(entries)) == ENTRIES_SENT_MAX
        assert entries[0][:3] == (107, 1, 5)
        heard |= set(entries)
    assert len(heard) == 101


def test_absurd_counts_are_rejected() -> None:
    node = made()
    node.merge([ProcessEntry(1, 1, ENV_STEPS_MAX), ProcessEntry(1, 2, 1), ProcessEntry(2, 1, 2**64 - 1)], RUN, 0.0)
    assert (node.total, node._node.counters["counters_refused"]) == (ENV_STEPS_MAX, 2)


def test_restarts_lose_no_steps_and_need_no_further_rows() -> None:
    node, distant = made(), made(2)
    node.merge((ProcessEntry(1, incarnation, 10) for incarnation in range(1, 5001)), RUN, 0.0)
    distant.merge(node.entries(0.0), RUN, 0.0)
    assert node.total == distant.total == resume(node.step_counts(), 2).total == 50_000
    assert len(node.entries(0.0)) == 2


def test_steps_that_are_taken_over_from_another_run_are_no_predecessor() -> None:
    node, peer = resume(RunStepCounts(run_id=RUN, rank=0, incarnation=0, counts=((INHERITED, 0, 70),)), 1), made(1)
    peer.merge(node.entries(0.0), RUN, 0.0)
    assert node.total == peer.total == resume(node.step_counts(), 2).total == 70
    assert not node.has_predecessor
    assert live(peer, 0.0) == [(0, WAITING)]


def test_a_checkpoint_and_a_peer_that_still_has_a_reaped_process_count_it_once() -> None:
    node = made()
    node.merge([ProcessEntry(1, 1, 100), ProcessEntry(1, 2, 20), told(1, 0, WAITING, incarnation=3)], RUN, 0.0)
    resumed = resume(node.step_counts(), 2)
    resumed.merge([ProcessEntry(1, 2, 25, earlier_env_steps=100)], RUN, 0.0)
    assert resumed.total == 125


@pytest.mark.parametrize("steps_before", [0, 7])
def test_a_process_whose_clock_was_set_back_is_counted_and_live(steps_before: int) -> None:
    node, peer = made(incarnation=50), made(1)
    peer.merge([ProcessEntry(0, 100, 300, earlier_env_steps=600)], RUN, 0.0)
    node.set_own(steps_before)
    node.merge(peer.entries(0.0), RUN, 0.0)
    node.set_own(steps_before + 10)
    peer.merge(node.entries(1.0), RUN, 1.0)
    assert node.total == peer.total == 910
    assert live(peer, 1.0) == [(0, WAITING)]
    assert node.step_counts().reaped_env_steps == steps_before


def test_two_processes_that_refute_the_same_entry_are_both_counted() -> None:
    peer = made(1)
    future = [ProcessEntry(0, 100, 300)]
    peer.merge(future, RUN, 0.0)
    first, second = made(incarnation=50), made(incarnation=60)
    for node, env_steps in ((first, 20), (second, 7)):
        node.merge(future, RUN, 0.0)
        node.set_own(env_steps)
        peer.merge(node.entries(0.0), RUN, 0.0)
    second.merge(peer.entries(0.0), RUN, 0.0)
    peer.merge(second.entries(0.0), RUN, 0.0)
    assert second.total == peer.total == 327


@QUICK
@given(st.lists(st.tuples(st.sampled_from(["step", "tell", "restart", "resume"]), *[st.integers(0, 2)] * 2)))
def test_no_step_counts_twice_whatever_the_order_of_restarts(events: list[tuple[str, int, int]]) -> None:
    """Every third restart has a clock that was set back."""
    nodes = [made(rank) for rank in range(3)]
    made_steps = 0
    for number, (event, rank, other) in enumerate(events, start=1):
        node = nodes[rank]
        incarnation = 1000 * (number if other else 1000 - number)
        if event == "step":
            made_steps += 1
            node.set_own(node._own_env_steps + 1)
        elif event == "tell":
            nodes[other].merge(node.entries(0.0), RUN, 0.0)
        elif event == "restart":
            nodes[rank] = made(rank, incarnation=incarnation)
        else:
            nodes[rank] = resume(node.step_counts(), incarnation)
            assert nodes[rank].total == node.total
        assert max(node.total for node in nodes) <= made_steps


def test_the_rate_is_growth_over_the_last_seconds_and_old_env_steps_are_no_growth() -> None:
    node = made(budget=10**9)
    node.rate(0.0)
    node.merge([ProcessEntry(1, 1, 10**6)], RUN, 0.0)
    assert node.rate(1.0) == 0.0
    for second in range(2, 21):
        node.set_own(100 * min(second, 10))
        node.merge([ProcessEntry(1, 1, 10**6 + 100 * min(second, 10))], RUN, 0.0)
        if second in (10, 20):
            assert node.rate(float(second)) == pytest.approx(200.0 if second == 10 else 0.0)
        node.rate(float(second))


def test_the_rate_is_steady_when_an_update_takes_a_minute() -> None:
    node = made(budget=10**9)
    for second in range(1000):
        node.set_own(600 * (second // 60))
        node.merge([ProcessEntry(1, 1, 600 * ((second + 7) // 60))], RUN, float(second))
        rate = node.rate(float(second))
        assert (second < 300 and second != 60) or rate == pytest.approx(20.0, rel=0.1)


def test_a_chain_of_nodes_never_makes_a_heartbeat_younger() -> None:
    """Nodes with different clocks pass one report of rank 0 on, from 1 to 2 and so on, with random pauses."""
    rng = random.Random(3)
    now, entry = 100.0, told(0, 0)
    for rank in range(1, 20):
        node, skew = made(rank), rng.uniform(0.0, 1e6)
        node.merge([entry], RUN, now + skew)
        now += rng.uniform(0.0, 2.0)
        entry = next(entry for entry in node.entries(now + skew) if entry.rank == 0)
        assert now - 100.0 <= entry.age / 10 < now - 100.0 + 0.1 * rank + 1e-6
        assert entry.phase == RUNNING


def test_the_younger_heartbeat_and_the_newer_process_count() -> None:
    node = made()
    node.merge([told(1, 50)], RUN, 100.0)
    node.merge([told(1, 80, LEAVING)], RUN, 101.0)
    assert live(node, 101.0) == [(1, Phase.RUNNING)], "that was said before"
    node.merge([told(1, 0, LEAVING)], RUN, 102.0)
    assert live(node, 102.0) == []
    node.merge([told(1, 60, incarnation=2), told(1, 0, LEAVING, incarnation=1)], RUN, 110.0)
    assert live(node, 110.0) == [(1, Phase.RUNNING)]
    assert live(node, 104.0 + node.detector.distant_dead_s + 0.1) == [], "old news are no sign of life"
    node.merge([told(0, 0), told(2, AGE_UNKNOWN), told(3, 0, "hibernating")], RUN, 110.0)
    assert live(node, 110.0) == [(1, Phase.RUNNING)]


def test_a_pause_of_this_node_is_no_silence_of_distant_nodes() -> None:
    node = made()
    node.merge([told(1, 0), told(2, 600)], RUN, 0.0)
    assert node.detector.detect_pause(100.0, 100.0)
    assert live(node, 100.0) == [(1, RUNNING)]
    assert node.entries(100.0)[1].age == 1000, "other nodes get the true age"


def test_another_runs_progress_is_not_taken_for_the_own() -> None:
    waiting = made(run_id=b"")
    waiting.merge([told(1, 0), told(2, 0, WAITING), ProcessEntry(3, 1, 500)], RUN, 0.0)
    assert live(waiting, 0.0) == [(2, Phase.WAITING)]
    assert waiting.total == 0
    other = made()
    other.merge([told(1, 0, WAITING), ProcessEntry(3, 1, 500)], b"87654321", 0.0)
    assert live(other, 0.0) == []


def test_a_new_run_counts_from_zero_and_a_resumed_one_continues() -> None:
    run = node_state(run_id=b"", incarnation=2)
    run_counts = RunStepCounts(run_id=RUN, rank=0, incarnation=1, counts=((0, 1, 70), (1, 1, 30)))
    node = table_of(run, resumed=run_counts)
    run.run_id = RUN
    node.follow_run()
    assert (node.total, set(node.step_counts().counts)) == (100, {(0, 0, 70), (0, 2, 0), (1, 1, 30)})
    assert node.step_counts().has_predecessor
    run.run_id = b"87654321"
    node.follow_run()
    assert (node.total, node.step_counts().counts) == (0, ())


@pytest.mark.slow
def test_one_live_node_is_the_first_also_where_not_all_are_neighbours() -> None:
    cluster = VirtualCluster(6, 1, topology=ring(6), periods=0.05)
    assert cluster.run(20.0, cluster.all_started)

    def lowest_ranks() -> list[int]:
        return [node.learner.view.lowest_rank for node in cluster.live() if node.learner.view is not None]

    assert cluster.run(5.0, lambda: lowest_ranks() == [0] * 6)
    cluster.kill(0)
    assert cluster.run(30.0, lambda: lowest_ranks() == [1] * 5)


@pytest.mark.parametrize(
    ("phase", "joining", "live"), [(Phase.JOINING, 1, 0), (Phase.RUNNING, 0, 1), (Phase.LEAVING, 0, 0)]
)
def test_the_learner_hears_of_a_neighbours_phase_before_the_next_heartbeat(
    phase: Phase, joining: int, live: int
) -> None:
    """The updates are so slow that no peer becomes eligible, which would cause a view, too."""
    cluster = VirtualCluster(2, 1, settings=GossipSettings(wait_for=1), periods=2.0, start_times=[0.0, 10.2])
    first, late = cluster.nodes
    cluster.later(10.0, first.learner.hang, first)  # The late node must wait for the state.
    cluster.later(12.2, first.learner.wake, first)
    cluster.later(15.2, lambda: late.do(late.protocol.on_stop(cluster.now)), late)
    assert cluster.run(20.0, lambda: late.protocol.phase is phase)
    cluster.run(cluster.settings.heartbeat_s / 50)
    assert first.learner.view is not None
    assert (first.learner.view.joining, first.learner.view.live) == (joining, live)


def test_a_neighbour_that_loads_a_state_stays_live_and_first() -> None:
    cluster = VirtualCluster(2, 1, periods=[1.0, 0.5])
    cluster.run(4.0)
    behind, ahead = cluster.nodes
    ahead.learner.hang()  # The copy lasts until this learner captures its state.
    behind.do(behind.protocol.on_behind(cluster.now))
    cluster.run(2 * cluster.settings.heartbeat_s)
    assert behind.protocol.phase is Phase.REJOINING
    assert ahead.learner.view is not None
    assert (ahead.learner.view.live, ahead.learner.view.lowest_rank) == (1, 0)
