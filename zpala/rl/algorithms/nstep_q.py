"""Synchronous n-step Q-learning, which learns from each rollout once and has no replay buffer.

One update:

1. Collect a short rollout with epsilon-greedy actions.
2. Compute the target of each step: the discounted rewards up to the end of the rollout, plus the
target network's value of the best action after it. Random actions within the rollout are not
corrected for.
3. Make one optimiser step on the Huber or squared loss between Q(s, a) and the targets.
4. Every ``target_update_steps`` optimiser steps, copy the network to the target network.

The source is Mnih et al. 2016 (arXiv 1602.01783, section 4.3 and algorithm S2).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar

import torch
from pydantic import Field, model_validator
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, Fixed, Statistics
from zpala.rl.learning.exploration import (
    EpsilonGreedy,
    epsilon_greedy_actions,
    evaluation_actions,
    final_epsilon,
)
from zpala.rl.learning.hyperparameters import OptimizerName, Schedule
from zpala.rl.learning.optimizers import Optimizer, apply_step, backward_and_clip
from zpala.rl.learning.q_learning import QLearningSettings, q_loss
from zpala.rl.learning.returns import (
    Batch,
    discounts,
    mean_weights,
    n_step_returns,
    truncated_values,
)
from zpala.rl.learning.target_network import TargetNetwork
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActionValues, Heads, Network
from zpala.rl.rollout import Rollout


class NStepQSettings(QLearningSettings):
    """Settings of n-step Q-learning.

    The default exploration is from Mnih et al. 2016, section 5.1. The default optimiser and rollout
    length are the same as for A2C.
    """

    name: str = "nstep_q"
    num_steps: int = 5
    optimizer: OptimizerName = "rmsprop"
    lr: Schedule = (7e-4, 0.0)
    epsilon: Schedule = (1.0, 0.1, 0.1)
    final_epsilons: tuple[Annotated[float, Field(ge=0, le=1)], ...] = Field(
        (*[0.1] * 4, *[0.01] * 3, *[0.5] * 3),
        description="Final values of epsilon, each for an equal share of the environments; "
        "[]: all have that of epsilon, which is the default if you set epsilon.",
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )

    @model_validator(mode="before")
    @classmethod
    def _keep_the_end_of_epsilon(cls, values: dict[str, object]) -> dict[str, object]:
        """Drops the default ``final_epsilons`` if the user has set ``epsilon``.

        Otherwise that default would replace the final value of the user's schedule.
        """
        return {"final_epsilons": (), **values} if "epsilon" in values else values


class NStepQ(Algorithm):
    """n-step Q-learning, which makes one optimiser step per rollout.

    Nodes average all parameters. Each node keeps its own target network, optimiser state and random
    generator. ``Algorithm`` describes the constructor's arguments.

    Attributes:
        target: The target network.
        exploration: The schedules of epsilon, and the random numbers for exploring.

    Example:
        ```python
        class MyQLearning(zpala.NStepQ):
            class Settings(zpala.NStepQSettings):
                num_steps: int = 20
        ```
    """

    HEADS: ClassVar[Heads] = "action_values"
    SUPPORTS_UNEVEN_STEPS = True
    ONE_STEP = True
    Settings = NStepQSettings
    settings: NStepQSettings
    network: ActionValues

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: NStepQSettings,
        *,
        seed: int,
    ) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.target = TargetNetwork(network, flat, settings.target_update_steps)
        final_epsilons = settings.final_epsilons or (final_epsilon(settings.epsilon),)
        self.exploration = EpsilonGreedy(settings.epsilon, final_epsilons, seed, self.device)
        self._streams["exploration"] = self.exploration.generator
        self._has_action_masks = network.inputs.masked is not None

    # Acting

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Sets epsilon from its schedule, and draws the random numbers for the next rollout."""
        self.exploration.begin(rollout.num_steps, rollout.num_envs, progress)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Returns epsilon-greedy actions for step ``t`` of the environments [start, stop)."""
        with self._acting(rollout, t, start, stop):
            observations = self._observation(rollout, t, start, stop)
            explores, uniform = self.exploration.randomness(t, start, stop)
            return self.executor.act(self._act, (observations, explores, uniform), {})

    def _act(self, inputs: tuple[Tensor, Tensor, Tensor], fixed: Fixed) -> Tensor:
        """Runs the Q-network, and returns epsilon-greedy actions i64[B].

        ``inputs`` has the observations, a mask of the actions that are random, and numbers in [0,
        1) that select those actions. ``fixed`` is unused.
        """
        observations, explores, uniform = inputs
        q_values = self.network(observations)
        return epsilon_greedy_actions(q_values, (explores, uniform), self._has_action_masks)

    @torch.inference_mode()
    def choose(
        self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None
    ) -> Tensor:
        """Returns the greedy actions for evaluation. With ``sampler``, 5 % of them are random.

        ``begins``, the mask of new episodes, is unused.
        """
        q_values = self.network(observations.to(self.device)).cpu()
        return evaluation_actions(q_values, sampler, self._has_action_masks)

    # Learning

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step from the whole rollout.

        Returns:
            ``td_loss`` and ``mean_q``, the mean loss and the mean value of the actions taken in the
                valid steps. ``epsilon`` is the mean over the environments, and ``grad_norm`` is the
                gradient's L2 norm before clipping.
        """
        epsilon = self.exploration.mean_epsilon
        if not rollout.valid.any():
            return Statistics(True, {"epsilon": epsilon})
        batch = self._batch(rollout)
        fixed = {"observations": self._rollout_observations(rollout)}
        results = self.executor.learn(self._gradient, batch, fixed).tolist()
        finite = apply_step(results, self.flat, self.optimizer, learning_rate)
        if finite:
            self.target.count_step()  # copies the network every ``target_update_steps`` steps
        td_loss, grad_norm, mean_q = results
        return Statistics(
            finite,
            {"td_loss": td_loss, "mean_q": mean_q, "epsilon": epsilon, "grad_norm": grad_norm},
        )

    def _batch(self, rollout: Rollout) -> Batch:
        """Returns the rollout's actions, rewards and episode ends, with values to bootstrap from.

        These are the target network's best Q-values for the rollout's last observations, and for
        the final observations of truncated episodes.
        """
        if rollout.truncated.any():
            final_values, bootstrap_values = truncated_values(
                rollout, self.device, lambda observations, _: self._best_values(observations)
            )
        else:
            final_values = None
            bootstrap_values = self.executor.run(self._bootstrap, (rollout.observations[-1],), {})
        return Batch(
            rollout.actions,
            rollout.rewards,
            rollout.terminated,
            rollout.truncated,
            rollout.valid,
            final_values,
            bootstrap_values,
        )

    def _bootstrap(self, inputs: tuple[Tensor], fixed: Fixed) -> Tensor:
        """Returns the target network's value of the best action for the observations ``inputs[0]``.

        It wraps ``_best_values`` in the signature that ``Executor.run`` needs. ``fixed`` is unused.
        """
        return self._best_values(inputs[0])

    @torch.no_grad()
    def _best_values(self, observations: Tensor) -> Tensor:
        """Returns the target network's Q-value f32[B] of the best action for each observation.

        With double Q-learning, the online network selects that action.
        """
        target_q_values = self.target(observations)
        if not self.settings.double:
            return target_q_values.amax(dim=-1)
        # In double Q-learning, the online network selects the action.
        best_actions = self.network(observations).argmax(dim=-1, keepdim=True)
        return target_q_values.gather(-1, best_actions).squeeze(-1)

    def _gradient(self, batch: Batch, fixed: Fixed) -> Tensor:
        """Writes the clipped gradient of the rollout's n-step Q-loss into ``flat.gradients``.

        ``fixed`` has the rollout's observations on the device.

        Returns:
            A vector of loss, gradient norm and mean Q-value.
        """
        valid = batch.valid.flatten()
        weights = mean_weights(valid)
        discount = discounts(batch.terminated, batch.truncated, self.settings.gamma)
        targets = n_step_returns(
            batch.rewards, discount, batch.final_values, batch.bootstrap_values
        ).flatten()

        with self._learning():
            all_q_values = self.network(fixed["observations"].flatten(0, 1))
        actions = batch.actions.flatten().where(valid, 0)
        q_values = all_q_values.gather(-1, actions.unsqueeze(-1)).squeeze(-1)
        loss = q_loss(q_values, targets, weights, self.settings.loss)
        mean_q = torch.dot(q_values, weights)
        return backward_and_clip(self.flat, loss, self.settings.max_grad_norm, (mean_q,))

    # The target network when a node joins or resumes

    def adopted(self) -> None:
        """Resets the target network to the parameters that this node has copied from a peer."""
        self.target.copy()

    def local_state(self) -> Mapping[str, Tensor]:
        """Returns the state of target network, random generators and normaliser, to checkpoint."""
        return {**super().local_state(), **self.target.state()}

    def load_local_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores the target network, random generators and normaliser from a checkpoint."""
        super().load_local_state(state)
        self.target.load_state(state)
