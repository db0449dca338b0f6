"""CUDA graphs: an algorithm's functions are recorded once for each shape of their inputs and then replayed with a single launch.

With small networks, the host needs longer to launch hundreds of kernels than the device to run them. A function first runs ``WARM_UP``
times on the stream that will record it; these runs act and learn as usual. Then it is recorded, which computes nothing, and replayed from
then on with its inputs copied into place. If it can't be recorded, it runs directly, and the reason is logged. All graphs share their
memory: a result is valid until the next replay. Source: PyTorch, "CUDA semantics", section "CUDA Graphs".
"""

from __future__ import annotations

import gc
import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from zpala.rl.learning.algorithm import Executor, Fixed, Inputs, Outputs, rebuilt

# runs in which libraries choose algorithms and allocate workspaces, which isn't possible while recording
WARM_UP = 3
# of one function; further ones run directly, because every graph needs memory on the device
MOST_SHAPES = 32

_log = logging.getLogger(__name__)

_Key = tuple[Any, ...]


class CudaRecorder:
    """Records CUDA graphs on a separate stream, all with one pool of memory."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()

    def warm_up(self, work: Callable[[], Outputs]) -> Outputs:
        """Runs ``work`` on the stream that will record it."""
        current = torch.cuda.current_stream(self.device)
        self._stream.wait_stream(current)
        with torch.cuda.stream(self._stream):
            outputs = work()
        current.wait_stream(self._stream)
        return outputs

    def record(self, work: Callable[[], Outputs]) -> Callable[[], Outputs]:
        """Records ``work`` without running it. The returned function runs it, and returns the same tensors every time.

        Raises:
            RuntimeError: ``work`` can't be recorded; it has not run.
        """
        graph = torch.cuda.CUDAGraph()
        current = torch.cuda.current_stream(self.device)
        try:
            # "thread_local": other threads may use the device meanwhile.
            with (
                _no_garbage(),
                torch.cuda.graph(
                    graph, pool=self._pool, stream=self._stream, capture_error_mode="thread_local"
                ),
            ):
                outputs = work()
        finally:
            torch.cuda.set_stream(current)  # a failed recording doesn't restore it

        def replay() -> Outputs:
            graph.replay()
            return outputs

        return replay


@contextmanager
def _no_garbage() -> Iterator[None]:
    """Collects garbage before the block, and none within it: freeing another graph during a recording makes the recording invalid."""
    gc.collect()
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


class Graphs(Executor):
    """Runs functions as CUDA graphs. Functions are identified by name, so every algorithm needs its own instance.

    Args:
        learning: ``FlatParameters.learning``; after a change, backward passes are recorded again.
    Attributes:
        recorded: number of shapes of each function that are replayed.
        refused: the functions that can't be recorded.
    """

    def __init__(
        self, recorder: CudaRecorder, learning: Callable[[], Sequence[slice]] = lambda: ()
    ) -> None:
        super().__init__(recorder.device)
        self._learning = learning
        self._recorder = recorder
        self._functions: dict[str, dict[_Key, _Recorded]] = {}
        self.recorded: Counter[str] = Counter()
        self.refused: set[str] = set()
        self._full: set[str] = set()  # functions with ``MOST_SHAPES``
        self._held: dict[str, Tensor] = {}

    def run(
        self, function: Callable[[Inputs, Fixed], Outputs], inputs: Inputs, fixed: Fixed
    ) -> Outputs:
        name = function.__qualname__
        recorded = None if name in self.refused else self._find(name, function, inputs, fixed)
        if recorded is None:
            return super().run(function, inputs, fixed)
        recorded.take(inputs)
        if recorded.replay is None and recorded.runs < WARM_UP:
            recorded.runs += 1
            warm: Outputs = self._recorder.warm_up(recorded.work)
            return warm
        if recorded.replay is None:
            try:
                recorded.replay = self._recorder.record(recorded.work)
                self.recorded[name] += 1
            except RuntimeError as error:
                self.refused.add(name)
                del self._functions[name], self.recorded[name]
                _log.warning(
                    "%s runs without a CUDA graph: %s", name, str(error).strip().split("\n")[0]
                )
                return super().run(function, inputs, fixed)
        replayed: Outputs = recorded.replay()
        return replayed

    def hold(self, name: str, tensor: Tensor) -> Tensor:
        held = self._held.get(name)
        if held is None or held.shape != tensor.shape or held.dtype != tensor.dtype:
            held = self._held[name] = _empty_like(tensor, self._device)
        return held.copy_(tensor, non_blocking=True)

    def _find(
        self,
        name: str,
        function: Callable[[Any, Fixed], Any],
        inputs: tuple[Tensor | None, ...],
        fixed: Fixed,
    ) -> _Recorded | None:
        """The recording for these inputs; None if the function has too many shapes already."""
        shapes = self._functions.setdefault(name, {})
        key = (*_key(inputs, fixed), *((part.start, part.stop) for part in self._learning()))
        if key not in shapes and len(shapes) < MOST_SHAPES:
            shapes[key] = _Recorded(function, inputs, fixed, self._device)
        elif key not in shapes and name not in self._full:
            self._full.add(name)
            _log.warning(
                "%s has inputs of more than %d shapes: further ones run without a CUDA graph",
                name,
                MOST_SHAPES,
            )
        return shapes.get(key)


class _Recorded:
    """One function for one shape of inputs."""

    def __init__(
        self,
        function: Callable[[Any, Fixed], Any],
        inputs: tuple[Tensor | None, ...],
        fixed: Fixed,
        device: torch.device,
    ) -> None:
        self._function, self._fixed = function, dict(fixed)
        self._places = [None if each is None else _empty_like(each, device) for each in inputs]
        self._inputs = rebuilt(inputs, self._places)
        self.runs = 0
        self.replay: Callable[[], Any] | None = None

    def take(self, inputs: tuple[Tensor | None, ...]) -> None:
        """Copies ``inputs`` to their places."""
        for place, each in zip(self._places, inputs, strict=True):
            if place is not None and each is not None:
                place.copy_(each, non_blocking=True)

    def work(self) -> Any:
        return self._function(self._inputs, self._fixed)


def _key(inputs: tuple[Tensor | None, ...], fixed: Fixed) -> _Key:
    """Identifies a recording. Contains the addresses of ``fixed`` tensors, so that a moved tensor gets a new graph."""
    return (
        *(None if each is None else (each.shape, each.dtype) for each in inputs),
        *(
            (name, each.data_ptr(), each.shape, each.stride(), each.dtype)
            for name, each in fixed.items()
        ),
    )


def _empty_like(tensor: Tensor, device: torch.device) -> Tensor:
    with torch.inference_mode(False):  # autograd may need the tensor later
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
