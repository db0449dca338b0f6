"""The interface of the learning strategies, and the rule by which all of them fill a batch.

A *round* collects the transitions for one update. The training loop calls a strategy like this:

    strategy.join(link)
    while the run goes on:
        factor = strategy.begin_round(link)
        while not strategy.advance(sampler, link): ...    # In lock step, the collector fills a rollout by itself.
        strategy.begin_learning(link)
        learn from strategy.batch(), with ``factor`` times the learning rate
            after each optimiser step: strategy.stepped(link)
        strategy.commit(batch, link, learning_s)
    while not strategy.try_to_finish(link): ...

A *slot* is one environment, or one agent of one. A slot's transitions enter a batch in *segments* of a fixed length,
to avoid a sampling bias. A batch that took all finished transitions would mostly end while an environment is in a
slow step. The rewards of slow steps would then be missing from the returns of the preceding steps, and the agent
would misjudge the actions that lead to slow steps.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.pending_steps import Batch, ConsumerOffsets, EncodedTransition, Stream, UnconsumedSteps
from zpala.gossip.events import ApplyAveragingDelta, ClusterView
from zpala.gossip.messages import STEPS_MAX, BatchRoundStatus, ExperienceLogId

# A segment has at most this many transitions. That is several times the usual horizon of GAE,
# 1 / (1 - gamma lambda) = 17.
SEGMENT_STEPS = 64
SEGMENTS = 4  # PPO divides a slot's share of a round into this many segments, so that few transitions wait.
TURN_S = 0.1  # ``advance`` waits at most this long, so that the node can serve its peers and its user.


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRoundSettings:
    """The settings for the size and timing of a strategy's rounds. A round collects the batch for one update."""

    num_steps: int  # the rows of a batch
    slots: int  # the columns of a batch: the run's slots if the nodes share transitions, otherwise this node's
    shortest: int = 0  # the minimum of consecutive transitions per slot; see ``Algorithm.shortest_rollout``
    stores_frames: bool = False  # whether the replay buffer deduplicates frames, which needs consecutive transitions
    keeps_skipped: bool = False  # whether the replay buffer also takes the result of ``Strategy.take_skipped``
    size_max: int  # an upper bound on the batch size, because the slot counts of peers are untrusted
    wait_s: float  # the timeout for a peer's transitions or state


class EnvironmentStepper(Protocol):
    """The interface through which a strategy steps the node's environments, and learns while they step."""

    def start_steps(self) -> None:
        """Starts a step in every idle environment instance."""

    def finish_steps(self, wait_s: float) -> None:
        """Passes the finished transitions to ``Strategy.add``, waiting at most ``wait_s`` seconds for the first."""

    def time_left(self) -> float:
        """Estimates the seconds until an environment instance needs its next action."""

    def learn(self, env_steps: int, time_left: Callable[[], float]) -> bool:
        """Lets an off-policy algorithm learn while the environments step, and returns whether an optimiser step ran.

        The arguments are as for ``OffPolicy.learn_meanwhile``.
        """


class GossipLink(Protocol):
    """A node's connection to its peers. ``averaging.connection.GossipConnection`` describes the details."""

    applied: list[ApplyAveragingDelta]  # the parameter deltas that the last averaging has applied

    @property
    def view(self) -> ClusterView: ...

    def average(self) -> None:
        """Averages parameters with the peers between two optimiser steps on one rollout, without blocking."""

    def add_arrived_deltas(self) -> None:
        """Applies the exchanges that have ended since the last averaging, without blocking."""

    def listen(self, wait_s: float) -> None:
        """Applies gossip averaging, loads any requested peer's model, and queues peers' transitions for learning.

        It waits at most ``wait_s`` seconds for a gossip event.
        """

    def offer(self, own_round: BatchRoundStatus) -> None:
        """Announces to the peers this node's logged transitions and its progress towards the next update."""

    def catch_up(self) -> None:
        """Waits until this node has replicated the transitions that its neighbours have."""

    def copy_leader(self) -> None:
        """Requests the training state of the neighbour whose model has learned from the most env_steps."""

    def keep_state(self) -> None:
        """Snapshots the training state, to serve the peers that request it during the next update."""

    def updated(self, version: int) -> None:
        """Records that learning from a batch has ended. The model's version advances, to at least ``version``."""


class Strategy(ABC):
    """Decides when a node updates its model, and from which transitions.

    ``log`` identifies the experience log that this process writes. ``slots`` is the number of this node's environments
    times the number of agents in each.
    """

    NAME: ClassVar[str]
    SHARES_STEPS: ClassVar[bool] = False

    def __init__(
        self, settings: BatchRoundSettings, log: ExperienceLogId, slots: int, progress: ProgressCounters
    ) -> None:
        self.settings = settings
        self.log = log
        self.progress = progress
        self.steps = UnconsumedSteps(self._keep_for_reuse)
        self.size = settings.num_steps * settings.slots  # the env_steps of a round
        self.follows = False  # whether this node learns too slowly, and so only collects and loads its peers' models
        self._slots = slots
        self._resting: set[int] = set()  # this node's slots whose last environment step gave no transition
        self._ready: int | None = None  # the cached result of ``ready``, or None after a change
        self._cut_segments(settings.num_steps, settings.shortest)

    # ---- for the training loop -------------------------------------------------------------------

    def join(self, link: GossipLink) -> None:  # noqa: B027 - optional
        """Fetches any transitions that the strategy needs from the peers, before this node collects its first batch."""

    @abstractmethod
    def begin_round(self, link: GossipLink) -> float:
        """Begins to collect the next update's batch, and returns the factor on that update's learning rate."""

    @abstractmethod
    def advance(self, sampler: EnvironmentStepper, link: GossipLink) -> bool:
        """Returns True if ``batch()`` is ready for an update. Otherwise it collects briefly, and returns False."""

    def begin_learning(self, link: GossipLink) -> None:  # noqa: B027 - optional
        """Is called between collecting a rollout and learning from it."""

    def stepped(self, link: GossipLink) -> None:  # noqa: B027 - optional
        """A hook that is called after each optimiser step."""

    def poll(self, link: GossipLink) -> None:
        """Refreshes the cluster's env_step count, and announces new transitions to the peers if due. Call it often."""
        self.count(link.view)

    def commit(self, batch: Batch | int, link: GossipLink, learning_s: float) -> None:
        """Counts a finished update, which took ``learning_s`` seconds, and marks its transitions as consumed.

        If the environments run in lock step, ``batch`` is just the number of transitions.
        """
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
        """Returns True if the node may begin the final averaging. After False, the caller must call it again."""
        return True

    # ---- the state -------------------------------------------------------------------------------

    def offsets(self) -> dict[str, Any]:
        """Returns the ``ConsumerOffsets`` as a JSON object: how far the model has consumed each experience log."""
        return {"learned": self.progress.learned, "logs": self.steps.positions()}

    def load_offsets(self, saved: object) -> None:
        offsets = ConsumerOffsets.model_validate(saved)
        # Once this process has begun, the peers rely on a version that never falls.
        self.progress.learned = max(self.progress.learned if self.steps.lengths else 0, min(offsets.learned, STEPS_MAX))
        self.steps.load_offsets(offsets.logs, self.log)
        self._count_own_steps()

    @abstractmethod
    def state_loaded(self) -> None:
        """Restarts the measurements of learning time or parameter change, after loading a peer's model."""

    def count(self, view: ClusterView) -> None:
        self.progress.cluster_env_steps = view.other_env_steps + self.progress.env_steps
        self.progress.time = view.time

    @abstractmethod
    def run_slots(self, hosts: int) -> int:
        """Estimates the number of slots (one per environment and agent) on all nodes.

        ``hosts`` is the number of nodes in the host list when this node started.
        """

    def config_fingerprint(self, agents: int) -> str:
        """Describes the batching settings that must be equal on all nodes. Each environment has ``agents`` agents."""
        return self.NAME

    # ---- steps and batches -----------------------------------------------------------------------

    def first_needed(self, log: ExperienceLogId, slots: int) -> int:
        """Returns the position of the first transition that ``add`` needs from another process's experience ``log``.

        ``slots`` is the number of that process's environments times the number of agents in each.
        """
        return STEPS_MAX

    def add(self, log: ExperienceLogId, length: int, steps: Iterable[tuple[int, EncodedTransition]] = ()) -> None:
        """Queues ``steps`` for learning, and records that the experience ``log`` has been read up to ``length``.

        ``steps`` are (slot, transition) pairs. A slot is the index of an environment, or of one agent in one.
        """
        self.steps.add(log, length, steps)
        self._ready = None

    def rest(self, stepped: Iterable[int], resting: Iterable[int]) -> None:
        """Records which local slots (environments or agents) have produced a transition, and which are ``resting``.

        A slot rests after a crash, or while its agent is absent. Its transitions may then enter a batch at once.
        Those of other slots usually wait until they fill a sequence of a fixed length.
        """
        self._resting = self._resting.difference(stepped).union(resting)
        self._ready = None

    def skip_own(self) -> None:
        """Discards this node's transitions that await learning, before its environments return to lock step."""
        self.steps.consume_log(self.log, self.steps.lengths[self.log])
        self._count_own_steps()

    @property
    def needed(self) -> int:
        """The number of env_steps that the next update's batch needs."""
        return self.size

    @property
    def is_full(self) -> bool:
        return self.ready(at_least=self.needed) >= self.needed

    def ready(self, at_least: int = 0) -> int:
        """Returns the number of pending (not yet consumed) transitions that may enter a batch now.

        Transitions usually enter a batch only in complete segments, which are sequences of a fixed length. If fewer
        than ``at_least`` transitions are pending in total, it returns that total as a cheap upper bound.
        """
        if (waiting := self.steps.waiting.total()) < at_least:
            return waiting
        if self._ready is None:
            self._ready = self._count_ready()
        return self._ready

    def batch(self) -> Batch:
        """Returns the next update's ``needed`` transitions, in order for each stream (one environment or agent)."""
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
        """Returns already consumed transitions to prepend to each sequence in ``batch``, or None to reuse none."""
        return None

    def take_skipped(self) -> Batch:
        """Removes and returns the transitions that a model loaded from a peer had already learned from.

        They enter no batch of this node, but its replay buffer needs them.
        """
        return {}

    def _count_own_steps(self) -> None:
        """Recounts this process's env_steps that learning has consumed, after the consumer offsets have changed."""
        self._ready = None
        self.progress.env_steps = self.steps.lengths[self.log] - self.steps.waiting[self.log]
        self.progress.open_env_steps = 0

    def _cut_segments(self, expected: int, shortest: int) -> None:
        """Sets the lengths of the segments in which a slot's consecutive transitions enter a batch.

        Each slot (environment or agent) contributes about ``expected`` transitions to a batch. Its first segment in a
        batch has at least ``min(shortest, expected)`` transitions.
        """
        self._segment_steps = self._first_steps = min(expected, SEGMENT_STEPS)
        if shortest := min(shortest, expected):
            self._segment_steps = min(math.ceil(expected / SEGMENTS), SEGMENT_STEPS)
            # Equally fast environments end a segment exactly when the batch is complete.
            self._first_steps = shortest + (expected - shortest) % self._segment_steps
        self._ready = None

    def _segment_ends(self, stream: Stream) -> range:
        """Returns the possible numbers of pending transitions that ``stream`` may contribute to the batch."""
        count = len(self.steps.streams[stream])
        if self._may_wait(stream):
            return range(self._first_steps, count + 1, self._segment_steps)
        return range(1, count + 1)

    # ---- for subclasses to override --------------------------------------------------------------

    def _count_ready(self) -> int:
        return sum(ends[-1] for stream in self.steps.streams if (ends := self._segment_ends(stream)))

    def _may_wait(self, stream: Stream) -> bool:
        """Returns whether the transitions of ``stream`` must fill a fixed-length segment before they enter a batch."""
        _, slot = stream
        return slot not in self._resting

    def _closed_length(self, log: ExperienceLogId) -> float:
        """Returns the next batch's cut-off in the experience ``log``. Transitions before it are taken first."""
        return math.inf

    def _keep_for_reuse(self, stream: Stream, steps: list[EncodedTransition]) -> None:  # noqa: B027 - optional
        """A hook that gets the ``steps`` of one environment or agent (``stream``) once they are consumed."""
