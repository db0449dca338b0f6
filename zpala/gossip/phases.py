"""The state machine of a node: its phases, and all transitions between them.

A node is in exactly one ``Phase``, and reports it to its peers in every heartbeat. The other
modules detect a ``PhaseTrigger`` and pass it to ``LocalNodeState.fire``, which looks the next phase up in
``TRANSITIONS``. Nothing else changes the phase. A trigger that the current phase doesn't list is
ignored, because the learner's replies and the peers' messages may arrive late.

The usual path is WAITING, JOINING, RUNNING, FINISHED, DRAINED, LEAVING. The one node that starts
the run skips JOINING.

The end of the run
------------------
A node in a ``COMMITTED`` phase sets its ``finish_reason`` when the budget or the targets are reached, or when an
``ACTIVE`` peer reports a reason. The phase doesn't change yet: the learner completes its update, and then
LEARNER_FINISHED fires. Finished nodes average until their parameters have converged, which is called the *drain*.

A node that joins while the run ends
------------------------------------
Finished nodes are still ``ACTIVE``, so the new node finds their run, and loads a neighbour's state.
They don't fire ALL_DRAINED while they know of a neighbour that is ``COPYING``. Then one of two
things happens:

* The transfer completes. The node is RUNNING, takes the ``finish_reason`` from its peers' next
  heartbeat, and drains with them. DRAINED neighbours return to FINISHED until their parameters
  have converged again.
* The peers leave first: by DRAIN_TIMEOUT, or before they have learned that the node is JOINING.
  DONORS_LOST takes the node back to WAITING. If a peer has reported a ``finish_reason``, END_MISSED
  follows, and the node ends without training.

If the donors were stopped or have died instead, the node waits for the run to come back. It starts
no new run in its place, unless nothing is lost by that; see ``Startup._may_start``.

Adding a phase
--------------
Add it to ``Phase``, to ``TRANSITIONS`` and to the sets below whose description it meets. Fire its
triggers in the module that detects them. Every transition resets ``since``, from which timeouts
count. ``codec.VERSION`` stays, because a phase travels as a string, and nodes with different code
reject each other. ``python -m tests.pages.reference`` redraws the manual's diagram.
"""

from enum import Enum, StrEnum


class Phase(StrEnum):
    """The stage of a node's lifecycle. The values appear in messages and metrics."""

    WAITING = "waiting"  # It has no run yet, and waits for other nodes.
    JOINING = "joining"  # It loads a peer's state, before its learner starts.
    RUNNING = "running"  # It learns and averages.
    REJOINING = "rejoining"  # It downloads a peer's state, while its learner continues without averaging.
    FINISHED = "finished"  # It has stopped learning, but still averages.
    DRAINED = "drained"  # Its parameters have converged to its neighbours'. It waits for the other nodes.
    STOPPING = "stopping"  # It completes its current exchange, and begins no other.
    LEAVING = "leaving"  # It has sent LEAVE to its peers, and its learner exits normally.
    HALTED = "halted"  # It has sent LEAVE to its peers, and its learner exits with an error.


class PhaseTrigger(Enum):
    """An event that moves a node from one ``Phase`` to another. The values label the arrows of the manual's diagram."""

    # ``startup`` fires these.
    RUN_STARTED = "it has the best model of the waiting nodes, and starts the run"
    RUN_FOUND = "a neighbour is already in a run"
    STATE_LOADED = "the learner has loaded a peer's state"
    DONORS_LOST = "all neighbours in the run have left or died"
    STATE_OUTDATED = "it is outvoted, its model is outdated, or two runs merge"
    COPY_CANCELLED = "no peer can send its state, or the learner has finished"
    # ``shutdown`` fires these.
    END_MISSED = "the run has ended before its model was copied"
    LEARNER_FINISHED = "the run has ended, and the learner has made its last update"
    CONVERGED = "all neighbours have finished, with nearly its parameters"
    CONVERGENCE_LOST = "a neighbour has other parameters, or has not finished"
    ALL_DRAINED = "all nodes are drained, and no neighbour copies a state"
    DRAIN_TIMEOUT = "the final averaging has timed out"
    STOP_REQUESTED = "this node alone is stopped, for example by a signal"
    EXCHANGE_ENDED = "no exchange is open, or the wait for it has timed out"
    # ``LocalNodeState.fail`` fires this.
    FATAL_ERROR = "it conflicts with a peer's settings, run or rank, is outvoted repeatedly, or has lost its run"


_INTERRUPTIONS = {PhaseTrigger.STOP_REQUESTED: Phase.STOPPING, PhaseTrigger.FATAL_ERROR: Phase.HALTED}

TRANSITIONS: dict[Phase, dict[PhaseTrigger, Phase]] = {
    Phase.WAITING: {
        PhaseTrigger.RUN_STARTED: Phase.RUNNING,
        PhaseTrigger.RUN_FOUND: Phase.JOINING,
        PhaseTrigger.END_MISSED: Phase.STOPPING,
        **_INTERRUPTIONS,
    },
    Phase.JOINING: {
        PhaseTrigger.STATE_LOADED: Phase.RUNNING,
        PhaseTrigger.DONORS_LOST: Phase.WAITING,
        **_INTERRUPTIONS,
    },
    Phase.RUNNING: {
        PhaseTrigger.LEARNER_FINISHED: Phase.FINISHED,
        PhaseTrigger.STATE_OUTDATED: Phase.REJOINING,
        **_INTERRUPTIONS,
    },
    Phase.REJOINING: {
        PhaseTrigger.STATE_LOADED: Phase.RUNNING,
        PhaseTrigger.COPY_CANCELLED: Phase.RUNNING,
        **_INTERRUPTIONS,
    },
    Phase.FINISHED: {
        PhaseTrigger.CONVERGED: Phase.DRAINED,
        PhaseTrigger.DRAIN_TIMEOUT: Phase.STOPPING,
        **_INTERRUPTIONS,
    },
    Phase.DRAINED: {
        PhaseTrigger.ALL_DRAINED: Phase.LEAVING,
        PhaseTrigger.CONVERGENCE_LOST: Phase.FINISHED,
        PhaseTrigger.DRAIN_TIMEOUT: Phase.STOPPING,
        **_INTERRUPTIONS,
    },
    Phase.STOPPING: {
        PhaseTrigger.EXCHANGE_ENDED: Phase.LEAVING,
        PhaseTrigger.FATAL_ERROR: Phase.HALTED,
    },
    Phase.LEAVING: {},
    Phase.HALTED: {},
}

# The node learns and averages. Other modules test for these sets, so that a new phase needs no change there.
LEARNING = frozenset({Phase.RUNNING})
# The node takes part in the drain.
ENDED = frozenset({Phase.FINISHED, Phase.DRAINED})
# The node averages, and sends its state to nodes that join.
ACTIVE = ENDED | LEARNING
# The node has started or joined a run, and has that run's model. A configuration mismatch with a peer then causes a
# warning instead of FATAL_ERROR.
COMMITTED = ACTIVE | {Phase.REJOINING, Phase.STOPPING}
# The node downloads a peer's state.
COPYING = frozenset({Phase.JOINING, Phase.REJOINING})
# The node declines exchanges, and distant nodes no longer count it as live.
EXITING = frozenset({Phase.STOPPING, Phase.LEAVING, Phase.HALTED})
# The node has left the run.
FINAL = frozenset({Phase.LEAVING, Phase.HALTED})
