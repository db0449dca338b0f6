"""A HELLO waits for its connection, other messages are lost without one, and failed connections are replaced."""

import socket
import time
from collections.abc import Callable, Iterator

import pytest
import zmq

from tests.transport.conftest import Serve, receive
from tests.waiting import LIMIT_S
from zpala.gossip.codec import DOWN_HEADER_MAX
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.transport import dns, sockets
from zpala.transport import links as module
from zpala.transport.authentication import HandshakeFailures
from zpala.transport.dns import look_up
from zpala.transport.links import REDIAL_MAX_S, REDIAL_S, OutgoingLinks
from zpala.transport.sockets import Context, Socket

PAYLOAD_BYTES = 1000


def hosts_at(port: int, host: str = "127.0.0.1") -> HostList:
    return parse_hosts(f"n0 {host}:{port}\n", "hosts.txt")


@pytest.fixture
def mute() -> Iterator[socket.socket]:
    """A port that takes connections and never answers: no link to it is ever ready."""
    with sockets.listening_socket("127.0.0.1", 0) as made:
        yield made


@pytest.fixture
def make_links(context: Context) -> Iterator[Callable[[HostList], OutgoingLinks]]:
    made: list[OutgoingLinks] = []

    def factory(hosts: HostList) -> OutgoingLinks:
        made.append(
            OutgoingLinks(context, zmq.Poller(), hosts, PAYLOAD_BYTES, sockets.DEAD_LINK_S, None, HandshakeFailures())
        )
        return made[-1]

    yield factory
    for links in made:
        links.close()


def maintain_until(links: OutgoingLinks, condition: Callable[[], object], now: float = 0.0) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline
        links.maintain({}, now)
        time.sleep(0.001)


def test_a_hello_waits_for_the_connection_and_only_the_last_one(
    serve: Serve, make_links: Callable[[HostList], OutgoingLinks], mute: socket.socket
) -> None:
    links = make_links(hosts_at(mute.getsockname()[1]))
    assert not links.send(0, b"never dialled", 0.0, keep=False)
    links.dial(0)
    assert not links.send(0, b"not connected yet", 0.0, keep=False)
    for number in range(3):
        assert links.send(0, b"hello %d" % number, 0.0, keep=True)
    router, _ = serve(mute)
    maintain_until(links, lambda: router.poll(0))
    assert links.send(0, b"heartbeat", 0.0, keep=False)
    assert [receive(router)[1] for _ in range(2)] == [b"hello 2", b"heartbeat"]


@pytest.mark.parametrize(
    "addresses", [("127.0.0.2", "127.0.0.1"), ("127.0.0.1", "127.0.0.2"), ("::ffff:127.0.0.1", "127.0.0.1")]
)
def test_one_connection_is_kept_to_an_address_that_answers(
    addresses: tuple[str, ...],
    make_links: Callable[[HostList], OutgoingLinks],
    router: tuple[Socket, int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dns, "addresses_of", lambda host: addresses)
    links = make_links(hosts_at(router[1], "gpu1"))
    links.dial(0)
    links.send(0, b"hello", 0.0, keep=True)
    maintain_until(links, lambda: router[0].poll(0))
    assert links.send(0, b"heartbeat", 0.0, keep=False)
    (first_link, hello), (second_link, heartbeat) = (receive(router[0]) for _ in range(2))
    assert (hello, heartbeat, first_link) == (b"hello", b"heartbeat", second_link)
    assert len(links.dealers()) == 1


def test_dial_and_hangup_twice(make_links: Callable[[HostList], OutgoingLinks], router: tuple[Socket, int]) -> None:
    """What was sent before hanging up arrives."""
    links = make_links(hosts_at(router[1]))
    for _ in range(2):
        links.dial(0)
    assert [rank for rank, _ in links.dealers()] == [0]
    links.send(0, b"hello", 0.0, keep=True)
    maintain_until(links, lambda: links.send(0, b"leave", 0.0, keep=False))
    for _ in range(2):
        links.hangup(0)
    assert links.dealers() == []
    assert [receive(router[0])[1] for _ in range(2)] == [b"hello", b"leave"]


def test_a_failing_connection_is_replaced_with_back_off(
    make_links: Callable[[HostList], OutgoingLinks], mute: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    links = make_links(hosts_at(mute.getsockname()[1]))
    links.dial(0)
    now, times = 0.0, list[float]()

    def noted(host: str) -> object:
        times.append(now)
        return look_up(host)

    monkeypatch.setattr(module, "look_up", noted)
    for _ in range(4000):
        links.send(0, b"hello", now, keep=True)
        links.maintain({}, now)
        now += 0.1
    gaps = [round(later - earlier) for earlier, later in zip([0.0, *times], times, strict=False)]
    assert gaps == [5, 10, 20, 40, 60, 60, 60, 60, 60]
    assert (gaps[0], gaps[-1]) == (REDIAL_S, REDIAL_MAX_S)


def test_a_peer_that_has_moved_is_found(
    make_links: Callable[[HostList], OutgoingLinks], router: tuple[Socket, int], mute: socket.socket
) -> None:
    """Its address is looked up again when the connection is made anew; so is that of a dropped one."""
    links = make_links(hosts_at(mute.getsockname()[1], "localhost"))
    links.dial(0)
    assert links.send(0, b"hello", 0.0, keep=True)
    links.hosts = hosts_at(router[1], "localhost")
    maintain_until(links, lambda: router[0].poll(0), REDIAL_S)
    assert receive(router[0])[1] == b"hello"
    links.drop(0, 100.0)
    assert links.dealers() == []
    assert links.send(0, b"again", 101.0, keep=True)
    links.maintain({}, 99.9 + REDIAL_S)
    assert links.dealers() == []
    maintain_until(links, lambda: router[0].poll(0), 100.0 + REDIAL_S)
    assert receive(router[0])[1] == b"again"


def test_an_oversize_frame_ends_a_session_for_ever_and_a_redial_brings_it_back(
    make_links: Callable[[HostList], OutgoingLinks], router: tuple[Socket, int]
) -> None:
    """libzmq doesn't reconnect after a protocol error of its peer: sends fail until the connection is replaced."""
    links = make_links(hosts_at(router[1]))
    links.dial(0)
    links.send(0, b"hello", 0.0, keep=True)
    maintain_until(links, lambda: router[0].poll(0))
    link = receive(router[0])[0]
    router[0].send_multipart([link, b"x" * (PAYLOAD_BYTES + DOWN_HEADER_MAX + sockets.CURVE_OVERHEAD_BYTES + 1)])
    maintain_until(links, lambda: not links.send(0, b"into the void", 1.0, keep=False), 1.0)
    assert links.send(0, b"hello again", 2.0, keep=True)
    maintain_until(links, lambda: router[0].poll(0) and receive(router[0])[1] == b"hello again", 1.0 + REDIAL_S)


def test_an_unknown_name_is_logged_once_and_looked_up_again(
    make_links: Callable[[HostList], OutgoingLinks], router: tuple[Socket, int], caplog: pytest.LogCaptureFixture
) -> None:
    links = make_links(hosts_at(router[1], "no-such-host.invalid"))
    links.dial(0)
    links.send(0, b"hello", 0.0, keep=True)
    maintain_until(links, lambda: caplog.messages)
    links.maintain({}, REDIAL_S)
    assert (
        len([text for text in caplog.messages if f"no-such-host.invalid:{router[1]}): unknown host name" in text]) == 1
    )
    assert "unknown host name" in links.failures[0]
    links.hosts = hosts_at(router[1], "localhost")
    maintain_until(links, lambda: router[0].poll(0), 4 * REDIAL_S)
    assert links.failures == {0: ""}
