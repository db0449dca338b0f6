"""The arguments of ``Protocol``, in groups that belong together."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from zpala.gossip.budget import Budget
from zpala.gossip.events import INHERITED, RunStepCounts
from zpala.gossip.hosts import HostList
from zpala.gossip.messages import NO_MAGNITUDES, NO_TIME, Magnitudes, RunTime
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Vector
from zpala.gossip.topology import Topology
from zpala.gossip.transition_store import TransitionStore

# The buffers hold the learner's next snapshot, the shadow (see ``snapshots``), the shadow's frozen
# predecessor, two deltas, and one snapshot that is being sent.
BUFFERS_MIN = 6


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """Identifies one process of a node; after a restart, the node has another identity."""

    rank: int
    # This number grows with every restart of the node: it is the wall-clock time of the start in
    # nanoseconds, at most 2**63 - 1.
    incarnation: int
    # The run gets this id if this process starts it. Its eight bytes are the time followed by
    # random bytes, so the older of two runs has the smaller id.
    run_id: bytes


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The nodes of a run at its start, and the topology and settings with which they average."""

    hosts: HostList
    topology: Topology
    settings: GossipSettings
    # These settings must be equal on all nodes. The protocol updates the fields "hosts" and
    # "topology graph" when hosts.txt grows.
    config_fingerprint: Mapping[str, str]
    versions: Mapping[str, str] = field(default_factory=dict)  # by package; a peer with others causes a warning
    start_limit_s: float = 0.0  # the longest time that a node may need to start its environments
    store: TransitionStore | None = None  # the transitions of all nodes; None unless the nodes share them
    paced_by_updates: bool = False  # whether ``ExchangeQuota`` paces the exchanges, instead of ``gossip.max_share``
    shares_schedule: bool = True  # whether the learning rate follows the run's progress, instead of each node's own


@dataclass(frozen=True, slots=True)
class StopConditions:
    """The conditions that end a run: its budget, or thresholds for metrics."""

    budget: Budget
    # One threshold for each of ``EpisodeMeans.metrics``. The run ends when every metric's mean over
    # the cluster's last 100 episodes is at least its threshold.
    targets: Sequence[float] = ()
    command_started_at: float | None = None  # If this node starts the run, a budget in time counts from then.


@dataclass(frozen=True, slots=True)
class PriorTraining:
    """The progress that this process starts from, as after a resume. The defaults mean a new model in a new run."""

    version: int = 0  # see ``events``
    # The counts from a checkpoint. The run resumes with their id and env_steps, unless other nodes are already
    # running it.
    resumed: RunStepCounts | None = None
    # Whether the user has asked for a new run. The node then refuses to join a run in which its rank has trained
    # before: that is the old run, which a forgotten node has kept alive.
    starts_anew: bool = False
    magnitudes: Magnitudes = NO_MAGNITUDES  # the sizes of a trained model, to compare it with the others' checkpoints
    largest_step: float = 0.0  # the largest plausible ``Magnitudes.step`` of the run so far
    time: RunTime = NO_TIME
    is_disputed: bool = False  # whether the model has trained apart, because it was unlike its peers

    def may_join(self, run_id: bytes) -> bool:
        """Returns whether the state of the run ``run_id`` may replace this process's state.

        A resumed node stays in its run. A node that has only inherited another run's checkpoint may join any run that
        began with the same checkpoint. The ids of such runs differ only in their first four bytes, the start time.
        """
        if self.resumed is None:
            return True
        if [rank for rank, _, _ in self.resumed.counts] == [INHERITED]:
            return run_id[4:] == self.resumed.run_id[4:]
        return run_id == self.resumed.run_id


@dataclass(frozen=True, slots=True)
class TransferBuffers:
    """The arrays through which copies of the model pass between the learner and the transport."""

    schema: ParameterLayout
    buffers: Sequence[Vector]  # at least ``BUFFERS_MIN`` arrays f32[numel] for snapshots and deltas
    # The vectors of a state transfer: "parameters" first, then the optimiser's vectors. Every node has the same
    # names in the same order.
    state_parts: Mapping[str, Vector]
    extra_bytes_max: int = 0  # the size limit of the extra state; 0 if the state has only these vectors
