"""The outgoing connections of a proxy: one DEALER per peer. Belongs to the proxy thread.

libzmq reconnects by itself, but never resolves a host name again, and stops after a peer has rejected a key or sent a frame that is too
large. So a connection is replaced when nothing could be sent over it for some time.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final

import zmq

from zpala.gossip.hosts import HostList
from zpala.network import sockets
from zpala.network.authentication import Rejections, failed_handshakes, reason
from zpala.network.dns import look_up
from zpala.network.keys import SecretKey

REDIAL_S: Final = 5.0
REDIAL_MAX_S: Final = 60.0
BROKEN_OFF_MAX: Final = 5  # failed handshakes in a row; fewer are normal while a peer starts


@dataclass(slots=True)
class _Link:
    lookup: Future[tuple[str, ...]] | None  # of the peer's host name, until ``dealer`` connects
    dealer: sockets.Socket | None = None
    monitor: sockets.Socket | None = None  # events of ``dealer``
    hello: bytes | None = None  # waits for the connection
    failing_since: float | None = None  # nothing could be sent
    redial_after_s: float = REDIAL_S
    connections: int = 0
    broken_off: int = 0  # handshakes in a row


class Links:
    """The outgoing connections of one node.

    Args:
        poller: the sockets are registered with it.
        hosts: addresses and public keys of the peers; may be replaced at any time.
        payload_bytes: size of the largest frame from a peer.
    """

    def __init__(
        self,
        context: sockets.Context,
        poller: zmq.Poller,
        hosts: HostList,
        payload_bytes: int,
        dead_link_s: float,
        own_key: SecretKey | None,
        rejections: Rejections,
    ) -> None:
        self.hosts = hosts
        self._context = context
        self._poller = poller
        self._payload_bytes = payload_bytes
        self._dead_link_s = dead_link_s
        self._own_key = own_key
        self._rejections = rejections
        self._links: dict[int, _Link] = {}

    def dial(self, rank: int) -> None:
        """Connects to ``rank``, unless that has been done."""
        if rank not in self._links:
            self._links[rank] = _Link(look_up(self.hosts[rank].address))
            self._connect(rank, self._links[rank])

    def hangup(self, rank: int) -> None:
        """Closes the connection to ``rank``, if there is one; what was sent may take half a second to leave."""
        if rank in self._links:
            self._disconnect(self._links.pop(rank))

    def drop(self, rank: int, now: float) -> None:
        """Closes the connection to ``rank`` and opens a new one later, as if nothing could be sent since ``now``."""
        if rank in self._links:
            self._disconnect(self._links[rank])
            self._links[rank].failing_since = now

    def send(self, rank: int, frame: bytes, now: float, *, keep: bool) -> bool:
        """Sends one frame. With ``keep`` it is stored until there is a connection, and replaces an earlier one. False: it is lost."""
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
        """Rank and DEALER of every connection."""
        return [(rank, link.dealer) for rank, link in self._links.items() if link.dealer is not None]

    def maintain(self, ready: Mapping[object, int], now: float) -> bool:
        """Continues connecting and replaces failed connections. ``ready``: the result of polling. True: a peer rejects this node's key."""
        denied = False
        for rank, link in self._links.items():
            if link.monitor is not None and link.monitor in ready:
                for event, value in failed_handshakes(link.monitor):
                    denied = denied or event == zmq.EVENT_HANDSHAKE_FAILED_AUTH
                    self._note_failure(link, self.hosts[rank].host_port, event, value)
            if link.failing_since is not None and now - link.failing_since >= link.redial_after_s:
                link.failing_since = now
                link.redial_after_s = min(2 * link.redial_after_s, REDIAL_MAX_S)
                self._disconnect(link)
                link.lookup = look_up(self.hosts[rank].address)
            self._connect(rank, link)
            self._send_hello(link)
        return denied

    def close(self) -> None:
        for link in self._links.values():
            self._disconnect(link)

    def _connect(self, rank: int, link: _Link) -> None:
        """Connects once the name is resolved. If that fails, it is resolved again later, as for any connection that can't send."""
        if link.lookup is None or not link.lookup.done():
            return
        lookup, link.lookup = link.lookup, None
        host = self.hosts[rank]
        if (error := lookup.exception()) is not None:
            self._rejections.log(f"can't connect to {host.host_port}: unknown host name ({error}); retrying")
            return
        addresses = lookup.result()
        endpoint = sockets.endpoint(addresses[link.connections % len(addresses)], host.port)
        link.connections += 1
        place = sockets.monitor_address()
        link.dealer = sockets.dealer_socket(self._context, endpoint, self._payload_bytes, self._dead_link_s, self._own_key, host.key, place)
        link.monitor = sockets.monitor_socket(self._context, place)
        self._poller.register(link.dealer, zmq.POLLIN)
        self._poller.register(link.monitor, zmq.POLLIN)

    def _disconnect(self, link: _Link) -> None:
        if link.dealer is not None and link.monitor is not None:
            self._poller.unregister(link.dealer)
            self._poller.unregister(link.monitor)
            link.dealer.disable_monitor()
            link.monitor.close()
            link.dealer.close(linger=sockets.LEAVE_LINGER_MS)
            link.dealer = link.monitor = None

    def _send_hello(self, link: _Link) -> None:
        if link.hello is not None and self._transmit(link, link.hello):
            link.hello = None

    def _transmit(self, link: _Link, frame: bytes) -> bool:
        if link.dealer is None or not sockets.try_to_send(link.dealer, [frame]):
            return False
        link.failing_since, link.redial_after_s, link.broken_off = None, REDIAL_S, 0
        return True

    def _note_failure(self, link: _Link, peer: str, event: int, value: int) -> None:
        """Logs why a handshake with ``peer`` failed."""
        self._rejections.handshakes_failed += 1
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and self._own_key is not None:
            key = self._own_key.public
            self._rejections.log(f"{peer} rejects this node, because its hosts.txt doesn't contain this node's key {key}")
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._rejections.log(f"connection to {peer} failed: {reason(value, self._own_key is not None)}")
        elif value != errno.EAGAIN:  # that is a timeout: a node that starts listens before it answers
            link.broken_off += 1
            if link.broken_off == BROKEN_OFF_MAX:
                self._rejections.log(f"every handshake with {peer} fails. Check the key on its line of hosts.txt")
