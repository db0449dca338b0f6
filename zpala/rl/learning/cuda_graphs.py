"""Runs an algorithm's functions as CUDA graphs, so that each needs only a single launch.

With small networks, the CPU needs longer to launch hundreds of kernels than the device needs to
run them. So a function is recorded once for each shape of its inputs:

1. It runs ``WARM_UP_RUNS`` times on the stream that will record it. These runs act and learn as usual.
2. It is recorded, which computes nothing. If that fails, the reason is logged, and it runs eagerly from then on.
3. Later calls copy their inputs into the graph's buffers, and replay the graph.

All graphs of an executor share their memory, so a result is valid only until its next replay. Graphs
that run at the same time need separate executors. The source is PyTorch's page "CUDA semantics",
section "CUDA Graphs".
"""

import gc
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from zpala.rl.learning.executor import Arguments, Executor, Fixed, Recordable, same_tuple_type

# A function runs this often before it is recorded. In these runs, CUDA's libraries choose
# algorithms and allocate workspaces, which isn't possible while recording.
WARM_UP_RUNS = 3
# A function is recorded for at most this many shapes of inputs, because every graph needs memory on
# the device. Further shapes run eagerly.
SHAPES_MAX = 32

_log = logging.getLogger(__name__)

_Key = tuple[Any, ...]


class CudaRecorder:
    """Records CUDA graphs on a separate stream, all with one pool of memory. They keep its ``priority``."""

    def __init__(self, device: torch.device, priority: int = 0) -> None:
        self.device = device
        self._stream = torch.cuda.Stream(device, priority=priority)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()
        # Before PyTorch 2.16, freeing a graph also frees the cuBLAS workspace that the stream's other graphs use (its
        # issue 193402). So even a failed recording lives as long as the recorder.
        self._graphs: list[torch.cuda.CUDAGraph] = []

    def warm_up[Outputs](self, work: Callable[[], Outputs]) -> Outputs:
        """Runs ``work`` on the CUDA stream that will capture its graph, without capturing it yet."""
        current = torch.cuda.current_stream(self.device)
        self._stream.wait_stream(current)
        with torch.cuda.stream(self._stream):
            outputs = work()
        current.wait_stream(self._stream)
        return outputs

    def record[Outputs](self, work: Callable[[], Outputs]) -> Callable[[], Outputs]:
        """Captures ``work`` as a CUDA graph without running it, or raises RuntimeError.

        The returned function replays the graph, and returns the same tensor objects every time.
        """
        graph = torch.cuda.CUDAGraph()
        self._graphs.append(graph)
        current = torch.cuda.current_stream(self.device)
        is_inference = torch.is_inference_mode_enabled()
        has_gradients = torch.is_grad_enabled()
        try:
            with (
                _without_garbage_collection(),
                # If the first recording begins in inference mode, all later ones outside it fail
                # (PyTorch's issue 166792, before version 2.11). So only ``work`` gets the caller's mode.
                torch.inference_mode(False),
                # The mode "thread_local" means that other threads may use the device meanwhile.
                torch.cuda.graph(graph, pool=self._pool, stream=self._stream, capture_error_mode="thread_local"),
                torch.inference_mode(is_inference),
                torch.set_grad_enabled(has_gradients),
            ):
                outputs = work()
        finally:
            torch.cuda.set_stream(current)  # a failed recording doesn't restore the stream

        def replay() -> Outputs:
            graph.replay()
            return outputs

        return replay


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Disables garbage collection, because freeing another graph would make a recording invalid."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class GraphExecutor(Executor):
    """Runs an algorithm's forward and backward passes as CUDA graphs, to save kernel launches.

    Graphs are cached by function name and input shapes, so every algorithm needs its own instance.
    ``learning()`` returns the slices of the trainable parameters. When these change, the graphs are recorded again.
    """

    RECORDS = True

    def __init__(self, recorder: CudaRecorder, learning: Callable[[], Sequence[slice]] = lambda: ()) -> None:
        super().__init__(recorder.device)
        self._learning = learning
        self._recorder = recorder
        self._recordings: dict[str, dict[_Key, _Recording]] = {}
        self.recorded: Counter[str] = Counter()  # the number of graphs of each function
        self.refused: set[str] = set()  # functions that can't be recorded
        self._at_shape_limit: set[str] = set()  # functions that have reached ``SHAPES_MAX``
        self._held: dict[str, Tensor] = {}

    def run[Inputs: Arguments, Outputs](
        self, function: Recordable[Inputs, Outputs], inputs: Inputs, fixed: Fixed, variant: Hashable = None
    ) -> Outputs:
        name = function.__qualname__
        recording = None
        if name not in self.refused:
            recording = self._get_or_create_recording(name, function, inputs, fixed, variant)
        if recording is None:
            return super().run(function, inputs, fixed)
        recording.copy_inputs(inputs)
        if recording.replay is None and recording.runs < WARM_UP_RUNS:
            recording.runs += 1
            outputs: Outputs = self._recorder.warm_up(recording.work)
            return outputs
        if recording.replay is None:
            try:
                recording.replay = self._recorder.record(recording.work)
                self.recorded[name] += 1
            except RuntimeError as error:
                self.refused.add(name)
                del self._recordings[name]
                del self.recorded[name]
                reason = str(error).strip().split("\n")[0]
                _log.warning("%s runs without a CUDA graph: %s", name, reason)
                return super().run(function, inputs, fixed)
        replay_outputs: Outputs = recording.replay()
        return replay_outputs

    def hold(self, name: str, tensor: Tensor) -> Tensor:
        """Copies ``tensor`` into a static buffer, whose address changes only if the shape or dtype changes."""
        held = self._held.get(name)
        if held is None or held.shape != tensor.shape or held.dtype != tensor.dtype:
            held = self._held[name] = _empty_like(tensor, self._device)
        return held.copy_(tensor, non_blocking=True)

    def _get_or_create_recording(
        self, name: str, function: Recordable[Any, Any], inputs: Arguments, fixed: Fixed, variant: Hashable
    ) -> _Recording | None:
        """Returns the cached ``_Recording`` for these input shapes, or None if the function has too many shapes."""
        shapes = self._recordings.setdefault(name, {})
        key = (variant, *_key(inputs, fixed), *((part.start, part.stop) for part in self._learning()))
        if key not in shapes and len(shapes) < SHAPES_MAX:
            shapes[key] = _Recording(function, inputs, fixed, self._device)
        elif key not in shapes and name not in self._at_shape_limit:
            self._at_shape_limit.add(name)
            _log.warning(
                "%s has inputs of more than %d shapes: further ones run without a CUDA graph", name, SHAPES_MAX
            )
        return shapes.get(key)


class _Recording:
    """Holds the input buffers and the CUDA graph of one function, for one shape of inputs."""

    def __init__(self, function: Recordable[Any, Any], inputs: Arguments, fixed: Fixed, device: torch.device) -> None:
        self._function = function
        self._fixed = dict(fixed)
        self._buffers = [None if tensor is None else _empty_like(tensor, device) for tensor in inputs]
        self._inputs = same_tuple_type(inputs, self._buffers)
        self.runs = 0
        self.replay: Callable[[], Any] | None = None

    def copy_inputs(self, inputs: Arguments) -> None:
        for buffer, tensor in zip(self._buffers, inputs, strict=True):
            if buffer is not None and tensor is not None:
                buffer.copy_(tensor, non_blocking=True)

    def work(self) -> Any:
        return self._function(self._inputs, self._fixed)


def _key(inputs: Arguments, fixed: Fixed) -> _Key:
    """Returns a graph's cache key: the inputs' shapes and dtypes, and the ``fixed`` tensors' addresses and layouts.

    The graph reads the ``fixed`` tensors in place, whereas ``inputs`` are copied into its buffers.
    """
    return (
        *(None if tensor is None else (tensor.shape, tensor.dtype) for tensor in inputs),
        *((name, tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype) for name, tensor in fixed.items()),
    )


def _empty_like(tensor: Tensor, device: torch.device) -> Tensor:
    with torch.inference_mode(False):  # autograd may need the tensor later
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
