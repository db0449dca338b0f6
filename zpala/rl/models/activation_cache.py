"""Caches the layer outputs of an image trunk during acting, so that learning can reuse them.

No parameter changes between acting and learning, so both forward passes give the same outputs. Only
outputs are cached, not autograd graphs: the update then has one backward pass for the whole rollout
instead of T small ones. All rollouts use the same memory, because allocating new pages costs more
time than copying the outputs.

A sample is one step of one environment, so a rollout has T * N samples.
"""

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable


class ImageScaling(nn.Module):
    """Converts images [B, channels, height, width] to float32, and scales bytes to [0, 1]."""

    activations: ActivationCache | None = None
    channels_last = False  # whether the result has that memory layout
    is_skipped = False  # whether an earlier layer has converted the images

    def forward(self, images: Tensor) -> Tensor:
        if self.is_skipped:
            return images
        cache = self.activations
        if cache is not None and cache.mode == "recall":
            return cache.recall(self)
        if self.channels_last:  # Changing the layout is faster before the conversion to float.
            images = torch.stack(images.unbind(1), dim=-1).permute(0, 3, 1, 2)
        if cache is None or cache.mode == "off":
            x = torch.empty_like(images, dtype=torch.float32).copy_(images)
        else:
            x = cache.rows(self, images, torch.float32).copy_(images)
        return self._scale(x, 1.0 / 255.0 if images.dtype is torch.uint8 else 1.0)

    def _scale(self, x: Tensor, factor: float) -> Tensor:
        return x.mul_(factor)


class _Layer(nn.Module):
    """A mixin that lets a layer cache its outputs during acting, and reuse them in learning."""

    activations: ActivationCache | None = None
    weight: Tensor
    bias: Any

    def forward(self, x: Tensor) -> Tensor:
        cache = self.activations
        if cache is not None and cache.mode == "recall":
            recalled: Tensor = _Recalled.apply(x, self.weight, self.bias, self, cache)
            return recalled
        y: Tensor = super().forward(x)
        if cache is not None and cache.mode == "keep":
            cache.rows(self, y, y.dtype).copy_(y)
        return y

    @abstractmethod
    def gradients(self, gradient: Tensor, x: Tensor, x_needs_gradient: bool) -> tuple[Tensor | None, Tensor, Tensor]:
        """Returns the gradients of input ``x``, weight and bias from the outputs' ``gradient``."""


class CachedConv2d(_Layer, nn.Conv2d):
    """An ``nn.Conv2d`` that can cache its outputs during acting, and reuse them in learning."""

    def gradients(self, gradient: Tensor, x: Tensor, x_needs_gradient: bool) -> tuple[Tensor | None, Tensor, Tensor]:
        geometry = (self.stride, self.padding, self.dilation, False, (0, 0), self.groups)
        gradients: tuple[Tensor | None, Tensor, Tensor] = torch.ops.aten.convolution_backward(
            gradient, x, self.weight, [len(self.weight)], *geometry, (x_needs_gradient, True, True)
        )
        return gradients


class CachedLinear(_Layer, nn.Linear):
    """An ``nn.Linear`` that can cache its outputs during acting, and reuse them in learning."""

    def gradients(self, gradient: Tensor, x: Tensor, x_needs_gradient: bool) -> tuple[Tensor | None, Tensor, Tensor]:
        x_gradient = gradient @ self.weight if x_needs_gradient else None
        weight_gradient = gradient.t() @ x
        bias_gradient = gradient.sum(0)
        return x_gradient, weight_gradient, bias_gradient


class ActivationCache:
    """The cache of the ``ImageScaling``, ``CachedConv2d`` and ``CachedLinear`` layers of a ``trunk``."""

    def __init__(self, trunk: nn.Module) -> None:
        layers = [layer for layer in trunk.modules() if isinstance(layer, ImageScaling | _Layer)]
        for layer in layers:
            layer.activations = self
        self.possible = bool(layers)  # Other layers are too cheap to gain from a cache.
        # The layers ignore the cache, write it while acting, or read it while learning.
        self.mode: Literal["off", "keep", "recall"] = "off"
        self._kept: dict[int, Tensor] = {}  # The outputs for all samples, by the layer's ``id``.
        self._first = 0
        self._samples = 0

    @contextmanager
    def keeping(self, first: int, samples: int) -> Iterator[None]:
        """Caches the layer outputs of a forward pass within the block, and disables gradients.

        The rollout has ``samples`` observations, and the batch begins at the index ``first`` among them.
        """
        self.mode = "keep"
        self._first = first
        self._samples = samples
        try:
            with torch.no_grad():
                yield
        finally:
            self.mode = "off"

    @contextmanager
    def recalling(self) -> Iterator[None]:
        """Within the block, a forward pass over the whole rollout, in order, reuses the outputs cached in acting."""
        self.mode = "recall"
        try:
            yield
        finally:
            self.mode = "off"

    def rows(self, layer: nn.Module, like: Tensor, dtype: torch.dtype) -> Tensor:
        """Returns the slice in which ``layer`` caches the current batch's outputs, with the layout of ``like``."""
        kept = self._kept.get(id(layer))
        if kept is None or len(kept) != self._samples:
            is_channels_last = like.is_contiguous(memory_format=torch.channels_last)
            layout = torch.channels_last if is_channels_last else torch.contiguous_format
            kept = torch.empty((self._samples, *like.shape[1:]), dtype=dtype, device=like.device, memory_format=layout)
            self._kept[id(layer)] = kept
        return kept[self._first : self._first + len(like)]

    def recall(self, layer: nn.Module) -> Tensor:
        return self._kept[id(layer)].detach()


class _Recalled(torch.autograd.Function):
    """Replaces a layer's forward pass by its cached outputs, but keeps its real backward pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor, layer: _Layer, cache: ActivationCache) -> Tensor:
        ctx.save_for_backward(x)
        ctx.layer = layer
        return cache.recall(layer)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        gradients = ctx.layer.gradients(gradient, *ctx.saved_tensors, ctx.needs_input_grad[0])
        return (*gradients, None, None)
