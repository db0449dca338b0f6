"""The shared-batch strategy, for PPO: the nodes collect each batch together, and every node learns from all of it.

The first node that sees a full batch *closes* the round: it announces the current length of its log as a cut-off. Every
node that hears of this does the same. The batch has the oldest pending transitions before these cut-offs. A straggler
thus contributes fewer transitions instead of delaying the others (compare DD-PPO, Wijmans et al. 2020, arXiv
1911.00357). There is no coordinator, and no consensus is needed: late transitions enter the next batch.

The consecutive transitions that one slot contributes to a batch are its *fragment*. With many slots, the fragments get
too short for PPO's advantage estimates. The batch then keeps its number of new transitions, and extends each fragment
by *reusing* the transitions before it. So the number of updates doesn't depend on the number of slots.
"""

import logging
import math
from collections.abc import Callable

from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.pending_steps import Batch, EncodedTransition, Stream
from zpala.experience.strategies.sharing import RoundDecision, SharingStrategy
from zpala.experience.strategies.strategy import BatchRoundSettings
from zpala.gossip.messages import BatchRoundStatus, ExperienceLogId

# The limit on policy lag: with peers, no node learns from a transition whose action was chosen more than this many
# rounds ago. If a fragment spans W rounds, the limit is W - 1 rounds higher.
POLICY_AGE_MAX = 4

_log = logging.getLogger(__name__)


class SharedBatch(SharingStrategy):
    """Builds each update's batch from the transitions of all nodes.

    It tells the peers where in this node's experience log the batch ends, and drops transitions with too much policy
    lag. It also extends short trajectory fragments with transitions from earlier batches.
    """

    NAME = "a shared batch"

    def __init__(
        self,
        settings: BatchRoundSettings,
        log: ExperienceLogId,
        slots: int,
        progress: ProgressCounters,
        clock: Callable[[], float],
    ) -> None:
        self.age_max = 0  # the largest policy lag of a usable transition, in env_steps that the model has learned from
        self.too_old = 0  # the number of this node's transitions that were dropped as stale
        self._reused_max = 2 * settings.shortest  # the most reused transitions in one fragment
        self._used: Batch = {}  # each stream's last consumed transitions; the least recently used stream is first
        self._closed = self._closed_at = 0
        self._skipped = 0  # the ``_target`` of the last round whose update this node left to a neighbour
        self._warned_of_memory = False
        super().__init__(settings, log, slots, progress, clock)

    def _resize(self) -> None:
        slots = self.run_slots()
        self.age_max = (math.ceil(self._span() / self.size) - 1 + POLICY_AGE_MAX) * self.size
        self._cut_segments(max(1, self.size // slots), self.settings.shortest)
        if slots * self._reused_max > 2 * self.settings.size_max and not self._warned_of_memory:
            self._warned_of_memory = True
            _log.warning(
                "memory is too small to lengthen the rollout fragments of all simulators. Increase run.experience_mb"
            )

    # ---- closing a round -------------------------------------------------------------------------

    def decide(self) -> RoundDecision:
        is_full = self.is_full
        has_peer_closed = any(peer.closed >= self._target for peer in self._peers.values())
        if self._closed < self._target and (is_full or has_peer_closed):
            self._closed = self._target
            self._closed_at = self.steps.lengths[self.log]
        # After a fault, a neighbour may have a full batch sooner than this node in every round. Their batches would
        # differ for ever, unless this node loads the neighbour's state with its consumer offsets.
        if self._is_overtaken and not (is_full or self._expects_steps()):
            self._skipped = self._target
        return super().decide()

    def _own_round(self) -> BatchRoundStatus:
        return super()._own_round()._replace(closed=self._closed, closed_at=self._closed_at)

    def _is_behind(self) -> bool:
        return super()._is_behind() or (self._is_overtaken and self._skipped == self._target)

    def _closed_length(self, log: ExperienceLogId) -> float:
        if log != self.log and log not in self._peers:
            return math.inf
        writer = self._peers.get(log) or self._own_round()
        return writer.closed_at if writer.closed >= self._target else 0

    def _expects_steps(self) -> bool:
        """Returns whether a peer's cut-off for this batch, or a transition before that cut-off, has yet to arrive.

        The cut-off is the position in the peer's experience log at which its share of the batch ends. This node doesn't
        wait for the cut-off of a peer whose model is more than half a batch behind or ahead. It waits for nothing from
        a peer with a slow link, whose transitions enter later batches.
        """
        return any(
            self.steps.lengths[log] < peer.closed_at
            if peer.closed >= self._target
            else 2 * abs(self.progress.learned - peer.learned) <= self.size
            for log, peer in self._peers.items()
            if log.rank not in self._view.slow_sources
        )

    # ---- policy lag ------------------------------------------------------------------------------

    def _oldest_version(self, log: ExperienceLogId) -> float:
        return -math.inf if log == self.log and not self._peers else self.progress.learned - self.age_max

    def _may_wait(self, stream: Stream) -> bool:
        log, _ = stream
        oldest = self.steps.streams[stream][0]
        return oldest.version >= self._oldest_version(log) + self.size and super()._may_wait(stream)

    def _count_ready(self) -> int:
        self._drop_old_steps()
        return super()._count_ready()

    def _drop_old_steps(self) -> None:
        had_old_steps = self.too_old > 0
        for stream, steps in list(self.steps.streams.items()):
            log, _ = stream
            if steps[0].version < (oldest := self._oldest_version(log)):
                too_old = [step for step in steps if step.version < oldest]
                self.steps.consume(stream, too_old[-1].position + 1)
                self.too_old += len(too_old) if log == self.log else 0
        if self.too_old and not had_old_steps:
            _log.warning(
                "no node learns from some steps of this one, because the others have made more "
                "than %d updates since their actions were chosen",
                self.age_max // self.size,
            )

    # ---- reusing transitions ---------------------------------------------------------------------

    def first_needed(self, log: ExperienceLogId, slots: int) -> int:
        return super().first_needed(log, slots) - self._reused_max * slots

    def reused_steps(self, batch: Batch) -> Batch | None:
        """Returns the earlier transitions to prepend to each trajectory fragment in ``batch``, or None to reuse none.

        A fragment has the consecutive transitions of one environment or agent. It is extended to span a whole number of
        batches, so that every transition is used equally often.
        """
        slots = max(len(batch), self.run_slots())  # The batch may include slots of nodes that are gone.
        rounds = math.ceil(self.settings.shortest * slots / self.size)
        if rounds <= 1:
            return None
        length = min(math.ceil(rounds * self.size / slots), self.settings.num_steps)
        oldest = self.progress.learned - self.age_max
        reused = {}
        for stream, steps in batch.items():
            recent = [step for step in self._used.get(stream, ()) if step.version >= oldest]
            reused[stream] = recent[max(0, len(recent) + len(steps) - length) :]
        return reused

    def _keep_for_reuse(self, stream: Stream, steps: list[EncodedTransition]) -> None:
        """Keeps the consumed ``steps`` to extend the trajectory fragments of later batches.

        At the memory limit, it evicts the transitions of the least recently used environment or agent.
        """
        if self._reused_max:
            self._used[stream] = (self._used.pop(stream, []) + steps)[-self._reused_max :]
        if len(self._used) * self._reused_max > 2 * self.settings.size_max:
            del self._used[next(iter(self._used))]
