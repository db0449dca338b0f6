"""Soft actor-critic with two critics and an automatic temperature (Haarnoja et al. 2018, arXiv 1812.05905).

The policy maximises return plus temperature times entropy. One optimiser step updates policy, critics and temperature, each with the
gradient of its own loss. There is no initial phase of random actions, because the initial policy is almost uniform between the bounds.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Fixed
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import Optimizer, backward_and_clip
from zpala.rl.learning.q_learning import TargetAlgorithm, TargetNetwork
from zpala.rl.learning.replay_buffer import Replay, Transitions
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Heads, Network, TwinCritics
from zpala.rl.rollout import Rollout


class SACSettings(ReplaySettings):
    """Defaults: stable-baselines3's SAC, except for 16 env_steps between two averages."""

    name: str = "sac"
    num_steps: int = 16
    lr: Schedule = 3e-4
    optimizer_epsilon: float = 1e-8
    max_grad_norm: float = 1e6  # not clipped
    capacity: int = 1_000_000
    batch_size: int = 256
    train_frequency: float = 1.0
    min_train_frequency: float = 0.25
    learning_starts: int = 100
    target_update_weight: float = Field(
        0.005, gt=0, le=1, description="Soft-update factor of the target critics (tau), applied at every optimiser step."
    )


class SAC(OffPolicy, TargetAlgorithm):
    """Several optimiser steps per rollout. Averaged: policy, critics, temperature. Local: target critics, replay, optimiser's state,
    random streams.

    ``critic_loss`` and ``actor_loss`` are those of the paper's equations 5 and 9, ``mean_q`` is the value of the actions taken.
    """

    HEADS: ClassVar[Heads] = "twin_critics"
    SUPPORTS_SQUASHING = True
    SUPPORTS_UNEVEN_STEPS = True
    DEFAULTS: ClassVar[Mapping[str, object]] = {
        "environment.num_envs": 1,
        "network.hidden_sizes": [256, 256],
        "network.activation": "relu",
    }  # stable-baselines3
    NUMBERS = ("critic_loss", "actor_loss", "mean_q", "entropy", "temperature", "grad_norm")
    Settings = SACSettings
    settings: SACSettings
    network: TwinCritics

    def __init__(self, network: Network, flat: FlatParameters, optimizer: Optimizer, settings: SACSettings, *, seed: int) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.policy = self.network.distribution
        self.target = TargetNetwork(network, flat, 1, settings.target_update_weight)
        self._generator = self._streams["generator"] = torch.Generator(self.device).manual_seed(seed)

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws the noise of the whole rollout: actions don't depend on how the environments are grouped."""
        shape = (rollout.num_steps, rollout.num_envs, *self.policy.noise_shape)
        self._noise = torch.empty(shape, dtype=torch.float32, device=self.device)
        self.policy.fill(self._noise, self._generator)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        with self._acting(rollout, t, start, stop):
            return self.executor.run(self._act, (self._observation(rollout, t, start, stop), self._noise[t, start:stop]), {})

    @torch.inference_mode()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        return self.policy.choose(self.network.policies(self._move(observations)).cpu(), sampler)

    def _act(self, inputs: tuple[Tensor, Tensor], fixed: Fixed) -> Tensor:
        observation, noise = inputs
        return self.policy.actions(self.policy.draw(self.network.policies(observation), noise))

    def _learn(self, replay: Replay, learning_rate: float, progress: float) -> tuple[bool, list[float]]:
        settings = self.settings
        batch = self._drawn(replay)
        noise = torch.empty((2, settings.batch_size, *self.policy.noise_shape), dtype=torch.float32)
        self.policy.fill(noise, self._draws)
        found: list[float] = self.executor.run(self._descent, batch, {"noise": self.executor.hold("noise", noise)}).tolist()
        finite = self._step(found, learning_rate)
        _, grad_norm, *numbers = found
        return finite, [*numbers, grad_norm]

    def _descent(self, batch: Transitions, fixed: Fixed) -> Tensor:
        """The gradient, and the result of ``backward_and_clip`` with the other statistics."""
        network, policy, (noise, next_noise) = self.network, self.policy, fixed["noise"]
        temperature = network.log_temperature.detach().exp()
        with torch.no_grad():
            outputs = network.policies(batch.next_observations)
            draws = policy.draw(outputs, next_noise)
            log_probabilities = policy.evaluate(outputs, draws).log_probabilities
            next_values = self.target(batch.next_observations, draws.tanh()).amin(0) - temperature * log_probabilities
            targets = torch.addcmul(batch.rewards, batch.discounts * ~batch.terminated, next_values)
        values = network(batch.observations, policy.bounds.in_units(batch.actions))
        critic_loss = 0.5 * (values - targets).square().mean(-1).sum()

        outputs = network.policies(batch.observations)
        draws = policy.draw(outputs, noise)
        actions, log_probabilities = draws.tanh(), policy.evaluate(outputs, draws).log_probabilities
        # The policy's loss needs the critics' gradient with respect to the actions, not to their own parameters.
        chosen = actions.detach().requires_grad_()
        chosen_values = network(batch.observations, chosen).amin(0)
        (slope,) = torch.autograd.grad(chosen_values.sum(), chosen)
        actor_loss = (temperature * log_probabilities - (slope * actions).sum(-1)).mean()
        entropy = -log_probabilities.detach().mean()
        temperature_loss = (network.log_temperature * (entropy + actions.shape[-1])).sum()  # the target entropy is -D

        shown_loss = -temperature * entropy - chosen_values.mean()
        numbers = (critic_loss, shown_loss.squeeze(), values.mean(), entropy, temperature.squeeze())
        return backward_and_clip(self.flat, critic_loss + actor_loss + temperature_loss, self.settings.max_grad_norm, numbers)
