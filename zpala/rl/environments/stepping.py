"""Steps n environments together and writes the results into the rollout.

Rewards are raw here; the learner clips them and computes discounts.

There are two autoreset modes. In SAME_STEP, the step that ends an episode already returns the first
observation of the next episode. In NEXT_STEP, the following step does the reset. That step ignores
its action, has no reward, is written with ``valid=False`` and doesn't count as an env_step. Apart
from these rows, both modes give the same transitions.

An action mask has one number for each action, which is 0 if the action is illegal. The masks of a
MultiDiscrete space are concatenated. An environment can offer its mask in three ways:

* as ``info["action_mask"]`` of reset and step,
* as a method ``action_masks()``, as for sb3-contrib's MaskablePPO, or
* as the part "action_mask" of its observation. The network then sees that part, too.

The mask is stored in the same row as its observation, so that everything that keeps an observation
also keeps its mask.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from itertools import cycle
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import gymnasium
import numpy as np
from gymnasium.vector import SyncVectorEnv
from numpy.typing import NDArray

from zpala.errors import EnvironmentFailed, UnsupportedEnvironment
from zpala.rl.environments.action_spaces import ActionSpace, Box, for_simulator
from zpala.rl.environments.crashes import Crash
from zpala.rl.environments.observations import (
    ObservationPart,
    Packing,
    aligned,
    describe_array,
    is_image,
    unpack,
)
from zpala.rl.environments.wrapper_state import WrapperState, load_wrapper_state, read_wrapper_state

NOT_FINITE = "which is not a finite number"
_STATE_COPY_INTERVAL_S = 1.0  # The shortest interval between two copies of the wrappers' state.
# The largest fraction of the time that making these copies may take.
_STATE_COPY_TIME_FRACTION = 0.05
MASK = "action_mask"  # The key of the action mask in ``info`` or in an observation.
MASK_METHOD = "action_masks"  # The method of an environment that returns its action mask.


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
        observation_shape: The shape of one observation as the rollout stores it; see the module
            ``observations``.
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
        fixed_num_envs: The number of environments in a vector environment that decides its size
            itself. It is 0 if the environment has the size that zpala asks for.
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
    fixed_num_envs: int = 0

    def columns(self, num_envs: int) -> int:
        """Returns the batch size for ``num_envs`` environments: ``num_envs`` times their agents."""
        return num_envs * self.agents

    def node_columns(self, num_envs: int) -> int:
        """Returns a node's batch size: its number of environments times the agents in each.

        The number of environments is ``num_envs``, unless a vector environment has a fixed size.
        """
        return self.columns(self.fixed_num_envs or num_envs)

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


class Episode(NamedTuple):
    """The result of an episode.

    Attributes:
        environment: The index in [0, n) of the environment that played it.
        return_: The sum of its rewards, before any wrapper or clipping changed them.
        length: The number of its steps.
        metrics: The numbers in the ``info`` of its last step; see the module ``episode_metrics``.
        env_args: The environment attributes that ``Environments.set_args`` had set when the episode
            began, as a curriculum does.
        crashed: Whether a crash of the simulator ended it.
    """

    environment: int
    return_: float
    length: int
    metrics: Mapping[str, float] = {}
    env_args: Mapping[str, Any] = {}
    crashed: bool = False


class StepRow(NamedTuple):
    """The output arrays that receive the results of one step of n environments.

    They are usually views of one time step of the rollout, so the environments write in place.
    """

    next_observation: NDArray[Any]  # [n, ...]
    reward: NDArray[np.float32]  # [n], not clipped.
    terminated: NDArray[np.bool_]  # [n]
    truncated: NDArray[np.bool_]  # [n]
    valid: NDArray[np.bool_]  # [n], False for a step that only resets the environment.
    final_observation: NDArray[Any]  # [n, ...], written only where terminated or truncated.


class Crashed(EnvironmentFailed):
    """The error that one or more simulators of a batch have crashed in a reset or step.

    The other simulators have completed the call, unless a crash is marked as ``fatal``.

    Attributes:
        crashes: One entry for each simulator that crashed.
        episodes: The episodes that ended normally in the same step.
    """

    def __init__(self, crashes: Sequence[Crash], episodes: Sequence[Episode] = ()) -> None:
        super().__init__(crashes[0].text)
        self.crashes = crashes
        self.episodes = episodes


class Environments:
    """The base class for a batch of n environments that step together.

    It tracks episode lengths and returns, and treats a NaN or infinity as a crash of the simulator.
    The same thread must create, use and close the environments.

    Args:
        simulators: Single environments, or one vector environment. This object closes them.
        spec: The description of their observations and actions.
        num_envs: The number n of environments.
        spaces: The observation space and the action space of one environment.
        alive: A heartbeat callback, called after each reset and step of a simulator.

    Attributes:
        resets_on_next_step: Whether an environment is reset by the step after its episode's last
            one (Gymnasium's autoreset mode NEXT_STEP).
        can_renew: Whether ``renew`` can replace one simulator and keep the others.
        recent_wrapper_states: A copy of the wrappers' states, updated about once per second while
            the environments are stepped. Any thread may read it.
        indices: The number by which error messages name each environment, its ``Instance.index``.
        before_call: A function that is called before each call of a single simulator, with its
            index and whether the call is a step.

    Raises:
        UnsupportedEnvironment: Another environment uses the same simulator object, so that each
            would step the other.
    """

    resets_on_next_step = False
    can_renew = False
    recent_wrapper_states: Sequence[WrapperState] = ()

    def __init__(
        self,
        simulators: Sequence[Any],
        spec: EnvironmentSpec,
        num_envs: int,
        spaces: tuple[gymnasium.Space[Any], gymnasium.Space[Any]],
        alive: Callable[[], None],
    ) -> None:
        self.spec = spec
        self.num_envs = num_envs
        self.indices: Sequence[int] = range(num_envs)
        self.for_simulator = for_simulator(spaces[1])
        self.before_call: Callable[[int, bool], None] = lambda environment, in_step: None
        self._alive = alive
        self._packing = Packing(spaces[0])
        self._simulators = list(simulators)
        self._all_false = np.zeros(num_envs, np.bool_)  # A mask that selects no environment.
        self._resetting = self._all_false  # The environments whose next step only resets them.
        self._crashes: dict[int, Crash] = {}  # Each environment's crash, until it is renewed.

        self._env_steps = np.zeros(num_envs, np.int64)  # Steps since the first reset.
        self._lengths = np.zeros(num_envs, np.int64)  # Steps in the current episodes.
        self._returns = np.zeros(num_envs)  # Sums of the raw rewards in the current episodes.
        # The raw rewards f64[n] of the latest step. It is None if no wrapper can change rewards.
        self._raw_rewards: NDArray[np.float64] | None = None
        # The metrics of each environment's last finished episode.
        self._metrics: list[Mapping[str, float]] = [{}] * num_envs

        self._original_args: dict[str, Any] = {}  # The values before ``set_args`` changed them.
        self._args: Mapping[str, Any] = {}  # The values in the latest call of ``set_args``.
        # The value that ``_args`` had when each environment began its current episode.
        self._episode_args: list[Mapping[str, Any]] = [{}] * num_envs
        # The attributes that each environment gets at its next reset.
        self._pending_args: list[dict[str, Any]] = [{} for _ in range(num_envs)]

        # The state of each simulator's wrappers, as it was last read or loaded.
        self._states: list[WrapperState] = [{} for _ in simulators]
        self._statistics_frozen = False  # Whether the wrappers' running statistics are frozen.
        self._next_copy_at = 0.0  # The monotonic time when the states are copied next.

        self._claimed: list[int] = []  # This object's keys in ``_owners``.
        for env in simulators:
            self._claim(env)

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Starts the first episodes, with the seeds that the constructor received.

        Args:
            observation_out: The array [n, ...] that receives the first observations.

        Raises:
            UnsupportedEnvironment: The returned values don't match Gymnasium's interface.
            Crashed: An environment raised an exception, or an observation is not finite.
        """
        for counts in (self._env_steps, self._lengths, self._returns):
            counts[:] = 0
        self._resetting = self._all_false
        self._episode_args = [self._args] * self.num_envs
        self._reset_all(observation_out)
        self._check_observations(observation_out, self._all_false, stepped=self._all_false)
        self._cache_wrapper_states()
        self._raise_crashes()

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps every environment once, and returns the episodes that ended.

        All results are copied before the simulator runs again, because it may reuse its arrays.

        Args:
            actions: The actions [n, ...] in the format of the rollout.
            row: The arrays that receive the results.

        Raises:
            UnsupportedEnvironment: The returned values don't match Gymnasium's interface.
            Crashed: An environment raised an exception, or an observation or reward is not finite.
        """
        row.valid[...] = ~self._resetting
        self._env_steps += row.valid
        rewards = np.where(row.valid, self._step_all(self.for_simulator(actions), row), 0.0)
        with np.errstate(over="ignore"):  # Infinite rewards are reported below.
            row.reward[...] = rewards
        if not np.isfinite(row.reward).all():
            for i in np.flatnonzero(~np.isfinite(row.reward)).tolist():
                self._reject(i, f"the reward is {rewards[i]}", in_step=True)
        row.terminated[self._resetting] = False
        row.truncated[self._resetting] = False
        ended = row.terminated | row.truncated
        any_ended = ended.any()
        if self.resets_on_next_step:
            self._check_observations(row.next_observation, row.terminated, stepped=row.valid)
        else:
            if any_ended:
                self._check_observations(row.final_observation, row.terminated, stepped=ended)
            self._check_observations(row.next_observation, self._all_false, stepped=~ended)
        if self._raw_rewards is not None:
            rewards = self._raw_rewards
        for i, crash in self._crashes.items():
            if crash.in_step:  # A step that crashed doesn't count.
                rewards[i] = 0.0
                row.valid[i] = ended[i] = False
        self._returns += rewards
        self._lengths += row.valid
        self._resetting = self._all_false
        if any_ended and self.resets_on_next_step:
            self._resetting = ended
            row.final_observation[ended] = row.next_observation[ended]
        episodes = self._finish_episodes(ended) if any_ended else []
        if self._crashes or time.monotonic() > self._next_copy_at:
            self._cache_wrapper_states()
        self._raise_crashes(episodes)
        return episodes

    def renew(self, environment: int, seed: int, observation_out: NDArray[Any]) -> None:
        """Recreates the crashed simulator at index ``environment``, and resets it with ``seed``.

        It works only if ``can_renew`` is True. The new simulator gets the old one's wrapper state
        and the attributes from ``set_args``. Its first observation is written into its row of
        ``observation_out`` [n, ...]. The errors are those of ``reset``.
        """
        raise NotImplementedError

    def running(self, environment: int) -> Episode:
        """Returns the unfinished episode of ``environment``, with its return and length so far."""
        return Episode(
            environment,
            float(self._returns[environment]),
            int(self._lengths[environment]),
            {},
            self._episode_args[environment],
        )

    def acting(self) -> NDArray[np.bool_]:
        """Returns a flag for each environment or agent: whether its next action will be used.

        It is False where the next step only resets the environment, or the agent is inactive.
        """
        return ~self._resetting

    def offers_masks(self, seed: Any) -> bool:
        """Returns whether the environments have action masks. May reset them with ``seed``.

        If that reset fails, the result is False, and the next reset reports the error.
        """
        env = self._simulators[0]
        actions = self.spec.actions
        if isinstance(actions, Box):
            return False
        if isinstance(env, gymnasium.Env) and env.has_wrapper_attr(MASK_METHOD):
            return True
        try:
            observation, info = env.reset(seed=seed)
            if info.get(MASK) is not None:
                return True
            return bool(np.shape(observation[MASK]) == (sum(actions.sizes),))
        except Exception:  # This includes the errors of an observation without that part.
            return False

    def wrapper_states(self) -> list[WrapperState]:
        """Returns the state of each environment's wrappers, such as normalisation statistics.

        The list is empty if no wrapper has any state. For a simulator that has crashed, it has the
        last good state.
        """
        crashed: Collection[int] = self._crashes.keys()
        if self._crashes and len(self._simulators) != self.num_envs:
            crashed = {0}  # All environments are in one vector environment.
        for number, simulator in enumerate(self._simulators):
            if number not in crashed:
                self._states[number] = read_wrapper_state(simulator)
        if not any(self._states):
            return []
        # A vector environment has only one state, which is repeated for each of its environments.
        return self._states * (self.num_envs // len(self._states))

    def load_wrapper_states(self, states: Sequence[WrapperState], *, fixed: bool = False) -> None:
        """Loads saved states, such as normalisation statistics, into the environments' wrappers.

        Call it before ``reset``.

        Args:
            states: The states. If there are more environments, the states are repeated.
            fixed: Whether to freeze the running statistics, as an evaluation needs.
        """
        self._statistics_frozen = fixed
        pairs = zip(self._simulators, cycle(states), strict=False)
        for number, (simulator, state) in enumerate(pairs):
            load_wrapper_state(simulator, state, fixed=fixed)
            self._states[number] = state

    def set_args(self, args: Mapping[str, Any], kept: Collection[str] = ()) -> None:
        """Sets attributes of every environment, or of its wrappers, at its next reset.

        An attribute that the previous call set and that ``args`` lacks gets its original value
        again. In a vector environment that resets within the step, all environments get the
        attributes before the next step.

        Args:
            args: The new values, by the name of the attribute.
            kept: The names in ``args`` to skip, because an earlier call has already set them. They
                keep their current values, even if an environment has changed them since.

        Raises:
            UnsupportedEnvironment: The environments have no such attribute.
        """
        new_names = args.keys() - self._original_args.keys()
        self._original_args |= {name: self._attribute(name) for name in new_names}
        restored = {name: self._original_args[name] for name in self._args if name not in args}
        changed = {name: value for name, value in args.items() if name not in kept}
        for pending in self._pending_args:
            pending.update(deepcopy(restored | changed))
        self._args = args

    @property
    def first_simulator(self) -> Any:
        """The underlying Gymnasium object: the first environment, or the vector environment.

        It exists only if the environments were created without workers and a ``CrashMonitor``.
        """
        return self._simulators[0]

    def close(self) -> None:
        """Closes the simulators. It is safe to call this twice."""
        while self._claimed:
            _owners.pop(self._claimed.pop(), None)
        while self._simulators:
            # An error no longer matters here, and some packages raise one if nothing is open.
            with suppress(Exception):
                self._simulators.pop().close()

    def _claim(self, env: Any) -> None:
        """Records that this batch uses the simulator ``env``, to detect one that is used twice.

        Raises:
            UnsupportedEnvironment: Another environment uses ``env``, too. All simulators are closed
                before the error is raised.
        """
        parts = env.envs if isinstance(env, SyncVectorEnv) else [env]
        for part in parts:
            if id(part.unwrapped) in _owners:
                self.close()
                raise UnsupportedEnvironment(
                    f"environment {self.spec.id!r}: two environments share the same "
                    f"{type(part.unwrapped).__name__} object, so each step "
                    "of one changes the other. Create a new object in every call of the factory."
                )
            _owners[id(part.unwrapped)] = self
            self._claimed.append(id(part.unwrapped))

    def _release(self, env: Any) -> bool:
        """Removes ``env`` from the record of simulators that this batch uses.

        Returns False if it was not recorded, for example because it has already been released.
        """
        key = id(env.unwrapped)
        if key not in self._claimed:
            return False
        self._claimed.remove(key)
        _owners.pop(key, None)
        return True

    def _cache_wrapper_states(self) -> None:
        """Caches the wrappers' states, such as running statistics, in ``recent_wrapper_states``.

        It also sets the time of the next copy. If a simulator dies or feeds NaN to its wrappers,
        the new simulator starts from this copy.
        """
        began = time.monotonic()
        with suppress(Exception):  # The next checkpoint reports the error.
            self.recent_wrapper_states = self.wrapper_states()
        duration_s = time.monotonic() - began
        self._next_copy_at = began + max(
            _STATE_COPY_INTERVAL_S, duration_s / _STATE_COPY_TIME_FRACTION
        )

    def _raise_crashes(self, episodes: Sequence[Episode] = ()) -> None:
        """Raises ``Crashed`` if any simulator has a recorded crash.

        The error carries ``episodes``, which ended normally in the same step.
        """
        if self._crashes:
            crashes = list(self._crashes.values())
            raise Crashed(crashes, episodes) from crashes[0].cause()

    def _reject(self, environment: int, value: str, in_step: bool) -> None:
        """Records a crash of ``environment`` because it returned NaN or infinity.

        ``value`` is a phrase for the message, such as "the reward is nan". ``in_step`` is True if a
        step returned the number, and False for a reset. An already recorded crash is kept, unless
        it happened in the reset after this step.
        """
        known = self._crashes.get(environment)
        if known is None or (in_step and not known.in_step):
            self._crashes[environment] = Crash(
                environment,
                f"{self._error_prefix(environment)} {value}, {NOT_FINITE}",
                in_step=in_step,
            )

    def _attribute(self, name: str) -> Any:
        """Returns the value of the first environment's attribute ``name``.

        Subclasses raise UnsupportedEnvironment if the attribute is missing or can't be changed.
        """
        raise NotImplementedError

    def _reset_all(self, observation_out: NDArray[Any]) -> None:
        """Resets all environments, and writes their first observations into ``observation_out``."""
        raise NotImplementedError

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        """Steps all environments and returns their rewards f64[n].

        It writes the observations, ``terminated`` and ``truncated`` into ``row``.
        """
        raise NotImplementedError

    def pack(self, observations: Any, rows: NDArray[Any]) -> None:
        """Converts N observations to their stored format, and writes them into ``rows`` [N, ...].

        The action masks in ``rows``, if there are any, stay unchanged.
        """
        self._packing.pack(observations, self._without_masks(rows))

    def pack_mask(self, row: NDArray[Any], mask: Any, terminated: bool = False) -> None:
        """Writes an action ``mask`` into ``row``, the bytes that store one observation and mask.

        It does nothing if the environment has no masks. With ``terminated``, no action follows, so
        all actions are stored as legal. The same applies if the mask forbids all actions, as some
        environments do before they end an episode.

        Raises:
            UnsupportedEnvironment: The mask doesn't have one number for each action.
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
                f"the action mask is {mask!r}; "
                f"it must have one number for each action, {part.shape[0]} in all"
            )
        legal = array != 0
        # A MultiDiscrete space has one block of the mask for each of its choices.
        block_starts = np.cumsum((0, *sizes[:-1]))
        block_has_legal_action = np.logical_or.reduceat(legal, block_starts)
        legal |= np.repeat(~block_has_legal_action, sizes)
        row[part.offset : part.offset + part.nbytes] = legal

    def _without_masks(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Returns a view of the observations in ``rows``, without their action masks."""
        if self.spec.masked is None:
            return rows
        return unpack([self.spec.masked.observation], rows)["observation"]

    def _finish_episodes(self, ended: NDArray[np.bool_]) -> list[Episode]:
        """Returns the episode of each environment where the mask ``ended`` is True.

        It sets the running return and length of those environments back to 0.
        """
        episodes = []
        for i in np.flatnonzero(ended).tolist():
            episodes.append(self.running(i)._replace(metrics=self._metrics[i]))
            self._episode_args[i] = self._args
        self._returns[ended] = 0.0
        self._lengths[ended] = 0
        return episodes

    def _error_prefix(self, environment: int) -> str:
        """Returns an error prefix, such as "environment 3 (CartPole-v1), env_step 12:"."""
        step = self._env_steps[environment]
        at = f"env_step {step:,}" if step else "the first reset"
        return f"environment {self.indices[environment]} ({self.spec.id}), {at}:"

    def _check_observations(
        self, rows: NDArray[Any], terminated: NDArray[np.bool_], stepped: NDArray[np.bool_]
    ) -> None:
        """Records a crash for every environment whose observation has NaN or infinity.

        Args:
            rows: The observations [n, ...].
            terminated: bool[n], True for terminal observations. These are set to 0 instead, because
                some simulators end an episode when their physics diverges, and the value of a
                terminal observation isn't used.
            stepped: bool[n], True where the observation comes from a step and not from a reset.
        """
        rows = self._without_masks(rows)
        if not self._packing.not_finite(rows):
            return
        rows[terminated] = 0
        for i in range(self.num_envs):
            if problem := self._packing.not_finite(rows[i : i + 1]):
                self._reject(i, problem, in_step=bool(stepped[i]))
                rows[i] = 0  # Otherwise the next check would blame the replacement.


# The object that uses each simulator of this process, by the ``id`` of the simulator.
_owners: WeakValueDictionary[int, Environments] = WeakValueDictionary()
