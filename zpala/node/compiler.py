"""Compiles the steps of acting and learning when that shortens the run.

Meanwhile, training continues with the plain (not compiled) steps. The learner only traces a step
(``rl/learning/tracing.py``). A child process compiles it, so the node answers peers and signals as
always, and never holds the compiler's memory. The libraries stay in a cache folder, which all nodes
and runs of the user on this machine share. A lock lets only one of them compile at a time.

With ``run.deterministic``, a step is compiled either before its first use or never, because the two
forms round differently.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from zpala.config.sections import NETWORK_NAMES, Config
from zpala.errors import Error, Interrupted
from zpala.rl.learning.algorithm import Executor, Fixed, Inputs, Outputs
from zpala.rl.learning.tracing import Arguments, Function, Program, Trace, build_library
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.registry import ALGORITHMS
from zpala.rl.spec import EnvironmentSpec
from zpala.system.cgroups import cpu_name
from zpala.system.child_process import ChildProcess
from zpala.system.memory import free_bytes
from zpala.system.threads import POLL_INTERVAL_S

CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
LOOK_UP_AFTER_S = 5.0  # training time before a node looks for libraries in the cache
# A node compiles only after this training time, because many runs with a large budget are only
# tried and then stopped.
COMPILE_AFTER_S = 30.0
# A step must take this share of the learner's time to be compiled. With less, the node mostly waits
# for its environments.
SHARE_MIN = 0.05
SAVED_SHARE = 0.7  # share of a plain step's time that compiling is assumed to save
COMPILE_COST_S = 30.0  # time that compiling must save to be worthwhile
COMPILE_LIMIT_S = 900.0  # timeout for compiling one step, including the wait for other nodes
COMPILE_BYTES = 1_500_000_000  # free memory that compiling needs

_log = logging.getLogger(__name__)


class CompileError(Exception):
    """A function for acting or learning can't be compiled. The message gives the reason."""


@dataclass(slots=True)
class _Step:
    """A function for acting or learning, with the state of its compilation for one input shape.

    Attributes:
        purpose: "acting" or "learning", for the log.
        function: The uncompiled function.
        inputs: The batch of its first call, as an example for tracing.
        fixed: The other tensors of that call, by name.
        plain_s: The total time of all calls of the uncompiled function.
        trace: The traced function, or None before it is traced.
        library: The path of the compiled ``trace`` in the cache. It is set together with ``trace``.
        compiled: The compiled function, or None before it is loaded.
    """

    purpose: str
    function: Function
    inputs: Arguments
    fixed: Fixed
    plain_s: float = 0.0
    trace: Trace | None = None
    library: Path = Path()
    compiled: Function | None = None


def build_compiler(
    config: Config, spec: EnvironmentSpec, flat: FlatParameters, interrupted: Callable[[], bool]
) -> Compiler | None:
    """Returns the object that compiles the algorithm's acting and learning to machine code.

    Returns None if the settings turn compiling off, or if the network runs on a GPU or takes
    images. ``interrupted`` returns true to end a wait for the compiler.
    """
    wanted = config.node.compile
    if wanted is False or (wanted == "auto" and config.run.deterministic):
        return None
    if flat.parameters.device.type != "cpu" or spec.images:
        if wanted is True:
            _log.info(
                "training continues without compiling its steps: only networks for vectors on the "
                "CPU gain by it"
            )
        return None
    return Compiler(config, flat, interrupted)


def _obstacle(config: Config) -> str | None:
    """Returns why this run's acting and learning can't be compiled, or None if they can.

    The user's own code is never compiled: a trace would miss everything in it but the arithmetic.
    """
    if config.algorithm.name not in ALGORITHMS:
        return "the algorithm is your own"
    if config.network.name not in NETWORK_NAMES:
        return "the network is your own"
    if config.network.lstm_size:
        return "the network has an LSTM"
    # PyTorch chooses its compiler in the same way.
    program = os.environ.get("CXX", "clang++" if sys.platform == "darwin" else "g++")
    if shutil.which(program) is None:
        return f"the C++ compiler {program} is not installed"
    return None


class Compiler(Executor):
    """Runs the algorithm's functions for acting and learning, and compiles them in the background.

    Each such function is called a step. It runs uncompiled until its compiled form is ready.
    After a failure, it compiles no further steps.

    Args:
        interrupted: Is polled while a deterministic run waits for the compiler. True ends the wait
            with ``Interrupted``.

    Raises:
        Error: In ``act`` or ``learn`` of a deterministic run, a compilation has failed.
    """

    def __init__(
        self, config: Config, flat: FlatParameters, interrupted: Callable[[], bool]
    ) -> None:
        super().__init__(flat.parameters.device)
        self._flat = flat
        self._obstacle = _obstacle(config)  # logged when the first step would be compiled
        self._interrupted = interrupted
        self._always = config.node.compile is True
        self._is_deterministic = config.run.deterministic
        self._may_end_early = bool(config.run.targets) or config.run.eval_patience is not None
        self._steps: dict[tuple[Any, ...], _Step] = {}
        self._job: _Job | None = None
        self._failed = False
        # The time of the first update, and the run's progress at that time.
        self._first_update: tuple[float, float] | None = None
        self._next_check_at = 0.0
        if self._always and self._obstacle is not None:
            self._give_up(self._obstacle)

    def act(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Chooses actions with ``function(inputs, fixed)``, in compiled form if it is ready."""
        if self.acting_batches_vary:  # Every batch size would need its own library.
            return self.run(function, inputs, fixed)
        return self._call("acting", function, inputs, fixed)

    def learn(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Computes gradients with ``function(inputs, fixed)``, in compiled form if it is ready."""
        return self._call("learning", function, inputs, fixed)

    def updated(self, progress: float, now: float) -> None:
        """Starts to compile acting or learning if that is worthwhile, and loads a finished result.

        Call it after every update.

        Args:
            progress: The used share of the run's budget, in [0, 1].
            now: The current time, in monotonic seconds.
        """
        if self._first_update is None:
            self._first_update = now, progress
        if now < self._next_check_at:
            return
        self._next_check_at = now + POLL_INTERVAL_S
        began, first_progress = self._first_update
        elapsed_s = now - began
        plain = [step for step in self._steps.values() if step.compiled is None]
        for step in sorted(plain, key=lambda step: step.plain_s, reverse=True):
            if self._job is not None:
                if step is self._job.step:
                    self._advance(step, may_compile=True)
            elif self._always:
                self._advance(step, may_compile=True)
            elif elapsed_s >= LOOK_UP_AFTER_S and step.plain_s >= SHARE_MIN * elapsed_s:
                gain_s = self._gain_s(step, progress - first_progress, 1.0 - progress)
                is_worthwhile = elapsed_s >= COMPILE_AFTER_S and gain_s > COMPILE_COST_S
                self._advance(step, may_compile=is_worthwhile)

    def close(self) -> None:
        """Ends the compilation that is under way, with all its processes."""
        if self._job is not None:
            self._job.close()
            self._job = None

    def _call(
        self,
        purpose: str,
        function: Callable[[Inputs, Fixed], Outputs],
        inputs: Inputs,
        fixed: Fixed,
    ) -> Outputs:
        """Returns ``function(inputs, fixed)``. It uses the compiled form if one is ready.

        Uncompiled calls are timed, to decide whether compiling is worthwhile. A deterministic run
        waits for the compilation at the first call. ``purpose`` is "acting" or "learning".
        """
        tensors = (*inputs, *fixed.values())
        key = (function, *[None if tensor is None else tensor.shape for tensor in tensors])
        step = self._steps.get(key)
        if step is None:
            step = self._steps[key] = _Step(purpose, function, inputs, fixed)
            if self._is_deterministic:
                self._wait_for(step)
        outputs: Outputs
        if step.compiled is not None:
            outputs = step.compiled(inputs, fixed)
        else:
            began = time.perf_counter()
            outputs = self.run(function, inputs, fixed)
            step.plain_s += time.perf_counter() - began
        return outputs

    def _gain_s(self, step: _Step, done: float, left: float) -> float:
        """Estimates the seconds that compiling the function ``step`` would save until the end.

        Args:
            done: The fraction of ``run.total_env_steps`` used since this process's first update.
            left: The fraction that remains.
        """
        if done <= 0.0:
            return 0.0
        future = left / done  # the remaining time, as a multiple of the time so far
        if self._may_end_early:
            future = min(future, 1.0)
        return SAVED_SHARE * step.plain_s * future

    def _wait_for(self, step: _Step) -> None:
        """Compiles the function ``step``, and blocks until it is loaded or compiling has failed.

        Raises ``Interrupted`` if the node has to stop.
        """
        while step.compiled is None and not self._failed:
            if self._interrupted():
                raise Interrupted
            self._advance(step, may_compile=True)
            time.sleep(POLL_INTERVAL_S)

    def _advance(self, step: _Step, may_compile: bool) -> None:
        """Moves the compilation of ``step`` forward, without waiting for the compiler.

        It traces the function, and loads its library if the cache has one. Otherwise it polls the
        running compilation, or starts one if ``may_compile`` is true.
        """
        if self._failed:
            return
        if self._obstacle is not None:
            if may_compile:
                self._give_up(self._obstacle)
            return
        try:
            if step.trace is None:
                step.trace = Trace(step.function, step.inputs, step.fixed, self._flat)
                step.library = _cache_folder() / f"{step.trace.digest(cpu_name())}.so"
            if step.library.exists():
                self.close()
                step.compiled = _load(step.trace, step.library)
                _log.info("the step of %s is compiled now", step.purpose)
            elif self._job is not None:
                self._job.poll()
            elif may_compile:
                _log.info(
                    "compiling the step of %s in another process, which takes about half a minute",
                    step.purpose,
                )
                self._job = _Job(step, step.trace.program)
        except Exception as error:  # PyTorch raises many types, and the plain step still works.
            # A deterministic run must stop: another attempt might compile, and give other results.
            if self._is_deterministic and step.trace is not None:
                raise Error(
                    f"node.compile: the step of {step.purpose} can't be compiled: "
                    f"{_first_line(error)}. With run.deterministic, plain steps can't replace it, "
                    "because they round differently. Try again, or start a run with node.compile "
                    "= false."
                ) from error
            self._give_up(_first_line(error))

    def _give_up(self, reason: str) -> None:
        """Ends the running compilation, prevents further ones, and logs the ``reason``."""
        self.close()
        self._failed = True
        _log.info("training continues without compiling its steps: %s", reason)


class _Job:
    """The compilation of one traced function to a shared library, in a child process.

    ``poll`` starts that process once no other node on this machine is compiling.
    """

    def __init__(self, step: _Step, program: Program) -> None:
        self.step = step
        self._program = program
        self._deadline = time.monotonic() + COMPILE_LIMIT_S
        self._child: ChildProcess | None = None
        self._stack = ExitStack()
        self._lock = self._stack.enter_context(step.library.with_name("lock").open("a"))
        # Unlock explicitly, because a forked copy of this process may keep the file open.
        self._stack.callback(fcntl.flock, self._lock, fcntl.LOCK_UN)

    def poll(self) -> None:
        """Starts the compiling process once the machine's lock is free, or checks it for failure.

        Raises CompileError or OSError if the library can't be built.
        """
        if time.monotonic() > self._deadline:
            raise CompileError(f"compiling takes longer than {COMPILE_LIMIT_S:g} s")
        if self._child is None:
            with suppress(BlockingIOError):
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._start()
        elif self._child.connection.poll() and not self.step.library.exists():
            try:
                reason = self._child.connection.recv()
            except EOFError:
                reason = "the compiling process was killed"
            raise CompileError(reason)

    def close(self) -> None:
        """Ends the compiling process and releases the lock."""
        self._stack.close()

    def _start(self) -> None:
        """Starts the compiling process. Raises CompileError if too little memory is free."""
        if free_bytes() < COMPILE_BYTES:
            raise CompileError(f"compiling needs {COMPILE_BYTES / 1e9:g} GB of free memory")
        library = self.step.library
        null = subprocess.DEVNULL
        variables = {CACHE_VARIABLE: str(library.parent)}
        self._child = self._stack.enter_context(
            ChildProcess(
                _build, self._program, library, stdout=null, stderr=null, variables=variables
            )
        )


def _build(connection: Connection, program: Program, library: Path) -> None:
    """Compiles the traced ``program`` to the shared library ``library``, in the child process.

    If that fails, it sends the error message to the parent over ``connection``.
    """
    try:
        build_library(program, library)
    except Exception as error:  # PyTorch raises many types.
        connection.send(_first_line(error))


def _load(trace: Trace, library: Path) -> Function:
    """Loads the compiled function of ``trace``. Deletes ``library`` and raises if that fails."""
    try:
        return trace.load(library)
    except RuntimeError:
        library.unlink(missing_ok=True)  # If it is damaged, the next run builds it again.
        raise


def _cache_folder() -> Path:
    """Returns this user's folder for compiled libraries, and creates it if necessary.

    Raises:
        CompileError: Another user could replace the libraries.
        OSError: The folder can't be created.
    """
    parent = Path(os.environ.get(CACHE_VARIABLE) or tempfile.gettempdir()).absolute()
    folder = parent / f"zpala-compiled-{os.getuid()}"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if folder.lstat().st_uid != os.getuid():
        raise CompileError(
            f"{folder} belongs to another user; set {CACHE_VARIABLE} to a folder of your own"
        )
    return folder


def _first_line(error: Exception) -> str:
    """Returns the first line of the error's message, or the name of its type if it has none."""
    return str(error).strip().partition("\n")[0] or type(error).__name__
