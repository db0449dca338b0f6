"""Accepts only connections with known keys, and counts and logs failed handshakes.

This is a handler for ZAP, ZeroMQ's authentication protocol. It runs in the proxy thread.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from zpala.network import sockets

ZAP_ADDRESS: Final = "inproc://zeromq.zap.01"  # libzmq expects the context's ZAP handler here
LOGGED_MAX: Final = 64  # the most distinct rejection messages that are logged

_log = logging.getLogger(__name__)


class Rejections:
    """Counts the failed handshakes of a node's connections, and logs each reason once.

    With ``are_normal``, they are logged only for debugging. In a meeting, a node rejects a new
    peer until it has read its key, and some of a peer's addresses lead to other machines.
    """

    def __init__(self, *, are_normal: bool = False) -> None:
        self._level = logging.DEBUG if are_normal else logging.WARNING
        self.keys_denied = 0
        self.handshakes_failed = 0
        self._logged: set[str] = set()

    def log(self, text: str) -> None:
        """Logs ``text``, unless it or ``LOGGED_MAX`` other texts have been logged."""
        if text not in self._logged and len(self._logged) < LOGGED_MAX:
            self._logged.add(text)
            _log.log(self._level, "%s", text)


class Gatekeeper:
    """Admits only peers with an allowed public key, and logs failed connections to this node.

    It answers libzmq's authentication requests. Create it before the ROUTER socket of the same
    context, pass ``monitor_address`` to that socket, and close it after the socket.

    Args:
        poller: The poller with which it registers its sockets. Pass the poller's results to
            ``serve``.
        rejections: The object that counts and logs the failures.
        allowed: The public keys that may connect, in lower-case hex, or None if the node uses no
            keys.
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
        """Accepts or denies the key of a connecting peer, and counts and logs failed handshakes.

        Args:
            ready: The readable sockets, as the poller has returned them.
        """
        if self._zap in ready:
            self._answer(self._zap.recv_multipart())
        if self._monitor in ready:
            for event, value in failed_handshakes(self._monitor):
                if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # counted in ``_answer``
                    continue
                self._rejections.handshakes_failed += 1
                if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                    explanation = explain_failure(value, self._keyed)
                    self._rejections.log(f"a connection to this node was rejected: {explanation}")

    def close(self) -> None:
        """Closes the sockets that receive authentication requests and handshake failures."""
        self._monitor.close()
        self._zap.close(linger=0)

    def _answer(self, request: list[bytes]) -> None:
        """Tells libzmq whether a connecting peer's key is allowed; counts and logs it if not.

        ``request`` has the frames of ZeroMQ's authentication protocol: routing id, "", version,
        request id, domain, address, identity, mechanism and public key.
        """
        link, _, version, request_id, _, address, _, _, key = request
        public = key.hex()
        is_known = public in self.allowed
        if not is_known:
            self._rejections.keys_denied += 1
            self._rejections.log(
                f"a connection from {address.decode(errors='replace')} was rejected: "
                f"its key {public} is not in hosts.txt. "
                "If it belongs to a node, add it to every copy"
            )
        # The User-Id becomes a property of all messages of this connection.
        status = [b"200", b"OK", public.encode()] if is_known else [b"400", b"unknown key", b""]
        self._zap.send_multipart([link, b"", version, request_id, *status, b""])


def failed_handshakes(monitor: sockets.Socket) -> Iterator[tuple[int, int]]:
    """Yields (event, error code) for each failed handshake that waits in the socket ``monitor``.

    The event is one of ``zmq.EVENT_HANDSHAKE_FAILED_*``. Depending on it, the code is an
    authentication status such as 400, an errno or a ``zmq.PROTOCOL_ERROR_*``.
    """
    while monitor.poll(0):
        event = parse_monitor_message(monitor.recv_multipart())
        yield int(event["event"]), int(event["value"])


def explain_failure(value: int, keyed: bool) -> str:
    """Returns a message for the user that explains why the handshake with a peer failed.

    Args:
        value: The ``zmq.PROTOCOL_ERROR_*`` code that libzmq has reported.
        keyed: Whether this node has a key, and so encrypts its connections.
    """
    if value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        return "the peer expects another key. Check this node's line in every copy of hosts.txt"
    if value != zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
        return "the peer does not speak this protocol"
    if keyed:
        return "the peer doesn't use keys. Check its copy of hosts.txt"
    return (
        "the peer uses keys, but this node's hosts.txt has none. Give every node the same hosts.txt"
    )
