"""The proxy converts messages, calls and time into events of the protocol, and its actions into messages."""

import errno
import math
import queue
import resource
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import zmq

from tests.transport.conftest import poll, receive
from tests.waiting import LIMIT_S, wait_until
from zpala.errors import Error
from zpala.gossip import codec, events
from zpala.gossip import messages as m
from zpala.gossip.events import Action, Connect, Disconnect, PayloadRef, SendReply, SendRequest, ToLearner, WriteLogLine
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.protocol import Protocol
from zpala.gossip.snapshots import Vector
from zpala.system.threads import ThreadErrorCollector
from zpala.transport import sockets
from zpala.transport.proxy_thread import Proxy
from zpala.transport.rank_claim import RankClaim
from zpala.transport.sockets import Socket

NUMEL = 100_000
XID = m.ExchangeId(0, 1, 2)
HELLO = m.Hello(node="a", rank=0, incarnation=1, reported_state=m.ReportedState(phase="waiting"))
REQUEST = m.TrainingStateRequest(session=7)
DONE = m.ExchangeDone(session=7, xid=XID, reason="busy")
LEAVE = m.Leave(session=7, reason="end")
DATA = m.ExchangeData(session=7, xid=XID, version=1, checksum=0)
BUFFER = PayloadRef("buffer", 0)
Event = tuple[Any, ...]


class Script(Protocol):
    """Records every call of the proxy and answers with the actions that the test has prepared for it."""

    def __init__(self) -> None:  # none of the real one's parts
        self.calls: queue.Queue[Event] = queue.Queue()
        self.answers: dict[str, Callable[..., list[Action]]] = {}
        self.due = math.inf
        self.array: Vector = np.zeros(NUMEL, dtype=np.float32)
        self.payload_bytes_max = self.array.nbytes
        self.cost_s = 0.0

    def _note(self, name: str, *arguments: Any) -> list[Action]:
        self.calls.put((name, *arguments))
        answer = self.answers.get(name)
        return answer(*arguments) if answer else []

    def expect(self, name: str) -> Event:
        """The next call of that name; others before it are passed over."""
        deadline = time.monotonic() + LIMIT_S
        while True:
            call = self.calls.get(timeout=max(0.0, deadline - time.monotonic()))
            if call[0] == name:
                return call[1:]

    def start(self, now: float) -> list[Action]:
        return self._note("start")

    def on_timer(self, now: float) -> list[Action]:
        self.due = math.inf
        return self._note("timer", now)

    def deadline(self) -> float:
        return self.due

    def on_up(self, link: bytes, message: m.UpMessage, now: float, key: str | None = None) -> list[Action]:
        return self._note("up", link, message)

    def on_down(self, rank: int, message: m.DownMessage, payload: memoryview | None, now: float) -> list[Action]:
        return self._note("down", rank, message, None if payload is None else bytes(payload))

    def on_bad_frame(self, rank: int | None, link: bytes | None, error: Exception, now: float) -> list[Action]:
        return self._note("bad frame", rank, link, error)

    def on_link_lost(self, link: bytes | None, rank: int | None, now: float) -> list[Action]:
        return self._note("link lost", link, rank)

    def on_sent(self, payload: PayloadRef, now: float) -> list[Action]:
        return self._note("sent", payload)

    def on_cost(self, seconds: float, now: float) -> list[Action]:
        self.cost_s += seconds
        return []

    def on_published(self, published: events.SnapshotPublished, buffer: int, now: float) -> list[Action]:
        return self._note("published", published, buffer)

    def on_waiting(self, waiting: bool, now: float) -> list[Action]:
        return self._note("waiting", waiting)

    def on_finished(self, reason: str, now: float) -> list[Action]:
        return self._note("finished", reason)

    def on_state_captured(self, captured: events.StateCaptured, now: float) -> list[Action]:
        return self._note("captured", captured)

    def on_state_loaded(self, now: float) -> list[Action]:
        return self._note("state_loaded")

    def on_stop(self, now: float) -> list[Action]:
        return self._note("stop") or [ToLearner(events.LeftRun(reason="leave"))]

    def payload_bytes(self, payload: PayloadRef) -> memoryview:
        return self.array.data.cast("B")


class Stage:
    """A proxy with a scripted protocol, and sockets around it that play its peers.

    Lines 0 and 1 of hosts.txt are the proxy and a peer.
    """

    def __init__(self, supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]) -> None:
        self.script = Script()
        self._open_socket = open_socket
        listener = sockets.listening_socket("127.0.0.1", 0)
        self.port = listener.getsockname()[1]
        self.peer = open_socket(zmq.ROUTER)  # of line 1
        self.peer.setsockopt(zmq.ROUTER_MANDATORY, 1)
        peer_port = self.peer.bind_to_random_port("tcp://127.0.0.1")
        hosts = parse_hosts(f"127.0.0.1:{self.port}\n127.0.0.1:{peer_port}\n", "hosts.txt")
        self.proxy = Proxy(supervisor, self.script, hosts, RankClaim(0, listener))

    def start(self) -> None:
        self.proxy.start()

    def dial(self) -> bytes:
        """Starts the proxy, which connects to line 1; its routing id there."""
        self.script.answers["start"] = lambda: [Connect(1), SendRequest(1, HELLO)]
        self.start()
        link, frame = receive(self.peer)
        assert codec.decode_up(frame) == HELLO
        return link

    def dealer(self) -> Socket:
        """A peer's DEALER, connected to the proxy."""
        made = self._open_socket(zmq.DEALER)
        made.connect(sockets.endpoint("127.0.0.1", self.port))
        return made

    def event(self, kind: type) -> Any:
        """The next event of this kind for the learner."""
        while not isinstance(event := self.proxy.events.get(timeout=LIMIT_S), kind):
            pass
        return event


@pytest.fixture
def stage(supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]) -> Iterator[Stage]:
    made = Stage(supervisor, open_socket)
    yield made
    made.proxy.stop()
    assert not supervisor.failures


def test_what_it_is_asked_to_start_with_happens(stage: Stage) -> None:
    link = stage.dial()
    stage.script.answers["down"] = lambda *_: [Disconnect(1)]
    stage.peer.send_multipart([link, codec.encode(DONE)])
    assert stage.script.expect("down") == (1, DONE, None)


def test_an_up_message_is_answered_down(stage: Stage) -> None:
    stage.script.answers["up"] = lambda link, message: [SendReply(link, DONE)]
    stage.start()
    peer = stage.dealer()
    peer.send(codec.encode(REQUEST))
    assert codec.decode_down(receive(peer)[0]) == DONE
    assert stage.script.expect("up")[1] == REQUEST


def test_actions_are_carried_out_in_order_and_what_they_cause_comes_after(stage: Stage) -> None:
    stage.script.answers["up"] = lambda link, message: [
        SendRequest(9, REQUEST),  # nobody was dialled: the link is lost
        SendReply(link, DONE),
        ToLearner(events.CaptureTrainingState(state_id=1)),
    ]
    stage.script.answers["link lost"] = lambda link, rank: [ToLearner(events.CaptureTrainingState(state_id=2))]
    stage.start()
    peer = stage.dealer()
    peer.send(codec.encode(REQUEST))
    assert codec.decode_down(receive(peer)[0]) == DONE
    assert stage.script.expect("link lost") == (None, 9)
    assert [stage.event(events.CaptureTrainingState).state_id for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("numel", [10, NUMEL], ids=["small", "large"])
def test_a_payload_goes_out_and_its_buffer_comes_back_once(stage: Stage, numel: int) -> None:
    stage.script.array = np.arange(numel, dtype=np.float32)
    stage.script.answers["up"] = lambda link, _: [SendReply(link, DATA, BUFFER), SendReply(link, DONE)]
    stage.start()
    peer = stage.dealer()
    peer.send(codec.encode(REQUEST))
    header, payload = receive(peer)
    assert codec.decode_down(header) == DATA
    np.testing.assert_array_equal(np.frombuffer(payload, dtype=np.float32), np.arange(numel))
    assert codec.decode_down(receive(peer)[0]) == DONE
    assert stage.script.expect("sent") == (BUFFER,)


def test_a_payload_to_a_peer_that_has_gone_comes_back_at_once(stage: Stage) -> None:
    stage.script.answers["up"] = lambda link, _: [SendReply(b"\0gone", DATA, BUFFER)]
    stage.start()
    stage.dealer().send(codec.encode(REQUEST))
    assert stage.script.expect("sent") == (BUFFER,)
    assert stage.script.expect("link lost") == (b"\0gone", None)


def test_a_peer_that_does_not_read_costs_messages_and_no_time(stage: Stage) -> None:
    """While one peer doesn't read its DATA, others are served, and the protocol gets every buffer back."""
    count = 60
    stage.script.answers["up"] = lambda link, got: (
        [SendReply(link, DATA, BUFFER)] if got == REQUEST else [SendReply(link, DONE)]
    )
    stage.start()
    deaf, good = stage.dealer(), stage.dealer()
    deaf.setsockopt(zmq.RCVHWM, 1)
    for _ in range(count):
        deaf.send(codec.encode(REQUEST))
    good.send(codec.encode(HELLO))
    assert codec.decode_down(receive(good)[0]) == DONE
    poll(deaf)

    def read_and_count_sent() -> int:
        while deaf.poll(0):
            assert len(deaf.recv_multipart()[1]) == stage.script.array.nbytes
        return sum(call[0] == "sent" for call in stage.script.calls.queue.copy())

    wait_until(lambda: read_and_count_sent() == count)
    for _ in range(count):
        assert stage.script.expect("sent") == (BUFFER,)


def test_a_payload_is_handed_over_with_its_message(stage: Stage) -> None:
    sent = np.arange(NUMEL, dtype=np.float32)
    link = stage.dial()
    stage.peer.send_multipart([link, codec.encode(DATA), sent.tobytes()])
    stage.peer.send_multipart([link, codec.encode(DONE)])
    assert stage.script.expect("down") == (1, DATA, sent.tobytes())
    assert stage.script.expect("down") == (1, DONE, None)


@pytest.mark.parametrize("frames", [[codec.encode(DONE), b"", b""], [b"no message"]])
def test_a_peer_that_answers_with_bad_messages_loses_its_connection(stage: Stage, frames: list[bytes]) -> None:
    link = stage.dial()
    stage.peer.send_multipart([link, *frames])
    rank, from_link, error = stage.script.expect("bad frame")
    assert (rank, from_link) == (1, None)
    assert isinstance(error, codec.ProtocolError)
    assert stage.proxy._links.dealers() == []


def test_an_oversize_payload_costs_its_sender_the_connection_only(stage: Stage) -> None:
    link, peer = stage.dial(), stage.peer
    other = stage.dealer()
    monitor = peer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    peer.send_multipart([link, codec.encode(DATA), bytes(stage.script.array.nbytes + 2 * codec.DOWN_HEADER_MAX)])
    other.send(codec.encode(REQUEST))
    assert stage.script.expect("up")[1] == REQUEST
    poll(monitor)  # the proxy's libzmq has hung up on the sender
    peer.disable_monitor()
    monitor.close()


def test_other_peers_are_served_during_a_flood(stage: Stage) -> None:
    """A peer that sends without end gets its share of a turn: mail and other peers come in between."""
    stage.start()
    flood, good = stage.dealer(), stage.dealer()
    flood.setsockopt(zmq.SNDHWM, 0)
    count = 20_000
    frame = codec.encode(REQUEST)
    for _ in range(count):
        flood.send(frame)
    stage.proxy.call(stage.script.on_waiting, True)
    good.send(codec.encode(HELLO))
    place: dict[str, int] = {}
    for number in range(count + 2):
        name, *rest = stage.script.calls.get(timeout=LIMIT_S)
        if name == "waiting" or (name == "up" and rest[1] == HELLO):
            place[name] = number
        if len(place) == 2:
            break
    assert set(place) == {"waiting", "up"}
    assert max(place.values()) < count


def test_a_peer_that_vanishes_is_a_lost_link(stage: Stage) -> None:
    stage.dial()
    stage.peer.close()
    stage.script.answers["waiting"] = lambda waiting: [SendRequest(1, REQUEST)]
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:  # Sends succeed until the kernel has told libzmq.
        stage.proxy.call(stage.script.on_waiting, True)
        stage.proxy.call(stage.script.on_finished, "probe")
        while (call := stage.script.calls.get(timeout=LIMIT_S))[0] not in ("link lost", "finished"):
            pass
        if call[0] == "link lost":
            assert call[1:] == (None, 1)
            return
    pytest.fail("the link was never lost")


def test_a_timer_is_called_when_it_is_due(stage: Stage) -> None:
    stage.start()
    due = time.monotonic() + 0.03
    stage.script.due = due
    (now,) = stage.script.expect("timer")
    assert now >= due


def test_the_protocol_learns_the_cpu_time_of_the_proxy(stage: Stage) -> None:
    def busy(closed: bool) -> list[Action]:
        began = time.thread_time()
        while time.thread_time() - began < 0.02:
            pass
        return [WriteLogLine("debug", "done")]

    stage.script.answers["waiting"] = busy
    stage.start()
    stage.proxy.call(stage.script.on_waiting, True)
    stage.proxy.call(stage.script.on_state_loaded)
    stage.script.expect("state_loaded")
    stage.script.due = time.monotonic()
    stage.script.expect("timer")
    assert 0.02 <= stage.script.cost_s < 1.0


def test_stop_sends_leave_and_waits_until_it_is_sent(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]
) -> None:
    """The protocol may need some time to end an exchange before it leaves; its last words still go out."""
    stage = Stage(supervisor, open_socket)
    stage.start()
    peer = stage.dealer()
    peer.send(codec.encode(HELLO))
    link, _ = stage.script.expect("up")

    def stop() -> list[Action]:
        stage.script.due = time.monotonic() + 0.1
        return [WriteLogLine("info", "leaving")]

    stage.script.answers["stop"] = stop
    stage.script.answers["timer"] = lambda now: [SendReply(link, LEAVE), ToLearner(events.LeftRun(reason="leave"))]
    stage.proxy.stop()
    assert codec.decode_down(receive(peer)[0]) == LEAVE


def test_stop_has_a_limit_whatever_the_protocol_does(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]
) -> None:
    stage = Stage(supervisor, open_socket)
    stage.script.answers["stop"] = lambda: [WriteLogLine("info", "never done")]
    stage.start()
    stage.proxy.stop()
    assert stage.script.expect("stop") == ()


def test_nothing_is_left_open_by_starting_and_stopping_a_proxy(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]
) -> None:
    counts = []
    for _ in range(4):
        stage = Stage(supervisor, open_socket)
        stage.dial()
        stage.proxy.stop()
        stage.peer.close(linger=0)
        sockets.listening_socket("127.0.0.1", stage.port).close()
        counts.append(threading.active_count())
    assert counts[1:] == counts[:1] * 3


def test_more_peers_than_libzmq_allows_by_default(stage: Stage) -> None:
    """As in the centre of a large star."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        stage.proxy._hosts = parse_hosts("".join(f"127.0.0.1:{port}\n" for port in range(1, 351)), "hosts.txt")
        stage.script.answers["start"] = lambda: [Connect(rank) for rank in range(350)]
        stage.start()
        assert len(stage.proxy._links.dealers()) == 350
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_connection_that_cannot_be_opened_is_reported(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its half-open sockets don't keep the thread from ending."""
    stage = Stage(supervisor, open_socket)

    def fail(*_: object) -> None:
        raise zmq.ZMQError(errno.EMFILE)

    def dial(closed: bool) -> list[Action]:
        monkeypatch.setattr(zmq.Socket, "monitor", fail)
        return [Connect(1)]

    stage.script.answers["waiting"] = dial
    stage.start()
    stage.proxy.call(stage.script.on_waiting, True)
    stage.proxy.stop()
    with pytest.raises(Error, match="Too many open files"):
        supervisor.raise_if_failed()


def test_an_error_of_the_protocol_is_reported(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]
) -> None:
    stage = Stage(supervisor, open_socket)

    def fail(closed: bool) -> list[Action]:
        raise ValueError("this cannot be")

    stage.script.answers["waiting"] = fail
    stage.start()
    stage.proxy.call(stage.script.on_waiting, True)
    stage.proxy.stop()
    with pytest.raises(Error, match="proxy: ValueError: this cannot be"):
        supervisor.raise_if_failed()


def test_an_error_at_the_start_is_raised_there(
    supervisor: ThreadErrorCollector, open_socket: Callable[[int], Socket]
) -> None:
    stage = Stage(supervisor, open_socket)

    def start() -> list[Action]:
        raise ValueError("this cannot start")

    stage.script.answers["start"] = start
    with pytest.raises(Error, match="this cannot start"):
        stage.proxy.start()
    assert not supervisor.failures
