"""A recorder of operations on the CPU, in place of CUDA graphs.

It is as strict as a CUDA device: work that reads a value, whose shapes depend on one, or that draws random numbers
cannot be recorded, and Python is not asked again in a replay. And it is as careless with memory: between two replays
all that was computed is spoilt.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch._dynamo  # else a dispatch mode imports it within an operation, where its warning becomes an error
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from zpala.rl.learning.cuda_graphs import CudaRecorder


class Tape(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Operations in order, each with its arguments and what it gave."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operations: list[tuple[Any, Any, Any, list[Tensor]]] = []
        self.made: dict[int, Tensor] = {}  # new memory, by its address
        self._before: list[tuple[Tensor, Tensor]] = []  # what was overwritten, and what it was

    def __torch_dispatch__(self, operation: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        _check(operation, arguments)
        self._before += [(tensor, tensor.clone()) for tensor in written_by(operation, arguments, options)]
        given = {_address(each) for each in _tensors((arguments, options))}
        result = operation(*arguments, **options)
        results = list(_tensors(result))
        self.made |= {_address(each): each for each in results if _address(each) not in given}
        self.operations.append((operation, arguments, options, results))
        return result

    def undo(self) -> None:
        """Recording does nothing: whatever was overwritten is as it was."""
        for tensor, before in reversed(self._before):
            tensor.copy_(before)
        self._before.clear()

    def accesses(self) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the tensors that a replay reads, and those that it writes."""
        kernels = [entry for entry in self.operations if not entry[0].is_view]
        read = [tensor for _, arguments, options, _ in kernels for tensor in _tensors((arguments, options))]
        return read, [*self.made.values(), *(tensor for entry in kernels for tensor in written_by(*entry[:3]))]

    def play(self) -> None:
        for operation, arguments, options, results in self.operations:
            for old, new in zip(results, _tensors(operation(*arguments, **options)), strict=True):
                if _address(old) != _address(new):
                    old.copy_(new)

    def spoil(self) -> None:
        for each in self.made.values():
            if each.is_floating_point():
                each.fill_(float("nan"))


class TapeRecorder(CudaRecorder):
    """Records on the CPU."""

    def __init__(self) -> None:
        self.device = torch.device("cpu")
        self.tapes: list[Tape] = []
        self.warm_ups = self.replays = 0

    def warm_up[Result](self, work: Callable[[], Result]) -> Result:
        self._spoil()
        self.warm_ups += 1
        return work()

    def record[Result](self, work: Callable[[], Result]) -> Callable[[], Result]:
        with self.new_tape() as tape, tape:
            outputs = work()

        def replay() -> Result:
            self.replay(tape)
            return outputs

        return replay

    @contextmanager
    def new_tape(self) -> Iterator[Tape]:
        """Yields a tape to record on, and undoes its operations afterwards."""
        tape = Tape()
        try:
            yield tape
        finally:
            with torch.inference_mode():
                tape.undo()
        self.tapes.append(tape)

    def replay(self, tape: Tape) -> None:
        self._spoil()
        self.replays += 1
        with torch.no_grad():
            tape.play()

    def _spoil(self) -> None:
        with torch.inference_mode():
            for tape in self.tapes:
                tape.spoil()


def written_by(operation: Any, arguments: Any, options: Any) -> list[Tensor]:
    """Returns the arguments that ``operation`` changes in place."""
    declared = operation._schema.arguments
    values = dict(zip((argument.name for argument in declared), arguments, strict=False)) | options
    names = [argument.name for argument in declared if argument.alias_info and argument.alias_info.is_write]
    return list(_tensors([values.get(name) for name in names]))


def _check(operation: Any, arguments: Any) -> None:
    indexing = operation in (torch.ops.aten.index.Tensor, torch.ops.aten.index_put_.default)
    if indexing and all(each.dtype is not torch.bool for each in _tensors(arguments[1])):
        return
    wrong = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape, torch.Tag.nondeterministic_seeded}
    if wrong & set(operation.tags):
        raise RuntimeError(f"{operation} cannot be recorded\nfor it depends on values")


def _tensors(tree: Any) -> Iterator[Tensor]:
    return (each for each in tree_leaves(tree) if isinstance(each, Tensor))


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
