"""A simulated learner that collects each batch together with its peers, as ``node/shared_batch.py`` does."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from tests.sim.learner import Learner
from zpala.gossip.events import AdoptState, PartArrived, View
from zpala.gossip.messages import PartId
from zpala.gossip.rounds import PART_AGE_MAX, Rounds
from zpala.gossip.snapshots import Vector

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

STEPS_PER_NODE = 12  # The batch has this many steps for every node of the cluster.
SHORTEST = 2
LEARNING_STEPS = 3  # An update takes as long as this many steps of the simulator.
STEP_BYTES = 8


class RoundLearner(Learner):
    """A node with one simulator, whose steps are unique integers. A round among equal nodes takes ``period_s``.

    Attributes:
        made: The steps that have been in this node's parts.
        learned: The steps that this node has learned from.
        batch_sizes: The number of steps in each update.
        timeouts: The number of rounds in which it gave up waiting for parts.
    """

    def __init__(self, node: SimulatedNode, start: Vector, period_s: float, drift: float) -> None:
        super().__init__(node, start, period_s, drift)
        self.batch = STEPS_PER_NODE * node.cluster.size
        self.rounds = Rounds(node.rank, 1, self.batch, SHORTEST)
        self.made: list[int] = []
        self.learned: set[int] = set()
        self.batch_sizes: list[int] = []
        self.timeouts = 0
        self._collected = 0
        self._closed = -1
        self._closed_at = 0.0
        self._learning_left = 0
        self._adoption: AdoptState | None = None  # It waits for the end of an update or of a hang.

    @property
    def step_s(self) -> float:
        return self.period_s / (STEPS_PER_NODE + LEARNING_STEPS)

    def receive(self, event: Any) -> None:
        if isinstance(event, PartArrived):
            self.rounds.add(event.part, event.columns, np.frombuffer(event.data, np.int64))
        elif isinstance(event, AdoptState) and (self._learning_left or self.state == "hung"):
            self._adoption = event
        else:
            super().receive(event)

    def take_view(self, view: View) -> None:
        super().take_view(view)
        self.rounds.set_peers(dict(view.rounds), view.live - view.neighbours_live)

    def update(self) -> None:
        """Ends a step of the simulator, or a part of an update."""
        if self.state != "learning":
            return
        if not self._learning_left:
            self._simulate()
            is_over = self.finish_reason or (self.view is not None and self.view.finish_reason)
            if is_over and not self._learning_left:
                self.proceed()
            else:
                self.next_update()
            return
        self._learning_left -= 1
        if self._learning_left:
            self.next_update()
            return
        self.move()
        self.updates += 1
        self._adopt_if_waiting()
        self.apply_and_publish(waiting=False)
        self.proceed()

    def _adopt_if_waiting(self) -> None:
        if self._adoption is not None:
            adoption, self._adoption = self._adoption, None
            self.adopt(adoption)

    def _simulate(self) -> None:
        node, rounds = self.node, self.rounds
        now = node.cluster.now
        self._adopt_if_waiting()
        if self.deltas or self._changed:
            self.apply_and_publish(waiting=False)
        rounds.begin(self.version)
        self._collected = min(self._collected + 1, self.batch)
        if self._closed < rounds.number:
            if (news := rounds.news(self._collected)) is not None:
                node.do(node.protocol.on_round(news, now))
            if self._collected == self.batch or rounds.is_due(self._collected):
                self._close()
        elif self.view is not None and self.view.complete_round == rounds.number:
            self._learn()
        elif now >= self._closed_at + node.cluster.settings.exchange_timeout_s:
            self.timeouts += 1
            self._learn()

    def _close(self) -> None:
        node = self.node
        first = (node.incarnation * 1000 + node.rank) * 10**7 + len(self.made)
        steps = np.arange(first, first + self._collected, dtype=np.int64)
        self.made += steps.tolist()
        self._collected = 0
        self._closed, self._closed_at = self.rounds.number, node.cluster.now
        self.rounds.add(PartId(self._closed, node.rank), 1, steps)
        node.do(node.protocol.on_part_closed(self._closed, steps.tobytes(), node.cluster.now))

    def _learn(self) -> None:
        cluster = self.node.cluster
        batch = self.rounds.take_batch()
        steps = [step for _, part in batch for step in part.tolist()]
        if len(steps) > len(set(steps) - self.learned):
            cluster.violations.append(f"{cluster.now:.3f}: node {self.node.rank} learns from a step twice")
        if any(not 0 <= self.version - part.number <= PART_AGE_MAX for part, _ in batch):
            cluster.violations.append(
                f"{cluster.now:.3f}: node {self.node.rank} at version {self.version} learns from {batch}"
            )
        self.learned.update(steps)
        self.batch_sizes.append(len(steps))
        self._learning_left = LEARNING_STEPS
