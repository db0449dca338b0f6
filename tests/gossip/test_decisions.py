"""A callback on one node updates the environment's arguments, and all nodes end with the same ones."""

import pytest

from tests.sim.cluster import VirtualCluster, ring
from zpala.gossip.codec import ProtocolError, decode_up, encode
from zpala.gossip.messages import UNDECIDED, EnvArgsUpdate, Heartbeat, ReportedState
from zpala.gossip.settings import GossipSettings


def decide(cluster: VirtualCluster) -> list[int]:
    """Every node that thinks it decides does so, as its learner would; returns their ranks."""
    deciding = [node for node in cluster.learning() if node.learner.view is not None and node.learner.view.decides]
    for node in deciding:
        assert node.learner.view is not None
        number = node.learner.view.decision.number + 1
        node.do(node.protocol.on_decided(EnvArgsUpdate(number, f'{{"by": {node.rank}}}'), cluster.now))
    return [node.rank for node in deciding]


def newest(cluster: VirtualCluster) -> set[EnvArgsUpdate]:
    return {UNDECIDED if node.learner.view is None else node.learner.view.decision for node in cluster.live()}


def test_the_lowest_live_rank_decides_and_all_follow_over_several_hops_through_deaths_and_restarts() -> None:
    cluster = VirtualCluster(7, periods=0.5, topology=ring(7), settings=GossipSettings(topology="ring"))
    assert cluster.run(10.0, cluster.all_started)
    cluster.run(5.0)
    assert decide(cluster) == [0]
    assert cluster.run(10.0, lambda: newest(cluster) == {EnvArgsUpdate(1, '{"by": 0}')})
    cluster.kill(0)
    decide(cluster)  # nobody knows of the death yet
    assert cluster.run(60.0, lambda: decide(cluster) == [1])
    cluster.run(5.0)
    (last,) = newest(cluster)
    assert last.number > 1
    assert last.args == '{"by": 1}'
    cluster.kill(3)
    cluster.restart(0)
    assert cluster.run(30.0, lambda: len(cluster.learning()) == 6 and newest(cluster) == {last}), (
        "those who join follow"
    )
    assert cluster.run(10.0, lambda: decide(cluster) == [0])
    assert cluster.run(10.0, lambda: newest(cluster) == {EnvArgsUpdate(last.number + 1, '{"by": 0}')})


def test_of_two_env_args_updates_at_the_same_time_one_wins_everywhere() -> None:
    cluster = VirtualCluster(4, periods=0.5, topology=ring(4), settings=GossipSettings(topology="ring"))
    assert cluster.run(10.0, cluster.all_started)
    for rank in (0, 2):
        node = cluster.nodes[rank]
        node.do(node.protocol.on_decided(EnvArgsUpdate(1, f'{{"by": {rank}}}'), cluster.now))
    cluster.run(5.0)
    assert newest(cluster) == {EnvArgsUpdate(1, '{"by": 2}')}


@pytest.mark.parametrize("args", ["", "[1]", "{", '{"a": "\u00e9"}', "[" * 1024, '{"a": "' + "x" * 1024 + '"}'])
def test_only_short_json_objects_are_accepted(args: str) -> None:
    heartbeat = Heartbeat(session=1, run_id=b"", reported_state=ReportedState(phase="running"))
    frame = encode(heartbeat)
    with pytest.raises(ValueError, match="decision"):
        encode(
            Heartbeat(
                session=1, run_id=b"", reported_state=ReportedState(phase="running"), decision=EnvArgsUpdate(1, args)
            )
        )
    broken = frame.replace(b"\xa2{}", b"\xa2{,")
    assert broken != frame
    with pytest.raises(ProtocolError, match="not a JSON object"):
        decode_up(broken)
