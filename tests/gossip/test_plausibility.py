"""Faulty nodes are outvoted, outdated models are replaced, and healthy nodes are left alone."""

import re
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from tests.sim.bad_nodes import ERROR_MAX, RATE, SETTINGS, TrackingLearner, tracking_cluster
from tests.sim.cluster import VirtualCluster, ring
from zpala.errors import ExitCode
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import NO_MAGNITUDES, Extremes, Magnitudes, Verdict, VerdictState
from zpala.gossip.plausibility import ExchangeSide, Voter, find_evidence, outdated_side
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import ClusterSpec, NodeIdentity, PriorTraining

# ---- the rule --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("others", "has_majority"),
    [
        ((1.0, 1.0), True),
        ((1.0, 1.0, 500.0, 1.0), True),
        ((1.0,), False),
        ((1.0, 1.0, 500.0), False),
        ((1.0, 0.0), False),
        ((1.0, 5.0), None),
        ((0.0, 0.0), None),
        ((), None),
    ],
)
def test_a_value_is_implausible_far_above_those_of_half_of_the_nodes(
    others: tuple[float, ...], has_majority: bool | None
) -> None:
    voters = [Voter(rank, Magnitudes(statistics=size), 100) for rank, size in enumerate(others)]
    found = find_evidence(Magnitudes(statistics=500.0), NO_MAGNITUDES, 100, voters)
    assert [evidence.has_majority for evidence in found] == ([] if has_majority is None else [has_majority])


def test_young_nodes_vote_only_on_a_sudden_jump() -> None:
    voters = [Voter(rank, Magnitudes(statistics=1.0), 99) for rank in range(2)]
    value = Magnitudes(statistics=500.0)
    assert not find_evidence(value, Magnitudes(statistics=400.0), 1000, voters)
    assert find_evidence(value, Magnitudes(statistics=1.0), 1000, voters)


@pytest.mark.parametrize(("step", "is_implausible"), [(0.04, False), (0.06, True)])
def test_a_short_step_is_plausible_although_the_others_hardly_move(step: float, is_implausible: bool) -> None:
    voters = [Voter(rank, Magnitudes(step=1e-9, parameters=1.0), 1) for rank in range(2)]
    assert bool(find_evidence(Magnitudes(step=step), NO_MAGNITUDES, 1, voters)) == is_implausible


@pytest.mark.parametrize(
    ("distance", "changes", "outdated_rank"),
    [
        (0.09, {"new_updates": 0}, None),
        (0.11, {"new_updates": 0}, 0),
        (0.11, {"new_updates": 0, "usual_distance": 0.05}, None),
        (0.4, {"new_updates": 25}, None),
        (0.6, {"version": 99}, 0),
        (0.6, {}, 1),
        (0.6, {"version": 99, "model_return": -5.0}, 1),
        (0.6, {"version": 900, "new_updates": 900, "jump": 0.5}, 0),
    ],
)
def test_which_side_is_outdated(distance: float, changes: dict[str, Any], outdated_rank: int | None) -> None:
    second = ExchangeSide(rank=1, version=100, new_updates=100, usual_distance=0.02, jump=0.01)
    first = second._replace(rank=0, **changes)
    for sides in ((first, second), (second, first)):
        outdated = outdated_side(distance, *sides)
        assert (None if outdated is None else outdated.rank) == outdated_rank


@pytest.mark.parametrize(
    ("updates", "outdated_rank"), [((17, 67), 0), ((1, 18), 0), ((17, 21), 0), ((5, 5), None), ((100, 160), None)]
)
def test_after_an_absence_the_side_that_has_missed_updates_is_outdated(
    updates: tuple[int, int], outdated_rank: int | None
) -> None:
    sides = [ExchangeSide(rank, 12 + count, count, usual_distance=0.02, jump=0.0) for rank, count in enumerate(updates)]
    outdated = outdated_side(0.3, *sides, was_absent=True)
    assert (None if outdated is None else outdated.rank) == outdated_rank
    assert outdated_side(0.3, *sides) is None
    assert outdated_side(0.3, sides[0]._replace(model_return=1.0), sides[1], was_absent=True) is None


# ---- clusters --------------------------------------------------------------------------------------------------------


def running(size: int, **options: Any) -> tuple[VirtualCluster, list[TrackingLearner]]:
    cluster = VirtualCluster(size, longest_pause_s=100.0, **{"periods": 1.0, "settings": SETTINGS, **options})
    return cluster, tracking_cluster(cluster)


def break_node(learner: TrackingLearner, fault: str, size: int) -> None:
    learner.fault = fault
    learner.size = size


def verdict_of(learner: TrackingLearner) -> Verdict:
    assert learner.view is not None
    return learner.view.verdict


def warnings_of(learner: TrackingLearner) -> list[str]:
    return [log.text for log in learner.node.logs if log.level == "warning"]


def test_a_lasting_fault_ends_its_node_and_all_nodes_are_told_once_per_strike() -> None:
    cluster, (*healthy, bad) = running(4, topology=ring(4), target_return=10.0)
    cluster.run(5.0)
    break_node(bad, "learning rate", 100)
    cluster.run(2.0)
    bad.node.return_mean = 1e6
    cluster.run(3.0)
    assert [learner.view and learner.view.return_mean for learner in healthy] == [0.0] * 3
    assert cluster.run(40.0, lambda: not bad.node.alive)
    cluster.run(3.0)
    assert bad.node.fatal is not None
    assert bad.node.fatal.exit_code == ExitCode.OUTVOTED
    for learner in healthy:
        assert learner.error() < ERROR_MAX
        assert [bool(re.match("n3 .*learning rate.*voting", text)) for text in warnings_of(learner)] == [True] * 3
        ((rank, verdict),) = learner.node.protocol.status(cluster.now).verdicts
        assert (rank, verdict.state, verdict.magnitude) == (3, VerdictState.ENDED, "learning_rate")
    assert cluster.problems() == []


@pytest.mark.parametrize("size", [2, 4])
def test_the_next_node_evaluates_and_decides_instead_of_a_faulty_one(size: int) -> None:
    cluster, learners = running(size)
    break_node(learners[0], "learning rate", 100)
    assert cluster.run(10.0, lambda: learners[0].view is not None and not verdict_of(learners[0]).is_trusted)
    cluster.run(2.0)
    views = [learner.view for learner in learners if learner.view is not None]
    assert [(view.lowest_rank, view.decides) for view in views] == [(1, rank == 1) for rank in range(size)]


def test_of_two_nodes_the_one_that_has_jumped_copies_the_other_and_is_never_ended() -> None:
    cluster, (bad, healthy) = running(2)
    cluster.run(5.0)
    break_node(bad, "steps", 100)
    assert cluster.run(60.0, lambda: verdict_of(bad).repairs == 4)
    assert bad.node.fatal is None
    assert healthy.error() < ERROR_MAX
    assert verdict_of(healthy) == Verdict()


@pytest.mark.parametrize("size", [2, 4])
def test_halves_that_have_always_differed_train_apart(size: int) -> None:
    cluster, learners = running(size, periods=[2.0] * (size // 2) + [1.0] * (size // 2))
    for learner in learners[: size // 2]:
        break_node(learner, "learning rate", 30)
        learner.node.episodes = 50
        learner.node.return_mean = 1000.0
    for learner in learners[size // 2 :]:
        learner.node.episodes = 50
        learner.node.return_mean = 1.0
    cluster.run(20.0)
    assert [learner.view and learner.view.return_mean for learner in learners] == [1.0] * size
    states = [verdict_of(learner).state for learner in learners]
    assert states == [VerdictState.DISPUTED] * (size // 2) + [VerdictState.PLAUSIBLE] * (size // 2)
    assert learners[-1].error() < ERROR_MAX
    assert len(warnings_of(learners[-1])) == size // 2


class OwnSchedule(Protocol):
    def __init__(self, cluster: ClusterSpec, **arguments: Any) -> None:
        super().__init__(cluster=replace(cluster, shares_schedule=False), **arguments)


def test_a_fast_node_that_reaches_a_new_phase_of_its_own_schedule_first_is_not_ended() -> None:
    cluster, learners = running(3, periods=[0.25, 1.0, 1.0], protocol_class=OwnSchedule)
    for learner in learners:
        while learner.updates < 40:
            cluster.run(0.25)
        break_node(learner, "all rates rise", 1000)
    cluster.run(10.0)
    assert verdict_of(learners[0]).repairs > 3
    assert [(learner.node.fatal, verdict_of(learner).is_trusted) for learner in learners] == [(None, True)] * 3


@pytest.mark.parametrize("size", [2, 3])
def test_a_rate_that_is_too_large_from_the_start_is_never_averaged_in(size: int) -> None:
    cluster, (bad, *healthy) = running(size, periods=[0.3] + [0.1] * (size - 1))
    assert bad.updates == 0
    break_node(bad, "learning rate", 30)
    for _ in range(30):
        cluster.run(0.1)
        assert max(learner.error() for learner in healthy) < ERROR_MAX
    assert bad.view is not None
    assert bad.view.suspicions > 0


@pytest.mark.parametrize(("seed", "reward"), [(0, 1.0), (1, 1.0), (0, 1e6)])
def test_of_two_unrelated_halves_the_slower_is_copied_for_a_higher_return_from_usual_rewards(
    seed: int, reward: float
) -> None:
    cluster = VirtualCluster(4, seed, settings=SETTINGS, topology=ring(4), periods=[0.5, 0.5, 0.8, 0.8])
    assert cluster.run(30.0, cluster.all_started)
    cluster.run(3.0)
    assert cluster.run(3.0, lambda: all(node.exchanges.current is None for node in cluster.nodes))
    cluster.network.partition([0, 1], [2, 3])
    for node, return_mean in zip(cluster.nodes, (150.0, 140.0, 490.0, 480.0), strict=True):
        node.episodes = 50
        node.return_mean = return_mean
        node.learner.extremes = Extremes(reward=1.0 if node.rank < 2 else reward)
    for node in cluster.nodes[:2]:
        node.learner.vector[:-1] *= -1.0
    cluster.run(15.0)
    assert [node.learner.vector[0] > 0.0 for node in cluster.nodes] == [False, False, True, True]
    cluster.network.heal()
    assert cluster.run(30.0, lambda: cluster.distance() < 0.05)
    assert (cluster.nodes[0].learner.vector[0] > 1.0) == (reward == 1.0)


def test_a_node_stays_suspected_when_its_peers_are_stopped() -> None:
    cluster, (*healthy, bad) = running(3)
    cluster.run(5.0)
    break_node(bad, "one step", 1000)
    assert cluster.run(2.0, lambda: verdict_of(bad).is_faulty)
    for learner in healthy:
        learner.node.do(learner.node.protocol.on_stop(cluster.now))
    cluster.run(20.0)
    assert verdict_of(bad).is_faulty


def test_a_sleeping_peer_does_not_outvote_a_node_whose_rate_has_risen() -> None:
    cluster, (awake, sleeper) = running(2)
    cluster.run(5.0)
    cluster.pause(1)
    for learner in (awake, sleeper):
        break_node(learner, "all rates rise", 100)
    cluster.run(60.0)
    cluster.resume(1)
    cluster.run(10.0)
    assert awake.view is not None
    assert awake.view.suspicions > 0
    assert verdict_of(awake) == Verdict()
    assert [node.protocol.metrics()["rejoins"] for node in cluster.nodes] == [0, 1]


def test_a_sleeper_copies_the_model_although_it_makes_updates_before_it_has_reconnected() -> None:
    cluster, (awake, sleeper) = running(2)
    cluster.run(5.0)
    cluster.pause(1)
    cluster.run(45.0)
    cluster.network.partition([0], [1])
    cluster.resume(1)
    break_node(sleeper, "steps", 0)  # At the end of a schedule, its updates learn nothing.
    before = sleeper.updates
    assert cluster.run(30.0, lambda: sleeper.updates == before + 15)
    sleeper.fault = "none"
    cluster.network.heal()
    for _ in range(40):
        cluster.run(0.25)
        assert awake.error() < ERROR_MAX
    assert [node.protocol.metrics()["rejoins"] for node in cluster.nodes] == [0, 1]


def test_a_node_that_wakes_up_at_the_end_is_left_out_of_the_final_average() -> None:
    cluster, (awake, sleeper) = running(2)
    cluster.run(5.0)
    cluster.pause(1)
    cluster.run(60.0)
    cluster.resume(1)
    sleeper.finish("budget")
    assert cluster.run(10.0, lambda: verdict_of(sleeper).state is VerdictState.DISPUTED)
    assert cluster.run(10.0, lambda: not cluster.live())
    assert [node.drained for node in cluster.nodes] == ["drained"] * 2
    assert awake.error() < ERROR_MAX < sleeper.error()


def test_a_joining_node_waits_until_its_only_neighbour_is_repaired() -> None:
    cluster, (*_, bad, last) = running(5, topology=ring(5))
    cluster.run(5.0)
    cluster.kill(last.node.rank)
    cluster.network.partition([0], [4])
    break_node(bad, "one step", 1000)
    assert cluster.run(2.0, lambda: verdict_of(bad).is_faulty)
    joiner = cluster.restart(4)
    assert cluster.run(30.0, lambda: joiner.learns)
    assert np.abs(joiner.learner.vector).max() < 3.0


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    "broken", [PriorTraining(900, magnitudes=Magnitudes(parameters=200.0)), PriorTraining(900, is_disputed=True)]
)
def test_a_checkpoint_that_is_unlike_the_others_does_not_lead(size: int, broken: PriorTraining) -> None:
    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            healthy = PriorTraining(300, magnitudes=Magnitudes(parameters=2.0))
            super().__init__(identity, history=broken if identity.rank == 0 else healthy, **arguments)

    cluster = VirtualCluster(size, settings=SETTINGS, periods=1.0, protocol_class=Resumed)
    cluster.nodes[0].learner.vector[:-1] *= 100.0
    assert cluster.run(10.0, cluster.all_started)
    assert max(np.abs(node.learner.vector).max() for node in cluster.nodes) < 5.0


@pytest.mark.parametrize("size", [2, 3])
def test_old_checkpoints_do_not_outvote_one_that_has_grown_with_its_updates(size: int) -> None:
    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            newest = PriorTraining(5000, magnitudes=Magnitudes(parameters=30.0, statistics=300.0))
            old = PriorTraining(750, magnitudes=Magnitudes(parameters=2.0, statistics=2.0))
            super().__init__(identity, history=old if identity.rank else newest, **arguments)

    cluster = VirtualCluster(size, settings=SETTINGS, periods=1.0, protocol_class=Resumed)
    assert cluster.run(10.0, cluster.all_started)
    assert sorted(rank for _, rank in cluster.state_loads) == list(range(1, size))


@pytest.mark.parametrize(("size", "is_outvoted"), [(100, False), (300, True)])
def test_nodes_that_join_a_resumed_run_accept_its_earlier_steps(size: int, is_outvoted: bool) -> None:
    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            checkpoint = PriorTraining(900, largest_step=20 * RATE)
            super().__init__(identity, history=checkpoint if identity.rank == 0 else history, **arguments)

    cluster, (first, *_) = running(4, protocol_class=Resumed)
    cluster.run(5.0)
    break_node(first, "one step", size)
    cluster.run(15.0)
    assert first.fault == "none"
    assert first.view is not None
    assert first.view.suspicions == verdict_of(first).repairs == is_outvoted
    assert first.view.largest_step == pytest.approx((20 if is_outvoted else size) * RATE, rel=0.01)


# ---- unusual rewards and observations --------------------------------------------------------------------------------


def views_of(learners: list[TrackingLearner]) -> list[ClusterView]:
    views = [learner.view for learner in learners if learner.view is not None]
    assert len(views) == len(learners)
    return views


@pytest.mark.parametrize("size", [2, 5])
def test_unusual_rewards_decide_nothing_until_one_peer_has_seen_similar_ones(size: int) -> None:
    cluster, learners = running(size, topology=ring(size), target_return=10.0)
    finder = learners[0]
    cluster.run(5.0)
    break_node(finder, "discovery", 1000)
    cluster.run(2.0)
    for learner in learners:
        learner.node.episodes = 100
        learner.node.return_mean = 1000.0 if learner is finder else 9.9
    exchanges = finder.node.protocol.metrics()["applied"]
    cluster.run(30.0)
    assert finder.node.protocol.metrics()["applied"] > exchanges + 10
    for learner, view in zip(learners, views_of(learners), strict=True):
        assert (view.finish_reason, view.lowest_rank, view.suspicions, view.outdated) == ("", 1, 0, 0)
        assert view.return_mean == pytest.approx(9.9)
        assert view.has_unusual_rewards == (learner is finder)
        (notice,) = warnings_of(learner)
        assert notice.startswith("n0 has seen rewards of size 1e+03")
        assert "gossip.voting" in notice
    break_node(learners[-1], "rewards", 20)
    assert cluster.run(10.0, lambda: all(view.finish_reason == "target" for view in views_of(learners)))
    assert [view.verdicts for view in views_of(learners)] == [()] * size


def test_new_states_are_no_fault_and_their_limit_follows_the_second_node_that_reaches_them() -> None:
    cluster, learners = running(3)
    cluster.run(5.0)
    break_node(learners[0], "observations", 10**6)
    cluster.run(30.0)
    for view in views_of(learners):
        assert (view.observation_limit, view.lowest_rank, view.suspicions) == (100.0, 0, 0)
        assert [(rank, verdict.state) for rank, verdict in view.verdicts] == [(0, VerdictState.UNUSUAL)]
    break_node(learners[1], "observations", 10**5)
    cluster.run(5.0)
    assert [(view.observation_limit, view.verdicts) for view in views_of(learners)] == [(1e7, ())] * 3
    break_node(learners[0], "observations", 10**9)
    cluster.run(10.0)
    assert [len(warnings_of(learner)) for learner in learners] == [2] * 3


def test_the_rewards_of_the_last_live_node_stay_unusual_only_for_a_while() -> None:
    cluster, (survivor, _) = running(2)
    cluster.run(5.0)
    break_node(survivor, "rewards", 1000)
    assert cluster.run(5.0, lambda: views_of([survivor])[0].has_unusual_rewards)
    cluster.kill(1)
    assert not cluster.run(3 * SETTINGS.dead_s, lambda: not views_of([survivor])[0].has_unusual_rewards)
    assert cluster.run(4 * SETTINGS.dead_s, lambda: not views_of([survivor])[0].has_unusual_rewards)


def test_a_reward_stays_usual_when_the_peer_that_has_also_seen_it_restarts() -> None:
    cluster, learners = running(2)
    for learner in learners:
        break_node(learner, "rewards", 1000)
    cluster.run(10.0)
    cluster.kill(1)
    restarted = cluster.restart(1)
    restarted.learner.extremes = Extremes(reward=1.0)
    assert cluster.run(30.0, lambda: restarted.learner.updates > 5)
    assert [node.protocol.status(cluster.now).verdicts for node in cluster.live()] == [(), ()]


@pytest.mark.parametrize("fault", ["learning rate", "rewards", "observations"])
def test_without_voting_no_node_is_compared(fault: str) -> None:
    cluster, learners = running(3, settings=SETTINGS.model_copy(update={"voting": False}))
    cluster.run(5.0)
    break_node(learners[0], fault, 1000)
    cluster.run(20.0)
    for view in views_of(learners):
        assert (view.verdicts, view.suspicions, view.lowest_rank, view.observation_limit) == ((), 0, 0, np.inf)
