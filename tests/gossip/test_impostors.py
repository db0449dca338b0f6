"""With keys in hosts.txt, only the owner of a line's key can send messages as this line."""

from typing import Any

import pytest

from tests.gossip.test_protocol import ALONE, alone_with_a_session, fatals, hello, make, of_type
from zpala.gossip.codec import encode
from zpala.gossip.events import SendRequest, TerminateProcess, WriteLogLine
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.messages import Heartbeat, Reject, StopNodeRequest, TrainingStateRequest, UpMessage, Welcome
from zpala.gossip.protocol import Protocol
from zpala.gossip.session_handshake import INCARNATION_MAX, WARNINGS_MAX

KEYS = [f"{rank:x}" * 64 for rank in range(1, 4)]
HOSTS = parse_hosts("\n".join(f"n{rank} 10.0.0.{rank + 1}:5000 {key}" for rank, key in enumerate(KEYS)), "hosts.txt")
REJECT = Reject(code="key", field="key", mine=KEYS[1], yours=KEYS[0], fatal=True)


def state(protocol: Any) -> Any:
    """What a stranger must not change."""
    return (
        protocol.phase,
        protocol.run_id,
        [(m.rank, m.liveness, m.established, m.incarnation, m.reported_state) for m in protocol._node.members],
    )


def keyed(**options: Any) -> Protocol:
    return make(hosts=HOSTS, **options)


def warnings(actions: list[Any]) -> list[str]:
    return [action.text for action in actions if isinstance(action, WriteLogLine) and action.level == "warning"]


def test_the_holder_of_the_lines_key_is_admitted() -> None:
    (welcome,) = of_type(keyed().on_up(b"x", hello(1), 0.2, KEYS[1]), Welcome)
    assert welcome.rank == 0


@pytest.mark.parametrize(
    ("rank", "key"),
    [
        (1, KEYS[2]),
        (1, KEYS[0]),
        (1, "f" * 64),
        (1, None),
        (0, KEYS[1]),
        (0, None),
        (3, KEYS[1]),
        (200, KEYS[1]),
        (2, KEYS[1].upper() + "0"),
    ],
)
def test_a_hello_for_another_nodes_line_is_rejected_and_changes_nothing(rank: int, key: str | None) -> None:
    protocol = keyed()
    protocol.on_up(b"real", hello(1), 0.1, KEYS[1])
    before = state(protocol)
    actions = protocol.on_up(b"x", hello(rank, incarnation=2**62, config_fingerprint={"seed": "other"}), 0.2, key)
    (reject,) = of_type(actions, Reject)
    assert (reject.code, reject.field, reject.fatal) == ("key", "key", True)
    assert reject.mine == (KEYS[rank] if rank < 3 else "(no such line)")
    assert reject.yours == (key or "(none)")
    assert not of_type(actions, Welcome)
    assert not fatals(actions), "a forged HELLO that disagrees must not end this node"
    assert state(protocol) == before
    assert protocol.metrics()["forged"] == 1


def test_an_impostor_is_logged_once_with_both_names() -> None:
    protocol = keyed()
    said = [
        text
        for number in range(20)
        for text in warnings(protocol.on_up(b"%d" % number, hello(1 + number % 2), 0.1, KEYS[2]))
    ]
    assert len(said) == 1
    assert said[0].startswith(
        "the node with the key of n2 (10.0.0.3:5000) claims to be n1 (10.0.0.2:5000) and was rejected"
    )
    said = warnings(protocol.on_up(b"x", hello(200), 0.2, None))
    assert said[0].startswith(
        "a node without a key claims to be on a line that hosts.txt doesn't have and was rejected"
    )
    assert protocol.metrics()["forged"] == 11


def test_a_session_is_of_no_use_to_another_key() -> None:
    """A routing id can return after a reconnect, so even a session's own link needs the right key."""
    protocol = keyed()
    (welcome,) = of_type(protocol.on_up(b"x", hello(1), 0.1, KEYS[1]), Welcome)
    before = state(protocol)
    messages: list[UpMessage] = [
        Heartbeat(session=welcome.session, run_id=b"", reported_state=ALONE),
        TrainingStateRequest(session=welcome.session),
    ]
    for message in messages:
        for key in (KEYS[2], None):
            actions = protocol.on_up(b"x", message, 0.2, key)
            assert of_type(actions, Reject) == [Reject(code="no_session")]
    assert state(protocol) == before
    assert protocol.metrics()["no_session"] == 4
    assert not of_type(protocol.on_up(b"x", messages[0], 0.3, KEYS[1]), Reject)


def test_only_keys_of_hosts_txt_may_stop_a_node() -> None:
    protocol = keyed(stoppable=True)
    for key in ("f" * 64, None):
        actions = protocol.on_up(b"x", StopNodeRequest(node="n0"), 0.1, key)
        assert of_type(actions, Reject)
        assert TerminateProcess() not in actions
    actions = protocol.on_up(b"x", StopNodeRequest(node="n0"), 0.2, KEYS[2])
    assert TerminateProcess() in actions
    assert warnings(actions) == ["zpala stop with the key of n2 ends this node"]


def test_messages_of_a_keyed_peer_fill_neither_the_log_nor_the_memory() -> None:
    """The names in a HELLO's configuration fingerprint and the codes of a REJECT are untrusted input."""
    protocol, _ = alone_with_a_session()
    said = []
    for number in range(100):
        config_fingerprint = {"seed": "1", f"field {number}": "x"}
        said += warnings(
            protocol.on_up(b"%d" % number, hello(1, incarnation=9, config_fingerprint=config_fingerprint), 0.6, None)
        )
        said += warnings(protocol.on_down(1, Reject(code=f"code {number}", fatal=True), None, 0.6))
    assert len(said) == WARNINGS_MAX
    assert protocol.metrics()["rejects_sent"] == 100


@pytest.mark.parametrize("known", [INCARNATION_MAX, 2**64 - 1])
def test_a_forged_maximal_incarnation_does_not_stop_the_real_node(known: int) -> None:
    """Somebody has said HELLO for this line with it before this node came; there is no higher one to answer with."""
    protocol = make()
    protocol.start(0.0)
    reject = Reject(
        code="stale_incarnation", field="incarnation", mine="", yours="", fatal=False, known_incarnation=known
    )
    said = []
    for second in range(1, 6):
        actions = [*protocol.on_down(1, reject, None, float(second)), *protocol.on_timer(second + 0.5)]
        said += warnings(actions)
        assert not fatals(actions)
        for action in of_type(actions, SendRequest):
            encode(action.message)
    assert len(said) == 1
    assert "another program has pretended to be this node" in said[0]


def test_a_file_without_keys_asks_for_none() -> None:
    protocol = make()
    assert of_type(protocol.on_up(b"x", hello(1), 0.1, None), Welcome)
    assert of_type(protocol.on_up(b"y", hello(2), 0.1, "f" * 64), Welcome)


def test_a_node_rejected_for_its_key_before_the_start_stops_with_both_keys() -> None:
    (fatal,) = fatals(keyed().on_down(1, REJECT, None, 0.2))
    assert fatal.exit_code == 3
    for part in (
        "n1 (10.0.0.2:5000): the peer rejected this node",
        "the key of n0",
        KEYS[0],
        KEYS[1],
        "the same list of nodes",
    ):
        assert part in fatal.text


def test_a_running_node_only_says_so() -> None:
    protocol, _ = alone_with_a_session()
    said = [text for number in range(5) for text in warnings(protocol.on_down(1, REJECT, None, 0.6 + number / 10))]
    assert len(said) == 1
    assert "n1 (10.0.0.2:5000): the peer rejected this node" in said[0]
    assert protocol.phase == "running"
