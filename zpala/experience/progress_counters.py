"""The counters of a node's progress, which schedules, the budget, metrics and checkpoints all read."""

from collections.abc import Mapping
from dataclasses import dataclass

from zpala.gossip.budget import Budget
from zpala.gossip.messages import NO_TIME, STEPS_MAX, RunTime

ESTIMATE_FRACTION = 0.1  # The speed before this share of a budget in time says too little about the whole run.


@dataclass(slots=True)
class ProgressCounters:
    """Counts env_steps and learning updates. ``earlier_*`` are the counts from before a resume."""

    budget: Budget
    cluster_env_steps: int = 0  # the env_steps of all nodes and processes, as far as this node knows
    time: RunTime = NO_TIME  # the run's time, as of the last heartbeat
    learned: int = 0  # the env_steps that this node's model has learned from
    updates: int = 0  # the updates of this process
    env_steps: int = 0  # this process's env_steps that an update has consumed, here or on a peer
    open_env_steps: int = 0  # this process's env_steps that are not consumed yet; an estimate in lock step
    earlier_updates: int = 0  # the updates of the earlier processes that this one resumes
    earlier_env_steps: int = 0

    @property
    def fraction(self) -> float:
        """The fraction of the budget that all nodes together have used, at most 1."""
        return self.budget.fraction(self.cluster_env_steps, self.time)

    @property
    def expected_env_steps(self) -> int:
        """The env_steps of the whole run. With a budget in time, it is an estimate, and too high at first."""
        limit = self.budget.env_steps or STEPS_MAX
        if self.budget.time_s is None or not self.cluster_env_steps or (fraction := self.fraction) < ESTIMATE_FRACTION:
            return limit
        return min(limit, round((self.cluster_env_steps + self.open_env_steps) / fraction))

    @property
    def node_updates(self) -> int:
        return self.earlier_updates + self.updates

    @property
    def node_env_steps(self) -> int:
        return self.earlier_env_steps + self.env_steps

    def state(self) -> dict[str, int]:
        return {"updates": self.node_updates, "env_steps": self.node_env_steps}

    def load_state(self, state: Mapping[str, int]) -> None:
        self.earlier_updates = int(state["updates"])
        self.earlier_env_steps = int(state["env_steps"])
