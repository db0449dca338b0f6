"""Calls the environment instances of one actor sequentially, in a thread or in a worker process.

An ``EnvRunner`` answers each ``RunnerRequest`` with one ``RunnerReply``. It announces every call of an environment
instance, and fills the reply as it goes. So if a call never returns, the results of all earlier calls are known.
"""

import random
import resource
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from gymnasium.vector import SyncVectorEnv
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter
from zpala.environments.adapters.create import create_simulator, describe_simulator, final_format
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.scripted_controller import ControllerRunner
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.environments.stepping.crashes import Crash
from zpala.environments.stepping.timeouts import EnvCallKind
from zpala.environments.wrapping.attribute_overrides import Arguments
from zpala.environments.wrapping.wrapper_state import WrapperState, is_finite, load_wrapper_state, read_wrapper_state
from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.rl.step_outputs import EnvStepOutputs
from zpala.system.global_state import preserve_global_state, preserved_random_states
from zpala.system.optional_torch import seed_torch
from zpala.system.subprocess_tracker import EnvSubprocessTracker

STATE_COPY_SHARE = 0.01  # The largest fraction of the time that copying wrappers' states may take.

# Maps the ``id()`` of each unwrapped environment to the adapter that owns it, across all runners of this process.
_users: WeakValueDictionary[int, EnvAdapter] = WeakValueDictionary()
_users_lock = threading.Lock()

# A callback that runs before each call of an environment instance, with the instance's index and the kind of call.
Announce = Callable[[int, EnvCallKind], None]


class RunnerSpec(NamedTuple):
    """The settings from which an ``EnvRunner`` creates its environment instances, with their number and size."""

    settings: EnvironmentConfig
    simulators: int
    size: int = 1  # the number of environments in each environment instance
    threads: int = 1  # for Atari games
    avoids_main_thread: bool = False  # A worker calls the instances outside its main thread, as an actor would.
    yields_cores: bool = False  # see ``create_simulator``


class EnvStartRequest(NamedTuple):
    """A request to create an environment instance unless it exists, and to begin its first episode."""

    simulator: int
    instance: Instance
    seeds: Sequence[int]
    format: StorageFormat | None  # With None, the format is derived from the instance.
    state: WrapperState
    is_evaluation: bool  # An evaluation freezes the wrappers' running statistics, and seeds the global generators.
    reseeds: bool = False  # see ``PoolOptions``


class RunnerRequest(NamedTuple):
    """A request to an ``EnvRunner``: start or step environment instances, or call a function on the first one.

    In a preflight check (a trial before the run), the runner times the request. It also seeds the global random
    generators before each call, so that no instance's random draws depend on another's.
    """

    args: Arguments  # the attribute overrides to apply at the next reset
    starts: Sequence[EnvStartRequest] = ()
    steps: Sequence[int] = ()  # the environment instances to step
    actions: NDArray[Any] | None = None  # for all slots of the runner
    next_seeds: Sequence[int | None] = ()  # each instance's next episode seed, with ``PoolOptions.reseeds``
    state: WrapperState | None = None  # wrapper state to load before the steps
    inspect: Callable[[EnvAdapter], Any] | None = None  # It is called with the first instance's adapter.
    copies_states: bool = False  # Always copy the wrapper states, regardless of ``STATE_COPY_SHARE``.
    is_preflight: bool = False


class EnvStartResult(NamedTuple):
    """A started environment instance's first observations, storage format and writable attribute names."""

    simulator: int
    format: StorageFormat
    observations: NDArray[Any]
    changeable: frozenset[str]


@dataclass(slots=True)
class RunnerReply:
    """An ``EnvRunner``'s reply for its n environments, with the results that aren't written into the rollout."""

    rewards: NDArray[np.float64]  # [n], before wrappers have changed them
    stepped: NDArray[np.bool_]  # [n], whether the step is valid
    finished: list[int] = field(default_factory=list)  # the instances whose step succeeded
    ended: dict[int, Mapping[str, float]] = field(default_factory=dict)  # metrics by environment
    started: list[EnvStartResult] = field(default_factory=list)
    crashes: list[Crash] = field(default_factory=list)
    acting: dict[int, NDArray[np.bool_]] = field(default_factory=dict)  # ``EnvAdapter.acting``
    states: dict[int, WrapperState] = field(default_factory=dict)  # new copies of wrapper states, by instance
    warnings: list[str] = field(default_factory=list)
    answer: Any = None  # the result of ``RunnerRequest.inspect``
    busy_s: float = 0.0
    cpu_s: float = 0.0

    @classmethod
    def empty(cls, job: RunnerSpec) -> RunnerReply:
        count = job.simulators * job.size
        return cls(np.zeros(count), np.zeros(count, np.bool_))


def _claim(simulator: EnvAdapter) -> None:
    """Records that the adapter owns its unwrapped environment objects.

    It raises UnsupportedEnvironment if two environments of this process are the same object.
    """
    env = simulator.env.unwrapped
    parts = [part.unwrapped for part in env.envs] if isinstance(env, SyncVectorEnv) else [env]
    ids = {id(part) for part in parts}
    with _users_lock:
        if len(ids) < len(parts) or any(key in _users for key in ids):
            raise UnsupportedEnvironment(
                f"two environments share the same {type(parts[0]).__name__} object, so each step "
                "of one changes the other. Create a new object in every call of the factory."
            )
        _users.update(dict.fromkeys(ids, simulator))
    simulator.claimed_ids = ids


def _release(simulator: EnvAdapter) -> None:
    with _users_lock:
        for key in simulator.claimed_ids:
            del _users[key]


def _seed_global_generators(seed: int) -> None:
    """Seeds Python, NumPy and PyTorch, because many environments ignore the seed of their reset."""
    random.seed(seed)
    np.random.seed(seed)
    seed_torch(seed, cpu_only=True)


class EnvRunner:
    """Creates, steps and closes the environment instances of one actor. One thread must make all calls.

    An exception in an instance becomes a ``Crash`` in the reply. That instance is closed before its replacement is
    created.
    """

    def __init__(self, job: RunnerSpec, announce: Announce) -> None:
        self.format: StorageFormat | None = None
        self._job = job
        self._announce = announce
        self._simulators: dict[int, EnvAdapter] = {}
        self._controllers: dict[int, ControllerRunner] = {}
        self._broken: set[int] = set()
        self._programs = EnvSubprocessTracker(job.simulators)
        self._next_copy_at = 0.0
        self._call = EnvCallKind.CREATE  # the latest call that was announced
        self._preflight_calls: list[int] | None = None  # each instance's call count, in a preflight check

    def serve(self, request: RunnerRequest, row: EnvStepOutputs | None, reply: RunnerReply) -> None:
        """Carries out ``request``. Step results go into the rollout row ``row``, and all others into ``reply``."""
        if not request.is_preflight:
            self._preflight_calls = None
            self._serve(request, row, reply)
            return
        self._preflight_calls = self._preflight_calls or [0] * self._job.simulators
        with preserved_random_states:  # A preflight check reseeds, and may run in the user's program.
            waits = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
            began = time.perf_counter()
            cpu_began = time.thread_time()
            self._serve(request, row, reply)
            # CPU time is unaffected by other busy processes, but omits blocking.
            # So use wall time if the thread blocked.
            has_waited = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw > waits
            reply.cpu_s = time.thread_time() - cpu_began
            reply.busy_s = time.perf_counter() - began if has_waited else reply.cpu_s

    def close(self) -> None:
        self._preflight_calls = None
        for number in list(self._simulators):
            with suppress(KeyboardInterrupt):  # Each solver may report the same Ctrl-C.
                self._close(number)

    def _serve(self, request: RunnerRequest, row: EnvStepOutputs | None, reply: RunnerReply) -> None:
        for start in request.starts:
            try:
                self._start(start, request, reply)
            except (Exception, SystemExit) as error:
                self._record_crash(start.simulator, error, reply)
                self._discard(start.simulator)  # Otherwise it might hold a licence during its backoff.
        if request.actions is not None and row is not None and self.format is not None:
            actions = self.format.for_simulator(request.actions)
            width = len(actions) // self._job.simulators
            for number in request.steps:
                columns = slice(number * width, (number + 1) * width)
                try:
                    self._step(number, actions[columns], row.part(columns), request, reply)
                except (Exception, SystemExit) as error:
                    self._record_crash(number, error, reply)
                    self._copy_state(number, reply)
            if request.copies_states or time.monotonic() >= self._next_copy_at:
                self._copy_states(reply)
        if request.inspect is not None:
            self._begin_call(0, EnvCallKind.INSPECT)
            try:
                reply.answer = request.inspect(self._simulators[0])
            except (Exception, SystemExit) as error:
                self._record_crash(0, error, reply)

    def _start(self, start: EnvStartRequest, request: RunnerRequest, reply: RunnerReply) -> None:
        job = self._job
        number = start.simulator
        if number in self._broken:
            self._discard(number)
        self._begin_call(number, EnvCallKind.CREATE)
        if start.is_evaluation:  # The constructor may draw random numbers, too.
            _seed_global_generators(start.seeds[0] % 2**31)
        if number not in self._simulators:
            with self._programs.started_by(number):
                created = create_simulator(
                    job.settings,
                    start.instance,
                    job.size,
                    job.threads,
                    yields_cores=job.yields_cores,
                    seed=start.seeds[0],
                )
            _claim(created)
            self._simulators[number] = created
        simulator = self._simulators[number]
        known_format = start.format or self.format
        simulator.format = known_format or describe_simulator(job.settings, simulator)
        load_wrapper_state(simulator.env, start.state, fixed=start.is_evaluation)

        self._begin_call(number, EnvCallKind.FIRST_RESET)
        simulator.attributes.update(request.args)
        if start.reseeds:
            _seed_global_generators(start.seeds[0] % 2**31)
        with self._programs.started_by(number), preserve_global_state():
            first = simulator.reset(start.seeds)
        if known_format is None:
            simulator.format = final_format(job.settings, simulator, first)
        observations = simulator.format.empty_row(job.size).next_observation
        simulator.store_first(first, observations)
        simulator.past_actions = None
        try:
            reply.states[number] = read_wrapper_state(simulator.env)
        except UnsupportedEnvironment as error:  # No checkpoint could store it.
            raise error from None
        if job.settings.is_corrected:
            self._propose(number, observations, np.ones(len(observations), np.bool_))
        self.format = simulator.format
        changeable = simulator.attributes.changeable()
        reply.started.append(EnvStartResult(number, self.format, observations, changeable))
        if simulator.acting is not None:
            reply.acting[number] = simulator.acting

    def _step(
        self, number: int, actions: NDArray[Any], row: EnvStepOutputs, request: RunnerRequest, reply: RunnerReply
    ) -> None:
        simulator = self._simulators[number]
        self._begin_call(number, EnvCallKind.STEP)
        if request.state:
            load_wrapper_state(simulator.env, request.state)
        if simulator.resets_itself:
            simulator.attributes.update(request.args)
        outcome = simulator.step(actions.copy() if simulator.format.memory else actions, row)  # step may mutate them
        simulator.remember(actions, row)
        if (controller := self._controllers.get(number)) is not None:
            controller.repeat(row.final_observation)
        # A runner has either one vector environment, or instances with one environment each.
        environments = slice(None) if simulator.resets_itself else number
        reply.rewards[environments] = outcome.rewards
        reply.stepped[environments] = outcome.stepped
        # A vector environment with NaN everywhere has not worked, although its step has returned.
        if outcome.failure is None or np.any(outcome.stepped):
            reply.finished.append(number)
        if outcome.ended:
            reply.ended |= outcome.ended if simulator.resets_itself else {number: outcome.ended[0]}
        if outcome.warning:
            reply.warnings.append(outcome.warning)
        if outcome.failure is not None:
            raise outcome.failure
        if outcome.ended and not simulator.resets_itself:
            self._begin_call(number, EnvCallKind.RESET)
            simulator.attributes.update(request.args)
            seeds = []
            if request.next_seeds and (seed := request.next_seeds[number]) is not None:
                seeds = [seed]
                _seed_global_generators(seed)
            # Scanning for new subprocesses costs 50 microseconds, so most resets skip it.
            with self._programs.started_by(number) if self._programs.any_started else nullcontext():
                first = simulator.reset(seeds)
            simulator.store_first(first, row.next_observation)
        if simulator.acting is not None:
            reply.acting[number] = simulator.acting
        if controller is not None:
            self._propose(number, row.next_observation, row.terminated | row.truncated | ~row.valid)

    def _propose(self, number: int, rows: NDArray[Any], begins: NDArray[np.bool_]) -> None:
        """Runs the user's hand-written controller for environment instance ``number``.

        Its actions are stored with the observations ``rows``. ``begins`` marks the first observation of an episode.
        """
        simulator = self._simulators[number]
        setting = self._job.settings.controller
        self._begin_call(number, EnvCallKind.CONTROL)
        if number not in self._controllers and setting is not None:
            if isinstance(setting, str) and simulator.own_action_space != simulator.action_space:
                raise ConfigError(
                    f"its actions are {simulator.own_action_space}, but a wrapper changes them to "
                    f"{simulator.action_space}. Leave out that wrapper, or apply it in the function that creates "
                    "the environment"
                )
            self._controllers[number] = ControllerRunner(setting, simulator.format)
        self._controllers[number].propose(simulator.own_observations(), rows, begins)

    def _begin_call(self, number: int, call: EnvCallKind) -> None:
        self._call = call
        self._announce(number, call)
        if self._preflight_calls is not None:
            self._preflight_calls[number] += 1
            seed = self._preflight_calls[number] * 1000 + number
            _seed_global_generators(seed)

    def _record_crash(self, number: int, error: BaseException, reply: RunnerReply) -> None:
        self._broken.add(number)
        reply.crashes.append(Crash.of(error, number, self._call, is_vector=self._job.size > 1))

    def _copy_states(self, reply: RunnerReply) -> None:
        began = time.monotonic()
        for number in self._simulators.keys() - self._broken:
            self._copy_state(number, reply)
        self._next_copy_at = began + (time.monotonic() - began) / STATE_COPY_SHARE

    def _copy_state(self, number: int, reply: RunnerReply) -> None:
        """Adds the wrapper state (such as normalisation statistics) of environment instance ``number`` to the reply.

        A crashed instance's state is skipped if it has NaN or infinity.
        """
        try:
            state = read_wrapper_state(self._simulators[number].env)
        except Exception as error:  # The user's code can raise anything.
            reply.warnings.append(f"checkpoints have an older state of the wrappers: {error}")
            return
        if number not in self._broken or is_finite(state):
            reply.states[number] = state

    def _discard(self, number: int) -> None:
        """Closes a crashed environment instance, and kills its remaining subprocesses."""
        self._broken.discard(number)
        with self._programs.killed_after(number):
            self._close(number)

    def _close(self, number: int) -> None:
        self._controllers.pop(number, None)
        if (simulator := self._simulators.pop(number, None)) is not None:
            _release(simulator)
            self._begin_call(number, EnvCallKind.CLOSE)
            with suppress(Exception, SystemExit):  # A broken environment instance can raise anything.
                simulator.env.close()
