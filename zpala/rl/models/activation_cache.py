"""Caches the layer outputs of an image trunk during acting, so that learning can reuse them.

No parameter changes between acting and learning, so both forward passes give the same outputs. Only
outputs are cached, not autograd graphs: the update then has one backward pass for the whole rollout
instead of T small ones. All rollouts use the same memory, because allocating new pages costs more
time than copying the outputs.

A sample is one step of one environment, so a rollout has T * N samples.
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
    """Converts images [B, channels, height, width] to float32, and scales bytes to [0, 1].

    With ``channels_last``, the result has that memory layout. It can be cached while actions are
    chosen, and reused in learning.
    """

    activations: Activations | None = None

    def __init__(self, channels_last: bool) -> None:
        super().__init__()
        self._channels_last = channels_last

    def forward(self, images: Tensor) -> Tensor:
        """Returns ``images`` as float32, with bytes scaled to [0, 1].

        If the cache is on, acting stores the result, and learning gets it back without computing.
        """
        cache = self.activations
        if cache is not None and cache.mode == "recall":
            return cache.recall(self)
        if self._channels_last:  # Changing the layout is faster before the conversion to float.
            images = torch.stack(images.unbind(1), dim=-1).permute(0, 3, 1, 2)
        if cache is None or cache.mode == "off":
            x = images.to(torch.float32)
        else:
            x = cache.rows(self, images, torch.float32).copy_(images)
        return x.mul_(1.0 / 255.0) if images.dtype is torch.uint8 else x


class _Layer(nn.Module):
    """A mixin that lets a layer cache its outputs during acting, and reuse them in learning."""

    activations: Activations | None = None
    weight: Tensor
    bias: Any

    def forward(self, x: Tensor) -> Tensor:
        """Returns the layer's output for ``x``, from the cache if its mode is "recall" (learning).

        Otherwise the output is computed. In the mode "keep" (acting), it is also cached.
        """
        cache = self.activations
        if cache is not None and cache.mode == "recall":
            y: Tensor = _Recalled.apply(x, self.weight, self.bias, self, cache)  # type: ignore[no-untyped-call]
            return y
        y = super().forward(x)
        if cache is not None and cache.mode == "keep":
            cache.rows(self, y, y.dtype).copy_(y)
        return y

    @abstractmethod
    def gradients(
        self, gradient: Tensor, x: Tensor, x_needs_gradient: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        """Runs the layer's backward pass; returns the gradients of input, weight and bias.

        Args:
            gradient: The gradient of the layer's outputs.
            x: The layer's input.
            x_needs_gradient: Whether ``x`` needs a gradient. If not, the first result is None.
        """


class Convolution(_Layer, nn.Conv2d):
    """An ``nn.Conv2d`` that can cache its outputs during acting, and reuse them in learning."""

    def gradients(
        self, gradient: Tensor, x: Tensor, x_needs_gradient: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        """Backpropagates ``gradient`` to the input ``x`` (if needed), the weight and the bias."""
        geometry = (self.stride, self.padding, self.dilation, False, (0, 0), self.groups)
        gradients: tuple[Tensor | None, Tensor, Tensor] = torch.ops.aten.convolution_backward(
            gradient, x, self.weight, [len(self.weight)], *geometry, (x_needs_gradient, True, True)
        )
        return gradients


class Linear(_Layer, nn.Linear):
    """An ``nn.Linear`` that can cache its outputs during acting, and reuse them in learning."""

    def gradients(
        self, gradient: Tensor, x: Tensor, x_needs_gradient: bool
    ) -> tuple[Tensor | None, Tensor, Tensor]:
        """Backpropagates ``gradient`` to the input ``x`` (if needed), the weight and the bias."""
        x_gradient = gradient @ self.weight if x_needs_gradient else None
        weight_gradient = gradient.t() @ x
        bias_gradient = gradient.sum(0)
        return x_gradient, weight_gradient, bias_gradient


class Activations:
    """Caches an image encoder's layer outputs during acting, to spare learning a forward pass.

    It covers the ``Scaling``, ``Convolution`` and ``Linear`` layers of the encoder ``trunk``.

    Attributes:
        possible: Whether the trunk has such layers. Other layers are too cheap to gain from a
            cache.
        mode: Whether the layers ignore the cache ("off"), write it ("keep") or read it ("recall").
    """

    def __init__(self, trunk: nn.Module) -> None:
        layers = [layer for layer in trunk.modules() if isinstance(layer, Scaling | _Layer)]
        for layer in layers:
            layer.activations = self
        self.possible = bool(layers)
        self.mode: Literal["off", "keep", "recall"] = "off"
        self._kept: dict[int, Tensor] = {}  # The outputs for all samples, by the layer's ``id``.
        self._first = 0
        self._samples = 0

    @contextmanager
    def keeping(self, first: int, samples: int) -> Iterator[None]:
        """Caches the layer outputs of a forward pass within the block, and disables gradients.

        Args:
            first: The position of the batch's first observation in the flattened rollout.
            samples: The number of observations in the whole rollout, steps times environments.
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
        """Within the block, layers return the outputs that they cached while actions were chosen.

        The forward pass must cover the whole rollout in order. Gradients still work.
        """
        self.mode = "recall"
        try:
            yield
        finally:
            self.mode = "off"

    def rows(self, layer: nn.Module, like: Tensor, dtype: torch.dtype) -> Tensor:
        """Returns the slice of the cache into which ``layer`` writes the current batch's outputs.

        The slice has the shape and the memory layout of ``like``. The first call allocates the
        layer's cache for the whole rollout.
        """
        kept = self._kept.get(id(layer))
        if kept is None or len(kept) != self._samples:
            is_channels_last = like.is_contiguous(memory_format=torch.channels_last)
            layout = torch.channels_last if is_channels_last else torch.contiguous_format
            kept = torch.empty(
                (self._samples, *like.shape[1:]),
                dtype=dtype,
                device=like.device,
                memory_format=layout,
            )
            self._kept[id(layer)] = kept
        return kept[self._first : self._first + len(like)]

    def recall(self, layer: nn.Module) -> Tensor:
        """Returns the outputs that ``layer`` has cached during acting, for the whole rollout."""
        return self._kept[id(layer)].detach()


class _Recalled(torch.autograd.Function):
    """Replaces a layer's forward pass by its cached outputs, but keeps its real backward pass."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor, layer: _Layer, cache: Activations
    ) -> Tensor:
        """Returns the cached outputs of ``layer``, and saves its input ``x`` for ``backward``."""
        ctx.save_for_backward(x)
        ctx.layer = layer
        return cache.recall(layer)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Returns the gradients of the layer's input, weight and bias, as if it had been run."""
        gradients = ctx.layer.gradients(gradient, *ctx.saved_tensors, ctx.needs_input_grad[0])
        return (*gradients, None, None)
