"""Compiles a function of an ``Executor`` into a shared library, with PyTorch's AOTInductor.

``Trace`` records the operations of one call, including the backward pass. ``build_library``
compiles them ahead of time, usually in another process.

The library has no tensors of its own. The parameters and all other tensors that the function reads
are its arguments, so it fits every node and run with the same shapes. A call of the library runs no
Python between the operations. With a small network, Python's overhead would take most of the time.

This module uses private APIs of PyTorch. So ``node/loop/compiler.py`` falls back to eager execution if importing or
calling it raises any exception.
"""

import hashlib
import operator
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.fx.node import map_aggregate
from torch.utils._python_dispatch import TorchDispatchMode

from zpala.rl.learning.executor import Arguments, Fixed, same_tuple_type
from zpala.rl.models.flat_parameters import FlatParameters

# A loop over a long rollout has more operations than this, and would take many minutes to compile.
OPERATIONS_MAX = 1_500
_UNTRACEABLE = {torch.Tag.data_dependent_output, torch.Tag.nondeterministic_seeded}
_OPTIONS = {
    "cpp.threads": 1,
    "compile_threads": 1,  # starts no pool of processes
    # The wrapper code only calls the kernels, so it needs no optimisation.
    "aot_inductor.compile_wrapper_opt_level": "O0",
    # Precompiled headers would leave 280 MB in the folder for temporary files.
    "aot_inductor.precompile_headers": False,
}

Function = Callable[[Any, Fixed], Any]


class TensorLayout(NamedTuple):
    """The shape, strides and dtype that a compiled function expects of one tensor argument."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype


class TracedGraph(NamedTuple):
    """A function's traced tensor operations as an FX graph, and its arguments' layouts, ready to be pickled."""

    graph: torch.fx.GraphModule
    layouts: tuple[TensorLayout, ...]


class Trace:
    """Calls ``function(inputs, fixed)`` once on the CPU, and records its operations.

    The function must return a tensor or a tuple of tensors, and write no tensor but the gradient of
    the network's parameters, ``flat``. ``fixed`` has further input tensors by name.

    Raises:
        ValueError: The function reads the value of a tensor, draws random numbers, or has more than
            ``OPERATIONS_MAX`` operations.
    """

    def __init__(self, function: Function, inputs: Arguments, fixed: Fixed, flat: FlatParameters) -> None:
        # Without copies, a tensor that is passed twice would be taken for one argument.
        copies = [None if tensor is None else _copy(tensor) for tensor in inputs]
        inputs = same_tuple_type(inputs, copies)
        fixed = {name: _copy(tensor) for name, tensor in fixed.items()}
        explicit_arguments = _flatten_arguments(inputs, fixed)
        recorder = _Recorder(explicit_arguments)
        with torch.inference_mode(False), flat.traced(), recorder:
            outputs = function(inputs, fixed)
        self._returns_tuple = isinstance(outputs, tuple)
        self.program = recorder.program(outputs if self._returns_tuple else [outputs])
        self._captured = [tensor.detach() for tensor in recorder.arguments[len(explicit_arguments) :]]

    def digest(self, processor: str) -> str:
        """Returns the cache key of the shared library that this trace compiles to on the CPU model ``processor``."""
        instructions = torch.backends.cpu.get_cpu_capability()
        description = repr(
            (self.program.graph.code, self.program.layouts, _OPTIONS, torch.__version__, processor, instructions)
        )
        return hashlib.sha256(description.encode()).hexdigest()[:32]

    def load(self, library: Path) -> Function:
        """Loads the compiled function from the shared ``library``. It accepts only arguments of the traced shapes."""
        # PyTorch's public loader would import the compiler.
        runner = torch._C._aoti.AOTIModelContainerRunnerCpu(str(library), 1)  # noqa: SLF001
        return self.bind(runner.run)

    def bind(self, run: Callable[[list[Tensor]], Sequence[Tensor]]) -> Function:
        """Wraps the compiled code ``run``, which takes one list of tensors, in the traced function's signature."""

        def function(inputs: Arguments, fixed: Fixed) -> Any:
            outputs = run(_flatten_arguments(inputs, fixed) + self._captured)
            return tuple(outputs) if self._returns_tuple else outputs[0]

        return function


def build_library(program: TracedGraph, path: Path) -> None:
    """Compiles ``program`` for this CPU. The file ``path`` appears only when it is complete."""
    from torch._inductor import aot_compile

    examples = tuple(
        torch.empty_strided(shape, strides, dtype=dtype).zero_() for shape, strides, dtype in program.layouts
    )
    built_path = aot_compile(program.graph, examples, options=dict(_OPTIONS))
    Path(shutil.move(built_path, path.with_suffix(".part"))).replace(path)


def _flatten_arguments(inputs: Arguments, fixed: Fixed) -> list[Tensor]:
    return [tensor.contiguous() for tensor in (*inputs, *fixed.values()) if tensor is not None]


def _copy(tensor: Tensor) -> Tensor:
    with torch.inference_mode(False):  # autograd may need the copy
        return tensor.clone(memory_format=torch.contiguous_format)


class _Recorder(TorchDispatchMode):
    """Records the tensor operations of this thread in an FX graph, within a ``with`` block.

    Every tensor that no recorded operation has returned becomes an argument of the graph.

    PyTorch's ``make_fx`` is not used. It would import the compiler, which stops training for
    seconds, and would patch ``nn.Module`` for all threads.
    """

    def __init__(self, arguments: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.arguments: list[Tensor] = []
        self._graph = torch.fx.Graph()
        self._nodes: dict[Tensor, torch.fx.Node] = {}
        self._last_argument: torch.fx.Node | None = None
        for tensor in arguments:
            self._node_of(tensor)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Returns False, so that PyTorch doesn't import its slow-loading compiler for this mode."""
        return False

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not _UNTRACEABLE.isdisjoint(operation.tags):
            raise ValueError(f"{operation} reads the value of a tensor or draws random numbers")
        if len(self._graph.nodes) > OPERATIONS_MAX:
            raise ValueError(f"a step has more than {OPERATIONS_MAX:,} operations")
        kwargs = kwargs or {}
        result = operation(*args, **kwargs)
        arguments = map_aggregate(
            (args, kwargs), lambda item: self._node_of(item) if isinstance(item, Tensor) else item
        )
        node = self._graph.call_function(operation, *arguments)
        if isinstance(result, Tensor):
            self._nodes[result] = node
        elif result is not None:
            for index, tensor in enumerate(result):
                self._nodes[tensor] = self._graph.call_function(operator.getitem, (node, index))
        return result

    def program(self, outputs: Sequence[Tensor]) -> TracedGraph:
        """Ends the recording, and returns a graph that returns ``outputs``."""
        self._graph.output([self._node_of(tensor) for tensor in outputs])
        layouts = tuple(TensorLayout(tuple(tensor.shape), tensor.stride(), tensor.dtype) for tensor in self.arguments)
        return TracedGraph(torch.fx.GraphModule({}, self._graph), layouts)

    def _node_of(self, tensor: Tensor) -> torch.fx.Node:
        """Returns the graph node of ``tensor``. An unknown tensor becomes a new argument."""
        if tensor not in self._nodes:
            with self._graph.inserting_after(self._last_argument):
                self._last_argument = self._graph.placeholder(f"argument_{len(self.arguments)}")
            self._nodes[tensor] = self._last_argument
            self.arguments.append(tensor)
        return self._nodes[tensor]
