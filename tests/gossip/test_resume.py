"""Runs that resume from checkpoints: parameters, counters and joining."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from tests.sim.cluster import VirtualCluster, full, ring
from zpala.errors import ExitCode
from zpala.gossip.events import INHERITED, RunStepCounts
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import NodeIdentity, PriorTraining
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import Topology

RUN_ID = b"the run."
COUNTS = ((0, 1, 1_000), (1, 1, 2_000), (2, 1, 4_000))  # of the processes before


def resumed(versions: dict[int, int], run_id: bytes = RUN_ID, **options: Any) -> VirtualCluster:
    """Three nodes that start now; ``versions``: of the lines that have a checkpoint."""

    class Resumed(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            if identity.rank in versions:
                counts = COUNTS[: identity.rank + 1]  # nobody knows all of them
                history = PriorTraining(
                    versions[identity.rank], resumed=RunStepCounts(run_id=run_id, rank=0, incarnation=1, counts=counts)
                )
                identity = replace(identity, incarnation=identity.incarnation + 10)
            super().__init__(identity=identity, history=history, **arguments)

    cluster = VirtualCluster(3, 1, protocol_class=Resumed, periods=0.05, **options)
    for rank, version in versions.items():
        cluster.nodes[rank].learner.version = version
    return cluster


def test_the_checkpoint_with_the_most_updates_gives_the_parameters_and_the_count_continues() -> None:
    cluster = resumed({1: 700, 2: 500}, drift=0.0)
    best = cluster.nodes[1].learner.vector.copy()
    cluster.run(10.0)
    for node in cluster.nodes:
        assert node.protocol.run_id == RUN_ID
        assert node.learner.version >= 700
        np.testing.assert_array_equal(node.learner.vector, best)
        view = node.learner.view
        assert view is not None
        before = sum(count for _, _, count in COUNTS)
        now = sum(node.learner.updates for node in cluster.nodes) * cluster.steps_per_update
        assert before + now - 3 * 80 * 30 <= node.protocol._known.total <= before + now
    assert not cluster.problems()


@pytest.mark.slow
def test_a_resumed_node_joins_its_own_run_and_no_other() -> None:
    """Joining another run would replace hours of learning by whatever that one has."""
    for run_id, fatal in ((RUN_ID, None), (b"another.", ExitCode.NETWORK)):
        late = resumed({2: 10**6}, run_id, settings=GossipSettings(wait_for=2), start_times=[0.0, 0.0, 5.0])
        late.nodes[0].protocol._startup._own_run_id = RUN_ID
        late.run(12.0)
        node = late.nodes[2]
        assert (None if node.fatal is None else node.fatal.exit_code) == fatal
        assert late.nodes[0].protocol.run_id == RUN_ID
        if node.fatal is not None:
            assert "--run-dir" in node.fatal.text


def test_a_node_does_not_join_a_run_that_it_has_finished() -> None:
    """One node was killed before the end of the last run and continues it, while the others begin a new run."""

    class Repeated(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            if identity.rank == 2:
                history = PriorTraining(
                    version=500, resumed=RunStepCounts(run_id=RUN_ID, rank=2, incarnation=1, counts=COUNTS)
                )
            else:
                history = PriorTraining(starts_anew=True)
                identity = replace(
                    identity, incarnation=identity.incarnation + 10
                )  # ``COUNTS`` has the processes before
            super().__init__(identity=identity, history=history, **arguments)

    cluster = VirtualCluster(3, 1, protocol_class=Repeated, periods=0.2)
    cluster.run(10.0)
    assert [node.fatal is None for node in cluster.nodes] == [False, False, True]
    assert cluster.nodes[0].fatal is not None
    assert "n2" in cluster.nodes[0].fatal.text


class Anew(Protocol):
    """A node that was started with ``--resume never``."""

    def __init__(self, history: PriorTraining, **arguments: Any) -> None:
        super().__init__(history=PriorTraining(starts_anew=True), **arguments)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [full, ring])
def test_a_node_that_starts_anew_joins_late_but_never_rejoins_its_old_run(topology: Callable[[int], Topology]) -> None:
    late = [0.0, 0.0, 0.0, 5.0]
    cluster = VirtualCluster(
        4,
        1,
        protocol_class=Anew,
        periods=0.2,
        topology=topology(4),
        settings=GossipSettings(wait_for=3),
        start_times=late,
    )
    cluster.run(10.0)
    assert len(cluster.learning()) == 4
    cluster.kill(0)
    again = cluster.restart(0)
    cluster.run(10.0)
    assert again.fatal is not None
    assert again.fatal.exit_code == ExitCode.NETWORK
    assert "--resume" in again.fatal.text
    assert again.learner.updates == 0
    assert len(cluster.learning()) == 3


def test_a_node_that_has_lost_its_files_rejoins_with_one_warning() -> None:
    cluster = VirtualCluster(3, 1, periods=0.2)
    cluster.run(5.0)
    cluster.kill(0)
    again = cluster.restart(0)
    cluster.run(10.0)
    assert again.learner.updates > 0
    assert len([log for log in again.logs if log.level == "warning" and "--resume never" in log.text]) == 1


def gone_back(checkpoints: list[bytes], **options: Any) -> VirtualCluster:
    """Returns nodes that start with ``run.init_state``. Their run ids have a start time and one of ``checkpoints``."""

    class GoneBack(Protocol):
        def __init__(self, identity: NodeIdentity, history: PriorTraining, **arguments: Any) -> None:
            run_id = (round(arguments["now"]) + identity.rank).to_bytes(4) + checkpoints[identity.rank]
            inherited = RunStepCounts(run_id=run_id, rank=0, incarnation=0, counts=((INHERITED, 0, 10**6),))
            super().__init__(identity, history=PriorTraining(resumed=inherited, starts_anew=True), **arguments)

    return VirtualCluster(len(checkpoints), 1, protocol_class=GoneBack, periods=0.2, **options)


@pytest.mark.parametrize("start_apart", [False, True])
def test_nodes_that_go_back_to_one_checkpoint_form_one_run(start_apart: bool) -> None:
    cluster = gone_back([b"same"] * 2, settings=GossipSettings(start_timeout_s=1.0))
    if start_apart:
        cluster.network.partition([0], [1])
    cluster.run(5.0)
    assert (cluster.nodes[0].protocol.run_id != cluster.nodes[1].protocol.run_id) == start_apart
    cluster.network.heal()
    cluster.run(8.0)
    assert cluster.nodes[0].protocol.run_id == cluster.nodes[1].protocol.run_id
    assert len(cluster.learning()) == 2
    assert [node.protocol._known.total // 10**6 for node in cluster.nodes] == [1, 1]


def test_a_node_that_goes_back_joins_no_run_of_another_checkpoint() -> None:
    cluster = gone_back([b"this", b"that"])
    cluster.run(5.0)
    assert [node.fatal and node.fatal.exit_code for node in cluster.nodes] == [None, ExitCode.NETWORK]


def test_a_second_attempt_to_go_back_does_not_join_a_node_of_the_first() -> None:
    cluster = gone_back([b"same"] * 2)
    cluster.run(5.0)
    assert len(cluster.learning()) == 2
    cluster.kill(0)
    again = cluster.restart(0)
    cluster.run(5.0)
    assert again.fatal is not None
    assert "is still running on n1" in again.fatal.text
    assert again.learner.updates == 0
