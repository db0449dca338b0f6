"""Deep Q-learning from a replay buffer (DQN).

The agent acts epsilon-greedily, and every step goes into the replay buffer. After
``learning_starts`` env_steps, the base class ``OffPolicy`` calls ``DQN._learn`` at least once per
``train_frequency`` env_steps. One such call does this:

1. Sample a batch of transitions from the replay buffer.
2. Compute the targets r + gamma Q_target(s', a'), where a' is the best next action.
3. Make one optimiser step on the loss between Q(s, a) and the targets, by default the Huber loss.
4. Every ``target_update_steps`` optimiser steps, copy the network to the target network.

One optimiser step is due per ``train_frequency`` env_steps of this node, by default 4. While slow
environments step, the node makes more, up to one per ``min_train_frequency`` env_steps of all
nodes. After every optimiser step, ``OffPolicy`` averages the parameters with other nodes, without
waiting for them. The node can wait for a lagging peer only between two rollouts.

Where an episode terminated, the target is r alone. Where it was truncated, the replay buffer gives
its final observation as s', so the target still bootstraps.

The source is Mnih et al. 2015 (doi 10.1038/nature14236). Double Q-learning (van Hasselt et al.
2016, arXiv 1509.06461) is on by default. Prioritised replay (Schaul et al. 2016, arXiv 1511.05952)
and n-step targets (Hessel et al. 2018, arXiv 1710.02298) are options.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Fixed, Statistics
from zpala.rl.learning.exploration import (
    EpsilonGreedy,
    epsilon_greedy_actions,
    evaluation_actions,
    final_epsilon,
)
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import Optimizer, apply_step, backward_and_clip
from zpala.rl.learning.q_learning import QLearningSettings, q_loss
from zpala.rl.learning.replay_buffer import Replay, Transitions
from zpala.rl.learning.target_network import TargetNetwork
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActionValues, Heads, Network
from zpala.rl.rollout import Rollout

# The exponents of proportional prioritised replay are from Schaul et al. 2016, table 3.
PRIORITY_ALPHA = 0.6  # the exponent of the priorities
PRIORITY_BETA = 0.4  # the exponent of the importance weights, which rises to 1 over the run


class DQNSettings(QLearningSettings, ReplaySettings):
    """Settings of DQN. The default learning rate and gradient clipping are stable-baselines3's."""

    name: str = "dqn"
    num_steps: int = 4
    lr: Schedule = 1e-4
    max_grad_norm: float = 10.0
    n_steps: int = Field(
        1,
        ge=1,
        description="Steps of the n-step target; "
        "fewer at the end of an episode and at the newest step.",
    )
    prioritized: bool = Field(
        False,
        description="Prioritised replay: sample transitions by their error, "
        "with importance weights.",
    )


class DQN(OffPolicy):
    """Deep Q-learning, which learns action values from a replay buffer.

    Nodes average all parameters. Each node keeps its own target network, replay buffer, optimiser
    state and random generators. ``Algorithm`` describes the constructor's arguments.

    Attributes:
        target: The target network.
        exploration: The schedule of epsilon, and the random numbers for exploring.

    Example:
        ```python
        class MyDQN(zpala.DQN):
            class Settings(zpala.DQNSettings):
                n_steps: int = 3
        ```
    """

    HEADS: ClassVar[Heads] = "action_values"
    SUPPORTS_UNEVEN_STEPS = True
    NUMBERS = ("td_loss", "grad_norm", "mean_q")
    Settings = DQNSettings
    settings: DQNSettings
    network: ActionValues

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: DQNSettings,
        *,
        seed: int,
    ) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.target = TargetNetwork(network, flat, settings.target_update_steps)
        final_epsilons = [final_epsilon(settings.epsilon)]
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
        """Adds the rollout to the replay buffer, and makes the optimiser steps that are due.

        Returns:
            Whether all steps were finite, and the numbers to log, with ``epsilon`` and those of
                ``OffPolicy.update``. ``td_loss`` includes the importance weights, ``grad_norm`` is
                measured before clipping, and ``mean_q`` is the mean Q-value of the sampled actions.
        """
        statistics = super().update(rollout, learning_rate, progress)  # calls ``_learn``
        epsilon = self.exploration.mean_epsilon
        return Statistics(statistics.finite, {**statistics.named, "epsilon": epsilon})

    def _learn(
        self, replay: Replay, learning_rate: float, progress: float
    ) -> tuple[bool, list[float]]:
        """Makes one optimiser step on a sampled batch, and updates target network and priorities.

        ``progress``, the completed fraction of the run, anneals the importance weights.

        Returns:
            Whether loss and gradient were finite, and [loss, gradient norm, mean Q-value].
        """
        beta = PRIORITY_BETA + (1.0 - PRIORITY_BETA) * min(progress, 1.0)
        batch = self._sample_batch(replay, beta=beta, n_steps=self.settings.n_steps)
        # The loss is a weighted sum. Dividing the weights by the batch size makes it a mean.
        batch = batch._replace(weights=batch.weights / len(batch.weights))

        results, td_errors = self.executor.learn(self._gradient, batch, {})
        statistics: list[float] = results.tolist()
        finite = apply_step(statistics, self.flat, self.optimizer, learning_rate)
        if finite:
            self.target.count_step()  # copies the network every ``target_update_steps`` steps
            if self.settings.prioritized:
                replay.update_priorities(batch.indices, td_errors)
        return finite, statistics

    def _gradient(self, batch: Transitions, fixed: Fixed) -> tuple[Tensor, Tensor]:
        """Writes the clipped gradient of the temporal-difference (TD) loss into ``flat.gradients``.

        ``fixed`` is unused.

        Returns:
            A vector of loss, gradient norm and mean Q-value, and the TD errors f32[B].
        """
        # A transition of k steps has the discount gamma^k. After termination, no value follows.
        discounts = batch.discounts * ~batch.terminated
        next_values = self._best_values(batch.next_observations)
        targets = torch.addcmul(batch.rewards, discounts, next_values)  # r + discount * value

        all_q_values = self.network(batch.observations)
        q_values = all_q_values.gather(-1, batch.actions.unsqueeze(-1)).squeeze(-1)
        loss = q_loss(q_values, targets, batch.weights, self.settings.loss)
        mean_q = q_values.mean()
        results = backward_and_clip(self.flat, loss, self.settings.max_grad_norm, (mean_q,))
        return results, targets - q_values.detach()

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

    @staticmethod
    def _priority_alpha(settings: DQNSettings) -> float:
        """Returns the exponent of prioritised replay, or 0 for uniform sampling."""
        return PRIORITY_ALPHA if settings.prioritized else 0.0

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
