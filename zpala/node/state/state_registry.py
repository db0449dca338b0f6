"""Lists every entry of the training state besides the algorithm's tensors.

To make another value survive a resume, add a line to ``training_state``. With ``LoadScope.RUN``, the value also
reaches a node that joins late. Entries are sent only in a state transfer, never in averaging, so running nodes may have
different values. An algorithm calls ``Algorithm.keep`` instead.
"""

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any

from pydantic import Field, TypeAdapter

from zpala.averaging.connection import GossipConnection
from zpala.experience.progress_counters import ProgressCounters
from zpala.experience.strategies.strategy import Strategy
from zpala.gossip.events import RunStepCounts
from zpala.gossip.messages import STEPS_MAX, EnvArgsUpdate, Seconds, VerdictState
from zpala.gossip.protocol_arguments import PriorTraining
from zpala.node.callbacks import CallbackRunner
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.state.env_wrapper_states import WRAPPERS, EnvWrapperStates
from zpala.node.state.training_state import LoadScope, TrainingState
from zpala.rl.learning.algorithm import Algorithm

Count = Annotated[int, Field(ge=0, le=STEPS_MAX)]


def training_state(
    algorithm: Algorithm,
    strategy: Strategy,
    report: MetricsAggregator,
    callbacks: CallbackRunner,
    simulators: EnvWrapperStates,
    run: SavedGossipState,
) -> TrainingState:
    state = TrainingState(algorithm)
    state.add_attribute("optimizer_steps", LoadScope.RUN, algorithm.optimizer, "steps", Count)
    state.add(
        "marks", LoadScope.RUN if strategy.SHARES_STEPS else LoadScope.NODE, strategy.offsets, strategy.load_offsets
    )
    state.add("reward_scale", LoadScope.RUN, simulators.reward_scale, simulators.load_reward_scale)
    _add_time(state, "cluster_time_s", strategy.progress, "training_s")
    _add_time(state, "cluster_start_s", strategy.progress, "starting_s")
    state.add_attribute("returns_differ", LoadScope.RUN, report.learning_check, "returns_differ", bool)
    state.add(WRAPPERS, LoadScope.RUN_FILES, simulators.state, simulators.load_state)
    state.add("run", LoadScope.RUN_FILES, run.state, run.load_state)
    state.add("callbacks", LoadScope.RUN_FILES, lambda: callbacks.state, callbacks.load_state)
    state.add("progress", LoadScope.NODE, strategy.progress.state, strategy.progress.load_state)
    state.add("report", LoadScope.NODE, lambda: report.state(time.monotonic()), report.load_state)
    state.on_load.append(strategy.state_loaded)
    return state


def _add_time(state: TrainingState, name: str, progress: ProgressCounters, field: str) -> None:
    """Adds a ``field`` of the run's time to checkpoints. A state transfer leaves it out, because peers gossip it."""

    def load(seconds: object) -> None:
        progress.time = progress.time._replace(**{field: TypeAdapter(Seconds).validate_python(seconds)})

    state.add(name, LoadScope.RUN_FILES, lambda: getattr(progress.time, field), load)


class SavedGossipState:
    """Saves and loads the gossip protocol's state: run id, model version, step counts and environment arguments.

    The values from a checkpoint go into the attribute ``history``, from which the node builds its gossip connection.
    The training state that is copied to a peer needn't include them, because live peers gossip them.
    """

    connection: GossipConnection

    def __init__(self, progress: ProgressCounters, callbacks: CallbackRunner) -> None:
        self.history = PriorTraining()
        self._progress = progress
        self._callbacks = callbacks

    def state(self) -> dict[str, Any]:
        connection = self.connection
        run = connection.run_counts
        counts = []
        if run is not None:
            # The proxy's count for this process is as old as the last snapshot.
            this_process = (run.rank, run.incarnation)
            counts = [list(count) for count in run.counts if count[:2] != this_process]
            counts.append([*this_process, self._progress.env_steps - run.reaped_env_steps])
        nonce = "" if run is None else run.run_id.hex()
        return {
            "nonce": nonce,
            "version": connection.version,
            "counts": counts,
            "decision": connection.decision,
            "largest_step": connection.view.largest_step,
            "is_disputed": connection.view.verdict.state is VerdictState.DISPUTED,
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        resumed = None
        if "nonce" in state:  # The weights of another run come with only a version.
            counts = tuple((rank, incarnation, steps) for rank, incarnation, steps in state["counts"])
            decision = self._callbacks.resume_decision(EnvArgsUpdate(*state["decision"]))
            run_id = bytes.fromhex(state["nonce"])
            resumed = RunStepCounts(run_id=run_id, rank=0, incarnation=0, counts=counts, decision=decision)
        self.history = PriorTraining(
            version=int(state["version"]),
            resumed=resumed,
            largest_step=float(state.get("largest_step", 0.0)),
            is_disputed=bool(state.get("is_disputed")),
        )

    def rename(self, run_id: bytes) -> None:
        """Replaces the checkpoint's run id, if any, by ``run_id``, which all nodes of the rendezvous share."""
        run_counts = self.history.resumed or RunStepCounts(run_id=run_id, rank=0, incarnation=0, counts=())
        self.history = replace(self.history, resumed=replace(run_counts, run_id=run_id))
