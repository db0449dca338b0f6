"""The arguments of ``Protocol``, in groups that belong together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from zpala.gossip.events import RunRecord
from zpala.gossip.hosts import HostList
from zpala.gossip.schema import Schema
from zpala.gossip.settings import GossipSettings
from zpala.gossip.snapshots import Vector
from zpala.gossip.topology import Topology

# The buffers hold the learner's next snapshot, the shadow (see ``snapshots``), the shadow's frozen
# predecessor, two deltas, and one snapshot that is being sent.
BUFFERS_MIN = 6


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies one process of a node.

    Attributes:
        rank: The node's index in ``Cluster.hosts``.
        incarnation: A number that grows with every restart of the node, at most 2**63 - 1. It is
            the wall-clock time of the start in nanoseconds.
        run_id: The id that the run gets if this process starts it. Its eight bytes are the time
            followed by random bytes, so the older of two runs has the smaller id.
    """

    rank: int
    incarnation: int
    run_id: bytes


@dataclass(frozen=True, slots=True)
class Cluster:
    """The nodes of a run at its start, and the rules by which they average.

    Attributes:
        hosts: The nodes in hosts.txt.
        topology: The graph that says which nodes average with each other.
        settings: The ``[gossip]`` section of the run's settings.
        agreement: The settings that must be equal on all nodes, as strings by name. The protocol
            updates the fields "hosts" (``HostList.agreed`` of all nodes) and "topology graph"
            (``Topology.digest``) when hosts.txt grows.
        versions: The versions of Python and packages on this node. A peer with other versions
            causes a warning.
        start_limit_s: The longest time that a node may need to start its simulators.
        part_bytes_max: The size of the largest part of a shared batch, or 0 without one.
    """

    hosts: HostList
    topology: Topology
    settings: GossipSettings
    agreement: Mapping[str, str]
    versions: str = ""
    start_limit_s: float = 0.0
    part_bytes_max: int = 0


@dataclass(frozen=True, slots=True)
class Goal:
    """The conditions that end a run: a total of environment steps, or thresholds for metrics.

    Attributes:
        budget: The number of environment steps that all nodes together may make.
        targets: One threshold per metric, in the order of ``Published.metrics``. The run ends when
            every metric's mean over the cluster's last 100 episodes is at least its threshold.
    """

    budget: int
    targets: Sequence[float] = ()


@dataclass(frozen=True, slots=True)
class History:
    """The training that preceded this process. The defaults describe a new model in a new run.

    Attributes:
        version: The number of updates in the model. At the start of a run, all nodes take the model
            with the highest version.
        optimizer_steps: The number of steps that the model's optimiser has made.
        resumed: The record of the run that this node resumes. That run continues with its run id
            and its counts of env_steps, unless other nodes are already running it.
        starts_anew: Whether this node is meant to start a new run. It then refuses to join a run in
            which an earlier process of its rank has trained. Such a run is the old one, which an
            overlooked node has kept alive.
    """

    version: int = 0
    optimizer_steps: int = 0
    resumed: RunRecord | None = None
    starts_anew: bool = False


@dataclass(frozen=True, slots=True)
class ModelMemory:
    """The arrays through which copies of the model pass between the learner and the network.

    Attributes:
        schema: The layout of the parameters.
        buffers: At least ``BUFFERS_MIN`` arrays f32[numel] for copies of the parameters and for the
            results of averaging. Events refer to them by their index.
        state_parts: The arrays for the state that a new node copies: "parameters" first, then the
            optimiser's vectors. Every node has the same names in the same order.

    Raises:
        ValueError: There are too few buffers, or the size of one differs from the schema's.
    """

    schema: Schema
    buffers: Sequence[Vector]
    state_parts: Mapping[str, Vector]

    def __post_init__(self) -> None:
        """Raises ValueError if there are too few buffers, or one has the wrong size."""
        if len(self.buffers) < BUFFERS_MIN:
            raise ValueError(f"{len(self.buffers)} buffers are too few: {BUFFERS_MIN} are needed")
        if any(buffer.nbytes != self.schema.nbytes for buffer in self.buffers):
            raise ValueError(f"every buffer must have {self.schema.nbytes} bytes, as the schema")
