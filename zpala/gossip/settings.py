"""The ``[gossip]`` section of a run file, and related constants. Times are in seconds."""

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

# The weight w of an exchange, which adds w (peer - own) to the parameters. With 0.5, both nodes get the mean of
# their parameters, which is the fastest way to reach consensus.
MIXING_WEIGHT = 0.5
HELLO_S = 1.0  # The longest interval between two requests for a session.
DRAIN_S = 10.0  # The longest time for which finished nodes continue to average.
DRAIN_DISTANCE = 1e-3  # Finished nodes stop averaging below this relative distance.


class GossipSettings(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    enabled: bool = Field(
        True, description="Average parameters with peers. Without it the nodes still share one budget."
    )
    topology: str = Field(
        "full", min_length=1, description="Name of a topology, or path to a .py file or an edge list."
    )
    max_staleness: Annotated[int, Field(ge=1)] | Literal["auto"] = Field(
        "auto",
        description="Updates (dqn and sac without a shared batch: optimiser steps) that a node may make "
        "without new parameters from a peer; then it waits. auto: 16 updates.",
    )
    max_batch_mb: float = Field(
        16.0,
        ge=0,
        description="Largest batch in MB that the nodes of PPO, SAC and DQN collect together and exchange. "
        "With a larger one, each node learns from its own steps.",
    )
    wait_for: Annotated[int, Field(ge=1)] | Literal["all"] = Field(
        "all", description="Number of nodes to wait for before training starts."
    )
    start_timeout_s: float = Field(60.0, ge=0, description="Longest wait at the start; then the connected nodes begin.")
    require_first_node: bool = Field(
        False,
        description="Never start a run without the first node of hosts.txt. A node that has found neither that node "
        "nor a run after start_timeout_s ends with exit status 3.",
    )
    exchange_timeout_s: float = Field(
        5.0, gt=0, description="Time without progress after which a transfer from or to a peer is given up."
    )
    dead_s: float = Field(
        5.0, gt=0, description=("Silence after which a peer counts as dead. Increase it for networks that often pause.")
    )
    voting: bool = Field(
        True,
        description="Compare each node with the others, to outvote a faulty model and to report unusual rewards and "
        "observations. An outdated model is replaced in any case.",
    )
    max_share: float = Field(
        0.05,
        gt=0,
        le=1,
        description="Fraction of one CPU core that averaging may use, unless a node waits for new parameters. "
        "It has no effect if algorithm.scale_with_nodes is growing_batch, as in the preset pala.",
    )

    def config_fingerprint(self) -> dict[str, str]:
        """Returns the settings that must be equal on all nodes, because each node assumes its own for its peers."""
        return {
            "gossip.dead_s": f"{self.dead_s:g}",
            "gossip.exchange_timeout_s": f"{self.exchange_timeout_s:g}",
            "gossip.voting": str(self.voting).lower(),
        }

    @property
    def heartbeat_s(self) -> float:
        """The interval of heartbeats. Several may be lost before a peer is suspected."""
        return 0.1 * self.dead_s

    @property
    def suspect_s(self) -> float:
        """The silence after which other nodes neither average with a peer nor wait for it."""
        return 0.4 * self.dead_s

    @property
    def chunk_s(self) -> float:
        """The time that one chunk of a transfer should take. It is well below both timeouts; see ``chunks``."""
        return min(self.heartbeat_s, 0.2 * self.exchange_timeout_s)

    @property
    def max_wait_s(self) -> float:
        """The longest wait for new parameters: a bit more than it takes to notice a dead peer."""
        return 1.2 * self.dead_s
