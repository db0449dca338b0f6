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

    Attributes:
        id: The environment's name, as the user gave it.
        observation_shape: The shape of one observation as the rollout stores it; see
            ``simulators/observations.py``.
        observation_dtype: The dtype of a stored observation.
        actions: The action space.
        frame_skip: The number of frames per environment step. It is 1 except for Atari games.
        atari: Whether the environment is an Atari game.
        protocol: The environment's name and all its settings as one line. It must be equal on all
            nodes.
        parts: The position of each array of a ``Dict`` or ``Tuple`` observation, which is stored as
            one row of bytes. It is empty if an observation is one array.
        divisor: The number or numbers that an observation is divided by before it is stored,
            formatted as a string. It is empty if there is no division.
        masked: The layout of a stored observation with its action mask, or None without masks.
        spaces: A description of each of the simulator's spaces with its bounds, by name.
        agents: The number of possible agents in one environment. Each has its own column in the
            rollout.
        parallel: Whether the environment is a ``pettingzoo.ParallelEnv``, perhaps with only one
            agent.
    """

    id: str
    observation_shape: tuple[int, ...]
    observation_dtype: np.dtype[Any]
    actions: ActionSpace
    frame_skip: int
    atari: bool
    protocol: str
    parts: tuple[ObservationPart, ...] = ()
    divisor: str = ""
    masked: MaskedRow | None = None
    spaces: Mapping[str, str] = field(default_factory=dict, compare=False)
    agents: int = 1
    parallel: bool = False

    def columns(self, num_envs: int) -> int:
        """Returns the batch size for ``num_envs`` environments: ``num_envs`` times their agents."""
        return num_envs * self.agents

    def with_masks(self) -> EnvironmentSpec:
        """Returns a copy that describes observations stored together with their action masks.

        A stored observation is then one row of bytes. It raises ValueError for continuous actions.
        """
        if isinstance(self.actions, Box):
            raise ValueError(f"{self.id}: Box actions have no masks")
        observation = ObservationPart(
            "observation", self.observation_shape, self.observation_dtype, 0
        )
        mask = ObservationPart(
            MASK, (sum(self.actions.sizes),), np.dtype(np.uint8), aligned(observation.nbytes)
        )
        row_bytes = aligned(mask.offset + mask.nbytes)
        return replace(
            self,
            observation_shape=(row_bytes,),
            observation_dtype=mask.dtype,
            masked=MaskedRow(observation, mask),
        )

    def without_masks(self) -> EnvironmentSpec:
        """Returns this description with the shape and dtype of an observation without its mask.

        The network sees observations in that format, without the action mask stored beside them.
        """
        if self.masked is None:
            return self
        observation = self.masked.observation
        return replace(
            self,
            observation_shape=observation.shape,
            observation_dtype=observation.dtype,
            masked=None,
        )

    @property
    def images(self) -> bool:
        """Whether an observation is an image or contains one."""
        shapes = [part.shape for part in self.parts] or [self.without_masks().observation_shape]
        return any(is_image(shape) for shape in shapes)

    def observation(self) -> str:
        """Returns an observation's dtype and shape as a string, such as "float32[4]".

        It also lists the entries of a ``Dict`` or ``Tuple``, and the size of any action mask.
        """
        if self.masked is not None:
            return f"{self.without_masks().observation()}, action mask {self.masked.mask.shape[0]}"
        parts = ", ".join(part.describe() for part in self.parts)
        return parts or describe_array(self.observation_shape, self.observation_dtype, self.divisor)

    def agreement(self) -> dict[str, str]:
        """Returns the strings that nodes compare to check that they run the same environment.

        The keys are "observation", "action" and "environment" (its name and settings).
        """
        return {
            "observation": self.observation(),
            "action": self.actions.describe(),
            "environment": self.protocol,
        }
