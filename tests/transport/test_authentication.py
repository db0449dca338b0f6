"""With keys, only known keys connect; others are logged and don't disturb the nodes."""

import contextlib
import dataclasses
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import zmq

from tests.transport.conftest import receive
from tests.transport.pair import Pair
from tests.waiting import LIMIT_S
from zpala.gossip import codec
from zpala.gossip import messages as m
from zpala.transport import sockets
from zpala.transport.keys import SecretKey, new_key
from zpala.transport.sockets import Socket
from zpala.transport.topology_files import load_topology

REPORTED_STATE = m.ReportedState(phase="waiting")
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00"  # of ZMTP 3.0, up to the mechanism
LATER = 2**62  # an incarnation that would fence any other


@pytest.fixture
def make_key(tmp_path: Path) -> Callable[[], SecretKey]:
    names = iter(range(1000))
    return lambda: new_key(tmp_path, f"k{next(names)}")


@pytest.fixture
def knock(open_socket: Callable[[int], Socket]) -> Callable[..., Socket]:
    """A DEALER of a stranger's making: any key pair (None: no CURVE), any idea of the server's key."""

    def dial(address: str, key: SecretKey | None, server_key: SecretKey | None = None) -> Socket:
        made = open_socket(zmq.DEALER)
        if key is not None and server_key is not None:
            made.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(server_key.public))
            made.setsockopt(zmq.CURVE_PUBLICKEY, bytes.fromhex(key.public))
            made.setsockopt(zmq.CURVE_SECRETKEY, key.secret)
        made.connect(address)
        return made

    return dial


def say(stranger: Socket, frame: bytes) -> None:
    """Sends without waiting, because a send would block forever once the node has rejected the stranger."""
    with contextlib.suppress(zmq.Again):
        stranger.send(frame, zmq.DONTWAIT)


@dataclasses.dataclass
class Siege:
    """Two nodes that exchange, a third line whose key the attacker may have, and the keys of all."""

    pair: Pair
    keys: list[SecretKey]
    stranger: SecretKey

    @property
    def address(self) -> str:
        return sockets.endpoint("127.0.0.1", self.pair.hosts[0].port)

    def refused(self) -> int:
        rejections = self.pair.learners[0].proxy.rejections
        return rejections.keys_denied + rejections.handshakes_failed


@pytest.fixture
def siege(make_key: Callable[[], SecretKey]) -> Iterator[Siege]:
    keys = [make_key() for _ in range(3)]
    pair = Pair(50_000, keys=keys, others=[("127.0.0.1", 2)])  # a privileged port: nobody answers there
    made = Siege(pair, keys, make_key())
    pair.more(3)
    yield made
    pair.more(3)
    pair.stop()
    assert not pair.supervisor.failures
    assert not any(protocol.metrics()["renewed"] or protocol.metrics()["bad_frames"] for protocol in pair.protocols)


def hello(siege: Siege, rank: int, incarnation: int = LATER) -> bytes:
    """Equal to the honest ones' in everything but who says it."""
    return codec.encode(
        m.Hello(
            node="x",
            rank=rank,
            incarnation=incarnation,
            config_fingerprint=siege.pair.config_fingerprint,
            reported_state=REPORTED_STATE,
        )
    )


STRANGERS = {
    "unknown key": ("is not in hosts.txt", "denied"),
    "no key": ("the peer doesn't use keys", "failed"),
    "wrong server key": ("the peer expects another key", "failed"),
}


@pytest.mark.parametrize("kind", STRANGERS)
def test_a_connection_with_a_wrong_key_is_rejected_and_logged_once(
    siege: Siege, kind: str, knock: Callable[..., Socket], caplog: pytest.LogCaptureFixture
) -> None:
    """Without a key, only the end that first reads the other's greeting learns the reason.

    So strangers connect until it is the node.
    """
    caplog.clear()
    text, how = STRANGERS[kind]
    peers: list[Socket] = []
    while len(peers) < 3 or not any(text in message for message in caplog.messages):
        assert len(peers) < 50, "nothing is logged"
        before = siege.refused()
        match kind:
            case "unknown key":
                peers.append(knock(siege.address, siege.stranger, siege.keys[0]))
            case "no key":
                peers.append(knock(siege.address, None))
            case _:
                peers.append(knock(siege.address, siege.keys[2], siege.stranger))
        say(peers[-1], hello(siege, 1 + len(peers) % 2))
        siege.pair.run_until(lambda before=before: siege.refused() > before)  # type: ignore[misc]
        siege.pair.more(1)
    rejections = siege.pair.learners[0].proxy.rejections
    assert (rejections.keys_denied if how == "denied" else rejections.handshakes_failed) >= 3
    assert len([message for message in caplog.messages if text in message]) == 1
    assert not any(peer.poll(0) for peer in peers), "no answer of any sort"
    metrics = siege.pair.protocols[0].metrics()
    assert (metrics["forged"], metrics["rejects_sent"], metrics["no_session"]) == (0, 0, 0), (
        "the protocol never heard of them"
    )


@pytest.mark.parametrize(
    ("greeting", "told"),
    [
        pytest.param(b"\x01\x00", False, id="ZMTP 1.0"),
        pytest.param(b"\xff" + bytes(8) + b"\x7f\x01\x05\x00\x00", False, id="ZMTP 2.0"),
        pytest.param(GREETING + b"NULL".ljust(20, b"\0") + bytes(32), True, id="ZMTP 3.0 NULL"),
        pytest.param(GREETING + b"PLAIN".ljust(20, b"\0") + bytes(32), True, id="ZMTP 3.0 PLAIN"),
        pytest.param(
            GREETING + b"CURVE".ljust(20, b"\0") + bytes(32) + b"\x04\xc8\x05HELLO" + bytes(194), True, id="CURVE"
        ),
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", False, id="HTTP"),
    ],
)
def test_older_protocols_are_no_way_round_the_keys(siege: Siege, greeting: bytes, told: bool) -> None:
    """The node hangs up after any such greeting. libzmq reports only those that it has understood (``told``)."""
    before = siege.refused()
    frame = hello(siege, 1)
    with socket.create_connection(("127.0.0.1", siege.pair.hosts[0].port), timeout=LIMIT_S) as raw:
        raw.sendall(greeting + b"\x02" + len(frame).to_bytes(8, "big") + frame)
        siege.pair.more(1)
        with contextlib.suppress(ConnectionResetError):
            while raw.recv(4096):  # its greeting, then the end
                pass
    if told:
        siege.pair.run_until(lambda: siege.refused() > before)
    metrics = siege.pair.protocols[0].metrics()
    assert (metrics["forged"], metrics["no_session"], metrics["bad_frames"]) == (0, 0, 0)


def test_twenty_impostors_do_not_disturb_the_real_ones(
    siege: Siege, knock: Callable[..., Socket], caplog: pytest.LogCaptureFixture
) -> None:
    """Ten impostors have an unknown key, and ten have the third node's key and claim to be another node."""
    caplog.clear()
    incarnations = [member.incarnation for member in siege.pair.protocols[0]._node.members]
    strangers, insiders = [], []
    for number in range(10):
        strangers.append(knock(siege.address, siege.stranger, siege.keys[0]))
        say(strangers[-1], hello(siege, number % 3))
        insiders.append(knock(siege.address, siege.keys[2], siege.keys[0]))
        insiders[-1].send(hello(siege, number % 2))
        siege.pair.more(1)
    for insider in insiders:
        siege.pair.run_until(lambda insider=insider: insider.poll(0))  # type: ignore[misc]
        reject = codec.decode_down(receive(insider)[0])
        assert isinstance(reject, m.Reject)
        assert (reject.code, reject.yours) == ("key", siege.keys[2].public)
        insider.send(codec.encode(m.TrainingStateRequest(session=1)))
        siege.pair.run_until(lambda insider=insider: insider.poll(0))  # type: ignore[misc]
        assert codec.decode_down(receive(insider)[0]) == m.Reject(code="no_session")
    siege.pair.run_until(lambda: siege.pair.learners[0].proxy.rejections.keys_denied == 10)
    assert siege.pair.protocols[0].metrics()["forged"] == 10
    assert [member.incarnation for member in siege.pair.protocols[0]._node.members] == incarnations
    for rank in range(2):
        port = siege.pair.hosts[rank].port
        assert len([text for text in caplog.messages if f"claims to be 127.0.0.1:{port} and was rejected" in text]) == 1
    assert not any(stranger.poll(0) for stranger in strangers)


def test_nothing_is_left_open_by_two_starts_and_stops_with_keys(
    make_key: Callable[[], SecretKey], knock: Callable[..., Socket]
) -> None:
    """The proxies stop in time, so they have closed every socket and monitor, even while strangers connect."""
    for _ in range(2):
        keys = [make_key(), make_key()]
        pair = Pair(1_008, keys=keys)
        for _ in range(20):
            say(knock(sockets.endpoint("127.0.0.1", pair.hosts[0].port), None), b"?")
        pair.run_until(lambda pair=pair: min(learner.deltas for learner in pair.learners) >= 1)  # type: ignore[misc]
        pair.stop()


def test_a_node_without_keys_logs_once_that_others_have_some(
    make_key: Callable[[], SecretKey],
    make_pair: Callable[..., Pair],
    knock: Callable[..., Socket],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Its hosts.txt is an old copy: the nodes with keys cannot tell it, so it has to see by itself."""
    pair = make_pair(1_008)
    pair.more(1)
    own, other = make_key(), make_key()
    address = sockets.endpoint("127.0.0.1", pair.ports[0])
    text = (
        "a connection to this node was rejected: the peer uses a token or keys, but there are none here. "
        "Give every machine the same token or keys"
    )
    number = 0
    # The connecting side breaks some handshakes off before the node learns the reason.
    while number < 3 or text not in caplog.messages:
        number += 1
        assert number < 30, "nothing is said"
        say(knock(address, own, other), b"hello")
        pair.run_until(lambda number=number: pair.learners[0].proxy.rejections.handshakes_failed >= number)  # type: ignore[misc]
    assert [message for message in caplog.messages if "was rejected" in message] == [text]
    assert pair.learners[1].proxy.rejections.handshakes_failed == 0
    pair.more(3)


@pytest.mark.slow
def test_a_wrong_key_in_one_hosts_file_is_logged_on_both_nodes_and_can_be_corrected(
    make_key: Callable[[], SecretKey], make_pair: Callable[..., Pair], caplog: pytest.LogCaptureFixture
) -> None:
    """libzmq gives up for good when its key is rejected, so the connections are made anew."""
    keys, wrong = [make_key(), make_key()], make_key().public
    pair = make_pair(
        1_008,
        keys=keys,
        seen=lambda rank, host: dataclasses.replace(host, key=wrong) if (rank, host.rank) == (0, 1) else host,
    )
    first, second = (host.label for host in pair.hosts)
    expected = {
        f"no contact with {second}: every handshake fails. "
        "Check that the peer runs, and that it has the key that is listed for it here",
        "a connection to this node was rejected: the peer expects another key, so it has another list of nodes",
        f"a connection from 127.0.0.1 was rejected: its key {keys[1].public} is not in hosts.txt. "
        "If it belongs to a node, add it to every copy",
        f"no contact with {first}: the peer rejects this node, "
        f"because its hosts.txt doesn't contain this node's key {keys[1].public}",
    }
    pair.run_until(lambda: expected <= set(caplog.messages))

    def causes() -> set[str]:
        statuses = [learner.proxy.cached_status() for learner in pair.learners]
        return {absence.text for cached in statuses if cached for absence in cached.status.absences}

    pair.run_until(lambda: causes() == {text for text in expected if text.startswith("no contact")})
    pair.learners[0].proxy.change_hosts(pair.hosts, load_topology("full", 2))
    pair.more(1)
