"""Events between the protocol and the learner, and the protocol's actions for the proxy.

A *snapshot* is a copy of a node's parameters. A *delta* is the parameter change that results from an exchange with
a peer. A *version* is the number of updates in a model, including those before a resume or join. If the nodes share
their transitions, it is the number of env_steps that the model has learned from. A *state* consists of the
parameters, the optimiser's vectors, and the *extra state*, which is everything else as bytes.

Events don't contain these vectors. A snapshot or delta is in ``TransferBuffers.buffers[buffer]``, and a
state is in ``TransferBuffers.state_parts``. The event passes the *ownership* of these arrays to the
other thread:

* ``NextSnapshotBuffer`` lends a buffer to the learner for writing, until the learner publishes its next
  snapshot in it.
* ``ApplyAveragingDelta`` lends a buffer to the learner for reading, until a ``SnapshotPublished`` whose
  ``applied_through`` reaches ``sequence``.
* ``CaptureTrainingState`` lends the state parts to the learner for writing, until ``StateCaptured`` with
  the same ``state_id``.
* ``LoadPeerState`` lends the state parts to the learner for reading, until ``Protocol.on_state_loaded``.

The fields of the learner's events are immutable values. The proxy carries out the actions of one
event in their order.
"""

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple

from zpala.gossip.messages import (
    NO_MAGNITUDES,
    NO_STANDING,
    NO_TIME,
    RETURNS,
    UNDECIDED,
    Absence,
    BatchRoundStatus,
    DownMessage,
    EnvArgsUpdate,
    ExperienceLogId,
    Magnitudes,
    ProcessProgress,
    RunTime,
    UpMessage,
    Verdict,
)

# A "detail" is an INFO message that goes only to log.txt until the node's first line of progress.
LogLevel = Literal["debug", "detail", "info", "warning", "error"]


class TransitionChunk(NamedTuple):
    """Consecutive RL transitions of one process's experience log, from the offset ``first`` on."""

    log: ExperienceLogId
    first: int
    data: bytes


# ---- to the learner ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class StartTraining:
    """Tells the learner to publish a first snapshot of its parameters, and to start training."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPeerState:
    """Tells the learner to load a peer's training state between two updates, unless it has finished training.

    A learner that is already training drops its queued averaging deltas, keeps its own model version if that is
    higher, and publishes a new parameter snapshot.
    """

    version: int
    extra_state: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class NextSnapshotBuffer:
    """Lends the learner the buffer for its next snapshot of the parameters."""

    buffer: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyAveragingDelta:
    """Tells the learner to add the parameter change that results from averaging with the peer ``rank``."""

    sequence: int  # 1, 2, ...; the learner adds deltas in this order
    buffer: int
    rank: int
    peer_version: int
    distance: float  # the relative distance between the two snapshots


@dataclass(frozen=True, slots=True, kw_only=True)
class TransitionsArrived:
    """Tells the learner that transitions from peers have been stored. Only their sizes and checksums are verified.

    The first such event means that the node has caught up with its peers. For backpressure, each further event waits
    until the learner has acknowledged the previous one with ``Protocol.on_steps_taken``.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The state of the cluster, as the protocol reports it to the learner.

    The learner gets a new one at every heartbeat, and when ``eligible``, ``neighbours_live``, ``joining``,
    ``rounds``, ``leading``, ``slow_sources``, ``congested``, ``verdict`` or ``finish_reason`` changes.
    """

    eligible: tuple[int, ...] = ()  # the ranks that the learner may wait for; see ``staleness``
    rounds: tuple[tuple[int, BatchRoundStatus], ...] = ()  # the rank and round status of every other live node
    leading: int = -1  # the highest version of a reachable neighbour that learns
    round_trip_s: float = 0.0  # the mean round-trip time of a request for transitions
    slow_sources: tuple[int, ...] = ()  # the neighbours whose transitions arrive slowly; see ``slow_peers``
    congested: bool = False  # whether this node collects transitions faster than any peer can fetch them
    live: int = 0  # the number of other live nodes in this run
    unmet: tuple[int, ...] = ()  # the ranks from which no heartbeat has ever arrived
    absences: tuple[Absence, ...] = ()  # why this node has no contact with some of its peers
    joining: int = 0  # the number of live neighbours that don't learn yet
    lowest_rank: int = 0  # the lowest rank of the run's plausible live nodes; that node evaluates the model
    # The next two counts include drained neighbours, so that the last metrics don't depend on which node leaves first.
    neighbours_live: int = 0
    averaged: int = 0  # the number of live neighbours with a recent exchange
    other_env_steps: int = 0  # the cluster's env_steps without this process's, which the learner knows exactly
    cluster_rate: float = 0.0  # the env_steps per second of all live nodes together
    time: RunTime = NO_TIME
    phase: str = ""
    exchanges: int = 0
    unconfirmed: int = 0  # the number of aborted exchanges in which only the peer may have applied its delta
    rejected: int = 0  # the number of invalid snapshots and log chunks that peers have sent
    outdated: int = 0  # the number of exchanges that were refused because one side had to copy the other's state
    suspicions: int = 0  # the number of times that this node has stopped averaging because it was unlike the others
    verdict: Verdict = NO_STANDING.verdict  # the verdict on this node; see ``plausibility``
    verdicts: tuple[tuple[int, Verdict], ...] = ()  # the ranks that are or were unlike the others, including this one
    has_unusual_rewards: bool = False  # whether no peer has seen rewards like this node's; see ``extremes``
    observation_limit: float = math.inf  # Only one node, or none, has seen larger elements of observations.
    largest_step: float = 0.0  # the largest plausible ``Magnitudes.step`` of the run, for a checkpoint
    distance: float = 0.0  # the relative distance between the snapshots of the last exchange
    exchange_p50_s: float = 0.0
    bytes_sent: int = 0  # the bytes of snapshots, states and transitions, without headers
    state_bytes: int = 0  # the most bytes that one state transfer has brought to this node so far
    unknown: bool = False  # whether this node waits because a peer's hosts.txt doesn't list it
    return_mean: float = 0.0  # the mean over about the last 100 episodes of all live nodes
    return_count: int = 0
    crashed_share: float = 0.0
    return_share: int = RETURNS  # the number of last episodes that the learner should report
    decides: bool = True  # whether this node's callbacks set the environment arguments for all
    decision: EnvArgsUpdate = UNDECIDED
    finish_reason: str = ""  # If it is set, the learner stops, publishes a snapshot, and calls ``on_finished``.


# A pseudo-rank (the highest possible one) whose count is the env_steps that a run has inherited from another run.
INHERITED = 2**16 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStepCounts:
    """The run's id and step counts, which checkpoints store so that a resumed run keeps counting.

    The learner gets these counts with every heartbeat.
    """

    run_id: bytes
    rank: int
    incarnation: int
    # (rank, incarnation, env_steps) of each rank's newest process. An entry with incarnation 0 has the total of the
    # rank's earlier processes.
    counts: tuple[tuple[int, int, int], ...]
    decision: EnvArgsUpdate = UNDECIDED
    reaped_env_steps: int = 0  # this process's env_steps within that total; see ``ProcessTable.set_own``
    has_predecessor: bool = False  # whether an earlier process of this rank has trained in the run


@dataclass(frozen=True, slots=True, kw_only=True)
class CaptureTrainingState:
    """Tells the learner to copy its training state between two updates, for nodes that join or fall behind."""

    state_id: int


END_MISSED = "missed"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeftRun:
    """Tells the learner that this node has left the run, so that no more averaging deltas follow.

    With the ``reason`` "drained", the final averaging has converged, and the learner has applied all its deltas.
    "timeout" means that the final averaging took too long, and "leave" that this node was stopped. With
    ``END_MISSED``, the run has ended before this node could copy its model.
    """

    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExitWithError:
    """Tells the learner to exit with ``exit_code``. ``text`` is one paragraph for the user."""

    exit_code: int
    text: str


ToLearnerEvent = (
    StartTraining
    | LoadPeerState
    | NextSnapshotBuffer
    | ApplyAveragingDelta
    | TransitionsArrived
    | ClusterView
    | RunStepCounts
    | CaptureTrainingState
    | LeftRun
    | ExitWithError
)

# ---- from the learner ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotPublished:
    """Describes a new snapshot of the parameters, which the learner has published."""

    version: int
    applied_through: int  # the sequence number of the last delta in the snapshot
    progress: ProcessProgress
    waiting: bool = False  # A waiting learner may have made no update since its last snapshot.
    magnitudes: Magnitudes = NO_MAGNITUDES  # the learner's own measurements since its last snapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class StateCaptured:
    """The learner's reply to ``CaptureTrainingState``: it has copied its training state."""

    state_id: int
    version: int
    extra_state: bytes = b""


# ---- for the proxy -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PayloadRef:
    """A reference to the bytes that follow a message; ``Protocol.payload_bytes`` returns them.

    The ``source`` says how long the bytes stay valid. A "buffer" (a parameter snapshot) stays unchanged until the proxy
    calls ``Protocol.on_sent``, which it must do even if sending failed. A "state" array (of a training state) stays
    unchanged only until the current list of actions has been carried out. With "bytes", the payload is ``data`` itself.
    Only the bytes from ``start`` to ``stop`` are sent.
    """

    source: Literal["buffer", "state", "bytes"]
    index: int = 0  # the position among the buffers or the state parts
    data: bytes = b""
    start: int = 0
    stop: int | None = None


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Tells the proxy to send a message to the peer ``rank``, or to call ``on_link_lost`` if that would block."""

    rank: int
    message: UpMessage


@dataclass(frozen=True, slots=True)
class SendReply:
    """Tells the proxy to reply on the incoming connection with the ZeroMQ routing id ``link``."""

    link: bytes
    message: DownMessage
    payload: PayloadRef | None = None


@dataclass(frozen=True, slots=True)
class Connect:
    """Tells the proxy to open a connection to the peer ``rank``, unless it has one."""

    rank: int


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Tells the proxy to close its connection to the peer ``rank``, if it has one."""

    rank: int


@dataclass(frozen=True, slots=True)
class TerminateProcess:
    """Tells the proxy to end this process as SIGTERM does."""


@dataclass(frozen=True, slots=True)
class ToLearner:
    event: ToLearnerEvent


@dataclass(frozen=True, slots=True)
class WriteLogLine:
    level: LogLevel
    text: str


Action = SendRequest | SendReply | Connect | Disconnect | TerminateProcess | ToLearner | WriteLogLine


class Outbox(list[Action]):
    """Collects the actions, such as messages to send, that the gossip protocol returns for one event."""

    def learner(self, event: ToLearnerEvent) -> None:
        self.append(ToLearner(event))

    def log(self, level: LogLevel, text: str) -> None:
        self.append(WriteLogLine(level, text))

    def take(self) -> list[Action]:
        actions = list(self)
        self.clear()
        return actions
