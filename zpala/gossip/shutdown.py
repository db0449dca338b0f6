"""The end of a run: the budget, the targets, and how this node leaves.

This module runs in the proxy thread. All nodes finish together: when the budget or the targets are reached, or when
a peer has finished. They continue to average until their parameters have converged to their neighbours', which is
called the *drain*, and then they leave. A node that gets a signal leaves alone, within ``STOP_S``.
"""

import math

from zpala.gossip.episode_statistics import CRASHED_MAX
from zpala.gossip.events import END_MISSED, LeftRun
from zpala.gossip.exchange import ExchangeCoordinator
from zpala.gossip.heartbeats import Heartbeats, ProcessTable
from zpala.gossip.membership import LocalNodeState
from zpala.gossip.messages import RETURNS, EndReason
from zpala.gossip.phases import COPYING, ENDED, Phase, PhaseTrigger
from zpala.gossip.protocol_arguments import StopConditions
from zpala.gossip.settings import DRAIN_S
from zpala.gossip.snapshots import ShadowParameters

# Targets are not tested until all nodes have reported an episode, or at least this time has passed.
FIRST_EPISODES_S = 30.0
STOP_S = 1.0  # The time that a leaving node has to complete its current exchange.


class Shutdown:
    """Ends the run at its budget or its metric thresholds, and makes this node leave gracefully."""

    def __init__(
        self,
        node: LocalNodeState,
        known: ProcessTable,
        exchanges: ExchangeCoordinator,
        heartbeats: Heartbeats,
        shadow: ShadowParameters,
        goal: StopConditions,
    ) -> None:
        self._node = node
        self._known = known
        self._exchanges = exchanges
        self._heartbeats = heartbeats
        self._shadow = shadow
        self._goal = goal
        self.due_at = math.inf  # the timeout of the drain, or of the phase STOPPING
        self._stop_reason = ""

    def check_finish(self, now: float) -> None:
        """Ends the run if its budget or its metric thresholds are reached, or a peer has finished.

        Computing the metrics' means is too costly for every event, so this runs only when progress is reported.
        """
        node = self._node
        # A node that is reloading a peer's state must notice the end of the run, too.
        if not node.committed or node.finish_reason:
            return
        reasons = [peer.reported_state.finish_reason for peer in node.live() if peer.reported_state.finish_reason]
        if self._known.fraction >= 1.0:
            reasons.append(EndReason.BUDGET)
        elif self._targets_reached(now):
            reasons.append(EndReason.TARGET)
        if reasons:
            node.finish_reason = reasons[0]

    def check_missed_end(self, now: float) -> None:
        """Makes this node leave if it has learned that the run which it tried to join is over."""
        if self._node.finish_reason:
            self.stop(PhaseTrigger.END_MISSED, END_MISSED, now)

    def _targets_reached(self, now: float) -> bool:
        if not self._goal.targets:
            return False
        # A node that starts or resumes knows its own episodes before those of the others.
        wait_s = max(FIRST_EPISODES_S, self._known.detector.distant_dead_s)
        if now - self._node.since < wait_s and not self._known.all_have_episodes(now):
            return False
        episodes = self._known.episodes(now)
        if episodes.count < RETURNS or episodes.crashed_share() > CRASHED_MAX:
            return False
        return all(
            _reaches(episodes.metric_mean(index, target), target) for index, target in enumerate(self._goal.targets)
        )

    def finish(self, reason: str, now: float) -> None:
        """Begins the final averaging after the learner's last update. A node that is in no run leaves instead."""
        node = self._node
        if node.fire(PhaseTrigger.LEARNER_FINISHED, now):
            node.finish_reason = node.finish_reason or reason
            node.learner_waits = False
            self.due_at = now + DRAIN_S
        elif not node.committed:
            self.stop(PhaseTrigger.STOP_REQUESTED, reason, now)

    def stop(self, trigger: PhaseTrigger, reason: str, now: float) -> None:
        """Makes only this node leave the run, when its current parameter exchange ends or after ``STOP_S`` seconds."""
        if self._node.fire(trigger, now):
            self.due_at = now + STOP_S
            self._stop_reason = reason

    def check_drained(self, now: float) -> None:
        """Leaves the run once the parameters of all finished nodes have converged, or after a timeout.

        The node's phase is DRAINED while its parameters are close to those of all neighbours, and FINISHED
        otherwise. It stays in the run until the other nodes are DRAINED, too, because their parameters may still
        change.
        """
        node = self._node
        if node.phase not in ENDED:
            return
        if now >= self.due_at:
            self.stop(PhaseTrigger.DRAIN_TIMEOUT, "timeout", now)
            return
        close = not node.settings.enabled or node.has_converged()
        # The node is settled when its last snapshot contains every delta.
        settled = self._exchanges.current is None and not self._shadow.queued
        if not close:
            node.fire(PhaseTrigger.CONVERGENCE_LOST, now)
        elif settled:
            node.fire(PhaseTrigger.CONVERGED, now)
            if self._all_drained(now) and node.fire(PhaseTrigger.ALL_DRAINED, now):
                self._leave("drained", now)

    def _all_drained(self, now: float) -> bool:
        """Returns whether all other nodes report that their final averaging has converged.

        Nodes that are not neighbours delay the end by at most ``dead_s``, because their relayed state may be stale.
        """
        if self._node.members.is_searching(now):  # Nodes cut off by a dead node may not know that the run has ended.
            return False
        # A neighbour in a state transfer needs the remaining parts, and then the final averaging.
        if any(member.live and member.reported_state.phase in COPYING for member in self._node.in_run()):
            return False
        neighbours = self._node.live()
        if not neighbours:
            return True
        neighbours_drained = all(member.reported_state.phase == Phase.DRAINED for member in neighbours)
        if self._node.settings.enabled and not neighbours_drained:
            return False
        return (
            all(entry.phase == Phase.DRAINED for entry in self._known.detector.others(now))
            or now - self._node.since > self._node.settings.dead_s
        )

    def check_stop(self, now: float) -> None:
        is_due = self._exchanges.current is None or now >= self.due_at
        if is_due and self._node.fire(PhaseTrigger.EXCHANGE_ENDED, now):
            self._leave(self._stop_reason, now)

    def _leave(self, reason: str, now: float) -> None:
        self._exchanges.leave(now)
        self._node.leave(reason)
        self._heartbeats.send_view(now)  # The learner writes its last metrics from this view.
        self._node.out.learner(LeftRun(reason=reason))


def _reaches(mean: float | None, target: float) -> bool:
    """Returns whether ``mean`` is known and at least ``target``, apart from rounding.

    Rounding may leave the mean of equal values, such as 0.1, slightly below them.
    """
    return mean is not None and (mean >= target or math.isclose(mean, target))
