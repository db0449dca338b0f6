"""Accepts connections with known keys (ZAP handler), and counts and logs failed handshakes. Used by the proxy thread."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from zpala.network import sockets

ZAP_ADDRESS: Final = "inproc://zeromq.zap.01"  # where libzmq looks for it, in the same context
LOGGED_MAX: Final = 64  # different rejections that are logged

_log = logging.getLogger(__name__)


class Rejections:
    """Counts failed handshakes of one node, in both directions, and logs each kind once per address."""

    def __init__(self) -> None:
        self.keys_denied = 0
        self.handshakes_failed = 0
        self._logged: set[str] = set()

    def log(self, text: str) -> None:
        """Logs ``text`` once."""
        if text not in self._logged and len(self._logged) < LOGGED_MAX:
            self._logged.add(text)
            _log.warning("%s", text)


class Gatekeeper:
    """Tells libzmq which keys may connect, and logs failed connections to this node.

    Create it before the ROUTER of the same context, which gets ``monitor_address``, and close it after the ROUTER.

    Args:
        allowed: public keys in lower-case hex; None: the node has no keys.
    """

    def __init__(
        self,
        context: sockets.Context,
        poller: zmq.Poller,
        rejections: Rejections,
        allowed: Collection[str | None] | None,
    ) -> None:
        self.allowed: Collection[str | None] = allowed or ()
        self.monitor_address = sockets.monitor_address()
        self._keyed = allowed is not None
        self._rejections = rejections
        self._zap = context.socket(zmq.ROUTER)
        self._zap.bind(ZAP_ADDRESS)
        self._monitor = sockets.monitor_socket(context, self.monitor_address)
        poller.register(self._zap, zmq.POLLIN)
        poller.register(self._monitor, zmq.POLLIN)

    def serve(self, ready: Mapping[object, int]) -> None:
        """Reads what has arrived. ``ready``: the result of polling."""
        if self._zap in ready:
            self._answer(self._zap.recv_multipart())
        if self._monitor in ready:
            for event, value in failed_handshakes(self._monitor):
                if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # counted in ``_answer``
                    continue
                self._rejections.handshakes_failed += 1
                if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                    self._rejections.log(
                        f"a connection to this node was rejected: {reason(value, self._keyed)}"
                    )

    def close(self) -> None:
        self._monitor.close()
        self._zap.close(linger=0)

    def _answer(self, request: list[bytes]) -> None:
        """Answers one request: [link, "", version, request id, domain, address, identity, mechanism, public key]."""
        link, _, version, number, _, address, _, _, key = request
        public = key.hex()
        known = public in self.allowed
        if not known:
            self._rejections.keys_denied += 1
            self._rejections.log(
                f"a connection from {address.decode(errors='replace')} was rejected: its key {public} is not in hosts.txt. "
                "If it belongs to a node, add it to every copy"
            )
        # The User-Id becomes a property of all messages of this connection.
        status = [b"200", b"OK", public.encode()] if known else [b"400", b"unknown key", b""]
        self._zap.send_multipart([link, b"", version, number, *status, b""])


def failed_handshakes(monitor: sockets.Socket) -> Iterator[tuple[int, int]]:
    """(event, value) of every event that has arrived. The value is a status, an errno or a protocol error."""
    while monitor.poll(0):
        event = parse_monitor_message(monitor.recv_multipart())
        yield int(event["event"]), int(event["value"])


def reason(value: int, keyed: bool) -> str:
    """Why a handshake failed. ``value``: protocol error; ``keyed``: whether this node has a key."""
    if value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        return "the peer expects another key. Check this node's line in every copy of hosts.txt"
    if value != zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
        return "the peer does not speak this protocol"
    if keyed:
        return "the peer doesn't use keys. Check its copy of hosts.txt"
    return (
        "the peer uses keys, but this node's hosts.txt has none. Give every node the same hosts.txt"
    )
