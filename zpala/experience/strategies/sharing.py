"""The base class of the two strategies in which every node learns from the transitions of all nodes.

A round ends when the model has learned from the next multiple of ``size`` env_steps, whichever nodes collected them. A
node that falls behind loads the state of a neighbour. If it fell behind because it learns too slowly, it becomes a
*follower*: it makes no updates, and only collects transitions and loads its neighbours' states.
"""

import logging
import math
from abc import abstractmethod
from collections.abc import Callable
from enum import Enum, auto

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.pending_steps import Batch, Stream
from zpala.experience.strategies.strategy import TURN_S, BatchRoundSettings, EnvironmentStepper, GossipLink, Strategy
from zpala.gossip.events import ClusterView
from zpala.gossip.experience_replication import DIGEST_INTERVAL_S
from zpala.gossip.messages import BatchRoundStatus, ExperienceLogId

# Backpressure: the environments pause when this many rounds of transitions wait for any model to learn from them. A
# node whose model is this many rounds behind a neighbour's loads that neighbour's state.
BACKLOG_ROUNDS = 1.5
OFFER_INTERVAL_S = 1.0  # Every transition is announced to the peers within this time.
JUDGED_ROUNDS = 5  # the number of rounds that are measured before a warning about slow learning

_log = logging.getLogger(__name__)


class RoundDecision(Enum):
    """A node's next action: wait, learn from the next batch, or load a neighbour's state."""

    WAIT = auto()
    UPDATE = auto()
    COPY = auto()


class SharingStrategy(Strategy):
    """Exchanges transitions with the peers, and loads a neighbour's model if this node's falls too far behind.

    ``clock`` returns the time in seconds.
    """

    SHARES_STEPS = True

    def __init__(
        self,
        settings: BatchRoundSettings,
        log: ExperienceLogId,
        slots: int,
        progress: ProgressCounters,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(settings, log, slots, progress)
        self._clock = clock
        self._view = ClusterView()
        self._peers: dict[ExperienceLogId, BatchRoundStatus] = {}  # the live nodes, by the logs that they write
        self._announced = BatchRoundStatus()
        self._announced_length = 0
        self._offer_at = -math.inf  # the deadline for announcing the newest transitions
        self._copy_at = -math.inf  # the earliest time of the next request for a peer's state
        self._finish_at = math.inf
        self._patient_until = math.inf  # the deadline for a peer's transitions or state
        self._window_ends_at = -math.inf  # A rate-limit window lasts as long as transitions need to reach the peers.
        self._length_before_window = 0
        self._paused_at = math.inf
        # These three attributes measure the learning since this node last loaded a peer's state.
        self._measured_since = clock()
        self._learning_s = 0.0
        self._updates = 0
        self._update_s = 0.0  # the duration of an update before this node began to follow
        self._has_stepped = False
        self._total_learning_s = 0.0
        self._judged_rounds: list[tuple[float, float]] = []  # per round: end time, cumulative learning seconds
        self._resize()

    # ---- for the training loop -------------------------------------------------------------------

    def join(self, link: GossipLink) -> None:
        link.offer(BatchRoundStatus(self.log.number))
        link.catch_up()

    def begin_round(self, link: GossipLink) -> float:
        return 1.0  # Every node makes the same update as a single machine would.

    def advance(self, sampler: EnvironmentStepper, link: GossipLink) -> bool:
        self.set_view(link.view)  # Peers may have come or gone during the last update.
        decision = self.decide()
        if decision is RoundDecision.UPDATE and not self._owes_learning():
            self.poll(link)  # The peers may wait for this node to close the round.
            link.keep_state()
            return True
        if may_step := self.may_step():
            sampler.start_steps()
        wait_s = TURN_S if may_step else 0.0
        if not self.follows and decision is not RoundDecision.COPY:
            wait_s = self._learn_meanwhile(sampler, wait_s)
        sampler.finish_steps(wait_s)
        self.poll(link)
        if decision is RoundDecision.COPY:
            self._ask_for_state(link)
        is_idle = not may_step and decision is not RoundDecision.UPDATE
        link.listen(DIGEST_INTERVAL_S if is_idle else 0.0)
        self.set_view(link.view)
        return False

    def stepped(self, link: GossipLink) -> None:
        self._has_stepped = True

    def poll(self, link: GossipLink) -> None:
        super().poll(link)
        now = self._clock()
        is_overdue = now >= self._offer_at
        if (is_overdue or link.view.live or link.view.joining) and (
            own_round := self.take_announcement(is_overdue)
        ) is not None:
            link.offer(own_round)
            self._offer_at = now + OFFER_INTERVAL_S

    def commit(self, batch: Batch | int, link: GossipLink, learning_s: float) -> None:
        super().commit(batch, link, learning_s)
        if not isinstance(batch, int):  # A node in lock step has no peer to keep up with.
            self._spend(learning_s)
            self._updates += 1
            self._warn_of_slow_learning()
        self._patient_until = math.inf
        link.updated(self.progress.learned)

    def try_to_finish(self, link: GossipLink) -> bool:
        """Returns whether the final averaging may begin, after announcing the last transitions to the peers.

        If a neighbour's model is more than half a batch ahead, this node first tries to load it. Otherwise its outdated
        model would pull the final average back.
        """
        self._finish_at = min(self._finish_at, self._clock() + self.settings.wait_s)
        self._offer_at = -math.inf
        self.poll(link)
        self.set_view(link.view)
        if not self._is_overtaken or self._clock() >= self._finish_at:
            return True
        self._ask_for_state(link)
        link.listen(DIGEST_INTERVAL_S)
        return False

    def state_loaded(self) -> None:
        now = self._clock()
        if 2 * self._learning_s > now - self._measured_since:  # Learning has taken most of the time.
            self.follows = True
            self._update_s = self._learning_s / max(1, self._updates)
        self._measured_since = now
        self._learning_s = 0.0
        self._updates = 0
        self._patient_until = math.inf

    def count(self, view: ClusterView) -> None:
        # A process may die after logging transitions but before reporting them. Only ``learned`` counts those.
        super().count(view)
        self.progress.cluster_env_steps = max(self.progress.cluster_env_steps, self.progress.learned)

    def run_slots(self, hosts: int = 0) -> int:
        return self._slots + sum(peer.slots for peer in self._peers.values())

    def config_fingerprint(self, agents: int) -> str:
        return (
            f"{self.settings.slots // agents} x {self.settings.num_steps} steps (num_envs x num_steps; "
            "node.num_envs sets a node's own number of environments)"
        )

    def first_needed(self, log: ExperienceLogId, slots: int) -> int:
        return self.steps.first_pending(log)

    @property
    def needed(self) -> int:
        """The env_steps that the next batch needs: the batch ``size``, except once after that size has changed."""
        return self._target - self.progress.learned

    # ---- decisions -------------------------------------------------------------------------------

    def set_view(self, view: ClusterView) -> None:
        """Stores the gossip protocol's newest status of the peers, and adapts the batching to their environments."""
        if view is not self._view:
            self._view = view
            self._peers = {ExperienceLogId(rank, peer.log): peer for rank, peer in view.rounds}
            self._resize()

    def decide(self) -> RoundDecision:
        """Decides whether to learn from the next batch now, to load a neighbour's training state, or to wait."""
        now = self._clock()
        is_full = self.is_full
        # A follower resumes learning if no neighbour learns, or if its environments have been paused for longer than
        # its own update would take.
        if self._view.leading < 0 or now - self._paused_at > self._update_s:
            self.follows = False
        is_behind = self._is_behind()
        if not is_behind and (self.follows or not is_full):
            self._patient_until = math.inf
            return RoundDecision.WAIT
        self._patient_until = min(self._patient_until, now + self.settings.wait_s)
        if is_full and now >= self._patient_until:
            self.follows = False
            return RoundDecision.UPDATE
        if is_behind:
            return RoundDecision.COPY
        return RoundDecision.WAIT if self._expects_steps() else RoundDecision.UPDATE

    def may_step(self) -> bool:
        """Returns whether the environments may make another step.

        Two limits apply: backpressure when learning or the network lags behind, and a rate limit while there are peers.
        """
        now = self._clock()
        # Pending transitions that a neighbour has learned from are no backlog. The discount is capped, because they
        # still take memory until the neighbour's state arrives.
        learned_elsewhere = min(max(0, self.lead), 2 * self.settings.size_max)
        if self.ready(at_least=self.size) - learned_elsewhere >= BACKLOG_ROUNDS * self.size:
            self._paused_at = min(self._paused_at, now)
            return False
        self._paused_at = math.inf
        if self._view.congested:  # Otherwise this node would run ahead on transitions that no peer has.
            return False
        length = self.steps.lengths[self.log]
        if now >= self._window_ends_at:
            self._window_ends_at = now + 2 * self._view.round_trip_s + DIGEST_INTERVAL_S
            self._length_before_window = length
        # Rate limit: a node collects at most its share of half a batch before the peers can have heard of these
        # transitions. A joining peer counts, because it could never catch up with a node that runs at full speed.
        allowance = self.size * self._slots / (2 * self.run_slots())
        return not (self._view.live or self._view.joining) or length - self._length_before_window < allowance

    def take_announcement(self, is_overdue: bool = False) -> BatchRoundStatus | None:
        """Returns this node's progress towards the next batch if the peers should get it now, and otherwise None.

        A returned status counts as sent. A changed status is always due. New transitions are announced together: one of
        N nodes announces them when they exceed 1/(2N) of those that the batch still needs, or when it ``is_overdue``.
        So there are few messages, and the count is exact when the batch is nearly complete.
        """
        own_round = self._own_round()
        unannounced = self.steps.lengths[self.log] - self._announced_length
        missing = self.needed - self.ready(at_least=self.needed)
        if missing <= 0:  # The batch is full, so further transitions count for the next round.
            missing += self.size
        is_urgent = self._peers and 2 * unannounced * (1 + len(self._peers)) > missing
        if own_round == self._announced and not (unannounced and (is_urgent or is_overdue)):
            return None
        self._announced = own_round
        self._announced_length += unannounced
        return own_round

    @property
    def lead(self) -> int:
        """The number of env_steps by which the most advanced neighbour's model is ahead of this node's model."""
        return self._view.leading - self.progress.learned

    @property
    def _is_overtaken(self) -> bool:
        return 2 * self.lead > self.size

    @property
    def _target(self) -> int:
        """The number of env_steps that the model will have learned from after the next update.

        It is a multiple of the batch ``size``, so that all nodes return to the same batch boundaries.
        """
        return (self.progress.learned + self.size // 2) // self.size * self.size + self.size

    def _span(self) -> int:
        """Returns the batch size at which every environment or agent contributes ``settings.shortest`` transitions.

        The result is capped at ``settings.size_max``, but is never less than the configured batch size.
        """
        settings = self.settings
        batch = settings.num_steps * settings.slots
        slots = self.run_slots()
        return max(batch, min(settings.shortest * slots, settings.size_max)) if slots > settings.slots else batch

    def _may_wait(self, stream: Stream) -> bool:
        log, _ = stream
        if log != self.log:
            return log in self._peers
        return bool(self._peers) or super()._may_wait(stream)  # The peers don't know which slots are resting.

    def _ask_for_state(self, link: GossipLink) -> None:
        if (now := self._clock()) >= self._copy_at:
            self._copy_at = now + DIGEST_INTERVAL_S
            link.copy_leader()

    def _spend(self, learning_s: float) -> None:
        """Records the time spent on required optimiser steps, as opposed to optional ones in idle time."""
        self._learning_s += learning_s
        self._total_learning_s += learning_s

    def _warn_of_slow_learning(self) -> None:
        """Warns once if learning, not simulation, is the bottleneck of a run with several nodes."""
        judged = self._judged_rounds
        # The time before the first optimiser step doesn't count, because a replay buffer may fill for long.
        if len(judged) < JUDGED_ROUNDS and self._view.live and self._has_stepped:
            now = self._clock()
            judged.append((now, self._total_learning_s))
            since, learning_before_s = judged[0]
            if len(judged) == JUDGED_ROUNDS and 2 * (self._total_learning_s - learning_before_s) > now - since:
                _log.warning("learning takes longer than simulating, so more nodes gain little speed")

    # ---- for subclasses to override --------------------------------------------------------------

    @abstractmethod
    def _resize(self) -> None:
        """Adapts the batch's size or sequence lengths to the number of environments and agents on the live nodes."""

    def _own_round(self) -> BatchRoundStatus:
        return BatchRoundStatus(self.log.number, self._slots, self.progress.learned, self.size)

    def _is_behind(self) -> bool:
        return self.lead >= BACKLOG_ROUNDS * self.size or (self._is_overtaken and self.follows)

    def _expects_steps(self) -> bool:
        """Returns whether the update should wait for a peer's transitions, although the batch is full."""
        return False

    def _owes_learning(self) -> bool:
        """Returns whether ``_learn_meanwhile`` must make further optimiser steps before the next update."""
        return False

    def _learn_meanwhile(self, sampler: EnvironmentStepper, spare_s: float) -> float:
        """Lets the algorithm learn for up to ``spare_s`` seconds while the environments step; returns the time left."""
        return spare_s
