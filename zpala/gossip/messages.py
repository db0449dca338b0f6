"""The messages of the gossip protocol, as frozen value objects. ``codec`` turns them into frames.

An "up" message travels from the sender's DEALER socket to the receiver's ROUTER socket. It is one
frame of at most ``UP_MAX`` bytes, and never contains a tensor. A "down" message is an answer from
the ROUTER to the DEALER that asked. Only DATA, STATE_DATA and STEPS_DATA carry tensors, in their
last frame. Each has one chunk of a payload; see ``chunks``.

========== ==== ==============================================================================
message    dir. meaning
========== ==== ==============================================================================
HELLO      up   asks for a session, with the sender's configuration fingerprint
WELCOME    down accepts a HELLO, with the session's number and the sender's progress
REJECT     down says why a message can't be used
HEARTBEAT  up   reports the progress of the sender, and of the other nodes that it knows
OFFER      up   asks for the peer's parameters, to average with them
DATA       down carries the sender's parameters, frozen for exchange ``xid``
DATA_REQ   up   asks for the next chunk of these parameters
DONE       down commits the exchange ``xid``, or declines or aborts it with a reason
STATE_REQ  up   asks for one part of the parameters and optimiser state, for a node that joins
STATE_DATA down carries that part, or the first part of a newer state
LOGS       up   an anti-entropy digest: the sender's log offsets, and the nodes' latest rounds
STEPS_REQ  up   asks for the transitions of one experience log, from an offset on
STEPS_DATA down carries these transitions, or as many as fit into one message
LEAVE      down says that the sender leaves the run, or that neither side needs the connection
QUERY      up   asks for the state of a node; ``zpala status`` sends it without a session
STOP       up   ends the receiver as SIGTERM does; ``zpala stop`` sends it without a session
STATUS     down answers a QUERY or a STOP with settings, progress and peers
========== ==== ==============================================================================

Every up message except HELLO, QUERY and STOP carries ``session``, the number that the receiver assigned in WELCOME.
A message with another session is answered by REJECT ``no_session``; then the sender repeats HELLO. Down messages
echo the session, so that a restarted node ignores replies to its previous process.

An *incarnation* is a number that grows with every restart of a node. A *version* is the number of updates in a
model. If the nodes share their transitions, it is the number of env_steps that the model has learned from. A
*checksum* is the xxh3_64 digest of a whole payload. ``bytes_max`` is the size of the chunk that the sender asks for,
and ``remaining_bytes`` counts the payload's bytes after this chunk.
"""

import json
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

AGE_UNIT_S = 0.1  # Ages in messages count tenths of a second.
AGE_UNKNOWN = 2**32 - 1  # This age means that no heartbeat of the process is known.
ENTRIES_SENT_MAX = 64  # The largest number of processes or peers in one message.
RETURNS = 100  # The number of episodes in the cluster's mean return.
METRICS_MAX = 15  # The largest number of metrics that targets can use.
TEXT_MAX_BYTES = 256
WORD_MAX = 32  # The longest ``Word``, in characters.
ARGUMENTS_MAX_BYTES = 1024
VERSIONS_MAX_BYTES = 2048
ABSENCES_MAX = 8  # The largest number of absent peers that a node describes.
ABSENCE_MAX_BYTES = 768  # A text may quote two values of a setting.
UNNEEDED = "unneeded"  # The reason of a LEAVE that ends only the connection; see ``overlay_repair``.


class EndReason(StrEnum):
    """Why the training of a node has ended."""

    BUDGET = "budget"
    TARGET = "target"
    PATIENCE = "patience"  # Too many evaluations in a row were not better than the best.
    STOP = "stop"  # A callback has stopped the run.
    SIGNAL = "signal"
    MEMORY = "memory"
    FAILURE = "failure"


# These reasons finish the run for all nodes. After any other reason, repeating the command resumes the run.
FINISH_REASONS = frozenset({EndReason.BUDGET, EndReason.TARGET, EndReason.PATIENCE, EndReason.STOP})


def _check_finish_reason(word: str) -> str:
    if word and word not in FINISH_REASONS:
        raise ValueError("unknown reason")
    return word


def _check_printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("control characters")
    return text


COUNT_MAX = 2**64 - 1
# Upper bound on step counts and log offsets from peers, which are untrusted. It leaves room for a value to grow,
# and to be summed over all logs, without overflowing a ``Count``.
STEPS_MAX = 2**48
Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
Rank = Annotated[int, Field(ge=0, lt=2**16)]  # A node's position in hosts.txt.
Part = Annotated[int, Field(ge=0, lt=16)]  # The index of one vector of a node's state.
SlotCount = Annotated[int, Field(ge=0, le=2**20)]  # A number of environments or agents.
Episodes = Annotated[int, Field(ge=0, le=RETURNS)]
Finite = Annotated[float, Field(allow_inf_nan=False)]
Seconds = Annotated[float, Field(ge=0.0, allow_inf_nan=False)]
MAGNITUDE_MAX = 1e30  # Larger magnitudes, and those that are not finite, are reported as this value.
UNKNOWN_RETURN = -MAGNITUDE_MAX  # The return of a model without episodes ranks below all others.
Magnitude = Annotated[float, Field(ge=0.0, le=MAGNITUDE_MAX)]
RunId = Annotated[bytes, Field(max_length=8)]
Text = Annotated[str, Field(max_length=TEXT_MAX_BYTES), AfterValidator(_check_printable)]
# The versions of Python and packages, such as "python 3.12.1, torch 2.5.0".
Versions = Annotated[str, Field(max_length=VERSIONS_MAX_BYTES), AfterValidator(_check_printable)]
Word = Annotated[str, Field(max_length=WORD_MAX), AfterValidator(_check_printable)]


def _check_json_object(text: str) -> str:
    try:
        if text.isascii() and text.isprintable() and isinstance(json.loads(text), dict):
            return text
    except ValueError, RecursionError:
        pass
    raise ValueError("not a JSON object")


Arguments = Annotated[str, Field(max_length=ARGUMENTS_MAX_BYTES), AfterValidator(_check_json_object)]


class ExchangeId(NamedTuple):
    """Identifies a parameter exchange between two nodes by the process that started it, and a counter."""

    rank: Rank
    incarnation: Count
    number: Count


class MetricMean(NamedTuple):
    """A metric's mean over recent episodes (0.0 without any), and the number of those episodes."""

    mean: Finite = 0.0
    episodes: Episodes = 0


class EpisodeMeans(NamedTuple):
    """The mean return and metrics over the episodes that one node contributes to the cluster's last 100 episodes."""

    return_mean: Finite = 0.0
    return_count: Episodes = 0
    # One mean for each target of the run, with the sign that makes higher better.
    metrics: Annotated[tuple[MetricMean, ...], Field(max_length=METRICS_MAX)] = ()
    crashes: Episodes = 0  # the number of episodes that ended because their environment crashed


NO_EPISODES = EpisodeMeans()


class Extremes(NamedTuple):
    """The largest absolute values that the environments of a process have returned; see ``extremes``."""

    reward: Magnitude = 0.0
    observation: Magnitude = 0.0  # the largest element of any observation


NO_EXTREMES = Extremes()


class ProcessProgress(NamedTuple):
    """The model updates and env_steps that a node's current process has made, and statistics of its last episodes."""

    updates: Count = 0
    env_steps: Count = 0
    episodes: EpisodeMeans = NO_EPISODES
    learns: bool = True  # False if the node only collects transitions; it then doesn't average.
    extremes: Extremes = NO_EXTREMES


NO_PROGRESS = ProcessProgress()


class RunTime(NamedTuple):
    """The seconds that a run has used, over all its resumes; see ``run_clock``."""

    training_s: Seconds = 0.0
    starting_s: Seconds = 0.0  # Only a run with a budget in time counts its starts.


NO_TIME = RunTime()


class Magnitudes(NamedTuple):
    """The sizes by which ``plausibility`` compares a node with the others. A size that is not measured is 0."""

    learning_rate: Magnitude = 0.0  # without the factor for the number of nodes
    step: Magnitude = 0.0  # the root mean square of the change that one local update makes to the parameters
    parameters: Magnitude = 0.0  # the root mean square of the trainable parameters
    statistics: Magnitude = 0.0  # the root mean square of running statistics, as in batch normalisation


NO_MAGNITUDES = Magnitudes()


class VerdictState(StrEnum):
    """The result of comparing a node with the others. ``plausibility`` describes the states."""

    PLAUSIBLE = "plausible"
    SUSPECTED = "suspected"
    DISPUTED = "disputed"
    OUTVOTED = "outvoted"
    REPAIRED = "repaired"
    ENDED = "ended"
    UNUSUAL = "unusual"  # This is only a notice for the user, and never part of a ``Standing``; see ``extremes``.

    @property
    def is_repair(self) -> bool:
        return self in (VerdictState.OUTVOTED, VerdictState.REPAIRED)


class Verdict(NamedTuple):
    """Says whether a process is like the other nodes, and gives the evidence if it is or was not."""

    state: VerdictState = VerdictState.PLAUSIBLE
    magnitude: Word = ""  # a field of ``Magnitudes`` or ``Extremes``
    value: Magnitude = 0.0
    usual: Magnitude = 0.0  # the largest value of the nodes that have voted against it
    strikes: Count = 0  # the number of repairs since its last healthy spell
    repairs: Count = 0  # the number of times that it was outvoted, and has copied a peer's state

    @property
    def is_trusted(self) -> bool:
        """Whether the node may average."""
        return self.state in (VerdictState.PLAUSIBLE, VerdictState.REPAIRED, VerdictState.UNUSUAL)

    @property
    def is_faulty(self) -> bool:
        """Whether the node's model may be broken, so that it must be neither copied nor saved."""
        return not self.is_trusted and self.state is not VerdictState.DISPUTED

    @property
    def may_decide(self) -> bool:
        """Whether the node's episodes count, it may evaluate the model, and its callbacks may decide for all nodes."""
        return self.is_trusted and not self.strikes


class Standing(NamedTuple):
    """The largest magnitudes that a process has shown, and the verdict on it."""

    peaks: Magnitudes = NO_MAGNITUDES
    verdict: Verdict = Verdict()
    confirmed: Extremes = NO_EXTREMES  # the largest values that two nodes have seen, even if they have restarted since


NO_STANDING = Standing()


class ProcessEntry(NamedTuple):
    """The progress and heartbeat age of one rank's newest process: a row of the table that heartbeats relay."""

    rank: Rank
    incarnation: Count
    env_steps: Count
    # The time since the process's last known message, in tenths of a second, rounded up at every hop. ``phase``,
    # ``version``, ``episodes``, ``standing`` and ``extremes`` are from that message.
    age: Annotated[int, Field(ge=0, le=AGE_UNKNOWN)] = AGE_UNKNOWN
    phase: Word = "waiting"
    version: Count = 0  # the model's version while the process waits for the run to start, else 0
    episodes: EpisodeMeans = NO_EPISODES
    earlier_env_steps: Count = 0  # the total env_steps of the rank's processes with lower incarnations
    standing: Standing = NO_STANDING
    extremes: Extremes = NO_EXTREMES

    @property
    def total_env_steps(self) -> int:
        return self.earlier_env_steps + self.env_steps


ProcessEntries = Annotated[tuple[ProcessEntry, ...], Field(max_length=ENTRIES_SENT_MAX)]


class EnvArgsUpdate(NamedTuple):
    """Environment arguments that a user's callback has set for all nodes.

    This is a last-writer-wins register: the value with the higher ``number`` wins, and in a tie the greater
    ``args``.
    """

    number: Count = 0
    args: Arguments = "{}"  # a JSON object, which only ``node/callbacks.py`` interprets


UNDECIDED = EnvArgsUpdate()


class ExperienceLogId(NamedTuple):
    """Identifies one process's log of collected transitions by the node's rank, and a number that is new each start."""

    rank: Rank
    number: Count


class ExperienceLogLength(NamedTuple):
    log: ExperienceLogId
    length: Count  # the high-water mark: the number of transitions in the log, including evicted ones


class BatchRoundStatus(NamedTuple):
    """A node's progress in collecting the transitions for the next model update; see ``experience/strategies/``.

    In a *round*, the nodes together collect the transitions for one update.
    """

    log: Count = 0  # the ``ExperienceLogId.number`` of the experience log that the node writes
    slots: SlotCount = 0
    learned: Count = 0  # the env_steps that the node's model has learned from
    size: Count = 0  # the env_steps per round
    closed: Count = 0  # the value of ``learned`` at the end of the last round that the node has closed
    closed_at: Count = 0  # the length of the node's log when it closed that round


class BatchRoundEntry(NamedTuple):
    """One process's progress in collecting the next update's transitions, as an ``ExperienceLogDigest`` relays it.

    Of a process's entries, the one with the higher ``serial`` is newer.
    """

    rank: Rank
    incarnation: Count
    serial: Count
    round: BatchRoundStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedState:
    """A node's lifecycle phase and training progress, as it reports them to its peers."""

    phase: Word  # a value of ``phases.Phase``
    version: Count = 0
    progress: ProcessProgress = NO_PROGRESS
    finish_reason: Annotated[Word, AfterValidator(_check_finish_reason)] = ""
    standing: Standing = NO_STANDING
    time: RunTime = NO_TIME


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Begins the handshake: introduces the sender to a peer, and asks for a session id for its later messages."""

    node: Text
    rank: Rank
    incarnation: Count
    run_id: RunId = b""  # empty while the sender waits for the run to start
    config_fingerprint: dict[Word, Text] = field(default_factory=dict)  # the settings that must be equal
    versions: Versions = ""
    reported_state: ReportedState
    needs_receiver: bool = True  # see ``Heartbeat``


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """Accepts a peer's handshake (HELLO), and assigns that peer a session id. The other fields describe the sender."""

    session: Count
    node: Text
    rank: Rank
    incarnation: Count
    run_id: RunId
    reported_state: ReportedState


@dataclass(frozen=True, slots=True, kw_only=True)
class Reject:
    """Tells a peer why its message can't be used.

    The ``code`` for a HELLO is "key", "config_mismatch", "other_run", "stale_incarnation", "duplicate",
    "unknown_line" or "self". For other messages, it is "no_session", "bad_message" or "stop".
    """

    code: Word
    field: Word = ""  # the name of the value on which the two nodes differ, or the ``code`` of a ``ProtocolError``
    mine: Text = ""  # the sender's value, or an explanation
    yours: Text = ""
    fatal: bool = False  # whether a retry is pointless for now
    known_incarnation: Count = 0  # the newest incarnation of the rejected rank that is known
    version: Count = 0  # The sender's model version helps to decide which of two conflicting runs stops.


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """Shows that the sender is alive, and spreads the progress of all nodes."""

    session: Count
    run_id: RunId
    reported_state: ReportedState
    processes: ProcessEntries = ()  # The sender's own entry comes first.
    decision: EnvArgsUpdate = UNDECIDED
    needs_receiver: bool = True  # Two nodes disconnect if neither needs the other.


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeOffer:
    """Asks a peer to exchange parameters, so that both nodes can average them."""

    session: Count
    xid: ExchangeId
    version: Count
    bytes_max: Count = COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeData:
    """The header of the message that carries the sender's parameters in an exchange."""

    session: Count
    xid: ExchangeId
    version: Count
    checksum: Count
    usual_distance: Magnitude = 0.0  # See ``plausibility.ExchangeSide`` for these three fields.
    jump: Magnitude = 0.0
    model_return: Finite = UNKNOWN_RETURN
    remaining_bytes: Count = 0
    bytes_max: Count = COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeDataRequest:
    """Asks a peer for the next chunk of its parameters in an exchange, from the byte ``offset`` on."""

    session: Count
    xid: ExchangeId
    offset: Count
    bytes_max: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeDone:
    """Ends a parameter exchange between two nodes. The ``reason`` is empty on success.

    An offer to average is declined with "busy", "deltas", "buffers", "not_running", "slow" or "leaving". An
    exchange fails with "timeout", "late", "connection", "size", "checksum", "nonfinite", "version",
    "sender_outdated" or "receiver_outdated".
    """

    session: Count
    xid: ExchangeId
    reason: Word = ""
    busy_ms: Count = 0  # the expected duration of the sender's exchange with another node, if it has one


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingStateRequest:
    """Asks a peer for one part of its training state, to join the run.

    Part 0 is the parameters, and the optimiser's vectors follow. If there is other training state, such as the
    algorithm's counters, it comes last, as bytes.
    """

    session: Count
    state_id: Count = 0  # 0 asks for the first part of any recent state.
    part: Part = 0
    age_max_ms: Count = 0  # The peer may send an outdated state only if it was captured within this time.
    offset: Count = 0  # the first byte within the part
    bytes_max: Count = COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingStateData:
    """The header of the part of a training state that a ``TrainingStateRequest`` has asked for."""

    session: Count
    state_id: Count
    part: Part
    checksum: Count
    run_id: RunId
    version: Count
    processes: ProcessEntries
    model_return: Finite = UNKNOWN_RETURN  # see ``LocalNodeState.model_return``
    offset: Count = 0
    remaining_bytes: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ExperienceLogDigest:
    """An anti-entropy digest: the lengths of some of the sender's experience logs, and the nodes' round statuses."""

    session: Count
    run_id: RunId
    rounds: Annotated[tuple[BatchRoundEntry, ...], Field(max_length=ENTRIES_SENT_MAX)]
    lengths: Annotated[tuple[ExperienceLogLength, ...], Field(max_length=ENTRIES_SENT_MAX)]
    total: Count  # the sum of the high-water marks of all the sender's logs
    # If some nodes aren't the sender's neighbours, the receiver must relay their updates.
    has_distant_nodes: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TransitionsRequest:
    """Asks a neighbour for the transitions of an experience log, from the offset ``first`` on."""

    session: Count
    log: ExperienceLogId
    first: Count
    bytes_max: Count = COUNT_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class TransitionsData:
    """The header of a message with an experience log's transitions, from the offset ``first`` on.

    ``first`` is higher than requested if the sender has evicted the requested transitions, or never had them.
    """

    session: Count
    log: ExperienceLogId
    first: Count
    checksum: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """Tells a peer that the sender leaves the run. With the reason ``UNNEEDED``, only this connection ends."""

    session: Count
    reason: Word


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusQuery:
    """Asks a node for its ``Status``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StopNodeRequest:
    """Asks a node to end as after SIGTERM. A node with another name or run rejects it."""

    node: Text
    run: RunId = b""  # An empty id stops any run.


class PeerStatusEntry(NamedTuple):
    """The state of a neighbour, as a node sees it."""

    rank: Rank
    liveness: Word  # a value of ``membership.Liveness``
    averaged: bool  # whether the two nodes have had a recent exchange


class AbsenceCause(StrEnum):
    """Why a node has no contact with a peer."""

    NO_ANSWER = "no answer"  # Nothing has ever arrived from the peer.
    SILENT = "silent"  # The peer has fallen silent before it had finished or left.
    LINK_FAILED = "link failed"  # The peer's name is unknown, or ZeroMQ's handshake fails, as with another token.
    REFUSED = "refused"  # One of the two nodes has rejected the other's HELLO.
    NO_OUTGOING = "no outgoing"  # Only the peer's connection to the node works.
    NO_INCOMING = "no incoming"  # Only the node's connection to the peer works.

    @property
    def is_silence(self) -> bool:
        """Whether the node knows only that it doesn't hear the peer."""
        return self in (AbsenceCause.NO_ANSWER, AbsenceCause.SILENT)


class Absence(NamedTuple):
    """The last known cause for which a node has no contact with the peer ``rank``; see ``absences``."""

    rank: Rank
    cause: AbsenceCause
    text: Annotated[str, Field(max_length=ABSENCE_MAX_BYTES), AfterValidator(_check_printable)]  # It names the peer.


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """A node's settings, progress and first 64 peers, for ``zpala status`` and ``zpala stop``."""

    node: Text
    rank: Rank
    run_id: RunId
    config_fingerprint: dict[Word, Text]
    reported_state: ReportedState
    peers: Annotated[tuple[PeerStatusEntry, ...], Field(max_length=ENTRIES_SENT_MAX)]
    isolation: Text = ""  # While no exchange succeeds, the node's warning about that, without the leading "this node".
    absences: Annotated[tuple[Absence, ...], Field(max_length=ABSENCES_MAX)] = ()
    returns: dict[Word, Finite] = field(default_factory=dict)  # the node's last logged returns, by metric name
    verdicts: Annotated[
        tuple[tuple[Rank, Verdict], ...], Field(max_length=ENTRIES_SENT_MAX)
    ] = ()  # see ``ClusterView``
    time_left_s: Seconds | None = None  # the rest of the run's budget in time, if it has one


UpMessage = (
    Hello
    | Heartbeat
    | ExchangeOffer
    | TrainingStateRequest
    | StatusQuery
    | StopNodeRequest
    | ExperienceLogDigest
    | TransitionsRequest
    | ExchangeDataRequest
)
DownMessage = Welcome | Reject | ExchangeData | ExchangeDone | TrainingStateData | Leave | Status | TransitionsData
Message = UpMessage | DownMessage
