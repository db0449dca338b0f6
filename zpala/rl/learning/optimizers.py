"""Optimisers for flat vectors, which need only a few in-place kernels for the whole network. Also the backward pass with clipping.

The state stays on the node; only a node that joins copies another's. ``state`` has every vector by name, f32[numel]; ``steps`` counts the
steps taken. Padding has gradient 0 and stays 0 in the parameters. Frozen parameters and their state don't change.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor

from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.models.flat_parameters import FlatParameters


class Delay(NamedTuple):
    """The parameters before the offset ``stop``, and their state, change only in every ``period``-th step, beginning with the first."""

    stop: int = 0
    period: int = 1


class Optimizer(Protocol):
    """Interface of an optimiser. Joining a run overwrites its vectors in place."""

    steps: int
    # ``step`` clips the gradients to this L2 norm; None: the caller has clipped them
    max_grad_norm: float | Tensor | None
    delay: Delay

    @property
    def state(self) -> Mapping[str, Tensor]: ...

    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        """One step in place; all f32[numel]."""


@dataclass(frozen=True, slots=True)
class OptimizerSettings:
    """Name and settings of an optimiser; see ``RMSprop`` and ``Adam``."""

    name: Literal["rmsprop", "adam"] = "rmsprop"
    alpha: float = 0.99
    epsilon: float = 1e-5
    epsilon_inside_root: bool = False
    initial_square_average: float = 0.0
    beta1: float = 0.9
    beta2: float = 0.999

    @property
    def momentum(self) -> float:
        """Fraction of a step that comes from earlier gradients."""
        return self.beta1 if self.name == "adam" else 0.0


_DEFAULTS = OptimizerSettings()
# the parts of the vectors that a step changes, see ``FlatParameters.learning``
Learning = Callable[[], Sequence[slice]]


def _everything() -> Sequence[slice]:
    return [slice(0, sys.maxsize)]


def _due(parts: Sequence[slice], delay: Delay, steps: int) -> Iterator[tuple[slice, int]]:
    """Yields the pieces of ``parts`` that change after ``steps`` steps, each with the number of steps that have changed it before."""
    for part in parts:
        if delay.period == 1 or part.start >= delay.stop:
            yield part, steps
            continue
        if steps % delay.period == 0:
            yield slice(part.start, min(part.stop, delay.stop)), steps // delay.period
        if part.stop > delay.stop:
            yield slice(delay.stop, part.stop), steps


class RMSprop:
    """v = alpha v + (1 - alpha) g^2;  x -= lr g / (sqrt(v) + epsilon), or x -= lr g / sqrt(v + epsilon) with ``epsilon_inside_root``.

    torch puts epsilon outside and starts v at 0; TensorFlow 1 puts it inside and starts v at 1, which makes the first steps small.
    Source: Tieleman & Hinton 2012, lecture 6.5.
    """

    def __init__(
        self,
        numel: int,
        device: torch.device | str = "cpu",
        settings: OptimizerSettings = _DEFAULTS,
        learning: Learning = _everything,
    ) -> None:
        self.steps = 0
        self.max_grad_norm: float | Tensor | None = None
        self.delay = Delay()
        self._learning = learning
        self._settings = settings
        self._square_average = torch.full(
            (numel,), settings.initial_square_average, dtype=torch.float32, device=device
        )
        self.state = {"square_average": self._square_average}

    @torch.no_grad()
    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        if self.max_grad_norm is not None:
            clip_gradient_norm(gradients, self.max_grad_norm)
        alpha, epsilon = self._settings.alpha, self._settings.epsilon
        for part, _ in _due(self._learning(), self.delay, self.steps):
            v, gradient = self._square_average[part], gradients[part]
            v.mul_(alpha).addcmul_(gradient, gradient, value=1.0 - alpha)
            root = (
                (v + epsilon).sqrt_()
                if self._settings.epsilon_inside_root
                else v.sqrt().add_(epsilon)
            )
            parameters[part].addcdiv_(gradient, root, value=-lr)
        self.steps += 1


class Adam:
    """Adam with bias correction, without weight decay: torch's own fused kernel. Source: Kingma & Ba 2015, arXiv 1412.6980."""

    def __init__(
        self,
        numel: int,
        device: torch.device | str = "cpu",
        settings: OptimizerSettings = _DEFAULTS,
        learning: Learning = _everything,
    ) -> None:
        self.steps = 0
        self.max_grad_norm: float | Tensor | None = None
        self.delay = Delay()
        self._learning = learning
        self._constants: Any = {
            "beta1": settings.beta1,
            "beta2": settings.beta2,
            "eps": settings.epsilon,
        }
        self._constants |= {"weight_decay": 0.0, "amsgrad": False, "maximize": False}
        first, second = (torch.zeros(numel, dtype=torch.float32, device=device) for _ in range(2))
        self.state = {"first_moment": first, "second_moment": second}
        self._step = torch.zeros((), dtype=torch.float32, device=device)  # the kernel's own count

    @torch.no_grad()
    def step(self, parameters: Tensor, gradients: Tensor, lr: float) -> None:
        if self.max_grad_norm is not None:
            clip_gradient_norm(gradients, self.max_grad_norm)
        first, second = self.state.values()
        for part, steps in _due(self._learning(), self.delay, self.steps):
            self._step.fill_(steps + 1)
            vectors = [parameters[part]], [gradients[part]], [first[part]], [second[part]]
            # ``torch.optim.adam.adam`` calls the same kernel, but for a small network its checks take longer than the step.
            torch._fused_adam_(*vectors, [], [self._step], lr=lr, **self._constants)
        self.steps += 1


def optimizer_settings(settings: AlgorithmSettings) -> OptimizerSettings:
    """The optimiser that the run file describes."""
    of_tensorflow = settings.optimizer == "rmsprop_tf"
    return OptimizerSettings(
        name="adam" if settings.optimizer == "adam" else "rmsprop",
        epsilon=settings.optimizer_epsilon,
        epsilon_inside_root=of_tensorflow,
        initial_square_average=settings.initial_square_average if of_tensorflow else 0.0,
    )


def build_optimizer(
    settings: OptimizerSettings,
    numel: int,
    device: torch.device | str = "cpu",
    learning: Learning = _everything,
) -> RMSprop | Adam:
    """The optimiser that ``settings`` describe, for vectors f32[numel] on ``device``. It changes the parts ``learning()``."""
    return (Adam if settings.name == "adam" else RMSprop)(numel, device, settings, learning)


def clip_gradient_norm(gradients: Tensor, max_norm: float | Tensor) -> Tensor:
    """Scales the flat ``gradients`` f32[numel] in place to an L2 norm of at most ``max_norm``; returns the norm before, a f32 scalar.

    Doesn't synchronise with the device. Equal to ``torch.nn.utils.clip_grad_norm_`` except for rounding.

    Args:
        max_norm: a f32 scalar on the device if it changes between calls: a CUDA graph keeps the value of a float.
    """
    norm: Tensor = torch.linalg.vector_norm(gradients)
    gradients.mul_(torch.clamp((norm + 1e-6).reciprocal() * max_norm, max=1.0))
    return norm


def backward_and_clip(
    flat: FlatParameters, total: Tensor, max_grad_norm: float | Tensor, numbers: Sequence[Tensor]
) -> Tensor:
    """Leaves the gradient of ``total`` (a f32 scalar with a graph), scaled to ``max_grad_norm``, in ``flat.gradients``.

    A CUDA graph can record it. ``apply_step`` is separate, because the host first checks that loss and gradient are finite.

    Args:
        max_grad_norm: see ``clip_gradient_norm``.
    Returns: f32[2 + K] for ``apply_step``: ``total``, the L2 norm before clipping, the K ``numbers`` (scalars of the device).
    """
    flat.set_gradients(total)
    norm = clip_gradient_norm(flat.gradients, max_grad_norm)
    return torch.stack([total.detach(), norm, *(number.detach() for number in numbers)])


def apply_step(
    found: Sequence[float], flat: FlatParameters, optimizer: Optimizer, learning_rate: float
) -> bool:
    """One optimiser step with ``flat.gradients``; False, and no step, if loss or gradient in ``found`` are not finite.

    Args:
        found: the result of ``backward_and_clip`` as floats.
    """
    total, norm, *_ = found
    if not (math.isfinite(total) and math.isfinite(norm)):
        return False
    optimizer.step(flat.parameters, flat.gradients, learning_rate)
    return True
