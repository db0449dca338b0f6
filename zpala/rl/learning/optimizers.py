"""Optimisers for flat parameter vectors, and the backward pass with gradient clipping.

With one flat vector, an optimiser step needs only a few in-place kernels for the whole network.
Padding in the vector has the gradient 0, and so stays 0. Frozen parameters and their optimiser
state don't change.

``Optimizer.step`` passes the learning rate and the step's number as Python numbers. ``Optimizer.planned_step`` passes
them as tensors, so that a CUDA graph can record it. Both run the same ``_update``.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.models.flat_parameters import FlatParameters


@dataclass(slots=True)
class _Group:
    span: slice
    lr_factor: float
    period: int


class _Step(NamedTuple):
    """The numbers for one optimiser step on one slice of the flat vector. Tensors are f32 scalars on the device."""

    earlier: int  # The slice's steps so far. Whatever depends on this number must be part of ``Optimizer.variant``.
    number: float | Tensor  # earlier + 1, for arithmetic
    lr: float | Tensor
    warm_up: float | Tensor  # the factor of ``lr`` in the first steps
    least_damping: float | Tensor  # 1 / ``Optimizer.lr_multiplier``


class Optimizer(ABC):
    """The optimiser for the flat vector of a network's parameters.

    Nodes don't average the optimiser's state. A node that joins a run overwrites its ``state`` in
    place with that of another node.

    Attributes:
        steps: Number of optimiser steps so far.
        state: The optimiser's float32 vectors by name, such as the moments of Adam.
        max_grad_norm: The L2 norm to which ``step`` clips the gradients. ``Algorithm`` sets it from the settings.
        delayed_step: f32[numel], the change that the parameters don't contain yet, or None; see ``delay_steps``.
        holds_steps: Whether delayed steps add up until ``release``, instead of waiting only for the next step.
        lr_multiplier: The factor by which the node has raised the learning rate for a growing batch. Only SOAP uses it.
        hooks: Functions that are called after every step. The node adds one, which serves peers and handles signals.

    Example:
        ```python
        self.flat.set_gradients(loss)
        self.optimizer.step(self.flat.parameters, self.flat.gradients, learning_rate)
        ```
    """

    WARM_UP: ClassVar[int] = 1  # The learning rate rises linearly over this number of steps.

    def __init__(self, settings: AlgorithmSettings, flat: FlatParameters) -> None:
        self.steps = 0
        self.state: dict[str, Tensor] = {}
        self.max_grad_norm: float | Tensor | None = None
        self.delayed_step: Tensor | None = None
        self.holds_steps = False
        self.lr_multiplier = 1.0
        self.hooks: list[Callable[[], None]] = []
        self._epsilon = settings.optimizer_epsilon
        self._flat = flat
        self._groups: list[_Group] = []
        self._delay_buffer: Tensor | None = None  # It is kept, because CUDA graphs have its address.

    def add_group(self, span: slice, *, lr_factor: float = 1.0, period: int = 1) -> _Group:
        """Gives some parameters their own learning rate, or delays their updates.

        Args:
            span: The parameters' slice of the flat vector, usually from ``FlatParameters.span``.
            lr_factor: The factor for the group's learning rate.
            period: The group's parameters and optimiser state change only in every Nth step, beginning with the first.

        Returns:
            The group, whose ``lr_factor`` may be changed.
        """
        self._groups.append(_Group(span, lr_factor, period))
        return self._groups[-1]

    def delay_steps(self, is_delayed: bool) -> None:
        """Sets whether steps go to ``delayed_step`` first, instead of to the parameters. False adds any delayed step.

        The node calls it if peers average each step before this node acts with it; see ``growing_batch.py``.
        """
        if not is_delayed:
            self.release()
            self.delayed_step = None
        elif self.delayed_step is None:
            if self._delay_buffer is None:
                self._delay_buffer = torch.empty_like(self._flat.parameters)
            self.delayed_step = self._delay_buffer.zero_()

    @torch.no_grad()
    def release(self) -> None:
        """Moves any ``delayed_step`` to the parameters."""
        if self.delayed_step is not None:
            for part in self._flat.learning():
                self._flat.parameters[part].add_(self.delayed_step[part])
            self.delayed_step.zero_()

    @torch.no_grad()
    def step(self, parameters: Tensor, gradients: Tensor, lr: float, *, is_clipped: bool = False) -> None:
        """Changes ``parameters`` f32[numel] in place, with the learning rate ``lr``.

        The ``gradients`` are clipped first, unless ``is_clipped`` is true.
        """
        if self.max_grad_norm is not None and not is_clipped:
            clip_gradient_norm(gradients, self.max_grad_norm)
        self._apply(parameters, gradients, _Step(self.steps, *self._numbers(self.steps, lr)))
        self.steps += 1
        for hook in self.hooks:
            hook()

    # Steps that a CUDA graph can record: ``plan``, ``planned_step`` for each row, and ``count_planned``.

    def plan(self, count: int, lr: float) -> Tensor:
        """Returns a table on the CPU with a row of numbers for each of the next ``count`` steps."""
        rows = [self._numbers(self.steps + ahead, lr) for ahead in range(count)]
        return torch.tensor(rows, dtype=torch.float32, device="cpu")

    @property
    def variant(self) -> Hashable:
        """A key for CUDA graphs: planned steps run the same operations whenever it is equal."""
        return self.delayed_step is None, self.holds_steps

    @torch.no_grad()
    def planned_step(self, plan: Tensor, ahead: int) -> None:
        """Makes step ``ahead`` of the ``plan``, which is on the device, with the network's clipped gradients.

        It neither waits for the device nor changes any Python value.
        """
        self._apply(self._flat.parameters, self._flat.gradients, _Step(self.steps + ahead, *plan[ahead].unbind()))

    def backup(self) -> list[Tensor]:
        """Returns copies of all tensors that a step changes, for ``restore_unless``."""
        return [vector.clone() for vector in self._vectors()]

    def restore_unless(self, is_finite: Tensor, backup: Sequence[Tensor]) -> None:
        """Undoes the steps since the ``backup``, unless the bool scalar ``is_finite`` on the device is true."""
        for vector, before in zip(self._vectors(), backup, strict=True):
            vector.copy_(torch.where(is_finite, vector, before))

    def count_planned(self, count: int) -> None:
        """Counts ``count`` planned steps, and calls the hooks for each."""
        self.steps += count
        for hook in self.hooks * count:
            hook()

    def catch_up(self) -> None:  # noqa: B027 - optional
        """Does the work that the planned steps so far have left out, because a graph can't record it."""

    def _vectors(self) -> list[Tensor]:
        delayed = [] if self.delayed_step is None else [self.delayed_step]
        return [self._flat.parameters, *self.state.values(), *delayed]

    def _numbers(self, index: int, lr: float) -> tuple[float, float, float, float]:
        return index + 1, lr, min(1.0, (index + 1) / self.WARM_UP), 1.0 / self.lr_multiplier

    def _apply(self, parameters: Tensor, gradients: Tensor, step: _Step) -> None:
        if not self.holds_steps:
            self.release()
        target = parameters if self.delayed_step is None else self.delayed_step
        for part, period, lr_factor in self._parts():
            own = step if lr_factor == 1.0 else step._replace(lr=step.lr * lr_factor)
            if period > 1:
                index = step.earlier // period
                number, _, warm_up, _ = self._numbers(index, 0.0)
                own = own._replace(earlier=index, number=number, warm_up=warm_up)
            if step.earlier % period == 0:
                self._update(target[part], gradients[part], part, own)

    @abstractmethod
    def _update(self, parameters: Tensor, gradients: Tensor, part: slice, step: _Step) -> None:
        """Adds a step to ``parameters``, the slice ``part`` of the flat vector or of ``delayed_step``."""

    def _parts(self) -> Iterator[tuple[slice, int, float]]:
        """Yields the slices of the trainable parameters, each with its ``period`` and its ``lr_factor``."""
        edges = {edge for group in self._groups for edge in (group.span.start, group.span.stop)}
        for part in self._flat.learning():
            inner = sorted(edge for edge in edges if part.start < edge < part.stop)
            for start, stop in pairwise([part.start, *inner, part.stop]):
                lr_factor = 1.0
                period = 1
                for group in self._groups:
                    if group.span.start <= start < group.span.stop:
                        lr_factor *= group.lr_factor
                        period *= group.period
                yield slice(start, stop), period, lr_factor


class RMSprop(Optimizer):
    """The RMSprop optimiser (Tieleman & Hinton 2012, lecture 6.5).

        v = alpha v + (1 - alpha) g^2
        x -= lr g / (sqrt(v) + epsilon)
        x -= lr g / sqrt(v + epsilon)      instead, with rmsprop_tf

    PyTorch puts epsilon outside the root and starts v at 0. TensorFlow 1 puts it inside and starts
    v at 1, which makes the first steps small.
    """

    ALPHA = 0.99

    def __init__(self, settings: AlgorithmSettings, flat: FlatParameters) -> None:
        super().__init__(settings, flat)
        self._like_tensorflow = settings.optimizer == "rmsprop_tf"
        initial = settings.initial_square_average if self._like_tensorflow else 0.0
        self.state["square_average"] = torch.full_like(flat.parameters, initial)

    def _update(self, parameters: Tensor, gradients: Tensor, part: slice, step: _Step) -> None:
        square_average = self.state["square_average"][part]
        square_average.mul_(self.ALPHA).addcmul_(gradients, gradients, value=1.0 - self.ALPHA)
        if self._like_tensorflow:
            root = (square_average + self._epsilon).sqrt_()
        else:
            root = square_average.sqrt().add_(self._epsilon)
        parameters.addcdiv_(gradients * step.lr, root, value=-1.0)


class Adam(Optimizer):
    """The Adam optimiser (Kingma & Ba 2015, arXiv 1412.6980), without weight decay.

    It calls PyTorch's fused kernel by its private name, because for a small network the checks of
    ``torch.optim.adam.adam`` take longer than the step. If a version of PyTorch has no such kernel,
    or one with other arguments, public operations compute the same formula.
    """

    MOMENTUM = 0.9  # beta1
    BETA2 = 0.999

    def __init__(self, settings: AlgorithmSettings, flat: FlatParameters) -> None:
        super().__init__(settings, flat)
        self.state["first_moment"] = torch.zeros_like(flat.parameters)
        self.state["second_moment"] = torch.zeros_like(flat.parameters)
        self._number = flat.parameters.new_zeros(())  # The kernel reads it from a tensor.

    def _update(self, parameters: Tensor, gradients: Tensor, part: slice, step: _Step) -> None:
        first = self.state["first_moment"][part]
        second = self.state["second_moment"][part]
        number = step.number if isinstance(step.number, Tensor) else self._number.fill_(step.number)
        try:
            torch._fused_adam_(
                [parameters],
                [gradients],
                [first],
                [second],
                [],
                [number],
                lr=step.lr,
                beta1=self.MOMENTUM,
                beta2=self.BETA2,
                eps=self._epsilon,
                weight_decay=0.0,
                amsgrad=False,
                maximize=False,
            )
        except AttributeError, TypeError:
            first.lerp_(gradients, 1.0 - self.MOMENTUM)
            second.lerp_(gradients.square(), 1.0 - self.BETA2)
            root = (second / (1.0 - self.BETA2**number)).sqrt_().add_(self._epsilon)
            parameters.addcdiv_(first * (step.lr / (1.0 - self.MOMENTUM**number)), root, value=-1.0)


class _Matrix(NamedTuple):
    """The position of one layer's weights in the flat vector, and views f32[inputs, inputs] of their SOAP state."""

    offset: int
    size: int
    covariance: Tensor
    basis: Tensor

    def of(self, vector: Tensor, start: int = 0) -> Tensor:
        """Returns this layer's entries in ``vector`` as a matrix view [outputs, inputs].

        ``vector`` is laid out like the flat parameter vector from the index ``start`` on.
        """
        return vector.narrow(0, self.offset - start, self.size).view(-1, len(self.basis))


class Soap(Adam):
    """One-sided SOAP (Vyas et al. 2024, arXiv 2409.11321, algorithms 3 and 4, section 7.1).

    For a layer with the gradient G [outputs, inputs], it runs Adam on G Q, where Q has the eigenvectors of the mean
    of G'G. So a weak pattern in the inputs, such as the ball in Pong, is learned as fast as a strong one. Biases, the
    stacked layers of twin critics, and layers with more than ``INPUTS_MAX`` inputs, get plain Adam.

    Equally long steps along a few strong directions cause most of the noise in a layer's outputs. So these directions
    get less of an ``lr_multiplier`` above 1; see ``_damping``. The paper has no such damping.

    ``step`` improves all bases in every ``BASIS_PERIOD``-th step. After planned steps, ``catch_up`` does it, and the
    layers take turns, so that no single update has to wait for all of them.

    Library implementations of SOAP rotate both sides, which costs several times as much. They also create their state
    lazily, in the first step. A node needs the state in flat vectors before then, to load a peer's state.
    """

    MOMENTUM = 0.5  # The paper has 0.95, but a policy's gradients go stale sooner than a language model's.
    BETA2 = 0.99
    INPUTS_MAX = 1024
    COVARIANCE_PERIOD = 4  # in optimiser steps, like the next two constants
    BASIS_PERIOD = 40
    WARM_UP = 50  # The learning rate warms up, because the first bases are estimated from few gradients.
    DAMPED_ABOVE = 0.25  # A direction is strong if its second moment exceeds this share of the mean of its layer.

    def __init__(self, settings: AlgorithmSettings, flat: FlatParameters) -> None:
        super().__init__(settings, flat)
        layers = [entry for entry in flat.entries if len(entry.shape) in (2, 4)]
        inputs = {entry: count for entry in layers if (count := math.prod(entry.shape[1:])) <= self.INPUTS_MAX}
        sizes = [2 * count**2 for count in inputs.values()]
        self.state["covariances_and_bases"] = memory = flat.parameters.new_zeros(sum(sizes))
        self._matrices = []
        for (entry, count), block in zip(inputs.items(), torch.split(memory, sizes), strict=True):
            covariance, basis = block.view(2, count, count).unbind()
            basis.diagonal().fill_(1.0)
            self._matrices.append(_Matrix(entry.offset, entry.size, covariance, basis))
        # These are reused in every step, because short updates spend much of their time here.
        self._rotated = torch.zeros_like(flat.parameters)
        self._changes = torch.zeros_like(flat.parameters)
        self._due: set[int] = set()  # the indices of the matrices whose bases ``catch_up`` will improve

    @property
    def variant(self) -> Hashable:
        return super().variant, self.steps % self.COVARIANCE_PERIOD, self.lr_multiplier > 1.0

    def count_planned(self, count: int) -> None:
        for index in range(self.steps, self.steps + count):
            for turn in range(len(self._matrices)):
                if index == 0 or index % self.BASIS_PERIOD == turn * self.BASIS_PERIOD // len(self._matrices):
                    self._due.add(turn)
        super().count_planned(count)

    @torch.no_grad()
    def catch_up(self) -> None:
        while self._due:
            matrix = self._matrices[self._due.pop()]
            if any(part.start <= matrix.offset < part.stop for part in self._flat.learning()):
                self._improve_basis(matrix)

    def _update(self, parameters: Tensor, gradients: Tensor, part: slice, step: _Step) -> None:
        is_planned = isinstance(step.lr, Tensor)
        matrices = [matrix for matrix in self._matrices if part.start <= matrix.offset < part.stop]
        plain_spans = list(self._spans_between(matrices, part))
        rotated = self._rotated[part]
        for span in plain_spans:
            rotated[span] = gradients[span]
        for matrix in matrices:
            gradient = matrix.of(gradients, part.start)
            if step.earlier % self.COVARIANCE_PERIOD == 0:
                matrix.covariance.addmm_(gradient.T, gradient, beta=self.BETA2)
            if step.earlier % self.BASIS_PERIOD == 0 and not is_planned:
                self._improve_basis(matrix)
            torch.mm(gradient, matrix.basis, out=matrix.of(rotated, part.start))
        changes = self._changes[part].zero_()
        super()._update(changes, rotated, part, step._replace(lr=step.lr * step.warm_up))
        for matrix in matrices:
            change = matrix.of(changes, part.start)
            if self.lr_multiplier > 1.0:
                change.mul_(self._damping(matrix, step.least_damping))
            matrix.of(parameters, part.start).addmm_(change, matrix.basis.T)
        for span in plain_spans:
            parameters[span].add_(changes[span])

    def _damping(self, matrix: _Matrix, least: float | Tensor) -> Tensor:
        """Returns the factors f32[inputs] with which steps along all strong directions change the outputs equally.

        A direction's second moment is about proportional to the mean square of the inputs along it. No factor is below
        ``least``, so that no direction learns more slowly than with one node.
        """
        strengths = matrix.of(self.state["second_moment"]).mean(0).add_(1e-30)
        return (self.DAMPED_ABOVE * strengths.mean() / strengths).sqrt_().clamp_(min=least).clamp_(max=1.0)

    @staticmethod
    def _spans_between(matrices: Sequence[_Matrix], part: slice) -> Iterator[slice]:
        """Yields the slices of ``part`` that get plain Adam, with indices that count from its start."""
        start = 0
        for matrix in matrices:
            yield slice(start, matrix.offset - part.start)
            start = matrix.offset - part.start + matrix.size
        yield slice(start, None)

    def _improve_basis(self, matrix: _Matrix) -> None:
        """Makes one step of power iteration, and moves Adam's moments to the new basis."""
        first = matrix.of(self.state["first_moment"])
        second = matrix.of(self.state["second_moment"])
        momentum = first @ matrix.basis.T
        product = matrix.covariance @ matrix.basis
        order = (product * matrix.basis).sum(0).argsort(descending=True)
        matrix.basis.copy_(torch.linalg.qr(product[:, order]).Q)
        first.copy_(momentum @ matrix.basis)
        # Bound the second moment from below. A direction with a tiny second moment in the old basis may have momentum
        # in the new basis, which would cause a huge step.
        second.copy_(torch.maximum(second[:, order], (1.0 - self.BETA2) * first.square()))


def build_optimizer(settings: AlgorithmSettings, flat: FlatParameters) -> Optimizer:
    classes: dict[str, type[Adam | RMSprop]] = {"adam": Adam, "soap": Soap}
    return classes.get(settings.optimizer, RMSprop)(settings, flat)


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
    """Computes the gradient of the loss ``total`` into ``flat.gradients``, and clips it.

    It returns one vector with the loss, the gradient's norm before clipping, and the scalars
    ``statistics``, so that one copy from the device gets them all. A CUDA graph can record it.
    """
    flat.set_gradients(total)
    norm = clip_gradient_norm(flat.gradients, max_grad_norm)
    return torch.stack([total.detach(), norm, *(number.detach() for number in statistics)])


def apply_step(results: Sequence[float], flat: FlatParameters, optimizer: Optimizer, learning_rate: float) -> bool:
    """Makes one optimiser step if loss and gradient are finite, and returns whether it did.

    ``results`` is the vector that ``backward_and_clip`` returns, as a list.
    """
    total, norm, *_ = results
    if not (math.isfinite(total) and math.isfinite(norm)):
        return False
    optimizer.step(flat.parameters, flat.gradients, learning_rate, is_clipped=True)
    return True
