"""Base of the value-based algorithms: epsilon-greedy actions, the target network, the loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor, nn
from torch.func import functional_call

from zpala.rl.learning.algorithm import Algorithm, Fixed
from zpala.rl.learning.exploration import EVALUATION_EPSILON, EpsilonGreedy, explored
from zpala.rl.learning.hyperparameters import AlgorithmSettings, Schedule, Weight, schedule_points
from zpala.rl.learning.optimizers import Optimizer, apply_step
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActionValues, Heads, Network
from zpala.rl.rollout import Rollout

LossName = Literal["huber", "squared"]


class QLearningSettings(AlgorithmSettings):
    """Settings that the value-based algorithms share."""

    epsilon: Weight = Field(
        (1.0, 0.05, 0.1),
        description="Probability of a random action: a constant number, or [start, end, fraction of the run over which it changes].",
    )
    double: bool = Field(
        True,
        description="Double Q-learning: the online network selects the next action, the target network evaluates it.",
    )
    loss: LossName = Field(
        "huber",
        description="Loss of an error d: squared: d^2 / 2; huber: the same up to 1, then |d| - 1/2.",
    )
    target_update_steps: int = Field(
        100,
        ge=1,
        description="Optimiser steps between copies of the network to the target network.",
    )

    @field_validator("epsilon")
    @classmethod
    def _check_epsilon(cls, epsilon: Schedule) -> Schedule:
        if not isinstance(epsilon, str) and max(schedule_points(epsilon)[:2]) > 1.0:
            raise ValueError("a probability is at most 1")
        return epsilon


def q_loss(values: Tensor, targets: Tensor, weights: Tensor, loss: LossName) -> Tensor:
    """sum(weights l(targets - values)), l as in ``QLearningSettings.loss``; a f32 scalar.

    Args:
        values: f32[B], of the actions that were taken; carry the graph.
        targets: f32[B] without a graph; any finite value where the weight is 0.
        weights: f32[B].
    """
    error = (targets - values).where(weights != 0.0, 0.0)
    each = 0.5 * error.square()
    if loss == "huber":
        size = error.abs()
        each = torch.where(size <= 1.0, each, size - 0.5)
    return torch.dot(each, weights)


class TargetNetwork:
    """The network with older parameters, which stay on the node. Frozen ones and the statistics of observations are the present ones.

    Args:
        network: the whole network or a submodule; its parameters are ``flat``'s views.
        update_steps: optimiser steps between two updates of the target.
        update_weight: soft-update factor: 1 copies the parameters (Mnih et al. 2015), less is a moving average (Lillicrap et al. 2016).
    """

    def __init__(
        self,
        network: nn.Module,
        flat: FlatParameters,
        update_steps: int,
        update_weight: float = 1.0,
    ) -> None:
        self._network, self._parameters = network, flat.parameters[flat.span(network)]
        self._update_steps, self._update_weight = update_steps, update_weight
        self.vector = self._parameters.detach().clone()
        self._views = flat.views_of(network, self.vector)
        self._present = dict(network.named_parameters())
        self._steps = 0  # since the target's last update

    @torch.no_grad()
    def __call__(self, *inputs: object) -> Tensor:
        """The target network's output for ``inputs``, without a graph."""
        views = {
            name: self._views[name] if now.requires_grad else now
            for name, now in self._present.items()
        }
        values: Tensor = functional_call(self._network, views, inputs, tie_weights=False)
        return values

    def count_step(self) -> None:
        """Counts one optimiser step, and updates the target when it is time."""
        self._steps = (self._steps + 1) % self._update_steps
        if self._steps == 0:
            self.vector.lerp_(self._parameters, self._update_weight)

    def copy(self) -> None:
        """Copies the parameters now."""
        self._steps = 0
        self.vector.copy_(self._parameters)

    def state(self) -> dict[str, Tensor]:
        """For ``Algorithm.local_state``: a view and a number."""
        return {"target": self.vector, "target_steps": torch.tensor(self._steps)}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Loads a result of ``state``; ignores other names."""
        self.vector.copy_(state["target"])
        self._steps = int(state["target_steps"])


class TargetAlgorithm(Algorithm):
    """An algorithm with a target network."""

    target: TargetNetwork

    def adopted(self) -> None:
        """Copies the new parameters to the target network."""
        self.target.copy()

    def local_state(self) -> Mapping[str, Tensor]:
        """The random streams and the target network."""
        return {**super().local_state(), **self.target.state()}

    def load_local_state(self, state: Mapping[str, Tensor]) -> None:
        super().load_local_state(state)
        self.target.load_state(state)

    def _step(self, found: Sequence[float], learning_rate: float) -> bool:
        """See ``apply_step``; counts the step for the target network."""
        finite = apply_step(found, self.flat, self.optimizer, learning_rate)
        if finite:
            self.target.count_step()
        return finite


class QLearning(TargetAlgorithm):
    """Learns action values and acts epsilon-greedily on them. See ``Algorithm``."""

    HEADS: ClassVar[Heads] = "action_values"
    SUPPORTS_UNEVEN_STEPS = True
    Settings = QLearningSettings
    network: ActionValues

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: Any,
        *,
        seed: int,
    ) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.target = TargetNetwork(network, flat, settings.target_update_steps)
        self._masked = network.inputs.masked is not None
        self.exploration = EpsilonGreedy(
            settings.epsilon, self._final_epsilons(settings), seed, self.device
        )
        self._streams["exploration"] = self.exploration.generator

    def begin(self, rollout: Rollout, progress: float) -> None:
        self.exploration.begin(rollout.num_steps, rollout.num_envs, progress)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        with self._acting(rollout, t, start, stop):
            inputs = (
                self._observation(rollout, t, start, stop),
                *self.exploration.chance(t, start, stop),
            )
            return self.executor.act(self._act, inputs, {})

    @torch.inference_mode()
    def choose(
        self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None
    ) -> Tensor:
        """With a ``sampler``: any action with probability ``EVALUATION_EPSILON``, else the best one."""
        values: Tensor = self.network(observations.to(self.device)).cpu()
        if sampler is None:
            return values.argmax(dim=-1)
        chance = torch.rand((2, len(values)), generator=sampler, dtype=torch.float32)
        return explored(values, (chance[0] < EVALUATION_EPSILON, chance[1]), self._masked)

    # -- for subclasses ----------------------------------------------------------------------------------------------------------------

    def _final_epsilons(self, settings: Any) -> Sequence[float]:
        """Final values of epsilon, each for an equal share of the environments."""
        return (
            (0.0,) if isinstance(settings.epsilon, str) else (schedule_points(settings.epsilon)[1],)
        )

    def _act(self, inputs: tuple[Tensor, Tensor, Tensor], fixed: Fixed) -> Tensor:
        observation, explores, uniform = inputs
        return explored(self.network(observation), (explores, uniform), self._masked)

    @torch.no_grad()
    def _best_values(self, observations: Tensor) -> Tensor:
        """Observations [B, ...] on the device -> the value of their best action f32[B], by the target network."""
        values = self.target(observations)
        if not self.settings.double:
            return values.amax(dim=-1)
        best = self.network(observations).argmax(dim=-1, keepdim=True)
        return values.gather(-1, best).squeeze(-1)
