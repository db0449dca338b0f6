"""The training loop of PAAC and PALA, which runs in the node's main thread: average, collect, learn."""

import math
import time
from collections.abc import Callable

from zpala.gossip.messages import EndReason
from zpala.node.loop.collectors import Collector
from zpala.node.loop.peer_link import NodeGossipLink
from zpala.node.loop.updates import Updater
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.wait_notices import reminders

# Once a rollout and its update have lasted this long, the node serves peers and reports progress in the middle of them.
LONG_UPDATE_S = 1.0


class _RoundAbandonedError(Exception):
    """Leaves a round before its update, because the run is over or a peer's model has replaced this node's."""


class Learner:
    """Runs the training loop (average with peers, collect a rollout, learn) for any algorithm and sharing strategy.

    ``report_work`` is called after every update, and several times a second during a long rollout or update.
    """

    def __init__(
        self, link: NodeGossipLink, collector: Collector, updates: Updater, report_work: Callable[[], None]
    ) -> None:
        self._link = link
        self._collector = collector
        self._updates = updates
        self._strategy = link.strategy
        self._progress = link.strategy.progress
        self._report_work = report_work
        self._state_loads = 0  # the number of peer states that this node had loaded when the round began
        self._serve_at = math.inf
        self._has_stepped = False  # whether the optimiser has made a step in this round
        updates.algorithm.optimizer.hooks.append(self._after_optimizer_step)

    def train(self, after_round: Callable[[], bool], after_averaging: Callable[[], None]) -> EndReason:
        """Trains until the run is over, and returns the reason.

        ``after_round`` is called after each iteration of collecting and learning, and returns true to end the run.
        ``after_averaging`` follows it once the model is the one with which the node acts next. Before that, the model
        may contain a delayed step without its averaging; see ``node/loop/growing_batch.py``.

        Raises:
            Interrupted: A signal or the memory limit has ended training.
            Error: The loss is not finite, the algorithm ignores action masks, the peers have
                rejected this node, or another thread has failed.
        """
        is_stopped = False
        with reminders(lambda training_s: self._updates.tell_of_long_update()):
            self._link.average_between_updates()
            while not (reason := self._reason_to_end(is_stopped)):
                try:
                    self._collect_and_learn()
                except _RoundAbandonedError:
                    if self._link.view.finish_reason:
                        self._link.average_between_updates()
                        continue
                self._report_work()
                is_stopped = after_round()
                self._link.average_between_updates()
                after_averaging()
        while not self._strategy.try_to_finish(self._link):
            pass  # Each attempt waits for the peers, and the strategy gives up after ``gossip.exchange_timeout_s``.
        if self._progress.env_steps:  # A slow node may not have ended a single round.
            self._progress.open_env_steps = 0
            self._report_work()
        return reason

    def _collect_and_learn(self) -> None:
        self._serve_at = time.monotonic() + LONG_UPDATE_S
        self._has_stepped = False
        self._state_loads = self._link.connection.state_loads
        self._updates.begin(lr_factor=self._strategy.begin_round(self._link))
        rollout, batch = self._collector.collect(self._link, self._while_collecting)
        self._strategy.begin_learning(self._link)
        learning_s = self._updates.learn(rollout)
        self._strategy.commit(batch, self._link, learning_s)

    def _reason_to_end(self, is_stopped: bool) -> EndReason | None:
        if reason := self._link.view.finish_reason:
            return EndReason(reason)
        if is_stopped:
            return EndReason.STOP
        return EndReason.BUDGET if self._progress.fraction >= 1.0 else None

    def _while_collecting(self) -> None:
        self._serve_if_due()
        if self._link.view.finish_reason or self._link.connection.state_loads > self._state_loads:
            raise _RoundAbandonedError

    def _after_optimizer_step(self) -> None:
        self._strategy.stepped(self._link)
        # The first step may be the update's only one, and peers must not get its result before the version counts it.
        # A2C's several steps have all been made by the time of these calls.
        if self._has_stepped and self._updates.algorithm.steps_per_update == 1:
            self._serve_if_due()
        self._has_stepped = True

    def _serve_if_due(self) -> None:
        """Answers the peers' requests and reports progress, in the middle of a long rollout or update."""
        if time.monotonic() >= self._serve_at:
            self._link.serve()
            self._report_work()
            self._serve_at = time.monotonic() + POLL_INTERVAL_S
