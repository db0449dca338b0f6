"""The reconciler in its simulator, mutants of it, and the rules that the simulator has no faults for."""

import signal
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from tests.cluster.simulation import FAULTS, Violation, simulate
from zpala.cluster import reconciler
from zpala.cluster.reconciler import (
    APART_S,
    TRIES_MAX,
    DesiredState,
    FetchFiles,
    Goal,
    LauncherAction,
    ObservedNodeStatus,
    ObservedState,
    ProcessStage,
    SignalNode,
    StartNode,
    TrackedNode,
    after_action,
    after_row,
    after_status,
    exit_status,
    never_reached,
    reconcile,
    track_node,
)
from zpala.errors import ExitCode, NoMachine, SlurmUnanswered

RUN = DesiredState(Goal.RUN, 0.0, 25.0)
# Each mutant replaces one piece of the reconciler's source.
MUTANTS = {
    "acts on a busy node": ("LauncherAction.WAIT if node.busy else run.step(node)", "run.step(node)"),
    "starts a node beside its old process": (
        "        if not node.last.is_alive:\n",
        "        if not node.last.is_alive or node.last.stage is ProcessStage.OUTDATED:\n",
        "node.last.stage is ProcessStage.IDLE or",
        "node.last.stage is not ProcessStage.ENDED or",
    ),
    "releases before the checks": (
        "AllowTraining(node.rank) if self._observed.begun else None",
        "AllowTraining(node.rank)",
    ),
    "begins without probing": (
        "if unprobed := [rank for rank in ranks if not nodes[rank].probed]:",
        "if unprobed := []:",
    ),
    "starts after the end": (
        "self.is_stopping or self._over_at is not None:\n            return None",
        "self.is_stopping:\n            return None",
    ),
    "starts during a stop": ("starts) or self.is_stopping or", "starts) or"),
    "restarts at once": ("self._now < node.since + restart.pause_s", "False"),
    "restarts without a limit": ("plan_restart(node.attempts,", "plan_restart(min(node.attempts, 3),"),
    "kills at once": ("if waited_s < desired.stop_s:", "if False:"),
    "never kills": ("reason) if desired.kills else None", "reason) if False else LauncherAction.WAIT"),
    "leaves the last files": ("if wants_files and not node.last.fetched", "if False and not node.last.fetched"),
    "takes a lost node for fetched": ("(node.last.fetched and not node.last.is_alive)", "node.last.fetched"),
    "forgets a release": ("used=node.used or isinstance(action, AllowTraining)", "used=node.used"),
    "detaches from a finished run": ("is Goal.DETACH and is_finished(observed):", "is None:"),
    "waits for a lost machine forever": ("self._now < max(*lost_at, *changed_at) + limit_s", "True"),
    "lets a late node train alone": ("if is_over and (not node.has_joined", "if False and (not node.has_joined"),
    "stops a node that finishes": ("(not node.has_joined or node.last.stage is not ProcessStage.TRAINING)", "True"),
    "starts a running run anew": ("return has_finished or any(", "return has_finished and any("),
    "reports success after a stop": (
        "    if is_done:",
        "    if True:",
        "elif last.exit_code and not node.dismissed:",
        "elif False:",
    ),
}


@pytest.mark.parametrize("seed", range(10))
def test_the_guarantees_hold(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
def test_the_guarantees_hold_under_all_faults() -> None:
    counts = sum(map(simulate, range(60)), Counter[str]())
    assert all(counts[event] for event in {*FAULTS, "restart", "copy cut off", "exit status 0"})


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulator_catches_a_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    source = Path(reconciler.__file__).read_text(encoding="utf-8")
    for old, new in zip(MUTANTS[name][::2], MUTANTS[name][1::2], strict=True):
        assert source.count(old) == 1
        source = source.replace(old, new)
    mutant = ModuleType("mutant")
    monkeypatch.setitem(sys.modules, "mutant", mutant)
    exec(source, vars(mutant))  # noqa: S102
    with pytest.raises(Violation):
        _ = [simulate(seed, mutant) for seed in range(500)]


def training(rank: int, unmet: set[int], until: float) -> TrackedNode:
    node = track_node(rank, ObservedNodeStatus(ProcessStage.TRAINING), 0.0)
    return after_row(after_row(node, frozenset(unmet), 0.0), frozenset(unmet), until)


@pytest.mark.parametrize(
    ("env_steps", "lifetime_s", "pauses_s"),
    [
        (range(1, 12), 599, [1, 5, 25]),
        (11 * [0], 7200, [1, 5, 25]),
        (11 * [50], 7200, [0, 1, 5, 25]),
        (range(1, 12), 600, 10 * [0]),
    ],
    ids=["crash loop", "no progress", "repeats lost steps", "stable"],
)
def test_a_killed_node_is_restarted_by_the_restart_policy(
    env_steps: Sequence[int], lifetime_s: int, pauses_s: list[int]
) -> None:
    node = track_node(0, ObservedNodeStatus(), 0.0)
    now = 0
    pauses = []
    while len(node.starts) <= 10 and (actions := reconcile(RUN, ObservedState(now, [node], True))) != [
        LauncherAction.FINISH
    ]:
        if not actions:
            now += 1
            continue
        assert isinstance(actions[0], StartNode)
        pauses.append(now - node.since)
        node = after_status(after_action(node, actions[0], None, now), ObservedNodeStatus(ProcessStage.TRAINING), now)
        node = after_row(node, frozenset(), now, env_steps[len(node.starts) - 1])
        now += lifetime_s
        node = after_status(node, ObservedNodeStatus(ProcessStage.ENDED), now)
    assert pauses[1:] == pauses_s


def test_the_smaller_of_two_groups_that_never_met_is_stopped() -> None:
    def signalled(until: float, *unmet: set[int]) -> list[int]:
        nodes = [training(rank, ranks, until) for rank, ranks in enumerate(unmet)]
        return [
            action.rank
            for action in reconcile(RUN, ObservedState(until, nodes, True))
            if isinstance(action, SignalNode)
        ]

    assert signalled(APART_S + 1, {1, 2}, {0}, {0}) == [0]
    assert signalled(APART_S + 1, {1, 2}, {0, 3}, {0, 3}, {1, 2}) == [1, 2], (
        "of equal groups, that of the first node goes on"
    )
    assert signalled(APART_S - 1, {1, 2}, {0}, {0}) == []
    assert signalled(APART_S + 1, {1}, set()) == [], "one of them has heard of the other"


def test_nodes_that_finish_without_having_met_are_no_success() -> None:
    def status(*unmet: set[int]) -> int:
        nodes = [
            replace(training(rank, ranks, 1.0), last=ObservedNodeStatus(ProcessStage.ENDED, 0))
            for rank, ranks in enumerate(unmet)
        ]
        return exit_status(ObservedState(2.0, nodes, True))

    assert (status(set(), set()), status({1}, {0})) == (ExitCode.FINISHED, ExitCode.NETWORK)


def test_an_outvoted_node_is_not_restarted_and_does_not_fail_a_finished_run() -> None:
    outvoted = replace(training(1, set(), 1.0), last=ObservedNodeStatus(ProcessStage.ENDED, ExitCode.OUTVOTED))
    assert reconcile(RUN, ObservedState(60.0, [training(0, set(), 1.0), outvoted], True)) == []
    finished = replace(training(0, set(), 1.0), last=ObservedNodeStatus(ProcessStage.ENDED, 0))
    assert exit_status(ObservedState(60.0, [finished, outvoted], True)) == ExitCode.FINISHED


def test_a_node_that_started_too_late_for_the_run_was_never_reached() -> None:
    late = track_node(1, ObservedNodeStatus(ProcessStage.TRAINING), 0.0)
    assert never_reached(ObservedState(2.0, [training(0, {1}, 1.0), late], True)) == [1]
    assert never_reached(ObservedState(2.0, [training(0, set(), 1.0), late], True)) == []


def test_a_machine_that_always_has_new_files_is_given_up() -> None:
    node = track_node(0, ObservedNodeStatus(ProcessStage.ENDED, 0, fetched=False), 0.0, used=True)
    for _ in range(TRIES_MAX):
        assert reconcile(RUN, ObservedState(1.0, [node], True)) == [FetchFiles(0)]
        node = after_action(node, FetchFiles(0), None, 1.0)
    assert reconcile(RUN, ObservedState(1.0, [node], True)) == [LauncherAction.FINISH]
    assert exit_status(ObservedState(1.0, [node], True)) == ExitCode.NETWORK


def test_a_queued_job_is_awaited_while_slurm_is_silent() -> None:
    queued = track_node(0, ObservedNodeStatus(ProcessStage.QUEUED), 0.0)
    silent = after_status(queued, ObservedNodeStatus(problem=SlurmUnanswered("timed out")), 1.0)
    assert reconcile(replace(RUN, starts=False), ObservedState(60.0, [silent], True)) == []


def test_zpala_stop_reports_a_node_that_the_launcher_would_kill() -> None:
    node = after_action(
        track_node(0, ObservedNodeStatus(ProcessStage.TRAINING), 0.0), SignalNode(0, signal.SIGTERM), None, 0.0
    )
    late = ObservedState(26.0, [node], True)
    (action,) = reconcile(replace(RUN, goal=Goal.STOP), late)
    assert isinstance(action, SignalNode)
    assert action.number == signal.SIGKILL
    assert reconcile(replace(RUN, goal=Goal.STOP, kills=False), late) == [LauncherAction.FINISH]
    always_busy = ObservedState(10_000.0, [replace(node, busy=True)], True)
    assert reconcile(replace(RUN, goal=Goal.STOP), always_busy) == [LauncherAction.FINISH]


def test_a_run_finishes_without_waiting_for_a_node_whose_machine_ray_has_lost() -> None:
    training = ObservedNodeStatus(ProcessStage.TRAINING, fetched=False)
    lost = after_status(track_node(1, training, 0.0), ObservedNodeStatus(problem=NoMachine("lost")), 1.0)
    assert reconcile(RUN, ObservedState(2.0, [track_node(0, training, 0.0), lost], True)) == [FetchFiles(0)]
    finished = track_node(0, ObservedNodeStatus(ProcessStage.ENDED, ExitCode.FINISHED), 2.0)
    observed = ObservedState(2.0, [finished, lost], True)
    assert reconcile(RUN, observed) == [LauncherAction.FINISH]
    assert exit_status(observed) == ExitCode.FINISHED
