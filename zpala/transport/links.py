"""The outgoing connections of a node: one DEALER socket per peer, used only by the proxy thread.

libzmq reconnects by itself, but never resolves a host name again, and stops after a peer has
rejected a key or sent a frame that is too large. So a connection is replaced when nothing could be
sent over it for some time.

A host name may have several addresses, of which only some lead to the peer. All are tried at once,
and the first that can send is kept, as in Happy Eyeballs (RFC 8305). Each has its own DEALER,
because one DEALER would spread its messages over all its connections.
"""

import errno
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

import zmq

from zpala.gossip.absences import no_contact
from zpala.gossip.hosts import Host, HostList
from zpala.transport import sockets
from zpala.transport.authentication import HandshakeFailures, advice_on_hangups, explain_failure
from zpala.transport.dns import look_up
from zpala.transport.keys import SecretKey
from zpala.transport.token import Credential

REDIAL_S: Final = 5.0
REDIAL_MAX_S: Final = 60.0
# A warning follows this many failed handshakes in a row. A peer that is starting causes fewer.
FAILED_HANDSHAKES_MAX: Final = 5
REFUSALS: Final = 2  # A node that ends breaks off one handshake; one with another token or key breaks off all.


@dataclass(slots=True)
class _Link:
    """The state of the outgoing connection to one peer."""

    lookup: Future[tuple[str, ...]] | None  # the DNS lookup; None once its addresses have been used
    # One socket for each address, until a message has been sent over one of them.
    dealers: list[sockets.MonitoredSocket] = field(default_factory=list)
    hello: bytes | None = None  # a HELLO that waits for the connection
    failing_since: float | None = None  # None while sending works
    redial_after_s: float = REDIAL_S
    failed_handshakes: int = 0  # in a row
    is_unresolved: bool = False  # whether the last DNS lookup has failed


def _addresses_of(host: Host) -> Future[tuple[str, ...]]:
    if not host.addresses:
        return look_up(host.address)
    announced: Future[tuple[str, ...]] = Future()
    announced.set_result(host.addresses)
    return announced


class OutgoingLinks:
    """Opens a node's outgoing connections to its peers, sends on them, and replaces failed ones.

    The attribute ``hosts`` may be replaced at any time. Times are seconds of a monotonic clock. ``failures`` has the
    evidence of the last failure to connect to each rank, or "" if that is over, until the caller removes it.
    """

    def __init__(
        self,
        context: sockets.Context,
        poller: zmq.Poller,
        hosts: HostList,
        payload_bytes: int,
        dead_link_s: float,
        own_key: Credential | None,
        rejections: HandshakeFailures,
    ) -> None:
        self.hosts = hosts
        self.failures: dict[int, str] = {}
        self._context = context
        self._poller = poller
        self._payload_bytes = payload_bytes
        self._dead_link_s = dead_link_s
        self._own_key = own_key
        self._rejections = rejections
        self._links: dict[int, _Link] = {}

    def dial(self, rank: int) -> None:
        """Starts to connect to the peer ``rank`` in the background, unless that has been done."""
        if rank not in self._links:
            self._links[rank] = _Link(_addresses_of(self.hosts[rank]))
            self._connect(rank, self._links[rank])

    def hangup(self, rank: int) -> None:
        """Closes the connection to the peer ``rank``, if any, and doesn't reconnect."""
        if rank in self._links:
            self._disconnect(self._links.pop(rank))

    def drop(self, rank: int, now: float) -> None:
        """Disconnects from the peer ``rank``; ``maintain`` reconnects 5 to 60 s later."""
        if rank in self._links:
            self._disconnect(self._links[rank])
            self._links[rank].failing_since = now

    def send(self, rank: int, frame: bytes, now: float, *, keep: bool) -> bool:
        """Sends an encoded message to the peer ``rank``; returns False if it had to be discarded.

        With ``keep``, a message that can't be sent yet is stored until there is a connection, and
        replaces any message stored earlier.
        """
        link = self._links.get(rank)
        if link is None:
            return False
        if keep:
            link.hello = frame
        self._send_hello(link)
        sent = link.hello is None and (keep or self._transmit(link, frame))
        if not sent and link.failing_since is None:
            link.failing_since = now
        return sent or keep

    def dealers(self) -> list[tuple[int, sockets.Socket]]:
        """Returns (peer's rank, ZeroMQ socket) for each outgoing connection."""
        links = self._links.items()
        return [(rank, dealer.socket) for rank, link in links for dealer in link.dealers]

    def maintain(self, ready: Mapping[object, int], now: float) -> bool:
        """Continues connecting to peers, logs failed handshakes, and replaces failed connections.

        ``ready`` is the result of the poller. Returns whether a peer has rejected this node's key.
        """
        denied = False
        for rank, link in self._links.items():
            for dealer in [dealer for dealer in link.dealers if dealer.monitor in ready]:
                for event, value in dealer.failed_handshakes():
                    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                        denied = True
                    self._note_failure(link, self.hosts[rank], event, value)
            if link.failing_since is not None and now - link.failing_since >= link.redial_after_s:
                link.failing_since = now
                link.redial_after_s = min(2 * link.redial_after_s, REDIAL_MAX_S)
                self._disconnect(link)
                link.lookup = _addresses_of(self.hosts[rank])
            self._connect(rank, link)
            self._send_hello(link)
        return denied

    def close(self) -> None:
        for link in self._links.values():
            self._disconnect(link)

    def _connect(self, rank: int, link: _Link) -> None:
        """Opens a socket to each address of the peer, if its DNS lookup has just finished."""
        if link.lookup is None or not link.lookup.done():
            return
        lookup = link.lookup
        link.lookup = None
        host = self.hosts[rank]
        error = lookup.exception()
        if link.is_unresolved and error is None:
            self.failures[rank] = ""
        link.is_unresolved = error is not None
        if error is not None:
            self._report(host, f"unknown host name ({error}); retrying")
            return
        for address in lookup.result():
            endpoint = sockets.endpoint(address, host.port)
            dealer = sockets.dealer_socket(
                self._context, endpoint, self._payload_bytes, self._dead_link_s, self._own_key, host.key
            )
            self._poller.register(dealer.socket, zmq.POLLIN)
            self._poller.register(dealer.monitor, zmq.POLLIN)
            link.dealers.append(dealer)

    def _disconnect(self, link: _Link, keep: sockets.MonitoredSocket | None = None) -> None:
        for dealer in [dealer for dealer in link.dealers if dealer is not keep]:
            link.dealers.remove(dealer)
            self._poller.unregister(dealer.socket)
            self._poller.unregister(dealer.monitor)
            dealer.close(sockets.LEAVE_LINGER_MS)

    def _send_hello(self, link: _Link) -> None:
        if link.hello is not None and self._transmit(link, link.hello):
            link.hello = None

    def _transmit(self, link: _Link, frame: bytes) -> bool:
        """Sends a frame to the peer's first working address, and closes the sockets to its other addresses."""
        for dealer in link.dealers:
            if sockets.try_to_send(dealer.socket, [frame]):
                self._disconnect(link, keep=dealer)
                link.failing_since = None
                link.redial_after_s = REDIAL_S
                link.failed_handshakes = 0
                self._rejections.is_admitted = True
                return True
        return False

    def _note_failure(self, link: _Link, host: Host, event: int, value: int) -> None:
        """Counts a failed handshake with the peer ``host``, and logs the reason if it is known."""
        self._rejections.handshakes_failed += 1
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and isinstance(self._own_key, SecretKey):
            key = self._own_key.public
            self._report(
                host, f"the peer rejects this node, because its hosts.txt doesn't contain this node's key {key}"
            )
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._rejections.failing_peers[host.rank] = host
            self._report(host, explain_failure(value, self._own_key))
        elif value != errno.EAGAIN:
            # EAGAIN is a timeout, which is normal: a starting node listens before it answers.
            link.failed_handshakes += 1
            self._rejections.failing_peers[host.rank] = host
            if link.failed_handshakes >= REFUSALS:
                # A port forwarder without a node behind it hangs up like a node with another key.
                evidence = f"every handshake fails. Check that the peer runs, and {advice_on_hangups(self._own_key)}"
                self._report(host, evidence, warns=link.failed_handshakes >= FAILED_HANDSHAKES_MAX)

    def _report(self, host: Host, evidence: str, *, warns: bool = True) -> None:
        self.failures[host.rank] = evidence
        if warns:
            self._rejections.log(no_contact(host.label, evidence))
