"""Connects the training loop and its strategy to the peers."""

from zpala.averaging.connection import GossipConnection
from zpala.experience.log import ExperienceLog
from zpala.gossip import messages
from zpala.gossip.events import ClusterView
from zpala.gossip.settings import DRAIN_S
from zpala.node.loop.updates import Updater
from zpala.system.wait_notices import waiting_for


class NodeGossipLink:
    """Implements ``GossipLink``, through which an experience-sharing strategy reaches the peers.

    It forwards calls to ``connection``, and adds this node's training progress to them.
    """

    def __init__(self, connection: GossipConnection, log: ExperienceLog, updates: Updater) -> None:
        self.connection = connection
        self.strategy = log.strategy
        self.applied = connection.applied
        self.offer = connection.report_round
        self.copy_leader = connection.copy_leader
        self.keep_state = connection.keep_state
        self._log = log
        self._updates = updates
        self._report = updates.report
        # The progress is cached, because computing it at every step slows fast environments.
        self._reported = messages.ProcessProgress()

    @property
    def view(self) -> ClusterView:
        return self.connection.view

    def average_between_updates(self) -> None:
        """Averages with peers. After ``gossip.max_staleness`` updates without a peer's parameters, it blocks."""
        with self._report.timed("gossip"):
            self.strategy.poll(self)
            self._report.averaged(staleness=self.connection.sync(self._refresh()))
        self.strategy.count(self.view)

    def serve(self) -> None:
        self.connection.serve(self._refresh(), self.strategy.progress.open_env_steps)
        self.strategy.poll(self)

    def drain(self, reason: str) -> None:
        self._updates.algorithm.optimizer.delay_steps(False)
        self.connection.drain(reason, self._refresh(), DRAIN_S + 5.0)

    def average(self) -> None:
        self._report_magnitudes()
        self.connection.average(self._reported)

    def add_arrived_deltas(self) -> None:
        with self._report.timed("gossip"):
            self.connection.add_arrived_deltas()

    def may_save(self) -> bool:
        """Returns whether the model is plausible enough for a checkpoint, once its last update has been judged."""
        if not self.view.verdict.is_faulty:
            self._report_magnitudes()
            self.connection.await_verdict(self._reported)
        return not self.view.verdict.is_faulty

    def listen(self, wait_s: float) -> None:
        with self._report.timed("gossip"):
            self._report_magnitudes()
            self.connection.poll(self._reported, wait_s)
            if self._log.has_room and self.connection.confirm_steps():
                self._log.receive()
        self.strategy.count(self.view)

    def catch_up(self) -> None:
        with waiting_for("the steps of the other nodes"):
            self.connection.catch_up()
        self.connection.confirm_steps()

    def updated(self, version: int) -> None:
        self.connection.updated(version)

    def _report_magnitudes(self) -> None:
        self.connection.measured(self._updates.take_magnitudes())

    def _refresh(self) -> messages.ProcessProgress:
        self._report_magnitudes()
        updates = self._updates
        updates.has_peers = self.view.live > 0
        updates.algorithm.network.inputs.limit = self.view.observation_limit
        progress = self.strategy.progress
        episodes = self._report.episode_means(self.view.return_share)
        learns = not (updates.lacks_steps or self.strategy.follows)
        # Peers compare and average by the update, so each of a node's several steps per rollout counts as one.
        count = progress.updates * updates.algorithm.steps_per_update
        self._reported = messages.ProcessProgress(count, progress.env_steps, episodes, learns, updates.extremes)
        return self._reported
