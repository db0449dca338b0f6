"""Actor threads. Each runs some environment instances, either directly or in a worker process.

The pool gives an actor a request and its slots of the rollout, and wakes it over an inproc socket. From then on,
only the actor may access these slots, until it answers on the socket. So the rollout needs no lock.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import zmq

from zpala.environments.stepping.crashes import Crash
from zpala.environments.stepping.runner import EnvRunner, RunnerReply, RunnerRequest, RunnerSpec
from zpala.environments.stepping.timeouts import CallKind, CallTimeouts
from zpala.environments.stepping.worker import WorkerLost, WorkerProcess
from zpala.rl.rollout import StepRow
from zpala.system.threads import POLL_INTERVAL_S
from zpala.system.tuning import flush_denormals
from zpala.transport import sockets

_socket_numbers = itertools.count()


class ActiveCall(NamedTuple):
    """The call that an actor is making, and the time at which it began."""

    simulator: int
    call: CallKind
    since: float


class Actor:
    """A thread that carries out the pool's requests, one at a time."""

    def __init__(self, job: RunnerSpec, in_worker: bool, limits: CallTimeouts) -> None:
        self.active_call: ActiveCall | None = None  # Only the actor's thread writes it.
        self.limits = limits
        self._job = job
        self._runner = None if in_worker else EnvRunner(job, self._announce)
        self._worker: WorkerProcess | None = None
        self._needs_new_worker = False
        self._work: tuple[RunnerRequest, StepRow | None]
        self._result: RunnerReply | BaseException
        self._abandoned: tuple[ActiveCall, str] | None = None  # an abandoned call, and the reason
        self._is_stopping = False
        self._has_replied = False
        address = f"inproc://actor-{next(_socket_numbers)}"
        # Both ends are created here, because a send fails until the other end is connected.
        self._thread_socket = sockets.thread_socket(address, bind=True, timeout_s=POLL_INTERVAL_S)
        self.socket = sockets.thread_socket(address, bind=False, timeout_s=POLL_INTERVAL_S)
        self._thread = threading.Thread(target=self._run, name="actor", daemon=True)
        self._thread.start()

    # ---- in the pool's thread --------------------------------------------------------------------

    def send(self, request: RunnerRequest, row: StepRow | None) -> None:
        """Starts the work, and returns at once."""
        self._work = (request, row)
        self.socket.send(b"", zmq.DONTWAIT)

    def wait_for_reply(self) -> bool:
        """Waits at most ``POLL_INTERVAL_S`` seconds. If it returns True, call ``take_reply``."""
        try:
            self.socket.recv()
        except zmq.Again:
            return False
        self._has_replied = True
        return True

    def take_reply(self) -> RunnerReply:
        """Returns the reply. Call it only after ``ActorRuntime.answered`` has returned this actor."""
        if not self._has_replied:
            self.socket.recv()
        self._has_replied = False
        if isinstance(self._result, BaseException):
            raise self._result
        return self._result

    def abandon(self, active_call: ActiveCall, problem: str) -> None:
        """Abandons a worker's call, which the reply then reports as a crash with ``problem``."""
        self._abandoned = (active_call, problem)

    def stop(self) -> None:
        """Tells the thread to close its environment instances and to end. A worker's call is interrupted."""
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
                    self._serve()
                    pool.send(b"", zmq.DONTWAIT)
        if self._runner is not None:
            self._runner.close()
        self._close_worker()

    def _serve(self) -> None:
        if self._is_stopping:
            return
        request, row = self._work
        try:
            if self._runner is None:
                self._result = self._serve_in_worker(request, row)
            else:
                self._result = RunnerReply.empty(self._job)
                self._runner.serve(request, row, self._result)
        except BaseException as error:  # This is not an instance's crash, so the pool re-raises it.
            self._result = error
        self._end_call()

    def _serve_in_worker(self, request: RunnerRequest, row: StepRow | None) -> RunnerReply:
        if self._needs_new_worker:
            self._close_worker()
        if request.starts:
            self._announce(request.starts[0].simulator, CallKind.SPAWN)
        elif request.steps:
            self._announce(request.steps[0], CallKind.STEP)
        else:
            self._announce(0, CallKind.INSPECT)
        if self._worker is None:
            try:
                self._worker = WorkerProcess(self._job, self._announce, self._is_abandoned)
            except (ConnectionError, EOFError):  # The new process or the fork server was killed.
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
        """Ends the current call, whose worker is gone, and returns its crash."""
        active_call = self.active_call
        assert active_call is not None  # noqa: S101
        self.active_call = None  # A lost call's duration must not raise the adaptive timeouts.
        crash = Crash(active_call.simulator, active_call.call, problem, ended_worker=True)
        if self._abandoned is not None and self._abandoned[0] is active_call:
            return replace(crash, problem=self._abandoned[1], is_timeout=True)
        return crash

    def _close_worker(self) -> None:
        if self._worker is not None:
            self.active_call = ActiveCall(0, CallKind.CLOSE, time.monotonic())
            self._worker.close()
            self._worker = self.active_call = None
            self._needs_new_worker = False

    def _is_abandoned(self) -> bool:
        active_call = self.active_call
        if self._is_stopping and active_call is not None and active_call.call is not CallKind.CLOSE:
            return True
        return self._abandoned is not None and self._abandoned[0] is active_call

    def _announce(self, simulator: int, call: CallKind) -> None:
        now = self._end_call()
        if self._is_stopping and call is not CallKind.CLOSE:
            raise KeyboardInterrupt  # The runner doesn't catch it, so the remaining calls are skipped.
        self.active_call = ActiveCall(simulator, call, now)

    def _end_call(self) -> float:
        now = time.monotonic()
        if self.active_call is not None:
            self.limits.returned(self.active_call.call, now - self.active_call.since)
            self.active_call = None
        return now


class ActorRuntime:
    """The pool's access to time and to actors. A test replaces it with a simulation."""

    def now(self) -> float:
        return time.monotonic()

    def actor(self, job: RunnerSpec, in_worker: bool, limits: CallTimeouts) -> Actor:
        return Actor(job, in_worker, limits)

    def answered(self, actors: Sequence[Actor], wait_s: float) -> list[Actor]:
        """Waits at most ``wait_s`` seconds for a reply, and returns the actors that have one."""
        if not actors:
            time.sleep(wait_s)
            return []
        if len(actors) == 1 and wait_s == POLL_INTERVAL_S:  # This saves several system calls.
            return list(actors) if actors[0].wait_for_reply() else []
        polled = [(actor.socket, zmq.POLLIN) for actor in actors]
        readable = dict(zmq.zmq_poll(polled, round(1000 * wait_s)))
        return [actor for actor in actors if actor.socket in readable]
