"""Translates between an environment's Gymnasium spaces and the arrays of a rollout.

An action mask has one number for each action, which is 0 if the action is illegal. The masks of a
MultiDiscrete space are concatenated. A mask is stored in the same row as its observation, so that
everything that keeps an observation also keeps its mask.
"""

from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

from zpala.environments.spaces.action_memory import PART, PastActionAverages
from zpala.environments.spaces.actions import CHOICES_MAX, action_space, for_simulator
from zpala.environments.spaces.observations import ONE_HOT_MAX, ObservationEncoder
from zpala.errors import UnsupportedEnvironment
from zpala.rl.action_spaces import Actions, Box
from zpala.rl.observation_layout import unpack
from zpala.rl.spec import MASK, EnvironmentSpec
from zpala.rl.step_outputs import EnvStepOutputs


class StorageFormat:
    """Encodes an environment's observations and action masks for the rollout, and converts the policy's actions.

    The spaces are those of one agent. ``agents`` are the possible agents of a ``ParallelEnv``.
    """

    def __init__(
        self,
        spec: EnvironmentSpec,
        observation_space: spaces.Space[Any],
        action_space: spaces.Space[Any],
        agents: Sequence[Hashable] = (),
    ) -> None:
        self.spec = spec
        self.observation_space = observation_space
        self.action_space = action_space
        self.agents = agents
        self.memory = PastActionAverages(action_space) if spec.action_memory else None
        self.encoder = ObservationEncoder(observation_space, self.memory.size if self.memory else 0, spec.depth_images)
        self.for_simulator = for_simulator(action_space)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles plain Gymnasium spaces, because a user's subclass may reference the whole environment."""
        plain_spaces = (_plain(self.observation_space), _plain(self.action_space))
        return StorageFormat, (self.spec, *plain_spaces, self.agents)

    def empty_row(self, num_envs: int) -> EnvStepOutputs:
        return EnvStepOutputs.zeros(self.spec, self.spec.num_slots(num_envs))

    def bare(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Returns an array view of the observations in ``rows``, without the data that is stored with them.

        That data is the action mask and the hand-written controller's action.
        """
        part = self.spec.bare_part
        return rows if part is None else unpack([part], rows)[part.name]

    def past_actions(self, rows: NDArray[Any]) -> NDArray[np.float32]:
        """Returns an array view f32[N, S] of the moving averages of past actions in the stored observations ``rows``.

        It needs ``environment.action_memory`` to be on.
        """
        return unpack(self.spec.parts[-1:], self.bare(rows))[PART]

    def pack(self, observations: Any, rows: NDArray[Any]) -> None:
        """Encodes N observations into ``rows`` [N, ...]. The action masks in ``rows`` stay unchanged."""
        self.encoder.pack(observations, self.bare(rows))

    def not_finite(self, rows: NDArray[Any]) -> str:
        return self.encoder.not_finite(self.bare(rows))

    def pack_mask(self, row: NDArray[Any], mask: Any, terminated: bool = False) -> None:
        """Writes an action ``mask`` into ``row``, the bytes that store one observation and mask.

        With ``terminated``, no action follows, so all actions are stored as legal. The same applies
        if the mask forbids all actions, as some environments do before they end an episode.
        """
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return
        part = self.spec.masked.mask
        sizes = self.spec.actions.sizes
        if terminated:
            array = np.ones(part.shape)
        elif isinstance(mask, tuple | list):
            array = np.hstack(mask)
        else:
            array = np.asarray(mask)
        if array.shape != part.shape or array.dtype.kind not in "biuf":
            raise UnsupportedEnvironment(
                f"the action mask is {mask!r}; it must have one number for each action, {part.shape[0]} in all"
            )
        row[part.offset : part.offset + part.nbytes] = _with_a_legal_action(array != 0, sizes)

    def pack_masks(self, rows: NDArray[Any], masks: Any, terminated: NDArray[np.bool_]) -> None:
        """Does ``pack_mask`` for N ``rows``. ``masks`` is an array [N, A], or has one object for each row."""
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return
        part = self.spec.masked.mask
        if isinstance(masks, np.ndarray) and masks.shape == (len(rows), *part.shape) and masks.dtype.kind in "biuf":
            legal = (masks != 0) | terminated[:, np.newaxis]
            rows[:, part.offset : part.offset + part.nbytes] = _with_a_legal_action(legal, self.spec.actions.sizes)
        else:
            for i, mask in enumerate(masks):
                self.pack_mask(rows[i], mask, bool(terminated[i]))

    def random_actions(self, rows: NDArray[Any], generators: Sequence[np.random.Generator]) -> Actions:
        """Returns a random legal action for each observation in ``rows``, from its generator."""
        space = self.spec.actions
        if self.spec.masked is None or isinstance(space, Box):
            return np.concatenate([space.sample(generator, 1) for generator in generators])
        masks = unpack(self.spec.masked, rows)[MASK]
        choices = [
            generator.choice(np.flatnonzero(legal))
            for generator, mask in zip(generators, masks, strict=True)
            for legal in np.split(mask, np.cumsum(space.sizes)[:-1])
        ]
        return np.reshape(choices, (len(rows), *space.shape))


def _with_a_legal_action(legal: NDArray[np.bool_], sizes: Sequence[int]) -> NDArray[np.bool_]:
    """Returns the masks ``legal`` [..., A], with all actions of a choice allowed if they forbid all."""
    # A MultiDiscrete space has one block of the mask for each of its choices.
    block_starts = np.cumsum((0, *sizes[:-1]))
    block_has_legal_action = np.logical_or.reduceat(legal, block_starts, axis=-1)
    return legal | np.repeat(~block_has_legal_action, sizes, axis=-1)


def spec_of(
    env_id: str,
    observation: spaces.Space[Any],
    action: spaces.Space[Any],
    *,
    action_memory: bool = False,
    depth_images: bool = True,
) -> EnvironmentSpec:
    """Describes Gymnasium's spaces as tensors. Raises UnsupportedEnvironment with advice."""
    actions = action_space(action)
    try:
        memory_size = PastActionAverages(action).size if action_memory and actions else 0
        encoder = ObservationEncoder(observation, memory_size, depth_images)
    except ValueError as error:
        options = " or ".join(f'--wrapper "{name}"' for name in _helpful_wrappers(observation))
        advice = "Write a gymnasium.ObservationWrapper and name it: --wrapper path/to/file.py:Class"
        if options:
            advice = f"Use {options}"
        raise UnsupportedEnvironment(
            f"{error}; zpala supports Box, Discrete, MultiDiscrete, MultiBinary, and Dict and Tuple of these. {advice}"
        ) from None
    if actions is None:
        raise UnsupportedEnvironment(
            f"the action space is {action}; zpala supports Box, and up to {CHOICES_MAX:,} choices "
            "of Discrete, MultiDiscrete and MultiBinary. A factory can convert it with "
            "gymnasium.wrappers.TransformAction(env, function, space)."
        )
    return EnvironmentSpec(
        id=env_id,
        observation_shape=encoder.shape,
        observation_dtype=encoder.dtype,
        actions=actions,
        frame_skip=1,
        atari=False,
        protocol=env_id,
        parts=encoder.parts,
        divisor=encoder.divisor,
        action_memory=action_memory,
        depth_images=depth_images,
    )


def _helpful_wrappers(space: spaces.Space[Any]) -> list[str]:
    """Returns the names of wrappers that would make an unsupported observation space usable."""
    wrappers = []
    if isinstance(space, spaces.Dict):
        supported_keys = [key for key, inner in space.spaces.items() if _can_be_stored(inner)]
        if supported_keys:
            wrappers.append(f"FilterObservation({supported_keys})")
    with suppress(NotImplementedError):  # A user's subclass of Space may not support flattening.
        if (
            space.is_np_flattenable
            and spaces.flatdim(space) <= ONE_HOT_MAX
            and _can_be_stored(spaces.flatten_space(space))
        ):
            wrappers.append("FlattenObservation")
    return wrappers


def _can_be_stored(space: spaces.Space[Any]) -> bool:
    with suppress(ValueError):
        return bool(ObservationEncoder(space).leaves)
    return False


def _plain(space: Any) -> spaces.Space[Any]:
    """Rebuilds a supported space from Gymnasium's own classes."""
    match space:
        case spaces.Dict():
            return spaces.Dict([(key, _plain(inner)) for key, inner in space.spaces.items()])
        case spaces.Tuple():
            return spaces.Tuple(map(_plain, space.spaces))
        case spaces.Box():
            return spaces.Box(space.low, space.high, space.shape, space.dtype.type)
        case spaces.MultiDiscrete():
            return spaces.MultiDiscrete(space.nvec, space.dtype.type, start=space.start)
        case spaces.MultiBinary():
            return spaces.MultiBinary(space.n)
        case _:
            discrete = spaces.Discrete(int(space.n), start=int(space.start))
            discrete.dtype = space.dtype
            return discrete
