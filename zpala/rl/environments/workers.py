"""Steps single environments in another process, called a worker.

Workers are for simulators that need milliseconds per step, or that may hang or crash in native
code. A worker creates and steps its environments as an actor would, so the results are the same.

The node sends one request at a time, and waits for the reply. The classes at the top of this file
are these messages.
"""

from __future__ import annotations

import math
import signal
import socket
import struct
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, NoReturn, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.errors import ConfigError, Interrupted, UnsupportedEnvironment
from zpala.rl.environments.crashes import Crash
from zpala.rl.environments.instances import Instance
from zpala.rl.environments.stepping import Crashed, Environments, EnvironmentSpec, Episode, StepRow
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.seeding import seed_process
from zpala.system.child_process import ChildProcess, start_fork_server
from zpala.system.signals import ending_signals
from zpala.system.threads import POLL_INTERVAL_S

PATIENCE = 4.0  # The timeout of a call is at least this multiple of the longest call so far.
# The extra time that a new process gets for its imports and the start of its simulators.
_CREATION_S = 30.0
_CLOSE_S = 2.0  # The time that a worker gets to close its environments.
_WRAPPER_STATE_S = 10.0  # The time that a worker gets to send the state of its wrappers.
# This signal interrupts a worker's call of a simulator, so that the worker can close the simulator.
_ABANDON = signal.SIGUSR2


# ---- Requests of the node ----


@dataclass(frozen=True)
class Reset:
    """A request that a worker process reset its environments. The reply is ``Stepped``."""


@dataclass(frozen=True)
class Step:
    """A request that a worker process step its environments. The reply is ``Stepped``.

    ``actions`` has one entry for each environment, or for each agent of multi-agent environments.
    """

    actions: NDArray[Any]


@dataclass(frozen=True)
class Renew:
    """A request that a worker process recreate one crashed simulator. The reply is ``Stepped``.

    ``environment`` is its index within the worker, and ``seed`` is for the new one's first reset.
    """

    environment: int
    seed: int


@dataclass(frozen=True)
class GetWrapperState:
    """A request for the state of a worker's environment wrappers, such as running statistics.

    The ``WrapperStateReply`` repeats the request's ``number``, so that a late reply to an earlier
    request can be ignored.
    """

    number: int


@dataclass(frozen=True)
class LoadWrapperState:
    """Asks the worker to load saved states into its wrappers. The reply is ``Done``.

    ``fixed`` freezes their running statistics, as an evaluation needs.
    """

    states: Sequence[WrapperState]
    fixed: bool


@dataclass(frozen=True)
class SetArgs:
    """A request that a worker process set attributes of its environments at their next reset.

    ``args`` has the values by name. The names in ``kept`` were set earlier, and are not set again.
    The reply is ``Done``.
    """

    args: Mapping[str, Any]
    kept: Collection[str]


Request = Reset | Step | Renew | GetWrapperState | LoadWrapperState | SetArgs


# ---- Replies of a worker ----


@dataclass(frozen=True)
class Created:
    """A worker process's first message: it has created the environments that ``spec`` describes."""

    spec: EnvironmentSpec


@dataclass(frozen=True)
class Stepped:
    """A worker process's reply after it has reset, stepped or recreated environments.

    It includes all that the parent process needs to replace the worker if that dies next.

    Attributes:
        row: The observations, rewards and end flags.
        episodes: The episodes that have just ended.
        crashes: The simulators that have crashed.
        running: The return and length so far of each environment's current episode.
        acting: For each environment or agent, whether its next action will be used.
        recent_wrapper_states: The latest copy of the wrappers' states, or None if it is unchanged.
    """

    row: StepRow
    episodes: list[Episode]
    crashes: Sequence[Crash]
    running: list[Episode]
    acting: NDArray[np.bool_]
    recent_wrapper_states: Sequence[WrapperState] | None


@dataclass(frozen=True)
class WrapperStateReply:
    """A worker's reply with the state of each environment's wrappers, such as running statistics.

    ``number`` repeats that of the request. ``error`` is set if the states could not be read.
    """

    number: int
    states: list[WrapperState]
    error: Exception | None = None


@dataclass(frozen=True)
class Done:
    """A worker process's reply to ``SetArgs`` or ``LoadWrapperState``.

    ``error`` is None on success, and otherwise says why the request was refused. The worker keeps
    running in both cases.
    """

    error: Exception | None = None


@dataclass(frozen=True)
class Calling:
    """A worker's notice that it is about to step or reset the simulator ``environment``.

    So the parent process knows which simulator to blame if the worker hangs or dies. ``in_step`` is
    False for a reset. The first call of a ``Step`` is always the step of environment 0, so no
    notice is sent for it.
    """

    environment: int
    in_step: bool


@dataclass(frozen=True)
class Failed:
    """The last message of a worker process that exits because of an error.

    ``reason`` is a ConfigError, which a new worker would raise, too, or a ``Crash`` that happened
    outside a step or reset.
    """

    reason: ConfigError | Crash


Reply = TypeVar("Reply", Created, Stepped, Done)
_FIRST_CALL = Calling(0, in_step=True)


# ---- Code that runs in the node ----


@dataclass
class Timeout:
    """The adaptive time limit, in seconds, for one step or reset in a worker process.

    It grows after slow calls. Workers and their replacements share one object, so that all of them
    get the longer time.
    """

    limit_s: float

    def returned_after(self, seconds: float) -> None:
        """Raises the time limit, if needed, after a simulator call that took ``seconds``.

        The limit becomes at least ``PATIENCE`` times that duration.
        """
        self.limit_s = max(self.limit_s, PATIENCE * seconds)


class WorkerEnvironments(Environments):
    """Runs a batch of environments in a child process, the worker, and controls it by messages.

    Results and errors are those of ``PlainEnvironments``. It also counts as a crash if the worker
    dies or hangs.

    The constructor and the ``begin_`` methods return at once, so that several workers can work at
    the same time. ``spec`` exists only after ``wait_until_created``.

    Args:
        make: A function that the worker calls as ``make(num_envs, seeds=..., instances=...)`` to
            create its environments. It is pickled.
        name: The id of the environment, for messages.
        seeds: The seed of each environment's first episode.
        instances: The unique index and the folder of each simulator.
        timeout: The time limit for one step or reset.
        alive: A heartbeat callback, called at least every ``POLL_INTERVAL_S`` seconds while this
            object waits.
    """

    def __init__(
        self,
        make: Callable[..., Environments],
        name: str,
        seeds: Sequence[int],
        instances: Sequence[Instance],
        timeout: Timeout,
        alive: Callable[[], None],
    ) -> None:
        self.num_envs = len(seeds)
        self.indices = [instance.index for instance in instances]
        # A worker with one environment is replaced by a new process, which is more thorough.
        self.can_renew = self.num_envs > 1
        self._name = name
        self._timeout = timeout
        self._alive = alive
        self._running = [Episode(environment, 0.0, 0) for environment in range(self.num_envs)]
        self._acting = np.zeros(0, np.bool_)
        self._created = False
        self._busy = True  # Whether the worker still owes a reply.
        self._calling: Calling | None = None
        self._fatal: Crash | None = None
        self._state_requests = 0
        self._close_by = math.inf
        self._process = ChildProcess(
            _serve, make, name, list(seeds), instances, start_method=start_fork_server(__name__)
        )
        _limit_transfers(self._process.connection, timeout.limit_s + _CREATION_S)

    def wait_until_created(self) -> None:
        """Waits until the worker has created its environments, and sets ``spec``.

        Raises:
            Crashed: The creation crashed or took too long.
            ConfigError: The environments can't be created with these settings.
        """
        if not self._created:
            extra_s = _CREATION_S + (self.num_envs - 1) * self._timeout.limit_s
            self.spec = self._receive(Created, extra_s).spec
            self._created = True

    def begin_reset(self) -> None:
        """Tells the worker process to reset, without waiting. ``reset`` collects the results."""
        self._send(Reset())

    def begin_step(self, actions: NDArray[Any]) -> None:
        """Sends ``actions`` to the worker process, without waiting. ``step`` gets the results."""
        self._send(Step(actions))

    def begin_close(self) -> None:
        """Tells the worker process to close its environments and exit, without waiting.

        A step or reset that is in progress is interrupted. ``close`` waits for the exit.
        """
        self._close_by = min(self._close_by, time.monotonic() + _CLOSE_S)
        if self._busy:
            self._busy = False
            self._process.send_signal(_ABANDON)
        self._process.connection.close()

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Resets the worker's environments, and writes their observations to ``observation_out``.

        If ``begin_reset`` has already started the reset, it only waits for the results.
        """
        self.wait_until_created()
        if not self._busy:
            self.begin_reset()
        reply = self._receive_stepped()
        observation_out[...] = reply.row.next_observation
        _raise_crashes(reply)

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Waits for the worker's step, writes it into ``row``, and returns the ended episodes.

        ``actions`` is ignored if ``begin_step`` has already started the step.
        """
        if not self._busy:
            self.begin_step(actions)
        reply = self._receive_stepped()
        for destination, values in zip(row, reply.row, strict=True):
            destination[...] = values
        _raise_crashes(reply)
        return reply.episodes

    def renew(self, environment: int, seed: int, observation_out: NDArray[Any]) -> None:
        """Has the worker recreate the crashed simulator ``environment``, reset with ``seed``.

        ``observation_out`` gets the current observations of all the worker's environments. The call
        raises ``Crashed`` if the new simulator fails.
        """
        self._send(Renew(environment, seed))
        reply = self._receive_stepped(extra_s=_CREATION_S)
        observation_out[...] = reply.row.next_observation
        _raise_crashes(reply)

    def running(self, environment: int) -> Episode:
        """Returns the unfinished episode of ``environment``, as the worker last reported it."""
        return self._running[environment]

    def acting(self) -> NDArray[np.bool_]:
        """Returns a flag for each environment or agent: whether its next action will be used."""
        return self._acting

    def wrapper_states(self) -> list[WrapperState]:
        """Fetches the state of each environment's wrappers, such as normalisation statistics.

        If the worker process is busy, has ended or doesn't answer, it returns the last cached copy.
        """
        if self._busy or self._fatal is not None:
            return list(self.recent_wrapper_states)
        self._state_requests += 1
        connection = self._process.connection
        with suppress(EOFError, OSError):
            connection.send(GetWrapperState(self._state_requests))
            while connection.poll(_WRAPPER_STATE_S):
                message = connection.recv()
                if (
                    isinstance(message, WrapperStateReply)
                    and message.number == self._state_requests
                ):
                    if message.error is not None:
                        raise message.error
                    return message.states
        return list(self.recent_wrapper_states)

    def load_wrapper_states(self, states: Sequence[WrapperState], *, fixed: bool = False) -> None:
        """Has the worker load saved ``states``, such as running statistics, into its wrappers.

        ``fixed`` freezes the statistics, as an evaluation needs.
        """
        self.recent_wrapper_states = states
        self._carry_out(LoadWrapperState(states, fixed))

    def set_args(self, args: Mapping[str, Any], kept: Collection[str] = ()) -> None:
        """Has the worker set the attributes ``args`` of its environments at their next reset.

        The names in ``kept`` were set by an earlier call, and are not set again.
        """
        self._carry_out(SetArgs(dict(args), kept))

    def close(self) -> None:
        """Ends the worker and the processes that it started. Kills them if they take too long."""
        self.begin_close()
        with self._process:
            while time.monotonic() < self._close_by and self._process.wait(POLL_INTERVAL_S) is None:
                with suppress(Interrupted):
                    self._alive()

    def _carry_out(self, request: LoadWrapperState | SetArgs) -> None:
        """Sends ``request`` to the worker process, and waits for its confirmation.

        If the worker reports an error, that error is raised. If the worker crashes, the next reset
        or step raises the crash.
        """
        with suppress(Crashed):  # The next reset or step raises the crash again.
            self.wait_until_created()
            self._send(request)
            if error := self._receive(Done).error:
                raise error

    def _send(self, request: Request) -> None:
        """Sends ``request`` and marks the worker as busy. A dead worker raises no error here."""
        self._busy = True
        self._calling = None
        with suppress(OSError):  # The worker has ended, and ``_receive`` reports that.
            self._process.connection.send(request)
            if isinstance(request, Step):
                self._calling = _FIRST_CALL

    def _receive_stepped(self, extra_s: float = 0.0) -> Stepped:
        """Waits for the worker's results of a reset, step or ``renew``, and returns them.

        It caches the reported unfinished episodes, active agents and wrapper states. ``extra_s``
        seconds are added to the timeout.
        """
        reply = self._receive(Stepped, extra_s)
        self._running = reply.running
        self._acting = reply.acting
        if reply.recent_wrapper_states is not None:
            self.recent_wrapper_states = reply.recent_wrapper_states
        return reply

    def _receive(self, expected: type[Reply], extra_s: float = 0.0) -> Reply:
        """Waits for the worker's next message of the type ``expected``, and returns it.

        ``extra_s`` seconds are added to the timeout.

        Raises:
            Crashed: The worker has died, hangs or has failed.
            ConfigError: The worker has raised this error.
        """
        if self._fatal is not None:
            self._give_up_worker(self._fatal)
        while True:
            message = self._next_message(extra_s)
            if isinstance(message, expected):
                self._busy = False
                return message
            if isinstance(message, Calling):
                self._calling = message
            elif isinstance(message, Failed):
                self._busy = False
                if isinstance(message.reason, ConfigError):
                    raise message.reason
                self._give_up_worker(message.reason)

    def _next_message(self, extra_s: float) -> object:
        """Returns the worker's next message. Raises ``Crashed`` if the worker dies or hangs.

        ``extra_s`` seconds are added to the timeout. If ``extra_s`` is 0, a slow reply also
        increases the timeout of later calls.
        """
        connection = self._process.connection
        waited_s = 0.0
        polled_at = time.monotonic()
        ended = False
        while True:
            arrived = connection.poll(POLL_INTERVAL_S)
            self._alive()
            now = time.monotonic()
            # A longer gap means that this process was paused, and probably the worker, too.
            waited_s += min(now - polled_at, 5 * POLL_INTERVAL_S)
            polled_at = now
            if arrived:
                break
            # Don't wait for the end of the connection: a fork of the worker may keep it open.
            if ended:
                self._give_up_worker(self._crash_from_exit())
            limit_s = self._timeout.limit_s + extra_s
            if waited_s > limit_s:
                problem = (
                    f"it has not returned from a call for {limit_s:.3g} s. "
                    "If it is just slow, increase environment.timeout_s"
                )
                self._give_up_worker(self._fatal_crash(problem))
            ended = self._process.poll() is not None
        if not extra_s:
            self._timeout.returned_after(waited_s)
        try:
            return connection.recv()
        except (EOFError, OSError):
            self._give_up_worker(self._crash_from_exit())

    def _crash_from_exit(self) -> Crash:
        """Returns a ``Crash`` record with the dead worker process's exit status or signal."""
        status = self._process.wait(5 * POLL_INTERVAL_S)
        if status is None:
            return self._fatal_crash("its worker no longer answers")
        if status - 128 in set(signal.Signals):
            return self._fatal_crash(
                f"its worker was killed by {signal.Signals(status - 128).name}"
            )
        return self._fatal_crash(f"its worker ended with exit status {status}")

    def _fatal_crash(self, problem: str) -> Crash:
        """Returns a ``Crash`` record for the loss of the whole worker process.

        Its message has ``problem``, and names the simulator that was running, if that is known.
        """
        if self._calling is None:
            indices = ", ".join(map(str, self.indices))
            return Crash(None, f"environment {indices} ({self._name}): {problem}", fatal=True)
        environment = self._calling.environment
        in_step = self._calling.in_step
        if in_step:
            call = f"step {self._running[environment].length + 1:,} of an episode"
        else:
            call = "a reset"
        text = f"environment {self.indices[environment]} ({self._name}), {call}: {problem}"
        return Crash(environment, text, in_step=in_step, fatal=True)

    def _give_up_worker(self, crash: Crash) -> NoReturn:
        """Gives up on the worker process, and raises ``Crashed`` with ``crash``.

        Every later wait for a reply raises the same crash.
        """
        self._fatal = crash
        raise Crashed([crash]) from crash.cause()


def _raise_crashes(reply: Stepped) -> None:
    """Raises ``Crashed`` if a worker's ``reply`` reports crashed simulators."""
    if reply.crashes:
        raise Crashed(reply.crashes, reply.episodes) from reply.crashes[0].cause()


def _limit_transfers(connection: Connection, limit_s: float) -> None:
    """Makes ``send`` and ``recv`` raise OSError if a message stalls for ``limit_s`` seconds."""
    with socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as duplicate:
        duplicate.setblocking(True)  # The user's code may have set a default timeout.
        timeval = struct.pack("ll", int(min(limit_s, 1e6)), 0)
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            duplicate.setsockopt(socket.SOL_SOCKET, option, timeval)


# ---- Code that runs in a worker ----


def _serve(
    node: Connection,
    make: Callable[..., Environments],
    name: str,
    seeds: list[int],
    instances: Sequence[Instance],
) -> None:
    """The main function of a worker process: creates environments, and steps them on request.

    Args:
        node: The connection to the parent process. The function returns when it closes.
        make: A function that creates the environments from their number, seeds and instances.
        name: The id of the environment, for error messages.
        seeds: The seed of each environment.
        instances: The unique index and the folder of each simulator.
    """
    # Ignore the signals that end a run. Job schedulers send them to all processes, but the node
    # needs its environments for its last checkpoint.
    for number in ending_signals():
        signal.signal(number, lambda *_: None)
    torch.set_flush_denormal(True)  # A node does the same.
    seed_process(seeds[0])
    environments = None
    # These exceptions mean that the node has abandoned a call, or closed the connection.
    with suppress(KeyboardInterrupt, OSError):
        try:
            signal.signal(_ABANDON, signal.default_int_handler)
            environments = make(len(seeds), seeds=seeds, instances=instances)
            _Server(node, environments).serve()
        except ConfigError as error:
            node.send(Failed(error))
        except (Exception, SystemExit) as error:
            # Send a Crash, because the node may not be able to import the exception's class.
            where = f"environment {instances[0].index} ({name}):"
            if environments is None:
                where = f"creating {where}"
            node.send(Failed(Crash.of(error, None, where, fatal=True)))
        finally:
            signal.signal(_ABANDON, lambda *_: None)
            if environments is not None:
                environments.close()


class _Server:
    """The request loop in a worker process, which resets and steps ``environments``.

    The requests arrive from the parent process over the connection ``node``.
    """

    def __init__(self, node: Connection, environments: Environments) -> None:
        self._node = node
        self._environments = environments
        self._row = _empty_row(environments)
        self._sent_states: Sequence[WrapperState] | None = None
        environments.before_call = self._announce

    def serve(self) -> None:
        """Reports that the environments exist, then answers requests until the parent hangs up."""
        self._node.send(Created(self._environments.spec))
        while True:
            try:
                request = self._node.recv()
            except (EOFError, OSError):
                return
            self._node.send(self._reply(request))

    def _announce(self, environment: int, in_step: bool) -> None:
        """Tells the parent process that simulator ``environment`` is about to step or reset.

        ``in_step`` is False for a reset. So the parent knows which simulator has hung or died.
        """
        if (calling := Calling(environment, in_step)) != _FIRST_CALL:
            try:
                self._node.send(calling)
            except OSError:
                # The node has closed the connection. An OSError would count as a simulator's crash.
                raise KeyboardInterrupt from None

    def _reply(self, request: Request) -> Stepped | WrapperStateReply | Done:
        """Carries out ``request``, and returns the reply without sending it."""
        environments = self._environments
        row = self._row
        match request:
            case Step(actions):
                return self._run_and_report(lambda: environments.step(actions, row))
            case Reset():
                return self._run_and_report(lambda: environments.reset(row.next_observation))
            case Renew(environment, seed):
                return self._run_and_report(
                    lambda: environments.renew(environment, seed, row.next_observation)
                )
            case GetWrapperState(number):
                try:
                    return WrapperStateReply(number, environments.wrapper_states())
                except UnsupportedEnvironment as error:
                    return WrapperStateReply(number, [], error)
            case LoadWrapperState(states, fixed):
                environments.load_wrapper_states(states, fixed=fixed)
                return Done()
            case SetArgs(args, kept):
                try:
                    environments.set_args(args, kept)
                except UnsupportedEnvironment as error:
                    return Done(error)
                return Done()

    def _run_and_report(self, call: Callable[[], list[Episode] | None]) -> Stepped:
        """Runs ``call``, which resets, steps or recreates environments, and builds the reply.

        ``call`` returns the episodes that ended, if any. Crashes of simulators are caught, and are
        reported in the reply.
        """
        environments = self._environments
        crashes: Sequence[Crash] = ()
        try:
            episodes = call() or []
        except Crashed as crashed:
            episodes, crashes = list(crashed.episodes), crashed.crashes
        recent = environments.recent_wrapper_states
        changed_states = None if recent is self._sent_states else recent
        self._sent_states = recent
        running = [environments.running(i) for i in range(environments.num_envs)]
        return Stepped(self._row, episodes, crashes, running, environments.acting(), changed_states)


def _empty_row(environments: Environments) -> StepRow:
    """Allocates zeroed arrays for the results of one step of ``environments``."""
    spec = environments.spec
    count = spec.columns(environments.num_envs)
    return StepRow(
        next_observation=np.zeros((count, *spec.observation_shape), spec.observation_dtype),
        reward=np.zeros(count, np.float32),
        terminated=np.zeros(count, np.bool_),
        truncated=np.zeros(count, np.bool_),
        valid=np.zeros(count, np.bool_),
        final_observation=np.zeros((count, *spec.observation_shape), spec.observation_dtype),
    )
