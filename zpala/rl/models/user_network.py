"""The user's own network: any ``torch.nn.Module`` that turns observations into features. zpala adds the heads.

``Net(shape, **network.args)`` creates it; ``shape`` is that of one observation, for a ``Dict`` {name: shape}. Its ``forward`` gets
f32[batch, *shape] (bytes scaled to [0, 1]), for a ``Dict`` {name: tensor}, and returns features f32[batch, n] for any n. It keeps its
initial weights. They are equal on all nodes, because zpala seeds PyTorch's generator before.

Nodes average and save only parameters, and use batches of different sizes. So all learnt state must be in parameters, and the features of
an observation must not depend on the rest of the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.func import functional_call

from zpala.errors import ConfigError
from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.models.trunks import Trunk, as_numbers, part_of
from zpala.system.user_code.files import file_label
from zpala.system.user_code.imports import load, raised_at

_BATCH = 3


class OwnTrunk(Trunk):
    """The module ``name``, ``path/to/mine.py:Net`` or ``module:Net``, checked with random observations.

    Args:
        spec: without masks.
        args: keyword arguments of the module.
    Raises:
        ConfigError: it can't be found, created or used; the text has the reason.
    """

    def __init__(self, name: str, args: Mapping[str, Any], spec: EnvironmentSpec) -> None:
        super().__init__()
        module, _, kind = name.rpartition(":")
        given = ", ".join(f"{key}={args[key]!r}" for key in sorted(args))
        self.name = f"{file_label(name)}({given})"  # no path of this machine
        self._parts = spec.parts
        shape: Any = {part.name: part.shape for part in spec.parts} or spec.observation_shape
        try:
            make = load(name)
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from error
        if not isinstance(make, type) or not issubclass(make, nn.Module):
            raise ConfigError(
                f"{name}: {module} has no subclass of torch.nn.Module called {kind!r}"
            )
        try:
            self.module = _unshared(lambda: make(shape, **args))
        except Exception as error:
            what = f"{type(error).__name__}: {error}{raised_at(error)}. Its first argument is the shape; set others with --network-arg"
            raise ConfigError(
                f"can't create {name} with the shape {shape} and {args or 'no arguments'}: {what}"
            ) from error
        self.size = self._check(
            {part.name: part.shape for part in spec.parts} or {"": spec.observation_shape}
        )

    def forward(self, observation: Tensor) -> Tensor:
        if not self._parts:
            return self._features({"": as_numbers(observation)})
        return self._features(
            {
                part.name: as_numbers(part_of(observation, part)).reshape(-1, *part.shape)
                for part in self._parts
            }
        )

    def layers(self) -> str:
        return str(self.size)

    def _features(self, observations: dict[str, Tensor]) -> Tensor:
        features: Tensor = self.module(observations if self._parts else observations[""])
        return features

    @torch.enable_grad()
    def _check(self, shapes: Mapping[str, tuple[int, ...]]) -> int:
        """The number of features. Raises ConfigError where zpala can't learn with the module."""
        drawn = {
            name: torch.rand((_BATCH, *shape), dtype=torch.float32)
            for name, shape in shapes.items()
        }

        def refuse(text: str, cause: Exception | None = None) -> NoReturn:
            raise ConfigError(f"{self.name}: {text}") from cause

        def features(first: int, end: int) -> Tensor:
            try:
                return self._features({name: tensor[first:end] for name, tensor in drawn.items()})
            except Exception as error:
                what = f"{type(error).__name__}: {error}{raised_at(error)}"
                refuse(f"forward failed for a batch of {end - first} observations: {what}", error)

        before = {name: tensor.clone() for name, tensor in drawn.items()}
        found: Any = features(0, _BATCH)
        if not all(torch.equal(before[name], tensor) for name, tensor in drawn.items()):
            refuse(
                "forward changes the observations in place, and they are needed again. Write x = x / 2 for x /= 2"
            )
        if (
            not isinstance(found, Tensor)
            or found.dim() != 2
            or len(found) != _BATCH
            or found.dtype != torch.float32
        ):
            what = (
                f"{found.dtype} of shape {tuple(found.shape)}"
                if isinstance(found, Tensor)
                else f"a {type(found).__name__}"
            )
            refuse(
                f"forward returned {what} for a batch of {_BATCH} observations. It must return float32 features of shape ({_BATCH}, n)"
            )
        if not found.isfinite().all():
            refuse("forward returned NaN or infinity for observations between 0 and 1")
        parameters = dict(self.module.named_parameters(remove_duplicate=False))
        if state := [name for name in self.module.state_dict() if name not in parameters]:
            advice = "Use LayerNorm or GroupNorm instead of BatchNorm, and register constants with persistent=False"
            refuse(f"{state[0]} is a buffer, and nodes average and save only parameters. {advice}")
        for name, parameter in parameters.items():
            if (
                parameter.dtype != torch.float32
                or sum(parameter is other for other in parameters.values()) > 1
            ):
                refuse(f"the parameter {name} must be float32 and have only one name")
        chance = torch.get_rng_state()
        alone = torch.cat([features(i, i + 1) for i in range(_BATCH)])
        if not torch.equal(chance, torch.get_rng_state()) or not torch.allclose(
            alone, found, rtol=1e-3, atol=1e-4
        ):
            advice = "Remove dropout and batch normalisation, keep the first axis of every tensor, and use network.lstm_size for memory"
            refuse(
                f"the features of an observation depend on chance, on the rest of its batch or on earlier calls. {advice}"
            )
        if not found.requires_grad and any(
            parameter.requires_grad for parameter in parameters.values()
        ):
            refuse(
                "its features have no gradient, so it can't learn. Remove torch.no_grad and detach"
            )
        fixed = {name: parameter.detach() for name, parameter in parameters.items()}
        if functional_call(
            self.module, fixed, (drawn if self._parts else drawn[""],)
        ).requires_grad:
            refuse(
                "some of its layers or tensors can't learn. Keep lists of layers in nn.ModuleList, and tensors in nn.Parameter"
            )
        return found.shape[1]


def _unshared(create: Callable[[], nn.Module]) -> nn.Module:
    """A module from ``create`` whose parameters belong to no other module.

    zpala moves parameters into its own vector, trains and freezes them. So a module with a layer that its file has loaded once is copied.
    Other modules are not, because a copy of a lambda or a hook would still use the original's layers.
    """
    with torch.random.fork_rng(devices=[]):
        other = create()
    module = create()
    is_shared = not set(module.parameters()).isdisjoint(other.parameters())
    return deepcopy(module) if is_shared else module
