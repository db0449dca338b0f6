"""The parameters of any PyTorch model as one vector, which ``zpala.Gossip`` averages."""

import contextlib
import logging
import math
import time
from collections.abc import Iterator

import torch
import xxhash
from torch import Tensor, nn

from zpala.averaging.flat_vector import FlatVector

SEARCH_S = 1.0  # time between two searches for new layers
SAMPLED = 1024  # largest number of elements of a frozen parameter that go into the checksum
HALF_DTYPES = (torch.float16, torch.bfloat16)
BUFFER_DTYPES = (*HALF_DTYPES, torch.float32, torch.float64)

_log = logging.getLogger(__name__)


class FlatModel(FlatVector):
    """One vector with the trainable parameters and the floating-point buffers of ``model``.

    The parameters become views of the vector, and ``frozen`` ones stay local. The buffers keep
    their own memory, dtype and device: ``read_buffers`` and ``write_buffers`` copy their finite
    elements. The buffers come first in the vector, because norms and distances exclude them.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        all_parameters = dict(model.named_parameters())  # A shared parameter appears only once.
        parameters = {name: parameter for name, parameter in all_parameters.items() if parameter.requires_grad}
        self.frozen = {name: parameter for name, parameter in all_parameters.items() if name not in parameters}
        if not parameters:
            reason = " (requires_grad is False for all)" if self.frozen else ""
            raise TypeError(f"the model has no parameters that train{reason}")
        device = next(iter(parameters.values())).device
        buffers = {name: buffer for name, buffer in model.named_buffers() if self._is_averaged(name, buffer, device)}
        for name, parameter in parameters.items():
            _check_parameter(name, parameter, device)
        super().__init__(buffers | parameters, statistics=buffers, device=device)
        # A model in shared memory must stay there, because worker processes may train it.
        first_parameter = next(iter(parameters.values()))
        self._shared = device.type == "cpu" and first_parameter.is_shared()  # type: ignore[no-untyped-call]
        if self._shared:
            self.parameters.share_memory_()  # type: ignore[no-untyped-call]
        self._trainable_names = set(parameters)
        self._views = self.views(self.parameters)
        self._search_at = -math.inf
        self._warned_buffers: set[str] = set()  # the buffers that a warning has named
        self.follow()
        self.read_buffers()

    def _is_averaged(self, name: str, buffer: Tensor, device: torch.device) -> bool:
        if buffer.dtype not in BUFFER_DTYPES or buffer.is_meta or buffer.layout != torch.strided:
            return False
        # Such a buffer belongs to the frozen part of the model.
        if self.frozen and (buffer.device != device or buffer.dtype in HALF_DTYPES):
            return False
        is_mask = bool(buffer.isinf().any()) and not _is_running_statistic(name)
        return not is_mask

    def describe(self) -> str:
        shapes = [f"{entry.name} {'x'.join(map(str, entry.shape))}" for entry in self.entries]
        return f"{sum(entry.size for entry in self.entries):,} elements ({', '.join(shapes)})"

    def frozen_checksum(self) -> Tensor:
        """Returns a 64-bit checksum of a sample of each frozen parameter's elements, as f32[4] with 16 bits each."""
        digest = xxhash.xxh3_64()
        for name, parameter in self.frozen.items():
            digest.update(name.encode())
            # Some libraries' quantised parameters have no bytes, and "meta" tensors have no values.
            with contextlib.suppress(RuntimeError):
                stride = parameter.numel() // SAMPLED + 1
                sample = parameter.detach().flatten()[::stride]
                digest.update(sample.cpu().contiguous().view(torch.uint8).numpy().data)
        return torch.tensor(
            [digest.intdigest() >> shift & 0xFFFF for shift in (0, 16, 32, 48)], dtype=torch.float32, device="cpu"
        )

    @torch.no_grad()
    def follow(self) -> None:
        """Makes each trainable parameter that PyTorch has reallocated a view of the flat vector again.

        On a GPU, ``flatten_parameters()`` of an LSTM moves the parameters in every forward pass. Adding,
        removing, unfreezing or reshaping a parameter raises RuntimeError within a second.
        """
        # The search takes longer than the rest of this method, so it is rare.
        if (now := time.monotonic()) >= self._search_at:
            self._search_at = now + SEARCH_S
            self._find_tensors()
        for (name, view), tensor in zip(self._views.items(), self.tensors(), strict=True):
            if name not in self._trainable_names:
                continue
            if tensor is not None and tensor.data_ptr() == view.data_ptr():
                continue
            if tensor is None or not _is_like(tensor, view):
                raise RuntimeError(
                    f"{name} was removed or has another shape, dtype or device than in Gossip(model). Change it before."
                )
            if not isinstance(tensor, nn.Parameter):  # Pruning computes it from a new parameter.
                raise RuntimeError(f"{name} was removed after Gossip(model). Change it before.")
            view.copy_(tensor)
            # The Parameter object stays the same, so the optimiser still updates it.
            tensor.data = view if self._shared else _with_own_storage(view)

    @torch.inference_mode()  # the model may have created a buffer in this mode
    def read_buffers(self) -> None:
        """Copies the model's buffers, such as batch norm's statistics, into the flat vector.

        Elements that are not finite are skipped. A running statistic with such elements would never
        recover, so it is reset to the vector's values, with a warning.
        """
        for name, view, buffer in self._buffers():
            values = buffer.to(view)
            view.copy_(torch.where(values.isfinite(), values, view))
            if _is_running_statistic(name) and not buffer.isfinite().all():
                buffer.copy_(view)
                if name not in self._warned_buffers:
                    self._warned_buffers.add(name)
                    _log.warning(
                        "the buffer %s is not finite, as after an overflow in float16: it gets "
                        "its last finite values back",
                        name,
                    )

    @torch.inference_mode()
    def write_buffers(self) -> None:
        """Copies the vector into the model's buffers. Unchanged and non-finite elements are left as they are.

        Skipping unchanged elements preserves the precision of float64 buffers.
        """
        for _, view, buffer in self._buffers():
            values = buffer.to(view)
            changed = values.isfinite() & (values != view)
            if changed.any():
                buffer.copy_(torch.where(changed.to(buffer.device), view.to(buffer), buffer))

    def _buffers(self) -> Iterator[tuple[str, Tensor, Tensor]]:
        """Yields the name, the slice of the flat vector, and the data of each averaged buffer.

        A buffer whose shape has changed, such as a table that has grown for longer inputs, is left
        out.
        """
        for (name, view), tensor in zip(self._views.items(), self.tensors(), strict=True):
            if name not in self._trainable_names and tensor is not None and tensor.shape == view.shape:
                yield name, view, tensor.data

    def _find_tensors(self) -> None:
        """Finds the module that owns each tensor. Raises RuntimeError if a parameter was added, removed or unfrozen."""
        parameters = dict(self._model.named_parameters())
        trainable = {name for name, parameter in parameters.items() if parameter.requires_grad}
        for name in sorted(trainable - self._trainable_names):
            if name in self.frozen:
                raise RuntimeError(
                    f"{name} has been unfrozen after Gossip(model), which averages only what "
                    "trains. Call requires_grad_(True) before Gossip(model), and freeze the "
                    "parameter after it."
                )
        added = trainable - self._trainable_names
        removed = self._trainable_names - parameters.keys()
        if changed := sorted(added | removed):
            raise RuntimeError(f"{changed[0]} was added or removed after Gossip(model). Create all layers before.")
        # Asking these modules is much faster than calling ``named_parameters``.
        paths = [name.rpartition(".") for name in self._views]
        self._owners = [(self._model.get_submodule(path), leaf) for path, _, leaf in paths]

    def tensors(self) -> list[Tensor | None]:
        """Returns the model's tensors in the order of the vector, with None for a removed one."""
        return [getattr(module, name, None) for module, name in self._owners]


def _is_like(tensor: Tensor, view: Tensor) -> bool:
    return (tensor.shape, tensor.dtype, tensor.device) == (view.shape, view.dtype, view.device)


def _is_running_statistic(name: str) -> bool:
    """Returns whether a buffer is named like batch norm's ``running_mean`` and ``running_var``."""
    return name.rpartition(".")[2].startswith("running_")


def _check_parameter(name: str, tensor: Tensor, device: torch.device) -> None:
    if tensor.device != device:
        raise TypeError(
            f"{name} is on {tensor.device}, other parameters are on {device}. Move the whole model to one device."
        )
    if tensor.dtype is not torch.float32:
        raise TypeError(
            f"{name} is {tensor.dtype}, but only float32 can be averaged. Train in float32, with "
            "torch.autocast for speed."
        )
    if not tensor.isfinite().all():
        raise ValueError(f"{name} has elements that are not finite. Load a model that is not damaged.")


def _with_own_storage(view: Tensor) -> Tensor:
    """Returns a tensor with the memory of ``view``, whose storage contains nothing else.

    Checkpoint formats such as safetensors reject or leave out tensors that share a storage.
    """
    first = view.element_size() * view.storage_offset()
    storage = view.untyped_storage()[first : first + view.nbytes]
    tensor = torch.empty(0, dtype=view.dtype, device=view.device)
    tensor.set_(storage, 0, view.shape)  # type: ignore[call-overload]
    return tensor
