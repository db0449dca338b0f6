"""Keeps all parameters of a network in one flat vector, and all gradients in another.

An optimiser step, a snapshot and averaging are then one operation each. The layout is that of
``FlatVector``, and is the same on every node: running statistics come first, then the other
parameters in the order of ``named_parameters``.
"""

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from zpala.averaging.flat_vector import FlatVector
from zpala.rl.models.normalizer import STATISTICS


def matching(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """Returns the parameter ``names`` that match a glob, or whose module does, such as "trunk".

    The observation normaliser's statistics are returned only if all of them match, because they
    only work together. So "*.weight" doesn't select the normaliser's ``weight``. A pattern that
    matches nothing raises ValueError.
    """
    selected: set[str] = set()
    for pattern in patterns:
        matched = [name for name in names if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")]
        if not matched:
            raise ValueError(f"{pattern!r} matches no parameter. The network has {', '.join(names)}.")
        selected.update(matched)
    statistics = {name for name in names if name.startswith(STATISTICS)}
    if not statistics <= selected:
        selected -= statistics
    return [name for name in names if name in selected]


class FlatParameters(FlatVector):
    """The parameters of a network as views of one flat vector, and its gradients as another.

    Writing to ``parameters`` in place changes the network. ``requires_grad_(False)`` freezes a
    parameter at any time: neither the optimiser nor averaging changes it until it is trainable
    again. Only a state transfer from a peer overwrites a frozen parameter.

    Args:
        module: The network. Its parameters are replaced by views of the vector.
        device: The device of both vectors. The module's buffers move there, too.

    Attributes:
        parameters: f32[numel], the values of all parameters, with padding between them.
        gradients: f32[numel], the gradients in the same layout.

    Raises:
        TypeError: A parameter is not float32.
        ValueError: Two names share one parameter, or the module has no parameters.

    Example:
        ```python
        network = torch.nn.Linear(4, 2)
        flat = zpala.FlatParameters(network)
        flat.set_gradients(network(torch.ones(4)).sum())
        flat.parameters.sub_(0.1 * flat.gradients)  # One step of gradient descent.
        ```
    """

    def __init__(self, module: nn.Module, device: torch.device | str = "cpu") -> None:
        named = list(module.to(device).named_parameters(remove_duplicate=False))
        if not named or len({id(parameter) for _, parameter in named}) != len(named):
            raise ValueError("a flat vector needs at least one parameter, and every name its own")
        for name, parameter in named:
            if parameter.dtype is not torch.float32:
                raise TypeError(f"parameter {name} is {parameter.dtype}, only float32 can be flattened")
        statistics = {name for name, _ in named if name.startswith(STATISTICS)}
        named.sort(key=lambda item: item[0] not in statistics)
        super().__init__(dict(named), statistics, device)
        self.gradients = torch.zeros_like(self.parameters)
        self._traced = False
        self._parameter_views = self.views(self.parameters)
        # The module's parameters, in the order of entries.
        self._module_parameters: list[nn.Parameter] = []
        views = self._parameter_views.values()
        gradient_views = self.views(self.gradients).values()
        for (name, old), view, gradient in zip(named, views, gradient_views, strict=True):
            view.copy_(old.detach())
            # Create a new Parameter instead of setting ``old.data = view``. Then autograd raises an
            # error, instead of returning wrong gradients, if the flat vector changes between the
            # forward and the backward pass.
            parameter = nn.Parameter(view, requires_grad=old.requires_grad)
            parameter.grad = gradient
            owner, _, leaf = name.rpartition(".")
            module.get_submodule(owner).register_parameter(leaf, parameter)
            self._module_parameters.append(parameter)
        for layer in module.modules():
            # On a GPU, an RNN's forward pass would move its parameters out of the vector.
            if isinstance(layer, nn.RNNBase):
                layer.flatten_parameters = lambda: None  # type: ignore[method-assign]
                # cuDNN then copies the weights for each call, and would warn about that.
                warnings.filterwarnings("ignore", "RNN module weights are not part of single contiguous chunk")

    def named_parameters(self) -> dict[str, Tensor]:
        """Returns the network's parameters by name, as views of the flat vector."""
        return dict(self._parameter_views)

    def span(self, module: nn.Module) -> slice:
        """Returns the slice of the flat vectors that holds a submodule, or the whole network."""
        wanted = set(module.parameters())
        entries = [
            entry for entry, parameter in zip(self.entries, self._module_parameters, strict=True) if parameter in wanted
        ]
        return slice(entries[0].offset, entries[-1].stop)

    def views_of(self, module: nn.Module, vector: Tensor) -> dict[str, Tensor]:
        """Splits a ``vector`` like ``parameters[span(module)]`` into views, by parameter name."""
        start = self.span(module).start
        entries = dict(zip(self._module_parameters, self.entries, strict=True))
        views = {}
        for name, parameter in module.named_parameters():
            entry = entries[parameter]
            views[name] = entry._replace(offset=entry.offset - start).view(vector)
        return views

    def learning(self) -> list[slice]:
        """Returns the slices of the flat vector that hold parameters with ``requires_grad``."""
        return self._slices_of([parameter.requires_grad for parameter in self._module_parameters])

    def averaged(self) -> list[slice]:
        """Returns the slices that nodes average: trainable parameters and running statistics."""
        is_averaged = [
            parameter.requires_grad or entry.name.startswith(STATISTICS)
            for parameter, entry in zip(self._module_parameters, self.entries, strict=True)
        ]
        return self._slices_of(is_averaged)

    def _slices_of(self, chosen: list[bool]) -> list[slice]:
        """Returns the flat vector's slices for the ``chosen`` parameters, with padding. Adjacent slices are merged."""
        if all(chosen):
            return [slice(0, self.numel)]
        parts: list[slice] = []
        for entry, wanted in zip(self.entries, chosen, strict=True):
            if wanted:
                joined = parts and parts[-1].stop == entry.offset
                start = parts.pop().start if joined else entry.offset
                parts.append(slice(start, entry.stop))
        return parts

    @torch.no_grad()
    def load(self, tensors: dict[str, Tensor]) -> None:
        """Copies ``tensors``, which has every parameter by name, into the network.

        Raises:
            ValueError: A name is missing or unknown, or a shape differs. No parameter was changed.
        """
        for entry in self.entries:
            shape = tuple(tensors[entry.name].shape) if entry.name in tensors else "nothing"
            if shape != entry.shape:
                raise ValueError(f"parameter {entry.name}: expected shape {entry.shape}, found {shape}")
        if unknown := sorted(tensors.keys() - self._parameter_views.keys()):
            raise ValueError(f"unknown parameters: {', '.join(unknown)}")
        for name, view in self._parameter_views.items():
            view.copy_(tensors[name])

    @contextmanager
    def traced(self) -> Iterator[None]:
        """Within the block, makes ``set_gradients`` compute gradients in a form that can compile.

        ``set_gradients`` then writes the whole vector at once, instead of each parameter's ``grad``. The ``grad``
        tensors are views of one vector, but the compiler assumes that written tensors don't alias.
        """
        self._traced = True
        try:
            yield
        finally:
            self._traced = False

    def set_gradients(self, loss: Tensor) -> None:
        """Overwrites ``gradients`` with the gradient of the f32 scalar ``loss``.

        The gradient is 0 for frozen and unused parameters.
        """
        if not loss.requires_grad:  # All parameters of this loss are frozen.
            self.zero_gradients()
            return
        if not self._traced:
            self.zero_gradients()
            loss.backward()  # type: ignore[no-untyped-call]
            return
        trainable = [parameter for parameter in self._module_parameters if parameter.requires_grad]
        computed = torch.autograd.grad(loss, trainable, materialize_grads=True)
        gradients = dict(zip(trainable, computed, strict=True))
        segments = []
        for parameter, entry in zip(self._module_parameters, self.entries, strict=True):
            if parameter.requires_grad:
                gradient = gradients[parameter]
            else:
                gradient = torch.zeros_like(parameter)
            padding = entry.stop - entry.offset - entry.size
            segments.append(gradient.flatten())
            segments.append(gradient.new_zeros(padding))
        self.gradients.copy_(torch.cat(segments))

    def zero_gradients(self) -> None:
        """Sets every gradient to 0.

        Never use PyTorch's ``zero_grad`` instead: it disconnects the gradients from the vector.
        """
        self.gradients.zero_()
