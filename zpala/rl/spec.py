"""Describes an environment's observations and actions as the tensors that a rollout stores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from zpala.rl.action_spaces import ActionSpace, Box
from zpala.rl.observations import ObservationPart, aligned, describe_array, is_image

MASK = "action_mask"  # The name of the action mask, in a stored observation and in ``info``.


class MaskedRow(NamedTuple):
    """The layout of a row of bytes that stores one observation followed by its action mask."""

    observation: ObservationPart
    mask: ObservationPart  # uint8[A], with 0 for an illegal action.


@dataclass(frozen=True, slots=True)
class EnvironmentSpec:
    """Describes an environment: the format of its observations, its actions and its settings.

    The network and the rollout are built from it, and the nodes of a run compare it.
    """

    id: str  # the environment's name, as the user gave it
    observation_shape: tuple[int, ...]  # as it is stored; see ``simulators/observations.py``
    observation_dtype: np.dtype[Any]
    actions: ActionSpace
    frame_skip: int  # frames per env_step, which is 1 except for Atari games
    atari: bool  # whether it is an Atari game with a stack of grey frames, and without wrappers
    protocol: str  # the name and all settings in one line, which must be equal on all nodes
    parts: tuple[ObservationPart, ...] = ()  # the arrays of a ``Dict`` or ``Tuple``
    divisor: str = ""  # the numbers by which an observation was scaled, if any, for messages
    masked: MaskedRow | None = None  # None without action masks
    # A description of each of the simulator's spaces with its bounds, by name.
    spaces: Mapping[str, str] = field(default_factory=dict, compare=False)
    agents: int = 1  # the possible agents in one environment, each with its column in the rollout
    parallel: bool = False  # whether it is a ``pettingzoo.ParallelEnv``, perhaps with one agent
    action_memory: bool = False  # whether the last of the ``parts`` has averages of the past actions

    def columns(self, num_envs: int) -> int:
        """Returns the batch size for ``num_envs`` environments: ``num_envs`` times their agents."""
        return num_envs * self.agents

    def with_masks(self) -> EnvironmentSpec:
        """Returns a copy whose observations are rows of bytes that end with the action mask."""
        if isinstance(self.actions, Box):
            raise ValueError(f"{self.id}: Box actions have no masks")
        observation = ObservationPart("observation", self.observation_shape, self.observation_dtype, 0)
        mask = ObservationPart(MASK, (sum(self.actions.sizes),), np.dtype(np.uint8), aligned(observation.nbytes))
        row_bytes = aligned(mask.offset + mask.nbytes)
        return replace(
            self, observation_shape=(row_bytes,), observation_dtype=mask.dtype, masked=MaskedRow(observation, mask)
        )

    def without_masks(self) -> EnvironmentSpec:
        """Returns a copy with the shape and dtype of an observation as the network sees it."""
        if self.masked is None:
            return self
        observation = self.masked.observation
        return replace(self, observation_shape=observation.shape, observation_dtype=observation.dtype, masked=None)

    @property
    def images(self) -> bool:
        """Whether an observation is an image or contains one."""
        shapes = [part.shape for part in self.parts] or [self.without_masks().observation_shape]
        return any(is_image(shape) for shape in shapes)

    def observation(self) -> str:
        """Returns an observation's format for messages, such as "float32[4], action mask 3"."""
        if self.masked is not None:
            return f"{self.without_masks().observation()}, action mask {self.masked.mask.shape[0]}"
        parts = ", ".join(part.describe() for part in self.parts)
        return parts or describe_array(self.observation_shape, self.observation_dtype, self.divisor)

    def agreement(self) -> dict[str, str]:
        """Returns the strings that nodes compare to check that they run the same environment."""
        return {"observation": self.observation(), "action": self.actions.describe(), "environment": self.protocol}
