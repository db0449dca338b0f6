"""All parameters of a network as views of one flat vector, all gradients as views of another.

An optimiser step, a snapshot and averaging are then one operation each. The layout is the same on every node: that of ``FlatVector``, in
the order of ``named_parameters``, but with running statistics first. Writing ``parameters`` in place changes the network.

``requires_grad_(False)`` freezes a parameter, at any time: neither the optimiser nor averaging changes it until it learns again. Only a
copy of another node's whole state does.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from zpala.averaging.flat_vector import FlatVector
from zpala.rl.models.normalizer import STATISTICS


def matching(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """The ``names`` of parameters that match one of the ``patterns``: a glob of the parameter or of a module that has it, such as "trunk".

    Statistics of observations are useless apart, so "*.weight" doesn't match that of the normaliser.

    Raises:
        ValueError: a pattern matches nothing; the text lists the names.
    """
    found: set[str] = set()
    for pattern in patterns:
        matched = [
            name
            for name in names
            if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
        ]
        if not matched:
            raise ValueError(
                f"{pattern!r} matches no parameter. The network has {', '.join(names)}."
            )
        found.update(matched)
    statistics = {name for name in names if name.startswith(STATISTICS)}
    return [
        name for name in names if name in found and (name not in statistics or statistics <= found)
    ]


class FlatParameters(FlatVector):
    """Moves the parameters of ``module`` (f32) into one vector on ``device`` and makes them views of it, their gradients of another.

    Buffers move to ``device`` as they are.

    Attributes:
        gradients: f32[numel], in the layout of ``parameters``. ``FlatVector`` describes the other attributes.
    Raises:
        TypeError: a parameter is not float32.
        ValueError: two names share one parameter, or there is none.
    """

    def __init__(self, module: nn.Module, device: torch.device | str = "cpu") -> None:
        named = list(module.to(device).named_parameters(remove_duplicate=False))
        if not named or len({id(parameter) for _, parameter in named}) != len(named):
            raise ValueError("a flat vector needs at least one parameter, and every name its own")
        for name, parameter in named:
            if parameter.dtype is not torch.float32:
                raise TypeError(
                    f"parameter {name} is {parameter.dtype}, only float32 can be flattened"
                )
        statistics = {name for name, _ in named if name.startswith(STATISTICS)}
        named.sort(key=lambda item: item[0] not in statistics)
        super().__init__(dict(named), statistics, device)
        self.gradients = torch.zeros_like(self.parameters)
        self._traced = False
        self._parameter_views = self.views(self.parameters)
        self._owned: list[nn.Parameter] = []  # those of the module
        for (name, old), view, gradient in zip(
            named, self._parameter_views.values(), self.views(self.gradients).values(), strict=True
        ):
            view.copy_(old.detach())
            # A new Parameter on the view, not ``old.data = view``: then autograd raises if the flat vector changes between
            # the forward and the backward pass, instead of returning wrong gradients.
            parameter = nn.Parameter(view, requires_grad=old.requires_grad)
            parameter.grad = gradient
            owner, _, leaf = name.rpartition(".")
            module.get_submodule(owner).register_parameter(leaf, parameter)
            self._owned.append(parameter)
        for layer in module.modules():
            # on a GPU, its forward pass would move the parameters out of the vector
            if isinstance(layer, nn.RNNBase):
                layer.flatten_parameters = lambda: None  # type: ignore[method-assign]
                # cuDNN copies them
                warnings.filterwarnings(
                    "ignore", "RNN module weights are not part of single contiguous chunk"
                )

    def named_parameters(self) -> dict[str, Tensor]:
        """The live parameters by name, as views."""
        return dict(self._parameter_views)

    def span(self, module: nn.Module) -> slice:
        """Returns the part of the vectors that has the parameters of ``module``, which is the network or one of its submodules."""
        wanted = set(module.parameters())
        entries = [
            entry
            for entry, parameter in zip(self.entries, self._owned, strict=True)
            if parameter in wanted
        ]
        return slice(entries[0].offset, entries[-1].stop)

    def views_of(self, module: nn.Module, vector: Tensor) -> dict[str, Tensor]:
        """Cuts ``vector``, which has the layout of ``span(module)``, into the parameters of ``module``, by their names in it."""
        start = self.span(module).start
        entries = dict(zip(self._owned, self.entries, strict=True))
        return {
            name: entries[parameter]._replace(offset=entries[parameter].offset - start).view(vector)
            for name, parameter in module.named_parameters()
        }

    def learning(self) -> list[slice]:
        """The parts of the vectors that the optimiser changes: all parameters with ``requires_grad``."""
        return self._parts([parameter.requires_grad for parameter in self._owned])

    def averaged(self) -> list[slice]:
        """The parts of ``parameters`` that averaging changes: ``learning``, and running statistics."""
        return self._parts(
            [
                parameter.requires_grad or e.name.startswith(STATISTICS)
                for parameter, e in zip(self._owned, self.entries, strict=True)
            ]
        )

    def _parts(self, chosen: list[bool]) -> list[slice]:
        """The chosen entries with their padding, neighbours together."""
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
        """Copies ``tensors`` into the live parameters.

        Raises:
            ValueError: a name is missing, unknown or of another shape; nothing was changed.
        """
        for entry in self.entries:
            if entry.name not in tensors or tuple(tensors[entry.name].shape) != entry.shape:
                found = tuple(tensors[entry.name].shape) if entry.name in tensors else "nothing"
                raise ValueError(
                    f"parameter {entry.name}: expected shape {entry.shape}, found {found}"
                )
        if unknown := sorted(tensors.keys() - self._parameter_views.keys()):
            raise ValueError(f"unknown parameters: {', '.join(unknown)}")
        for name, view in self._parameter_views.items():
            view.copy_(tensors[name])

    @contextmanager
    def traced(self) -> Iterator[None]:
        """Lets ``set_gradients`` write the whole vector at once. The compiler assumes that the tensors which it writes don't overlap."""
        self._traced = True
        try:
            yield
        finally:
            self._traced = False

    def set_gradients(self, loss: Tensor) -> None:
        """Overwrites ``gradients`` with the gradient of ``loss``, a f32 scalar with a graph. It is 0 for frozen and unused parameters."""
        if not loss.requires_grad:  # all parameters of this loss are frozen
            self.zero_gradients()
            return
        if not self._traced:
            self.zero_gradients()
            loss.backward()  # type: ignore[no-untyped-call]
            return
        learnt = [parameter for parameter in self._owned if parameter.requires_grad]
        gradients = dict(
            zip(learnt, torch.autograd.grad(loss, learnt, materialize_grads=True), strict=True)
        )
        pieces = []
        for parameter, entry in zip(self._owned, self.entries, strict=True):
            gradient = (
                gradients[parameter] if parameter.requires_grad else torch.zeros_like(parameter)
            )
            pieces.append(gradient.flatten())
            pieces.append(gradient.new_zeros(entry.stop - entry.offset - entry.size))
        self.gradients.copy_(torch.cat(pieces))

    def zero_gradients(self) -> None:
        """Sets every gradient to 0 and keeps it a view (never use ``zero_grad``, which drops it)."""
        self.gradients.zero_()
