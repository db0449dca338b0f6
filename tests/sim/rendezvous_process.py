"""One simulated process of a node that finds its peers through the rendezvous.

The real ``RendezvousClient`` and ``Protocol`` make all decisions. ``Process`` calls them in the order of
``zpala/node/node.py``, and ``KeyedProxy`` replaces the proxy. Both use only public interfaces.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NoReturn, cast

import numpy as np

from tests.sim.shared_folder import Checkpoint, Machine, SharedFolder
from zpala.errors import ExitCode
from zpala.gossip import events
from zpala.gossip import messages as m
from zpala.gossip.budget import Budget
from zpala.gossip.hosts import Host, HostList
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
from zpala.gossip.topology import Topology
from zpala.node.setup.rendezvous_client import POLL_S, RendezvousClient, RunIsFinished
from zpala.runs.rendezvous import BEAT_S, RendezvousEntry
from zpala.transport.links import REDIAL_MAX_S, REDIAL_S
from zpala.transport.proxy_thread import CachedStatus, Proxy

if TYPE_CHECKING:
    from tests.sim.rendezvous import Job, World

LATENCY_S = 0.001  # It is constant, so every connection keeps the order of its messages.
UPDATE_S = 5.0
STEPS_PER_UPDATE = 50
CHECKPOINT_S = 15.0  # the interval between two checkpoints
SAVE_S = 5.0  # the longest time that the last checkpoint takes
NUMEL = 4


@dataclass
class Link:
    """An outgoing connection to the address and key that ``host`` had when it was dialled; see
    ``transport/links.py``.
    """

    host: Host
    failing_since: float
    redial_after_s: float = REDIAL_S
    is_denied: bool = False  # libzmq doesn't repeat a handshake that was denied.
    target: KeyedProxy | None = None
    identity: bytes = b""


class KeyedProxy:
    """Connects a ``Protocol`` to those of other processes. A handshake needs both keys, and no firewall."""

    def __init__(self, process: Process, protocol: Protocol, hosts: HostList) -> None:
        self.protocol = protocol
        self.is_open = True
        self.heard_at: dict[str, float] = {}  # when the last heartbeat arrived, by its sender's key
        self._process = process
        self._clock = process.world.clock
        self._hosts = hosts
        self._links: dict[int, Link] = {}
        self._incoming: dict[bytes, tuple[KeyedProxy, int, Link]] = {}
        self._identities = itertools.count()
        self._cached_status: CachedStatus | None = None
        self._timer_at = math.inf

    def cached_status(self) -> CachedStatus | None:
        """Returns the state at the last call, as the real proxy does."""
        previous = self._cached_status
        self._cached_status = CachedStatus(self.protocol.status(self._clock.now), self.protocol.has_peer)
        return previous

    def change_hosts(self, hosts: HostList, topology: Topology) -> None:
        self._hosts = hosts
        self.call(self.protocol.on_hosts, hosts, topology)

    def call(self, method: Callable[..., Iterable[events.Action]], *arguments: object) -> None:
        if self.is_open:
            self._perform(method(*arguments, self._clock.now))

    def _perform(self, actions: Iterable[events.Action]) -> None:
        now = self._clock.now
        todo = deque(actions)
        while todo:
            match todo.popleft():
                case events.SendRequest(rank, message):
                    todo.extend(self._send_up(rank, message))
                case events.SendReply(link, message, payload):
                    todo.extend(self._send_down(link, message, payload))
                case events.Connect(rank):
                    self._links.setdefault(rank, Link(self._hosts[rank], now))
                case events.Disconnect(rank):
                    self._links.pop(rank, None)
                case events.ToLearner(event):
                    self._clock.later(0.0, self._process.receive, self._process, event)
                case events.WriteLogLine(_, text):
                    self._process.log(text)
        if (due := max(self.protocol.deadline(), now + LATENCY_S)) < self._timer_at:
            self._timer_at = due
            self._clock.at(due, self._tick, self._process, due)

    def _tick(self, due: float) -> None:
        if due == self._timer_at:
            self._timer_at = math.inf
            self.call(self.protocol.on_timer)

    def _connect(self, rank: int, link: Link) -> KeyedProxy | None:
        """Returns the proxy at the other end of ``link``, after a handshake if that is needed and possible."""
        now = self._clock.now
        if link.target is not None and not link.target.is_open:
            link.target = None
            link.failing_since = now
        if link.target is not None:
            return link.target
        if now - link.failing_since >= link.redial_after_s:
            link.host = self._hosts[rank]
            link.failing_since = now
            link.redial_after_s = min(2 * link.redial_after_s, REDIAL_MAX_S)
            link.is_denied = False
        target = self._process.world.proxy_at(link.host, self._process.machine)
        if target is None or link.is_denied:
            return None
        link.is_denied = self._process.entry.key not in {host.key for host in target._hosts}
        if not link.is_denied:
            link.target = target
            link.identity = b"%d" % next(target._identities)
            link.redial_after_s = REDIAL_S
            target._incoming[link.identity] = (self, rank, link)
        return link.target

    def _send_up(self, rank: int, message: m.UpMessage) -> list[events.Action]:
        link = self._links.get(rank)
        if link is not None and (target := self._connect(rank, link)) is not None:
            key = self._process.entry.key
            self._clock.later(LATENCY_S, target._receive_up, target._process, link.identity, message, key)
        elif not isinstance(message, m.Hello):
            return self.protocol.on_link_lost(None, rank, self._clock.now)
        return []

    def _receive_up(self, identity: bytes, message: m.UpMessage, key: str) -> None:
        if isinstance(message, m.Heartbeat):
            self.heard_at[key] = self._clock.now
            self._process.first_peer_at = self._process.first_peer_at or self._clock.now
        if self.is_open:
            self._perform(self.protocol.on_up(identity, message, self._clock.now, key))

    def _send_down(
        self, identity: bytes, message: m.DownMessage, payload: events.PayloadRef | None
    ) -> list[events.Action]:
        now = self._clock.now
        content = None if payload is None else memoryview(bytes(self.protocol.payload_bytes(payload)))
        actions = [] if payload is None else self.protocol.on_sent(payload, now)
        source, rank, link = self._incoming[identity]
        if not source.is_open or source._links.get(rank) is not link:
            return [*actions, *self.protocol.on_link_lost(identity, None, now)]
        self._clock.later(LATENCY_S, source.call, source._process, source.protocol.on_down, rank, message, content)
        return actions


class ExitedAtOnce(Exception):
    """Stands for ``os._exit``. Its argument is the exit status."""


class SimulatedClient(RendezvousClient):
    def exit_now(self, exit_code: int, reason: str) -> NoReturn:
        raise ExitedAtOnce(exit_code)


class Process:
    """Registers, starts its simulators, joins the run, trains, and ends. Its model is a constant vector."""

    def __init__(self, world: World, job: Job, machine: Machine) -> None:
        self.world = world
        self.job = job
        self.machine = machine
        self.folder = SharedFolder(world.server, machine)
        self.alive = True
        self.paused = False
        self.backlog: list[Callable[[], None]] = []
        self.awake_since = world.clock.now
        self.proxy: KeyedProxy | None = None
        self.training_since: float | None = None
        self.first_peer_at: float | None = None
        self.updates = 0
        self._clock = world.clock
        self._incarnation = round(1e9 * world.clock.now)  # As in ``RankClaim``, it is the time of the registration.
        self._version = 0
        self._applied_through = 0
        self._lent: deque[int] = deque()
        self._view = events.ClusterView()
        self._run_counts: events.RunStepCounts | None = None
        self._saved_at = world.clock.now
        self._exit_code: int | None = None  # the status with which it is ending

    @property
    def is_replaced(self) -> bool:
        """Whether Slurm has requeued this process's job, for example while its machine was frozen."""
        return self.entry.restarts < self.job.requeues

    def log(self, text: str) -> None:
        self.world.trace.append(f"{self._clock.now:.1f} {self.entry.file_name}: {text}")

    # ---- the rendezvous ----------------------------------------------------------------------------------------------

    def start(self) -> bool:
        """Registers the process, and returns False if the run has finished."""
        world = self.world
        try:
            self.client = SimulatedClient(self.folder, world.facts, world.config, lambda: self._clock.now)
        except RunIsFinished:
            return False
        self.client.end = self.stop
        entry = RendezvousEntry.model_validate(
            {
                "rank": 0,
                "start": 0,
                "arrival": 0,
                "key": world.rng.randbytes(32).hex(),
                "addresses": [self.machine.address],
                "port": world.rng.randrange(1024, 65_536),
                "machine": self.machine.address,
                "job": self.job.id,
                "restarts": self.job.requeues,
            }
        )
        self.entry = self.client.register(entry, self.job.name, world.facts.nodes)
        self.log(f"job {self.job.id} starts on {self.machine}")
        self.client.hosts()
        self._clock.later(POLL_S, self._poll, self, 1)
        simulators_s = world.rng.choice((1.0, 5.0, 30.0)) * world.rng.uniform(0.5, 1.5)
        deadline = self._clock.now + simulators_s + self.client.patience_s
        self._clock.later(simulators_s, self._await_checkpoints, self, deadline)
        return True

    def _poll(self, number: int) -> None:
        self._clock.later(POLL_S, self._poll, self, number + 1)
        try:
            self.client.poll(beats=number % round(BEAT_S / POLL_S) == 0)
        except ExitedAtOnce as exited:
            self.world.ended(self, exited.args[0])

    def _await_checkpoints(self, deadline: float) -> None:
        if self._exit_code is not None:
            return
        if self._clock.now < deadline and self.client.is_checkpoint_due():
            self._clock.later(POLL_S, self._await_checkpoints, self, deadline)
        else:
            self._connect()

    def _connect(self) -> None:
        world = self.world
        run_id = self.client.run_id
        history = PriorTraining(resumed=events.RunStepCounts(run_id=run_id, rank=0, incarnation=0, counts=()))
        if (checkpoint := self.folder.furthest_checkpoint()) is not None:
            history = checkpoint.history
        self._version = history.version
        hosts = self.client.hosts()
        buffers = [np.ones(NUMEL, np.float32) for _ in range(BUFFERS_MIN + 4)]
        schema = ParameterLayout((("weight", (NUMEL,), 0, NUMEL),), NUMEL)
        protocol = Protocol(
            NodeIdentity(self.entry.rank, self._incarnation, world.rng.randbytes(8)),
            ClusterSpec(hosts, self.client.topology(hosts), world.config.gossip, {}),
            StopConditions(Budget(world.budget)),
            history,
            TransferBuffers(schema, buffers, {"parameters": np.ones(NUMEL, np.float32)}),
            rng=random.Random(world.rng.random()),
            now=self._clock.now,
        )
        self.proxy = KeyedProxy(self, protocol, hosts)
        self.proxy.call(protocol.start)
        self.client.connect(cast(Proxy, self.proxy))

    # ---- the learner -------------------------------------------------------------------------------------------------

    def receive(self, event: events.ToLearnerEvent) -> None:
        assert self.proxy is not None
        protocol = self.proxy.protocol
        match event:
            case events.StartTraining() if self._exit_code is None:
                self.training_since = self._clock.now
                self._publish()
                self._clock.later(UPDATE_S * self.world.rng.uniform(0.9, 1.1), self._update, self)
            case events.LoadPeerState():
                self._version = max(self._version, event.version)
                self.proxy.call(protocol.on_state_loaded)
                self._publish()
            case events.CaptureTrainingState():
                state = events.StateCaptured(state_id=event.state_id, version=self._version)
                self.proxy.call(protocol.on_state_captured, state)
            case events.NextSnapshotBuffer():
                self._lent.append(event.buffer)
            case events.ApplyAveragingDelta():
                self._applied_through = event.sequence
                self._publish(waiting=True)
            case events.ClusterView():
                self._view = event
            case events.RunStepCounts():
                self._run_counts = event
            case events.LeftRun():
                self._leave()
            case events.ExitWithError():
                self.log(event.text)
                self._exit_code = event.exit_code
                self._leave()

    @property
    def env_steps(self) -> int:
        return STEPS_PER_UPDATE * self.updates

    def _update(self) -> None:
        assert self.proxy is not None
        if self._exit_code is not None:
            return
        if self._view.finish_reason or self._view.other_env_steps + self.env_steps >= self.world.budget:
            self.training_since = None
            self._exit_code = ExitCode.FINISHED
            self.world.budget_reached()
            self.client.ignore_finish()
            self.proxy.call(self.proxy.protocol.on_finished, m.EndReason.BUDGET)
            return
        self.updates += 1
        self._version += 1
        self.client.env_steps = self.env_steps
        self.client.cluster_env_steps = self._view.other_env_steps + self.env_steps
        self._publish()
        if self._clock.now >= self._saved_at + CHECKPOINT_S:
            self._save()
        self._clock.later(UPDATE_S * self.world.rng.uniform(0.9, 1.1), self._update, self)

    def _publish(self, *, waiting: bool = False) -> None:
        assert self.proxy is not None
        if self._lent and (self.training_since is not None or self.updates):
            buffer = self._lent.popleft()
            self.proxy.protocol.buffers[buffer][:] = 1.0
            published = events.SnapshotPublished(
                version=self._version,
                applied_through=self._applied_through,
                progress=m.ProcessProgress(self.updates, self.env_steps),
                waiting=waiting,
            )
            self.proxy.call(self.proxy.protocol.on_published, published, buffer)

    def _save(self) -> None:
        if self.updates and self._run_counts is not None:
            self._saved_at = self._clock.now
            history = PriorTraining(self._version, resumed=replace(self._run_counts, rank=0, incarnation=0))
            self.folder.save(self.entry.rank, Checkpoint(self.client.cluster_env_steps, history))

    # ---- the end -----------------------------------------------------------------------------------------------------

    def stop(self, exit_code: int, reason: str) -> None:
        """Ends the process in order, as SIGTERM does."""
        if self._exit_code is not None:
            return
        self.log(reason)
        self._exit_code = exit_code
        self.training_since = None
        if self.proxy is None:
            self._clock.later(0.0, self._exit, self, False)
        else:
            self.proxy.call(self.proxy.protocol.on_stop)

    def _leave(self) -> None:
        assert self.proxy is not None
        self.training_since = None
        self.proxy.is_open = False
        self.client.connect(None)
        is_finished = self._exit_code == ExitCode.FINISHED and self.world.budget_reached_at is not None
        self._clock.later(self.world.rng.uniform(0, SAVE_S), self._exit, self, is_finished)

    def _exit(self, is_finished: bool) -> None:
        assert self._exit_code is not None
        self._save()
        if is_finished:
            self.client.finish()
        self.client.close(self._exit_code)
        self.world.ended(self, self._exit_code)
