"""Steps single environments in several processes, for simulators that need milliseconds per step.

Every worker creates and steps its share as an actor would, so results are the same. The node sends a request to all workers, and then
collects one reply from each. The classes at the top are these messages.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice, pairwise
from multiprocessing.connection import Connection
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.errors import EnvironmentFailed, Error, UnsupportedEnvironment
from zpala.rl.environments.instances import Instance
from zpala.rl.environments.stepping import Environments, EnvironmentSpec, Episode, StepRow
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.seeding import seed_process
from zpala.system.child_process import ChildProcess, start_fork_server
from zpala.system.signals import ending_signals
from zpala.system.user_code.imports import raised_at

_ALIVE_S = 0.1  # between two signs of life of a worker that steps several environments
_CLOSE_S = 2.0  # for all workers together
_REMEMBER_S = 1.0  # between two copies of the wrappers' state
_WRAPPER_STATE_S = 10.0  # timeout of a worker that is asked for the state of its wrappers


# ---- requests of the node -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Reset:
    """Asks for ``FirstObservations``."""


@dataclass(frozen=True)
class Step:
    """Asks for ``Stepped``. ``actions`` has one row for each environment of the worker."""

    actions: NDArray[Any]


@dataclass(frozen=True)
class GetWrapperState:
    """Asks for the ``WrapperState`` with the same ``number``, which tells it from a late reply to an earlier request."""

    number: int


@dataclass(frozen=True)
class LoadWrapperState:
    """Asks for ``Done``, after ``Environments.load_learned``."""

    states: Sequence[Learned]
    fixed: bool


@dataclass(frozen=True)
class SetArgs:
    """Asks for ``Done``, after ``Environments.set_args``."""

    args: Mapping[str, Any]
    kept: Collection[str]


Request = Reset | Step | GetWrapperState | LoadWrapperState | SetArgs


# ---- replies of a worker --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Created:
    """The first reply of a worker: its environments exist."""

    spec: EnvironmentSpec


@dataclass(frozen=True)
class FirstObservations:
    observations: NDArray[Any]


@dataclass(frozen=True)
class Stepped:
    row: StepRow
    episodes: list[Episode]
    returns: NDArray[np.float64]  # of the episodes that continue


@dataclass(frozen=True)
class WrapperState:
    """The state of each environment's wrappers, or the error that reading it raised."""

    number: int
    states: list[Learned]
    error: Exception | None = None


@dataclass(frozen=True)
class Done:
    """The worker has carried out the request, or refused it with ``error``. It continues in both cases."""

    error: Exception | None = None


@dataclass(frozen=True)
class Alive:
    """An environment has returned from a call, and the reply is still to come."""


@dataclass(frozen=True)
class Failed:
    """An environment has raised ``error``. From now on, the worker only answers ``GetWrapperState``, for the last checkpoint."""

    error: Exception


Reply = TypeVar("Reply", Created, FirstObservations, Stepped, Done)


# ---- in the node ----------------------------------------------------------------------------------------------------------------------


class WorkerEnvironments(Environments):
    """The environments of ``seeds``, divided among at most ``workers`` processes. Results and errors are those of ``PlainEnvironments``.

    Args:
        make: Creates the environments of one worker when it is called as ``make(num_envs, seeds=..., instances=..., alive=...)``.
            It is pickled.
        alive: Is called whenever a worker has sent a message.
    """

    def __init__(
        self,
        make: Callable[..., Environments],
        seeds: Sequence[int],
        instances: Sequence[Instance],
        workers: int,
        alive: Callable[[], None],
    ) -> None:
        self.num_envs = len(seeds)
        self.returns = np.zeros(self.num_envs)
        self._workers: list[_Worker] = []
        self._state_requests = 0
        start_method = start_fork_server(__name__)
        count = min(workers, len(seeds))
        edges = [len(seeds) * k // count for k in range(count + 1)]
        try:
            for start, stop in pairwise(edges):
                process = ChildProcess(_serve, make, list(seeds[start:stop]), instances[start:stop], start_method=start_method)
                self._workers.append(_Worker(process, slice(start, stop), alive))
            specs = [worker.receive(Created).spec for worker in self._workers]
        except BaseException:
            self.close()
            raise
        self.spec = specs[0]

    def reset(self, observation_out: NDArray[Any]) -> None:
        for worker in self._workers:
            worker.send(Reset())
        for worker in self._workers:
            observation_out[self._columns(worker)] = worker.receive(FirstObservations).observations
        self._remember_learned()

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        for worker in self._workers:
            worker.send(Step(actions[self._columns(worker)]))
        episodes: list[Episode] = []
        for worker in self._workers:
            reply = worker.receive(Stepped)
            for destination, values in zip(row, reply.row, strict=True):
                destination[self._columns(worker)] = values
            self.returns[worker.environments] = reply.returns
            episodes += [episode._replace(environment=worker.environments.start + episode.environment) for episode in reply.episodes]
        if time.monotonic() - self._remembered_at > _REMEMBER_S:
            self._remember_learned()
        return episodes

    def _columns(self, worker: _Worker) -> slice:
        return slice(self.spec.columns(worker.environments.start), self.spec.columns(worker.environments.stop))

    def _remember_learned(self) -> None:
        self._remembered_at = time.monotonic()
        with suppress(UnsupportedEnvironment):  # the next checkpoint reports it
            self.recent_learned = self.learned()

    def learned(self) -> list[Learned]:
        """Returns the state of the wrappers, also after an error. Workers that have ended or hang are left out."""
        self._state_requests += 1
        for worker in self._workers:
            worker.send(GetWrapperState(self._state_requests))
        replies = [worker.receive_wrapper_state(self._state_requests) for worker in self._workers]
        _raise_first_error(replies)
        return [state for reply in replies for state in reply.states]

    def load_learned(self, states: Sequence[Learned], *, fixed: bool = False) -> None:
        dealt = list(islice(cycle(states), self.num_envs))
        for worker in self._workers:
            worker.send(LoadWrapperState(dealt[worker.environments], fixed))
        _raise_first_error([worker.receive(Done) for worker in self._workers])

    def set_args(self, args: Mapping[str, Any], kept: Collection[str] = ()) -> None:
        for worker in self._workers:
            worker.send(SetArgs(dict(args), kept))
        _raise_first_error([worker.receive(Done) for worker in self._workers])

    def close(self) -> None:
        """Ends the workers and all processes that they have started. Environments that don't close in time are killed."""
        for worker in self._workers:
            worker.process.connection.close()
        deadline = time.monotonic() + _CLOSE_S
        while self._workers:
            with self._workers.pop().process as process:
                process.wait(deadline - time.monotonic())


@dataclass(frozen=True)
class _Worker:
    """The node's end of one worker, which steps the ``environments`` with these numbers."""

    process: ChildProcess
    environments: slice
    alive: Callable[[], None]

    def send(self, request: Request) -> None:
        with suppress(OSError):  # the worker has ended, and ``receive`` reports that
            self.process.connection.send(request)

    def receive(self, expected: type[Reply]) -> Reply:
        """Returns the next reply of the type ``expected``. Raises the error of an environment, or EnvironmentFailed if the worker ended."""
        while True:
            try:
                message = self.process.connection.recv()
            except (EOFError, OSError):
                name = f"environments {self.environments.start} to {self.environments.stop - 1}"
                raise EnvironmentFailed(f"the process of {name} ended with exit status {self.process.wait(_CLOSE_S)}") from None
            self.alive()
            if isinstance(message, Failed):
                raise message.error
            if isinstance(message, expected):
                return message

    def receive_wrapper_state(self, number: int) -> WrapperState:
        """Returns the reply to request ``number``, or an empty one if it doesn't come. Skips the reply to a step that failed elsewhere."""
        with suppress(EOFError, OSError):
            while self.process.connection.poll(_WRAPPER_STATE_S):
                message = self.process.connection.recv()
                if isinstance(message, WrapperState) and message.number == number:
                    return message
        return WrapperState(number, [])


def _raise_first_error(replies: Sequence[Done | WrapperState]) -> None:
    for reply in replies:
        if reply.error is not None:
            raise reply.error


# ---- in a worker ----------------------------------------------------------------------------------------------------------------------


def _serve(node: Connection, make: Callable[..., Environments], seeds: list[int], instances: Sequence[Instance]) -> None:
    """Creates the environments of ``instances``, and answers requests until the node closes the connection."""
    for number in ending_signals():  # schedulers signal all processes, but the node needs its environments for its last checkpoint
        signal.signal(number, lambda *_: None)
    torch.set_flush_denormal(True)  # as in a node
    seed_process(seeds[0])
    told_at = time.monotonic()

    def alive() -> None:
        nonlocal told_at
        if time.monotonic() - told_at > _ALIVE_S:
            told_at = time.monotonic()
            node.send(Alive())

    environments = None
    try:
        environments = make(len(seeds), seeds=seeds, instances=instances, alive=alive)
        row = _empty_row(environments)
        node.send(Created(environments.spec))
        while True:
            node.send(_reply(environments, node.recv(), row))
    except Exception as error:  # of any type, which the node may not be able to import
        known = isinstance(error, Error)
        with suppress(OSError, EOFError):  # the connection is closed: this is the regular end
            node.send(Failed(error if known else EnvironmentFailed(f"{type(error).__name__}: {error}{raised_at(error)}")))
            while environments is not None:
                if isinstance(request := node.recv(), GetWrapperState):
                    node.send(_wrapper_state(environments, request.number))
    finally:
        if environments is not None:
            environments.close()


def _reply(environments: Environments, request: Request, row: StepRow) -> FirstObservations | Stepped | WrapperState | Done:
    """Carries out ``request``. ``row`` is the memory for the results of a step."""
    match request:
        case Step(actions):
            episodes = environments.step(actions, row)
            return Stepped(row, episodes, environments.returns)
        case Reset():
            environments.reset(row.next_observation)
            return FirstObservations(row.next_observation)
        case GetWrapperState(number):
            return _wrapper_state(environments, number)
        case LoadWrapperState(states, fixed):
            environments.load_learned(states, fixed=fixed)
            return Done()
        case SetArgs(args, kept):
            try:
                environments.set_args(args, kept)
            except UnsupportedEnvironment as error:
                return Done(error)
            return Done()


def _wrapper_state(environments: Environments, number: int) -> WrapperState:
    try:
        return WrapperState(number, environments.learned())
    except UnsupportedEnvironment as error:
        return WrapperState(number, [], error)


def _empty_row(environments: Environments) -> StepRow:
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
