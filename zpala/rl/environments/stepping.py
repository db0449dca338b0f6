"""Steps n environments together and writes the results into the rollout.

Rewards are raw here; the learner clips them and computes discounts.

Autoreset. SAME_STEP: the step that ends an episode already returns the first observation of the next. NEXT_STEP: the step after it resets,
ignores its action and has no reward; it is written with ``valid=False`` and is no env_step. Apart from these rows both give the same
transitions.

Action masks. An environment offers them as ``info["action_mask"]`` of reset and step, as a method ``action_masks()`` (as sb3-contrib's
MaskablePPO asks for them), or as the part "action_mask" of its observation, which then stays there, too: one number for each action, 0
where it is illegal; of several choices at once one block after the other. The mask is stored in the row of its observation, so that
everything that keeps an observation keeps its mask.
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
from zpala.rl.environments.wrapper_state import Learned, learned, load_learned

NOT_FINITE = "which is not a finite number"
_REMEMBER_S = 1.0  # between two copies of the wrappers' state
_REMEMBER_SHARE = 0.05  # of the time that these copies may take
# in ``info`` or an observation, and of the environment
MASK, MASK_METHOD = "action_mask", "action_masks"


class MaskedRow(NamedTuple):
    """Positions of an observation and its action mask in a packed row of bytes."""

    observation: ObservationPart
    mask: ObservationPart  # uint8[A], 0: illegal


@dataclass(frozen=True, slots=True)
class EnvironmentSpec:
    """Description of an environment for network, rollout and peers.

    Attributes:
        id: the name as it was given.
        observation_shape, observation_dtype: of one observation as the rollout stores it, see ``observations``.
        actions: the action space.
        frame_skip: frames per env_step; 1 when not Atari.
        atari: whether it is an Atari game.
        protocol: the environment with all settings, as one line that nodes compare.
        parts: of a packed row of bytes, see ``observations``; empty where an observation is one array.
        divisor: numbers of an observation are divided by it before they are stored; empty: by nothing.
        masked: of an environment with action masks. Each stored observation is then such a row.
        spaces: The simulator's own spaces with their bounds, as text by the name of each part.
        agents: The number of rollout columns that one environment fills, one for each of its possible agents.
        parallel: Whether the environment is a ``pettingzoo.ParallelEnv``, perhaps with only one agent.
        own_size: The number of environments in a vector environment that decides its size itself; 0 if it has the size that is asked for.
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
    own_size: int = 0

    def columns(self, num_envs: int) -> int:
        """The number of rollout columns that ``num_envs`` environments fill."""
        return num_envs * self.agents

    def node_columns(self, num_envs: int) -> int:
        """The number of rollout columns of a node with the setting ``num_envs``."""
        return self.columns(self.own_size or num_envs)

    def with_masks(self) -> EnvironmentSpec:
        """The same environment with action masks beside its observations."""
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
        """The spec without masks, for the network."""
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
        """Whether an observation is an image or has one."""
        return any(
            is_image(shape)
            for shape in (
                [part.shape for part in self.parts] or [self.without_masks().observation_shape]
            )
        )

    def observation(self) -> str:
        """Shape and type of an observation and its parts, in one line."""
        if self.masked is not None:
            return f"{self.without_masks().observation()}, action mask {self.masked.mask.shape[0]}"
        parts = ", ".join(part.describe() for part in self.parts)
        return parts or describe_array(self.observation_shape, self.observation_dtype, self.divisor)

    def agreement(self) -> dict[str, str]:
        """Settings that must be equal on all nodes."""
        return {
            "observation": self.observation(),
            "action": self.actions.describe(),
            "environment": self.protocol,
        }


class Episode(NamedTuple):
    """A finished episode: the environment's index in [0, n), the sum of all raw rewards, the length in steps, the environment's own
    metrics, see ``episode_metrics``, what ``set_args`` had set when it began, and whether a crash of the simulator ended it."""

    environment: int
    return_: float
    length: int
    metrics: Mapping[str, float] = {}
    env_args: Mapping[str, Any] = {}
    crashed: bool = False


class StepRow(NamedTuple):
    """Where one step of n environments is written: views of the rollout, see ``rollout`` for the dtypes."""

    next_observation: NDArray[Any]  # [n, ...]
    reward: NDArray[np.float32]  # [n] raw
    terminated: NDArray[np.bool_]  # [n]
    truncated: NDArray[np.bool_]  # [n]
    valid: NDArray[np.bool_]  # [n] False: a reset step
    final_observation: NDArray[Any]  # [n, ...] written only where terminated or truncated


class Crashed(EnvironmentFailed):
    """Simulators have crashed in a reset or step. Unless a crash is fatal, the others have completed it, and ended ``episodes``."""

    def __init__(self, crashes: Sequence[Crash], episodes: Sequence[Episode] = ()) -> None:
        super().__init__(crashes[0].text)
        self.crashes = crashes
        self.episodes = episodes


class Environments:
    """n environments that step together. One thread creates, uses and closes them.

    Counts steps and returns, and rejects numbers that are not finite.

    Args:
        simulators: single environments or one vector environment, owned from now on.
        alive: called whenever a simulator has returned from a reset or step.
    Raises:
        UnsupportedEnvironment: other environments use one of the simulators, too, so that each would step the other.
    """

    resets_on_next_step = False  # autoreset mode NEXT_STEP
    can_renew = False  # whether ``renew`` can replace one simulator, and keep the others
    # the result of ``learned`` about a second of stepping ago; any thread may read it
    recent_learned: Sequence[Learned] = ()

    def __init__(
        self,
        simulators: Sequence[Any],
        spec: EnvironmentSpec,
        num_envs: int,
        spaces: tuple[gymnasium.Space[Any], gymnasium.Space[Any]],
        alive: Callable[[], None],
    ) -> None:
        self.spec, self.num_envs, self._alive = spec, num_envs, alive
        self.indices: Sequence[int] = range(num_envs)  # of the instances, for errors
        self._packing, self.for_simulator = Packing(spaces[0]), for_simulator(spaces[1])
        self._env_steps = np.zeros(num_envs, np.int64)  # since the reset
        self._lengths = np.zeros(num_envs, np.int64)  # of the episodes, in env_steps
        self._returns = np.zeros(num_envs)  # so far; raw, as those of episodes
        # f64[n] of this step, where wrappers may change them for learning
        self._raw_rewards: NDArray[np.float64] | None = None
        # of the episodes that ended last
        self._metrics: list[Mapping[str, float]] = [{}] * num_envs
        self._none = np.zeros(num_envs, np.bool_)
        self._resetting = self._none  # environments whose next step only resets them
        self._first_args: dict[str, Any] = {}  # before ``set_args`` changed them
        self._given: Mapping[str, Any] = {}  # to ``set_args``
        # ``_given`` at the beginning of the present episodes
        self._began_with: list[Mapping[str, Any]] = [{}] * num_envs
        # attributes that each environment gets at its next reset
        self._pending: list[dict[str, Any]] = [{} for _ in range(num_envs)]
        self._simulators = list(simulators)
        # of a single simulator's step or reset
        self.before_call: Callable[[int, bool], None] = lambda environment, in_step: None
        self._crashes: dict[int, Crash] = {}  # by environment, until it is renewed
        # of each simulator's wrappers, as last read
        self._states: list[Learned] = [{} for _ in simulators]
        self._fixed = False  # as given to ``load_learned``
        self._remember_at = 0.0
        self._claimed: list[int] = []
        for env in simulators:
            self._claim(env)

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Starts the first episodes, with the seeds given at construction; writes the first observations [n, ...].

        Raises:
            UnsupportedEnvironment: the returned values don't match Gymnasium's interface.
            Crashed: an environment raised, or an observation is not finite.
        """
        for counts in (self._env_steps, self._lengths, self._returns):
            counts[:] = 0
        self._resetting = self._none
        self._began_with = [self._given] * self.num_envs
        self._begin_all(observation_out)
        self._check_observations(observation_out, self._none, stepped=self._none)
        self._remember()
        self._raise_crashes()

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps every environment once with ``actions`` [n, ...] as the rollout has them, fills ``row``, returns the episodes that ended.

        Copies all results before the simulator runs again. Raises as ``reset``, also for a reward that is not finite.
        """
        row.valid[...] = ~self._resetting
        self._env_steps += row.valid
        rewards = np.where(row.valid, self._step_all(self.for_simulator(actions), row), 0.0)
        with np.errstate(over="ignore"):  # infinite rewards are reported below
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
            self._check_observations(row.next_observation, self._none, stepped=~ended)
        if self._raw_rewards is not None:
            rewards = self._raw_rewards
        for i, crash in self._crashes.items():
            if crash.in_step:  # the step doesn't count
                rewards[i] = 0.0
                row.valid[i] = ended[i] = False
        self._returns += rewards
        self._lengths += row.valid
        self._resetting = self._none
        if any_ended and self.resets_on_next_step:
            self._resetting = ended
            row.final_observation[ended] = row.next_observation[ended]
        episodes = self._finish(ended) if any_ended else []
        if self._crashes or time.monotonic() > self._remember_at:
            self._remember()
        self._raise_crashes(episodes)
        return episodes

    def renew(self, environment: int, seed: int, observation_out: NDArray[Any]) -> None:
        """Replaces a crashed simulator, if ``can_renew``. The new one gets the attributes of ``set_args`` and the wrappers' state.

        Writes its first observation into its row of ``observation_out`` [n, ...]. Raises as ``reset``.
        """
        raise NotImplementedError

    def running(self, environment: int) -> Episode:
        """The episode of ``environment`` so far."""
        return Episode(
            environment,
            float(self._returns[environment]),
            int(self._lengths[environment]),
            {},
            self._began_with[environment],
        )

    def acting(self) -> NDArray[np.bool_]:
        """Marks the columns whose next step will be valid, unless it crashes."""
        return ~self._resetting

    def offers_masks(self, seed: Any) -> bool:
        """Whether the environments have action masks. May reset them with ``seed``. Never raises, because the next reset will."""
        env, actions = self._simulators[0], self.spec.actions
        if isinstance(actions, Box):
            return False
        if isinstance(env, gymnasium.Env) and env.has_wrapper_attr(MASK_METHOD):
            return True
        try:
            observation, info = env.reset(seed=seed)
            return info.get(MASK) is not None or np.shape(observation[MASK]) == (
                sum(actions.sizes),
            )
        except Exception:  # of any type
            return False

    def learned(self) -> list[Learned]:
        """What wrappers and environments have learned, one state for each environment; empty if they learn nothing. See ``learned``.

        A simulator that has crashed is not asked; its last good state is used.
        """
        lost = (
            self._crashes.keys()
            if len(self._simulators) == self.num_envs or not self._crashes
            else {0}
        )
        for number, simulator in enumerate(self._simulators):
            if number not in lost:
                self._states[number] = learned(simulator)
        return self._states * (self.num_envs // len(self._states)) if any(self._states) else []

    def load_learned(self, states: Sequence[Learned], *, fixed: bool = False) -> None:
        """Loads results of ``learned`` before the reset; if there are fewer states than environments, the first ones again.

        ``fixed``: running statistics no longer change, as evaluation needs them.
        """
        self._fixed = fixed
        for number, (simulator, state) in enumerate(
            zip(self._simulators, cycle(states), strict=False)
        ):
            load_learned(simulator, state, fixed=fixed)
            self._states[number] = state

    def set_args(self, args: Mapping[str, Any], kept: Collection[str] = ()) -> None:
        """Sets attributes of every environment, or of its wrappers, at its next reset.

        Attributes of earlier calls that ``args`` lacks get their first value again. A vector environment that resets within the step gets
        all of them at once.

        Args:
            kept: The names in ``args`` that an earlier call has set and this one doesn't. An environment may have changed them since.
        Raises:
            UnsupportedEnvironment: there is no such attribute.
        """
        first = {name: self._attribute(name) for name in args.keys() - self._first_args.keys()}
        self._first_args |= first
        restored = {name: self._first_args[name] for name in self._given if name not in args}
        changed = {name: value for name, value in args.items() if name not in kept}
        for pending in self._pending:
            pending.update(deepcopy(restored | changed))
        self._given = args

    @property
    def first_simulator(self) -> Any:
        """The first single environment, or the vector environment. Only environments without workers and monitor have one."""
        return self._simulators[0]

    def close(self) -> None:
        """Closes the simulators. Never raises when called twice."""
        while self._claimed:
            _owners.pop(self._claimed.pop(), None)
        while self._simulators:
            # the steps are done, and some packages raise where nothing is open
            with suppress(Exception):
                self._simulators.pop().close()

    def _claim(self, env: Any) -> None:
        """Closes all simulators and raises UnsupportedEnvironment if other environments use ``env``, too."""
        for part in env.envs if isinstance(env, SyncVectorEnv) else [env]:
            if id(part.unwrapped) in _owners:
                self.close()
                raise UnsupportedEnvironment(
                    f"environment {self.spec.id!r}: two environments share the same {type(part.unwrapped).__name__} object, so each step "
                    "of one changes the other. Create a new object in every call of the factory."
                )
            _owners[id(part.unwrapped)] = self
            self._claimed.append(id(part.unwrapped))

    def _release(self, env: Any) -> bool:
        """Undoes ``_claim`` for a single environment. Returns False if that has happened before."""
        key = id(env.unwrapped)
        if key not in self._claimed:
            return False
        self._claimed.remove(key)
        _owners.pop(key, None)
        return True

    def _remember(self) -> None:
        """Updates ``recent_learned``. A replacement needs it if a simulator dies, or feeds NaN to its wrappers."""
        began = time.monotonic()
        with suppress(Exception):  # of any type: the next checkpoint reports it
            self.recent_learned = self.learned()
        self._remember_at = began + max(_REMEMBER_S, (time.monotonic() - began) / _REMEMBER_SHARE)

    def _raise_crashes(self, episodes: Sequence[Episode] = ()) -> None:
        if self._crashes:
            crashes = list(self._crashes.values())
            raise Crashed(crashes, episodes) from crashes[0].cause()

    def _reject(self, environment: int, value: str, in_step: bool) -> None:
        """Notes a number that is not finite as a crash, unless ``environment`` has crashed before it returned that number."""
        known = self._crashes.get(environment)
        if known is None or (in_step and not known.in_step):
            self._crashes[environment] = Crash(
                environment, f"{self._where(environment)} {value}, {NOT_FINITE}", in_step=in_step
            )

    def _attribute(self, name: str) -> Any:
        """The value of an attribute in the first environment. Raises UnsupportedEnvironment without one."""
        raise NotImplementedError

    def _begin_all(self, observation_out: NDArray[Any]) -> None:
        """Resets all environments and writes their observations."""
        raise NotImplementedError

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        """Steps all of them, writes observations and ends, returns the rewards f64[n]."""
        raise NotImplementedError

    def pack(self, observations: Any, rows: NDArray[Any]) -> None:
        """Writes N observations into ``rows`` [N, ...], without their masks."""
        self._packing.pack(observations, self._seen(rows))

    def pack_mask(self, row: NDArray[Any], given: Any, terminated: bool = False) -> None:
        """Writes the action mask ``given`` into ``row`` [row_bytes], if there are masks. No action follows ``terminated``: all are legal.

        They also are if the mask forbids all, as some environments do before they end an episode.

        Raises:
            UnsupportedEnvironment: it has another shape.
        """
        if self.spec.masked is None or isinstance(self.spec.actions, Box):
            return
        part, sizes = self.spec.masked.mask, self.spec.actions.sizes
        mask = (
            np.ones(part.shape)
            if terminated
            else np.hstack(given)
            if isinstance(given, tuple | list)
            else np.asarray(given)
        )
        if mask.shape != part.shape or mask.dtype.kind not in "biuf":
            raise UnsupportedEnvironment(
                f"the action mask is {given!r}; it must have one number for each action, {part.shape[0]} in all"
            )
        legal = mask != 0
        legal |= np.repeat(~np.logical_or.reduceat(legal, np.cumsum((0, *sizes[:-1]))), sizes)
        row[part.offset : part.offset + part.nbytes] = legal

    def _seen(self, rows: NDArray[Any]) -> NDArray[Any]:
        """The observations in ``rows`` without their masks: a view."""
        return (
            rows if self.spec.masked is None else unpack(self.spec.masked[:1], rows)["observation"]
        )

    def _finish(self, ended: NDArray[np.bool_]) -> list[Episode]:
        """The episodes of the environments ``ended``; new ones begin."""
        episodes = []
        for i in np.flatnonzero(ended).tolist():
            episodes.append(self.running(i)._replace(metrics=self._metrics[i]))
            self._began_with[i] = self._given
        self._returns[ended] = 0.0
        self._lengths[ended] = 0
        return episodes

    def _where(self, environment: int) -> str:
        """Environment and env_step, for the beginning of an error."""
        step = self._env_steps[environment]
        at = f"env_step {step:,}" if step else "the first reset"
        return f"environment {self.indices[environment]} ({self.spec.id}), {at}:"

    def _check_observations(
        self, rows: NDArray[Any], terminated: NDArray[np.bool_], stepped: NDArray[np.bool_]
    ) -> None:
        """Notes NaN and infinity in the observations ``rows`` [n, ...] as crashes: of a step where ``stepped``, else of a reset.

        After ``terminated`` they become 0 instead: some simulators end an episode when its physics diverges, and the value of such an
        observation isn't used.
        """
        rows = self._seen(rows)
        if not self._packing.not_finite(rows):
            return
        rows[terminated] = 0
        for i in range(self.num_envs):
            if found := self._packing.not_finite(rows[i : i + 1]):
                self._reject(i, found, in_step=bool(stepped[i]))
                rows[i] = 0  # or the next check would blame its replacement


# The environments that use each simulator of this process, by its id.
_owners: WeakValueDictionary[int, Environments] = WeakValueDictionary()
