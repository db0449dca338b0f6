"""The adapter interface for environment instances, and its implementation for one ``gymnasium.Env``.

An *environment instance* is one object of the user's code: a Gymnasium environment, a vector environment
(``vector.py``) or a PettingZoo ``ParallelEnv`` (``multi_agent.py``). It is the unit that is created, replaced and
closed.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from numpy.typing import NDArray

from zpala.environments.adapters.episode_metrics import metrics_of
from zpala.environments.name_resolution import OLD_GYM
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.environments.step_validation import NonFiniteError, finite_reward, values_of
from zpala.environments.wrapping.attribute_overrides import AttributeUpdater
from zpala.environments.wrapping.wrappers import inner_rewards
from zpala.errors import UnsupportedEnvironment
from zpala.rl.spec import MASK
from zpala.rl.step_outputs import EnvStepOutputs

MASK_METHOD = "action_masks"  # The method that offers a mask to sb3-contrib's MaskablePPO.


class StepResult(NamedTuple):
    """The step results that aren't written into the rollout, for the n environments of one environment instance."""

    rewards: Any  # the raw rewards, as one number or f64[n]
    stepped: Any  # whether the step is valid, as one value or bool[n]
    ended: Mapping[int, Mapping[str, float]]  # the metrics of ended episodes, by environment
    failure: NonFiniteError | None = None  # A vector environment had NaN and is replaced; its finite steps stay valid.
    warning: str = ""  # The pool logs each text once.


class EnvAdapter(ABC):
    """Resets and steps one environment instance, and writes the results in the rollout's storage format.

    Methods raise ``UnsupportedEnvironment`` if the results break Gymnasium's interface, and
    ``NonFiniteError`` for NaN or infinity.
    """

    agents: Sequence[Hashable] = ()  # the possible agents of a ``ParallelEnv``
    format: StorageFormat  # It is final only after the first reset, which reveals any action masks.
    acting: NDArray[np.bool_] | None = None  # whether each agent's next action will be used
    past_actions: NDArray[np.float32] | None = None  # each slot's ``PastActionAverages`` averages, after a step
    resets_itself = False  # whether ``step`` also begins the next episodes
    is_batched = False  # see ``EnvironmentSpec.is_batched``
    claimed_ids: Collection[int] = ()  # the ``id()`` of each unwrapped environment that this adapter owns

    def __init__(self, env: Any, observation_space: gymnasium.Space[Any], action_space: gymnasium.Space[Any]) -> None:
        self.env = env
        self.attributes = AttributeUpdater(env)
        self.observation_space = observation_space
        self.action_space = action_space
        self.own_action_space = action_space  # the action space without ``environment.wrappers``

    @abstractmethod
    def reset(self, seeds: Sequence[int] = ()) -> Any:
        """Resets the environment, and returns the unconverted result, which ``has_mask`` and ``store_first`` take."""

    @abstractmethod
    def has_mask(self, first: Any, size: int) -> bool:
        """Returns whether ``first``, the result of ``reset``, shows an action mask for ``size`` discrete actions."""

    @abstractmethod
    def store_first(self, first: Any, rows: NDArray[Any]) -> None:
        """Writes the observations in ``first``, the result of ``reset``, into the observation array ``rows``."""

    @abstractmethod
    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        """Steps the environment once, and copies the results into ``row``, because it may reuse its arrays."""

    @abstractmethod
    def own_observations(self) -> Mapping[int, Any]:
        """Returns the latest raw observations, before ``environment.wrappers``, by agent or sub-environment index.

        Agents and sub-environments whose next action will be ignored are left out.
        """

    @abstractmethod
    def step_info(self) -> Any:
        """Returns the first environment's ``info`` of the latest step."""

    def remember(self, actions: NDArray[Any], row: EnvStepOutputs) -> None:
        """Updates the moving averages of past actions, and writes them into the observations of the step ``row``.

        It does nothing unless ``environment.action_memory`` is on.
        """
        memory = self.format.memory
        if memory is None:
            return
        if self.past_actions is None:
            self.past_actions = np.zeros((len(actions), memory.size), np.float32)
        averages = memory.after(self.past_actions, actions.reshape(len(actions), -1).astype(np.float32))
        self.format.past_actions(row.final_observation)[...] = averages
        averages[row.terminated | row.truncated | ~row.valid] = 0.0
        self.format.past_actions(row.next_observation)[...] = self.past_actions = averages

    def store(self, observation: Any, mask: Any, rows: NDArray[Any], terminated: bool) -> None:
        """Writes one observation and its action mask into the rollout's observation array ``rows`` [1, ...].

        A terminal observation with NaN is stored as zeros instead of raising NonFiniteError. Some environments end an
        episode when their physics diverges, and no value is bootstrapped from a terminal observation.
        """
        self.format.pack(observation, rows)
        if self.format.spec.masked is not None:
            self.format.pack_mask(rows[0], mask, terminated)
        if problem := self.format.not_finite(rows):
            if not terminated:
                raise NonFiniteError(problem)
            self.format.bare(rows)[...] = 0


class SingleEnvAdapter(EnvAdapter):
    """Adapts a single ``gymnasium.Env``."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env, env.observation_space, env.action_space)
        self._inner_rewards = inner_rewards(env)
        if self._inner_rewards is not None:
            self.own_action_space = self._inner_rewards.action_space
        self._observation: Any = None
        self._step_info: Any = None

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        try:
            first = values_of("reset", self.env.reset(seed=seeds[0]) if seeds else self.env.reset())
        except TypeError as error:
            if "argument 'seed'" not in str(error):
                raise
            raise UnsupportedEnvironment(
                f"{error}. Write reset(self, *, seed=None, options=None), or {OLD_GYM}"
            ) from None
        if self._inner_rewards is not None:
            self._inner_rewards.pop_raw_reward()  # A wrapper may have made steps in the reset.
        return first

    def has_mask(self, first: Any, size: int) -> bool:
        observation, info = first
        return (
            self.env.has_wrapper_attr(MASK_METHOD)
            or mask_of(None, info) is not None
            or np.shape(mask_of(observation, None)) == (size,)
        )

    def store_first(self, first: Any, rows: NDArray[Any]) -> None:
        observation, info = first
        self._observation = observation
        self.store(observation, self._mask(observation, info), rows, terminated=False)

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        returned = values_of("step", self.env.step(actions[0]))
        observation, reward, terminated, truncated, info = returned
        self._observation = observation
        self._step_info = info
        reward = finite_reward(reward, "the step")
        terminated = bool(terminated)
        has_ended = terminated or bool(truncated)
        mask = None if terminated else self._mask(observation, info)
        rows = row.final_observation if has_ended else row.next_observation
        self.store(observation, mask, rows, terminated)
        row.reward[0] = reward
        row.terminated[0] = terminated
        row.truncated[0] = bool(truncated)
        row.valid[0] = True
        if self._inner_rewards is not None:
            reward = self._inner_rewards.pop_raw_reward(reward)
        row.raw_reward[0] = reward
        return StepResult(reward, True, {0: metrics_of(info)} if has_ended else {})

    def own_observations(self) -> Mapping[int, Any]:
        return {0: self._observation if self._inner_rewards is None else self._inner_rewards.own_observation}

    def step_info(self) -> Any:
        return self._step_info

    def _mask(self, observation: Any, info: Any) -> Any:
        if self.format.spec.masked is None:
            return None
        if self.env.has_wrapper_attr(MASK_METHOD):
            return self.env.get_wrapper_attr(MASK_METHOD)()
        return mask_of(observation, info)


def mask_of(observation: Any, info: Any) -> Any:
    """Returns the action mask in ``info`` or else in ``observation``, or None."""
    if isinstance(info, Mapping) and info.get(MASK) is not None:
        return info[MASK]
    return observation.get(MASK) if isinstance(observation, Mapping) else None
