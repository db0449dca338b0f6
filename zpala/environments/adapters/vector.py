"""Steps a Gymnasium vector environment, in either autoreset mode.

In SAME_STEP, the step that ends an episode already returns the first observation of the next one.
In NEXT_STEP, the following step does the reset. That step ignores its action, has no reward, is
written with ``valid=False`` and doesn't count as an env_step. Apart from these rows, both modes
give the same transitions.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import iterate
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter, StepResult
from zpala.environments.adapters.episode_metrics import last_info, metrics_of
from zpala.environments.step_validation import REWARD_MAX, NonFiniteError, values_of
from zpala.errors import UnsupportedEnvironment
from zpala.rl.spec import MASK
from zpala.rl.step_outputs import EnvStepOutputs

NAME_ONE_ENVIRONMENT = "name a factory that returns one gymnasium.Env or a pettingzoo.ParallelEnv"


class VectorEnvAdapter(EnvAdapter):
    """A Gymnasium ``VectorEnv``, whose environments crash and are replaced together."""

    resets_itself = True

    def __init__(self, env: VectorEnv[Any, Any, Any]) -> None:
        mode = env.metadata.get("autoreset_mode")
        if mode not in (AutoresetMode.SAME_STEP, AutoresetMode.NEXT_STEP):
            raise UnsupportedEnvironment(
                f"autoreset_mode is {mode}; zpala needs AutoresetMode.SAME_STEP or NEXT_STEP in "
                f"the metadata. Set it, or {NAME_ONE_ENVIRONMENT}"
            )
        super().__init__(env, env.single_observation_space, env.single_action_space)
        self._resets_on_next_step = mode == AutoresetMode.NEXT_STEP
        self._nowhere = np.zeros(env.num_envs, np.bool_)
        self._resetting = self._nowhere  # The environments whose next step only resets them.
        self._info: Any = {}  # The info of the latest reset or step.
        self._observations: Any = None  # The observations of the latest reset or step.

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        observations, self._info = values_of("reset", self.env.reset(seed=seeds[0]))
        self._resetting = self._nowhere
        return observations

    def has_mask(self, first: Any, size: int) -> bool:
        return isinstance(self._info, Mapping) and self._info.get(MASK) is not None

    def store_first(self, first: Any, rows: NDArray[Any]) -> None:
        self._store_all(first, rows, self._nowhere)
        if problem := self.format.not_finite(rows):
            raise NonFiniteError(problem)

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        returned = values_of("step", self.env.step(actions))
        observations, rewards, terminated, truncated, self._info = returned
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
        ended = {i: self._end_episode(i, row) for i in has_ended.nonzero()[0].tolist()}
        if self._resets_on_next_step:
            self._resetting = has_ended if ended else self._nowhere

        failure = None
        if (
            np.count_nonzero(np.abs(rewards) <= REWARD_MAX) < len(rewards)
            or self.format.not_finite(row.next_observation)
            or (ended and self.format.not_finite(row.final_observation[has_ended]))
        ):
            failure = self._drop_not_finite(row, rewards, ended)
            stepped = row.valid.copy()
        row.reward[...] = row.raw_reward[...] = rewards
        return StepResult(rewards, stepped, ended, failure)

    def own_observations(self) -> Mapping[int, Any]:
        observations = enumerate(iterate(self.env.observation_space, self._observations))
        return {i: observation for i, observation in observations if not self._resetting[i]}

    def step_info(self) -> Any:
        # "final_info" is present if any environment has ended an episode, but covers only those environments.
        running = self._info
        if isinstance(running, Mapping):
            running = {name: value for name, value in running.items() if name != "final_info"}
        return last_info(self._info, 0, self.env.num_envs) or last_info(running, 0, self.env.num_envs)

    def _store_all(self, observations: Any, rows: NDArray[Any], terminal: NDArray[Any]) -> None:
        self._observations = observations
        self.format.pack(observations, rows)
        if self.format.spec.masked is not None:
            for i, mask in enumerate(self._info.get(MASK, [None] * len(rows))):
                self.format.pack_mask(rows[i], mask, bool(terminal[i]))

    def _end_episode(self, i: int, row: EnvStepOutputs) -> Mapping[str, float]:
        """Writes the final observation of environment ``i``, and returns its episode's metrics."""
        if self._resets_on_next_step:
            row.final_observation[i] = row.next_observation[i]
        elif "final_obs" in self._info:
            self.format.pack(self._info["final_obs"][i], row.final_observation[i : i + 1])
            if self.format.spec.masked is not None:
                masks = self._info.get("final_info", {}).get(MASK, [None] * len(row.valid))
                self.format.pack_mask(row.final_observation[i], masks[i], bool(row.terminated[i]))
        else:
            raise UnsupportedEnvironment(
                "autoreset: a step ended an episode (SAME_STEP), but its info has no final_obs"
            )
        return metrics_of(last_info(self._info, i, len(row.valid)))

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
