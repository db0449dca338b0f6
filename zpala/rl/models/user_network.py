"""Uses the user's ``torch.nn.Module`` as a trunk. zpala adds the heads.

zpala creates the module as ``Net(shape, **network.args)``. ``shape`` is the shape of one
observation, or {name: shape} for a ``Dict``. The module's ``forward`` gets f32[batch, *shape] with
bytes scaled to [0, 1], or {name: tensor} for a ``Dict``. It returns features f32[batch, n] for any
n.

The module keeps its initial weights. They are equal on all nodes, because zpala first seeds
PyTorch's generator.

Nodes average and save only parameters, and use batches of different sizes. So all state that
training changes must be in parameters, and the features of an observation must not depend on the
rest of the batch.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.func import functional_call

from zpala.errors import ConfigError
from zpala.rl.models.trunks import Trunk, as_numbers, part_of
from zpala.rl.spec import EnvironmentSpec
from zpala.system.user_code.imports import load, raised_at
from zpala.system.user_code.references import CodeReference

_BATCH = 3  # The number of random observations with which a module is checked.


class UserTrunk(Trunk):
    """Creates the user's module ``name`` as a trunk, for a ``spec`` without action masks.

    It raises ConfigError if the module can't be found or created, or fails a test.
    """

    def __init__(self, name: str, args: Mapping[str, Any], spec: EnvironmentSpec) -> None:
        super().__init__()
        reference = CodeReference.parse(name)
        arguments = ", ".join(f"{key}={args[key]!r}" for key in sorted(args))
        # Nodes compare this name, so it contains no path of this machine.
        self.name = f"{reference.label}({arguments})"
        self._parts = spec.parts
        shape: Any = {part.name: part.shape for part in spec.parts} or spec.observation_shape
        try:
            make = load(name)
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from error
        if not isinstance(make, type) or not issubclass(make, nn.Module):
            raise ConfigError(
                f"{name}: {reference.place} has no subclass of torch.nn.Module called {reference.attribute!r}"
            )
        try:
            self.module = unshared(lambda: make(shape, **args))
        except Exception as error:
            raise ConfigError(
                f"can't create {name} with the shape {shape} and {args or 'no arguments'}: "
                f"{type(error).__name__}: {error}{raised_at(error)}. "
                "Its first argument is the shape; set others with --network-arg"
            ) from error
        self.size = self._check(shape if spec.parts else {"": shape})

    def forward(self, observation: Tensor) -> Tensor:
        if not self._parts:
            return self._features({"": as_numbers(observation)})
        parts = {part.name: as_numbers(part_of(observation, part)).reshape(-1, *part.shape) for part in self._parts}
        return self._features(parts)

    def describe_layers(self) -> str:
        return str(self.size)

    def _features(self, observations: dict[str, Tensor]) -> Tensor:
        """Calls the user's module. An observation that isn't a Dict has the key ""."""
        features: Tensor = self.module(observations if self._parts else observations[""])
        return features

    @torch.enable_grad()
    def _check(self, shapes: Mapping[str, tuple[int, ...]]) -> int:
        """Tests the user's module on random observations, and returns its number of features."""
        batch = {name: torch.rand((_BATCH, *shape), dtype=torch.float32) for name, shape in shapes.items()}

        def refuse(text: str, cause: Exception | None = None) -> NoReturn:
            raise ConfigError(f"{self.name}: {text}") from cause

        def forward_rows(first: int, end: int) -> Tensor:
            try:
                return self._features({name: tensor[first:end] for name, tensor in batch.items()})
            except Exception as error:
                problem = f"{type(error).__name__}: {error}{raised_at(error)}"
                size = end - first
                refuse(f"forward failed for a batch of {size} observations: {problem}", error)

        # Check the result of the forward pass.
        original = {name: tensor.clone() for name, tensor in batch.items()}
        features: Any = forward_rows(0, _BATCH)
        if not all(torch.equal(original[name], tensor) for name, tensor in batch.items()):
            refuse("forward changes the observations in place, and they are needed again. Write x = x / 2 for x /= 2")
        if (
            not isinstance(features, Tensor)
            or features.dim() != 2
            or len(features) != _BATCH
            or features.dtype != torch.float32
        ):
            if isinstance(features, Tensor):
                returned = f"{features.dtype} of shape {tuple(features.shape)}"
            else:
                returned = f"a {type(features).__name__}"
            refuse(
                f"forward returned {returned} for a batch of {_BATCH} observations. "
                f"It must return float32 features of shape ({_BATCH}, n)"
            )
        if not features.isfinite().all():
            refuse("forward returned NaN or infinity for observations between 0 and 1")

        # Check that all state fits into the flat vector.
        if problem := why_not_flat(self.module):
            refuse(problem)
        parameters = dict(self.module.named_parameters())

        # Check that the features of an observation depend on nothing else.
        rng_state = torch.get_rng_state()
        one_by_one = torch.cat([forward_rows(i, i + 1) for i in range(_BATCH)])
        is_random = not torch.equal(rng_state, torch.get_rng_state())
        if is_random or not torch.allclose(one_by_one, features, rtol=1e-3, atol=1e-4):
            refuse(
                "the features of an observation depend on randomness, on the rest of its batch "
                "or on earlier calls. Remove dropout and batch normalisation, "
                "keep the first axis of every tensor, and use network.lstm_size for memory"
            )

        # Check that gradients reach the registered parameters, and no other tensors.
        is_trainable = any(parameter.requires_grad for parameter in parameters.values())
        if is_trainable and not features.requires_grad:
            refuse("its features have no gradient, so it can't learn. Remove torch.no_grad and detach")
        detached = {name: parameter.detach() for name, parameter in parameters.items()}
        module_input = batch if self._parts else batch[""]
        if functional_call(self.module, detached, (module_input,)).requires_grad:
            refuse(
                "some of its layers or tensors can't learn. "
                "Keep lists of layers in nn.ModuleList, and tensors in nn.Parameter"
            )
        return features.shape[1]


def why_not_flat(module: nn.Module) -> str:
    """Returns why the state of the user's ``module`` doesn't fit into the flat vector, or "" if it does."""
    parameters = dict(module.named_parameters(remove_duplicate=False))
    if buffers := [name for name in module.state_dict() if name not in parameters]:
        return (
            f"{buffers[0]} is a buffer, and nodes average and save only parameters. "
            "Use LayerNorm or GroupNorm instead of BatchNorm, "
            "and register constants with persistent=False"
        )
    for name, parameter in parameters.items():
        aliases = [other for other in parameters.values() if other is parameter]
        if parameter.dtype != torch.float32 or len(aliases) > 1:
            return f"the parameter {name} must be float32 and have only one name"
        if isinstance(parameter, nn.UninitializedParameter):
            return f"the parameter {name} has no size yet. Use a layer that isn't lazy"
    return ""


def unshared(create: Callable[[], nn.Module]) -> nn.Module:
    """Returns a module from ``create`` that shares no parameters with other results of ``create``.

    It calls ``create`` twice, and makes a deep copy if both modules share a layer, such as one that
    the user's file has loaded once. zpala needs that, because it moves, trains and freezes each
    module's parameters. Other modules are not copied, because a copy of a lambda or a hook would
    still use the original's layers.
    """
    with torch.random.fork_rng(devices=[]):
        other = create()
    module = create()
    is_shared = not set(module.parameters()).isdisjoint(other.parameters())
    return deepcopy(module) if is_shared else module
