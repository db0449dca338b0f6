"""Soft actor-critic with two critics and an automatic temperature (Haarnoja et al. 2018, arXiv 1812.05905).

The policy maximises return plus temperature times entropy. One optimiser step updates policy, critics and temperature, each with the
gradient of its own loss. There is no initial phase of random actions, because the initial policy is almost uniform between the bounds.

DroQ (Hiraoka et al. 2022, arXiv 2110.02034) makes many steps per env_step. It is SAC with ``network.critic_layer_norm``,
``critic_dropout``, ``policy_delay`` and ``policy_value``; the preset sac-droq sets them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor
from torch.func import functional_call

from zpala.rl.learning.algorithm import Fixed
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import Delay, Optimizer, backward_and_clip
from zpala.rl.learning.q_learning import TargetAlgorithm, TargetNetwork
from zpala.rl.learning.replay_buffer import Replay
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import Heads, Network, TwinCritics
from zpala.rl.rollout import Rollout

MASK_OFFSETS = 2**16  # number of different dropout masks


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
        0.005,
        gt=0,
        le=1,
        description="Soft-update factor of the target critics (tau), applied at every optimiser step.",
    )
    policy_delay: int = Field(
        1,
        ge=1,
        description="Policy and temperature learn in every Nth optimiser step, the critics in all.",
    )
    policy_value: Literal["min", "mean"] = Field(
        "min",
        description="The policy maximises the smaller one of the two critics' values, or their mean. Targets always use the smaller.",
    )
    critic_dropout: float = Field(
        0.0,
        ge=0,
        lt=1,
        description="Dropout rate in the hidden layers of the critics while they learn.",
    )
    initial_temperature: float = Field(
        1.0,
        gt=0,
        allow_inf_nan=False,
        description="Weight of the entropy at the start of a run; the temperature is learned from then on.",
    )


class DropoutMasks:
    """Random masks for both critics on ``device``. An element is 0 with the probability ``rate``, and 1 / (1 - rate) otherwise.

    On a CPU, drawing every element anew takes half as long as the critics' pass. So a mask is a window, at a random offset, of one
    longer sequence. The sequence is the same in every run, so that checkpoints don't need it.
    """

    def __init__(self, rate: float, largest_batch: int, units: int, device: torch.device) -> None:
        self._units = units
        length = 2 * largest_batch * units + MASK_OFFSETS
        uniform = torch.rand(
            length, generator=torch.Generator().manual_seed(0), dtype=torch.float32
        )
        self._sequence = (
            torch.full_like(uniform, 1.0 / (1.0 - rate)).where(uniform >= rate, 0.0).to(device)
        )

    def draw(self, batch_size: int, generator: torch.Generator) -> Tensor:
        """Returns a mask f32[2, batch_size, units], which must not be changed. ``generator`` is one of the CPU."""
        shape = (2, batch_size, self._units)
        offset = int(torch.randint(MASK_OFFSETS, (), generator=generator))
        return self._sequence[offset : offset + math.prod(shape)].view(shape)


class StepInputs(NamedTuple):
    """The batch and the random numbers of one optimiser step. For the first six, see ``Transitions``."""

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor
    terminated: Tensor
    discounts: Tensor
    noise: Tensor  # f32[2, B, D], for the actions in the observations and in the next observations
    target_dropout: Tensor | None  # the masks of the critics' three passes; see ``TwinMLP.forward``
    critic_dropout: Tensor | None
    actor_dropout: Tensor | None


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
    NUMBERS = ("grad_norm", "critic_loss", "mean_q", "actor_loss", "entropy", "temperature")
    Settings = SACSettings
    settings: SACSettings
    network: TwinCritics

    def __init__(
        self,
        network: Network,
        flat: FlatParameters,
        optimizer: Optimizer,
        settings: SACSettings,
        *,
        seed: int,
    ) -> None:
        super().__init__(network, flat, optimizer, settings, seed=seed)
        self.policy = self.network.distribution
        self.target = TargetNetwork(self.network.critics, flat, 1, settings.target_update_weight)
        self._generator = self._streams["generator"] = torch.Generator(self.device).manual_seed(
            seed
        )
        # a trained network, as in an evaluation, keeps its temperature
        if self.network.log_temperature.item() == 0.0:
            self.network.log_temperature.detach().fill_(math.log(settings.initial_temperature))
        # the critics come last in the vector
        optimizer.delay = Delay(flat.span(self.network.critics).start, settings.policy_delay)
        units = sum(self.network.critics.mlp.hidden_sizes)
        self._masks = (
            DropoutMasks(settings.critic_dropout, settings.batch_size, units, self.device)
            if settings.critic_dropout
            else None
        )

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws the noise of the whole rollout: actions don't depend on how the environments are grouped."""
        shape = (rollout.num_steps, rollout.num_envs, *self.policy.noise_shape)
        self._noise = torch.empty(shape, dtype=torch.float32, device=self.device)
        self.policy.fill(self._noise, self._generator)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        with self._acting(rollout, t, start, stop):
            return self.executor.act(
                self._act,
                (self._observation(rollout, t, start, stop), self._noise[t, start:stop]),
                {},
            )

    @torch.inference_mode()
    def choose(
        self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None
    ) -> Tensor:
        return self.policy.choose(self.network.policies(self._move(observations)).cpu(), sampler)

    def _act(self, inputs: tuple[Tensor, Tensor], fixed: Fixed) -> Tensor:
        observation, noise = inputs
        return self.policy.actions(self.policy.draw(self.network.policies(observation), noise))

    def _learn(
        self, replay: Replay, learning_rate: float, progress: float
    ) -> tuple[bool, list[float]]:
        learns_policy = self.optimizer.steps % self.settings.policy_delay == 0
        descent = self._descent if learns_policy else self._critic_descent
        found: list[float] = self.executor.learn(descent, self._step_inputs(replay), {}).tolist()
        return self._step(found, learning_rate), found[1:]

    def _step_inputs(self, replay: Replay) -> StepInputs:
        batch = self._drawn(replay)
        size = len(batch.rewards)
        noise = torch.empty((2, size, *self.policy.noise_shape), dtype=torch.float32)
        self.policy.fill(noise, self._draws)
        masks = [
            None if self._masks is None else self._masks.draw(size, self._draws) for _ in range(3)
        ]
        return StepInputs(
            batch.observations,
            batch.actions,
            batch.rewards,
            batch.next_observations,
            batch.terminated,
            batch.discounts,
            noise,
            *masks,
        )

    def _critic_descent(self, inputs: StepInputs, fixed: Fixed) -> Tensor:
        """Computes the gradient of the critics alone. Returns the result of ``backward_and_clip``."""
        features = self.network.critics.features(self.network.critic_inputs(inputs.observations))
        critic_loss, mean_q = self._critic_loss(inputs, features)
        return backward_and_clip(
            self.flat, critic_loss, self.settings.max_grad_norm, (critic_loss, mean_q)
        )

    def _descent(self, inputs: StepInputs, fixed: Fixed) -> Tensor:
        """Computes the gradient of critics, policy and temperature. Returns the result of ``backward_and_clip``."""
        features = self.network.critics.features(self.network.critic_inputs(inputs.observations))
        critic_loss, mean_q = self._critic_loss(inputs, features)
        actor_loss, entropy = self._actor_loss(inputs, features.detach())
        target_entropy = -inputs.actions.shape[-1]
        temperature_loss = self.network.log_temperature.squeeze() * (entropy - target_entropy)
        numbers = (critic_loss, mean_q, actor_loss, entropy, self._temperature())
        return backward_and_clip(
            self.flat,
            critic_loss + actor_loss + temperature_loss,
            self.settings.max_grad_norm,
            numbers,
        )

    def _critic_loss(self, inputs: StepInputs, features: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the sum of both critics' losses, and their mean value of the actions taken."""
        with torch.no_grad():
            next_actions, log_probabilities = self._sample(
                inputs.next_observations, inputs.noise[1]
            )
            next_values = self.target(
                self.network.critic_inputs(inputs.next_observations),
                next_actions,
                inputs.target_dropout,
            )
            soft_values = next_values.amin(0) - self._temperature() * log_probabilities
            targets = inputs.rewards + inputs.discounts * soft_values.masked_fill(
                inputs.terminated, 0.0
            )
        values = self.network.critics.mlp(
            features, self.policy.bounds.in_units(inputs.actions), inputs.critic_dropout
        )
        return 0.5 * (values - targets).square().mean(-1).sum(), values.detach().mean()

    def _actor_loss(self, inputs: StepInputs, features: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the policy's loss and its entropy. The gradient passes through the critics, but skips their parameters."""
        actions, log_probabilities = self._sample(inputs.observations, inputs.noise[0])
        mlp = self.network.critics.mlp
        constants = {name: parameter.detach() for name, parameter in mlp.named_parameters()}
        values = functional_call(
            mlp, constants, (features, actions, inputs.actor_dropout), tie_weights=False
        )
        value = values.amin(0) if self.settings.policy_value == "min" else values.mean(0)
        return (
            self._temperature() * log_probabilities - value
        ).mean(), -log_probabilities.detach().mean()

    def _sample(self, observations: Tensor, noise: Tensor) -> tuple[Tensor, Tensor]:
        return self.policy.sample_in_units(self.network.policies(observations), noise)

    def _temperature(self) -> Tensor:
        return self.network.log_temperature.detach().squeeze().exp()
