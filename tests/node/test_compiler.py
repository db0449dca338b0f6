"""Compiled steps: their results, the decision to compile, and what happens when compiling fails or is interrupted."""

import fcntl
import logging
import os
import runpy
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TextIO

import pytest
import torch
from torch import Tensor, nn

from tests.cases import slow_except
from tests.rl.learning.test_cuda_graphs import BOX, CASES, CPU, Case, agent_of, learn
from tests.rl.rollouts import spec
from tests.waiting import LIMIT_S
from zpala.config.precedence import load_config
from zpala.errors import Error, Interrupted
from zpala.node.loop import compiler as module
from zpala.node.loop.compiler import Compiler, build_compiler
from zpala.rl.algorithms.sac import SAC
from zpala.rl.learning import aot_compilation
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.aot_compilation import Function, Trace
from zpala.rl.learning.executor import Arguments, Executor, Fixed
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.system.cgroups import cpu_name
from zpala.system.child_process import MemoryRole, open_children

ALGORITHMS: dict[str, Case] = {
    "a2c": (*CASES["a2c"][:2], spec(), {"normalize_observations": True}, set()),
    "ppo": (*CASES["ppo"][:2], BOX, {}, set()),
    "nstep_q": CASES["nstep_q"],
    "dqn": CASES["dqn"],
    "sac delayed": (
        SAC,
        CASES["sac"][1].model_copy(update={"policy_delay": 2}),
        BOX,
        {"critic_layer_norm": True},
        set(),
    ),
}
FURTHER: dict[str, Case] = {"sac": CASES["sac"], "ppo squashed": CASES["ppo squashed"], "ppo discrete": CASES["ppo"]}
Call = tuple[Function, Arguments, Fixed]


class Replaying(Executor):
    """Traces every step once, and then runs only its recorded operations."""

    def __init__(self, flat: FlatParameters) -> None:
        super().__init__(CPU)
        self._flat = flat
        self.traces: dict[object, Trace] = {}

    def act(self, function: Any, inputs: Any, fixed: Fixed) -> Any:
        key = function, *[tensor is None for tensor in inputs]
        if key not in self.traces:
            self.traces[key] = Trace(function, inputs, fixed, self._flat)
        trace = self.traces[key]
        return trace.bind(lambda arguments: trace.program.graph(*arguments))(inputs, fixed)

    learn = act


@pytest.mark.parametrize("name", slow_except([*ALGORITHMS, *FURTHER], "ppo discrete", "sac"))
@pytest.mark.parametrize("frozen", [[], ["trunk"]])
def test_a_trace_follows_parameters_schedules_and_targets_through_several_updates(name: str, frozen: list[str]) -> None:
    case = {**ALGORITHMS, **FURTHER}[name]
    plain, traced = agent_of(case, CPU), agent_of(case, CPU)
    plain.network.freeze(frozen)
    traced.network.freeze(frozen)
    traced.executor = executor = Replaying(traced.flat)
    for expected, found in zip(learn(plain, case[2], CPU, 4), learn(traced, case[2], CPU, 4), strict=True):
        torch.testing.assert_close(found, expected, equal_nan=True)
    assert 2 <= len(executor.traces) <= 3


class Collecting(Executor):
    """Keeps the last call of every step."""

    def __init__(self) -> None:
        super().__init__(CPU)
        self.calls: dict[Function, Call] = {}

    def act(self, function: Any, inputs: Any, fixed: Fixed) -> Any:
        self.calls[function] = function, inputs, fixed
        return self.run(function, inputs, fixed)

    learn = act


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="needs g++")
def test_compiled_and_plain_steps_of_every_algorithm_agree(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """One library has all steps, because every library takes long.

    It stays in the user's cache, so only the first run compiles it.
    """
    monkeypatch.delenv("CXX")
    monkeypatch.setattr(aot_compilation, "OPERATIONS_MAX", 5_000)
    caplog.set_level(logging.INFO)
    masked = spec(num_actions=3).with_masks()
    masked_agent = agent_of((*CASES["nstep_q"][:2], masked, {}, set()), CPU)
    mask, observations = torch.tensor([[1, 0, 1], [0, 1, 0]], dtype=torch.uint8), torch.randn(2, 3)
    rows = torch.zeros((2, *masked.observation_shape), dtype=torch.uint8)
    assert masked.masked is not None
    rows[:, :12], rows[:, masked.masked.mask.offset :][:, :3] = observations.view(torch.uint8), mask
    calls: list[tuple[Algorithm, Call]] = [
        (masked_agent, (lambda inputs, _: masked_agent.network(*inputs), (rows,), {}))
    ]
    for case in ALGORITHMS.values():
        agent = agent_of(case, CPU)
        agent.executor = executor = Collecting()
        list(learn(agent, case[2], CPU, 4))
        calls += [(agent, call) for call in executor.calls.values()]
    assert len(calls) > 2 * len(ALGORITHMS)

    def all_steps(_: tuple[()], __: Fixed) -> tuple[Tensor, ...]:
        tensors: list[Tensor] = []
        for agent, (function, inputs, fixed) in calls:
            outputs = function(inputs, fixed)
            tensors += outputs if isinstance(outputs, tuple) else [outputs]
            tensors.append(agent.flat.gradients.clone())
        return tuple(tensors)

    with closing(compiler_of(compile=True, deterministic=True)) as compiler:
        with ExitStack() as stack:
            for agent, _ in calls:
                stack.enter_context(agent.flat.traced())
            compiler.learn(all_steps, (), {})
        assert "is compiled now" in caplog.text
        results = []
        for agent, _ in calls:
            agent.flat.parameters[agent.flat.trainable_from :].mul_(1.1)
        for executor_of_step in (Executor(CPU), compiler):
            for agent, _ in calls:
                agent.flat.gradients.fill_(7.0)
            results.append(
                [executor_of_step.learn(all_steps, (), {}), [agent.flat.gradients.clone() for agent, _ in calls]]
            )
    torch.testing.assert_close(results[1], results[0], rtol=1e-4, atol=1e-6)


# ---- the decision


def compiler_of(
    compile: object = "auto",
    deterministic: bool = False,
    interrupted: Callable[[], bool] = lambda: False,
    **settings: object,
) -> Compiler:
    config = load_config(None, {"node.compile": compile, "run.deterministic": deterministic, **settings})
    compiler = build_compiler(config, spec(), FlatParameters(nn.Linear(1, 1)), interrupted)
    assert compiler is not None
    return compiler


def doubled(inputs: tuple[Tensor], fixed: Fixed) -> Tensor:
    return 2.0 * inputs[0]


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Path:
    """An empty cache folder, and a program that passes for a C++ compiler."""
    caplog.set_level(logging.INFO)
    monkeypatch.setenv("CXX", "false")
    monkeypatch.setenv(module.CACHE_VARIABLE, str(tmp_path))
    monkeypatch.setattr(module, "COMPILE_BYTES", 0)
    return tmp_path / f"zpala-compiled-{os.getuid()}"


@pytest.mark.parametrize(
    ("elapsed_s", "step_s", "setting", "compiles"),
    [
        (40.0, 20.0, "auto", True),
        (20.0, 10.0, "auto", False),  # only tried
        (40.0, 1.0, "auto", False),  # a slow simulator
        (1.0, 0.001, True, True),
    ],
)
@pytest.mark.usefixtures("cache")
def test_a_step_is_compiled_if_it_takes_much_of_a_long_run(
    elapsed_s: float,
    step_s: float,
    setting: object,
    compiles: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(
        module, "time", SimpleNamespace(perf_counter=iter([0.0, step_s]).__next__, monotonic=time.monotonic)
    )
    with closing(compiler_of(setting)) as compiler:
        compiler.updated(100.0)
        compiler.learn(doubled, (torch.ones(2),), {})
        compiler.updated(100.0 + elapsed_s)
    assert ("compiling the step of learning" in caplog.text) is compiles


@pytest.mark.slow
@pytest.mark.usefixtures("cache")
def test_compiling_does_not_count_for_the_memory_limit() -> None:
    with closing(compiler_of(compile=True)) as compiler:
        compiler.learn(doubled, (torch.ones(2),), {})
        for now in (1.0, 100.0):
            compiler.updated(now)
        assert [child.memory_role for child in open_children()] == [MemoryRole.IGNORED]


def test_a_deterministic_run_does_not_decide_by_time() -> None:
    config = load_config(None, {"run.deterministic": True})
    assert build_compiler(config, spec(), FlatParameters(nn.Linear(1, 1)), lambda: False) is None


def test_acting_on_batches_of_varying_size_is_not_compiled(cache: Path) -> None:
    with closing(compiler_of(compile=True)) as compiler:
        compiler.acting_batches_vary = True
        compiler.act(doubled, (torch.ones(2),), {})
        compiler.updated(1.0)
    assert not cache.exists()


# ---- failures


@pytest.mark.parametrize(
    ("program", "settings", "function", "reason"),
    [
        ("missing++", {}, doubled, "the C++ compiler missing++ is not installed"),
        ("false", {"network.name": "examples/custom_network.py:Net"}, doubled, "the network is your own"),
        ("false", {"algorithm.name": "examples/custom_algorithm.py:Reinforce"}, doubled, "the algorithm is your own"),
        ("false", {"network.lstm_size": 8}, doubled, "the network has an LSTM"),
        ("false", {}, lambda inputs, _: inputs[0] * inputs[0].sum().item(), "reads the value of a tensor"),
    ],
)
@pytest.mark.usefixtures("cache")
def test_one_line_says_why_steps_stay_plain(
    program: str,
    settings: dict[str, Any],
    function: Function,
    reason: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setenv("CXX", program)
    with closing(compiler_of(compile=True, **settings)) as compiler:
        for update in range(3):
            assert compiler.learn(function, (torch.ones(2),), {}).tolist() == [2.0, 2.0]
            compiler.updated(update + 1.0)
    (line,) = caplog.messages
    assert reason in line


@pytest.mark.parametrize("name", ["torch.utils._python_dispatch", "_aoti"])
def test_steps_stay_plain_if_pytorch_lacks_a_private_name_for_tracing_or_loading(
    name: str, cache: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    inputs = (torch.ones(2),)
    cache.mkdir()
    (cache / f"{Trace(doubled, inputs, {}, FlatParameters(nn.Linear(1, 1))).digest(cpu_name())}.so").touch()
    if name == "_aoti":
        monkeypatch.delattr(torch._C, name)
    else:
        monkeypatch.setitem(sys.modules, name, None)
        monkeypatch.delitem(sys.modules, aot_compilation.__name__)
        runpy.run_path(module.__file__)  # Importing the compiler doesn't need the name.
    with closing(compiler_of(compile=True)) as compiler:
        for update in range(2):
            assert compiler.learn(doubled, inputs, {}).tolist() == [2.0, 2.0]
            compiler.updated(update + 1.0)
    (line,) = caplog.messages
    assert "without compiling" in line
    assert name in line


def test_the_compiling_process_reports_that_pytorch_lacks_its_compiler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = Trace(doubled, (torch.ones(2),), {}, FlatParameters(nn.Linear(1, 1))).program
    monkeypatch.setitem(sys.modules, "torch._inductor", None)
    parent, child = Pipe()
    with parent, child:
        module._build(child, program, tmp_path / "step.so")
        assert "torch._inductor" in parent.recv()


def test_a_damaged_library_is_removed(cache: Path, caplog: pytest.LogCaptureFixture) -> None:
    inputs = (torch.ones(2),)
    library = cache / f"{Trace(doubled, inputs, {}, FlatParameters(nn.Linear(1, 1))).digest(cpu_name())}.so"
    cache.mkdir()
    library.write_text("damaged")
    with closing(compiler_of(compile=True)) as compiler:
        compiler.learn(doubled, inputs, {})
        compiler.updated(1.0)
        assert compiler.learn(doubled, inputs, {}).tolist() == [2.0, 2.0]
    assert "without compiling" in caplog.text
    assert not library.exists()


def test_a_deterministic_run_waits_for_a_node_that_compiles_and_then_fails(
    cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "COMPILE_LIMIT_S", 0.15)
    monkeypatch.setattr(module, "ChildProcess", None)
    cache.mkdir()
    with (cache / "lock").open("w") as lock, closing(compiler_of(compile=True, deterministic=True)) as compiler:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(Error, match=r"compiling takes longer than 0\.15 s"):
            compiler.learn(doubled, (torch.ones(2),), {})


def hang_in_a_program(connection: Connection, program: object, library: Path) -> None:
    """Replaces the compiling process. The program that it starts holds a lock for as long as it lives."""
    with library.with_name("alive").open("w") as alive:
        fcntl.flock(alive, fcntl.LOCK_EX)
        sleeper = subprocess.Popen(["sleep", "1000"], stdout=alive)
    library.with_name("started").touch()
    sleeper.wait()


@pytest.mark.slow
def test_an_interruption_ends_the_wait_and_the_programs_of_the_compiler(
    cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_build", hang_in_a_program)
    compiler = compiler_of(compile=True, deterministic=True, interrupted=(cache / "started").exists)
    with closing(compiler), pytest.raises(Interrupted):
        compiler.learn(doubled, (torch.ones(2),), {})
    deadline = time.monotonic() + LIMIT_S
    with (cache / "alive").open() as alive:
        while not try_to_lock(alive):
            assert time.monotonic() < deadline, "the program still runs"
            time.sleep(0.01)


def try_to_lock(file: TextIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
