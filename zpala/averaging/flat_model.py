"""The parameters of any PyTorch model as one vector, which ``zpala.Gossip`` averages."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Iterator

import torch
import xxhash
from torch import Tensor, nn

from zpala.averaging.flat_vector import FlatVector

SEARCH_S = 1.0  # between two searches for new layers
SAMPLED = 1024  # elements of each frozen parameter that are compared
HALF_DTYPES = (torch.float16, torch.bfloat16)
BUFFER_DTYPES = (*HALF_DTYPES, torch.float32, torch.float64)

_log = logging.getLogger(__name__)


class FlatModel(FlatVector):
    """Makes the parameters of ``model`` that train views of one vector, which also has copies of its floating-point buffers.

    Buffers come first: as running statistics they count neither for norms nor for distances. They keep their own memory, dtype and
    device. ``read_buffers`` and ``write_buffers`` copy their finite elements to the vector and back.

    Attributes:
        frozen: parameters that stay local, by name.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        everything = dict(model.named_parameters())  # shared ones once
        parameters = {
            name: parameter for name, parameter in everything.items() if parameter.requires_grad
        }
        self.frozen = {
            name: parameter for name, parameter in everything.items() if name not in parameters
        }
        if not parameters:
            reason = " (requires_grad is False for all)" if self.frozen else ""
            raise TypeError(f"the model has no parameters that train{reason}")
        device = next(iter(parameters.values())).device
        buffers = {
            name: buffer
            for name, buffer in model.named_buffers()
            if self._averages(name, buffer, device)
        }
        for name, parameter in parameters.items():
            _check(name, parameter, device)
            if not parameter.isfinite().all():
                raise ValueError(
                    f"{name} has elements that are not finite. Load a model that is not damaged."
                )
        super().__init__(buffers | parameters, statistics=buffers, device=device)
        # With worker processes that train it.
        self._shared = device.type == "cpu" and next(iter(parameters.values())).is_shared()  # type: ignore[no-untyped-call]
        if self._shared:
            self.parameters.share_memory_()  # type: ignore[no-untyped-call]
        self._trained = set(parameters)
        self._views = self.views(self.parameters)
        self._search_at = -math.inf
        self._restored: set[str] = set()  # the buffers that a warning has named
        self.follow()
        self.read_buffers()

    def _averages(self, name: str, buffer: Tensor, device: torch.device) -> bool:
        """Whether ``buffer`` belongs into the vector. ``device`` is that of the parameters that train."""
        if buffer.dtype not in BUFFER_DTYPES or buffer.is_meta or buffer.layout != torch.strided:
            return False
        # it belongs to the frozen part of the model
        if self.frozen and (buffer.device != device or buffer.dtype in HALF_DTYPES):
            return False
        is_mask = bool(buffer.isinf().any()) and not _is_running_statistic(name)
        return not is_mask

    def describe(self) -> str:
        """Number of elements, and the shape of every tensor."""
        shapes = [f"{entry.name} {'x'.join(map(str, entry.shape))}" for entry in self.entries]
        return f"{sum(entry.size for entry in self.entries):,} elements ({', '.join(shapes)})"

    def frozen_checksum(self) -> Tensor:
        """Of names and some elements of each frozen parameter: f32[4], whole numbers below 2**16."""
        digest = xxhash.xxh3_64()
        for name, parameter in self.frozen.items():
            digest.update(name.encode())
            # quantised ones of some libraries have no bytes, and those on "meta" no values
            with contextlib.suppress(RuntimeError):
                some = parameter.detach().flatten()[:: parameter.numel() // SAMPLED + 1]
                digest.update(some.cpu().contiguous().view(torch.uint8).numpy().data)
        return torch.tensor(
            [digest.intdigest() >> shift & 0xFFFF for shift in (0, 16, 32, 48)],
            dtype=torch.float32,
            device="cpu",
        )

    @torch.no_grad()
    def follow(self) -> None:
        """Takes the values of parameters that have got other memory, and makes them views again.

        On a GPU, ``flatten_parameters()`` of an LSTM does this in every forward pass.

        Raises RuntimeError when a parameter has changed its shape, dtype or device, and within a second after one was added, removed or
        unfrozen.
        """
        if (now := time.monotonic()) >= self._search_at:  # takes longer than the rest
            self._search_at = now + SEARCH_S
            self._search()
        for (name, view), tensor in zip(self._views.items(), self.tensors(), strict=True):
            if name in self._trained and (tensor is None or tensor.data_ptr() != view.data_ptr()):
                if tensor is None or (tensor.shape, tensor.dtype, tensor.device) != (
                    view.shape,
                    view.dtype,
                    view.device,
                ):
                    raise RuntimeError(
                        f"{name} was removed or has another shape, dtype or device than in Gossip(model). Change it before."
                    )
                if not isinstance(tensor, nn.Parameter):  # pruning computes it from a new parameter
                    raise RuntimeError(f"{name} was removed after Gossip(model). Change it before.")
                view.copy_(tensor)
                # the same Parameter, so the optimiser keeps it
                tensor.data = view if self._shared else _with_own_storage(view)

    @torch.inference_mode()  # the model may have created a buffer in this mode
    def read_buffers(self) -> None:
        """Copies the buffers into the vector, which keeps its value where a buffer is not finite.

        A running statistic would never recover from such a value, so it gets the vector's values back.
        """
        for name, view, buffer in self._buffers():
            values = buffer.to(view)
            view.copy_(torch.where(values.isfinite(), values, view))
            if _is_running_statistic(name) and not buffer.isfinite().all():
                buffer.copy_(view)
                if name not in self._restored:
                    self._restored.add(name)
                    _log.warning(
                        "the buffer %s is not finite, as after an overflow in float16: it gets its last finite values back",
                        name,
                    )

    @torch.inference_mode()
    def write_buffers(self) -> None:
        """Copies the elements that have changed in the vector into the buffers. The others keep their precision, or stay not finite."""
        for _, view, buffer in self._buffers():
            values = buffer.to(view)
            changed = values.isfinite() & (values != view)
            if changed.any():
                buffer.copy_(torch.where(changed.to(buffer.device), view.to(buffer), buffer))

    def _buffers(self) -> Iterator[tuple[str, Tensor, Tensor]]:
        """The name of each buffer, its part of the vector, and its data.

        A buffer that has another shape now, such as a table for longer inputs, is left out.
        """
        for (name, view), tensor in zip(self._views.items(), self.tensors(), strict=True):
            if name not in self._trained and tensor is not None and tensor.shape == view.shape:
                yield name, view, tensor.data

    def _search(self) -> None:
        parameters = dict(self._model.named_parameters())
        training = {name for name, parameter in parameters.items() if parameter.requires_grad}
        for name in sorted(training - self._trained):
            if name in self.frozen:
                raise RuntimeError(
                    f"{name} has been unfrozen after Gossip(model), which averages only what trains. Call requires_grad_(True) before "
                    "Gossip(model), and freeze the parameter after it."
                )
        if changed := sorted(training - self._trained | self._trained - parameters.keys()):
            raise RuntimeError(
                f"{changed[0]} was added or removed after Gossip(model). Create all layers before."
            )
        self._owners = [self._owner(name) for name in self._views]

    def tensors(self) -> list[Tensor | None]:
        """Those of the model, in the order of ``entries``."""
        return [getattr(module, name, None) for module, name in self._owners]

    def _owner(self, name: str) -> tuple[nn.Module, str]:
        """The module that has the tensor, and the tensor's name there. Asking it is much faster than ``named_parameters``."""
        path, _, leaf = name.rpartition(".")
        return self._model.get_submodule(path), leaf


def _is_running_statistic(name: str) -> bool:
    """Whether the buffer ``name`` is called like ``running_mean`` and ``running_var`` of batch norm."""
    return name.rpartition(".")[2].startswith("running_")


def _check(name: str, tensor: Tensor, device: torch.device) -> None:
    """Raises TypeError unless ``tensor`` is float32 and on ``device``."""
    if tensor.device != device:
        raise TypeError(
            f"{name} is on {tensor.device}, other parameters are on {device}. Move the whole model to one device."
        )
    if tensor.dtype is not torch.float32:
        raise TypeError(
            f"{name} is {tensor.dtype}, but only float32 can be averaged. Train in float32, with torch.autocast for speed."
        )


def _with_own_storage(view: Tensor) -> Tensor:
    """The same memory as a tensor whose storage has nothing else.

    Checkpoint formats such as safetensors reject or leave out tensors that share a storage.
    """
    first = view.element_size() * view.storage_offset()
    storage = view.untyped_storage()[first : first + view.nbytes]
    own: Tensor = torch.empty(0, dtype=view.dtype, device=view.device).set_(storage, 0, view.shape)  # type: ignore[call-overload]
    return own
