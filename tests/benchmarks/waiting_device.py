"""A stand-in for a GPU, which takes a device's time but none of the host's.

Its tensors say ``cuda:0``, and lie on the CPU. So a node makes the same calls, copies on the host and waits as with a
real device, and the stand-in's own Python takes about as long as CUDA's launches. A graph computes only while it is
recorded, and large copies to the device copy nothing. So nothing is learned.
"""

import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

# The device's times are estimates.
ACT_S = 0.0003  # a graph without a backward pass
OPTIMIZER_STEP_S = 0.0009
FACTORISATION_S = 0.002
BYTES_PER_S = 25e9  # between host and device
LARGE_BYTES = 100_000

CUDA, CPU = torch.device("cuda", 0), torch.device("cpu")
_DEVICE, _IS_CUDA = Tensor.device.__get__, Tensor.is_cuda.__get__


def sleep_until(moment):
    time.sleep(max(0.0, moment - time.monotonic()))


def is_on_device(value):
    return isinstance(value, Tensor) and hasattr(value.untyped_storage(), "is_on_device")


def put_on_device(result):
    for tensor in result if isinstance(result, tuple | list) else [result]:
        if isinstance(tensor, Tensor):
            tensor.untyped_storage().is_on_device = True
    return result


class Stream:
    def __init__(self, *device, priority=0):
        self.done_at = 0.0

    def work(self, seconds):
        self.done_at = max(self.done_at, time.monotonic()) + seconds

    def wait_stream(self, other):
        self.done_at = max(self.done_at, other.done_at)

    def record_event(self):
        return Event().record(self)


class Event:
    def __init__(self, blocking=False):
        self._done_at = 0.0

    def record(self, stream):
        self._done_at = stream.done_at
        return self

    def query(self):
        return time.monotonic() >= self._done_at

    def synchronize(self):
        sleep_until(self._done_at)


class ThisThread(threading.local):
    stream = Stream()
    backward_passes = 0


this = ThisThread()


class WaitingDevice(TorchFunctionMode):
    has_recorded_update = False

    def __torch_function__(self, function, types, arguments=(), options=None):
        options = options or {}
        is_there = any(map(is_on_device, arguments[0] if function in (torch.cat, torch.stack) else arguments))
        if function == _DEVICE:
            return CUDA if is_there else CPU
        if function == _IS_CUDA:
            return is_there
        if function is Tensor.copy_:
            return self._copy(*arguments, **options)
        if function is Tensor.clone and is_there and self.has_recorded_update and arguments[0].nbytes > LARGE_BYTES:
            return arguments[0].detach()
        if function in (Tensor.to, Tensor.cpu):
            return self._to(*arguments, *[CPU] * (function is Tensor.cpu), **options)
        if is_there and function in (Tensor.tolist, Tensor.item):
            sleep_until(this.stream.done_at)
        this.backward_passes += function is Tensor.backward
        options.pop("pin_memory", None)
        if options.get("device") is not None:
            is_there = torch.device(options.pop("device")).type == "cuda"
        result = function(*arguments, **options)
        return put_on_device(result) if is_there else result

    def _to(self, tensor, *arguments, copy=False, **options):
        device, dtype, non_blocking, layout = torch._C._nn._parse_to(*arguments, **options)
        was_there = is_on_device(tensor)
        is_there = was_there if device is None else device.type == "cuda"
        moves = is_there != was_there
        if moves:
            self._transfer(tensor, non_blocking)
        result = tensor.to(dtype or tensor.dtype, copy=copy or moves, memory_format=layout or torch.preserve_format)
        return put_on_device(result) if is_there else result

    def _copy(self, target, source, non_blocking=False):
        places = is_on_device(target), is_on_device(source)
        if places[0] != places[1]:
            self._transfer(target, non_blocking)
        if places[0] and target.nbytes > LARGE_BYTES and self.has_recorded_update:
            if hasattr(target.untyped_storage(), "is_filled"):
                return target.copy_(target)  # It does nothing, but releases the GIL like every operation.
            target.untyped_storage().is_filled = True
        return target.copy_(source)

    def _transfer(self, tensor, non_blocking):
        this.stream.work(tensor.nbytes / BYTES_PER_S)
        if not non_blocking:
            sleep_until(this.stream.done_at)


@contextmanager
def use(stream):
    before, this.stream = this.stream, stream
    try:
        yield
    finally:
        this.stream = before


@contextmanager
def record(graph, **options):
    this.backward_passes = 0
    yield
    seconds = this.backward_passes * OPTIMIZER_STEP_S or ACT_S
    WaitingDevice.has_recorded_update |= this.backward_passes > 0
    graph.replay = lambda: this.stream.work(seconds)


def factorise(soap, matrix):
    this.stream.work(FACTORISATION_S)
    sleep_until(this.stream.done_at)


def install():
    """Gives the device to this thread, and to all actor threads that start later."""
    device = WaitingDevice()
    start, generator = threading.Thread.start, torch.Generator

    def start_with_device(thread):
        if thread.name == "actor":
            run = thread.run
            thread.run = lambda: (device.__enter__(), run())
        start(thread)

    replacements = {
        "torch.cuda._lazy_init": lambda: None,
        "torch.cuda.device_count": lambda: 1,
        "torch.cuda.set_device": lambda device: None,
        "torch.cuda.Stream": Stream,
        "torch.cuda.Event": Event,
        "torch.cuda.current_stream": lambda device: this.stream,
        "torch.cuda.set_stream": lambda stream: None,
        "torch.cuda.stream": use,
        "torch.cuda.graph_pool_handle": object,
        "torch.cuda.CUDAGraph": SimpleNamespace,
        "torch.cuda.graph": record,
        "torch.Generator": type("Generator", (), {"__new__": lambda cls, device=CPU: generator()}),
        "threading.Thread.start": start_with_device,
        "zpala.rl.learning.optimizers.Soap._improve_basis": factorise,
    }
    for name, replacement in replacements.items():
        patch(name, replacement).start()
    device.__enter__()
