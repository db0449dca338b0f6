"""Steps single environments in several processes, for simulators that need milliseconds per step.

Every process creates and steps its share as an actor would, so results are the same. Python's fork server starts them, because a forked
copy of a process with threads may hang. They end with the process that started them, even if it was killed.

Only if the environment is an object of the program itself, such as a class of a notebook's cell, workers are copies of this process.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import cycle, pairwise
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from multiprocessing.util import get_temp_dir
from typing import Any

import torch
from numpy.typing import NDArray

from zpala.errors import EnvironmentFailed, Error, UnsupportedEnvironment
from zpala.rl.environments.stepping import Environments, Episode, StepRow
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.seeding import seed_process
from zpala.system.user_code.files import script_hidden
from zpala.system.user_code.imports import raised_at
from zpala.system.user_code.objects import is_of_program

_ALIVE_S = 0.1  # between two signs of life of a worker that steps several environments
_CLOSE_S = 2.0  # for all workers together
_LEARNED_S = 10.0  # timeout of a worker that is asked what its environments have learned
_PR_SET_PDEATHSIG = 1
_FOLDER_MAX = 80  # characters; the path of a Unix socket has at most 107
_LEARNED = "learned"  # a request for what the environments have learned


class WorkerEnvironments(Environments):
    """The environments of ``seeds``, divided among at most ``workers`` processes. Results and errors are those of ``PlainEnvironments``.

    Args:
        making: keyword arguments of ``make_environments``.
    """

    def __init__(self, env_id: str, seeds: Sequence[int], workers: int, alive: Callable[[], None], **making: Any) -> None:
        self.num_envs, self._alive = len(seeds), alive
        self._workers: list[tuple[Any, Connection, slice]] = []  # process, its pipe, its environments
        self._late: Counter[Connection] = Counter()  # requests that are not answered yet, see ``_in_time``
        copied = any(is_of_program(name.partition("(")[0]) for name in (env_id, *making.get("wrappers", ())))
        context = multiprocessing.get_context("fork") if copied else _context()
        count = min(workers, len(seeds))
        edges = [len(seeds) * k // count for k in range(count + 1)]
        try:
            for start, stop in pairwise(edges):
                ours, theirs = context.Pipe()
                making |= {"env_id": env_id, "num_envs": stop - start, "seeds": list(seeds[start:stop])}
                inherited = [*(connection for _, connection, _ in self._workers), ours] if copied else []
                process: Any = context.Process(
                    target=_serve, args=(theirs, making, start, len(seeds), inherited), name=f"environments {start} to {stop - 1}"
                )
                self._workers.append((process, ours, slice(start, stop)))
                with nullcontext() if copied else script_hidden():
                    process.start()
                theirs.close()
            specs = [self._answer(worker) for worker in range(count)]
        except BaseException:
            self.close()
            raise
        self.spec = specs[0]

    def reset(self, observation_out: NDArray[Any]) -> None:
        for _, connection, _ in self._workers:
            with suppress(OSError):  # see ``step``
                connection.send(None)
        for worker, (_, _, own) in enumerate(self._workers):
            observation_out[own] = self._answer(worker)

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        for _, connection, own in self._workers:
            with suppress(OSError):  # it has ended, so its answer raises
                connection.send(actions[own])
        episodes: list[Episode] = []
        for worker, (_, _, own) in enumerate(self._workers):
            written, ended = self._answer(worker)
            for into, values in zip(row, written, strict=True):
                into[own] = values
            episodes += [episode._replace(environment=own.start + episode.environment) for episode in ended]
        return episodes

    def learned(self) -> list[Learned]:
        """As of other ``Environments``, also after an error, then without workers that have ended or hang."""
        for _, connection, _ in self._workers:
            with suppress(OSError):
                connection.send(_LEARNED)
        found: list[Any] = []
        for _, connection, _ in self._workers:
            answer: Any = None
            with suppress(OSError, EOFError):
                while not isinstance(answer, list) and connection.poll(_LEARNED_S):  # it may have answered a step that failed elsewhere
                    answer = self._in_time(connection, connection.recv())
                self._late[connection] += not isinstance(answer, list)
            found += answer if isinstance(answer, list) else []
        if errors := [each for each in found if isinstance(each, Exception)]:
            raise errors[0]
        return found

    def load_learned(self, states: Sequence[Learned], *, fixed: bool = False) -> None:
        dealt = [state for _, state in zip(range(self.num_envs), cycle(states), strict=False)]
        for _, connection, own in self._workers:
            connection.send((dealt[own], fixed))
        for worker in range(len(self._workers)):
            self._answer(worker)

    def set_args(self, args: Mapping[str, Any]) -> None:
        for _, connection, _ in self._workers:
            connection.send(dict(args))
        answers = [self._answer(worker) for worker in range(len(self._workers))]
        if errors := [error for answer in answers for error in answer]:
            raise errors[0]

    def close(self) -> None:
        """Ends the workers; kills those whose environments don't close in time."""
        for _, connection, _ in self._workers:
            connection.close()
        deadline = time.monotonic() + _CLOSE_S
        while self._workers:
            process, _, _ = self._workers.pop()
            if process.pid is None:
                continue
            process.join(max(0.0, deadline - time.monotonic()))
            if process.is_alive():
                process.kill()
                process.join()

    def _in_time(self, connection: Connection, answer: Any) -> Any:
        """The answer; None if it is that to a request of ``learned`` whose timeout has passed."""
        if isinstance(answer, list) and self._late[connection]:
            self._late[connection] -= 1
            return None
        return answer

    def _answer(self, worker: int) -> Any:
        """The next result of a worker. Raises what its environments raised."""
        process, connection, _ = self._workers[worker]
        answer = None
        while answer is None:  # a sign of life
            try:
                answer = self._in_time(connection, connection.recv())
            except (EOFError, OSError):
                process.join(_CLOSE_S)
                raise EnvironmentFailed(f"the process of {process.name} ended with exit status {process.exitcode}") from None
            self._alive()
        if isinstance(answer, Exception):
            raise answer
        return answer


def _context() -> Any:
    """Starts processes with Python's fork server, which needs a folder for its socket; without one, each loads PyTorch itself."""
    with suppress(OSError), script_hidden():
        folder = get_temp_dir()
        if len(folder) > _FOLDER_MAX:  # batch systems give every job one with a long path; this is another path to it
            descriptor = os.open(folder, os.O_PATH | os.O_CLOEXEC)
            shorter = f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"
            multiprocessing.current_process()._config["tempdir"] = shorter  # type: ignore[attr-defined]
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["zpala.rl.environments.worker_server"])
        forkserver.ensure_running()
        return context
    return multiprocessing.get_context("spawn")


def _serve(connection: Connection, making: dict[str, Any], first: int, total: int, inherited: Sequence[Connection]) -> None:
    """A worker: answers None with the first observations, actions with (row, episodes), ``_LEARNED`` and the arguments of ``load_learned``
    and ``set_args`` with a list, until the pipe is closed.

    ``inherited``: the node's ends of pipes, which a copy of the node has, too. While they are open, it would not notice the node's end.
    """
    from zpala.rl.environments.make import make_environments
    from zpala.rl.rollout import Rollout

    for number in (signal.SIGINT, signal.SIGTERM):  # sent to all processes of a run; the node decides when its environments end
        signal.signal(number, lambda *_: None)
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    server: Any = forkserver._forkserver
    if server._forkserver_alive_fd is not None:  # while a worker has it, the fork server outlives the node, and so does a hanging step
        os.close(server._forkserver_alive_fd)
        server._forkserver_alive_fd = None
    for other in inherited:
        other.close()
    if inherited:
        torch.set_num_threads(1)  # a copy would wait for the threads that the node had
    torch.set_flush_denormal(True)  # as in a node
    seed_process(making["seeds"][0])
    told_at = time.monotonic()

    def alive() -> None:
        nonlocal told_at
        if time.monotonic() - told_at > _ALIVE_S:
            told_at = time.monotonic()
            connection.send(None)

    environments = None
    try:
        environments = make_environments(**making, alive=alive)
        environments.first, environments.total = first, total
        rollout = Rollout(environments.spec, 1, environments.num_envs)
        row, observation = rollout.row(0, 0, environments.num_envs), rollout.observation(0, 0, environments.num_envs)
        connection.send(environments.spec)
        while True:
            request = connection.recv()
            if request is None:
                environments.reset(observation)
                connection.send(observation)
            elif isinstance(request, str):
                connection.send(_learned(environments))
            elif isinstance(request, tuple):
                environments.load_learned(request[0], fixed=request[1])
                connection.send([])
            elif isinstance(request, dict):
                connection.send(_set_args(environments, request))
            else:
                episodes = environments.step(request, row)
                connection.send((tuple(row), episodes))
    except Exception as error:  # of any type, which the other process may not know
        known = isinstance(error, Error)
        with suppress(OSError, EOFError):  # the pipe is closed: this is the regular end
            connection.send(error if known else EnvironmentFailed(f"{type(error).__name__}: {error}{raised_at(error)}"))
            while environments is not None:  # for the last checkpoint
                if isinstance(connection.recv(), str):
                    connection.send(_learned(environments))
    finally:
        if environments is not None:
            environments.close()


def _set_args(environments: Environments, args: Mapping[str, Any]) -> list[Any]:
    """The error if there is one; the worker continues."""
    try:
        environments.set_args(args)
        return []
    except UnsupportedEnvironment as error:
        return [error]


def _learned(environments: Environments) -> list[Any]:
    """A list, so that it differs from all other answers; of the error if there is one."""
    try:
        return environments.learned()
    except UnsupportedEnvironment as error:
        return [error]
