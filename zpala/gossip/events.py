"""Events between the protocol and the learner, and the protocol's actions for the proxy.

A *snapshot* is a copy of a node's parameters. A *delta* is the difference that an exchange with a
peer adds to them. Events don't contain these vectors. A snapshot or delta is in the buffer pool at
index ``buffer``, and a node's whole state is in ``ModelMemory.state_parts``. The event passes the
*ownership* of these arrays to the other thread:

* ``SnapshotLent`` lends a buffer to the learner for writing, until the learner publishes its next
  snapshot in it.
* ``DeltaQueued`` lends a buffer to the learner for reading, until a ``Published`` whose
  ``applied_through`` reaches ``sequence``.
* ``CaptureState`` lends the state parts to the learner for writing, until ``StateCaptured`` with
  the same ``state_id``.
* ``AdoptState`` lends the state parts to the learner for reading, until ``Protocol.on_adopted``.

The fields of the learner's events are immutable values. The proxy carries out the actions of one
event in their order.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from zpala.gossip.messages import (
    RETURNS,
    UNDECIDED,
    Decision,
    DownMessage,
    MetricMean,
    PartId,
    Round,
    UpMessage,
)

# ---- to the learner ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Tells the learner to hand over a first copy of its parameters, and to start training."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptState:
    """Tells the learner to load a peer's parameters and optimiser state, which have arrived.

    They are in ``ModelMemory.state_parts``, and ``version`` is the number of updates in them. The
    learner calls ``Protocol.on_adopted`` afterwards.

    A learner that is already training loads them between two updates. It drops pending results of
    averaging, keeps its own version if that is higher, and hands over a new copy of its parameters.
    A learner that has finished does nothing.
    """

    version: int
    optimizer_steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotLent:
    """Tells the learner the index of the array into which it should next copy its parameters."""

    buffer: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DeltaQueued:
    """Tells the learner to add a vector (the delta) to its parameters, between two updates.

    The delta moves the parameters to their average with a peer's.

    Attributes:
        sequence: The number of the delta (1, 2, ...). The learner adds deltas in this order.
        buffer: The index of the pool buffer (f32[numel]) that holds the delta.
        rank: The rank of the peer in the exchange.
        peer_version: The number of updates in the peer's parameters.
        distance: The relative distance between the parameters of the two nodes.
    """

    sequence: int
    buffer: int
    rank: int
    peer_version: int
    distance: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PartArrived:
    """Gives the learner another node's part of a shared batch. Only its checksum has been checked.

    Attributes:
        columns: The number of environments or agents on the node that has made the steps.
    """

    part: PartId
    columns: int
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The state of the cluster, as the protocol reports it to the learner.

    A view is sent with every heartbeat, and when ``eligible``, ``rounds``, ``complete_round`` or
    ``finish_reason`` changes.

    Attributes:
        eligible: The ranks that the learner may wait for after too many updates without averaging.
        rounds: The rank and progress of every reachable neighbour, if the nodes share a batch.
        complete_round: The learner's round if no further part of it is expected, otherwise -1.
        live: The number of other live nodes in this run.
        unmet: The ranks of hosts.txt that this process has never heard of, not even from a peer.
        joining: The number of live neighbours that don't learn yet.
        first: Whether this node has the lowest rank of the live nodes that learn. That node
            evaluates the model.
        neighbours_live: The number of live nodes that are neighbours in the topology.
        averaged: The number of live neighbours that this node has averaged with in the last 30 s.
        other_env_steps: The env_steps of all other processes. The learner adds its own exact count.
        cluster_rate: The env_steps per second of all live nodes together.
        phase: The phase of this node, a value of ``membership.Phase``.
        exchanges: The number of times that this node has averaged with a peer (exchanges).
        unconfirmed: The number of aborted exchanges in which the peer alone may have averaged.
        rejected: The number of times that this node has rejected a peer's parameters.
        distance: The relative distance between the two nodes' parameters in the last exchange.
        exchange_p50_s: The median duration of the last 64 successful exchanges.
        bytes_sent: The bytes of parameters, optimiser states and steps that this node has sent.
        unknown: Whether a peer's hosts.txt doesn't list this node yet, so that this node waits.
        return_mean: The mean return of about the last 100 episodes of all live nodes.
        return_count: The number of episodes in that mean.
        crashed_share: The share of these episodes that a crash of the simulator has ended.
        return_share: The number of its last episodes that the learner should report means over.
        decides: Whether this node's callbacks set the environment arguments for all nodes. They do
            if it has the lowest rank of all live nodes, including those about to join.
        decision: The newest environment arguments that a callback has set.
        finish_reason: An empty string during the run. Otherwise the learner must stop learning,
            publish, and call ``Protocol.on_finished``.
    """

    eligible: tuple[int, ...] = ()
    rounds: tuple[tuple[int, Round], ...] = ()
    complete_round: int = -1
    live: int = 0
    unmet: tuple[int, ...] = ()
    joining: int = 0
    first: bool = True
    neighbours_live: int = 0
    averaged: int = 0
    other_env_steps: int = 0
    cluster_rate: float = 0.0
    phase: str = ""
    exchanges: int = 0
    unconfirmed: int = 0
    rejected: int = 0
    distance: float = 0.0
    exchange_p50_s: float = 0.0
    bytes_sent: int = 0
    unknown: bool = False
    return_mean: float = 0.0
    return_count: int = 0
    crashed_share: float = 0.0
    return_share: int = RETURNS
    decides: bool = True
    decision: Decision = UNDECIDED
    finish_reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """The run's id and step counts, which checkpoints store so that a resumed run keeps counting.

    The learner gets a record with every heartbeat.

    Attributes:
        run_id: The id of the run.
        rank: The rank of this node.
        incarnation: The restart number of this process, which grows with every restart.
        counts: The (rank, incarnation, env_steps) of every process of the run.
        decision: The newest environment arguments that a callback has set.
    """

    run_id: bytes
    rank: int
    incarnation: int
    counts: tuple[tuple[int, int, int], ...]
    decision: Decision = UNDECIDED


@dataclass(frozen=True, slots=True, kw_only=True)
class CaptureState:
    """Tells the learner to copy its parameters and optimiser state, for nodes that join.

    The learner writes them to ``ModelMemory.state_parts`` between two updates, and answers with a
    ``StateCaptured`` that has the same ``state_id``.
    """

    state_id: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """Tells the learner that this node has left the run, so that no more averaging follows.

    With the ``reason`` "drained", the final averaging has converged, and the learner has applied
    all its results. "timeout" means that it took too long, and "leave" that this node was stopped.
    """

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Fatal:
    """Tells the learner to exit with ``exit_code``. ``text`` is one paragraph for the user."""

    exit_code: int
    text: str


# ---- from the learner ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """The learner's progress, which it hands over with each new copy (snapshot) of its parameters.

    Attributes:
        version: The number of updates in the parameters, including those before a resume or join.
        updates: The number of updates that this process has made itself.
        applied_through: The sequence number of the last result of averaging that the copy contains.
        env_steps: The env_steps of this process since it started.
        return_mean: The mean return of this node's share of the cluster's last 100 episodes.
        return_count: The number of episodes in that mean.
        metrics: The means of the targets' metrics over the same episodes, in the targets' order.
        crashes: The number of these episodes that a crash of the simulator has ended.
        waiting: Whether the learner is blocked until it has averaged with a peer, and so has made
            no update since its last snapshot.
    """

    version: int
    updates: int
    applied_through: int
    env_steps: int = 0
    return_mean: float = 0.0
    return_count: int = 0
    metrics: tuple[MetricMean, ...] = ()
    crashes: int = 0
    waiting: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class StateCaptured:
    """The learner's reply to ``CaptureState``: it has copied its parameters and optimiser state.

    The copy is in ``ModelMemory.state_parts``. ``state_id`` repeats that of the request.
    """

    state_id: int
    version: int
    optimizer_steps: int


ToLearnerEvent = (
    Start
    | AdoptState
    | SnapshotLent
    | DeltaQueued
    | PartArrived
    | View
    | RunRecord
    | CaptureState
    | Drained
    | Fatal
)


# ---- for the proxy -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Payload:
    """A reference to the vector, or the part of a batch, that is sent with a message.

    ``Protocol.payload_bytes`` returns its bytes. A "buffer" stays unchanged until the network
    thread calls ``Protocol.on_sent``, which it must do even if sending failed. A "state" array
    stays unchanged only until the current list of actions has been carried out. A "part" is in
    ``data``.
    """

    source: Literal["buffer", "state", "part"]
    index: int = 0  # The position in the buffer pool, or among the state parts.
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class SendUp:
    """Tells the network thread to send a request or heartbeat to the peer ``rank``.

    If sending would block, the thread drops the message and calls ``Protocol.on_link_lost``.
    """

    rank: int
    message: UpMessage


@dataclass(frozen=True, slots=True)
class SendDown:
    """Tells the network thread to send a reply on the incoming connection ``link``.

    ``link`` is a ZeroMQ routing id. ``payload`` refers to a vector to send with the reply.
    """

    link: bytes
    message: DownMessage
    payload: Payload | None = None


@dataclass(frozen=True, slots=True)
class Dial:
    """Tells the network thread to open a connection to the peer ``rank``, unless it has one."""

    rank: int


@dataclass(frozen=True, slots=True)
class Hangup:
    """Tells the network thread to close its connection to the peer ``rank``, if it has one."""

    rank: int


@dataclass(frozen=True, slots=True)
class Terminate:
    """Tells the network thread to end this process as SIGTERM does."""


@dataclass(frozen=True, slots=True)
class ToLearner:
    """Tells the network thread to pass an event to the learner thread. Events arrive in order."""

    event: ToLearnerEvent


@dataclass(frozen=True, slots=True)
class Log:
    """Tells the network thread to log ``text``. ``level`` names a level of the logging module."""

    level: Literal["debug", "info", "warning", "error"]
    text: str


Action = SendUp | SendDown | Dial | Hangup | Terminate | ToLearner | Log


class Outbox(list[Action]):
    """Collects the actions (send, connect, log, ...) that the protocol returns for one event."""

    def learner(self, event: ToLearnerEvent) -> None:
        """Adds an action that passes ``event`` to the learner thread."""
        self.append(ToLearner(event))

    def log(self, level: Literal["debug", "info", "warning", "error"], text: str) -> None:
        """Adds an action that makes the network thread log ``text``."""
        self.append(Log(level, text))

    def take(self) -> list[Action]:
        """Returns all actions and empties the outbox."""
        actions = list(self)
        self.clear()
        return actions
