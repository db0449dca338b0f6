"""Compiles the algorithm's acting and learning functions (*steps*) in a long run, if they take much of its time.

Meanwhile, training continues with the plain (eager) steps. A step's compiled form is a shared library. The learner only
traces a step (``rl/learning/aot_compilation.py``). A child process compiles the trace, so the node stays responsive to
peers and signals, and never allocates the compiler's memory. The compiled libraries stay in a cache folder, which all
nodes and runs of the user on this machine share. A file lock lets only one node compile at a time.

With ``run.deterministic``, a step is compiled either before its first use or never, because the two
forms round differently.
"""

from __future__ import annotations

import fcntl
import logging
import multiprocessing
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zpala.config.sections import Config
from zpala.errors import Error, Interrupted
from zpala.rl.algorithm_lookup import own_methods
from zpala.rl.learning.executor import Arguments, Executor, Fixed, Recordable
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.settings import NETWORK_NAMES
from zpala.rl.spec import EnvironmentSpec
from zpala.system.cgroups import cpu_name
from zpala.system.child_process import ChildProcess, MemoryRole
from zpala.system.memory import free_bytes
from zpala.system.threads import POLL_INTERVAL_S

if TYPE_CHECKING:  # It imports private names of PyTorch, whose absence must not stop a node.
    from zpala.rl.learning.aot_compilation import Function, Trace, TracedGraph

CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
LOOK_UP_AFTER_S = 5.0  # training time before a node looks for libraries in the cache
# A node compiles only after this training time, because many runs with a large budget are only
# tried and then stopped.
COMPILE_AFTER_S = 30.0
# A step must take this share of the learner's time to be compiled. With less, the node mostly waits
# for its environments.
SHARE_MIN = 0.05
COMPILE_LIMIT_S = 900.0  # timeout for compiling one step, including the wait for other nodes
COMPILE_BYTES = 1_500_000_000  # free memory that compiling needs

_log = logging.getLogger(__name__)


class CompileError(Exception):
    """A function for acting or learning can't be compiled. The message gives the reason."""


@dataclass(slots=True)
class _Step:
    """A function for acting or learning, with the state of its compilation for one input shape."""

    purpose: str  # "acting" or "learning", for the log
    function: Function
    inputs: Arguments  # The arguments of the first call are the example for tracing.
    fixed: Fixed
    plain_s: float = 0.0  # the total time of all plain calls
    trace: Trace | None = None
    library: Path = Path()  # the place in the cache, which is set together with ``trace``
    compiled: Function | None = None


def build_compiler(
    config: Config, spec: EnvironmentSpec, flat: FlatParameters, interrupted: Callable[[], bool]
) -> Compiler | None:
    """Returns a ``Compiler`` for the CPU, or None if the settings turn it off or the observations are images."""
    wanted = config.node.compile
    if wanted is False or (wanted == "auto" and config.run.deterministic):
        return None
    if spec.images:
        if wanted is True:
            _log.info("training continues without compiling its steps: only networks for vectors on the CPU gain by it")
        return None
    return Compiler(config, flat, interrupted)


def _obstacle(config: Config) -> str | None:
    """Returns why this run's acting and learning can't be compiled, or None if they can.

    The user's own code is never compiled: a trace would miss everything in it but the arithmetic.
    """
    if own_methods(config.algorithm.name):
        return "the algorithm is your own"
    if config.network.name not in NETWORK_NAMES:
        return "the network is your own"
    if config.network.lstm_size:
        return "the network has an LSTM"
    # PyTorch chooses its compiler in the same way.
    program = os.environ.get("CXX", "g++")
    if shutil.which(program) is None:
        return f"the C++ compiler {program} is not installed"
    return None


class Compiler(Executor):
    """Runs the algorithm's acting and learning functions (*steps*), and compiles them in the background.

    A step runs eagerly until its compiled form is ready. After a failure, no further steps are compiled. In a
    deterministic run, ``act`` and ``learn`` block until the step is compiled instead. They then raise Error if
    compiling fails, and Interrupted once ``interrupted()`` is true.
    """

    def __init__(self, config: Config, flat: FlatParameters, interrupted: Callable[[], bool]) -> None:
        super().__init__(flat.parameters.device)
        self._flat = flat
        self._obstacle = _obstacle(config)  # logged when the first step would be compiled
        self._interrupted = interrupted
        self._always = config.node.compile is True
        self._is_deterministic = config.run.deterministic
        self._steps: dict[tuple[Any, ...], _Step] = {}
        self._job: _Job | None = None
        self._failed = False
        self._first_update_at: float | None = None
        self._next_check_at = 0.0
        if self._always and self._obstacle is not None:
            self._give_up(self._obstacle)

    def act[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        if self.acting_batches_vary:  # Every batch size would need its own library.
            return self.run(function, inputs, fixed)
        return self._call("acting", function, inputs, fixed)

    def learn[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        return self._call("learning", function, inputs, fixed)

    def updated(self, now: float) -> None:
        """Starts compiling a time-consuming function, or loads a compiled one. Call it after every learning update."""
        if self._first_update_at is None:
            self._first_update_at = now
        if now < self._next_check_at:
            return
        self._next_check_at = now + POLL_INTERVAL_S
        elapsed_s = now - self._first_update_at
        plain = [step for step in self._steps.values() if step.compiled is None]
        for step in sorted(plain, key=lambda step: step.plain_s, reverse=True):
            if self._job is not None:
                if step is self._job.step:
                    self._advance(step, may_compile=True)
            elif self._always:
                self._advance(step, may_compile=True)
            elif elapsed_s >= LOOK_UP_AFTER_S and step.plain_s >= SHARE_MIN * elapsed_s:
                self._advance(step, may_compile=elapsed_s >= COMPILE_AFTER_S)

    def close(self) -> None:
        """Ends the compilation that is under way, with all its processes."""
        if self._job is not None:
            self._job.close()
            self._job = None

    def _call[Inputs: Arguments, Outputs](
        self, purpose: str, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        """Calls the compiled form of ``function`` if it is ready, or else runs it eagerly and measures the time.

        ``purpose`` is "acting" or "learning". ``Executor.run`` describes the other arguments.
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

    def _wait_for(self, step: _Step) -> None:
        """Blocks until the function ``step`` is compiled and loaded, or compiling has failed."""
        while step.compiled is None and not self._failed:
            if self._interrupted():
                raise Interrupted
            self._advance(step, may_compile=True)
            time.sleep(POLL_INTERVAL_S)

    def _advance(self, step: _Step, may_compile: bool) -> None:
        """Advances the compilation of ``step`` without blocking.

        It traces the function, and loads its shared library if the cache has one. Otherwise it polls the compile job,
        or starts one if ``may_compile``.
        """
        if self._failed:
            return
        if self._obstacle is not None:
            if may_compile:
                self._give_up(self._obstacle)
            return
        try:
            if step.trace is None:
                from zpala.rl.learning.aot_compilation import Trace

                step.trace = Trace(step.function, step.inputs, step.fixed, self._flat)
                step.library = _cache_folder() / f"{step.trace.digest(cpu_name())}.so"
            if step.library.exists():
                self.close()
                step.compiled = _load(step.trace, step.library)
                _log.info("the step of %s is compiled now", step.purpose)
            elif self._job is not None:
                self._job.poll()
            elif may_compile:
                _log.info("compiling the step of %s in another process, which takes about half a minute", step.purpose)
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
        self.close()
        self._failed = True
        _log.info("training continues without compiling its steps: %s", reason)


class _Job:
    """The compilation of one function in a child process. A file lock allows only one such job at a time."""

    def __init__(self, step: _Step, program: TracedGraph) -> None:
        self.step = step
        self._program = program
        self._deadline = time.monotonic() + COMPILE_LIMIT_S
        self._child: ChildProcess | None = None
        self._stack = ExitStack()
        self._lock = self._stack.enter_context(step.library.with_name("lock").open("a"))
        # Unlock explicitly, because a forked copy of this process may keep the file open.
        self._stack.callback(fcntl.flock, self._lock, fcntl.LOCK_UN)

    def poll(self) -> None:
        """Starts the compiling process once the file lock is free. Raises CompileError or OSError on failure."""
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
        if free_bytes() < COMPILE_BYTES:
            raise CompileError(f"compiling needs {COMPILE_BYTES / 1e9:g} GB of free memory")
        library = self.step.library
        null = subprocess.DEVNULL
        variables = {CACHE_VARIABLE: str(library.parent)}
        self._child = self._stack.enter_context(
            ChildProcess(_build, self._program, library, stdout=null, stderr=null, variables=variables)
        )
        self._child.memory_role = MemoryRole.IGNORED  # A brief optimisation must not end the run.


def _build(connection: Connection, program: TracedGraph, library: Path) -> None:
    """Runs in the child process: compiles ``program`` into ``library``, or sends the parent the reason why it can't."""
    # PyTorch creates a lock of tqdm. With any other start method, Python warns of its leak if this process is killed.
    multiprocessing.set_start_method("fork", force=True)
    try:
        from zpala.rl.learning.aot_compilation import build_library

        build_library(program, library)
    except Exception as error:  # PyTorch raises many types.
        connection.send(_first_line(error))


def _load(trace: Trace, library: Path) -> Function:
    try:
        return trace.load(library)
    except RuntimeError:
        library.unlink(missing_ok=True)  # If it is damaged, the next run builds it again.
        raise


def _cache_folder() -> Path:
    """Returns this user's cache folder for compiled libraries. Raises CompileError if another user owns it."""
    parent = Path(os.environ.get(CACHE_VARIABLE) or tempfile.gettempdir()).absolute()
    folder = parent / f"zpala-compiled-{os.getuid()}"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if folder.lstat().st_uid != os.getuid():
        raise CompileError(f"{folder} belongs to another user; set {CACHE_VARIABLE} to a folder of your own")
    return folder


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__
