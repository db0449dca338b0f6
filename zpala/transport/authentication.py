"""Accepts only connections with known keys, and counts and logs failed handshakes.

This is a handler for ZAP, ZeroMQ's authentication protocol. It runs in the proxy thread.
"""

import logging
from collections.abc import Collection
from typing import Final

import zmq

from zpala.gossip.hosts import Host, HostList
from zpala.transport import sockets
from zpala.transport.token import Credential, Token

ZAP_ADDRESS: Final = "inproc://zeromq.zap.01"  # libzmq expects the context's ZAP handler here
LOGGED_MAX: Final = 64  # the most distinct rejection messages that are logged

_log = logging.getLogger(__name__)


class HandshakeFailures:
    """Counts the failed handshakes of a node's connections, and logs each reason once.

    With ``are_normal``, failures are logged at debug level. With a rendezvous they are expected: a node rejects a new
    peer until it has read that peer's key, and some of a peer's addresses lead to other machines.
    """

    def __init__(self, *, are_normal: bool = False) -> None:
        self._level = logging.DEBUG if are_normal else logging.WARNING
        self.keys_denied = 0
        self.handshakes_failed = 0
        self.is_admitted = False  # whether any peer has ever accepted a connection of this node
        self.failing_peers: dict[int, Host] = {}  # the peers with which a handshake of this node has failed, by rank
        self._logged: set[str] = set()

    def log(self, text: str) -> None:
        """Logs ``text``, unless it was logged before, or ``LOGGED_MAX`` other texts have been logged."""
        if text not in self._logged and len(self._logged) < LOGGED_MAX:
            self._logged.add(text)
            _log.log(self._level, "%s", text)

    def note_incoming(self, router: sockets.MonitoredSocket, own_key: Credential | None) -> None:
        """Counts and logs the new failed handshakes of connections to this node."""
        for event, value in router.failed_handshakes():
            if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:  # ``Authenticator`` has counted it
                continue
            self.handshakes_failed += 1
            if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                self.log(f"a connection to this node was rejected: {explain_failure(value, own_key)}")


class Authenticator:
    """Answers libzmq's authentication requests, and admits only the public keys in ``allowed``.

    Create it before the ROUTER of the same context, and close its socket after the ROUTER. A ROUTER
    without a key sends no requests.
    """

    def __init__(
        self, context: sockets.Context, rejections: HandshakeFailures, allowed: Collection[str | None]
    ) -> None:
        self.allowed = allowed
        self.socket = context.socket(zmq.ROUTER)
        self.socket.bind(ZAP_ADDRESS)
        self._rejections = rejections

    def answer(self) -> None:
        """Answers libzmq's pending request to authenticate a connection; counts and logs it if it is denied."""
        link, _, version, request_id, _, address, _, _, key = self.socket.recv_multipart()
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
        self.socket.send_multipart([link, b"", version, request_id, *status, b""])


def admitted_keys(hosts: HostList, own_key: Credential | None) -> set[str | None]:
    """Returns the public keys with which other processes may connect to this node."""
    if isinstance(own_key, Token):
        return {own_key.client_key.public}
    return {host.key for host in hosts}


def explain_failure(value: int, own_key: Credential | None) -> str:
    """Explains a ``zmq.PROTOCOL_ERROR_*`` to the user of the process that has ``own_key``."""
    if value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
        if isinstance(own_key, Token):
            return f"the peer has another token than the one in {own_key.source}. Give every machine the same token"
        return "the peer expects another key, so it has another list of nodes"
    if value != zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
        return "the peer does not speak this protocol"
    if isinstance(own_key, Token):
        return f"the peer has no token, but there is one in {own_key.source} here. Give every machine the same token"
    if own_key is not None:
        return "the peer doesn't use keys, so it has another list of nodes"
    return "the peer uses a token or keys, but there are none here. Give every machine the same token or keys"


def advice_on_hangups(own_key: Credential | None) -> str:
    """Returns what to check if a node breaks off every handshake, as it does without a reason for a wrong key."""
    if isinstance(own_key, Token):
        return f"that it has the same token as {own_key.source} here"
    if own_key is not None:
        return "that it has the key that is listed for it here"
    return "whether it has a token, because there is none here"
