"""Steps a Gymnasium vector environment, in either autoreset mode.

In SAME_STEP, the step that ends an episode already returns the first observation of the next one.
In NEXT_STEP, the following step does the reset. That step ignores its action, has no reward, is
written with ``valid=False`` and doesn't count as an env_step. Apart from these rows, both modes
give the same transitions.

A simulator may have thousands of environments, so no Python runs for each of them. The exception is an ``info`` with
an object for each environment, whose simulator has looped over them already.
"""

import warnings
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AsyncVectorEnv, AutoresetMode, SyncVectorEnv, VectorEnv
from gymnasium.vector.utils import batch_space, iterate
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter, StepResult
from zpala.environments.adapters.episode_metrics import last_info, metrics_of_ended
from zpala.environments.adapters.numpy_vector import NumpyVector, map_arrays
from zpala.environments.step_validation import REWARD_MAX, NonFiniteError
from zpala.errors import UnsupportedEnvironment
from zpala.rl.spec import MASK
from zpala.rl.step_outputs import EnvStepOutputs

NAME_ONE_ENVIRONMENT = "name a factory that returns one gymnasium.Env or a pettingzoo.ParallelEnv"
NO_FINAL_OBSERVATIONS = (
    "its info has no final_obs, so a truncated episode bootstraps from the observation before its last step. "
    "For exact values, return the batch of observations before the reset as info['final_obs']"
)
_FINAL_KEYS = ("final_obs", "final_observation")  # Gymnasium had the second name before 1.0.
_DECLARE_MODE = (
    "Set metadata = {'autoreset_mode': AutoresetMode.SAME_STEP} if the step that ends an episode returns the next "
    "one's first observation, or NEXT_STEP if the following step does"
)


class VectorEnvAdapter(EnvAdapter):
    """A Gymnasium ``VectorEnv``, whose environments crash and are replaced together.

    ``is_seeded`` means that its constructor has got the seed. Only an instance that ``is_training`` warns of missing
    final observations.
    """

    resets_itself = True

    def __init__(self, env: VectorEnv[Any, Any, Any], *, is_seeded: bool = False, is_training: bool = True) -> None:
        # Without a mode, the final observations of the first episodes must prove that it is SAME_STEP.
        self._mode = env.metadata.get("autoreset_mode")
        if self._mode not in (AutoresetMode.SAME_STEP, AutoresetMode.NEXT_STEP, None):
            raise UnsupportedEnvironment(
                f"autoreset_mode is {self._mode}; zpala needs AutoresetMode.SAME_STEP or NEXT_STEP in "
                f"the metadata. Set it, or {NAME_ONE_ENVIRONMENT}"
            )
        super().__init__(env, env.single_observation_space, env.single_action_space)
        self.is_batched = not isinstance(env.unwrapped, SyncVectorEnv | AsyncVectorEnv)
        self._numpy_env = NumpyVector(env)
        self._is_seeded = is_seeded
        self._is_training = is_training
        self._resets_on_next_step = self._mode == AutoresetMode.NEXT_STEP
        self._nowhere = np.zeros(env.num_envs, np.bool_)
        self._resetting = self._nowhere  # The environments whose next step only resets them.
        self._info: Any = {}  # The info of the latest reset or step.
        self._observations: Any = None  # The observations of the latest reset or step.
        # The stored observations before the step. They are kept only while the simulator may lack final ones.
        self._previous: NDArray[Any] | None = None

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        with warnings.catch_warnings():
            if self._is_seeded:  # A simulator that ignores this seed may ask for one in its constructor.
                warnings.filterwarnings("ignore", r".*reset\(seed")
            observations, self._info = self._numpy_env.reset(seed=seeds[0])
        self._resetting = self._nowhere
        return observations

    def has_mask(self, first: Any, size: int) -> bool:
        return isinstance(self._info, Mapping) and self._info.get(MASK) is not None

    def store_first(self, first: Any, rows: NDArray[Any]) -> None:
        self._store_all(first, rows, self._nowhere)
        if problem := self.format.not_finite(rows):
            raise NonFiniteError(problem)
        if self._mode == AutoresetMode.SAME_STEP:
            self._previous = rows.copy()

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        observations, rewards, terminated, truncated, self._info = self._numpy_env.step(actions)
        stepped = ~self._resetting
        rewards = np.array(rewards, np.float64).reshape(len(stepped))
        row.valid[...] = stepped
        row.terminated[...] = terminated
        row.truncated[...] = truncated
        if self._resetting is not self._nowhere:
            rewards[self._resetting] = 0.0
            row.terminated[self._resetting] = row.truncated[self._resetting] = False
        is_terminal = row.terminated if self._resets_on_next_step else self._nowhere
        self._store_all(observations, row.next_observation, is_terminal)
        has_ended = row.terminated | row.truncated
        ended: dict[int, Mapping[str, float]] = {}
        warning = ""
        if len(indices := has_ended.nonzero()[0]):
            warning = self._store_final(indices, row)
            ended = dict(zip(indices.tolist(), metrics_of_ended(self._info, indices, len(stepped)), strict=True))
        if self._previous is not None:
            self._previous[...] = row.next_observation
        if self._resets_on_next_step:
            self._resetting = has_ended if ended else self._nowhere

        failure = None
        if (
            np.count_nonzero(np.abs(rewards) <= REWARD_MAX) < len(rewards)
            or self.format.not_finite(row.next_observation)
            or (ended and self.format.not_finite(row.final_observation[indices]))
        ):
            failure = self._drop_not_finite(row, rewards, ended)
            stepped = row.valid.copy()
        row.reward[...] = row.raw_reward[...] = rewards
        return StepResult(rewards, stepped, ended, failure, warning)

    def own_observations(self) -> Mapping[int, Any]:
        observations = enumerate(iterate(self._batched_space, self._observations))
        return {i: observation for i, observation in observations if not self._resetting[i]}

    def step_info(self) -> Any:
        # "final_info" is present if any environment has ended an episode, but covers only those environments.
        running = self._info
        if isinstance(running, Mapping):
            running = {name: value for name, value in running.items() if name != "final_info"}
        return last_info(self._info, 0, self.env.num_envs) or last_info(running, 0, self.env.num_envs)

    @cached_property
    def _batched_space(self) -> spaces.Space[Any]:
        return batch_space(self.observation_space, self.env.num_envs)  # EnvPool's own is that of one environment.

    def _store_all(self, observations: Any, rows: NDArray[Any], terminal: NDArray[Any]) -> None:
        self._observations = observations
        self.format.pack(observations, rows)
        if self.format.spec.masked is not None:
            self.format.pack_masks(rows, self._info.get(MASK, [None] * len(rows)), terminal)

    def _store_final(self, ended: NDArray[np.intp], row: EnvStepOutputs) -> str:
        """Writes the final observations of the environments ``ended``, and returns a warning or ""."""
        if self._resets_on_next_step:
            row.final_observation[ended] = row.next_observation[ended]
            return ""
        final = final_observations(self._info)
        if final is None:
            if self._mode is None:
                raise UnsupportedEnvironment(f"its metadata has no autoreset_mode. {_DECLARE_MODE}")
            if self._previous is None:
                raise UnsupportedEnvironment("its info has final_obs only for some episodes. Return it for all")
            row.final_observation[ended] = self._previous[ended]
            is_needed = self._is_training and (row.truncated & ~row.terminated).any()
            return NO_FINAL_OBSERVATIONS if is_needed else ""
        self._previous = None
        rows = row.final_observation[ended]
        if is_batch(final, self.observation_space):
            self.format.pack(map_arrays(partial(self._final_rows, ended), final), rows)
        else:
            for position, i in enumerate(ended.tolist()):
                self.format.pack(final[i], rows[position : position + 1])
        if self.format.spec.masked is not None:
            masks = self._info.get("final_info", {}).get(MASK)
            if masks is None:  # The mask in ``info`` belongs to the next episode.
                all_legal = np.ones((len(rows), *self.format.spec.masked.mask.shape), np.bool_)
                self.format.pack_masks(rows, all_legal, row.terminated[ended])
            else:
                masks = masks[ended] if isinstance(masks, np.ndarray) else [masks[i] for i in ended]
                self.format.pack_masks(rows, masks, row.terminated[ended])
        row.final_observation[ended] = rows
        return ""

    def _final_rows(self, ended: NDArray[np.intp], batch: Any) -> Any:
        if np.shape(batch)[:1] != self._nowhere.shape:
            raise UnsupportedEnvironment(
                f"info['final_obs'] has an array of the shape {tuple(np.shape(batch))}. Give it the form of the "
                f"observations, with a row for each of the {len(self._nowhere)} environments"
            )
        return np.asarray(batch)[ended]

    def _drop_not_finite(
        self, row: EnvStepOutputs, rewards: NDArray[np.float64], ended: dict[int, Any]
    ) -> NonFiniteError | None:
        """Marks each sub-environment's step that has NaN or infinity as invalid, and returns the error or None.

        A terminal observation is set to 0 instead, and is no error; see ``EnvAdapter.store``.
        """
        self.format.bare(row.final_observation)[row.terminated] = 0
        if self._resets_on_next_step:
            self.format.bare(row.next_observation)[row.terminated] = 0
        problems = {}
        culprits = []
        for i in range(len(rewards)):
            result = row.final_observation if i in ended else row.next_observation
            problem = self.format.not_finite(result[i : i + 1])
            if not abs(rewards[i]) <= REWARD_MAX:
                problem = f"the reward is {rewards[i]}"
            if problem and row.valid[i]:
                culprits.append(i)
                row.valid[i] = False
                rewards[i] = 0.0
                ended.pop(i, None)
            # After the end of an episode, the next observation comes from a reset.
            if problem := problem or self.format.not_finite(row.next_observation[i : i + 1]):
                problems[i] = problem
        if not problems:
            return None
        return NonFiniteError(problems[min(culprits or problems)], culprits)


def final_observations(info: Any) -> Any:
    """Returns the last observations of the episodes that a step in the mode SAME_STEP has ended, or None."""
    if not isinstance(info, Mapping):
        return None
    return next((info[key] for key in _FINAL_KEYS if key in info), None)


def is_batch(final: Any, space: spaces.Space[Any]) -> bool:
    """Returns whether ``final`` has the form of a batch of ``space``, instead of an object for each environment."""
    if isinstance(space, spaces.Dict):
        return isinstance(final, Mapping) and final.keys() >= space.keys()
    if isinstance(space, spaces.Tuple):
        return isinstance(final, tuple)
    return hasattr(final, "dtype") and final.dtype != object
