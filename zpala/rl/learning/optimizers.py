"""Optimisers for flat parameter vectors, and the backward pass with gradient clipping.

With one flat vector, an optimiser step needs only a few in-place kernels for the whole network.
Padding in the vector has the gradient 0, and so stays 0. Frozen parameters and their optimiser
state don't change.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor

from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.models.flat_parameters import FlatParameters


class Delay(NamedTuple):
    """Tells an optimiser to update some parameters only in every Nth step, as for SAC's policy.

    Attributes:
        stop: The parameters before this offset in the flat vector are delayed.
        period: The number N. The first step is one that updates them and their optimiser state.
    """

    stop: int = 0
    period: int = 1


class Optimizer(Protocol):
    """The interface of an optimiser for the flat vector of a network's parameters.

    Nodes don't average the optimiser's state. A node that joins a run overwrites its ``state`` in
    place with that of another node.

    Attributes:
        steps: Number of optimiser steps so far.
        max_grad_norm: The L2 norm to which ``step`` clips the gradients. None means that the caller
            clips them. For your own algorithm, zpala sets it from the settings.
        delay: Which parameters change only in every Nth step. By default, none do.
        lr_factors: Slices of the flat vector, each with a factor for its learning rate. By default,
            there are none.
        after_step: Is called after every step. The node uses it to serve its peers and signals.

    Example:
        ```python
        self.flat.zero_gradients()
        loss.backward()
        self.optimizer.step(self.flat.parameters, self.flat.gradients, learning_rate)
        ```
    """

    steps: int
    max_grad_norm: float | Tensor | None
    delay: Delay
    lr_factors: Sequence[tuple[slice, float]]
    after_step: Callable[[], None]

    @property
    def state(self) -> Mapping[str, Tensor]:
        """The optimiser's vectors f32[numel] by name, such as the moments of Adam."""

    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        """Makes one optimiser step, which changes ``parameters`` in place.

        Args:
            parameters: The flat parameters, f32[numel].
            gradients: Their gradients, f32[numel].
            lr: The learning rate.
        """


@dataclass(frozen=True, slots=True)
class OptimizerSettings:
    """The choice between RMSprop and Adam, and their hyperparameters except the learning rate."""

    name: Literal["rmsprop", "adam"] = "rmsprop"
    alpha: float = 0.99
    epsilon: float = 1e-5
    epsilon_inside_root: bool = False
    initial_square_average: float = 0.0
    beta1: float = 0.9
    beta2: float = 0.999

    @property
    def momentum(self) -> float:
        """The optimiser's momentum: ``beta1`` for Adam, and 0 for RMSprop."""
        return self.beta1 if self.name == "adam" else 0.0


_DEFAULTS = OptimizerSettings()
# A function that returns the slices of the flat vector that are not frozen.
TrainableSlices = Callable[[], Sequence[slice]]


def _whole_vector() -> Sequence[slice]:
    """Returns one slice that covers all parameters, which means that none are frozen."""
    return [slice(0, sys.maxsize)]


def _slices_to_update(
    parts: Sequence[slice], optimizer: Optimizer, lr: float
) -> Iterator[tuple[slice, int, float]]:
    """Yields each slice to update now, with its number of earlier updates and its learning rate.

    ``parts`` are the slices that are not frozen.
    """
    delay, steps, factors = optimizer.delay, optimizer.steps, optimizer.lr_factors
    edges = [edge for span, _ in factors for edge in (span.start, span.stop)]
    if delay.period > 1:
        edges.append(delay.stop)
    for part in parts:
        inner = sorted({edge for edge in edges if part.start < edge < part.stop})
        for start, stop in pairwise([part.start, *inner, part.stop]):
            period = delay.period if start < delay.stop else 1
            if steps % period == 0:
                factor = math.prod(f for span, f in factors if span.start <= start < span.stop)
                yield slice(start, stop), steps // period, lr * factor


class RMSprop:
    """The RMSprop optimiser (Tieleman & Hinton 2012, lecture 6.5).

        v = alpha v + (1 - alpha) g^2
        x -= lr g / (sqrt(v) + epsilon)
        x -= lr g / sqrt(v + epsilon)      instead, with ``epsilon_inside_root``

    PyTorch puts epsilon outside the root and starts v at 0. TensorFlow 1 puts it inside and starts
    v at 1, which makes the first steps small.

    ``numel`` is the number of parameters, and ``learning()`` returns their slices that aren't
    frozen.
    """

    def __init__(
        self,
        numel: int,
        device: torch.device | str = "cpu",
        settings: OptimizerSettings = _DEFAULTS,
        learning: TrainableSlices = _whole_vector,
    ) -> None:
        self.steps = 0
        self.max_grad_norm: float | Tensor | None = None
        self.delay = Delay()
        self.lr_factors: Sequence[tuple[slice, float]] = ()
        self.after_step: Callable[[], None] = lambda: None
        self._learning = learning
        self._settings = settings
        self._square_average = torch.full(
            (numel,), settings.initial_square_average, dtype=torch.float32, device=device
        )
        self.state = {"square_average": self._square_average}

    @torch.no_grad()
    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        """Makes one RMSprop step in place. It first clips ``gradients`` if a limit is set."""
        if self.max_grad_norm is not None:
            clip_gradient_norm(gradients, self.max_grad_norm)
        alpha = self._settings.alpha
        epsilon = self._settings.epsilon
        for part, _, rate in _slices_to_update(self._learning(), self, lr):
            square_average = self._square_average[part]
            gradient = gradients[part]
            square_average.mul_(alpha).addcmul_(gradient, gradient, value=1.0 - alpha)
            if self._settings.epsilon_inside_root:
                root = (square_average + epsilon).sqrt_()
            else:
                root = square_average.sqrt().add_(epsilon)
            parameters[part].addcdiv_(gradient, root, value=-rate)
        self.steps += 1
        self.after_step()


class Adam:
    """The Adam optimiser (Kingma & Ba 2015, arXiv 1412.6980), using PyTorch's fused kernel.

    It has bias correction and no weight decay.

    ``numel`` is the number of parameters, and ``learning()`` returns their slices that aren't
    frozen.
    """

    def __init__(
        self,
        numel: int,
        device: torch.device | str = "cpu",
        settings: OptimizerSettings = _DEFAULTS,
        learning: TrainableSlices = _whole_vector,
    ) -> None:
        self.steps = 0
        self.max_grad_norm: float | Tensor | None = None
        self.delay = Delay()
        self.lr_factors: Sequence[tuple[slice, float]] = ()
        self.after_step: Callable[[], None] = lambda: None
        self._learning = learning
        self._constants: Any = {
            "beta1": settings.beta1,
            "beta2": settings.beta2,
            "eps": settings.epsilon,
            "weight_decay": 0.0,
            "amsgrad": False,
            "maximize": False,
        }
        self.state = {
            "first_moment": torch.zeros(numel, dtype=torch.float32, device=device),
            "second_moment": torch.zeros(numel, dtype=torch.float32, device=device),
        }
        # The kernel reads the number of steps from a tensor.
        self._kernel_steps = torch.zeros((), dtype=torch.float32, device=device)

    @torch.no_grad()
    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        """Makes one Adam step in place. It first clips ``gradients`` if a limit is set."""
        if self.max_grad_norm is not None:
            clip_gradient_norm(gradients, self.max_grad_norm)
        first, second = self.state.values()
        for part, steps, rate in _slices_to_update(self._learning(), self, lr):
            self._kernel_steps.fill_(steps + 1)
            vectors = [parameters[part]], [gradients[part]], [first[part]], [second[part]]
            # ``torch.optim.adam.adam`` calls the same kernel, but for a small network its checks
            # take longer than the step.
            torch._fused_adam_(*vectors, [], [self._kernel_steps], lr=rate, **self._constants)
        self.steps += 1
        self.after_step()


def optimizer_settings(settings: AlgorithmSettings) -> OptimizerSettings:
    """Extracts the choice of optimiser and its hyperparameters from an algorithm's settings."""
    like_tensorflow = settings.optimizer == "rmsprop_tf"
    return OptimizerSettings(
        name="adam" if settings.optimizer == "adam" else "rmsprop",
        epsilon=settings.optimizer_epsilon,
        epsilon_inside_root=like_tensorflow,
        initial_square_average=settings.initial_square_average if like_tensorflow else 0.0,
    )


def build_optimizer(
    settings: OptimizerSettings,
    numel: int,
    device: torch.device | str = "cpu",
    learning: TrainableSlices = _whole_vector,
) -> RMSprop | Adam:
    """Creates RMSprop or Adam, as ``settings`` say, for a flat vector of ``numel`` parameters.

    ``learning()`` returns the slices of that vector that are not frozen. Only they are updated.
    """
    optimizer_class = Adam if settings.name == "adam" else RMSprop
    return optimizer_class(numel, device, settings, learning)


def clip_gradient_norm(gradients: Tensor, max_norm: float | Tensor) -> Tensor:
    """Scales a flat vector of gradients in place, so that its L2 norm is at most ``max_norm``.

    It equals ``torch.nn.utils.clip_grad_norm_`` except for rounding, and doesn't wait for the
    device.

    Args:
        gradients: The gradients, f32[numel].
        max_norm: The largest norm. If it changes between calls in a CUDA graph, pass a f32 scalar
            on the device, because the graph would keep the first value of a float.

    Returns:
        The norm before clipping, a f32 scalar.

    Example:
        ```python
        norm = zpala.clip_gradient_norm(self.flat.gradients, 0.5)
        ```
    """
    norm: Tensor = torch.linalg.vector_norm(gradients)
    gradients.mul_(torch.clamp((norm + 1e-6).reciprocal() * max_norm, max=1.0))
    return norm


def backward_and_clip(
    flat: FlatParameters, total: Tensor, max_grad_norm: float | Tensor, statistics: Sequence[Tensor]
) -> Tensor:
    """Computes the gradient of a loss into ``flat.gradients``, and clips it.

    A CUDA graph can record this function. ``apply_step`` is separate, because Python must first
    check that the loss and the gradient are finite.

    Args:
        flat: The parameters and their gradients.
        total: The loss, a f32 scalar.
        max_grad_norm: The L2 norm to which the gradient is clipped; see ``clip_gradient_norm``.
        statistics: K further scalars to return, so that one copy from the device gets them all.

    Returns:
        A vector f32[2 + K] with the loss, the gradient's norm before clipping, and ``statistics``.
    """
    flat.set_gradients(total)
    norm = clip_gradient_norm(flat.gradients, max_grad_norm)
    return torch.stack([total.detach(), norm, *(number.detach() for number in statistics)])


def apply_step(
    results: Sequence[float], flat: FlatParameters, optimizer: Optimizer, learning_rate: float
) -> bool:
    """Makes one optimiser step with ``flat.gradients`` if the loss and the gradient are finite.

    Args:
        results: The loss and the gradient's norm, as ``backward_and_clip`` returns them. Further
            numbers are ignored.
        flat: The parameters and their gradients.
        optimizer: The optimiser that makes the step.
        learning_rate: The learning rate of this step.

    Returns:
        Whether the step was made.
    """
    total, norm, *_ = results
    if not (math.isfinite(total) and math.isfinite(norm)):
        return False
    optimizer.step(flat.parameters, flat.gradients, learning_rate)
    return True
