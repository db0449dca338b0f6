"""Creates the network sockets of a node and sets their options.

Reasons for the options (measured with libzmq 4.3.5):

* ``LINGER`` is 0 from the start: a socket that waits for a lost peer would keep the process alive
  (libzmq#2586).
* ``IPV6`` is always 1: with 0 an IPv6 endpoint connects nowhere, silently.
* No routing id is set, nor ROUTER_HANDOVER: with it any client could take over a peer's messages,
  without it a restarted peer can't connect (libzmq#4503, #2892). The ROUTER chooses ids; HELLO
  tells which peer has which id.
* ``ROUTER_MANDATORY``: a send to a peer that is gone raises EHOSTUNREACH instead of losing the
  message silently.
* ``IMMEDIATE`` on a DEALER: nothing is queued for a peer that is not connected; the send fails with
  EAGAIN.
* ``MAXMSGSIZE`` limits one frame. Peers send only small messages to the ROUTER; a DEALER also
  receives parameters. CURVE adds 33 bytes.
* libzmq's own heartbeats are off: if a connection ends while its queue is full, their timer aborts
  the process (libzmq#3937, #4364, #4841). The protocol has heartbeats, ``TCP_MAXRT``
  (TCP_USER_TIMEOUT) frees the buffers of a stopped peer, and keepalive finds a lost one.
* ``HANDSHAKE_IVL`` closes connections that send nothing after 3 s instead of 30.
* High-water marks count messages, not bytes.
* With a token or keys every socket uses CURVE. ``ZAP_ENFORCE_DOMAIN`` makes the ROUTER ask
  ``authentication.Authenticator`` about every key.
"""

import itertools
import socket
from collections.abc import Iterator, Sequence
from typing import Any, Final

import zmq
from zmq.utils.monitor import parse_monitor_message

from zpala.gossip.codec import DOWN_HEADER_MAX, UP_MAX
from zpala.transport.token import Credential, Token

Context = zmq.Context[zmq.Socket[bytes]]
Socket = zmq.Socket[bytes]

CURVE_OVERHEAD_BYTES: Final = 33
LISTEN_BACKLOG: Final = 256
LEAVE_LINGER_MS: Final = 500
ZAP_DOMAIN: Final = b"zpala"
DEAD_LINK_S: Final = 10.0
_HANDSHAKE_MS: Final = 3_000
_HANDSHAKES_FAILED: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
_monitor_ids = itertools.count()


class MonitoredSocket:
    """A ZeroMQ socket to other nodes, with the ``monitor`` that reports its failed handshakes.

    A connection that can't transmit for ``dead_link_s`` seconds is closed.
    """

    def __init__(self, context: Context, socket_type: int, dead_link_s: float, options: dict[int, Any]) -> None:
        self.socket = context.socket(socket_type)
        common_options = {
            zmq.LINGER: 0,
            zmq.IPV6: 1,
            zmq.HEARTBEAT_IVL: 0,
            zmq.TCP_MAXRT: int(1000 * dead_link_s),
            zmq.TCP_KEEPALIVE: 1,
            zmq.TCP_KEEPALIVE_IDLE: 15,
            zmq.TCP_KEEPALIVE_INTVL: 5,
            zmq.TCP_KEEPALIVE_CNT: 3,
            zmq.HANDSHAKE_IVL: _HANDSHAKE_MS,
        }
        for option, value in (common_options | options).items():
            self.socket.setsockopt(option, value)
        self.monitor = context.socket(zmq.PAIR)
        self.monitor.setsockopt(zmq.LINGER, 0)
        self.monitor.setsockopt(zmq.RCVHWM, 0)  # with a limit, libzmq's I/O thread would wait
        address = f"inproc://monitor-{next(_monitor_ids)}"
        self.socket.monitor(address, _HANDSHAKES_FAILED)
        self.monitor.connect(address)

    def failed_handshakes(self) -> Iterator[tuple[int, int]]:
        """Yields (event, error code) for each failed handshake since the last call.

        The event is one of ``zmq.EVENT_HANDSHAKE_FAILED_*``. Depending on it, the code is an
        authentication status such as 400, an errno or a ``zmq.PROTOCOL_ERROR_*``.
        """
        while self.monitor.poll(0):
            event = parse_monitor_message(self.monitor.recv_multipart())
            yield int(event["event"]), int(event["value"])

    def close(self, linger_ms: int = 0) -> None:
        """Closes the socket and its monitor. Queued messages have ``linger_ms`` to be sent."""
        self.socket.disable_monitor()
        self.monitor.close()
        self.socket.close(linger_ms)


def listening_socket(host: str, port: int) -> socket.socket:
    """Returns a TCP socket that listens on a numeric address, or on all if ``host`` is "*".

    With SO_REUSEADDR, a restarted node gets its port back at once. The kernel still rejects a
    second *listening* socket with EADDRINUSE, so only one of several processes that call this at
    the same instant succeeds.
    """
    if host == "*":
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    listener = socket.create_server(address, family=family, backlog=LISTEN_BACKLOG, dualstack_ipv6=host == "::")
    listener.setblocking(False)
    return listener


def endpoint(host: str, port: int) -> str:
    """Returns the libzmq endpoint of a numeric address, such as "tcp://[::1]:5670"."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def router_socket(
    context: Context, listener: socket.socket, dead_link_s: float = DEAD_LINK_S, own_key: Credential | None = None
) -> MonitoredSocket:
    """Returns the ROUTER on which a node accepts connections. It takes over ``listener``."""
    host, port = listener.getsockname()[:2]
    options: dict[int, Any] = {
        zmq.ROUTER_MANDATORY: 1,
        zmq.RCVHWM: 64,
        zmq.SNDHWM: 64,
        zmq.MAXMSGSIZE: UP_MAX + CURVE_OVERHEAD_BYTES,
    }
    if isinstance(own_key, Token):
        own_key = own_key.server_key
    if own_key is not None:
        options |= {
            zmq.CURVE_SERVER: 1,
            zmq.CURVE_SECRETKEY: own_key.secret,
            zmq.ZAP_DOMAIN: ZAP_DOMAIN,
            zmq.ZAP_ENFORCE_DOMAIN: 1,
        }
    router = MonitoredSocket(context, zmq.ROUTER, dead_link_s, options)
    router.socket.setsockopt(zmq.USE_FD, listener.detach())
    router.socket.bind(endpoint(host, port))
    return router


def dealer_socket(
    context: Context,
    address: str,
    payload_bytes: int,
    dead_link_s: float = DEAD_LINK_S,
    own_key: Credential | None = None,
    peer_key: str | None = None,
) -> MonitoredSocket:
    """Returns a DEALER that connects and reconnects to one peer's ``endpoint`` in the background.

    ``payload_bytes`` is the size of the largest array that the peer may send. With keys, it
    connects only to the node with ``peer_key``, and gives up when that node rejects ``own_key``.
    With a token, it connects only to a node that has the same one.
    """
    options: dict[int, Any] = {
        zmq.IMMEDIATE: 1,
        zmq.RCVHWM: 8,
        zmq.SNDHWM: 64,
        zmq.MAXMSGSIZE: payload_bytes + DOWN_HEADER_MAX + CURVE_OVERHEAD_BYTES,
        zmq.RECONNECT_IVL: 100,
        zmq.RECONNECT_IVL_MAX: 1_000,  # reconnects within a second after an outage of any length
        zmq.CONNECT_TIMEOUT: _HANDSHAKE_MS,
    }
    if isinstance(own_key, Token):
        peer_key = own_key.server_key.public
        own_key = own_key.client_key
    if own_key is not None and peer_key is not None:
        options |= {
            zmq.CURVE_SERVERKEY: bytes.fromhex(peer_key),
            zmq.CURVE_PUBLICKEY: bytes.fromhex(own_key.public),
            zmq.CURVE_SECRETKEY: own_key.secret,
        }
    dealer = MonitoredSocket(context, zmq.DEALER, dead_link_s, options)
    dealer.socket.connect(address)
    return dealer


def thread_socket(address: str, *, bind: bool, timeout_s: float) -> Socket:
    """Returns one end of a ZeroMQ connection between two threads, at the in-process ``address``.

    One end passes ``bind=True``, and the other connects to it. Each thread creates, uses and closes
    its own end. ``recv`` waits at most ``timeout_s`` seconds.
    """
    new_socket: Socket = zmq.Context.instance().socket(zmq.PAIR)
    new_socket.setsockopt(zmq.LINGER, 0)
    # No message may be lost while the other thread waits for an environment instance.
    new_socket.setsockopt(zmq.SNDHWM, 0)
    new_socket.setsockopt(zmq.RCVTIMEO, int(1000 * timeout_s))
    if bind:
        new_socket.bind(address)
    else:
        new_socket.connect(address)
    return new_socket


def try_to_send(sender: Socket, frames: Sequence[Any]) -> bool:
    """Sends a message without waiting. Returns False if the peer is absent or doesn't read."""
    try:
        sender.send_multipart(frames, zmq.DONTWAIT)
    except zmq.ZMQError as error:
        if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            raise
        return False
    return True
