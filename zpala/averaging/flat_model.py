"""The parameters of any PyTorch model as one vector, which ``zpala.Gossip`` averages."""

from __future__ import annotations

import contextlib
import math
import time

import torch
import xxhash
from torch import Tensor, nn

from zpala.averaging.flat_vector import FlatVector

SEARCH_S = 1.0  # between two searches for new layers
SAMPLED = 1024  # elements of each frozen parameter that are compared


class FlatModel(FlatVector):
    """Makes the parameters of ``model`` that train, and its floating-point buffers, views of one vector.

    Buffers come first: as running statistics they count neither for norms nor for distances. Those with infinite elements are masks, and
    stay local. So do buffers of another dtype or device in a model with frozen parameters: they belong to these.

    Attributes:
        frozen: parameters that stay local, by name.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        everything = dict(model.named_parameters())  # shared ones once
        parameters = {name: parameter for name, parameter in everything.items() if parameter.requires_grad}
        self.frozen = {name: parameter for name, parameter in everything.items() if name not in parameters}
        if not parameters:
            reason = " (requires_grad is False for all)" if self.frozen else ""
            raise TypeError(f"the model has no parameters that train{reason}")
        device = next(iter(parameters.values())).device
        buffers = {}
        for name, buffer in model.named_buffers():
            local = self.frozen and (buffer.device, buffer.dtype) != (device, torch.float32)
            if buffer.is_floating_point() and not local:
                _check(name, buffer, device)
                if buffer.isfinite().all():
                    buffers[name] = buffer
        for name, parameter in parameters.items():
            _check(name, parameter, device)
            if not parameter.isfinite().all():
                raise ValueError(f"{name} has elements that are not finite. Load a model that is not damaged.")
        super().__init__(buffers | parameters, statistics=buffers, device=device)
        # With worker processes that train it.
        self._shared = device.type == "cpu" and next(iter(parameters.values())).is_shared()  # type: ignore[no-untyped-call]
        if self._shared:
            self.parameters.share_memory_()  # type: ignore[no-untyped-call]
        self._trained = set(parameters)
        self._views = self.views(self.parameters)
        self._search_at = -math.inf
        self.follow()

    def describe(self) -> str:
        """Number of elements, and the shape of every tensor."""
        shapes = [f"{entry.name} {'x'.join(map(str, entry.shape))}" for entry in self.entries]
        return f"{sum(entry.size for entry in self.entries):,} elements ({', '.join(shapes)})"

    def frozen_checksum(self) -> Tensor:
        """Of names and some elements of each frozen parameter: f32[4], whole numbers below 2**16."""
        digest = xxhash.xxh3_64()
        for name, parameter in self.frozen.items():
            digest.update(name.encode())
            with contextlib.suppress(RuntimeError):  # quantised ones of some libraries have no bytes, and those on "meta" no values
                some = parameter.detach().flatten()[:: parameter.numel() // SAMPLED + 1]
                digest.update(some.cpu().contiguous().view(torch.uint8).numpy().data)
        return torch.tensor([digest.intdigest() >> shift & 0xFFFF for shift in (0, 16, 32, 48)], dtype=torch.float32, device="cpu")

    @torch.no_grad()
    def follow(self) -> None:
        """Takes the values of tensors that have got other memory, and makes them views again.

        On a GPU, ``flatten_parameters()`` of an LSTM does this in every forward pass.

        A buffer that has another shape now, such as a table for longer inputs, stays local.

        Raises RuntimeError when a parameter has changed its shape, dtype or device, and within a second after one was added, removed or
        unfrozen.
        """
        if (now := time.monotonic()) >= self._search_at:  # takes longer than the rest
            self._search_at = now + SEARCH_S
            self._search()
        for (name, view), tensor in zip(self._views.items(), self.tensors(), strict=True):
            if tensor is None or tensor.data_ptr() != view.data_ptr():
                if tensor is None or (tensor.shape, tensor.dtype, tensor.device) != (view.shape, view.dtype, view.device):
                    if name not in self._trained:
                        continue
                    raise RuntimeError(f"{name} was removed or has another shape, dtype or device than in Gossip(model). Change it before.")
                if name in self._trained and not isinstance(tensor, nn.Parameter):  # pruning computes it from a new parameter
                    raise RuntimeError(f"{name} was removed after Gossip(model). Change it before.")
                view.copy_(tensor)
                tensor.data = view if self._shared else _with_own_storage(view)  # the same Parameter, so the optimiser keeps it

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
            raise RuntimeError(f"{changed[0]} was added or removed after Gossip(model). Create all layers before.")
        self._owners = [self._owner(name) for name in self._views]

    def tensors(self) -> list[Tensor | None]:
        """Those of the model, in the order of ``entries``."""
        return [getattr(module, name, None) for module, name in self._owners]

    def _owner(self, name: str) -> tuple[nn.Module, str]:
        """The module that has the tensor, and the tensor's name there. Asking it is much faster than ``named_parameters``."""
        path, _, leaf = name.rpartition(".")
        return self._model.get_submodule(path), leaf


def _check(name: str, tensor: Tensor, device: torch.device) -> None:
    """Raises TypeError unless ``tensor`` is float32 and on ``device``."""
    if tensor.device != device:
        raise TypeError(f"{name} is on {tensor.device}, other parameters are on {device}. Move the whole model to one device.")
    if tensor.dtype is not torch.float32:
        raise TypeError(f"{name} is {tensor.dtype}, but only float32 can be averaged. Train in float32, with torch.autocast for speed.")


def _with_own_storage(view: Tensor) -> Tensor:
    """The same memory as a tensor whose storage has nothing else.

    Checkpoint formats such as safetensors reject or leave out tensors that share a storage.
    """
    first = view.element_size() * view.storage_offset()
    storage = view.untyped_storage()[first : first + view.nbytes]
    own: Tensor = torch.empty(0, dtype=view.dtype, device=view.device).set_(storage, 0, view.shape)  # type: ignore[call-overload]
    return own
