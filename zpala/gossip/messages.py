"""The messages of the gossip protocol, as frozen value objects. ``codec`` turns them into frames.

An "up" message travels from the sender's DEALER socket to the receiver's ROUTER socket. It is one
frame of at most ``UP_MAX`` bytes, and never contains a tensor. A "down" message is an answer from
the ROUTER to the DEALER that asked. Only DATA, STATE_DATA and PART_DATA carry tensors, in their
last frame.

========== ==== ==============================================================================
message    way  meaning
========== ==== ==============================================================================
HELLO      up   asks for a session, with the settings that must be equal on all nodes
WELCOME    down accepts a HELLO, with the session's number and the sender's progress
REJECT     down says why a message can't be used
HEARTBEAT  up   reports the progress of the sender, and of the other nodes that it knows
OFFER      up   asks for the peer's parameters, to average with them
DATA       down carries the sender's parameters, frozen for exchange ``xid``
DONE       down says that the sender has added its half of ``xid``, or why it never will
STATE_REQ  up   asks for one part of the parameters and optimiser state, for a node that joins
STATE_DATA down carries that part, or the first part of a newer state
ROUND      up   reports the sender's progress with a shared batch, and the parts that it holds
PART_REQ   up   asks for one node's part of a shared batch
PART_DATA  down carries that part, or says that the sender no longer holds it
LEAVE      down says that the sender leaves the run
QUERY      up   asks for the state of a node; ``zpala status`` sends it without a session
STOP       up   ends the receiver as SIGTERM does; ``zpala stop`` sends it without a session
STATUS     down answers a QUERY or a STOP with settings, progress and peers
========== ==== ==============================================================================

Every up message except HELLO, QUERY and STOP carries ``session``, the number that the receiver gave
in WELCOME. A message of another session is answered by REJECT ``no_session``; then the sender
repeats HELLO. Down messages repeat the session, so that a restarted node ignores answers to its
older process.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

AGE_UNKNOWN = 1023  # This age means that no sign of life of the process is known.
ENTRIES_SENT_MAX = 64  # The largest number of processes or peers in one message.
RETURNS = 100  # The number of episodes in the cluster's mean return.
METRICS_MAX = 15  # The largest number of metrics that targets can use.
TEXT_MAX_BYTES = 256
WORD_MAX = 32  # The longest ``Word``, in characters.
ARGUMENTS_MAX_BYTES = 1024
HELD_BYTES_MAX = 4096  # The longest set of ranks in a message. It has one bit for each.


class EndReason(StrEnum):
    """Why the training of a node has ended."""

    BUDGET = "budget"
    TARGET = "target"
    PATIENCE = "patience"  # Too many evaluations in a row were not better than the best.
    STOP = "stop"  # A callback has stopped the run.
    SIGNAL = "signal"
    MEMORY = "memory"
    FAILURE = "failure"


# These reasons finish the run for all nodes. After the others, a repeated command continues the
# run.
FINISH_REASONS = frozenset({EndReason.BUDGET, EndReason.TARGET, EndReason.PATIENCE, EndReason.STOP})


def _check_finish_reason(word: str) -> str:
    """Returns ``word`` if it is empty or a valid reason to end a run; else raises ValueError."""
    if word and word not in FINISH_REASONS:
        raise ValueError("unknown reason")
    return word


def _check_printable(text: str) -> str:
    """Returns ``text``; raises ValueError if it has characters that are unsafe to print."""
    if not text.isprintable():
        raise ValueError("control characters")
    return text


COUNT_MAX = 2**64 - 1
Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
Rank = Annotated[int, Field(ge=0, lt=2**16)]  # A node's position in hosts.txt.
Part = Annotated[int, Field(ge=0, lt=16)]  # The index of one vector of a node's state.
Columns = Annotated[int, Field(ge=0, le=2**20)]  # A number of environments or agents.
Finite = Annotated[float, Field(allow_inf_nan=False)]
RunId = Annotated[bytes, Field(max_length=8)]
# Messages call this field "nonce" on the wire.
RunIdField = Annotated[RunId, Field(alias="nonce")]
Text = Annotated[str, Field(max_length=TEXT_MAX_BYTES), AfterValidator(_check_printable)]
Word = Annotated[str, Field(max_length=WORD_MAX), AfterValidator(_check_printable)]


def _check_json_object(text: str) -> str:
    """Returns ``text`` if it is a JSON object in printable ASCII; else raises ValueError."""
    try:
        if text.isascii() and text.isprintable() and isinstance(json.loads(text), dict):
            return text
    except (ValueError, RecursionError):
        pass
    raise ValueError("not a JSON object")


Arguments = Annotated[
    str, Field(max_length=ARGUMENTS_MAX_BYTES), AfterValidator(_check_json_object)
]


class ExchangeId(NamedTuple):
    """Identifies one averaging of two nodes by the process that started it, and a counter."""

    rank: Rank
    incarnation: Count
    number: Count


class MetricMean(NamedTuple):
    """A metric's mean over recent episodes (0.0 without any), and the number of those episodes."""

    mean: Finite = 0.0
    episodes: Annotated[int, Field(ge=0, le=RETURNS)] = 0


class EpisodeMeans(NamedTuple):
    """The mean return, metric means, and episode and crash counts of a node's last episodes."""

    return_mean: Finite = 0.0
    return_count: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    metrics: Annotated[tuple[MetricMean, ...], Field(max_length=METRICS_MAX)] = ()
    crashes: Annotated[int, Field(ge=0, le=RETURNS)] = 0


NO_EPISODES = EpisodeMeans()


class ProcessEntry(NamedTuple):
    """A report about one process of the run, which heartbeats pass from node to node.

    Attributes:
        rank: The rank of the process's node.
        incarnation: A number that grows with every restart of that node.
        env_steps: The environment steps that the process has made. The count only grows.
        age: The time since its last known message in tenths of a second, rounded up at every hop.
            The largest value, ``AGE_UNKNOWN``, means that no message is known.
        phase: Its phase at the time of that message.
        version: The number of updates in its model while it waits for the start; otherwise 0.
        episodes: The means over its last episodes at the time of that message.
    """

    rank: Rank
    incarnation: Count
    env_steps: Count
    age: Annotated[int, Field(ge=0, le=AGE_UNKNOWN)] = AGE_UNKNOWN
    phase: Word = "waiting"
    version: Count = 0
    episodes: EpisodeMeans = NO_EPISODES


class Decision(NamedTuple):
    """Environment arguments that a user's callback has set for all nodes, with a sequence number.

    The higher number wins. In a tie, the greater ``args`` wins.

    Attributes:
        number: The count of decisions in the run, this one included.
        args: A JSON object, which only ``node/callbacks.py`` interprets.
    """

    number: Count = 0
    args: Arguments = "{}"


UNDECIDED = Decision()


class Round(NamedTuple):
    """A node's progress with the batch that all nodes collect together; see ``rounds``.

    Attributes:
        number: The node's round, which is the number of updates in its model.
        collected: The number of steps that it has for that round so far.
        columns: The number of its environments or agents.
    """

    number: Count = 0
    collected: Count = 0
    columns: Columns = 0


class PartId(NamedTuple):
    """Identifies the steps that the node ``rank`` has collected in the round ``number``."""

    number: Count
    rank: Rank


ProcessEntries = Annotated[tuple[ProcessEntry, ...], Field(max_length=ENTRIES_SENT_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """A node's phase and training progress, as it reports them to its peers.

    Attributes:
        phase: A value of ``membership.Phase``.
        updates: The number of updates that the node's process has made itself.
        version: The number of updates in its parameters, including those before a resume or join.
        env_steps: The environment steps that the node's process has made.
        return_mean: The mean raw return of the node's last episodes, or 0.0 without any; see
            ``returns.ClusterEpisodes``.
        return_count: The number of episodes in that mean.
        metrics: The means of the targets' metrics over the same episodes, in the targets' order.
            Each has the sign that makes higher better.
        crashes: The number of these episodes that a crash of the simulator has ended.
        finish_reason: An empty string until the run ends, then one of ``FINISH_REASONS``.
    """

    phase: Word
    updates: Count = 0
    version: Count = 0
    env_steps: Count = 0
    return_mean: Finite = 0.0
    return_count: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    metrics: Annotated[tuple[MetricMean, ...], Field(max_length=METRICS_MAX)] = ()
    crashes: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    finish_reason: Annotated[Word, AfterValidator(_check_finish_reason)] = ""

    @property
    def episodes(self) -> EpisodeMeans:
        """The mean return, metric means and crash count of the node's last episodes."""
        return EpisodeMeans(self.return_mean, self.return_count, self.metrics, self.crashes)

    @property
    def crashed_share(self) -> float:
        """The fraction of the node's last episodes that a simulator crash has ended."""
        return self.crashes / max(self.return_count, 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Introduces a node to a peer, and asks for a session number for its later messages.

    Attributes:
        node: The name of the sender.
        rank: The rank of the sender.
        incarnation: The restart number of the sender's process.
        run_id: The id of the sender's run (8 bytes); empty while the sender waits for the start.
        agreement: The settings that must be equal on both nodes, by name.
        versions: The versions of Python and packages. A difference causes a warning.
        condition: The progress of the sender.
    """

    node: Text
    rank: Rank
    incarnation: Count
    run_id: RunIdField = b""
    agreement: dict[Word, Text] = field(default_factory=dict)
    versions: Text = ""
    condition: Condition


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """The reply that accepts a peer's handshake request (``Hello``).

    The peer must put the number ``session`` into its later messages. The other fields describe the
    accepting node.
    """

    session: Count
    node: Text
    rank: Rank
    incarnation: Count
    run_id: RunIdField
    condition: Condition


@dataclass(frozen=True, slots=True, kw_only=True)
class Reject:
    """Tells a peer why its message can't be used.

    Attributes:
        code: The reason. For a HELLO, it is "key", "agreement", "nonce" (another run),
            "stale_incarnation", "duplicate", "unknown_line" or "self". For other messages, it is
            "no_session", "bad_message" or "stop".
        field: The name of the value on which the two nodes differ.
        mine: That value on the rejecting node, or an explanation.
        yours: That value on the rejected node.
        fatal: Whether it is pointless to ask again soon.
        known_incarnation: For "stale_incarnation", the restart number of the newest known process
            with the rejected node's rank.
        version: The number of updates in the rejecting node's model. It helps to decide which node
            stops if the two are in different runs.
    """

    code: Word
    field: Word = ""
    mine: Text = ""
    yours: Text = ""
    fatal: bool = False
    known_incarnation: Count = 0
    version: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """A periodic message that shows that its sender is alive, and spreads all nodes' progress."""

    session: Count
    run_id: RunIdField
    condition: Condition
    processes: ProcessEntries = ()  # The sender's own entry comes first.
    decision: Decision = UNDECIDED


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """Asks a peer to average parameters. The peer replies with its parameters, or declines.

    ``xid`` identifies this averaging. ``version`` is the number of updates in the sender's model.
    """

    session: Count
    xid: ExchangeId
    version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Data:
    """The header of a message that carries the sender's parameters to a peer, for averaging.

    Attributes:
        session: The number that the sender gave to the receiver in their handshake.
        xid: The id of this averaging.
        version: The number of updates in the parameters.
        checksum: The xxh3_64 digest of the parameters, which follow in a separate frame.
    """

    session: Count
    xid: ExchangeId
    version: Count
    checksum: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    """Tells a peer that averaging with it has succeeded, has failed, or is declined.

    Attributes:
        session: The number that the sender gave to the receiver in their handshake.
        xid: The id of this averaging.
        reason: An empty string on success. A request is declined with "busy", "deltas", "buffers",
            "not_running" or "leaving". Averaging that has begun fails with "timeout", "late",
            "connection", "size", "checksum", "nonfinite", "norm", "diverged" or "version".
    """

    session: Count
    xid: ExchangeId
    reason: Word = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRequest:
    """Asks a peer for its parameters (part 0) or an optimiser vector, to join the run."""

    session: Count
    state_id: Count = 0  # With 0, the sender asks for the beginning of a recent state.
    part: Part = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StateData:
    """The header of a message that carries one vector of a model's state to a node that joins.

    Part 0 is the parameters, and the other parts are the optimiser's vectors. The vector follows in
    a separate frame.
    """

    session: Count
    state_id: Count
    part: Part
    checksum: Count
    run_id: RunIdField
    version: Count
    optimizer_steps: Count
    processes: ProcessEntries


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundNews:
    """Tells a neighbour how far the sender is with a shared batch, and which parts it holds.

    Attributes:
        newest: The newest round of which the sender holds a part.
        held: The ranks whose parts it holds, for that round and for the one before. Each is a
            little-endian integer with the bit 1 << rank.
    """

    session: Count
    run_id: RunIdField
    round: Round
    newest: Count
    held: Annotated[
        tuple[Annotated[bytes, Field(max_length=HELD_BYTES_MAX)], ...], Field(max_length=2)
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class PartRequest:
    """Asks a neighbour for a part of a shared batch."""

    session: Count
    part: PartId


@dataclass(frozen=True, slots=True, kw_only=True)
class PartData:
    """The header of a part of a shared batch. Its steps follow in a separate frame, if it is held.

    Attributes:
        columns: The number of environments or agents on the node that has made the steps.
        checksum: The xxh3_64 digest of the steps.
    """

    session: Count
    part: PartId
    columns: Columns = 0
    checksum: Count = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """Tells a peer that the sender leaves the run."""

    session: Count
    reason: Word


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """Asks a node for its ``Status``; ``zpala status`` sends it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stop:
    """Asks a node to end as after SIGTERM. A node with another name or run rejects it.

    Attributes:
        node: The name of the receiver in the sender's hosts.txt.
        run: The id of the run to stop; empty to stop any run.
    """

    node: Text
    run: RunId = b""


class PeerStatus(NamedTuple):
    """The state of a neighbour, as a node sees it.

    Attributes:
        rank: The rank of the neighbour.
        liveness: A value of ``membership.Liveness``.
        averaged: Whether the node has averaged with the neighbour within the last 30 s.
    """

    rank: Rank
    liveness: Word
    averaged: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """A node's settings, progress and peers, in reply to ``zpala status`` or ``zpala stop``.

    ``peers`` describes at most 64 of the node's neighbours. The other fields are as in ``Hello``.
    """

    node: Text
    rank: Rank
    run_id: RunIdField
    agreement: dict[Word, Text]
    condition: Condition
    peers: Annotated[tuple[PeerStatus, ...], Field(max_length=ENTRIES_SENT_MAX)]


UpMessage = Hello | Heartbeat | Offer | StateRequest | Query | Stop | RoundNews | PartRequest
DownMessage = Welcome | Reject | Data | Done | StateData | Leave | Status | PartData
Message = UpMessage | DownMessage
