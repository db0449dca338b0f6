"""Two nodes as threads with real protocols, proxies and sockets; the test plays the learners."""

import random
import threading
import time
from collections.abc import Callable, Sequence

import numpy as np
import pytest

from tests.waiting import LIMIT_S
from zpala.gossip import events
from zpala.gossip.budget import Budget
from zpala.gossip.hosts import Host, HostList, parse_hosts
from zpala.gossip.messages import ProcessProgress
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.protocol import Protocol
from zpala.gossip.protocol_arguments import (
    BUFFERS_MIN,
    ClusterSpec,
    NodeIdentity,
    PriorTraining,
    StopConditions,
    TransferBuffers,
)
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Vector
from zpala.system.threads import ThreadErrorCollector
from zpala.transport import sockets
from zpala.transport.keys import SecretKey
from zpala.transport.proxy_thread import Proxy
from zpala.transport.rank_claim import RankClaim
from zpala.transport.topology_files import load_topology

BUDGET = 10**9


class PlayedLearner:
    """Applies every delta at once and publishes after it, as a learner does at each sync.

    It learns when the test calls ``learn``; with ``drift`` it also does after every delta. It follows the rules of
    ``averaging.connection``: it reports its end only after its last snapshot, and loads no peer's state afterwards.
    """

    def __init__(self, proxy: Proxy, protocol: Protocol, model: Vector, state: Vector, drift: float = 0.0) -> None:
        self.proxy = proxy
        self.protocol = protocol
        self.model = model
        self.view: events.ClusterView | None = None
        self.drained = ""
        self.deltas = 0
        self.booked = np.zeros(model.size)
        self._drift = drift
        self._random = np.random.default_rng(1 + protocol._node.rank)
        self._buffers = protocol.buffers
        self._state = state
        self._lent: list[int] = []
        self._version = 0
        self._applied_through = 0
        self._running = False
        self._published_through = -1
        self._finish_reason = ""
        self._has_finished = False

    def turn(self) -> None:
        while not self.proxy.events.empty():
            match message := self.proxy.events.get():
                case events.StartTraining():
                    self._running = True
                case events.ApplyAveragingDelta(sequence=sequence, buffer=buffer):
                    self.model += self._buffers[buffer]
                    self._applied_through = sequence
                    self._version += 1
                    self.deltas += 1
                    if self._drift and not self._finish_reason:
                        self.learn(self._drift)
                case events.CaptureTrainingState(state_id=state_id):
                    self._state[:] = self.model
                    captured = events.StateCaptured(state_id=state_id, version=self._version)
                    self.proxy.call(self.protocol.on_state_captured, captured)
                case events.LoadPeerState(version=version) if not self._has_finished:
                    self.model[:] = self._state
                    self._version = max(self._version, version)
                    self._published_through = -1
                    self.proxy.call(self.protocol.on_state_loaded)
                case events.LeftRun(reason=reason):
                    self.drained = reason
                case events.ExitWithError(text=text):
                    pytest.fail(text)
                case events.ClusterView():
                    self.view = message
                case events.NextSnapshotBuffer(buffer=buffer):
                    self._lent.append(buffer)
        if self._running and self._lent and self._published_through < self._version:
            self._publish()
        if self._finish_reason and not self._has_finished and self._published_through == self._version:
            self._has_finished = True
            self.proxy.call(self.protocol.on_finished, self._finish_reason)

    def finish(self, reason: str) -> None:
        """Stops learning. A later ``turn`` tells the proxy, once a snapshot contains the last update."""
        self._finish_reason = reason

    def learn(self, size: float) -> None:
        """Adds noise with this standard deviation to the model, and books it."""
        step = np.float32(size) * self._random.standard_normal(self.model.size, dtype=np.float32)
        self.model += step
        self.booked += step
        self._version += 1

    def _publish(self) -> None:
        buffer = self._lent.pop()
        self._buffers[buffer][:] = self.model
        self._published_through = self._version
        published = events.SnapshotPublished(
            version=self._version,
            applied_through=self._applied_through,
            progress=ProcessProgress(updates=self._version),
        )
        self.proxy.call(self.protocol.on_published, published, buffer)


class Pair:
    """Two nodes with equal models.

    Args:
        others: further lines of hosts.txt, which the test plays.
        keys: of the two nodes and the others, in the order of the lines; none: no keys.
        seen: (line of a node, another host) -> that host as this node's hosts.txt has it.
        dead_link_s: of the proxies.
        drift: of the learners.
        settings: of the gossip, instead of the default's.
    """

    def __init__(
        self,
        numel: int,
        *,
        others: Sequence[tuple[str, int]] = (),
        keys: Sequence[SecretKey] = (),
        seen: Callable[[int, Host], Host] = lambda rank, host: host,
        dead_link_s: float = sockets.DEAD_LINK_S,
        drift: float = 0.0,
        **settings: object,
    ) -> None:
        self.supervisor = ThreadErrorCollector()
        listeners = [sockets.listening_socket("127.0.0.1", 0) for _ in range(2)]
        self.ports = [int(listener.getsockname()[1]) for listener in listeners]
        addresses = [*(("127.0.0.1", port) for port in self.ports), *others]
        public = [key.public for key in keys] or [""] * len(addresses)
        text = "\n".join(f"{host}:{port} {key}" for (host, port), key in zip(addresses, public, strict=True))
        self.hosts = hosts = parse_hosts(text, "hosts.txt")
        schema = ParameterLayout((("x", (numel,), 0, numel),), numel)
        self.config_fingerprint = {"schema": schema.fingerprint}
        gossip = GossipSettings(**{"max_share": 1.0, "wait_for": 2, **settings})  # type: ignore[arg-type]
        self.protocols: list[Protocol] = []
        self.learners: list[PlayedLearner] = []
        for rank in range(2):
            state, *buffers = [np.zeros(numel, dtype=np.float32) for _ in range(1 + BUFFERS_MIN)]
            protocol = Protocol(
                NodeIdentity(rank, incarnation=time.time_ns(), run_id=bytes([rank + 1]) * 8),
                ClusterSpec(hosts, load_topology("full", len(hosts)), gossip, self.config_fingerprint),
                StopConditions(Budget(BUDGET)),
                PriorTraining(),
                TransferBuffers(schema, buffers, {"parameters": state}),
                rng=random.Random(rank),
                now=time.monotonic(),
            )
            self.protocols.append(protocol)
            claim = RankClaim(rank, listeners[rank], keys[rank] if keys else None)
            proxy = Proxy(
                self.supervisor, protocol, HostList(tuple(seen(rank, host) for host in hosts)), claim, dead_link_s
            )
            model = np.random.default_rng(0).standard_normal(numel, dtype=np.float32)
            self.learners.append(PlayedLearner(proxy, protocol, model, state, drift))
            proxy.start()

    def run_until(self, condition: Callable[[], bool], limit_s: float = LIMIT_S) -> None:
        """Plays both learners until ``condition()``."""
        deadline = time.monotonic() + limit_s
        while not condition():
            assert time.monotonic() < deadline, f"not within {limit_s:g} s"
            self.supervisor.raise_if_failed()
            for learner in self.learners:
                learner.turn()
            time.sleep(0.002)

    def metric(self, name: str) -> list[float]:
        """A counter of both protocols; seen from here it may be a moment old."""
        return [protocol.metrics()[name] for protocol in self.protocols]

    def total(self) -> np.ndarray:
        """Sum of both models without what they learned, float64: gossip must not change it."""
        first, second = (learner.model.astype(np.float64) - learner.booked for learner in self.learners)
        return np.asarray(first + second)

    def distance(self) -> float:
        a, b = (learner.model.astype(np.float64) for learner in self.learners)
        return float(np.linalg.norm(a - b) / np.linalg.norm(a))

    def more(self, count: int, limit_s: float = LIMIT_S) -> None:
        """Both add ``count`` deltas more."""
        goal = [learner.deltas + count for learner in self.learners]
        self.run_until(
            lambda: all(learner.deltas >= least for learner, least in zip(self.learners, goal, strict=True)), limit_s
        )

    def stop(self) -> None:
        threads = [threading.Thread(target=learner.proxy.stop) for learner in self.learners]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
