"""Lists every entry of the training state besides the algorithm's tensors.

To make a further number survive a resume, add a line to ``training_state``. With ``Scope.RUN``, it also reaches a node
that joins late. It travels only when a node copies a state, never in averaging, so the values of running nodes may
differ. An algorithm calls ``Algorithm.keep`` instead.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any

from pydantic import Field

from zpala.averaging.connection import Connection
from zpala.experience.progress import Progress
from zpala.experience.strategies.strategy import Way
from zpala.gossip.arguments import History
from zpala.gossip.events import RunRecord
from zpala.gossip.messages import STEPS_MAX, Decision
from zpala.node.callbacks import Callbacks
from zpala.node.reporting.metrics import Report
from zpala.node.state.environment_states import WRAPPERS, SimulatorStates
from zpala.node.state.training_state import Scope, TrainingState
from zpala.rl.learning.algorithm import Algorithm

Count = Annotated[int, Field(ge=0, le=STEPS_MAX)]


def training_state(
    algorithm: Algorithm, way: Way, report: Report, callbacks: Callbacks, simulators: SimulatorStates, run: RunState
) -> TrainingState:
    state = TrainingState(algorithm)
    state.add_attribute("optimizer_steps", Scope.RUN, algorithm.optimizer, "steps", Count)
    state.add("marks", Scope.RUN if way.SHARES_STEPS else Scope.NODE, way.marks, way.load_marks)
    state.add("reward_scale", Scope.RUN, simulators.reward_scale, simulators.load_reward_scale)
    state.add(WRAPPERS, Scope.RUN_FILES, simulators.state, simulators.load_state)
    state.add("run", Scope.RUN_FILES, run.state, run.load_state)
    state.add("callbacks", Scope.RUN_FILES, lambda: callbacks.state, callbacks.load_state)
    state.add("progress", Scope.NODE, way.progress.state, way.progress.load_state)
    state.add("report", Scope.NODE, lambda: report.state(time.monotonic()), report.load_state)
    state.on_adoption.append(way.adopted)
    return state


class RunState:
    """Keeps what the protocol knows of the run: its id, the model's version, the counts and the callbacks' decision.

    A checkpoint's become the ``history`` from which the ``connection`` is made. Live peers spread them by themselves.
    """

    connection: Connection

    def __init__(self, progress: Progress, callbacks: Callbacks) -> None:
        self.history = History()
        self._progress = progress
        self._callbacks = callbacks

    def state(self) -> dict[str, Any]:
        connection = self.connection
        run = connection.record
        counts = []
        if run is not None:
            # The proxy's count for this process is as old as the last snapshot.
            this_process = (run.rank, run.incarnation)
            counts = [list(count) for count in run.counts if count[:2] != this_process]
            counts.append([*this_process, self._progress.env_steps - run.reaped_env_steps])
        nonce = "" if run is None else run.run_id.hex()
        return {"nonce": nonce, "version": connection.version, "counts": counts, "decision": connection.decision}

    def load_state(self, state: Mapping[str, Any]) -> None:
        resumed = None
        if "nonce" in state:  # The weights of another run bring only a version.
            counts = tuple((rank, incarnation, steps) for rank, incarnation, steps in state["counts"])
            decision = self._callbacks.resume_decision(Decision(*state["decision"]))
            run_id = bytes.fromhex(state["nonce"])
            resumed = RunRecord(run_id=run_id, rank=0, incarnation=0, counts=counts, decision=decision)
        self.history = History(version=int(state["version"]), resumed=resumed)

    def rename(self, run_id: bytes) -> None:
        """Continues the run that the nodes of a meeting have agreed on."""
        record = self.history.resumed or RunRecord(run_id=run_id, rank=0, incarnation=0, counts=())
        self.history = replace(self.history, resumed=replace(record, run_id=run_id))
