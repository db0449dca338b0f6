"""The run file's ``[gossip]`` section, and the constants beside it. Times are in seconds."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

# w of one exchange, x += w (peer - own): both nodes end in the middle, the fastest way to agree
MIXING_WEIGHT = 0.5
HELLO_S = 1.0  # longest interval of connection attempts
DRAIN_S = 10.0  # longest time that finished nodes continue to average
DRAIN_DISTANCE = 1e-3  # relative distance at which finished nodes stop averaging


class GossipSettings(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    enabled: bool = Field(
        True,
        description="Average parameters with peers. Without it the nodes still share one budget.",
    )
    topology: str = Field(
        "full",
        min_length=1,
        description="Name of a topology, or path to a .py file or an edge list.",
    )
    max_staleness: Annotated[int, Field(ge=1)] | Literal["auto"] = Field(
        "auto",
        description="Optimiser steps that a node may make without new parameters from a peer; then it waits. "
        "auto: 16 updates, or in rounds as few steps as the network allows.",
    )
    wait_for: Annotated[int, Field(ge=1)] | Literal["all"] = Field(
        "all", description="Number of nodes to wait for before training starts."
    )
    start_timeout_s: float = Field(
        60.0, ge=0, description="Longest wait at the start; then the connected nodes begin."
    )
    exchange_timeout_s: float = Field(
        5.0,
        gt=0,
        description="Timeout of averaging with a peer; must exceed the time to send the model twice.",
    )
    dead_s: float = Field(
        5.0,
        gt=0,
        description="Silence after which a peer counts as dead. Increase it for networks that often pause.",
    )
    max_share: float = Field(
        0.05,
        gt=0,
        le=1,
        description="Fraction of one CPU core that averaging may use, unless a node waits for new parameters.",
    )

    @property
    def heartbeat_s(self) -> float:
        """Interval of heartbeats: several may be lost before a peer is suspected."""
        return 0.1 * self.dead_s

    @property
    def suspect_s(self) -> float:
        """Silence after which other nodes neither average with a peer nor wait for it."""
        return 0.4 * self.dead_s

    @property
    def stall_s(self) -> float:
        """Time without an update after which a peer's learner counts as hanging, unless its updates are slow. Below ``gate_limit_s``."""
        return self.dead_s

    @property
    def gate_limit_s(self) -> float:
        """Longest time that a node waits for new parameters: a bit more than it takes to notice a dead peer."""
        return 1.2 * self.dead_s
