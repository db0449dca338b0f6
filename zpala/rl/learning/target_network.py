"""The target network of DQN, n-step Q-learning and SAC."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call

from zpala.rl.models.flat_parameters import FlatParameters


class _Caller(nn.Module):
    """Exposes any method of ``network`` as ``forward``, because ``functional_call`` runs only ``forward``."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, method: Callable[..., Tensor], *inputs: object) -> Tensor:
        return method(*inputs)


class TargetNetwork:
    """Runs a network with a lagging copy of its parameters. ``Algorithm.add_target`` creates it.

    Each node has its own copy. Frozen parameters and the statistics that normalise observations
    always have their current values.

    Attributes:
        vector: The target network's parameters, in one flat vector.
    """

    def __init__(self, network: nn.Module, flat: FlatParameters, update_steps: int, update_weight: float) -> None:
        self._caller = _Caller(network)
        self._online_vector = flat.parameters[flat.span(network)]
        self._online_parameters = dict(self._caller.named_parameters())
        self._update_steps = update_steps
        self._update_weight = update_weight
        self.vector = self._online_vector.detach().clone()
        self._views = flat.views_of(self._caller, self.vector)
        self._steps_since_update = 0

    def __call__(self, *inputs: object) -> Tensor:
        """Returns the target network's output for ``inputs``, without gradients."""
        return self.run(self._caller.network, *inputs)

    @torch.no_grad()
    def run(self, method: Callable[..., Tensor], *inputs: object) -> Tensor:
        """Calls a ``method`` such as ``network.policies`` with the target parameters, without gradients."""
        parameters = {
            name: self._views[name] if online.requires_grad else online
            for name, online in self._online_parameters.items()
        }
        arguments = (method, *inputs)
        outputs: Tensor = functional_call(self._caller, parameters, arguments, tie_weights=False)
        return outputs

    def after_optimizer_step(self) -> None:
        """Updates the target network at every ``update_steps``-th call. The optimiser calls it, so you need not."""
        self._steps_since_update = (self._steps_since_update + 1) % self._update_steps
        if self._steps_since_update == 0:
            self.vector.lerp_(self._online_vector, self._update_weight)

    def copy(self) -> None:
        """Copies the online network to the target network now, and restarts the update interval."""
        self._steps_since_update = 0
        self.vector.copy_(self._online_vector)

    def state_dict(self) -> dict[str, Tensor]:
        """Returns the target parameters without copying them, and the optimiser steps since their last update."""
        return {"vector": self.vector, "steps": torch.tensor(self._steps_since_update)}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restores the result of ``state_dict``."""
        self.vector.copy_(state["vector"])
        self._steps_since_update = int(state["steps"])
