"""The clock of a run, on which all nodes agree without comparing their own clocks. It runs in the proxy thread.

Each node adds the time that passes while it learns to its ``RunTime``, and reports the sum to its peers. Merging takes
the maximum. A report is never ahead of its sender, so messages may be late, lost or duplicated, and all nodes follow
the one whose clock is the fastest. No time passes while no node learns.

The time belongs to the model. The node that starts or resumes the run continues from its checkpoint, and adds the
duration of its own start. A node that joins takes the time of its peers, whatever its checkpoint says.
"""

from zpala.gossip.membership import LocalNodeState, Member
from zpala.gossip.messages import NO_TIME, RunTime
from zpala.gossip.phases import LEARNING, Phase
from zpala.gossip.protocol_arguments import StopConditions

# A start uses at most this share of the time that is left, so that a slow start never leaves a run without training.
START_SHARE_MAX = 0.5


class RunClock:
    """Keeps ``LocalNodeState.time`` up to date. ``resumed`` is the time of this node's checkpoint."""

    def __init__(self, node: LocalNodeState, goal: StopConditions, resumed: RunTime) -> None:
        self._node = node
        self._goal = goal
        self._resumed = node.time = resumed

    def start_run(self, now: float) -> None:
        """Sets the time with which this node starts or resumes the run."""
        goal = self._goal
        start_s = 0.0
        if goal.budget.time_s is not None and goal.command_started_at is not None:
            limit_s = START_SHARE_MAX * goal.budget.time_left_s(self._resumed)
            start_s = min(max(0.0, now - goal.command_started_at), limit_s)
        self._node.time = self._resumed._replace(starting_s=self._resumed.starting_s + start_s)

    def join_run(self) -> None:
        """Replaces this node's time by that of the peers whose run it is joining."""
        self._node.time = NO_TIME
        for member in self._node.members:
            if member.live:
                self.merge(member)

    def merge(self, member: Member) -> None:
        node = self._node
        if node.run_id and member.run_id == node.run_id:
            node.time = RunTime._make(map(max, node.time, member.reported_state.time, strict=True))

    def advance(self, seconds: float) -> None:
        """Counts the ``seconds`` since the last event.

        A gap of more than ``dead_s`` means that this process was suspended. If its peers have trained meanwhile, their
        next heartbeat makes up for the rest.
        """
        node = self._node
        if node.phase in LEARNING or node.phase is Phase.REJOINING:
            training_s = node.time.training_s + min(max(0.0, seconds), node.settings.dead_s)
            node.time = RunTime(training_s, node.time.starting_s)
