"""A third peer with raw sockets that joins two regular nodes, so that tests can send invalid messages."""

import itertools
import threading
import time
from collections.abc import Callable
from typing import Final

import xxhash

from tests.faults.raw_zmtp import RawNode, RawServer
from tests.transport.pair import Pair
from tests.waiting import LIMIT_S
from zpala.gossip import codec
from zpala.gossip import messages as m

NUMEL: Final = 10_000
RAW: Final = 2  # its line
BEAT_S: Final = 0.5
_BACK_OFF_S: Final = 0.002  # an honest node does not offer again at once


def meanwhile(pair: Pair, attack: Callable[[], None], limit_s: float = LIMIT_S) -> None:
    """Plays the honest learners while ``attack`` runs in a thread of its own; they average during it and after it."""
    errors: list[BaseException] = []

    def run() -> None:
        try:
            attack()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="attack")
    thread.start()
    pair.run_until(lambda: not thread.is_alive(), limit_s)
    thread.join()
    if errors:
        raise errors[0]
    pair.more(3)


def raw_node(pair: Pair, server: RawServer) -> RawNode:
    return RawNode(server, pair.ports[0], rank=RAW, incarnation=5, config_fingerprint=pair.config_fingerprint)


def join(node: RawNode) -> None:
    """A session each way with node 0, as a running member of its run."""
    node.run_id = node.hello().run_id
    node.reported_state = m.ReportedState(phase="running", version=1, progress=m.ProcessProgress(updates=1))
    node.serve(0)
    node.heartbeat()


def offer(node: RawNode) -> tuple[m.ExchangeId, bytes]:
    """Offers until the node, which is often busy, answers with its copy."""
    deadline = time.monotonic() + LIMIT_S
    for number in itertools.count():
        xid = m.ExchangeId(RAW, node.incarnation, number)
        node.client.say(m.ExchangeOffer(session=node.welcome.session, xid=xid, version=1))
        while (answer := node.client.hear(m.ExchangeData, m.ExchangeDone, down=True)).xid != xid:
            pass
        if isinstance(answer, m.ExchangeData):
            (payload,) = node.client.payload
            assert answer.checksum == xxhash.xxh3_64_intdigest(payload)
            return xid, payload
        assert time.monotonic() < deadline, f"declined for {LIMIT_S:g} s: {answer.reason}"
        while (said := node.server.receive_within(_BACK_OFF_S)) is not None:
            message = codec.decode_up(said[0])
            if isinstance(message, m.ExchangeOffer):
                node.server.say(m.ExchangeDone(session=node.session, xid=message.xid, reason="busy"))
    raise AssertionError("unreachable")


def be_offered(node: RawNode) -> m.ExchangeId:
    """Waits for an offer of the node, and shows meanwhile that this peer lives."""
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        node.heartbeat()
        beat_at = time.monotonic() + BEAT_S
        while (said := node.server.receive_within(max(0.0, beat_at - time.monotonic()))) is not None:
            if isinstance(message := codec.decode_up(said[0]), m.ExchangeOffer):
                return m.ExchangeId(*message.xid)
    raise AssertionError(f"no offer within {LIMIT_S:g} s")


def send_data(node: RawNode, xid: m.ExchangeId, payload: bytes) -> None:
    checksum = xxhash.xxh3_64_intdigest(payload)
    node.server.say(m.ExchangeData(session=node.session, xid=xid, version=2, checksum=checksum), payload)


def hear_done(node: RawNode, xid: m.ExchangeId) -> str:
    """The reason in the node's DONE for ``xid``; "" when the node has added its half."""
    while (done := node.client.hear(m.ExchangeDone, down=True)).xid != xid:
        pass
    return str(done.reason)
