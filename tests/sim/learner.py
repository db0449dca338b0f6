"""Replaces a training loop in simulations: an update adds noise to a vector, which is recorded in the ledger.

It applies deltas between updates, waits for peers, copies states and drains as a real learner does. The last coordinate
starts as 1 on every node and gets no noise, so it must stay exactly 1 in all exchanges.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Any

import numpy as np

from zpala.gossip.events import (
    ApplyAveragingDelta,
    CaptureTrainingState,
    ClusterView,
    ExitWithError,
    LeftRun,
    LoadPeerState,
    NextSnapshotBuffer,
    SnapshotPublished,
    StartTraining,
    StateCaptured,
)
from zpala.gossip.messages import NO_EXTREMES, NO_MAGNITUDES, RETURNS, EpisodeMeans, MetricMean, ProcessProgress
from zpala.gossip.snapshots import Vector
from zpala.gossip.staleness import StalenessLimit

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

IDLE = ("stale", "finished")  # states in which events are handled at once


class Learner:
    """A simulated learner, whose update takes ``period_s`` and adds noise with the standard deviation ``drift``."""

    def __init__(self, node: SimulatedNode, start: Vector, period_s: float, drift: float) -> None:
        settings = node.cluster.settings
        self.node = node
        self.vector = start.copy()
        self.slot = np.full_like(start, 0.5)  # stands for the optimiser state, which is never averaged
        self.period_s = period_s
        self.drift = drift
        self.staleness_limit = StalenessLimit(settings.max_staleness, settings.max_wait_s)
        self.deltas: list[ApplyAveragingDelta] = []
        self.applied_through = 0  # number of the last delta that was applied or dropped
        self.updates = 0
        self.learns = True  # what it reports in ``ProcessProgress.learns``
        self.position = 0  # number of optimiser steps, which the staleness limit counts
        self.version = 0
        self.magnitudes = NO_MAGNITUDES  # its measurements since the last snapshot
        self.extremes = NO_EXTREMES
        self.state = "waiting"  # waiting, learning, stale, finished, drained, hung
        self.view: ClusterView | None = None
        self.finish_reason = ""  # set by the proxy's ``ClusterView`` at the end of the run
        self.longest_wait_s = 0.0
        self.staleness_max = 0
        self.due_at = math.inf  # latest end of the next update, or of the wait at the staleness limit
        self.reported_waiting = False
        self.applied: list[ApplyAveragingDelta] = []
        self.dropped = 0  # number of deltas that were dropped when the parameters were replaced
        self._lent: deque[int] = deque()  # the proxy's buffers for the next snapshots
        self._changed = False  # whether a change still waits for a snapshot
        self._reason = ""  # why it has finished; sent to the proxy after the last snapshot
        self._wait_began = 0.0
        self._capture: CaptureTrainingState | None = None  # a request that arrived while the learner hung

    def extra_state(self) -> bytes:
        return b""

    def boot(self) -> None:
        """Does its work between the start of the proxy and the start of the run."""

    # ---- events from the proxy ---------------------------------------------------------------------------------------

    def receive(self, event: Any) -> None:
        node = self.node
        if isinstance(event, StartTraining):
            self.state = "learning"
            node.joined()
            self.publish()
            self.next_update()
        elif isinstance(event, LoadPeerState):
            self.load_peer_state(event)
        elif isinstance(event, CaptureTrainingState):
            if self.state == "hung":
                self._capture = event
                return
            node.parts["parameters"][:] = self.vector
            node.parts["slot"][:] = self.slot
            captured = StateCaptured(
                state_id=event.state_id,
                version=self.version,
                extra_state=self.extra_state(),
            )
            node.do(node.protocol.on_state_captured(captured, node.cluster.now))
        elif isinstance(event, NextSnapshotBuffer):
            node.buffers[event.buffer][:] = np.nan  # a learner may write it from now on
            self._lent.append(event.buffer)
            if self._changed:
                self.look_soon()
        elif isinstance(event, ApplyAveragingDelta):
            self.deltas.append(event)
            self.look_soon()
        elif isinstance(event, ClusterView):
            self.view = event
            self.staleness_limit.set_eligible(event.eligible)
            self.look_soon()
        elif isinstance(event, LeftRun | ExitWithError):
            self.state = "drained"
            node.ended(event)

    def load_peer_state(self, event: LoadPeerState) -> None:
        """Copies another node's state, before its first update or after its own has become outdated or implausible."""
        node = self.node
        if self.state in ("finished", "drained"):
            return
        before = node.effective()
        self.dropped += len(self.take_deltas())
        self.vector[:] = node.parts["parameters"]
        self.slot[:] = node.parts["slot"]
        self.version = max(self.version, event.version)
        if node.learns:
            node.cluster.ledger.moved(self.vector - before)
        node.cluster.state_loads.append((node.cluster.now, node.rank))
        node.do(node.protocol.on_state_loaded(node.cluster.now))
        if node.learns:
            self.publish(waiting=True)

    def look_soon(self) -> None:
        if self.state in IDLE:
            self.node.cluster.later(self.node.cluster.mail_s, self.when_idle, self.node)

    # ---- the loop ----------------------------------------------------------------------------------------------------

    def next_update(self) -> None:
        cluster = self.node.cluster
        self.due_at = cluster.now + self.period_s * cluster.rng.uniform(0.7, 1.3)
        cluster.at(self.due_at, self.update, self.node)

    def update(self) -> None:
        """Completes an optimiser step."""
        if self.state != "learning":
            return
        self.move()
        self.updates += 1
        self.apply_and_publish(waiting=False)
        self.proceed()

    def move(self) -> None:
        """Makes an optimiser step."""
        cluster = self.node.cluster
        noise = cluster.noise(self.drift)
        self.vector += noise
        cluster.ledger.moved(noise)
        self.position += 1
        self.version += 1
        self.staleness_max = max(self.staleness_max, self.staleness_limit.staleness(self.position))

    def take_deltas(self) -> list[ApplyAveragingDelta]:
        taken, self.deltas = self.deltas, []
        if taken:
            self.applied_through = taken[-1].sequence
        return taken

    def apply_and_publish(self, waiting: bool) -> None:
        for delta in self.take_deltas():
            self.vector += self.node.protocol.buffers[delta.buffer]
            self.staleness_limit.record_delta(delta.rank, delta.peer_version, self.position)
            self.applied.append(delta)
        self.publish(waiting)

    def publish(self, waiting: bool = False) -> None:
        """Publishes now, or as soon as it is idle and has a buffer."""
        node, cluster = self.node, self.node.cluster
        self._changed = not self._lent
        if self._changed:
            return
        buffer = self._lent.popleft()
        node.buffers[buffer][:] = self.vector
        count = min(node.episodes, RETURNS if self.view is None else self.view.return_share)
        of_return = [] if cluster.target_return is None else [MetricMean(node.return_mean, count)]
        episodes = EpisodeMeans(node.return_mean, count, (*of_return, *node.metrics), node.crashes)
        env_steps = self.updates * cluster.steps_per_update
        progress = ProcessProgress(self.updates, env_steps, episodes, self.learns, self.extremes)
        published = SnapshotPublished(
            version=self.version,
            applied_through=self.applied_through,
            progress=progress,
            waiting=waiting,
            magnitudes=self.magnitudes,
        )
        self.magnitudes = NO_MAGNITUDES
        node.published(self.vector.copy(), published)
        node.do(node.protocol.on_published(published, buffer, cluster.now))

    def when_idle(self) -> None:
        if self.state == "stale":
            self.apply_and_publish(waiting=True)
            self.proceed()
        elif self.state == "finished":
            if self.deltas or self._changed:
                self.apply_and_publish(waiting=True)
            self.say_finished()

    def proceed(self) -> None:
        """Decides between two updates whether the learner finishes, waits or continues."""
        node, now = self.node, self.node.cluster.now
        reason = self.finish_reason or (self.view.finish_reason if self.view is not None else "")
        if reason:
            self.finish(reason)
            return
        forced = self.staleness_limit.forced
        until = self.staleness_limit.ask(self.position, now)
        if until is not None:
            self.check_patience(forced=False)
            if self.state != "stale" or self.due_at < until:
                self.begin_wait(until)
            self.report_waiting(True)
            return
        if self.staleness_limit.forced > forced:
            node.cluster.forced.append((now, node.rank, self.staleness_limit.waited_for))
            self.check_patience(forced=True)
        self.end_wait()
        self.state = "learning"
        self.next_update()

    def begin_wait(self, until: float) -> None:
        self.state = "stale"
        self._wait_began = self.node.cluster.now
        self.due_at = until
        self.node.cluster.at(until, self.when_idle, self.node)

    def check_patience(self, *, forced: bool) -> None:
        node = self.node
        periods = {rank: node.period_of(rank) for rank in self.staleness_limit.waited_for}
        node.cluster.patience.waits(node.process, periods, node.cluster.now, forced=forced)

    def finish(self, reason: str) -> None:
        self.end_wait()
        self.state = "finished"
        self._reason = reason
        self.apply_and_publish(waiting=True)
        self.say_finished()

    def say_finished(self) -> None:
        """Tells the proxy that it has finished, after the last snapshot."""
        if self._reason and not self._changed:
            reason, self._reason = self._reason, ""
            self.node.do(self.node.protocol.on_finished(reason, self.node.cluster.now))

    def end_wait(self) -> None:
        if self.state == "stale":
            now = self.node.cluster.now
            self.longest_wait_s = max(self.longest_wait_s, now - self._wait_began)
            self.report_waiting(False)

    def report_waiting(self, is_waiting: bool) -> None:
        """Tells the proxy whether the learner waits for fresh parameters."""
        if is_waiting is not self.reported_waiting:
            self.reported_waiting = is_waiting
            self.node.do(self.node.protocol.on_waiting(is_waiting, self.node.cluster.now))

    # ---- faults ------------------------------------------------------------------------------------------------------

    def hang(self) -> None:
        """Stops updates and answers; the proxy continues."""
        if self.state in ("learning", "stale"):
            self.end_wait()
            self.state = "hung"

    def wake(self) -> None:
        if self.state == "hung":
            self.state = "learning"
            self.next_update()
            if self._capture is not None:
                event, self._capture = self._capture, None
                self.receive(event)
