"""The messages of the gossip protocol, one frozen value object each. No bytes and no sockets here: ``codec`` turns them into frames.

"Up" messages travel on the sender's DEALER to the receiver's ROUTER: one frame of at most ``UP_MAX`` bytes, never a tensor.
"Down" messages travel on the ROUTER as answers to the DEALER that asked. A tensor exists only as the last frame of DATA and STATE_DATA.

========== ==== ========================================================================================================
message    way  meaning
========== ==== ========================================================================================================
HELLO      up   asks for a session; has the settings that must be equal on all nodes
WELCOME    down accepts a HELLO; has the number of the session and the answering node's progress
REJECT     down a message can't be used. Of a HELLO: a field with both values (``fatal``: don't ask again soon)
HEARTBEAT  up   the sender's progress, and the counters of other nodes that it knows
OFFER      up   asks for the peer's parameters, to average
DATA       down a copy of the sender's parameters, frozen for exchange ``xid`` (+ payload)
DONE       down the sender has added its half of ``xid``, or the reason why it never will
STATE_REQ  up   requests part ``part`` of the parameters and optimiser state, for a node that joins
STATE_DATA down this part, or the first one of a newer state (+ payload)
LEAVE      down the sender leaves the run
QUERY      up   asks for the state of a node; from ``zpala status``, without a session
STOP       up   ends the receiver as SIGTERM does; from ``zpala stop``, without a session
STATUS     down answers a QUERY or a STOP: settings, progress and peers
========== ==== ========================================================================================================

Every up message except HELLO, QUERY and STOP carries ``session``, the number that the receiver gave in WELCOME. A message of another
session is answered by REJECT ``no_session``; then the sender repeats HELLO. Down messages repeat the session, so that a restarted node
ignores answers to its older process.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

AGE_UNKNOWN = 1023  # of a process: no known sign of life
ENTRIES_SENT_MAX = 64  # entries in one message
RETURNS = 100  # episodes that the cluster's mean return is taken over
METRICS_MAX = 15  # measures that targets use
TEXT_MAX_BYTES = 256
WORD_MAX = 32  # characters
ARGUMENTS_MAX_BYTES = 1024


class EndReason(StrEnum):
    """Why the training of a node has ended."""

    BUDGET = "budget"
    TARGET = "target"
    PATIENCE = "patience"  # too many evaluations in a row were not better than the best
    STOP = "stop"  # a callback has stopped the run
    SIGNAL = "signal"
    MEMORY = "memory"
    FAILURE = "failure"


# These reasons finish the run for all nodes. After the others, a repeated command continues the run.
FINISH_REASONS = frozenset({EndReason.BUDGET, EndReason.TARGET, EndReason.PATIENCE, EndReason.STOP})


def _finish_reason(word: str) -> str:
    """Rejects all words but "" and those of ``FINISH_REASONS``."""
    if word and word not in FINISH_REASONS:
        raise ValueError("unknown reason")
    return word


def _printable(text: str) -> str:
    """Rejects control characters, because texts are logged and shown on terminals."""
    if not text.isprintable():
        raise ValueError("control characters")
    return text


COUNT_MAX = 2**64 - 1
Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
Rank = Annotated[int, Field(ge=0, lt=2**16)]  # position in hosts.txt
Part = Annotated[int, Field(ge=0, lt=16)]  # of a node's state
Finite = Annotated[float, Field(allow_inf_nan=False)]
Nonce = Annotated[bytes, Field(max_length=8)]
Text = Annotated[str, Field(max_length=TEXT_MAX_BYTES), AfterValidator(_printable)]
Word = Annotated[str, Field(max_length=WORD_MAX), AfterValidator(_printable)]


def _json_object(text: str) -> str:
    """Rejects everything but JSON objects."""
    try:
        if text.isascii() and text.isprintable() and isinstance(json.loads(text), dict):
            return text
    except (ValueError, RecursionError):
        pass
    raise ValueError("not a JSON object")


Arguments = Annotated[str, Field(max_length=ARGUMENTS_MAX_BYTES), AfterValidator(_json_object)]


class ExchangeId(NamedTuple):
    """Identifies one exchange of the run: rank and incarnation of the initiator, and a number."""

    rank: Rank
    incarnation: Count
    number: Count


class MetricMean(NamedTuple):
    """Mean of a metric over the ``episodes`` that have it; 0.0 without any."""

    mean: Finite = 0.0
    episodes: Annotated[int, Field(ge=0, le=RETURNS)] = 0


class EpisodeMeans(NamedTuple):
    """The means over a node's last episodes. The fields are those of ``Condition``."""

    return_mean: Finite = 0.0
    return_count: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    metrics: Annotated[tuple[MetricMean, ...], Field(max_length=METRICS_MAX)] = ()
    crashes: Annotated[int, Field(ge=0, le=RETURNS)] = 0


NO_EPISODES = EpisodeMeans()


class ProcessEntry(NamedTuple):
    """One process: its env_steps, which only grow, and its last sign of life.

    ``age``: tenths of a second since its last known message, rounded up at every hop; at most ``AGE_UNKNOWN``, which means unknown.
    ``phase``: its phase then. ``version``: of the checkpoint that it resumes from, while it waits for the run's start.
    ``episodes``: the means over its last episodes then.
    """

    rank: Rank
    incarnation: Count
    env_steps: Count
    age: Annotated[int, Field(ge=0, le=AGE_UNKNOWN)] = AGE_UNKNOWN
    phase: Word = "waiting"
    version: Count = 0
    episodes: EpisodeMeans = NO_EPISODES


class Decision(NamedTuple):
    """Arguments of the environments that a callback has set, for all nodes. The greatest one counts: the newest, then the greater text.

    ``args``: a JSON object, which only ``node/callbacks.py`` interprets.
    """

    number: Count = 0
    args: Arguments = "{}"


UNDECIDED = Decision()


class Round(NamedTuple):
    """A node's state in the rounds of learning; see ``rounds``.

    Attributes:
        number: The newest round that the node has joined.
        learning: Whether it still makes the optimiser steps of that round.
        collected: Its steps for the next round, in ``rounds.SHARE_PARTS`` per share of the batch.
    """

    number: Count = 0
    learning: bool = False
    collected: Count = 0


NO_ROUND = Round()  # of a node that doesn't learn in rounds


ProcessEntries = Annotated[tuple[ProcessEntry, ...], Field(max_length=ENTRIES_SENT_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """Progress of a node, a part of HELLO, WELCOME and HEARTBEAT.

    ``phase``: a value of ``membership.Phase``. ``finish_reason``: "" until the node is FINISHED, then one of ``FINISH_REASONS``.
    ``return_mean`` is the raw mean return of the last ``return_count`` episodes, 0.0 without any; see ``returns.ClusterEpisodes``.
    ``metrics`` are means over the same episodes, in the order of the run's targets, with the sign that makes higher better.
    ``crashes``: the number of these episodes that a crash of the simulator has ended.
    """

    phase: Word
    updates: Count = 0
    version: Count = 0
    env_steps: Count = 0
    return_mean: Finite = 0.0
    return_count: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    metrics: Annotated[tuple[MetricMean, ...], Field(max_length=METRICS_MAX)] = ()
    crashes: Annotated[int, Field(ge=0, le=RETURNS)] = 0
    finish_reason: Annotated[Word, AfterValidator(_finish_reason)] = ""
    round: Round = NO_ROUND
    prefers_whole: bool = False  # its vote against dividing the batch

    @property
    def episodes(self) -> EpisodeMeans:
        return EpisodeMeans(self.return_mean, self.return_count, self.metrics, self.crashes)

    @property
    def crashed_share(self) -> float:
        """The share of the episodes that have crashed; 0.0 without episodes."""
        return self.crashes / max(self.return_count, 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    node: Text
    rank: Rank
    incarnation: Count
    nonce: Nonce = b""  # 8 bytes; empty while the node waits at the start barrier
    agreement: dict[Word, Text] = field(default_factory=dict)  # every value must be equal
    versions: Text = ""  # of Python and packages; a difference gives a warning
    condition: Condition


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    session: Count
    node: Text
    rank: Rank
    incarnation: Count
    nonce: Nonce
    condition: Condition


@dataclass(frozen=True, slots=True, kw_only=True)
class Reject:
    # of a HELLO: key | agreement | nonce | stale_incarnation | duplicate | unknown_line | self; else no_session | bad_message
    code: Word
    field: Word = ""
    mine: Text = ""
    yours: Text = ""
    fatal: bool = False
    known_incarnation: Count = 0  # stale_incarnation: of the newest process of this rank
    version: Count = 0  # nonce: of the sender's model


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    session: Count
    nonce: Nonce
    condition: Condition
    processes: ProcessEntries = ()  # at most 64; the sender's own entry first
    decision: Decision = UNDECIDED


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """``version``: of the sender's parameters."""

    session: Count
    xid: ExchangeId
    version: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Data:
    """``version``: of the parameters; ``checksum``: xxh3_64 of the payload."""

    session: Count
    xid: ExchangeId
    version: Count
    checksum: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    """``reason``: "" when the sender has added its half; else busy, deltas, buffers, not_running, leaving (no exchange began), timeout,
    late, connection, size, checksum, nonfinite, norm or diverged."""

    session: Count
    xid: ExchangeId
    reason: Word = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRequest:
    session: Count
    state_id: Count = 0  # 0: a new one
    part: Part = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StateData:
    """One vector of a node's state: part 0 has the parameters, the others the optimiser's vectors. ``nonce``: of the run."""

    session: Count
    state_id: Count
    part: Part
    checksum: Count
    nonce: Nonce
    version: Count
    optimizer_steps: Count
    processes: ProcessEntries


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    session: Count
    reason: Word


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Stop:
    """``node``: name of the receiver in the sender's hosts.txt, ``run``: nonce of the run to stop; empty: any. Other nodes reject it."""

    node: Text
    run: Nonce = b""


class PeerStatus(NamedTuple):
    """A neighbour as a node sees it. ``liveness``: a value of ``membership.Liveness``. ``averaged``: within the last 30 s."""

    rank: Rank
    liveness: Word
    averaged: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """``agreement``: as in HELLO. ``peers``: the node's neighbours, at most 64."""

    node: Text
    rank: Rank
    nonce: Nonce
    agreement: dict[Word, Text]
    condition: Condition
    peers: Annotated[tuple[PeerStatus, ...], Field(max_length=ENTRIES_SENT_MAX)]


UpMessage = Hello | Heartbeat | Offer | StateRequest | Query | Stop
DownMessage = Welcome | Reject | Data | Done | StateData | Leave | Status
Message = UpMessage | DownMessage
