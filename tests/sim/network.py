"""Simulates ZeroMQ over TCP: one connection per DEALER, which delivers messages in order until it breaks.

A pair of nodes has two connections, with independent delays. A reset loses all messages in transit on both of them, and
they come back with new routing ids. A blocked direction holds its messages, as TCP does; after ``TCP_LIMIT_S`` both
connections break. Sending a payload takes time, and the simulation detects changes of its buffer meanwhile.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.sim.clock import Clock
from zpala.gossip import codec
from zpala.gossip.events import PayloadRef, SendReply
from zpala.gossip.messages import DownMessage, ExchangeData, TrainingStateData, TransitionsData, UpMessage
from zpala.gossip.snapshots import Vector

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

RECONNECT_S = 0.1
TCP_LIMIT_S = 10.0  # as TCP_MAXRT in transport/sockets.py
REMEMBERED = 64  # messages that can be replayed


@dataclass
class Connection:
    """A DEALER of ``source`` connected to the ROUTER of ``target``."""

    identity: bytes
    source: SimulatedNode
    target: SimulatedNode
    up: bool = False
    last: dict[str, float] = field(default_factory=dict)  # direction -> when its newest message arrives


class Network:
    """The simulated network of a cluster.

    Args:
        nodes: The current process of every rank. The cluster keeps the list up to date.
        latency_s: Range of the one-way delay.
        bandwidth: Payload bytes per second.
        send_s: Range of the time that the proxy needs to send a payload.
        reset: Probability that a message resets the connections of its two nodes.
        codec_every: Every N-th message passes through the codec. With 0, none does.
    """

    def __init__(
        self,
        clock: Clock,
        rng: random.Random,
        nodes: list[SimulatedNode],
        violations: list[str],
        *,
        latency_s: tuple[float, float],
        bandwidth: float,
        send_s: tuple[float, float],
        reset: float,
        codec_every: int,
    ) -> None:
        self.latency_s = latency_s
        self.bandwidth = bandwidth
        self.reset = reset
        self.sent: Counter[str] = Counter()
        self.resets = 0
        self.held = 0  # messages that a blocked direction has held back
        self.replayed = 0
        self.coded = 0  # messages that passed the codec, and their bytes without payloads
        self.coded_bytes = 0
        self.cut: set[frozenset[int]] = set()
        self.firewalled: set[int] = set()  # These ranks can connect to others, but accept no connection.
        self.blocked: dict[tuple[int, int], float] = {}  # (from, to) -> since when
        self.drop: Callable[[int, int, Any], bool] = lambda source, target, message: False  # lost with a reset
        self.corrupt: Callable[[int, int, Any, Vector], Vector] = lambda source, target, message, content: content
        self.further_s: Callable[[int, int], float] = lambda source, target: (
            0.0
        )  # delay between two ranks in addition to latency_s
        # The bytes per second of slow links, by rank. All messages of a rank queue behind its payloads, without limit.
        self.uplinks: dict[int, float] = {}
        self.downlinks: dict[int, float] = {}
        self._link_free_at: dict[tuple[str, int], float] = {}
        self.trace: Callable[[str], None] | None = None
        self._clock = clock
        self._rng = rng
        self._nodes = nodes
        self._violations = violations
        self._send_s = send_s
        self._codec_every = codec_every
        self._encoded = 0
        self._identities = itertools.count(1)
        self._routes: dict[bytes, Connection] = {}
        self._waiting: dict[
            tuple[int, int], list[tuple[Connection, str, int, Callable[..., None], tuple[Any, ...]]]
        ] = {}
        self._heard: deque[tuple[bytes, int, UpMessage]] = deque(maxlen=REMEMBERED)

    # ---- connections -------------------------------------------------------------------------------------------------

    def dial(self, node: SimulatedNode, rank: int) -> None:
        if rank not in node.dealers:
            node.dealers[rank] = Connection(b"", node, self._nodes[rank])
            self._connect(node, rank)

    def _connect(self, node: SimulatedNode, rank: int) -> None:
        connection = node.dealers.get(rank)
        if connection is None or connection.up:
            return
        target = self._nodes[rank]
        if target.alive and target.started and self._reaches(node.rank, rank) and rank not in self.firewalled:
            fresh = Connection(b"c%d" % next(self._identities), node, target, up=True)
            node.dealers[rank] = fresh
            self._routes[fresh.identity] = fresh
        else:
            self._clock.later(RECONNECT_S, self._connect, node, node, rank)

    def _reaches(self, a: int, b: int) -> bool:
        """Returns whether messages pass in both directions, which a handshake needs."""
        if self.cut and frozenset({a, b}) in self.cut:
            return False
        return (a, b) not in self.blocked and (b, a) not in self.blocked

    def hangup(self, node: SimulatedNode, rank: int) -> None:
        connection = node.dealers.pop(rank, None)
        if connection is not None:
            self._break(connection)

    def _break(self, connection: Connection) -> None:
        connection.up = False
        self._routes.pop(connection.identity, None)

    def died(self, node: SimulatedNode) -> None:
        """Closes the connections of ``node``; its peers try to reconnect."""
        for connection in list(self._routes.values()):
            if connection.source is node or connection.target is node:
                self._break(connection)
                if connection.source is not node and connection.source.alive:
                    self._clock.later(RECONNECT_S, self._connect, connection.source, connection.source, node.rank)

    def started(self, rank: int) -> None:
        """A new process listens: peers with a DEALER for it connect soon."""
        for other in self._nodes:
            if other.alive and rank in other.dealers:
                self._clock.later(RECONNECT_S, self._connect, other, other, rank)

    # ---- faults ------------------------------------------------------------------------------------------------------

    def reset_pair(self, a: int, b: int) -> None:
        """Both connections of the pair lose all messages in transit and come back after a while."""
        self.resets += 1
        for source, target in ((a, b), (b, a)):
            connection = self._nodes[source].dealers.get(target)
            if connection is not None and connection.up:
                self._break(connection)
                self._clock.later(RECONNECT_S / 2, self._connect, self._nodes[source], self._nodes[source], target)

    def partition(self, left: Iterable[int], right: Iterable[int]) -> None:
        """Breaks all connections between the two groups; both notice it at once."""
        for a, b in itertools.product(left, right):
            self.cut.add(frozenset({a, b}))
            self.reset_pair(a, b)

    def block(self, source: int, target: int) -> None:
        """Holds all messages in this direction; the nodes don't notice it."""
        self.blocked[source, target] = self._clock.now
        self._clock.later(TCP_LIMIT_S, self._give_up, None, source, target, self._clock.now)

    def _give_up(self, source: int, target: int, since: float) -> None:
        if self.blocked.get((source, target)) == since:
            self._waiting.pop((source, target), None)
            self.reset_pair(source, target)

    def unblock(self, source: int, target: int) -> None:
        """Delivers the held messages, unless their connection has broken meanwhile."""
        self.blocked.pop((source, target), None)
        for connection, direction, nbytes, deliver, arguments in self._waiting.pop((source, target), []):
            if connection.up:
                self._clock.at(self._arrival(connection, direction, nbytes), deliver, None, *arguments)

    def heal(self) -> None:
        self.cut.clear()
        for source, target in list(self.blocked):
            self.unblock(source, target)

    def replay(self) -> None:
        """Delivers an old message again, on its old link, whose session and process may have ended."""
        if not self._heard:
            return
        identity, rank, message = self._rng.choice(self._heard)
        target = self._nodes[rank]
        if target.alive and target.started:
            self.replayed += 1
            self._clock.give(target, self._hand_up, target, identity, message)

    # ---- messages ----------------------------------------------------------------------------------------------------

    def send_up(self, node: SimulatedNode, rank: int, message: UpMessage) -> None:
        connection = node.dealers.get(rank)
        if connection is None or not connection.up:
            node.do(node.protocol.on_link_lost(None, rank, self._clock.now))
            return
        self.sent[type(message).__name__] += 1
        if not self._lost(node.rank, rank, message):
            message = self._coded(message, codec.decode_up)
            self._travel(connection, "up", 0, self._deliver_up, connection, message)

    def send_down(self, node: SimulatedNode, action: SendReply) -> None:
        connection = self._routes.get(action.link)
        payload = action.payload
        node.sending += payload is not None
        if connection is None or not connection.up or connection.target is not node:
            if payload is not None:
                self._clock.later(0.0, self._sent, node, node, payload)
            node.do(node.protocol.on_link_lost(action.link, None, self._clock.now))
            return
        self.sent[type(action.message).__name__] += 1
        lost = self._lost(node.rank, connection.source.rank, action.message)
        message = self._coded(action.message, codec.decode_down)
        if payload is None:
            if not lost:
                self._travel(connection, "down", 0, self._deliver_down, connection, message, None)
            return
        array: Any = np.frombuffer(node.protocol.payload_bytes(payload), "u1" if payload.source == "bytes" else "f4")
        connection.last["down"] = max(
            connection.last.get("down", 0.0), self._clock.now + self._rng.uniform(*self._send_s)
        )
        self._clock.at(
            connection.last["down"], self._transmit, None, node, connection, message, payload, array, array.copy(), lost
        )

    def _transmit(
        self,
        node: SimulatedNode,
        connection: Connection,
        message: DownMessage,
        payload: PayloadRef,
        array: Vector,
        before: Vector,
        lost: bool,
    ) -> None:
        if payload.source == "buffer" and node.alive and array.tobytes() != before.tobytes():
            self._violations.append(f"{payload} of node {node.rank} was overwritten while it was being sent")
        content = self.corrupt(node.rank, connection.source.rank, message, before)
        self._sent(node, payload)
        if not lost and connection.up:
            self._travel(connection, "down", array.nbytes, self._deliver_down, connection, message, content)

    def _sent(self, node: SimulatedNode, payload: PayloadRef) -> None:
        if node.alive:
            self._clock.give(node, node.sent, payload)

    def _travel(
        self, connection: Connection, direction: str, nbytes: int, deliver: Callable[..., None], *arguments: Any
    ) -> None:
        if self.blocked:
            ends = connection.source.rank, connection.target.rank
            route = ends if direction == "up" else ends[::-1]
            if route in self.blocked:
                self.held += 1
                self._waiting.setdefault(route, []).append((connection, direction, nbytes, deliver, arguments))
                return
        self._clock.at(self._arrival(connection, direction, nbytes), deliver, None, *arguments)

    def _arrival(self, connection: Connection, direction: str, nbytes: int) -> float:
        now, (least_s, most_s) = self._clock.now, self.latency_s
        delay_s = (
            least_s
            + (most_s - least_s) * self._rng.random()
            + self.further_s(connection.source.rank, connection.target.rank)
        )
        ends = connection.source.rank, connection.target.rank
        sender, receiver = ends if direction == "up" else ends[::-1]
        for side, rank, rates in (("out", sender, self.uplinks), ("in", receiver, self.downlinks)):
            if rank in rates:
                now = max(now, self._link_free_at.get((side, rank), now)) + nbytes / rates[rank]
                self._link_free_at[side, rank] = now
        arrival = max(now + delay_s + nbytes / self.bandwidth, connection.last.get(direction, -math.inf))
        connection.last[direction] = arrival
        return arrival

    def _lost(self, source: int, target: int, message: Any) -> bool:
        if self.trace is not None:
            self.trace(f"{source} -> {target} {message}")
        if self.drop(source, target, message) or self._rng.random() < self.reset:
            self.reset_pair(source, target)
            return True
        return False

    def _coded(self, message: Any, decode: Callable[[bytes], Any]) -> Any:
        self._encoded += 1
        if self._codec_every and self._encoded % self._codec_every == 0:
            frame = codec.encode(message)
            self.coded += 1
            self.coded_bytes += len(frame)
            copy = decode(frame)
            if copy != message:
                self._violations.append(f"the codec changed {message} to {copy}")
            return copy
        return message

    def _deliver_up(self, connection: Connection, message: UpMessage) -> None:
        target = connection.target
        if connection.up and target.alive:
            self._heard.append((connection.identity, target.rank, message))
            self._clock.give(target, self._hand_up, target, connection.identity, message)

    def _hand_up(self, node: SimulatedNode, identity: bytes, message: UpMessage) -> None:
        node.hear(identity, message)

    def _deliver_down(self, connection: Connection, message: DownMessage, content: Vector | None) -> None:
        source, rank = connection.source, connection.target.rank
        if connection.up and source.alive:
            self._clock.give(source, self._receive, source, rank, message, content)

    def _receive(self, node: SimulatedNode, rank: int, message: DownMessage, content: Vector | None) -> None:
        if content is not None and not isinstance(message, ExchangeData | TrainingStateData | TransitionsData):
            self._violations.append(f"a payload with {message}")
        payload = None if content is None else memoryview(content.tobytes())
        node.do(node.protocol.on_down(rank, message, payload, self._clock.now))
