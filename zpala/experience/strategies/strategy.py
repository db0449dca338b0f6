"""The interface of the ways to learn together, and the rule by which all of them fill a batch.

A *round* is the time in which the steps of one update come together. The training loop calls a way like this:

    strategy.join(link)
    while the run goes on:
        factor = strategy.begin_round(link)
        while not strategy.advance(sampler, link): ...    # In lock step, the collector fills a rollout by itself.
        learn from strategy.batch(), with ``factor`` times the learning rate; after each optimiser step,
        strategy.stepped(link) strategy.commit(batch, link, learning_s)
    while not strategy.try_to_finish(link): ...

A simulator's steps enter a batch in *segments* of a fixed length. A batch that took all finished
steps would mostly end while an environment is in a slow step. The rewards of slow steps would then be
missing from the returns of the steps before them, and the agent would misjudge the actions that lead
there (the task ``Roads`` in tests/benchmarks/uneven_simulator.py).
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from zpala.experience.progress import Progress
from zpala.experience.strategies.pending_steps import Batch, ConsumerOffsets, LoggedStep, PendingSteps, Stream
from zpala.gossip.events import ClusterView, DeltaQueued
from zpala.gossip.messages import STEPS_MAX, LogId, RoundStatus

# A segment has at most this many steps. That is several times the horizon of usual advantages,
# 1 / (1 - gamma lambda) = 17.
SEGMENT_STEPS = 64
SEGMENTS = 4  # PPO divides a simulator's expected steps by this, so that few wait for the next batch.
TURN_S = 0.1  # ``advance`` waits at most this long, so that the node can serve its peers and its user.


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundSettings:
    """The settings from which a way derives its rounds."""

    num_steps: int  # the rows of a batch
    slots: int  # its columns: the run's if the nodes share their steps, and otherwise this node's
    shortest: int = 0  # the fewest consecutive steps of a simulator in a batch; see ``Algorithm.shortest_rollout``
    stores_frames: bool = False  # Such a replay buffer needs consecutive steps, to store their shared frames once.
    keeps_skipped: bool = False  # Such a replay buffer also takes the steps of ``Strategy.take_skipped``.
    size_max: int  # A peer's word about its simulators must not decide how much memory is taken.
    wait_s: float  # the longest wait for a peer's steps or state


class Sampler(Protocol):
    """The simulators and the algorithm of a node, during a round."""

    def start_steps(self) -> None:
        """Begins a step in every simulator that is idle."""

    def finish_steps(self, wait_s: float) -> None:
        """Gives ``Strategy.add`` the steps that have finished. It waits at most ``wait_s`` seconds for the first."""

    def time_left(self) -> float:
        """Estimates the seconds until a simulator needs an action."""

    def learn(self, env_steps: int, time_left: Callable[[], float]) -> bool:
        """Calls any ``OffPolicy.learn_meanwhile``, and returns whether that has made an optimiser step."""


class GossipLink(Protocol):
    """A node's connection to its peers. ``averaging.connection.Connection`` describes the details."""

    applied: list[DeltaQueued]  # the differences that the last averaging has added to the parameters

    @property
    def view(self) -> ClusterView: ...

    def average(self) -> None:
        """Averages within an update, without waiting."""

    def listen(self, wait_s: float) -> None:
        """Averages, loads a requested state, and gives ``Strategy.add`` the peers' steps. It waits at most
        ``wait_s``.
        """

    def offer(self, own_round: RoundStatus) -> None:
        """Offers the peers this node's steps, and tells them its round."""

    def catch_up(self) -> None:
        """Waits until this node has the steps of its neighbours."""

    def copy_leader(self) -> None:
        """Asks for the state of the neighbour that has learned most."""

    def keep_state(self) -> None:
        """Keeps the current state for the peers that copy it during the next update."""

    def updated(self, version: int) -> None:
        """Ends an update. The model's version grows by one, or to ``version`` if that is more."""


class Strategy(ABC):
    """Decides when the node that writes ``log`` with ``slots`` updates, and from which steps."""

    NAME: ClassVar[str]
    SHARES_STEPS: ClassVar[bool] = False

    def __init__(self, settings: RoundSettings, log: LogId, slots: int, progress: Progress) -> None:
        self.settings = settings
        self.log = log
        self.progress = progress
        self.steps = PendingSteps(self._keep_for_reuse)
        self.size = settings.num_steps * settings.slots  # the env_steps of a round
        self.follows = False  # whether this node learns too slowly, and so only copies the models of peers
        self._slots = slots
        self._resting: set[int] = set()  # this node's columns that made no step when they last could
        self._ready: int | None = None  # ``ready`` keeps its result until something changes.
        self._cut_segments(settings.num_steps, settings.shortest)

    # ---- for the training loop -------------------------------------------------------------------

    def join(self, link: GossipLink) -> None:  # noqa: B027 - optional
        """Gets whatever the node needs besides the run's state, before its first round."""

    @abstractmethod
    def begin_round(self, link: GossipLink) -> float:
        """Returns the factor on this round's learning rate."""

    @abstractmethod
    def advance(self, sampler: Sampler, link: GossipLink) -> bool:
        """Returns True if it is time to learn from ``batch()``, and otherwise works towards that for a moment."""

    def stepped(self, link: GossipLink) -> None:  # noqa: B027 - optional
        """Follows an optimiser step."""

    def poll(self, link: GossipLink) -> None:
        """Counts the progress of all nodes, and tells the peers what they need now. Call it often."""
        self.count(link.view)

    def commit(self, batch: Batch | int, link: GossipLink, learning_s: float) -> None:
        """Records an update from ``batch``, or from this number of env_steps of a rollout in lock step."""
        if isinstance(batch, int):
            self.steps.consume_log(self.log, self.steps.first_pending(self.log) + batch)
            self.progress.learned += batch
        else:
            self.steps.consume_batch(batch)
            self.progress.learned += sum(map(len, batch.values()))
        self.progress.updates += 1
        self._count_own_steps()
        self.count(link.view)

    def try_to_finish(self, link: GossipLink) -> bool:
        """Returns True if the node may begin the final averaging, and otherwise works towards that for a moment."""
        return True

    # ---- the state -------------------------------------------------------------------------------

    def offsets(self) -> dict[str, Any]:
        """Returns the ``ConsumerOffsets`` as JSON."""
        return {"learned": self.progress.learned, "logs": self.steps.positions()}

    def load_offsets(self, saved: object) -> None:
        offsets = ConsumerOffsets.model_validate(saved)
        # Once this process has begun, the peers rely on a version that never falls.
        self.progress.learned = max(self.progress.learned if self.steps.lengths else 0, min(offsets.learned, STEPS_MAX))
        self.steps.load_offsets(offsets.logs, self.log)
        self._count_own_steps()

    @abstractmethod
    def state_loaded(self) -> None:
        """Forgets the measurements of a model that another one has replaced."""

    def count(self, view: ClusterView) -> None:
        self.progress.cluster_env_steps = view.other_env_steps + self.progress.env_steps

    @abstractmethod
    def run_slots(self, hosts: int) -> int:
        """Estimates the columns of all nodes, of which ``hosts`` are listed."""

    def config_fingerprint(self, agents: int) -> str:
        """Describes the rounds as far as all nodes must agree on them. An environment has ``agents`` columns."""
        return self.NAME

    # ---- steps and batches -----------------------------------------------------------------------

    def first_needed(self, log: LogId, slots: int) -> int:
        """Returns the position from which ``add`` needs the steps of another process, which has ``slots``."""
        return STEPS_MAX

    def add(self, log: LogId, length: int, steps: Iterable[tuple[int, LoggedStep]] = ()) -> None:
        """Takes further ``steps`` of ``log`` with their columns, after which it has this ``length``."""
        self.steps.add(log, length, steps)
        self._ready = None

    def rest(self, stepped: Iterable[int], resting: Iterable[int]) -> None:
        """Notes which of this node's columns have stepped, and which have not: a crash, or an absent agent."""
        self._resting = self._resting.difference(stepped).union(resting)
        self._ready = None

    def skip_own(self) -> None:
        """Leaves this node's new steps out of all rounds, before it returns to lock step."""
        self.steps.consume_log(self.log, self.steps.lengths[self.log])
        self._count_own_steps()

    @property
    def needed(self) -> int:
        """The env_steps of this round."""
        return self.size

    @property
    def is_full(self) -> bool:
        return self.ready(at_least=self.needed) >= self.needed

    def ready(self, at_least: int = 0) -> int:
        """Returns the number of new steps in whole segments. Below ``at_least``, it may count all new steps."""
        if (waiting := self.steps.waiting.total()) < at_least:
            return waiting
        if self._ready is None:
            self._ready = self._count_ready()
        return self._ready

    def batch(self) -> Batch:
        """Returns the ``needed`` steps of this round's update, by stream and in their order."""
        room = self.needed
        segments = []
        for stream, steps in self.steps.streams.items():
            log, slot = stream
            closed_at = self._closed_length(log)
            ends = self._segment_ends(stream)[:room]
            for start, stop in zip([0, *ends], ends, strict=False):
                last = steps[stop - 1]
                segments.append((last.position >= closed_at, last.version, log, last.position, slot, stop - start))
        counts: Counter[Stream] = Counter()
        for _, _, log, _, slot, count in sorted(segments):
            counts[log, slot] += min(count, room)
            room -= min(count, room)
        return {stream: self.steps.streams[stream][:count] for stream, count in sorted(counts.items()) if count}

    def reused_steps(self, batch: Batch) -> Batch | None:
        """Returns earlier steps that lengthen those of each stream in ``batch``, or None if it needs none."""
        return None

    def take_skipped(self) -> Batch:
        """Removes and returns the steps for the replay buffer that will be in no batch of this node."""
        return {}

    def _count_own_steps(self) -> None:
        """Updates the progress after the marks have changed."""
        self._ready = None
        self.progress.env_steps = self.steps.lengths[self.log] - self.steps.waiting[self.log]
        self.progress.open_env_steps = 0

    def _cut_segments(self, expected: int, shortest: int) -> None:
        """Sets the lengths of segments for a simulator that brings about ``expected`` steps to a round."""
        self._segment_steps = self._first_steps = min(expected, SEGMENT_STEPS)
        if shortest := min(shortest, expected):
            self._segment_steps = min(math.ceil(expected / SEGMENTS), SEGMENT_STEPS)
            # Equally fast environments end a segment exactly when the batch is complete.
            self._first_steps = shortest + (expected - shortest) % self._segment_steps
        self._ready = None

    def _segment_ends(self, stream: Stream) -> range:
        """Returns the numbers of new steps with which ``stream`` may enter the batch."""
        count = len(self.steps.streams[stream])
        if self._may_wait(stream):
            return range(self._first_steps, count + 1, self._segment_steps)
        return range(1, count + 1)

    # ---- for subclasses to override --------------------------------------------------------------

    def _count_ready(self) -> int:
        return sum(ends[-1] for stream in self.steps.streams if (ends := self._segment_ends(stream)))

    def _may_wait(self, stream: Stream) -> bool:
        """Returns whether the steps of ``stream`` may wait for the rest of their segment."""
        _, slot = stream
        return slot not in self._resting

    def _closed_length(self, log: LogId) -> float:
        """Returns the length up to which the steps of ``log`` are meant for this round."""
        return math.inf

    def _keep_for_reuse(self, stream: Stream, steps: list[LoggedStep]) -> None:  # noqa: B027 - optional
        """Gets the ``steps`` that are no longer new."""
