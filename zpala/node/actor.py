"""Actor threads: each steps its share of the environments and writes into the rollout buffer.

The buffer has a row for every step and a column for every environment or agent. Learner and actor
exchange messages over an inproc socket. The learner sends the number of a row. From then on, only
the actor may access its columns of the buffer, until it sends an empty answer. So the buffer needs
no lock.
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
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.rollout import Rollout
from zpala.system.child_process import START_LIMIT_S
from zpala.system.threads import POLL_INTERVAL_S, Supervisor, Worker

SLOW_START_S = 10.0  # time between two log lines about environments that take long to start
SMOOTHING = 0.1  # weight of a new duration in the mean
STOP_LIMIT_S = 3.0  # timeout for stopping all actors together

# Besides row numbers, the learner sends three requests.
# The actor copies the state of its wrappers, and answers with the same message.
_WRAPPER_STATES = b"wrapper states"
# The actor sets the arguments that follow as JSON. It answers with this prefix and any error.
_ARGS = b"args"
# The actor sets arguments that another actor has accepted, and doesn't answer.
_CHECKED_ARGS = b"checked args"

_log = logging.getLogger(__name__)
_socket_numbers = itertools.count()


def shards(num_envs: int, actors: int) -> list[range]:
    """Splits ``range(num_envs)`` into one range per actor. The sizes differ by at most one."""
    edges = [num_envs * number // actors for number in range(actors + 1)]
    return [range(start, stop) for start, stop in itertools.pairwise(edges)]


class Actor:
    """A thread that steps some of a node's environments with the actions that the learner chooses.

    It reads the actions from ``rollout``, and writes observations and rewards into it. That buffer
    has a row for every step, and a column for every environment or agent.

    Args:
        make: Creates the environments, in the actor's thread. It takes a function, which it calls
            whenever an environment has returned from a call.
        columns: The columns of ``rollout`` that this actor writes.
        limit_s: The timeout of a call of an environment. It grows with the longest call so far.
        interrupted: Is polled in every wait. True ends the wait with ``Interrupted``.
        wrapper_states: The wrapper states of earlier environments, from which the new ones
            continue.
        args: Attributes to set on the environments; see ``Environments.set_args``.
        uses_workers: Whether the environments run in other processes, so that a step can be
            abandoned at any time.

    Attributes:
        busy: Whether the actor has received actions, and ``wait`` has not returned yet.
        step_reported: Whether the thread's answer to the current step has been received, and
            ``wait`` has not returned yet.
        step_s: The mean duration of a step of all its environments, in seconds. The actor's thread
            writes it.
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
        wrapper_states: Sequence[WrapperState] = (),
        args: Mapping[str, Any] | None = None,
        uses_workers: bool = False,
    ) -> None:
        self.name = name
        self.columns = columns
        self.busy = False
        self.step_reported = False
        self.step_s = 0.0
        self._uses_workers = uses_workers
        # Other threads may read only the attribute ``recent_wrapper_states`` of the environments.
        self._environments: Environments | None = None
        self._make = make
        self._rollout = rollout
        # Workers have their own timeouts, and take time to start.
        self._limit_s = limit_s + START_LIMIT_S if uses_workers else limit_s
        self._interrupted = interrupted
        self._supervisor = supervisor
        self._worker = Worker(name, self._run, supervisor, failure=EnvironmentFailed)
        self._address = f"inproc://actor-{next(_socket_numbers)}"
        self.socket = sockets.thread_socket(self._address, bind=True, timeout_s=POLL_INTERVAL_S)
        # The episodes that ended in the last step. Access to them changes hands with the columns.
        self._episodes: list[Episode] = []
        self._wrapper_states = list(wrapper_states)  # The actor's thread updates this copy.
        self._args = args or {}
        self._failed = False
        # The number of calls from which environments have returned. The actor's thread writes it.
        self._calls = 0
        self._longest_s = 0.0
        self._called_at = time.monotonic()
        self._sent_at = 0.0

    def launch(self) -> None:
        """Starts the thread without waiting, so that several actors can start at the same time."""
        self._worker.launch()

    def start(self) -> None:
        """Starts the thread, and waits until it has created and reset its environments.

        Their first observations are then in row 0 of the rollout. Raises ``EnvironmentFailed``
        after a failure or a timeout, and ``Interrupted`` if the node has to stop.
        """
        calls = 0
        began = logged_at = time.monotonic()

        def progress() -> bool:
            """Returns whether an environment has returned from a call since the last check.

            It also logs a slow start, and raises ``Interrupted`` if the node has to stop.
            """
            nonlocal calls, logged_at
            if self._interrupted():
                raise Interrupted
            if (now := time.monotonic()) - logged_at >= SLOW_START_S:
                logged_at = now
                _log.info("%s: waiting for environments to start (%.0f s)", self.name, now - began)
            calls_before = calls
            calls = self._calls
            return calls > calls_before

        # A vector environment starts all its environments in one call.
        self._worker.start(self._limit_s * len(self.columns), progress)

    def send_actions(self, t: int) -> None:
        """Starts a step of the environments with the actions in row ``t`` of the rollout.

        It returns at once. ``wait`` waits for the end of the step.
        """
        self.busy = True
        self._sent_at = time.monotonic()
        self.socket.send(t.to_bytes(4, "little"), zmq.DONTWAIT)

    def time_left(self) -> float:
        """Estimates the seconds until the environments finish their current step.

        Returns 0 if they have finished, and a negative number if the step is overdue.
        """
        if self.step_reported or self.socket.poll(0):
            return 0.0
        return self._sent_at + self.step_s - time.monotonic()

    def wait(self) -> list[Episode]:
        """Waits until the environments have stepped, and returns the episodes that have ended.

        ``Episode.environment`` is an index into all environments of the node, not only this
        actor's.

        Raises:
            EnvironmentFailed: An environment has raised an exception or hangs.
            Error: Another thread has failed.
            Interrupted: The node has to stop.
        """
        checked_at = time.monotonic()
        waited_s = 0.0
        calls = self._calls
        while True:
            try:
                while not self.step_reported:
                    self._receive()  # Other answers belong to requests that have timed out.
                self.step_reported = False
                self.busy = False
                return self._episodes
            except zmq.Again:
                self.check()
            now = time.monotonic()
            if calls == self._calls:
                # A longer gap means that the process was paused, and that doesn't count.
                waited_s += min(now - checked_at, 5 * POLL_INTERVAL_S)
            else:
                waited_s = 0.0
            checked_at = now
            calls = self._calls
            limit_s = max(self._limit_s, PATIENCE * self._longest_s)
            if waited_s > limit_s:
                raise EnvironmentFailed(
                    f"{self.name}: an environment has not returned from step or reset for "
                    f"{limit_s:g} s. If it is just slow, increase environment.timeout_s. With "
                    "--workers, a simulator that hangs is replaced."
                )

    def wrapper_states(self, limit_s: float) -> list[WrapperState]:
        """Returns each environment's wrapper state, such as the running means of a normaliser.

        It returns the last known states if the actor's thread doesn't answer within ``limit_s``
        seconds, or if worker processes are in the middle of a step.
        """
        if self.busy and self._uses_workers and self._environments is not None:
            return list(self._environments.recent_wrapper_states)
        deadline = time.monotonic() + limit_s
        answer = b""
        with suppress(zmq.Again):
            self.socket.send(_WRAPPER_STATES, zmq.DONTWAIT)
        while answer != _WRAPPER_STATES and not self._failed and time.monotonic() < deadline:
            with suppress(zmq.Again):
                answer = self._receive()
        return self._wrapper_states

    def set_args(self, args: Mapping[str, Any], kept: Sequence[str]) -> None:
        """Sets attributes of the environments at their next resets, and waits for confirmation.

        Args:
            args: All attributes that callbacks have set so far, by name.
            kept: The names in ``args`` to skip, because an earlier call has set them.

        Raises:
            ValueError: An environment has no such attribute.
            EnvironmentFailed: The actor's thread has not answered in time.
            Error: Another thread has failed.
            Interrupted: The node has to stop.
        """
        self.socket.send(_ARGS + json.dumps([args, kept]).encode(), zmq.DONTWAIT)
        deadline = time.monotonic() + self._limit_s
        answer = b""
        while not answer.startswith(_ARGS):
            with suppress(zmq.Again):
                answer = self._receive()
                continue
            self.check()
            if time.monotonic() > deadline:
                raise EnvironmentFailed(
                    f"{self.name}: setting attributes of an environment takes longer than "
                    f"{self._limit_s:g} s. If it is just slow, increase environment.timeout_s."
                )
        if error := answer.removeprefix(_ARGS).decode():
            raise ValueError(error)

    def set_checked_args(self, args: Mapping[str, Any], kept: Sequence[str]) -> None:
        """Sets the attributes ``args`` of the environments at their next resets, without waiting.

        Another actor's ``set_args`` must have confirmed that the attributes exist. ``kept`` has the
        names in ``args`` to skip, because an earlier call has set them.
        """
        with suppress(zmq.Again):  # The thread has failed, and the next wait reports that.
            self.socket.send(_CHECKED_ARGS + json.dumps([args, kept]).encode(), zmq.DONTWAIT)

    def check(self) -> None:
        """Raises the ``Error`` of any failed thread, or ``Interrupted`` if the node has to stop."""
        self._supervisor.raise_if_failed()
        if self._interrupted():
            raise Interrupted

    def request_stop(self) -> None:
        """Tells the actor's thread to end, without waiting for it."""
        self._worker.stopping.set()

    def join(self, limit_s: float) -> None:
        """Waits for the thread to end. Raises ``EnvironmentFailed`` after ``limit_s`` seconds."""
        try:
            self._worker.join(limit_s)
        finally:
            self.socket.close()

    def _receive(self) -> bytes:
        """Returns the next answer of the actor's thread. Raises ``zmq.Again`` if none comes soon.

        The empty answer to a step may precede the answer to a request, so it is noted for ``wait``.
        """
        answer: bytes = self.socket.recv()
        if not answer:
            self.step_reported = True
        return answer

    def _run(self, worker: Worker) -> None:
        """Runs the actor's thread: steps the environments on request until ``worker`` is stopped.

        ``Interrupted`` counts as a normal end.
        """
        with suppress(Interrupted):  # ``_count_call`` raises it to end the thread.
            self._serve(worker)

    def _serve(self, worker: Worker) -> None:
        """Creates and resets the environments, then handles the learner's requests until stopped.

        A request asks for a step, for the wrappers' state, or to set attributes.
        """
        start, stop = self.columns.start, self.columns.stop
        first_environment = start // self._rollout.spec.agents
        environments = self._environments = self._make(self._count_call)
        learner = sockets.thread_socket(self._address, bind=False, timeout_s=POLL_INTERVAL_S)
        try:
            if self._wrapper_states:
                environments.load_wrapper_states(self._wrapper_states)
            args_are_set = not self._args or not _try_set_args(environments, self._args)
            environments.reset(self._rollout.observation(0, start, stop))
            if not args_are_set:  # An attribute may exist only after a reset.
                environments.set_args(self._args)
            worker.ready()
            while not worker.stopping.is_set():
                try:
                    message = learner.recv()
                except zmq.Again:
                    continue
                if message == _WRAPPER_STATES:
                    self._keep_wrapper_states(environments)
                    learner.send(_WRAPPER_STATES, zmq.DONTWAIT)
                    continue
                if message.startswith(_ARGS):
                    args, kept = json.loads(message.removeprefix(_ARGS))
                    error = _try_set_args(environments, args, kept)
                    learner.send(_ARGS + error.encode(), zmq.DONTWAIT)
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
                weight = SMOOTHING if self.step_s else 1.0
                self.step_s += weight * (took_s - self.step_s)
                learner.send(b"", zmq.DONTWAIT)
        except Interrupted:
            raise
        except BaseException:
            self._keep_wrapper_states(environments)  # The last checkpoint needs this state.
            self._failed = True
            raise
        finally:
            learner.close()
            environments.close()

    def _keep_wrapper_states(self, environments: Environments) -> None:
        """Stores the current state of the wrappers for checkpoints. A failure is only logged."""
        try:
            self._wrapper_states = environments.wrapper_states()
        except Exception as error:  # A user's wrapper may raise anything.
            _log.warning(
                "%s: the checkpoint lacks what wrappers have learned: %s", self.name, error
            )

    def _count_call(self) -> None:
        """Records that an environment has returned from a call, which shows that it doesn't hang.

        Raises ``Interrupted`` if the thread has to end, so that it can end within a step, too.
        """
        if self._worker.stopping.is_set():
            raise Interrupted
        now = time.monotonic()
        self._longest_s = max(self._longest_s, now - self._called_at)
        self._called_at = now
        self._calls += 1


def _try_set_args(
    environments: Environments, args: Mapping[str, Any], kept: Sequence[str] = ()
) -> str:
    """Sets the attributes ``args`` of the environments, except those named in ``kept``.

    Returns "" on success, and the error message if an attribute doesn't exist.
    """
    try:
        environments.set_args(args, kept)
        return ""
    except UnsupportedEnvironment as error:
        return str(error)


def start_actors(actors: Sequence[Actor]) -> None:
    """Starts the actors' threads together, and waits until all have reset their environments."""
    for actor in actors:
        actor.launch()
    for actor in actors:
        actor.start()


def ready_actors(actors: Sequence[Actor], limit_s: float) -> list[Actor]:
    """Returns the ``actors`` whose environments have finished their current step.

    It waits at most ``limit_s`` seconds for the first one, so the list may be empty. Raises the
    ``Error`` of any failed thread, or ``Interrupted`` if the node has to stop.
    """
    actors[0].check()
    poller = zmq.Poller()
    for actor in actors:
        poller.register(actor.socket, zmq.POLLIN)
        if actor.step_reported:
            limit_s = 0.0
    answered = dict(poller.poll(round(1000 * limit_s)))
    return [actor for actor in actors if actor.step_reported or actor.socket in answered]


def set_args_of(actors: Sequence[Actor], args: Mapping[str, Any], kept: Sequence[str]) -> None:
    """Sets the attributes ``args`` on the environments of all ``actors``, at their next resets.

    ``kept`` has the names in ``args`` to skip, because an earlier call has set them. Only one actor
    has to confirm, an idle one if possible. Raises ValueError if an attribute doesn't exist.
    """
    first = min(actors, key=lambda actor: actor.busy, default=None)
    if first is not None:
        first.set_args(args, kept)
    for actor in actors:
        if actor is not first:
            actor.set_checked_args(args, kept)


def wrapper_states_of_actors(actors: Sequence[Actor], limit_s: float) -> list[WrapperState]:
    """Returns the wrapper states of all environments, waiting at most ``limit_s`` seconds."""
    deadline = time.monotonic() + limit_s
    return [
        state for actor in actors for state in actor.wrapper_states(deadline - time.monotonic())
    ]


def stop_actors(actors: Sequence[Actor]) -> bool:
    """Stops all actors, and returns whether they have ended within ``STOP_LIMIT_S``.

    The thread of an actor that hangs in its environments ends with the process.
    """
    for actor in actors:
        actor.request_stop()
    deadline = time.monotonic() + STOP_LIMIT_S
    all_ended = True
    for actor in actors:
        try:
            actor.join(max(0.0, deadline - time.monotonic()))
        except EnvironmentFailed as failed:
            _log.warning("%s; the process ends anyway", failed)
            all_ended = False
    return all_ended
