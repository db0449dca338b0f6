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

# the learner's next snapshot, the shadow, its frozen predecessor, two deltas, and one that is being sent
BUFFERS_MIN = 6


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies one process of a node.

    Attributes:
        rank: The node's index in ``Cluster.hosts``.
        incarnation: A number that grows with every restart (wall-clock nanoseconds at the start), at most 2**63 - 1.
        nonce: Eight bytes, the time and random ones, that identify the run if this process starts it. Of two runs, the one with the
            smaller nonce is older.
    """

    rank: int
    incarnation: int
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Cluster:
    """The nodes of a run at its start, and the rules by which they average.

    Attributes:
        agreement: The settings that must be equal on all nodes, as strings by name. The fields "hosts" (``HostList.agreed`` of all lines)
            and "topology graph" (its digest) follow when hosts.txt grows.
        versions: The versions of Python and packages on this node. A peer with other versions gives a warning.
    """

    hosts: HostList
    topology: Topology
    settings: GossipSettings
    agreement: Mapping[str, str]
    versions: str = ""


@dataclass(frozen=True, slots=True)
class Goal:
    """The conditions that end a run: it has used its budget, or it has reached all its targets.

    Attributes:
        budget: The number of env_steps of the whole cluster.
        targets: The lowest means of the cluster's last 100 episodes that end the run, in the order of ``Published.metrics``.
    """

    budget: int
    targets: Sequence[float] = ()


@dataclass(frozen=True, slots=True)
class History:
    """The training that preceded this process. The defaults describe a new model in a new run.

    Attributes:
        version: The number of updates in the model. At the start of a run, all nodes take the model with the highest version.
        optimizer_steps: The number of steps that the model's optimiser has made.
        resumed: The record of the run that this node resumes. That run continues with its nonce and its counts, unless other nodes are
            already running it.
        starts_anew: Whether this node is meant to start a new run. It then refuses a run in which an earlier process of its line has
            trained: that is the old run, which an overlooked node has kept alive.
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
        buffers: At least ``BUFFERS_MIN`` arrays f32[numel] for snapshots and deltas. ``Payload``, ``SnapshotLent`` and ``DeltaQueued``
            lend them by their index.
        state_parts: The arrays for the state that a new node copies: "parameters" first, then the optimiser's vectors. Every node has the
            same names in the same order.
    Raises:
        ValueError: There are too few buffers, or one has another size than the schema.
    """

    schema: Schema
    buffers: Sequence[Vector]
    state_parts: Mapping[str, Vector]

    def __post_init__(self) -> None:
        if len(self.buffers) < BUFFERS_MIN:
            raise ValueError(f"{len(self.buffers)} buffers are too few: {BUFFERS_MIN} are needed")
        if any(buffer.nbytes != self.schema.nbytes for buffer in self.buffers):
            raise ValueError(f"every buffer must have {self.schema.nbytes} bytes, as the schema")
