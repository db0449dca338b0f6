"""Actor threads. Each runs some environment instances, either directly or in a worker process.

The pool gives an actor a request and its slots (columns) of the rollout, and wakes it over an inproc socket. Only
the actor may then access these slots, until it answers on the socket. So the rollout needs no lock. In place of a
request, an actor may get a *task*: a function that makes many steps, and chooses their actions.
"""

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import zmq

from zpala.environments.stepping.crashes import Crash
from zpala.environments.stepping.env_runner import EnvRunner, RunnerReply, RunnerRequest, RunnerSpec
from zpala.environments.stepping.timeouts import EnvCallKind, EnvCallTimeouts
from zpala.environments.stepping.worker import WorkerLost, WorkerProcess
from zpala.rl.step_outputs import EnvStepOutputs
from zpala.system.process_tuning import flush_denormals
from zpala.system.threads import POLL_INTERVAL_S
from zpala.transport import sockets

_socket_numbers = itertools.count()


class ActiveEnvCall(NamedTuple):
    """The environment call (such as a step or reset) that an actor is making, and its start time."""

    simulator: int
    call: EnvCallKind
    since: float


class ActorThread:
    """A thread that starts and steps some of the pool's environments, directly or through a worker process.

    It serves its requests and tasks in order, and answers each one.
    """

    def __init__(self, job: RunnerSpec, in_worker: bool, limits: EnvCallTimeouts) -> None:
        self.active_call: ActiveEnvCall | None = None  # Only the actor's thread writes it.
        self.limits = limits
        self._job = job
        self._runner = None if in_worker else EnvRunner(job, self._announce)
        self._worker: WorkerProcess | None = None
        self._needs_new_worker = False
        self._tasks: deque[Callable[[], object]] = deque()
        self._results: deque[object] = deque()
        self._abandoned: tuple[ActiveEnvCall, str] | None = None  # an abandoned call, and the reason
        self._is_stopping = False
        self._has_replied = False
        address = f"inproc://actor-{next(_socket_numbers)}"
        # Both ends are created here, because a send fails until the other end is connected.
        self._thread_socket = sockets.thread_socket(address, bind=True, timeout_s=POLL_INTERVAL_S)
        self.socket = sockets.thread_socket(address, bind=False, timeout_s=POLL_INTERVAL_S)
        self._thread = threading.Thread(target=self._run, name="actor", daemon=True)
        self._thread.start()

    # ---- in the pool's thread --------------------------------------------------------------------

    def send(self, request: RunnerRequest, row: EnvStepOutputs | None) -> None:
        """Passes ``request`` to the actor's thread without blocking. The thread writes step results into ``row``."""
        self.delegate(partial(self.serve, request, row))

    def delegate(self, task: Callable[[], object]) -> None:
        """Queues ``task`` for the actor's thread. Its result is the reply."""
        self._tasks.append(task)
        self.socket.send(b"", zmq.DONTWAIT)

    def wait_for_reply(self) -> bool:
        """Waits at most ``POLL_INTERVAL_S`` seconds, and returns whether a reply is ready for ``take_reply``."""
        try:
            self.socket.recv()
        except zmq.Again:
            return False
        self._has_replied = True
        return True

    def take_reply(self) -> Any:
        """Returns the actor thread's reply. Call it only after ``ActorRuntime.answered`` has returned this actor."""
        if not self._has_replied:
            self.socket.recv()
        self._has_replied = False
        if isinstance(result := self._results.popleft(), BaseException):
            raise result
        return result

    def abandon(self, active_call: ActiveEnvCall, problem: str) -> None:
        """Aborts the wait for a worker's environment call. The reply then reports a crash with message ``problem``."""
        self._abandoned = (active_call, problem)

    def stop(self) -> None:
        """Tells the actor's thread to close its environment instances and exit.

        An environment call that is running in a worker process is interrupted.
        """
        if not self._is_stopping:
            self._is_stopping = True
            with suppress(zmq.Again):
                self.socket.send(b"", zmq.DONTWAIT)
            self.socket.close()

    def has_ended(self, wait_s: float) -> bool:
        self._thread.join(wait_s)
        return not self._thread.is_alive()

    # ---- in the actor's thread -------------------------------------------------------------------

    def _run(self) -> None:
        flush_denormals()
        with self._thread_socket as pool:
            while not self._is_stopping:
                with suppress(zmq.Again):
                    pool.recv()
                    self._run_task()
                    pool.send(b"", zmq.DONTWAIT)
        if self._runner is not None:
            self._runner.close()
        self._close_worker()

    def _run_task(self) -> None:
        if self._is_stopping:
            return
        try:
            self._results.append(self._tasks.popleft()())
        except BaseException as error:  # This is not an instance's crash, so the pool re-raises it.
            self._results.append(error)

    def serve(self, request: RunnerRequest, row: EnvStepOutputs | None) -> RunnerReply:
        try:
            if self._runner is None:
                return self._serve_in_worker(request, row)
            reply = RunnerReply.empty(self._job)
            self._runner.serve(request, row, reply)
            return reply
        finally:
            self._end_call()

    def pause(self) -> None:
        """Sleeps briefly within a task, or ends the task if the actor has to stop."""
        if self._is_stopping:
            raise KeyboardInterrupt
        time.sleep(POLL_INTERVAL_S)

    def _serve_in_worker(self, request: RunnerRequest, row: EnvStepOutputs | None) -> RunnerReply:
        if self._needs_new_worker:
            self._close_worker()
        if request.starts:
            self._announce(request.starts[0].simulator, EnvCallKind.SPAWN)
        elif request.steps:
            self._announce(request.steps[0], EnvCallKind.STEP)
        else:
            self._announce(0, EnvCallKind.INSPECT)
        if self._worker is None:
            try:
                self._worker = WorkerProcess(self._job, self._announce, self._is_abandoned)
            except ConnectionError, EOFError:  # The new process or the fork server was killed.
                return replace(
                    RunnerReply.empty(self._job), crashes=[self._loss("its worker ended while it was starting")]
                )
        try:
            self._worker.serve(request, row)
        except WorkerLost as lost:
            self._worker.reply.crashes.append(self._loss(str(lost)))
        # A worker with only one instance is replaced after any crash, because a new process clears all state.
        self._needs_new_worker = any(
            crash.ended_worker or self._job.simulators == 1 for crash in self._worker.reply.crashes
        )
        return self._worker.reply

    def _loss(self, problem: str) -> Crash:
        """Returns a ``Crash`` for the environment call in progress, whose worker process has died or timed out.

        It also clears ``active_call``.
        """
        active_call = self.active_call
        assert active_call is not None  # noqa: S101
        self.active_call = None  # A lost call's duration must not raise the adaptive timeouts.
        crash = Crash(active_call.simulator, active_call.call, problem, ended_worker=True)
        if self._abandoned is not None and self._abandoned[0] is active_call:
            return replace(crash, problem=self._abandoned[1], is_timeout=True)
        if self._worker is not None and self._worker.kill_reason:  # The current action is not at fault.
            return replace(crash, problem=f"its worker was killed, because {self._worker.kill_reason}", culprits=())
        return crash

    def _close_worker(self) -> None:
        if self._worker is not None:
            self.active_call = ActiveEnvCall(0, EnvCallKind.CLOSE, time.monotonic())
            self._worker.close()
            self._worker = self.active_call = None
            self._needs_new_worker = False

    def _is_abandoned(self) -> bool:
        active_call = self.active_call
        if self._is_stopping and active_call is not None and active_call.call is not EnvCallKind.CLOSE:
            return True
        return self._abandoned is not None and self._abandoned[0] is active_call

    def _announce(self, simulator: int, call: EnvCallKind) -> None:
        now = self._end_call()
        if self._is_stopping and call is not EnvCallKind.CLOSE:
            raise KeyboardInterrupt  # The runner doesn't catch it, so the remaining calls are skipped.
        self.active_call = ActiveEnvCall(simulator, call, now)

    def _end_call(self) -> float:
        now = time.monotonic()
        if self.active_call is not None:
            self.limits.returned(self.active_call.call, now - self.active_call.since)
            self.active_call = None
        return now


class ActorRuntime:
    """Reads the clock, creates actor threads and polls them for the pool. Tests replace it with a simulation."""

    def now(self) -> float:
        return time.monotonic()

    def actor(self, job: RunnerSpec, in_worker: bool, limits: EnvCallTimeouts) -> ActorThread:
        return ActorThread(job, in_worker, limits)

    def answered(self, actors: Sequence[ActorThread], wait_s: float) -> list[ActorThread]:
        """Waits at most ``wait_s`` seconds for a reply, and returns the actors that have one."""
        if not actors:
            time.sleep(wait_s)
            return []
        if len(actors) == 1 and wait_s == POLL_INTERVAL_S:  # This saves several system calls.
            return list(actors) if actors[0].wait_for_reply() else []
        polled = [(actor.socket, zmq.POLLIN) for actor in actors]
        readable = dict(zmq.zmq_poll(polled, round(1000 * wait_s)))
        return [actor for actor in actors if actor.socket in readable]
