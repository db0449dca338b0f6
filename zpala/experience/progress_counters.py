"""The counters of a node's progress, which schedules, the budget, metrics and checkpoints all read."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(slots=True)
class ProgressCounters:
    """Counts env_steps and learning updates. ``earlier_*`` are the counts from before a resume."""

    budget: int  # ``run.total_env_steps``
    cluster_env_steps: int = 0  # the env_steps of all nodes and processes, as far as this node knows
    learned: int = 0  # the env_steps that this node's model has learned from
    updates: int = 0  # the updates of this process
    env_steps: int = 0  # this process's env_steps that an update has consumed, here or on a peer
    open_env_steps: int = 0  # this process's env_steps that are not consumed yet; an estimate in lock step
    earlier_updates: int = 0  # the updates of the earlier processes that this one resumes
    earlier_env_steps: int = 0

    @property
    def fraction(self) -> float:
        """The fraction of ``run.total_env_steps`` that all nodes together have completed, at most 1."""
        return min(self.cluster_env_steps / self.budget, 1.0)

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
