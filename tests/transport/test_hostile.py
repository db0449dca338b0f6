"""Two nodes average while a third peer with raw sockets sends invalid data or leaves during an exchange.

``FUZZ_FRAMES`` in the environment sets how many damaged frames are sent (1000 by default).
"""

import contextlib
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from tests.faults.raw_zmtp import RawClient, RawServer, mutation
from tests.faults.zmtp_frames import MORE, frame, greeting, ready
from tests.transport.pair import Pair
from tests.transport.raw_peer import (
    NUMEL,
    RAW,
    be_offered,
    hear_done,
    join,
    meanwhile,
    offer,
    raw_node,
    send_data,
)
from tests.waiting import LIMIT_S
from zpala.gossip import codec
from zpala.gossip import messages as m
from zpala.transport.sockets import CURVE_OVERHEAD_BYTES

FRAMES = int(os.environ.get("FUZZ_FRAMES", "1000"))
BATCH = 100  # damaged frames of one connection
ANSWERS = 30  # after a damaged one, the node closes the connection for some seconds
UP_LIMIT = codec.UP_MAX + CURVE_OVERHEAD_BYTES
XID = m.ExchangeId(RAW, 5, 0)
ROUNDING = 1e-4

MakePair = Callable[..., Pair]


@pytest.fixture
def server() -> Iterator[RawServer]:
    """Listens where the hosts file says that line 2 is."""
    with RawServer() as made:
        yield made


@pytest.fixture
def pair(make_pair: MakePair, server: RawServer) -> Pair:
    """Two honest nodes that average, and have time left for the raw peer on the third line of their hosts.txt."""
    made: Pair = make_pair(NUMEL, others=[("127.0.0.1", server.port)], max_share=0.1, exchange_timeout_s=2.0)
    made.more(2)
    return made


def descriptors() -> int:
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


# ---- exchanges


def wait_for_the_end(pair: Pair, xid: m.ExchangeId) -> None:
    """Of exchange ``xid``, for node 0."""
    deadline = time.monotonic() + LIMIT_S
    while (current := pair.protocols[0]._exchanges.current) is not None and current.xid == xid:
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize("initiates", [True, False])
def test_an_exchange_with_a_raw_peer_adds_half_of_the_difference(
    pair: Pair, server: RawServer, initiates: bool
) -> None:
    """The messages as examples/docs/concepts/exchange.md has them. The tests below end before the last one."""
    change = np.zeros(NUMEL)

    def talk() -> None:
        nonlocal change
        with raw_node(pair, server) as node:
            join(node)
            if initiates:
                xid, own = offer(node)
                mine = 1.5 * np.frombuffer(own, dtype=np.float32)
                send_data(node, xid, mine.tobytes())
                assert hear_done(node, xid) == ""
            else:
                mine = 1.5 * pair.learners[0].model.copy()
                xid = be_offered(node)
                send_data(node, xid, mine.tobytes())
                assert node.client.hear(m.ExchangeData, down=True).xid == xid
                (own,) = node.client.payload
                node.server.say(m.ExchangeDone(session=node.session, xid=xid))
                wait_for_the_end(pair, xid)
            change = (mine.astype(np.float64) - np.frombuffer(own, dtype=np.float32)) / 2
            assert np.linalg.norm(change) > 10

    before = pair.total()
    meanwhile(pair, talk)
    pair.run_until(lambda: pair.learners[0].deltas == pair.learners[1].deltas + 1)
    np.testing.assert_allclose(pair.total(), before + change, atol=ROUNDING)
    assert pair.metric("unconfirmed") == [0, 0]


@pytest.mark.parametrize("ending", ["killed", "paused"])
@pytest.mark.parametrize(
    "step", [pytest.param("offer", marks=pytest.mark.slow), pytest.param("offered", marks=pytest.mark.slow), "data"]
)
def test_a_peer_that_goes_in_the_middle_changes_no_node(pair: Pair, server: RawServer, step: str, ending: str) -> None:
    """After its OFFER, after the node's, or after its DATA in answer to that.

    ``killed``: its connections end; ``paused``: it continues after the exchange has timed out, too late.
    """
    other = 1.5 * pair.learners[0].model.copy()

    def go() -> None:
        with raw_node(pair, server) as node:
            join(node)
            xid = offer(node)[0] if step == "offer" else be_offered(node)
            if step == "data":
                send_data(node, xid, other.tobytes())
                assert node.client.hear(m.ExchangeData, down=True).xid == xid
            if ending == "paused":
                wait_for_the_end(pair, xid)
                if step == "data":
                    node.server.say(m.ExchangeDone(session=node.session, xid=xid))
                else:
                    send_data(node, xid, other.tobytes())
                    while hear_done(node, xid) != "late":
                        pass

    before = pair.total()
    meanwhile(pair, go)
    pair.run_until(lambda: pair.learners[0].deltas == pair.learners[1].deltas)
    np.testing.assert_allclose(pair.total(), before, atol=ROUNDING)
    assert pair.metric("unconfirmed") == [float(step == "data"), 0]


# ---- invalid frames to a ROUTER


REQUEST = codec.encode(m.TrainingStateRequest(session=1))
VERSION = codec.VERSION.to_bytes(1, "big")
INVALID: list[tuple[list[bytes], str]] = [
    ([b"ZPA2" + VERSION + b"\x01\x80"], "magic: "),
    ([b"GET / HTTP/1.1\r\n"], "magic: "),
    ([b"ZPA1\x01\x01\x80"], "version: "),
    ([b"ZPA1" + VERSION + b"\x3f\x80"], "type: "),
    ([codec.encode(m.ExchangeDone(session=1, xid=XID))], "type: "),  # travels down only
    ([b"ZPA1" + VERSION + b"\x01\xdf\xff\xff\xff\xff"], "msgpack: "),
    ([b"ZPA1" + VERSION + b"\x01\x80"], "field: "),
    ([b"ZPA1"], "limit: "),
    ([b""], "limit: "),
    ([bytes(UP_LIMIT)], "limit: "),
    ([REQUEST, b""], "limit: a message of 2 frames"),
    ([REQUEST, *[bytes(UP_LIMIT)] * 2000], "limit: a message of 2001 frames"),
]


def test_an_invalid_message_is_rejected_with_the_reason_and_the_connection_stays(pair: Pair) -> None:
    reasons: list[str] = []

    def attack() -> None:
        with RawClient.dealer(pair.ports[0]) as client:
            for frames, _ in INVALID:
                client.send(*frames)
                reasons.append(client.hear(m.Reject, down=True).mine)
            client.send(REQUEST)
            assert client.hear(m.Reject, down=True).code == "no_session"

    meanwhile(pair, attack)
    for reason, (_, expected) in zip(reasons, INVALID, strict=True):
        assert reason.startswith(expected)
    pair.run_until(lambda: pair.metric("bad_frames") == [len(INVALID), 0])


def honest_frames(pair: Pair, session: int) -> list[bytes]:
    """One of every up message, with a session that is in force."""
    reported_state = m.ReportedState(phase="waiting")
    said: list[m.UpMessage] = [
        m.Hello(
            node="raw",
            rank=RAW,
            incarnation=5,
            config_fingerprint=pair.config_fingerprint,
            reported_state=reported_state,
        ),
        m.Heartbeat(session=session, run_id=b"", reported_state=reported_state),
        m.ExchangeOffer(session=session, xid=XID, version=1),
        m.TrainingStateRequest(session=session, state_id=1, part=1),
        m.StatusQuery(),
        m.StopNodeRequest(node=pair.hosts[0].name),
    ]
    return [codec.encode(message) for message in said]


def decoded(body: bytes) -> m.UpMessage | None:
    try:
        return codec.decode_up(body)
    except codec.ProtocolError:
        return None


def impersonates(body: bytes) -> bool:
    """Random changes have made it a believable HELLO of an honest node: only keys protect from that."""
    message = decoded(body)
    return isinstance(message, m.Hello) and message.rank != RAW and message.incarnation > 10**17


@pytest.mark.slow
def test_damaged_frames_are_rejected_and_counted(pair: Pair) -> None:
    bad = 0
    source = random.Random(1)

    def attack() -> None:
        nonlocal bad
        for batch in range(-(-FRAMES // BATCH)):
            with RawClient.dealer(pair.ports[0]) as client:
                hello = m.Hello(
                    node="raw",
                    rank=RAW,
                    incarnation=5,
                    config_fingerprint=pair.config_fingerprint,
                    reported_state=m.ReportedState(phase="waiting"),
                )
                client.say(hello)
                answer = client.hear(
                    m.Welcome, m.Reject, down=True
                )  # random changes may have made a HELLO of a later process
                frames = honest_frames(pair, answer.session if isinstance(answer, m.Welcome) else 1)
                bodies = [body for body in (mutation(frames, source) for _ in range(BATCH)) if not impersonates(body)]
                bad += sum(decoded(body) is None for body in bodies)
                for body in bodies:
                    client.send(body)
                is_served(client, 3 + batch % 250)

    before = descriptors()
    meanwhile(pair, attack, max(LIMIT_S, FRAMES / 500))
    assert bad > FRAMES / 4
    pair.run_until(lambda: pair.metric("bad_frames") == [bad, 0])
    pair.run_until(lambda: descriptors() <= before)
    assert pair.metric("own_nonfinite") == [0, 0]


def is_served(client: RawClient, rank: int) -> None:
    """Whether it is told that there is no such line.

    An answer may be lost when it does not read as fast as it sends; so it asks again.
    """
    deadline = time.monotonic() + LIMIT_S
    while True:
        client.say(
            m.Hello(
                node="raw",
                rank=rank,
                incarnation=1,
                config_fingerprint={},
                reported_state=m.ReportedState(phase="waiting"),
            )
        )
        while (answer := client.receive_within(2.0)) is not None:
            message = codec.decode_down(answer[0])
            if isinstance(message, m.Reject) and message.yours == str(rank):
                return
        assert time.monotonic() < deadline, "nobody answers"


def test_random_bytes_and_other_protocols_cost_their_connection(pair: Pair) -> None:
    source = random.Random(2)
    openings = [
        b"GET / HTTP/1.1\r\nHost: example\r\n\r\n",
        bytes.fromhex("16030100a5010000a10303") + bytes(160),  # the beginning of TLS
        b"SSH-2.0-OpenSSH_9.6\r\n",
        greeting(signature=b"\xff" + bytes(8) + b"\x7e"),
        greeting(version=(3, 0), mechanism=b"CURVE"),
        greeting(mechanism=b"PLAIN"),
        greeting()[:20],
        greeting() + frame(b"no READY"),
        greeting() + ready(b"PUB"),
        greeting() + ready(b"DEALER") + b"\xff" * 64,
        greeting() + ready(b"DEALER") + b"".join(frame(b"", MORE) for _ in range(50)),
        greeting() + b"\x04\x06\x05READY" + b"\xff" * 100,
    ]
    openings += [source.randbytes(source.randint(1, 400)) for _ in range(100)]
    openings += [greeting() + source.randbytes(source.randint(1, 400)) for _ in range(50)]
    openings += [greeting() + ready(b"DEALER") + source.randbytes(source.randint(1, 400)) for _ in range(50)]

    def attack() -> None:
        for number, opening in enumerate(openings):
            client = RawClient(pair.ports[number % 2])
            client.send_raw(opening)
            client.close(reset=number % 3 == 0)

    before = descriptors()
    meanwhile(pair, attack)
    pair.run_until(lambda: descriptors() <= before)


# ---- invalid answers to a DEALER


def down_frames(session: int) -> list[bytes]:
    """One of every down message."""
    reported_state = m.ReportedState(phase="waiting")
    said: list[m.DownMessage] = [
        m.Welcome(session=session, node="raw", rank=RAW, incarnation=5, run_id=b"", reported_state=reported_state),
        m.Reject(code="bad_message", mine="fuzz"),
        m.ExchangeData(session=session, xid=XID, version=1, checksum=7),
        m.ExchangeDone(session=session, xid=XID, reason="busy"),
        m.TrainingStateData(session=session, state_id=1, part=0, checksum=7, run_id=b"", version=1, processes=()),
        m.Leave(session=session, reason="end"),
    ]
    return [codec.encode(message) for message in said]


@pytest.mark.slow
def test_damaged_answers_are_rejected(pair: Pair, server: RawServer) -> None:
    """The raw peer answers with damaged messages, unexpected payloads of any size, and surplus frames."""
    source = random.Random(3)
    frames = down_frames(77)

    def attack() -> None:
        sent = 0
        while sent < ANSWERS:
            with server.router() as connection, contextlib.suppress(ConnectionError):  # the node may dial anew
                while sent < ANSWERS:
                    sizes = source.choices((0, 5, 4 * NUMEL - 1, 4 * NUMEL), k=source.choice((0, 0, 1, 2)))
                    header = mutation(frames, source) if source.random() < 0.8 else source.choice(frames)
                    connection.send(header, *map(source.randbytes, sizes))
                    sent += 1

    before = pair.metric("bad_frames")
    meanwhile(pair, attack)
    pair.run_until(lambda: sum(pair.metric("bad_frames")) > sum(before))
    pair.run_until(lambda: pair.metric("applied") == [learner.deltas for learner in pair.learners])


FLOODS_THAT_END = """
import time
from tests.faults.raw_zmtp import RawServer
from tests.faults.zmtp_frames import MORE, frame
from tests.transport.pair import Pair
from tests.transport.raw_peer import NUMEL, meanwhile
from zpala.gossip import codec
from zpala.gossip import messages as m

busy = codec.encode(m.ExchangeDone(session=1, xid=m.ExchangeId(2, 1, 1), reason="busy"))
decode = codec.decode_down

def slow_decode(header):
    time.sleep(0.01)  # libzmq's own thread is ahead of the reader, which never finds its DEALER empty
    return decode(header)

def attack():
    for _ in range(2):  # from each node
        with server.router() as connection:
            connection.send_raw(52 * (frame(busy, MORE) + frame(b"x")))

with RawServer() as server:
    pair = Pair(NUMEL, others=[("127.0.0.1", server.port)])
    codec.decode_down = slow_decode
    meanwhile(pair, attack)
    print("alive")
    pair.stop()
"""


@pytest.mark.slow
def test_a_connection_that_goes_within_a_flood_does_not_end_the_process() -> None:
    """libzmq aborts or hangs if it learns of a connection's end while the reader is between two frames of a message.

    It learns so at the hundredth frame. After 32 messages the connection is closed, and made anew later.
    """
    node = subprocess.run(
        [sys.executable, "-c", FLOODS_THAT_END], capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    assert (node.stdout, node.returncode) == ("alive\n", 0), node.stderr
