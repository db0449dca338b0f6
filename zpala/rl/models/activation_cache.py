"""Reuses activations: learning takes the outputs of an image trunk's layers from acting instead of computing them again.

No parameter changes between acting and learning, so both forward passes are equal. The update has one backward pass for the whole rollout;
with the graphs of acting it would need T small ones. The memory is reused for all rollouts, because new pages cost more time than copying
the outputs.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable


class Scaling(nn.Module):
    """Images [B, channels, height, width] -> f32 in the chosen memory layout, bytes scaled to [0, 1]. Can keep its outputs."""

    activations: Activations | None = None

    def __init__(self, channels_last: bool) -> None:
        super().__init__()
        self._channels_last = channels_last

    def forward(self, images: Tensor) -> Tensor:
        memory = self.activations
        if memory is not None and memory.mode == "recall":
            return memory.recall(self)
        if self._channels_last:  # faster before the conversion to float
            images = torch.stack(images.unbind(1), dim=-1).permute(0, 3, 1, 2)
        if memory is None or memory.mode == "off":
            x = images.to(torch.float32)
        else:
            x = memory.rows(self, images, torch.float32).copy_(images)
        return x.mul_(1.0 / 255.0) if images.dtype is torch.uint8 else x


class _Layer(nn.Module):
    """Mixin for PyTorch layers: keeps their outputs."""

    activations: Activations | None = None
    weight: Tensor
    bias: Any

    def forward(self, x: Tensor) -> Tensor:
        memory = self.activations
        if memory is not None and memory.mode == "recall":
            y: Tensor = _Recalled.apply(x, self.weight, self.bias, self, memory)  # type: ignore[no-untyped-call]
            return y
        y = super().forward(x)
        if memory is not None and memory.mode == "keep":
            memory.rows(self, y, y.dtype).copy_(y)
        return y

    @abstractmethod
    def gradients(
        self, gradient: Tensor, x: Tensor, of_x: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        """Gradients of ``x`` (if ``of_x``), weight and bias, from the ``gradient`` of the outputs."""


class Convolution(_Layer, nn.Conv2d):
    def gradients(
        self, gradient: Tensor, x: Tensor, of_x: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        geometry = (self.stride, self.padding, self.dilation, False, (0, 0), self.groups)
        found: tuple[Tensor | None, Tensor, Tensor] = torch.ops.aten.convolution_backward(
            gradient, x, self.weight, [len(self.weight)], *geometry, (of_x, True, True)
        )
        return found


class Linear(_Layer, nn.Linear):
    def gradients(
        self, gradient: Tensor, x: Tensor, of_x: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        return gradient @ self.weight if of_x else None, gradient.t() @ x, gradient.sum(0)


class Activations:
    """The memory of all ``Scaling``, ``Convolution`` and ``Linear`` layers of ``trunk``."""

    def __init__(self, trunk: nn.Module) -> None:
        layers = [layer for layer in trunk.modules() if isinstance(layer, Scaling | _Layer)]
        for layer in layers:
            layer.activations = self
        self.possible = bool(layers)  # other layers are too cheap to gain anything
        self.mode: Literal["off", "keep", "recall"] = "off"
        self._kept: dict[int, Tensor] = {}  # of all cells, by layer
        self._first = self._cells = 0

    @contextmanager
    def keeping(self, first: int, cells: int) -> Iterator[None]:
        """Keeps the outputs of a forward pass without a graph, of the cells from ``first`` on. ``cells``: of the rollout, T * N."""
        self.mode, self._first, self._cells = "keep", first, cells
        try:
            with torch.no_grad():
                yield
        finally:
            self.mode = "off"

    @contextmanager
    def recalling(self) -> Iterator[None]:
        """Reuses them in a forward pass of all cells in order."""
        self.mode = "recall"
        try:
            yield
        finally:
            self.mode = "off"

    def rows(self, layer: nn.Module, like: Tensor, dtype: torch.dtype) -> Tensor:
        """Memory for the outputs of ``layer`` for the present cells, in the shape and layout of ``like``."""
        kept = self._kept.get(id(layer))
        if kept is None or len(kept) != self._cells:
            layout = (
                torch.channels_last
                if like.is_contiguous(memory_format=torch.channels_last)
                else torch.contiguous_format
            )
            kept = torch.empty(
                (self._cells, *like.shape[1:]),
                dtype=dtype,
                device=like.device,
                memory_format=layout,
            )
            self._kept[id(layer)] = kept
        return kept[self._first : self._first + len(like)]

    def recall(self, layer: nn.Module) -> Tensor:
        return self._kept[id(layer)].detach()


class _Recalled(torch.autograd.Function):
    """Forward: returns the kept outputs. Backward: as the layer."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor, layer: _Layer, memory: Activations
    ) -> Tensor:
        ctx.save_for_backward(x)
        ctx.layer = layer
        return memory.recall(layer)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        return (
            *ctx.layer.gradients(gradient, *ctx.saved_tensors, ctx.needs_input_grad[0]),
            None,
            None,
        )
