"""A simulated learner that collects a rollout, and then makes several optimiser steps in a round with its peers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.learner import Learner
from zpala.gossip.events import View
from zpala.gossip.rounds import Rounds, joining_limit_s
from zpala.gossip.snapshots import Vector

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

ROLLOUT_STEPS = 12  # a node's share of the batch
ROOM = 18  # steps of a full rollout
OPTIMIZER_STEPS = 6  # per round


class RoundLearner(Learner):
    """A step of the simulator and an optimiser step take equally long. ``period_s`` is the mean time of a full rollout with its update.

    Attributes:
        collected: The number of simulator steps so far.
        shared_steps: The number of optimiser steps during which a neighbour learned in the same round.
    """

    def __init__(self, node: SimulatedNode, start: Vector, period_s: float, drift: float) -> None:
        super().__init__(node, start, period_s, drift)
        self.rounds = Rounds()
        self.collected = 0
        self.shared_steps = 0
        self._rollout_steps = 0
        self._full_at = 0.0
        self._steps_left = 0  # optimiser steps of the current round
        self._waits_until = 0.0  # end of the wait for the batch or for peers, at the beginning of a round

    @property
    def step_s(self) -> float:
        return self.period_s / (ROLLOUT_STEPS + OPTIMIZER_STEPS)

    def take_view(self, view: View) -> None:
        self.rounds.set_peers(dict(view.rounds), self.node.cluster.now)
        self._update_eligible()

    def update(self) -> None:
        """Ends a step of the simulator or of the optimiser."""
        if self.state != "learning":
            return
        if self._steps_left:
            self._optimize()
        else:
            self._simulate()
        self.apply_and_publish(waiting=False)
        self.proceed()

    def proceed(self) -> None:
        now = self.node.cluster.now
        if self._rollout_steps == ROOM:
            self._waits_until = self._full_at + self.rounds.patience_s(now)
        if self._rollout_steps and (self.rounds.is_due() or (self._rollout_steps == ROOM and now >= self._waits_until)):
            self._begin_round()
        waits = self._rollout_steps == ROOM or self.rounds.late()
        if waits and now < self._waits_until:
            if self.state != "stale" or self.due_at != self._waits_until:
                self.begin_wait(self._waits_until)
            return
        self._waits_until = 0.0
        super().proceed()

    def check_patience(self, *, forced: bool) -> None:
        """Ends the lock for this round after a wait that has reached its limit, as ``Connection.average`` does."""
        if forced:
            self.rounds.end(self.node.cluster.now)
            self._announce()

    def _simulate(self) -> None:
        self.collected += 1
        self._rollout_steps += 1
        before = self.rounds.current
        self.rounds.collected(self._rollout_steps / ROLLOUT_STEPS)
        if self.rounds.current != before:
            self._announce()
        if self._rollout_steps == ROOM:
            self._full_at = self.node.cluster.now

    def _begin_round(self) -> None:
        self._steps_left = OPTIMIZER_STEPS
        self._waits_until = self.node.cluster.now + joining_limit_s(self._rollout_steps * self.step_s, ROLLOUT_STEPS)
        self._rollout_steps = 0
        self.rounds.begin(self.node.cluster.now)
        self._announce()

    def _optimize(self) -> None:
        self.move()
        self.shared_steps += bool(self.rounds.partners())
        self._steps_left -= 1
        if not self._steps_left:
            self.updates += 1
            self.rounds.end(self.node.cluster.now)
            self._announce()

    def _update_eligible(self) -> None:
        self.staleness_limit.set_eligible(self.rounds.partners() if self.rounds.current.learning else ())

    def _announce(self) -> None:
        self._update_eligible()
        self.node.do(self.node.protocol.on_round(self.rounds.current, self.node.cluster.now))
