"""Events between the protocol and the learner, and the protocol's actions for the proxy.

Events don't contain vectors. A delta is in the buffer pool at index ``buffer``, a state in the state parts, and the event passes their
*ownership* to the other thread:

* ``SnapshotLent`` lends buffer ``buffer`` to the learner for writing its next snapshot, until it is published;
* ``DeltaQueued`` lends buffer ``buffer`` to the learner for reading, until a ``Published`` whose ``applied_through`` reaches ``sequence``;
* ``CaptureState`` lends the state parts to the learner for writing, until ``StateCaptured`` with the same ``state_id``;
* ``AdoptState`` lends the state parts to the learner for reading, until it reports "adopted".

Fields of learner events are int, float, str, bool or tuples of them. The proxy carries out the actions of one event in their order.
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
    Round,
    UpMessage,
)

# ---- to the learner -----------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """The run has started: publish the parameters, then learn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdoptState:
    """The state parts hold a valid state of another node: install it, take its version, and report "adopted".

    A learner that is learning already does so at an update boundary: it drops the deltas that it has not applied (they belong to the
    parameters that it gives up), keeps its own version when that is higher, and publishes. One that has finished does nothing.
    """

    version: int
    optimizer_steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotLent:
    """Lends pool buffer ``buffer`` (f32[numel]) to the learner, which writes its next snapshot into it."""

    buffer: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DeltaQueued:
    """Add pool buffer ``buffer`` (f32[numel]) to the parameters at the next update boundary, in the order of ``sequence`` (1, 2, ...)."""

    sequence: int
    buffer: int
    rank: int
    peer_version: int
    distance: float  # relative distance between the two snapshots


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """State of the cluster for the learner; sent when ``eligible``, ``rounds`` or ``finish_reason`` changes, and at every heartbeat."""

    eligible: tuple[int, ...] = ()  # ranks that may hold the gate
    # rank and round of every healthy neighbour that learns in rounds
    rounds: tuple[tuple[int, Round], ...] = ()
    live: int = 0  # live nodes of this run beside this one
    joining: int = 0  # live neighbours that don't learn yet
    preferring_whole: int = 0  # live neighbours that vote against dividing the batch
    first: bool = True  # of the live nodes that learn, this one has the lowest rank: it evaluates
    neighbours_live: int = 0  # those of them that are neighbours in the topology
    averaged: int = 0  # those of them whose delta was queued within the last 30 s
    other_env_steps: int = 0  # of all other processes; the learner adds its own exact count
    cluster_rate: float = 0.0  # env_steps per second, all live nodes
    phase: str = ""
    exchanges: int = 0  # applied
    unconfirmed: int = 0  # exchanges that only the peer may have added
    rejected: int = 0
    distance: float = 0.0  # relative distance at the last exchange
    exchange_p50_s: float = 0.0  # from freezing to queueing the delta, last 64 exchanges
    # the shortest of these, which depends on the network and not on the machine's load
    exchange_min_s: float = 0.0
    # a peer's hosts.txt doesn't have this node's line yet, so this node waits
    unknown: bool = False
    return_mean: float = 0.0  # of about the last 100 episodes of all live nodes
    return_count: int = 0  # so many episodes
    crashed_share: float = 0.0  # share of these episodes that a crash of the simulator has ended
    return_share: int = RETURNS  # the learner reports the mean of so many episodes
    # of all live nodes, also those that are about to join, this one has the lowest rank: its callbacks decide
    decides: bool = True
    decision: Decision = UNDECIDED  # the newest known one
    finish_reason: str = ""  # "" during the run; else stop learning, publish, and report "finished"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """The state of the run for checkpoints, so that a resumed run continues with its budget; sent at every heartbeat.

    ``nonce``: identifies the run. ``rank``, ``incarnation``: this process. ``counts``: (rank, incarnation, env_steps) of every process.
    ``decision``: the newest one.
    """

    nonce: bytes
    rank: int
    incarnation: int
    counts: tuple[tuple[int, int, int], ...]
    decision: Decision = UNDECIDED


@dataclass(frozen=True, slots=True, kw_only=True)
class CaptureState:
    """Copy parameters and optimiser state into the state parts at the next update boundary and answer StateCaptured."""

    state_id: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Drained:
    """The proxy has sent LEAVE to all peers; the run is over for this node. All deltas are applied unless the drain timed out."""

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Fatal:
    """This node must exit with ``exit_code``; ``text`` is one paragraph for the user."""

    exit_code: int
    text: str


# ---- from the learner ---------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """A snapshot of the parameters, taken after the deltas up to ``applied_through`` had been added."""

    version: int
    updates: int
    applied_through: int
    env_steps: int = 0  # of this node, since it started
    return_mean: float = 0.0  # of this node's share of the cluster's last 100 episodes
    return_count: int = 0
    metrics: tuple[MetricMean, ...] = ()  # over the same episodes, in the order of the targets
    crashes: int = 0  # number of these episodes that have crashed
    prefers_whole: bool = False  # this node votes against dividing the batch
    waiting: bool = False  # published from inside the gate (no update since the last one)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateCaptured:
    state_id: int
    version: int
    optimizer_steps: int


ToLearnerEvent = (
    Start
    | AdoptState
    | SnapshotLent
    | DeltaQueued
    | View
    | RunRecord
    | CaptureState
    | Drained
    | Fatal
)


# ---- for the proxy ------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Payload:
    """Names the array that travels as the last frame; ``Protocol.payload_array`` gives the array itself.

    A buffer stays untouched until the proxy has called ``Protocol.on_sent`` with this very value, once per SendDown, also when the send
    failed. A state part stays until the actions of the event have been carried out.
    """

    kind: Literal["buffer", "state"]
    index: int  # of the buffer pool, or of the state parts in their order


@dataclass(frozen=True, slots=True)
class SendUp:
    """Send on this node's DEALER to ``rank``; a send that would block is dropped (and reported by ``on_link_lost``)."""

    rank: int
    message: UpMessage


@dataclass(frozen=True, slots=True)
class SendDown:
    """Send on this node's ROUTER to the DEALER with routing id ``link``."""

    link: bytes
    message: DownMessage
    payload: Payload | None = None


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a DEALER to the host of ``rank``. No effect when there is one."""

    rank: int


@dataclass(frozen=True, slots=True)
class Hangup:
    """Close the DEALER to ``rank``. No effect when there is none."""

    rank: int


@dataclass(frozen=True, slots=True)
class Terminate:
    """End this process as SIGTERM does."""


@dataclass(frozen=True, slots=True)
class ToLearner:
    """An event for the learner thread. Events arrive in order."""

    event: ToLearnerEvent


@dataclass(frozen=True, slots=True)
class Log:
    """A line for the node's log; ``level`` is a name of the logging module."""

    level: Literal["debug", "info", "warning", "error"]
    text: str


Action = SendUp | SendDown | Dial | Hangup | Terminate | ToLearner | Log


class Outbox(list[Action]):
    """The actions of one event; the parts of the protocol write, ``Protocol`` empties it."""

    def learner(self, event: ToLearnerEvent) -> None:
        self.append(ToLearner(event))

    def log(self, level: Literal["debug", "info", "warning", "error"], text: str) -> None:
        self.append(Log(level, text))

    def take(self) -> list[Action]:
        actions = list(self)
        self.clear()
        return actions
