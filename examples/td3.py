"""TD3 (Fujimoto et al. 2018, arXiv 1802.09477) as an algorithm of your own with a replay buffer.

zpala launch --algorithm examples/td3.py:TD3 --env Pendulum-v1 --total-env-steps 15000 -n 1 \\
    --set network.activation=relu
"""

import torch
from pydantic import Field
from torch import Tensor

from zpala import (
    Capabilities,
    Context,
    OffPolicy,
    ReplaySettings,
    Rollout,
    Schedule,
    Statistics,
    Transitions,
    TwinCritics,
)

POLICY_DELAY = 2


class TD3(OffPolicy):
    """Policy and critics have actions between -1 and 1, and the environment and the buffer have those of the space."""

    class Settings(ReplaySettings):
        num_steps: int = 8
        lr: Schedule = 1e-3
        max_grad_norm: float = 1e6  # The paper doesn't clip gradients.
        batch_size: int = 256
        train_frequency: float = 1.0  # env_steps per optimiser step
        learning_starts: int = 100
        tau: float = Field(0.005, gt=0, le=1, description="Weight of the network in each update of its target.")
        noise: float = Field(0.1, ge=0, description="Standard deviation of the noise for exploration.")

    # ``act`` keeps nothing, so nodes can share their steps.
    CAPABILITIES = Capabilities(heads="twin_critics", uneven_steps=True)
    network: TwinCritics
    settings: Settings

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.bounds = self.network.distribution.bounds
        self.target = self.add_target(self.network, update_steps=POLICY_DELAY, tau=self.settings.tau)
        for module in (self.network.trunk, self.network.policy):
            self.optimizer.add_group(self.flat.span(module), period=POLICY_DELAY)

    def actor(self, observations: Tensor) -> Tensor:
        """Returns the policy's actions without noise."""
        return self.network.distribution.mode(self.network.policies(observations)).tanh()

    def with_noise(self, actions: Tensor, deviation: float) -> Tensor:
        noise = deviation * torch.randn(actions.shape, generator=self.generator, device=self.device)
        return (actions + noise.clamp(-0.5, 0.5)).clamp(-1.0, 1.0)

    @torch.no_grad()
    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        actions = self.actor(rollout.observations[t, start:stop].to(self.device))
        return self.bounds.stretched(self.with_noise(actions, self.settings.noise))

    @torch.no_grad()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        return self.bounds.stretched(self.actor(observations.to(self.device))).cpu()

    def learn(self, batch: Transitions, learning_rate: float, progress: float) -> Statistics:
        batch = batch.to(self.device)
        next_actions = self.with_noise(self.target.run(self.actor, batch.next_observations), 0.2)
        next_values = self.target(batch.next_observations, next_actions).amin(0)
        targets = batch.rewards + batch.discounts * ~batch.terminated * next_values
        q_values = self.network(batch.observations, self.bounds.in_units(batch.actions))
        critic_loss = (q_values - targets).square().mean()
        actor_loss = -self.network.values_for_policy(batch.observations, self.actor(batch.observations))[0].mean()
        return self.minimize(critic_loss + actor_loss, learning_rate, critic_loss=critic_loss)
