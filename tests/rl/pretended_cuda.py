"""A CUDA device without a GPU: its tensors say ``cuda:0`` and have their numbers on the CPU.

Operations refuse to mix them with the CPU's, also with its scalars, which CUDA accepts in some operations but a CUDA
graph would never read again. ``PretendedCuda.waits`` counts the places where the host waits for the device.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import pytest
import torch
import torch._dynamo  # else a dispatch mode imports it within an operation, where its warning becomes an error
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

CUDA = torch.device("cuda", 0)
CPU = torch.device("cpu")
_aten = torch.ops.aten
_COPIES = {_aten.copy_.default, _aten._to_copy.default}
_READS = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


class OnDevice(Tensor):
    """For C++ it lies on "meta", and so does every constant that PyTorch creates for it: see ``PretendedCuda``."""

    numbers: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    device = property(lambda self: CUDA)
    is_cuda = property(lambda self: True)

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

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def data_ptr(self) -> int:
        return self.numbers.data_ptr()


class PretendedCuda(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Within it, ``CUDA`` is a device. ``waits``: by the function of zpala that waited."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.waits: Counter[str] = Counter()

    def __torch_dispatch__(self, operation: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        given: list[Tensor] = []

        def numbers_of(tensor: Tensor) -> Tensor:
            given.append(tensor)
            return tensor.numbers if isinstance(tensor, OnDevice) else tensor

        plain, plain_options = _changed(arguments, numbers_of), _changed(options or {}, numbers_of)
        on_device = {id(each.numbers): each for each in given if isinstance(each, OnDevice)}
        if on_device and not all(isinstance(each, OnDevice) for each in given) and operation not in _COPIES:
            raise RuntimeError(
                f"{operation} mixes devices in {_caller()}: {[(each.device.type, tuple(each.shape)) for each in given]}"
            )
        there = isinstance(given[0], OnDevice) if operation is _aten.copy_.default else bool(on_device)
        if plain_options.get("device") is not None:
            there = torch.device(plain_options["device"]).type != "cpu"
            plain_options["device"] = CPU
        if (on_device or there) and _waits(operation, arguments, plain_options, given, there):
            self.waits[_caller()] += 1
        plain_options.pop("pin_memory", None)
        with torch.no_grad():
            result = operation(*plain, **plain_options)
        return (
            _changed(result, lambda each: on_device[id(each)] if id(each) in on_device else OnDevice(each))
            if there
            else result
        )


def _changed(tree: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """``tree`` with other tensors; much faster than PyTorch's ``tree_map``."""
    if isinstance(tree, Tensor):
        return change(tree)
    if isinstance(tree, dict):
        return {name: _changed(each, change) for name, each in tree.items()}
    return type(tree)(_changed(each, change) for each in tree) if isinstance(tree, tuple | list) else tree


def _waits(
    operation: Any, arguments: Sequence[Any], options: Mapping[str, Any], given: Sequence[Tensor], there: bool
) -> bool:
    """Whether the host waits for the device.

    ``given``: tensors among the arguments. ``there``: the result is on the device.
    """
    if operation in _COPIES:
        asynchronous = options.get("non_blocking") or (operation is _aten.copy_.default and True in arguments[2:])
        return there != isinstance(given[-1], OnDevice) and not asynchronous
    if operation in (_aten.index.Tensor, _aten.index_put_.default):
        return any(each.dtype is torch.bool for each in arguments[1] if each is not None)
    return bool(_READS & set(operation.tags))


def _caller() -> str:
    """The innermost function of zpala that is running, or ""."""
    frame: Any = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("zpala."):
        frame = frame.f_back
    return "" if frame is None else str(frame.f_code.co_qualname)


def install(monkeypatch: pytest.MonkeyPatch) -> PretendedCuda:
    """The device for one test; replaces what PyTorch can't do without a GPU."""
    real = torch.Generator
    monkeypatch.setattr(torch.cuda, "_lazy_init", lambda: None)
    monkeypatch.setattr(torch, "Generator", type("Generator", (), {"__new__": lambda cls, device="cpu": real()}))
    monkeypatch.setattr(
        torch, "inference_mode", lambda mode=True: torch.set_grad_enabled(not mode and torch.is_grad_enabled())
    )
    monkeypatch.setattr(Tensor, "pin_memory", lambda self: self)
    monkeypatch.setattr(
        torch.__future__, "get_overwrite_module_params_on_conversion", lambda: True
    )  # ``Module.to`` can't change them
    return PretendedCuda()
