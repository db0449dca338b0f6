"""A CUDA device without a GPU: its tensors say ``cuda:0`` and have their numbers on the CPU.

``PretendedCuda.waits`` counts the places where the host waits for the device, and ``eager`` the operations outside
of graphs. These mistakes raise RuntimeError:

* An operation mixes devices. That includes the CPU's scalars, which CUDA accepts but a graph would never read again.
* A generator belongs to the other device.
* The host changes pinned memory before it has waited for an asynchronous copy of it.
* A recording of a graph waits for the device, copies from memory that isn't pinned, or draws random numbers.
* A deterministic run uses an operation that has no deterministic kernel.
* Two streams use the same memory without an order between them; see ``pretended_streams.py``.

An asynchronous download shows nonsense until the host has waited for it. Graphs are tapes; see ``tape.py``. The device
also exists in the actor threads that start while it is in use.
"""

import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from weakref import WeakValueDictionary

import pytest
import torch
from torch import Generator, Tensor
from torch.utils._python_dispatch import (
    TorchDispatchMode,
    _disable_current_modes,
    _get_current_dispatch_mode_stack,
    _push_mode,
)

from tests.rl.pretended_streams import Stream, Streams
from tests.rl.tape import Tape, TapeRecorder, written_by

CUDA = torch.device("cuda", 0)
CPU = torch.device("cpu")
_aten = torch.ops.aten
_COPIES = {_aten.copy_.default, _aten._to_copy.default}
_INDEXING = {_aten.index.Tensor, _aten.index_put.default, _aten.index_put_.default, _aten._index_put_impl_.default}
_READS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
# The documentation of ``torch.use_deterministic_algorithms`` has the whole list.
_NONDETERMINISTIC = {_aten.median.dim, _aten.histc.default, _aten._adaptive_avg_pool2d_backward.default}
_ALLOCATIONS = {_aten.empty, _aten.empty_like, _aten.empty_strided}
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd


class OnDevice(Tensor):
    """For C++ it lies on "meta", and so does every constant that PyTorch creates for it: see ``PretendedCuda``."""

    numbers: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    device = property(lambda self: CUDA)
    is_cuda = property(lambda self: True)
    is_meta = property(lambda self: False)

    @staticmethod
    def __new__(cls, numbers: Tensor, requires_grad: bool = False) -> OnDevice:
        place: Any = {"strides": numbers.stride(), "storage_offset": numbers.storage_offset(), "device": "meta"}
        made: OnDevice = Tensor._make_wrapper_subclass(
            cls, numbers.shape, dtype=numbers.dtype, requires_grad=requires_grad, **place
        )
        made.numbers = numbers
        return made

    @classmethod
    def __torch_dispatch__(cls, operation: Any, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        raise RuntimeError(f"{operation} outside of PretendedCuda")

    def to(self, *arguments: Any, **options: Any) -> Tensor:
        parsed: Any = torch._C._nn._parse_to(*arguments, **options)
        device, dtype, non_blocking, _ = parsed
        if device in (None, CUDA):
            return self if dtype in (None, self.dtype) else super().to(dtype)
        return super().to(device, self.dtype if dtype is None else dtype, non_blocking)

    def __setitem__(self, index: Any, value: Any) -> None:
        if not isinstance(value, Tensor):  # PyTorch would put the number on "meta", where it is lost.
            value = torch.full((), value, dtype=self.dtype, device=CUDA)
        super().__setitem__(index, value)

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def data_ptr(self) -> int:
        return self.numbers.data_ptr()


class PretendedCuda(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Within it, ``CUDA`` is a device. ``waits`` and ``eager`` count by the calling function of zpala."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.waits: Counter[str] = Counter()
        self.eager: Counter[str] = Counter()
        self.replays = 0
        self.streams = Streams()
        self._recorders: dict[object, TapeRecorder] = defaultdict(TapeRecorder)  # by the pool of memory
        self._recording: ContextVar[Tape | None] = ContextVar("tape", default=None)
        self._lock = threading.RLock()
        self._graph_seed: Tensor | None = None
        self._generators: dict[int, Generator] = {}  # the device's generators, by address
        self._pinned: WeakValueDictionary[int, torch.UntypedStorage] = WeakValueDictionary()
        self._uploads: dict[Stream, list[tuple[Tensor, bytes, str]]] = defaultdict(list)  # source, content, caller
        self._downloads: dict[Stream, list[tuple[Any, Any]]] = defaultdict(list)  # target, content

    @property
    def _tape(self) -> Tape | None:
        """The graph that this thread is recording."""
        return self._recording.get()

    def __torch_dispatch__(self, operation: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        with self._lock:
            return self._dispatch(operation, arguments, options)

    def _dispatch(self, operation: Any, arguments: Any, options: Any) -> Any:
        given: list[Tensor] = []

        def numbers_of(tensor: Tensor) -> Tensor:
            given.append(tensor)
            return tensor.numbers if isinstance(tensor, OnDevice) else tensor

        options = options or {}
        plain, plain_options = _changed((arguments, options), numbers_of)
        on_device = {id(tensor.numbers): tensor for tensor in given if isinstance(tensor, OnDevice)}
        if _is_composite(operation) and (on_device or operation.overloadpacket is _aten.to):
            with self:  # Autograd splits such an operation into its parts, but inference mode skips autograd.
                return operation._op_dk(_COMPOSITE, *arguments, **options)

        there = isinstance(given[0], OnDevice) if operation is _aten.copy_.default else bool(on_device)
        if options.get("device") is not None:
            there = torch.device(options["device"]).type != "cpu"
            plain_options["device"] = CPU
        generator = options.get("generator")
        if generator is not None and (generator._cdata in self._generators) != there:
            raise RuntimeError(f"{operation} has a generator of the other device in {_caller()}")
        is_pinned = plain_options.pop("pin_memory", False)
        if not (on_device or there):
            result = operation(*plain, **plain_options)
            return self.pin(result) if is_pinned else result

        is_launched = self._tape is None and not operation.is_view and operation.overloadpacket not in _ALLOCATIONS
        if is_launched:
            self.eager[_caller()] += 1
            written = [tensor for tensor in written_by(operation, plain, plain_options) if id(tensor) in on_device]
            self._launch(operation, [tensor.numbers for tensor in on_device.values()], written)
        if operation not in _COPIES:
            self._check_kernel(operation, arguments, given)
        elif there != isinstance(given[-1], OnDevice):
            self._transfer(given[0] if len(given) > 1 else None, given[-1], _is_asynchronous(arguments, options))
        with torch.no_grad(), self._tape or nullcontext():
            result = operation(*plain, **plain_options)
        if not there:
            if is_launched and _is_asynchronous(arguments, options):
                self._hide(result)
            return result
        if is_launched and isinstance(result, Tensor):
            self._launch(operation, [], [result])
        with torch.inference_mode(given[0].is_inference()) if operation.is_view else nullcontext():
            return _changed(
                result, lambda tensor: on_device[id(tensor)] if id(tensor) in on_device else OnDevice(tensor)
            )

    def generator(self, device: torch.device | str = CPU) -> Generator:
        generator: Any = Generator()
        if torch.device(device).type == "cuda":
            self._generators[generator._cdata] = generator
        return generator  # type: ignore[no-any-return]

    def pin(self, tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        self._pinned[storage.data_ptr()] = storage
        return tensor

    @contextmanager
    def record(self, graph: SimpleNamespace, pool: object, **options: object) -> Iterator[None]:
        """Replaces ``torch.cuda.graph``."""
        # Before PyTorch 2.11, the first recording creates a tensor in its own mode, and all recordings write into it.
        if self._graph_seed is None:
            self._graph_seed = torch.empty(1)
        self._graph_seed.zero_()
        self.streams.synchronize(self.streams.all)
        try:
            with self._recorders[pool].new_tape() as tape:
                self._recording.set(tape)
                yield
            graph.replay = partial(self._replay, self._recorders[pool], tape, tape.accesses())
        finally:
            self._recording.set(None)

    def _replay(self, recorder: TapeRecorder, tape: Tape, accesses: tuple[list[Tensor], list[Tensor]]) -> None:
        self.replays += 1
        with self._lock, _disable_current_modes(), torch.inference_mode():
            self._launch("a graph", *accesses)
            recorder.replay(tape)
            for target in filter(self._is_pinned, accesses[1]):
                self._hide(target)

    def _is_pinned(self, tensor: Tensor | None) -> bool:
        return tensor is not None and tensor.untyped_storage().data_ptr() in self._pinned

    def _hide(self, target: Tensor) -> None:
        array = target.numpy()
        self._downloads[self.streams.current].append((array, array.copy()))
        array.fill(99)

    def event(self, blocking: bool) -> SimpleNamespace:
        """Replaces ``torch.cuda.Event``, for a thread that waits for its current stream."""
        return SimpleNamespace(record=lambda stream: None, synchronize=self._wait)

    def _launch(self, work: object, read: Sequence[Tensor], written: Sequence[Tensor]) -> None:
        if not self.streams.launch(read, written):
            raise RuntimeError(f"{work} in {_caller()} doesn't wait for another stream that uses the same memory")

    def _check_kernel(self, operation: Any, arguments: Sequence[Any], tensors: Sequence[Tensor]) -> None:
        waits = bool(_READS & set(operation.tags))
        if operation in _INDEXING:  # CUDA accepts indices on the CPU, and copies them.
            tensors = [arguments[0], *arguments[2:3]]
            indices = [index for index in arguments[1] if index is not None]
            waits = any(index.dtype is torch.bool or not isinstance(index, OnDevice) for index in indices)
        is_factory = operation not in _INDEXING and not any(isinstance(tensor, OnDevice) for tensor in tensors)
        if not is_factory and not all(isinstance(tensor, OnDevice) for tensor in tensors):
            places = [(tensor.device.type, tuple(tensor.shape)) for tensor in tensors]
            raise RuntimeError(f"{operation} mixes devices in {_caller()}: {places}")
        if operation in _NONDETERMINISTIC and torch.are_deterministic_algorithms_enabled():
            raise RuntimeError(f"{operation} has no deterministic kernel, in {_caller()}")
        if waits:
            self._wait()

    def _transfer(self, target: Tensor | None, source: Tensor, is_asynchronous: bool) -> None:
        """Tracks a copy between host and device. CUDA reads memory that isn't pinned before the call returns."""
        is_pinned = self._is_pinned(target if isinstance(source, OnDevice) else source)
        if not is_asynchronous or (self._tape is not None and not is_pinned):
            self._wait()
        elif isinstance(source, OnDevice) and not is_pinned:
            raise RuntimeError(f"{_caller()} doesn't wait for its copy from the device")
        elif is_pinned and self._tape is None and not isinstance(source, OnDevice):
            self._uploads[self.streams.current].append((source, source.numpy().tobytes(), _caller()))

    def _wait(self) -> None:
        if self._tape is not None:
            raise RuntimeError(f"{_caller()} needs the host, so it cannot be recorded")
        with self._lock, _disable_current_modes():
            self.waits[_caller()] += 1
            self.streams.synchronize([self.streams.current])
            for array, content in self._downloads.pop(self.streams.current, []):
                array[...] = content
            for source, content, caller in self._uploads.pop(self.streams.current, []):
                if source.numpy().tobytes() != content:
                    raise RuntimeError(f"pinned memory has changed during an asynchronous copy of {caller}")


def _changed(tree: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """``tree`` with other tensors; much faster than PyTorch's ``tree_map``."""
    if isinstance(tree, Tensor):
        return change(tree)
    if isinstance(tree, dict):
        return {name: _changed(each, change) for name, each in tree.items()}
    return type(tree)(_changed(each, change) for each in tree) if isinstance(tree, tuple | list) else tree


@cache
def _is_composite(operation: Any) -> bool:
    return bool(operation.has_kernel_for_dispatch_key(_COMPOSITE))


def _is_asynchronous(arguments: Sequence[Any], options: Mapping[str, Any]) -> bool:
    return bool(options.get("non_blocking")) or True in arguments[2:]


def _caller() -> str:
    """The innermost function of zpala that is running, or ""."""
    frame: Any = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("zpala."):
        frame = frame.f_back
    return "" if frame is None else str(frame.f_code.co_qualname)


def install(monkeypatch: pytest.MonkeyPatch) -> PretendedCuda:
    """The device for one test; replaces what PyTorch can't do without a GPU."""
    cuda = PretendedCuda()
    replacements: dict[str, object] = {
        "_lazy_init": lambda: None,
        "device_count": lambda: 1,
        "get_device_name": lambda device: "Pretended GPU",
        "set_device": lambda device: None,
        "Stream": lambda device, priority=0: Stream(cuda.streams),
        "current_stream": lambda device: cuda.streams.current,
        "set_stream": lambda stream: None,
        "stream": cuda.streams.use,
        "Event": cuda.event,
        "graph_pool_handle": object,
        "CUDAGraph": SimpleNamespace,
        "graph": cuda.record,
    }
    for name, replacement in replacements.items():
        monkeypatch.setattr(torch.cuda, name, replacement)
    start = threading.Thread.start

    def start_with_device(thread: threading.Thread) -> None:
        if thread.name == "actor" and cuda in _get_current_dispatch_mode_stack():
            run = thread.run
            thread.run = lambda: (_push_mode(cuda), run())  # PyTorch's modes belong to one thread.
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_with_device)
    generator_class = type("Generator", (), {"__new__": lambda cls, device=CPU: cuda.generator(device)})
    monkeypatch.setattr(torch, "Generator", generator_class)
    monkeypatch.setattr(Tensor, "pin_memory", lambda tensor: cuda.pin(tensor.clone()))
    # ``Module.to`` can't change the class of a parameter in place.
    monkeypatch.setattr(torch.__future__, "get_overwrite_module_params_on_conversion", lambda: True)
    return cuda
