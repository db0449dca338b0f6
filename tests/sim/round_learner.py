"""A simulated learner that collects a rollout, and then makes several optimiser steps in a round with its peers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.learner import Learner
from zpala.gossip.events import View
from zpala.gossip.rounds import AHEAD_SHARE, FILL_MIN, Rounds, joining_limit_s
from zpala.gossip.snapshots import Vector

if TYPE_CHECKING:
    from tests.sim.node import SimulatedNode

ROLLOUT_STEPS = 12
OPTIMIZER_STEPS = 6  # of a round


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
        self._steps_left = 0  # optimiser steps of the current round
        self._waits_until = 0.0  # for peers, at the beginning or the end of a round
        self._round_began = 0.0

    @property
    def step_s(self) -> float:
        return self.period_s / (ROLLOUT_STEPS + OPTIMIZER_STEPS)

    def take_view(self, view: View) -> None:
        self.rounds.view(dict(view.rounds))
        self.gate.view(self.rounds.partners())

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
        cluster = self.node.cluster
        waits = self.rounds.late() if self._steps_left else self.rounds.is_ahead()
        if waits and cluster.now < self._waits_until:
            if self.state != "gate":
                self.enter_gate(self._waits_until)
            return
        self._waits_until = 0.0
        super().proceed()

    def check_patience(self, *, forced: bool) -> None:
        """Ends the lock for this round after a wait that has reached its limit, as ``Connection.average`` does."""
        if forced:
            self.rounds.end()
            self._announce()

    def _simulate(self) -> None:
        self.collected += 1
        self._rollout_steps += 1
        needed = FILL_MIN * ROLLOUT_STEPS if self.rounds.is_called() else ROLLOUT_STEPS
        if self._rollout_steps < needed:
            return
        self._steps_left = OPTIMIZER_STEPS
        self._waits_until = self.node.cluster.now + joining_limit_s(self._rollout_steps * self.step_s, ROLLOUT_STEPS)
        self._rollout_steps = 0
        self._round_began = self.node.cluster.now
        self.rounds.begin()
        self._announce()

    def _optimize(self) -> None:
        self.move()
        self.shared_steps += bool(self.rounds.partners())
        self._steps_left -= 1
        if not self._steps_left:
            self.updates += 1
            now = self.node.cluster.now
            self._waits_until = now + AHEAD_SHARE * (now - self._round_began)
            self.rounds.end()
            self._announce()

    def _announce(self) -> None:
        self.gate.view(self.rounds.partners())
        self.node.do(self.node.protocol.on_round(self.rounds.own, self.node.cluster.now))
