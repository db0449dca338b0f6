"""The proxy thread, which owns the network sockets of a node and runs the gossip ``Protocol``.

Messages, timers and calls of the learner become events of the protocol, and the protocol's actions
become messages. The thread never blocks: a send that would block is dropped, and the protocol
treats the connection as lost.
"""

import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

import zmq

from zpala.gossip import codec, events
from zpala.gossip import messages as m
from zpala.gossip.hosts import HostList
from zpala.gossip.protocol import Protocol
from zpala.gossip.topology import Topology
from zpala.system.logging_setup import DETAIL
from zpala.system.threads import BackgroundThread, ThreadErrorCollector
from zpala.transport import sockets
from zpala.transport.authentication import Authenticator, HandshakeFailures, admitted_keys
from zpala.transport.links import OutgoingLinks
from zpala.transport.rank_claim import RankClaim

POLL_MAX_S: Final = 0.1
MESSAGES_PER_TURN: Final = 32  # the most messages read from a socket before the next one
WAKE_BYTES: Final = 4096  # the most wake-up calls that one read takes from the pipe
HANGUP_S: Final = 0.1  # within this time, peers close their connections to a node that leaves
# The protocol tells all peers within about a second that this node leaves.
LEAVE_LIMIT_S: Final = 1.5

_log = logging.getLogger(__name__)


class CachedStatus(NamedTuple):
    """A node's status, and whether it is connected to a live peer."""

    status: m.Status
    has_peer: bool


class Proxy:
    """The thread that owns a node's network sockets, and exchanges its messages with the peers.

    After ``start()``, only this thread may use ``protocol`` and its buffers, except for the buffers
    that one of its ``events`` lends to the training thread. The proxy takes over the socket of ``claim``.
    ``dead_link_s`` must be longer than the longest wait within an exchange. When ``zpala stop``
    stops the node, the thread calls ``terminate``, which ends the process as SIGTERM does.
    """

    def __init__(
        self,
        supervisor: ThreadErrorCollector,
        protocol: Protocol,
        hosts: HostList,
        claim: RankClaim,
        dead_link_s: float = sockets.DEAD_LINK_S,
        terminate: Callable[[], None] = lambda: None,
    ) -> None:
        self.events: SimpleQueue[events.ToLearnerEvent] = SimpleQueue()
        self.rejections = HandshakeFailures(are_normal=hosts.is_rendezvous)
        self._cached_status: CachedStatus | None = None
        self._protocol = protocol
        self._hosts = hosts
        self._claim = claim
        self._dead_link_s = dead_link_s
        self._terminate = terminate
        self._worker = BackgroundThread("proxy", self._run, supervisor)
        self._calls: deque[tuple[Callable[..., Iterable[events.Action]], tuple[Any, ...]]] = deque()
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_writer, False)
        self._left = False  # whether the protocol has told all peers that this node leaves
        # The proxy thread creates these, and no other thread uses them.
        self._router: sockets.MonitoredSocket
        self._links: OutgoingLinks
        self._authenticator: Authenticator

    def start(self) -> None:
        """Starts the thread, and waits until it listens and has begun to connect to the peers."""
        self._worker.start()

    def stop(self, limit_s: float = 10.0) -> None:
        """Ends the proxy thread, which first tells the peers that this node leaves. Raises Error after ``limit_s``."""
        self._worker.stopping.set()
        self._wake()
        self._worker.join(limit_s)
        os.close(self._wake_reader)
        os.close(self._wake_writer)

    def call(self, method: Callable[..., Iterable[events.Action]], *arguments: object) -> None:
        """Queues a call of the protocol's ``method`` for the proxy thread, and returns at once.

        That thread calls ``method(*arguments, now)`` with the monotonic time, and carries out the
        returned actions. Only the thread that starts and stops the proxy may use this.
        """
        self._calls.append((method, arguments))
        self._wake()

    def _wake(self) -> None:
        with suppress(BlockingIOError):  # a full pipe wakes the proxy thread, too
            os.write(self._wake_writer, b"\0")

    def change_hosts(self, hosts: HostList, topology: Topology) -> None:
        """Queues the nodes and topology of an edited hosts.txt. Any thread may call this."""
        self._calls.append((self._on_hosts, (hosts, topology)))

    def show_returns(self, returns: dict[str, float]) -> None:
        """Queues the episode returns to report in the node's status. Any thread may call this, also after ``stop``."""
        self._calls.append((self._protocol.on_returns, (returns,)))

    def cached_status(self) -> CachedStatus | None:
        """Returns the cached status, or None at first, and queues a refresh for the next call. It is thread-safe."""
        self._calls.append((self._refresh_status, ()))
        return self._cached_status

    def _refresh_status(self, now: float) -> list[events.Action]:
        self._cached_status = CachedStatus(self._protocol.status(now), self._protocol.has_peer)
        return []

    def _on_hosts(self, hosts: HostList, topology: Topology, now: float) -> list[events.Action]:
        self._authenticator.allowed = admitted_keys(hosts, self._claim.key)
        self._hosts = self._links.hosts = hosts
        return self._protocol.on_hosts(hosts, topology, now)

    def _run(self, worker: BackgroundThread) -> None:
        """Opens the sockets, handles events until ``worker`` stops, and then leaves the cluster."""
        encrypted = self._claim.key is not None
        with ExitStack() as stack:
            # One I/O thread moves 1 GB/s, but encrypts only 0.34 GB/s.
            context: sockets.Context = zmq.Context(io_threads=2 if encrypted else 1)
            # The default number of sockets is enough for only 340 peers.
            context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))
            # ``context.term`` would wait forever for a socket whose setup has failed.
            stack.callback(context.destroy)
            allowed_keys = admitted_keys(self._hosts, self._claim.key)
            self._authenticator = Authenticator(context, self.rejections, allowed_keys)
            stack.callback(self._authenticator.socket.close, linger=0)
            self._router = sockets.router_socket(context, self._claim.listener, self._dead_link_s, self._claim.key)
            stack.callback(self._router.close, sockets.LEAVE_LINGER_MS)
            poller = zmq.Poller()
            poller.register(self._wake_reader, zmq.POLLIN)
            poller.register(self._authenticator.socket, zmq.POLLIN)
            poller.register(self._router.socket, zmq.POLLIN)
            poller.register(self._router.monitor, zmq.POLLIN)
            self._links = OutgoingLinks(
                context,
                poller,
                self._hosts,
                self._protocol.payload_bytes_max,
                self._dead_link_s,
                self._claim.key,
                self.rejections,
            )
            stack.callback(self._links.close)
            self._perform(self._protocol.start(time.monotonic()))
            worker.ready()
            while not worker.stopping.is_set():
                self._turn(poller)
            if not self._left:
                self._perform(self._protocol.on_stop(time.monotonic()))
            deadline = time.monotonic() + LEAVE_LIMIT_S
            while not self._left and time.monotonic() < deadline:
                self._turn(poller)
            if len(self._hosts) > 1:
                self._discard_incoming()

    def _discard_incoming(self) -> None:
        """Discards incoming messages for up to ``HANGUP_S`` seconds before the sockets close.

        If a socket were closed with unread messages, the kernel would discard the LEAVE message,
        which tells the peers that this node leaves.
        """
        deadline = time.monotonic() + HANGUP_S
        while (remaining_s := deadline - time.monotonic()) > 0:
            if not self._router.socket.poll(math.ceil(1000 * remaining_s)):
                break
            with suppress(zmq.Again):
                self._router.socket.recv_multipart(zmq.DONTWAIT, copy=False)

    def _turn(self, poller: zmq.Poller) -> None:
        """Runs the event loop once: waits for messages, calls or timers, and handles them."""
        protocol = self._protocol
        wait_s = min(protocol.deadline() - time.monotonic(), POLL_MAX_S)
        ready = dict(poller.poll(max(0, math.ceil(1000 * wait_s))))
        cpu_start_s = time.thread_time()
        if self._wake_reader in ready:
            os.read(self._wake_reader, WAKE_BYTES)
        while self._calls:
            method, arguments = self._calls.popleft()
            self._perform(method(*arguments, time.monotonic()))
        if self._authenticator.socket in ready:
            self._authenticator.answer()
        if self._router.monitor in ready:
            self.rejections.note_incoming(self._router, self._claim.key)
        if self._links.maintain(ready, time.monotonic()):
            self._perform(protocol.on_denied(time.monotonic()))
        while self._links.failures:
            self._perform(protocol.on_link_failed(*self._links.failures.popitem(), time.monotonic()))
        if self._router.socket in ready:
            self._read_router()
        for rank, dealer in self._links.dealers():
            if dealer in ready:
                self._read_dealer(rank, dealer)
        if (now := time.monotonic()) >= protocol.deadline():
            self._perform(protocol.on_timer(now))
        self._perform(protocol.on_cost(time.thread_time() - cpu_start_s, time.monotonic()))

    def _read_router(self) -> None:
        """Passes the pending messages of incoming connections to the gossip protocol."""
        for _ in range(MESSAGES_PER_TURN):
            try:
                routing_id, *frames = self._router.socket.recv_multipart(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                return
            link = routing_id.bytes
            now = time.monotonic()
            try:
                if len(frames) != 1:
                    raise codec.ProtocolError("limit", f"a message of {len(frames)} frames instead of one")
                message = codec.decode_up(frames[0].buffer)
            except codec.ProtocolError as error:
                self._perform(self._protocol.on_bad_frame(None, link, error, now))
            else:
                # ``Authenticator`` sets the User-Id, so the peer can't forge it.
                key = str(routing_id.get("User-Id")) if self._claim.key is not None else None
                self._perform(self._protocol.on_up(link, message, now, key))

    def _read_dealer(self, rank: int, dealer: sockets.Socket) -> None:
        """Passes the pending replies of the peer ``rank``, from its socket, to the gossip protocol.

        A peer that sends an invalid message, or ``MESSAGES_PER_TURN`` messages at once, is
        disconnected for a while. The socket must not keep unread frames, because libzmq aborts the
        process if the connection ends between two frames of a message.
        """
        for _ in range(MESSAGES_PER_TURN):
            if dealer.closed:  # an action of the last message has closed it
                return
            try:
                header = dealer.recv(zmq.DONTWAIT)
            except zmq.Again:
                return
            payload = dealer.recv(zmq.DONTWAIT, copy=False).buffer if dealer.rcvmore else None
            try:
                if dealer.rcvmore:
                    raise codec.ProtocolError("limit", "a message of more than two frames")
                message = codec.decode_down(header)
            except codec.ProtocolError as error:
                self._links.drop(rank, time.monotonic())
                self._perform(self._protocol.on_bad_frame(rank, None, error, time.monotonic()))
            else:
                self._perform(self._protocol.on_down(rank, message, payload, time.monotonic()))
        self._links.drop(rank, time.monotonic())

    def _perform(self, actions: Iterable[events.Action]) -> None:
        """Carries out the gossip protocol's actions in order, and any that they cause in turn."""
        todo = deque(actions)
        while todo:
            match todo.popleft():
                case events.SendRequest(rank, message):
                    todo.extend(self._send_up(rank, message))
                case events.SendReply(link, message, payload):
                    todo.extend(self._send_down(link, message, payload))
                case events.Connect(rank):
                    self._links.dial(rank)
                case events.Disconnect(rank):
                    self._links.hangup(rank)
                case events.TerminateProcess():
                    self._terminate()
                case events.ToLearner(event):
                    self.events.put(event)
                    if isinstance(event, events.LeftRun | events.ExitWithError):
                        self._left = True
                case events.WriteLogLine("detail", text):
                    _log.info(text, extra=DETAIL)
                case events.WriteLogLine(level, text):
                    _log.log(logging.getLevelNamesMapping()[level.upper()], text)

    def _send_up(self, rank: int, message: m.UpMessage) -> Iterable[events.Action]:
        """Sends a message to the peer ``rank``. If that fails, returns the gossip protocol's resulting actions."""
        now = time.monotonic()
        sent = self._links.send(rank, codec.encode(message), now, keep=isinstance(message, m.Hello))
        return () if sent else self._protocol.on_link_lost(None, rank, now)

    def _send_down(
        self, link: bytes, message: m.DownMessage, payload: events.PayloadRef | None
    ) -> Iterable[events.Action]:
        """Replies over the incoming connection ``link``, and returns the gossip protocol's resulting actions."""
        parts: list[Any] = [link, codec.encode(message)]
        if payload is not None:
            parts.append(self._protocol.payload_bytes(payload))
        sent = sockets.try_to_send(self._router.socket, parts)
        now = time.monotonic()
        # libzmq has its own copy of the payload, so the protocol may reuse the buffer.
        actions = [] if payload is None else self._protocol.on_sent(payload, now)
        return actions if sent else [*actions, *self._protocol.on_link_lost(link, None, now)]
