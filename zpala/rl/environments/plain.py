"""Steps single Gymnasium environments one after the other."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from copy import deepcopy
from typing import Any

import gymnasium
import numpy as np
from numpy.typing import NDArray

from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.rl.environments.attributes import attribute_of, owner_of, set_attributes
from zpala.rl.environments.crashes import Crash
from zpala.rl.environments.episode_metrics import metrics_of
from zpala.rl.environments.inner_rewards import all_inner_rewards
from zpala.rl.environments.names import OLD_GYM
from zpala.rl.environments.returned_values import single_number, values_of
from zpala.rl.environments.stepping import MASK, MASK_METHOD, Environments, EnvironmentSpec, StepRow
from zpala.rl.environments.wrapper_state import is_finite, load_wrapper_state, read_wrapper_state
from zpala.system.programs import Programs


class PlainEnvironments(Environments):
    """Steps a list of ordinary Gymnasium environments one after the other, in this thread.

    An environment is reset in the step that ends its episode (autoreset mode SAME_STEP).

    Args:
        envs: The environments. All have the same spaces.
        spec: The description of their observations and actions.
        seeds: The seed of each environment's first episode.
        alive: A heartbeat callback, called after each reset and step of a simulator.
        create: A function that creates a new simulator for the environment with the given index.
            ``renew`` needs it to replace a crashed one.
        programs: The child processes that each simulator has started. They are killed when it is
            replaced.
    """

    def __init__(
        self,
        envs: Sequence[gymnasium.Env[Any, Any]],
        spec: EnvironmentSpec,
        seeds: Sequence[int],
        alive: Callable[[], None] = lambda: None,
        create: Callable[[int], Any] | None = None,
        programs: Programs | None = None,
    ) -> None:
        spaces = (envs[0].observation_space, envs[0].action_space)
        super().__init__(envs, spec, len(envs), spaces, alive)
        self._seeds = seeds
        self._create = create
        self._programs = programs or Programs(len(envs))
        self.can_renew = create is not None
        self._inner_rewards = all_inner_rewards(envs)
        if self._inner_rewards:
            self._raw_rewards = np.zeros(len(envs))

    def renew(self, environment: int, seed: int, observation_out: NDArray[Any]) -> None:
        """Recreates the crashed simulator at index ``environment``, and resets it with ``seed``.

        Its first observation goes into ``observation_out[environment]``. The call raises
        ``Crashed`` only if the new simulator fails. Crashes of the other simulators stay recorded.
        """
        others = {number: crash for number, crash in self._crashes.items() if number != environment}
        self._crashes = {}
        try:
            if self._recreate(environment):
                self._start_replacement(environment, seed, observation_out)
            self._raise_crashes()
        finally:
            self._crashes |= others

    def _recreate(self, i: int) -> bool:
        """Closes simulator ``i`` and creates a new one. Returns False if the creation crashed."""
        if self._create is None:
            raise NotImplementedError("these simulators can only be replaced together")
        self.before_call(i, False)
        if self._release(self._simulators[i]):  # Otherwise an earlier attempt has closed it.
            # A broken simulator can raise anything.
            with self._programs.killed_after(i), suppress(Exception):
                self._simulators[i].close()
        self._alive()
        try:
            self._simulators[i] = self._create(i)
        except ConfigError:
            raise
        except (Exception, SystemExit) as error:
            where = f"creating environment {self.indices[i]} ({self.spec.id}):"
            self._crashes[i] = Crash.of(error, i, where)
            with self._programs.killed_after(i):
                return False
        self._claim(self._simulators[i])
        self._inner_rewards = all_inner_rewards(self._simulators)
        self._alive()
        return True

    def _start_replacement(self, i: int, seed: int, observation_out: NDArray[Any]) -> None:
        """Restores the settings of the newly recreated simulator ``i``, and resets it.

        It gets its predecessor's wrapper state and the attributes from ``set_args``. Its step count
        and return start at 0. Its first observation goes into ``observation_out[i]``.
        """
        env = self._simulators[i]
        load_wrapper_state(env, self._states[i], fixed=self._statistics_frozen)
        self._env_steps[i] = 0
        self._lengths[i] = 0
        self._returns[i] = 0
        self._episode_args[i] = self._args
        args = deepcopy(dict(self._args))
        self._pending_args[i] = {
            name: value for name, value in args.items() if hasattr(owner_of(env, name), name)
        }
        # The remaining attributes exist only after a reset, so they are set at the next one.
        late = {name: value for name, value in args.items() if name not in self._pending_args[i]}
        self._begin(i, observation_out, seed=seed)
        self._pending_args[i] |= late
        self._check_observations(observation_out, self._all_false, stepped=self._all_false)

    def _reset_all(self, observation_out: NDArray[Any]) -> None:
        """Resets every environment with its initial seed, and fills ``observation_out``."""
        for i, seed in enumerate(self._seeds):
            self._begin(i, observation_out, seed=seed)

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        """Steps each environment, writes the results into ``row``, and returns rewards f64[n].

        An environment whose episode ends is reset at once. Exceptions are recorded as crashes.
        """
        rewards = np.zeros(self.num_envs)
        row.terminated[...] = row.truncated[...] = False
        for i, (env, action) in enumerate(zip(self._simulators, actions, strict=True)):
            self.before_call(i, True)
            try:
                returned = values_of("step", env.step(action))
                observation, reward, terminated, truncated, info = returned
                rewards[i] = single_number(reward, "the step")
                if self._raw_rewards is not None:
                    self._raw_rewards[i] = self._inner_rewards[i].pop_raw_reward(rewards[i])
                ended = bool(terminated or truncated)
                if ended:
                    row.terminated[i] = bool(terminated)
                    row.truncated[i] = bool(truncated)
                    self._metrics[i] = metrics_of(info)
                destination = row.final_observation if ended else row.next_observation
                self._store(i, observation, info, destination, bool(terminated))
            except (Exception, SystemExit) as error:
                self._fail(i, error, in_step=True)
                ended = False
            self._alive()
            if ended:
                self._begin(i, row.next_observation)
        return rewards

    def _begin(self, i: int, observation_out: NDArray[Any], **seed: int) -> None:
        """Resets environment ``i``, and writes its first observation into ``observation_out``.

        It first sets the pending attributes from ``set_args``. An exception is recorded as a crash.
        """
        self.before_call(i, False)
        try:
            set_attributes(self._simulators[i], self._pending_args[i])
            # Looking for newly started programs costs 50 microseconds, so most resets skip it.
            may_start_programs = seed or self._programs.any_started
            with self._programs.started_by(i) if may_start_programs else nullcontext():
                observation, info = values_of("reset", self._simulators[i].reset(**seed))
            self._store(i, observation, info, observation_out)
            if self._inner_rewards:
                # Discard the rewards of steps that a wrapper made in the reset.
                self._inner_rewards[i].pop_raw_reward()
        except (Exception, SystemExit) as error:
            if isinstance(error, TypeError) and "argument 'seed'" in str(error):
                error = UnsupportedEnvironment(
                    f"{error}. Write reset(self, *, seed=None, options=None), or {OLD_GYM}"
                )
            self._fail(i, error, in_step=False)
        self._alive()

    def _attribute(self, name: str) -> Any:
        """Returns the value of the first environment's attribute ``name``.

        It raises UnsupportedEnvironment if the attribute is missing, read-only or a method.
        """
        return attribute_of(self.spec, self._simulators[0], name)

    def _store(
        self, i: int, observation: Any, info: Any, rows: NDArray[Any], terminated: bool = False
    ) -> None:
        """Writes the observation of environment ``i``, and any action mask, into ``rows[i]``.

        The mask may come from ``info``. With ``terminated``, no action follows, so the stored mask
        allows all actions.
        """
        self.pack(observation, rows[i : i + 1])
        if self.spec.masked is not None:
            mask = None if terminated else mask_of(self._simulators[i], observation, info)
            self.pack_mask(rows[i], mask, terminated)

    def _fail(self, i: int, error: BaseException, in_step: bool) -> None:
        """Records ``error`` as a crash of environment ``i``, to be raised later.

        ``in_step`` is True if a step failed, and False if a reset failed. The state of the
        environment's wrappers is saved for the simulator that replaces it.

        Raises:
            UnsupportedEnvironment: ``error`` is itself of this type, so a new simulator would not
                help. It is raised again with the environment and its step in the message.
        """
        where = self._error_prefix(i)
        if isinstance(error, UnsupportedEnvironment):
            raise UnsupportedEnvironment(f"{where} {error}") from None
        self._crashes[i] = Crash.of(error, i, where, in_step=in_step)
        with suppress(Exception):  # A broken simulator can raise anything.
            state = read_wrapper_state(self._simulators[i])
            if is_finite(state):
                self._states[i] = state


def mask_of(env: gymnasium.Env[Any, Any], observation: Any, info: Any) -> Any:
    """Returns the mask of legal actions from ``env.action_masks()``, ``info`` or ``observation``.

    The first of these that has a mask is used. The result is None if none has one.
    """
    if env.has_wrapper_attr(MASK_METHOD):
        return env.get_wrapper_attr(MASK_METHOD)()
    if isinstance(info, Mapping) and info.get(MASK) is not None:
        return info[MASK]
    return observation.get(MASK) if isinstance(observation, Mapping) else None
