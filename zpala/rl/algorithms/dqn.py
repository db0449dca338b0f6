"""Deep Q-learning from a replay buffer (DQN).

The agent acts epsilon-greedily, and every step goes into the replay buffer. After
``learning_starts`` env_steps, the base class ``OffPolicy`` calls ``DQN.learn`` at least once per
``train_frequency`` env_steps. One such call does this:

1. Sample a batch of transitions from the replay buffer.
2. Compute the targets r + gamma Q_target(s', a'), where a' is the best next action.
3. Make one optimiser step on the loss between Q(s, a) and the targets, by default the Huber loss.
4. Every ``target_update_steps`` optimiser steps, copy the network to the target network.

Where an episode terminated, the target is r alone. Where it was truncated, the replay buffer gives
its final observation as s', so the target still bootstraps.

The source is Mnih et al. 2015 (doi 10.1038/nature14236). Double Q-learning (van Hasselt et al.
2016, arXiv 1509.06461) is on by default. Targets of n steps (Hessel et al. 2018, arXiv 1710.02298)
are an option.
"""

import torch
from torch import Tensor

from zpala.rl.learning.algorithm import Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.q_learning import QLearning, QLearningSettings, q_loss
from zpala.rl.learning.replay_buffer import Transitions


class DQNSettings(QLearningSettings, ReplaySettings):
    """Settings of DQN. The default learning rate and gradient clipping are stable-baselines3's."""

    name: str = "dqn"
    num_steps: int = 4
    lr: Schedule = 1e-4
    max_grad_norm: float = 10.0


class DQN(QLearning, OffPolicy):
    """Deep Q-learning, which learns action values from a replay buffer.

    Nodes average all parameters. Each node keeps its own target network, replay buffer, optimiser
    state and random generators.

    Among the statistics, ``mean_q`` is the mean value of the sampled actions.

    Example:
        ```python
        class MyDQN(zpala.DQN):
            class Settings(zpala.DQNSettings):
                n_steps: int = 3
        ```
    """

    STATISTICS = ("td_loss", "grad_norm", "mean_q")
    Settings = DQNSettings
    settings: DQNSettings

    def _further_statistics(self) -> dict[str, float]:
        return {"epsilon": self.exploration.mean_epsilon}

    def learn(self, batch: Transitions, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step, and updates the target network."""
        numbers: list[float] = self.executor.learn(self._gradient, batch, {}).tolist()
        finite = apply_step(numbers, self.flat, self.optimizer, learning_rate)
        return Statistics(finite, dict(zip(self.STATISTICS, numbers, strict=True)))

    def _gradient(self, batch: Transitions, fixed: Fixed) -> Tensor:
        """Backpropagates the TD loss into ``flat.gradients``, and returns loss, gradient norm and mean Q-value.

        ``fixed`` is unused; the ``Executor`` passes it to every function.
        """
        # A transition of k steps has the discount gamma^k. A terminal state has the value 0.
        discounts = batch.discounts * ~batch.terminated
        next_values = self._best_values(batch.next_observations)
        targets = torch.addcmul(batch.rewards, discounts, next_values)  # r + discount * value

        all_q_values = self.network(batch.observations)
        q_values = all_q_values.gather(-1, batch.actions.unsqueeze(-1)).squeeze(-1)
        weights = torch.full_like(targets, 1.0 / len(targets))
        loss = q_loss(q_values, targets, weights, self.settings.loss)
        mean_q = q_values.mean()
        return backward_and_clip(self.flat, loss, self.max_grad_norm, (mean_q,))
