"""Describes an environment's observations and actions as the tensors that a rollout stores."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from zpala.rl.action_spaces import Actions, ActionSpace, Box
from zpala.rl.observation_layout import ObservationPart, aligned, describe_array, is_image, unpack

MASK = "action_mask"  # The name of the action mask, in a stored observation and in ``info``.
CONTROLLER_ACTION = "controller_action"


class MaskedObservationLayout(NamedTuple):
    """The layout of a row of bytes that stores one observation followed by its action mask."""

    observation: ObservationPart
    mask: ObservationPart  # uint8[A], with 0 for an illegal action.


class ControllerObservationLayout(NamedTuple):
    """The layout of a row of bytes that stores an observation, any action mask, and then the controller's action.

    The controller is the user's hand-written policy, which a residual policy corrects.
    """

    observation: ObservationPart  # the observation, including any action mask
    action: ObservationPart  # f32[D] in the environment's units, or a one-hot vector for each discrete choice
    limit: float  # the largest residual action, as a fraction of the action range


@dataclass(frozen=True, slots=True)
class EnvironmentSpec:
    """Describes an environment: the format of its observations, its actions and its settings.

    The network and the rollout are built from this spec. The nodes of a run check that their specs match.
    """

    id: str  # the environment's name, as the user gave it
    observation_shape: tuple[int, ...]  # as it is stored; see ``environments/spaces/observations.py``
    observation_dtype: np.dtype[Any]
    actions: ActionSpace
    frame_skip: int  # frames per env_step, which is 1 except for Atari games
    atari: bool  # whether it is an Atari game with a stack of grey frames, and without wrappers
    protocol: str  # the name and all settings in one line, which must be equal on all nodes
    parts: tuple[ObservationPart, ...] = ()  # the arrays of a ``Dict`` or ``Tuple``
    divisor: str = ""  # the observation's scaling divisor, formatted for messages; empty if it is unscaled
    masked: MaskedObservationLayout | None = None  # None without action masks
    controller: ControllerObservationLayout | None = None  # None unless the policy corrects a controller
    # A description of each of the environment's spaces with its bounds, by name.
    spaces: Mapping[str, str] = field(default_factory=dict, compare=False)
    agents: int = 1  # the number of possible agents in one environment; each agent has its own slot
    parallel: bool = False  # whether it is a ``pettingzoo.ParallelEnv``, perhaps with one agent
    action_memory: bool = False  # whether the last of the ``parts`` has averages of the past actions
    depth_images: bool = True  # the setting ``environment.depth_images``
    # Whether a vector environment computes all its environments together, instead of looping over single ones.
    is_batched: bool = field(default=False, compare=False)

    def num_slots(self, num_envs: int) -> int:
        """Returns the number of slots (rollout columns) for ``num_envs`` environments: one for each agent in each."""
        return num_envs * self.agents

    def with_masks(self) -> EnvironmentSpec:
        """Returns a copy whose observations are rows of bytes that end with the action mask."""
        if isinstance(self.actions, Box):
            raise ValueError(f"{self.id}: Box actions have no masks")
        observation = ObservationPart("observation", self.observation_shape, self.observation_dtype, 0)
        mask = ObservationPart(MASK, (sum(self.actions.sizes),), np.dtype(np.uint8), aligned(observation.nbytes))
        row_bytes = aligned(mask.offset + mask.nbytes)
        return replace(
            self,
            observation_shape=(row_bytes,),
            observation_dtype=mask.dtype,
            masked=MaskedObservationLayout(observation, mask),
        )

    def with_controller(self, limit: float = 1.0) -> EnvironmentSpec:
        """Returns a copy whose observations are rows of bytes that end with the action of the user's controller."""
        observation = ObservationPart("observation", self.observation_shape, self.observation_dtype, 0)
        shape = self.actions.shape if isinstance(self.actions, Box) else (sum(self.actions.sizes),)
        action = ObservationPart(CONTROLLER_ACTION, shape, np.dtype(np.float32), aligned(observation.nbytes))
        return replace(
            self,
            observation_shape=(aligned(action.offset + action.nbytes),),
            observation_dtype=np.dtype(np.uint8),
            controller=ControllerObservationLayout(observation, action, limit),
            atari=False,
        )

    def controller_actions(self, rows: NDArray[Any]) -> Actions:
        """Returns a copy of the actions of the user's controller, from the stored observations ``rows`` [N, ...]."""
        stored = self._controller_view(rows)
        if isinstance(self.actions, Box):
            return stored.copy()
        blocks = np.split(stored, np.cumsum(self.actions.sizes[:-1], dtype=int), axis=1)
        return np.stack([block.argmax(axis=1) for block in blocks], axis=1).reshape(len(rows), *self.actions.shape)

    def store_controller_actions(self, rows: NDArray[Any], actions: Actions) -> None:
        """Writes the ``actions`` of the user's controller into the stored observations ``rows`` [N, ...].

        ``actions`` have the same format as a rollout's actions.
        """
        if not isinstance(self.actions, Box):
            choices = zip(actions.reshape(-1, len(self.actions.sizes)).T, self.actions.sizes, strict=True)
            actions = np.hstack([np.equal.outer(choice, np.arange(size)) for choice, size in choices])
        self._controller_view(rows)[...] = actions

    def _controller_view(self, rows: NDArray[Any]) -> NDArray[np.float32]:
        assert self.controller is not None  # noqa: S101
        return unpack([self.controller.action], rows)[CONTROLLER_ACTION]

    @property
    def bare_part(self) -> ObservationPart | None:
        """The location of the observation itself within its stored row of bytes.

        It is None unless that row also has an action mask or the action of the user's controller.
        """
        row = self.masked or self.controller
        return None if row is None else row.observation

    def bare(self) -> EnvironmentSpec:
        """Returns a copy whose observations have neither an action mask nor the action of the user's controller."""
        if (part := self.bare_part) is None:
            return self
        return replace(self, observation_shape=part.shape, observation_dtype=part.dtype, masked=None, controller=None)

    @property
    def images(self) -> bool:
        """Whether an observation is an image or contains one."""
        shapes = [part.shape for part in self.parts] or [self.bare().observation_shape]
        return any(is_image(shape) for shape in shapes)

    def observation(self) -> str:
        """Returns an observation's format for messages, such as "float32[4], action mask 3"."""
        if self.masked is not None:
            return f"{self.bare().observation()}, action mask {self.masked.mask.shape[0]}"
        if self.controller is not None:
            return self.bare().observation()
        parts = ", ".join(part.describe() for part in self.parts)
        return parts or describe_array(self.observation_shape, self.observation_dtype, self.divisor)

    def config_fingerprint(self) -> dict[str, str]:
        """Returns the strings that nodes compare to check that they run the same environment."""
        return {"observation": self.observation(), "action": self.actions.describe(), "environment": self.protocol}
