"""The pool of environment instances, which training, evaluation, video, export and the checks all use.

The pool divides the environment instances into *groups*, one for each actor thread. ``send`` starts a group's step,
and ``recv`` collects what has finished. Alternatively, ``delegate`` lets an actor step its group by itself. Either way,
the pool handles all timeouts and failures:

* **A call that never returns** is detected by ``_check_calls``, with the timeout ``EnvCallTimeouts.limit_s``. A worker
  is then killed, and the call counts as a crash. A thread can't be killed, so without workers the command ends.
* **A crash** is handled by ``_take_crash``. The episode is truncated at its last good observation,
  or terminated with ``environment.crash_penalty``. ``RestartBackoff`` decides when the next attempt is due.
* **While an environment instance is down**, its steps are not valid. The first observation of its replacement
  becomes the next observation of its last step.
"""

import _thread
import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import cycle, islice, pairwise, repeat
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter
from zpala.environments.adapters.create import is_vector, takes_num_envs
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.environments.stepping.actor_threads import ActiveEnvCall, ActorRuntime, ActorThread
from zpala.environments.stepping.crashes import Crash, CrashMonitor, controller_error
from zpala.environments.stepping.env_runner import (
    EnvStartRequest,
    EnvStartResult,
    RunnerReply,
    RunnerRequest,
    RunnerSpec,
)
from zpala.environments.stepping.episodes import BY_ENVIRONMENT, Episode, EpisodeTracker
from zpala.environments.stepping.timeouts import PATIENCE, EnvCallKind, EnvCallTimeouts, RestartBackoff, outage_s
from zpala.environments.stepping.worker import INTERRUPT_S
from zpala.environments.wrapping.attribute_overrides import ANY_NAME, Arguments
from zpala.environments.wrapping.wrapper_state import WrapperState
from zpala.errors import EnvironmentFailed, UnsupportedEnvironment
from zpala.rl.seeding import next_seed
from zpala.rl.step_outputs import EnvStepOutputs
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.wait_notices import FIRST_NOTICE_S, WaitNotices

WARNINGS_MAX = 100  # A warning that contains a number may differ in every step, and would fill the log.
_SMOOTHING = 0.1  # The weight of a new duration in a group's mean.
# Other work may delay a group by this fraction of its mean step time.
_TOLERATED_DELAY = 0.05

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolOptions:
    """The options of an environment pool that differ between training, evaluation and the checks."""

    workers: int | None = None  # None takes the number from the settings.
    actors: int = 1  # the number of threads, if there are no workers
    threads: int = 1  # for the Atari games of each actor, so that one can use all cores while the others wait
    format: StorageFormat | None = None  # the preflight check's format; with None, the first instance determines it
    kept: ActorThread | None = None  # The preflight check's actor, whose open instance is reused as the first one.
    states: Sequence[WrapperState] = ()  # initial wrapper states, cycled if there are fewer than instances
    frozen: bool = False  # whether the wrappers' running statistics are frozen
    # Seed every episode, so that it doesn't depend on the actions in earlier ones. Vector environments ignore this.
    reseeds: bool = False
    seed_after: Callable[[int], int] = lambda seed: seed + 1  # It gives the seed of an environment's next episode.
    deterministic: bool = False  # Wait until all instances have started, and copy wrapper states after every step.
    strict: bool = False  # Raise an error at a crash instead of replacing the instance.
    is_preflight: bool = False  # see ``RunnerRequest``
    avoids_main_thread: bool = False  # see ``RunnerSpec``
    has_worked: Callable[[], bool] = lambda: False  # see ``CrashMonitor``
    has_finished: bool = False  # whether an episode has ended without a crash before a resume
    check: Callable[[], None] = lambda: None  # Every wait loop calls this function, which can raise to abort the wait.


@dataclass(slots=True, eq=False)
class ActorEnvGroup:
    """The environment instances that one actor thread steps together, and the pool's bookkeeping for them."""

    actor: ActorThread
    simulators: range  # their indices in the pool
    retry_states: list[RestartBackoff]
    columns: slice = field(init=False)  # the group's slots in the rollout
    row: EnvStepOutputs = field(init=False)  # the group's slice of the row of its latest step
    request: RunnerRequest | None = None  # the request in flight
    is_stepping: bool = False  # ``send`` has begun a step that ``recv`` hasn't returned yet.
    sent_at: float = 0.0
    step_s: float = 0.0  # the mean duration of a step
    state: WrapperState = field(default_factory=dict)  # wrapper state to load before the next step
    watched: tuple[ActiveEnvCall | None, float] = (None, 0.0)  # the active call, and the seconds waited for it

    @property
    def is_up(self) -> bool:
        return any(retry_state.is_up for retry_state in self.retry_states)

    @property
    def is_restarting(self) -> bool:
        """After a reply, whether the group restarts an instance while others run.

        Its step is then held back: the restart may kill the shared worker, which truncates the others' episodes.
        """
        return self.request is not None and self.is_up

    @property
    def is_ready(self) -> bool:
        """Whether the group can be stepped: its actor thread is idle, and any of its environments is running."""
        return self.request is None and self.is_up


class ReadyGroups(NamedTuple):
    """The result of ``EnvironmentPool.recv``: the actor groups that have finished a step, and the ended episodes."""

    groups: list[ActorEnvGroup]
    episodes: list[Episode]


class EnvironmentPool:
    """Runs n environments: it starts, steps, replaces and closes their instances. One thread calls its methods.

    Every method that waits may raise the errors of ``PoolOptions.check``, and

    * ``ConfigError``, if the environment can't be created or breaks Gymnasium's interface,
    * ``EnvironmentFailed``, if crashes are no longer retried (see ``crashes.py``) or an actor thread hangs.

    ``instances`` has each environment's identity (index and directory), and ``seeds`` has its seed in [0, 2**31).
    """

    format: StorageFormat  # ``start`` sets it.
    row: EnvStepOutputs  # ``start`` and ``step`` write into it.

    def __init__(
        self,
        settings: EnvironmentConfig,
        instances: Sequence[Instance],
        seeds: Sequence[int],
        options: PoolOptions = PoolOptions(),
        threads: ActorRuntime = ActorRuntime(),  # noqa: B008 - it has no state
    ) -> None:
        self.num_envs = len(seeds)
        self.busy_s = 0.0  # the duration of the last request, measured only in a preflight check
        self.cpu_s = 0.0  # the part of ``busy_s`` in which the instance's thread has computed
        self._settings = settings
        self._instances = instances
        self._seeds = list(seeds)
        self._options = options
        self._threads = threads
        self._reseeds = options.reseeds and not is_vector(settings)
        workers = settings.worker_count if options.workers is None else options.workers
        self.uses_workers = workers > 0
        actors = min(workers or options.actors, self.num_envs)
        self._size = 1  # the number of environments in an environment instance
        if is_vector(settings):
            if takes_num_envs(settings.id) or self.num_envs % actors:
                actors = 1
            self._size = self.num_envs // actors
        count = self.num_envs // self._size
        self._retry_states = [RestartBackoff() for _ in range(count)]
        self._states = list(islice(cycle(options.states or [{}]), count))
        self._episode_tracker = EpisodeTracker(self.num_envs, options.seed_after)
        self._limits = EnvCallTimeouts(settings) if options.kept is None else options.kept.limits
        self._monitor = CrashMonitor(settings, self.num_envs, options.strict, options.has_worked)
        self._monitor.has_started = options.format is not None
        self._monitor.has_finished = options.has_finished
        self._args: Arguments = {}
        self._changeable: frozenset[str] = frozenset()
        self._acting: dict[int, NDArray[np.bool_]] = {}
        self._placeholder: NDArray[Any] | None = None  # the observation that is stored for instances that are down
        self._episodes: list[Episode] = []
        self._answer: Any = None
        self.warnings: set[str] = set()  # the warnings that the instances have reported
        self._notices = WaitNotices()
        self._checked_at = threads.now()
        self._idle_s = 0.0  # the time that the caller has waited since the last successful step
        self._lock = threading.Lock()  # It guards the bookkeeping that ``step_in_actor`` shares among threads.
        self.groups: list[ActorEnvGroup] = []
        for first, last in pairwise(count * number // actors for number in range(actors + 1)):
            actor = options.kept if first == 0 else None
            if actor is None:
                job = RunnerSpec(
                    settings, last - first, self._size, options.threads, options.avoids_main_thread, actors > 1
                )
                actor = threads.actor(job, self.uses_workers, self._limits)
            self.groups.append(ActorEnvGroup(actor, range(first, last), self._retry_states[first:last]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # ---- stepping --------------------------------------------------------------------------------

    def start(self, args: Arguments | None = None) -> None:
        """Starts the environment instances, and writes their first observations into ``row.next_observation``.

        It returns when at least one instance is running, and each of the others runs, has failed, or is a straggler.
        ``args`` are the initial attribute overrides; see ``set_args``.
        """
        self._args = args or {}
        began = self._threads.now()
        while not any(group.is_up for group in self.groups):
            self._receive(POLL_INTERVAL_S)
        deadline = math.inf
        if self.uses_workers and not self._options.deterministic:
            # An instance reused from the preflight check is up at once, so use the start time measured there.
            start_s = max(self._threads.now() - began, self._limits.longest_s)
            deadline = began + max(FIRST_NOTICE_S, PATIENCE * start_s)
        while any(
            group.request is not None and (group.is_up or self._threads.now() < deadline) for group in self.groups
        ):
            self._receive(POLL_INTERVAL_S)
        self.set_args(self._args)

    def write_into(self, row: EnvStepOutputs) -> None:
        """Copies the current observations into the rollout row ``row``, and points every actor group's output at it."""
        for group in self.groups:
            row.next_observation[group.columns] = group.row.next_observation
            group.row = row.part(group.columns)

    def send(self, groups: Sequence[ActorEnvGroup], actions: NDArray[Any], row: EnvStepOutputs) -> None:
        """Begins an environment step in each of the actor ``groups`` without blocking. None may be stepping already.

        ``actions`` and ``row`` cover the rollout columns of all environments. The caller must not access a
        group's columns until ``recv`` returns that group. If a group is busy or has no running environment, its steps
        are marked as invalid, and ``recv`` doesn't return it.
        """
        for group in groups:
            if request := self._begin_step(group, actions[group.columns], row.part(group.columns)):
                group.actor.send(request, group.row)

    def recv(self, wait_s: float = POLL_INTERVAL_S) -> ReadyGroups:
        """Waits at most ``wait_s`` seconds, and returns the actor groups that have stepped and the ended episodes."""
        groups = self._receive(wait_s)
        return ReadyGroups(groups, self.take_episodes())

    def has_stepped(self, groups: Sequence[ActorEnvGroup]) -> bool:
        """Returns whether all actor ``groups`` have finished their step, and any environment of the pool is running."""
        for group in groups:
            if group.request is not None and (self._options.deterministic or group.is_up):
                return False
        return any(group.is_up for group in self.groups)

    def step(self, actions: NDArray[Any], row: EnvStepOutputs | None = None) -> list[Episode]:
        """Steps all environments synchronously, and returns the episodes that have ended.

        The step's results are written into ``row``, or by default into ``self.row``.
        """
        self.send(self.groups, actions, row or self.row)
        while not self.has_stepped(self.groups):
            self._receive(POLL_INTERVAL_S)
        return self.take_episodes()

    def delegate(self, group: ActorEnvGroup, task: Callable[[], object]) -> None:
        """Queues ``task`` for the thread of ``group``. It steps with ``step_in_actor``, and nobody may ``send``."""
        group.actor.delegate(task)

    def delegated_results(self) -> list[tuple[ActorEnvGroup, Any]]:
        """Waits briefly, and returns the results of finished tasks, or raises the error of one."""
        self._options.check()
        groups = {group.actor: group for group in self.groups}
        actors = self._threads.answered(list(groups), POLL_INTERVAL_S)
        results = [(groups[actor], self._reply_of(actor)) for actor in actors]
        self._check_calls(self._threads.now())
        return results

    def step_in_actor(self, group: ActorEnvGroup, actions: NDArray[Any], row: EnvStepOutputs) -> list[Episode]:
        """Steps ``group`` within its task, and returns the ended episodes. The arrays have only the group's columns.

        It also restarts the group's instances, and waits while no environment of the pool is running.
        """
        episodes = []
        with self._lock:
            self._begin_step(group, actions, row)
        while True:
            if group.request is None and not group.is_up:
                self._plan_starts(group, self._threads.now())
            if group.request is not None:
                reply = group.actor.serve(group.request, row)
                with self._lock:
                    self._take_reply(group, reply)
                    episodes += self.take_episodes()
                group.is_stepping &= group.is_restarting
            elif group.is_up or any(other.is_up for other in self.groups):
                return episodes
            else:
                group.actor.pause()

    def inspect(self, function: Callable[[EnvAdapter], Any]) -> Any:
        """Calls ``function`` on the adapter of the first environment instance, and returns the result.

        The instance must be idle. It may be in a worker process, so ``function`` and its result must be picklable.
        """
        self.groups[0].actor.send(self._new_request(self.groups[0], inspect=function), None)
        while self.groups[0].request is not None:
            self._receive(POLL_INTERVAL_S)
        return self._answer

    def take_last_steps(self) -> list[ActorEnvGroup]:
        """Returns the actor groups that have finished a step without a crash since the last ``recv``.

        It is meant for shutdown: afterwards, the caller may only ``close`` the pool.
        """
        stepping = {group.actor: group for group in self.groups if group.is_stepping}
        finished = []
        for actor in self._threads.answered(list(stepping), 0.0):
            with suppress(Exception, KeyboardInterrupt):  # The node's stop signal may have interrupted the instance.
                reply = actor.take_reply()
                if not reply.crashes and len(reply.finished) == len(stepping[actor].retry_states):
                    finished.append(stepping[actor])
        return finished

    def close(self) -> bool:
        """Closes the environment instances. Returns False if an actor thread still hangs in an environment call."""
        groups, self.groups = self.groups, []
        for group in groups:
            group.actor.stop()
        began = self._threads.now()
        have_all_ended = True
        for group in groups:
            while not group.actor.has_ended(POLL_INTERVAL_S):
                now = self._threads.now()
                active_call = group.actor.active_call
                if active_call is None:
                    continue
                is_closing = active_call.call is EnvCallKind.CLOSE
                waited_s = now - max(began, active_call.since) if is_closing else now - began
                if waited_s > (self._limits.limit_s(EnvCallKind.CLOSE) if is_closing else INTERRUPT_S):
                    if not self.uses_workers:
                        have_all_ended = False
                        break
                    group.actor.abandon(active_call, "")
                if self._notices.is_due(now - began, now):
                    self._notices.tell(self._describe(group, active_call, now), now)
        return have_all_ended

    def release(self) -> ActorThread:
        """Detaches and returns the only actor thread, so that another pool can reuse its open environment instance.

        The other pool receives the actor as ``PoolOptions.kept``.
        """
        return self.groups.pop().actor

    # ---- without waiting -------------------------------------------------------------------------

    def take_episodes(self) -> list[Episode]:
        """Returns the episodes that have ended since they were last returned."""
        episodes, self._episodes = self._episodes, []
        return sorted(episodes, key=BY_ENVIRONMENT)

    def running(self, environment: int) -> Episode:
        """Returns the unfinished episode of ``environment``, with its return and length so far."""
        return self._episode_tracker.running(environment)

    @property
    def positions(self) -> NDArray[np.int64]:
        """An array view i64[n, 3] of each environment's restart count, episode count and current episode length."""
        return self._episode_tracker.positions

    @property
    def lengths(self) -> NDArray[np.int64]:
        """An array view i64[n] of the steps in each environment's unfinished episode."""
        return self._episode_tracker.lengths

    def down(self) -> list[int]:
        """Returns the indices of the environments that aren't running, because they crashed or haven't started."""
        return [
            environment
            for simulator, retry_state in enumerate(self._retry_states)
            if not retry_state.is_up
            for environment in self._environments(simulator)
        ]

    def states(self) -> list[WrapperState]:
        """Returns each environment instance's latest wrapper state, such as normalisation statistics, or [] if none."""
        return list(self._states) if any(self._states) else []

    def load_state(self, state: WrapperState) -> None:
        """Loads wrapper state, such as normalisation statistics, into every environment before its next step."""
        with self._lock:
            self._states = [{**earlier, **state} for earlier in self._states]
            for group in self.groups:
                group.state = state

    def set_args(self, args: Arguments) -> None:
        """Sets the attributes in ``args`` on every environment instance at its next reset, as for a curriculum.

        A vector environment gets the overrides at its next step. An attribute that is no longer in ``args`` is
        restored to its original value.
        """
        if (unknown := args.keys() - self._changeable) and ANY_NAME not in self._changeable:
            raise UnsupportedEnvironment(
                f"environment {self._settings.id!r} has no attribute {min(unknown)!r} that can be "
                "set. Set it in __init__ of the environment or a wrapper, or give its property a "
                "setter"
            )
        self._args = args

    def time_left(self) -> float:
        """Estimates the seconds until the next actor group finishes its environment step, for other work meanwhile."""
        stepping = [group for group in self.groups if group.is_stepping]
        if self._threads.answered([group.actor for group in stepping], 0.0):
            return 0.0
        now = self._threads.now()
        # A step that is overdue is a slow one, and will probably last as long again.
        estimates = [
            max(abs(group.sent_at + group.step_s - now), _TOLERATED_DELAY * group.step_s) for group in stepping
        ]
        return min(estimates, default=POLL_INTERVAL_S)

    # ---- requests and replies --------------------------------------------------------------------

    def _new_request(self, group: ActorEnvGroup, **work: Any) -> RunnerRequest:
        """Makes ``work`` the group's request, which the caller passes to its actor."""
        options = self._options
        group.request = RunnerRequest(
            self._args, copies_states=options.deterministic, is_preflight=options.is_preflight, **work
        )
        return group.request

    def _begin_step(self, group: ActorEnvGroup, actions: NDArray[Any], row: EnvStepOutputs) -> RunnerRequest | None:
        """Returns the request for a step of ``group``. If it is busy or down, marks the step as invalid instead."""
        group.row = row
        steps = [number for number, retry_state in enumerate(group.retry_states) if retry_state.is_up]
        if not steps or group.request is not None:
            self._leave_out(group, range(len(group.retry_states)))
            return None
        group.is_stepping = True
        group.sent_at = self._threads.now()
        seeds = [self._episode_tracker.next_seed(index) for index in group.simulators] if self._reseeds else []
        state, group.state = group.state, {}
        return self._new_request(group, steps=steps, actions=actions, next_seeds=seeds, state=state)

    def _plan_starts(self, group: ActorEnvGroup, now: float) -> RunnerRequest | None:
        """Returns a request to start each instance of an idle group that is down and past its backoff, if any is."""
        starts = []
        for number, (simulator, retry_state) in enumerate(zip(group.simulators, group.retry_states, strict=True)):
            if retry_state.is_due(now):
                environments = self._environments(simulator)
                if retry_state.attempts:  # With the same seed, the instance might crash in the same way.
                    for environment in environments:
                        self._seeds[environment] = next_seed(self._seeds[environment])
                retry_state.attempts += 1
                seeds = [self._seeds[environment] for environment in environments]
                instance = self._instances[environments.start]
                known_format = self._options.format if self._placeholder is None else self.format
                state = self._states[simulator]
                options = self._options
                starts.append(
                    EnvStartRequest(number, instance, seeds, known_format, state, options.frozen, options.reseeds)
                )
        return self._new_request(group, starts=starts) if starts else None

    def _receive(self, wait_s: float) -> list[ActorEnvGroup]:
        """Processes the actors' replies, and returns the actor groups that have finished a step.

        First, each idle group without a running environment instance starts those whose retry backoff has expired.
        """
        self._options.check()
        now = self._threads.now()
        for group in self.groups:
            if group.request is None and not group.is_up and (starts := self._plan_starts(group, now)):
                group.actor.send(starts, None)
        busy = {group.actor: group for group in self.groups if group.request is not None}
        finished = []
        for actor in self._threads.answered(list(busy), wait_s):
            group = busy[actor]
            self._take_reply(group, self._reply_of(actor))
            if group.request is not None:
                actor.send(group.request, None)
            if group.is_stepping and not group.is_restarting:
                group.is_stepping = False
                finished.append(group)
        self._check_calls(self._threads.now())
        return finished

    def _reply_of(self, actor: ActorThread) -> Any:
        try:
            return actor.take_reply()
        except KeyboardInterrupt:
            # A solver such as REBOUND replaces the process's handler of Ctrl-C, and raises this instead. The
            # command's own handler must receive the interrupt, to save a checkpoint.
            _thread.interrupt_main()
            self._options.check()
            raise

    def _take_reply(self, group: ActorEnvGroup, reply: RunnerReply) -> None:
        """Processes the reply to the group's request. A new request that it leaves in the group restarts instances."""
        request = group.request
        assert request is not None  # noqa: S101
        group.request = None
        now = self._threads.now()
        first = group.simulators.start
        self.busy_s = reply.busy_s
        self.cpu_s = reply.cpu_s
        if request.inspect is not None:
            self._answer = reply.answer
        for warning in reply.warnings:
            if len(self.warnings) < WARNINGS_MAX:
                self.warnings.add(warning)
                _warn_once(f"{self._settings.label}: {warning}")
            elif warning not in self.warnings:
                _warn_once(f"{self._settings.label}: only its first {WARNINGS_MAX} different warnings are logged")
        for number, state in reply.states.items():
            self._states[first + number] = state
        for number, acting in reply.acting.items():
            self._acting[first + number] = acting
        for started in reply.started:
            self._take_start(group, started, request.args)
        if request.steps:
            self._take_steps(group, reply, request.args, now)
        for crash in reply.crashes:
            self._take_crash(group, crash, request.args, now)
        # A group that is partly up must be ready for the next step, so it retries only once per step.
        if request.steps and (reply.crashes or len(request.steps) < len(group.retry_states)):
            self._plan_starts(group, now)

    def _take_start(self, group: ActorEnvGroup, started: EnvStartResult, args: Arguments) -> None:
        if self._placeholder is None:
            self._allocate(started)
        own_row = self._row_of(group, started.simulator)
        if started.observations.shape != own_row.next_observation.shape:
            raise UnsupportedEnvironment(
                f"environment {self._settings.id!r}: its instances have different observations, "
                "action masks or possible_agents. Use the same for all"
            )
        own_row.next_observation[...] = started.observations
        simulator = group.simulators[started.simulator]
        self._retry_states[simulator].is_up = True
        self._changeable |= started.changeable
        self._monitor.has_started = True
        for environment in self._environments(simulator):
            self._episode_tracker.started(
                environment, _values(args), self._seeds[environment] if self._reseeds else None
            )

    def _allocate(self, started: EnvStartResult) -> None:
        """Allocates ``self.row`` and assigns its columns to the actor groups, once the first instance has started."""
        self.format = started.format
        self._placeholder = started.observations[0]
        self.row = self.format.empty_row(self.num_envs)
        self.row.next_observation[...] = self._placeholder
        width = self.format.spec.num_slots(self._size)
        for group in self.groups:
            group.columns = slice(width * group.simulators.start, width * group.simulators.stop)
            group.row = self.row.part(group.columns)

    def _take_steps(self, group: ActorEnvGroup, reply: RunnerReply, args: Arguments, now: float) -> None:
        first = self._size * group.simulators.start
        self._episode_tracker.add(slice(first, first + len(reply.stepped)), reply.rewards, reply.stepped)
        if reply.ended:
            ended = first + np.fromiter(reply.ended, np.intp)
            self._episodes += self._episode_tracker.end(ended, reply.ended.values(), _values(args))
            self._monitor.has_finished = True
        for number in reply.finished:
            if group.retry_states[number].failures > 1:
                _log.info("%s works again", self._name(group.simulators[number]))
            group.retry_states[number].failures = 0
        if reply.finished:
            self._monitor.has_stepped = True
            self._idle_s = 0.0
        if len(reply.finished) < len(group.retry_states):
            self._leave_out(group, set(range(len(group.retry_states))).difference(reply.finished))
        weight = _SMOOTHING if group.step_s else 1.0
        group.step_s += weight * (now - group.sent_at - group.step_s)

    def _leave_out(self, group: ActorEnvGroup, numbers: range | set[int]) -> None:
        """Marks the latest step as invalid for the environment instances with the indices ``numbers`` in ``group``."""
        for number in numbers:
            row = self._row_of(group, number)
            row.valid[...] = row.terminated[...] = row.truncated[...] = False
            row.reward[...] = 0.0
            row.next_observation[...] = row.final_observation[...] = self._placeholder

    # ---- failures --------------------------------------------------------------------------------

    def _take_crash(self, group: ActorEnvGroup, crash: Crash, args: Arguments, now: float) -> None:
        """Ends the episodes that an environment instance's crash has interrupted, and schedules its restart."""
        simulator = group.simulators[crash.simulator]
        retry_state = self._retry_states[simulator]
        where = self._place(simulator, crash)
        if crash.call is EnvCallKind.STEP and retry_state.is_up and self._settings.crash_penalty is not None:
            self._penalise(group, crash, self._settings.crash_penalty)
        lost = range(len(group.retry_states)) if crash.ended_worker else [crash.simulator]
        for number in lost:
            if group.retry_states[number].is_up:
                self._cut_off(group, number, args)
            group.retry_states[number].is_up = False
        retry_state.failed(now)
        longest = max(self._episode_tracker.longest, int(self._episode_tracker.lengths.max()))
        self._monitor.judge(crash, where, self._retry_states, longest, now)

    def _penalise(self, group: ActorEnvGroup, crash: Crash, penalty: float) -> None:
        """Stores a terminal step with reward ``-penalty`` for each environment that may have caused the crash.

        A penalised crash also resets the instance's failure count, so its retry has no backoff.
        """
        simulator = group.simulators[crash.simulator]
        agents = self.format.spec.agents
        acting = self._acting.get(simulator, True)
        for index in crash.culprits:
            row = self._row_of(group, crash.simulator).part(slice(index * agents, (index + 1) * agents))
            row.valid[...] = row.terminated[...] = acting
            row.truncated[...] = False
            row.reward[...] = row.raw_reward[...] = np.where(acting, -penalty, 0.0)
            row.final_observation[...] = self._placeholder
            self._episode_tracker.add(self._environments(simulator)[index], -penalty, True)
            self._retry_states[simulator].failures = 0

    def _cut_off(self, group: ActorEnvGroup, number: int, args: Arguments) -> None:
        """Truncates the running episodes of instance ``number`` of ``group``, which has crashed or lost its worker.

        ``args`` are the attribute overrides of the next episodes.
        """
        if group.is_stepping:
            row = self._row_of(group, number)
            row.terminated[~row.valid] = row.truncated[~row.valid] = False
            # ``Rollout.truncate_before_gaps`` does this for the step before an invalid one.
            continuing = row.valid & ~row.terminated & ~row.truncated
            row.truncated[continuing] = True
            row.final_observation[continuing] = row.next_observation[continuing]
            row.next_observation[...] = row.final_observation[~row.valid] = self._placeholder
        environments = np.array(self._environments(group.simulators[number]))
        for episode in self._episode_tracker.end(environments, repeat({}), _values(args)):
            if episode.length:
                self._episodes.append(episode._replace(crashed=True))
                self._monitor.episode_crashed(episode.length)

    def _check_calls(self, now: float) -> None:
        """Abandons each environment call that has exceeded its timeout, and tells the user about a long wait."""
        if now - self._checked_at < POLL_INTERVAL_S:
            return
        # A longer gap means that the caller was busy, or that all processes were paused.
        elapsed_s = min(now - self._checked_at, 5 * POLL_INTERVAL_S)
        self._checked_at = now
        self._idle_s += elapsed_s
        for group in self.groups:
            active_call = group.actor.active_call
            waited_s = group.watched[1] + elapsed_s if active_call is group.watched[0] else 0.0
            group.watched = (active_call, waited_s)
            if active_call is None or waited_s <= (limit_s := self._limits.limit_s(active_call.call)):
                continue
            problem = (
                f"it has not returned from a call for {limit_s:,.4g} s. If it is just slow, "
                "increase environment.timeout_s"
            )
            if not self.uses_workers:
                name = self._name(group.simulators[active_call.simulator])
                if active_call.call is EnvCallKind.CONTROL:
                    raise controller_error(self._settings, problem, name)
                raise EnvironmentFailed(f"{name}: {problem}. With --workers, a simulator that hangs is replaced.")
            group.actor.abandon(active_call, problem)
        # Steps of the usual duration need no notice, however slow they are.
        is_paused = all(group.is_ready for group in self.groups)  # The caller hasn't asked for a step.
        is_unusual = self._idle_s > 2 * self._limits.longest_step_s and not is_paused
        if is_unusual and self._notices.is_due(self._idle_s, now):
            self._notices.tell(self._describe_wait(now), now)

    # ---- names -----------------------------------------------------------------------------------

    def _environments(self, simulator: int) -> range:
        return range(simulator * self._size, (simulator + 1) * self._size)

    def _row_of(self, group: ActorEnvGroup, number: int) -> EnvStepOutputs:
        width = self.format.spec.num_slots(self._size)
        return group.row.part(slice(number * width, (number + 1) * width))

    def _name(self, simulator: int) -> str:
        environments = self._environments(simulator)
        first, last = environments[0], environments[-1]
        indices = f"environment {first}" if first == last else f"environments {first} to {last}"
        return f"{indices} ({self._settings.label})"

    def _place(self, simulator: int, crash: Crash) -> str:
        """Returns the prefix of a crash's error message, such as "environment 3 (CartPole-v1), env_step 12"."""
        name = self._name(simulator)
        if crash.call is EnvCallKind.FIRST_RESET:
            return f"{name}, the first reset"
        if crash.call not in (EnvCallKind.STEP, EnvCallKind.RESET, EnvCallKind.CONTROL):
            return name
        environment = self._environments(simulator)[min(crash.culprits, default=0)]
        steps = self._episode_tracker.steps_since_start(environment)
        if crash.call is EnvCallKind.RESET:
            return f"{name}, the reset after env_step {steps:,}"
        return f"{name}, env_step {steps + 1:,}"

    def _describe_wait(self, now: float) -> str:
        if failing_s := outage_s(self._retry_states, now):
            return (
                f"a simulator to work again (none has for {failing_s:,.0f} s; the limit is "
                f"{self._settings.outage_limit_s:,.0f} s)"
            )
        for group in sorted(self.groups, key=lambda group: group.watched[1], reverse=True):
            if (active_call := group.watched[0]) is not None:
                return self._describe(group, active_call, now)
        return "the simulators"

    def _describe(self, group: ActorEnvGroup, active_call: ActiveEnvCall, now: float) -> str:
        name = self._name(group.simulators[active_call.simulator])
        limit_s = self._limits.limit_s(active_call.call)
        waited_s = now - active_call.since
        if waited_s < 1.0:  # The wait was for earlier calls, such as those of the actor's other instances.
            return "the simulators"
        return f"{name} {active_call.call.value} ({waited_s:,.0f} s; the limit is {limit_s:,.0f} s)"


def _values(args: Arguments) -> Mapping[str, Any]:
    return {name: argument.value for name, argument in args.items()}


@cache
def _warn_once(text: str) -> None:
    _log.warning("%s", text)
