"""Actor threads: each steps its share of the environments and writes the results into the rollout buffer.

Learner and actor exchange messages over an inproc socket. The learner sends the number of a row: then only the actor may access its columns
of the buffer, until it sends an empty answer. So the buffer needs no lock.
"""

from __future__ import annotations

import itertools
import json
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import zmq

from zpala.errors import EnvironmentFailed, Interrupted, UnsupportedEnvironment
from zpala.network import sockets
from zpala.rl.environments.stepping import Environments, Episode
from zpala.rl.environments.workers import PATIENCE
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.rollout import Rollout
from zpala.system.child_process import START_LIMIT_S
from zpala.system.threads import LOOK_S, Supervisor, Worker

SLOW_START_S = 10.0  # between two log lines about environments that take long to start
SMOOTHING = 0.1  # weight of a new duration in the mean
STOP_LIMIT_S = 3.0  # for all actors together

# message: the actor copies what wrappers have learned, and answers with the same
_LEARNED = b"learned"

# message: the actor sets the arguments that follow as JSON, and answers with the same and an error, if there is one
_ARGS = b"args"

# message: the same for arguments that another actor has accepted, without an answer
_CHECKED_ARGS = b"checked args"

_log = logging.getLogger(__name__)
_numbers = itertools.count()


def shards(num_envs: int, actors: int) -> list[range]:
    """Divides ``num_envs`` columns into one range per actor. The sizes differ by at most one."""
    edges = [num_envs * number // actors for number in range(actors + 1)]
    return [range(start, stop) for start, stop in itertools.pairwise(edges)]


class Actor:
    """A thread that steps the environments of some columns.

    Args:
        make: creates the environments, in the actor's thread; calls its argument whenever an environment has returned.
        columns: of ``rollout`` that this actor writes.
        limit_s: timeout of a call of an environment; it grows with the longest call so far.
        interrupted: polled in every wait; true ends the wait with ``Interrupted``.
        learned: what wrappers had learned in environments before these.
        args: attributes of the environments, see ``Environments.set_args``.
        uses_workers: The environments run in other processes, so a step can be abandoned at any time.

    Attributes:
        busy: The actor has got actions, and ``wait`` has not returned yet.
        step_s: The mean duration of a step of all its environments, in seconds. The actor's thread writes it.
        socket: The learner's end of the connection to the thread.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        name: str,
        make: Callable[[Callable[[], None]], Environments],
        rollout: Rollout,
        columns: range,
        limit_s: float = 60.0,
        interrupted: Callable[[], bool] = lambda: False,
        learned: Sequence[Learned] = (),
        args: Mapping[str, Any] | None = None,
        uses_workers: bool = False,
    ) -> None:
        self.name = name
        self.columns = columns
        self.busy = False
        self.step_s = 0.0
        self._uses_workers = uses_workers
        # other threads may only read its ``recent_learned``
        self._environments: Environments | None = None
        self._make = make
        self._rollout = rollout
        # workers have their own timeouts, and take time to start
        self._limit_s = limit_s + START_LIMIT_S if uses_workers else limit_s
        self._interrupted = interrupted
        self._supervisor = supervisor
        self._worker = Worker(name, self._run, supervisor, failure=EnvironmentFailed)
        self._address = f"inproc://actor-{next(_numbers)}"
        self.socket = sockets.thread_socket(self._address, bind=True, timeout_s=LOOK_S)
        self._episodes: list[Episode] = []  # that ended in the last step; passed like the columns
        self._learned = list(learned)  # as last known; written by the actor's thread
        self._args = args or {}
        self._failed = False
        self._calls = 0  # that environments have returned from; written by the actor's thread
        self._longest_s = 0.0
        self._called_at = time.monotonic()
        self._sent_at = 0.0

    def launch(self) -> None:
        """Starts the thread without waiting for it, so that the environments of several actors start at the same time."""
        self._worker.launch()

    def start(self) -> None:
        """Starts the thread; on return the first observations are in row 0. Raises as ``Worker.start``, or ``Interrupted``."""
        calls, began, told_at = 0, time.monotonic(), time.monotonic()

        def progress() -> bool:
            nonlocal calls, told_at
            if self._interrupted():
                raise Interrupted
            if (now := time.monotonic()) - told_at >= SLOW_START_S:
                told_at = now
                _log.info("%s: waiting for environments to start (%.0f s)", self.name, now - began)
            before, calls = calls, self._calls
            return calls > before

        # a vector environment starts all its environments in one call
        self._worker.start(self._limit_s * len(self.columns), progress)

    def send_actions(self, t: int) -> None:
        """Tells the actor to step with the actions of row ``t``, which are in the rollout."""
        self.busy = True
        self._sent_at = time.monotonic()
        self.socket.send(t.to_bytes(4, "little"), zmq.DONTWAIT)

    def time_left(self) -> float:
        """Seconds until the environments have probably made the present step; 0 when they have."""
        return 0.0 if self.socket.poll(0) else self._sent_at + self.step_s - time.monotonic()

    def wait(self) -> list[Episode]:
        """Waits until the environments have stepped; returns the ended episodes, with the node's numbers of their environments.

        Raises: ``EnvironmentFailed`` when an environment raised or hangs, ``Error`` when another thread failed, ``Interrupted``.
        """
        looked_at, waited_s, calls = time.monotonic(), 0.0, self._calls
        while True:
            try:
                if not self.socket.recv():  # else it answers a request whose timeout has passed
                    self.busy = False
                    return self._episodes
                continue
            except zmq.Again:
                self.check()
            now = time.monotonic()
            # more: the process was paused
            waited_s = waited_s + min(now - looked_at, 5 * LOOK_S) if calls == self._calls else 0.0
            looked_at, calls = now, self._calls
            limit_s = max(self._limit_s, PATIENCE * self._longest_s)
            if waited_s > limit_s:
                raise EnvironmentFailed(
                    f"{self.name}: an environment has not returned from step or reset for {limit_s:g} s. If it is just slow, "
                    "increase environment.timeout_s. With --workers, a simulator that hangs is replaced."
                )

    def learned(self, limit_s: float) -> list[Learned]:
        """What the environments' wrappers have learned; as last known if they don't answer within ``limit_s`` seconds.

        Workers that are in the middle of a step are not asked, because the learner would have to wait for them.
        """
        if self.busy and self._uses_workers and self._environments is not None:
            return list(self._environments.recent_learned)
        deadline, answer = time.monotonic() + limit_s, b""
        with suppress(zmq.Again):
            self.socket.send(_LEARNED, zmq.DONTWAIT)
        # the answer to a step may come first
        while answer != _LEARNED and not self._failed and time.monotonic() < deadline:
            with suppress(zmq.Again):
                answer = self.socket.recv()
        return self._learned

    def set_args(self, args: Mapping[str, Any], kept: Sequence[str]) -> None:
        """Sets attributes of the environments at their next resets, see ``Environments.set_args``. Waits until they are accepted.

        Raises:
            ValueError: there is no such attribute.
            EnvironmentFailed: no answer in time. ``Error``, ``Interrupted``: as ``wait``.
        """
        self.socket.send(_ARGS + json.dumps([args, kept]).encode(), zmq.DONTWAIT)
        deadline, answer = time.monotonic() + self._limit_s, b""
        while not answer.startswith(_ARGS):
            with suppress(zmq.Again):
                answer = self.socket.recv()
                continue
            self.check()
            if time.monotonic() > deadline:
                raise EnvironmentFailed(
                    f"{self.name}: setting attributes of an environment takes longer than {self._limit_s:g} s. If it is just slow, "
                    "increase environment.timeout_s."
                )
        if error := answer.removeprefix(_ARGS).decode():
            raise ValueError(error)

    def set_checked_args(self, args: Mapping[str, Any], kept: Sequence[str]) -> None:
        """Does the same as ``set_args`` for arguments that another actor has accepted, without waiting for a step that is under way."""
        with suppress(zmq.Again):  # the thread has failed, and the next wait reports that
            self.socket.send(_CHECKED_ARGS + json.dumps([args, kept]).encode(), zmq.DONTWAIT)

    def check(self) -> None:
        """Raises the ``Error`` of any thread that has failed, or ``Interrupted`` if the node is to stop."""
        self._supervisor.raise_if_failed()
        if self._interrupted():
            raise Interrupted

    def request_stop(self) -> None:
        self._worker.stopping.set()

    def join(self, limit_s: float) -> None:
        """Raises ``EnvironmentFailed`` when the thread has not ended within ``limit_s`` seconds."""
        try:
            self._worker.join(limit_s)
        finally:
            self.socket.close()

    def _run(self, worker: Worker) -> None:
        with suppress(Interrupted):  # see ``_returned``
            self._serve(worker)

    def _serve(self, worker: Worker) -> None:
        start, stop = self.columns.start, self.columns.stop
        first_environment = start // self._rollout.spec.agents
        environments = self._environments = self._make(self._returned)
        learner = sockets.thread_socket(self._address, bind=False, timeout_s=LOOK_S)
        try:
            if self._learned:
                environments.load_learned(self._learned)
            early = not self._args or not _set_args(environments, self._args)
            environments.reset(self._rollout.observation(0, start, stop))
            if not early:  # an attribute may exist only after a reset
                environments.set_args(self._args)
            worker.ready()
            while not worker.stopping.is_set():
                try:
                    message = learner.recv()
                except zmq.Again:
                    continue
                if message == _LEARNED:
                    self._keep_learned(environments)
                    learner.send(_LEARNED, zmq.DONTWAIT)
                    continue
                if message.startswith(_ARGS):
                    args, kept = json.loads(message.removeprefix(_ARGS))
                    learner.send(_ARGS + _set_args(environments, args, kept).encode(), zmq.DONTWAIT)
                    continue
                if message.startswith(_CHECKED_ARGS):
                    environments.set_args(*json.loads(message.removeprefix(_CHECKED_ARGS)))
                    continue
                t = int.from_bytes(message, "little")
                began = self._called_at = time.monotonic()
                ended = environments.step(
                    self._rollout.action(t, start, stop), self._rollout.row(t, start, stop)
                )
                self._episodes = [
                    episode._replace(environment=first_environment + episode.environment)
                    for episode in ended
                ]
                took_s = time.monotonic() - began
                self.step_s += (took_s - self.step_s) * (SMOOTHING if self.step_s else 1.0)
                learner.send(b"", zmq.DONTWAIT)
        except Interrupted:
            raise
        except BaseException:
            self._keep_learned(environments)  # for the last checkpoint
            self._failed = True
            raise
        finally:
            learner.close()
            environments.close()

    def _keep_learned(self, environments: Environments) -> None:
        try:
            self._learned = environments.learned()
        except Exception as error:  # of any type
            _log.warning(
                "%s: the checkpoint lacks what wrappers have learned: %s", self.name, error
            )

    def _returned(self) -> None:
        """Counts a call of an environment that has returned. Raises ``Interrupted`` if the thread is to end, also within a step."""
        if self._worker.stopping.is_set():
            raise Interrupted
        now = time.monotonic()
        self._longest_s, self._called_at = max(self._longest_s, now - self._called_at), now
        self._calls += 1


def _set_args(environments: Environments, args: Mapping[str, Any], kept: Sequence[str] = ()) -> str:
    """The error; empty without one."""
    try:
        environments.set_args(args, kept)
        return ""
    except UnsupportedEnvironment as error:
        return str(error)


def start_actors(actors: Sequence[Actor]) -> None:
    """Starts all actors at the same time; see ``Actor.start``."""
    for actor in actors:
        actor.launch()
    for actor in actors:
        actor.start()


def ready_actors(actors: Sequence[Actor], limit_s: float) -> list[Actor]:
    """Returns the ``actors`` whose environments have stepped. Waits at most ``limit_s`` seconds for the first one.

    The timeouts of their workers end a step that hangs. Raises as ``Actor.check``.
    """
    actors[0].check()
    poller = zmq.Poller()
    for actor in actors:
        poller.register(actor.socket, zmq.POLLIN)
    answered = dict(poller.poll(round(1000 * limit_s)))
    return [actor for actor in actors if actor.socket in answered]


def set_args_of(actors: Sequence[Actor], args: Mapping[str, Any], kept: Sequence[str]) -> None:
    """Sets attributes of all environments; see ``Actor.set_args``. Only one actor is waited for, an idle one if there is any."""
    first = min(actors, key=lambda actor: actor.busy, default=None)
    if first is not None:
        first.set_args(args, kept)
    for actor in actors:
        if actor is not first:
            actor.set_checked_args(args, kept)


def learned_by(actors: Sequence[Actor], limit_s: float) -> list[Learned]:
    """What the wrappers of all environments have learned, within ``limit_s`` seconds; see ``Actor.learned``."""
    deadline = time.monotonic() + limit_s
    return [state for actor in actors for state in actor.learned(deadline - time.monotonic())]


def stop_actors(actors: Sequence[Actor]) -> bool:
    """Returns False if an actor hangs in its environments for ``STOP_LIMIT_S``; its thread ends with the process."""
    for actor in actors:
        actor.request_stop()
    deadline, ended = time.monotonic() + STOP_LIMIT_S, True
    for actor in actors:
        try:
            actor.join(max(0.0, deadline - time.monotonic()))
        except EnvironmentFailed as failed:
            _log.warning("%s; the process ends anyway", failed)
            ended = False
    return ended
