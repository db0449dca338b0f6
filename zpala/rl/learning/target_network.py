"""The target network of DQN, n-step Q-learning and SAC."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.func import functional_call

from zpala.rl.models.flat_parameters import FlatParameters


class TargetNetwork:
    """A target network for Q-learning, which runs ``network`` with a lagging copy of its weights.

    Each node has its own copy. Frozen parameters and the statistics that normalise observations
    always have their current values.

    Args:
        network: The whole network or a submodule.
        flat: The vector that holds the parameters of ``network``.
        update_steps: Number of optimiser steps between two updates of the target network.
        update_weight: The soft-update factor tau. 1 copies the parameters (Mnih et al. 2015), and a
            smaller value gives a moving average (Lillicrap et al. 2016).

    Attributes:
        vector: The target network's parameters, in one flat vector.
    """

    def __init__(
        self,
        network: nn.Module,
        flat: FlatParameters,
        update_steps: int,
        update_weight: float = 1.0,
    ) -> None:
        self._network = network
        self._online_vector = flat.parameters[flat.span(network)]
        self._online_parameters = dict(network.named_parameters())
        self._update_steps = update_steps
        self._update_weight = update_weight
        self.vector = self._online_vector.detach().clone()
        self._views = flat.views_of(network, self.vector)
        self._steps_since_update = 0

    @torch.no_grad()
    def __call__(self, *inputs: object) -> Tensor:
        """Returns the target network's output for ``inputs``, without gradients."""
        parameters = {
            name: self._views[name] if online.requires_grad else online
            for name, online in self._online_parameters.items()
        }
        values: Tensor = functional_call(self._network, parameters, inputs, tie_weights=False)
        return values

    def count_step(self) -> None:
        """Counts one optimiser step, and updates the target network every ``update_steps``."""
        self._steps_since_update = (self._steps_since_update + 1) % self._update_steps
        if self._steps_since_update == 0:
            self.vector.lerp_(self._online_vector, self._update_weight)

    def copy(self) -> None:
        """Copies the online network to the target network now, and restarts the update interval."""
        self._steps_since_update = 0
        self.vector.copy_(self._online_vector)

    def state(self) -> dict[str, Tensor]:
        """Returns the target's parameters, uncopied, and the steps since their last update."""
        return {"target": self.vector, "target_steps": torch.tensor(self._steps_since_update)}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores the target parameters and the steps since their update from a checkpoint.

        Other entries of ``state`` are ignored.
        """
        self.vector.copy_(state["target"])
        self._steps_since_update = int(state["target_steps"])
