"""Saves and restores, as tensors, the attributes that an algorithm has registered with ``Algorithm.keep``."""

from collections.abc import Mapping
from numbers import Real

import torch
from torch import Tensor, nn

from zpala.rl.learning.target_network import TargetNetwork

_MODULES = (nn.Module, TargetNetwork)


class PersistentAttributes:
    """Saves and restores registered attributes of ``owner``, by name, so that the owner may rebind them freely."""

    def __init__(self, owner: object) -> None:
        self._owner = owner
        self._names: list[str] = []

    def add(self, name: str) -> None:
        value = getattr(self._owner, name)
        if not isinstance(value, (Real, Tensor, *_MODULES)):
            raise TypeError(f"keep({name!r}) needs a number, a tensor or a module, not a {type(value).__name__}")
        if isinstance(value, Tensor) and any(getattr(self._owner, other) is value for other in {*self._names} - {name}):
            raise ValueError(
                f"keep({name!r}): another kept attribute is the same tensor. Give each attribute its own tensor"
            )
        self._names.append(name)

    def state(self) -> dict[str, Tensor]:
        """Returns the registered attributes of the algorithm as tensors by name. Tensors are not copied."""
        state: dict[str, Tensor] = {}
        for name in self._names:
            value = getattr(self._owner, name)
            if isinstance(value, _MODULES):
                state |= {f"{name}.{key}": tensor for key, tensor in value.state_dict().items()}
            else:
                state[name] = torch.as_tensor(value, dtype=torch.float64 if isinstance(value, float) else None)
        return state

    @torch.no_grad()
    def load(self, saved: Mapping[str, Tensor]) -> None:
        """Sets the attributes that ``saved`` has. If a shape differs, it raises ValueError and changes nothing."""
        state = self.state()
        for key in state.keys() & saved.keys():
            if saved[key].shape != state[key].shape:
                raise ValueError(f"{key} has the shape {list(saved[key].shape)}, not {list(state[key].shape)}")
            state[key] = saved[key]
        for name in self._names:
            value = getattr(self._owner, name)
            if isinstance(value, _MODULES):
                value.load_state_dict({key: state[f"{name}.{key}"] for key in value.state_dict()})
            elif not isinstance(value, Tensor):
                setattr(self._owner, name, state[name].item())
            elif value.is_inference() or value.dtype != state[name].dtype:  # A copy in place would fail, or round.
                setattr(self._owner, name, state[name].to(value.device).clone())
            else:  # Copy in place, because an optimiser may refer to the tensor.
                value.copy_(state[name])
