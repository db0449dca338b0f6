"""Soft actor-critic (SAC) with two critics and an automatically tuned temperature.

The policy maximises the return plus the temperature times its entropy. Every step of an environment
goes into the replay buffer. After ``learning_starts`` env_steps, the base class ``OffPolicy`` calls
``SAC.learn`` at least once per ``train_frequency`` env_steps. One such call does this:

1. Sample a batch of transitions from the replay buffer.
2. Compute the losses of the critics, the policy and the temperature.
3. Make one optimiser step, in which each of the three gets the gradient of its own loss.
4. Move the target critics a little towards the critics.

The source is Haarnoja et al. 2018 (arXiv 1812.05905). There is no initial phase of random actions,
because the initial policy is almost uniform between the bounds. With ``n_steps``, only the entropy after the last
step counts, as in stable-baselines3.

The preset sac-simulator needs fewer env_steps. Like XQC (Palenicek et al. 2025, arXiv 2509.25174), it
scales the rewards and begins with a low temperature. Its critics have layer normalisation, like
those of DroQ (Hiraoka et al. 2022, arXiv 2110.02034).
"""

import math
from collections.abc import Mapping
from typing import ClassVar, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Capabilities, Context, Statistics
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.hyperparameters import Schedule
from zpala.rl.learning.off_policy import OffPolicy, ReplaySettings
from zpala.rl.learning.optimizers import apply_step, backward_and_clip
from zpala.rl.learning.replay_buffer import Transitions
from zpala.rl.models.networks import TwinCritics
from zpala.rl.models.residual_policy import ResidualGaussian
from zpala.rl.rollout import Rollout

# Scaled rewards have this root mean square. With a discount factor of 0.99, values are then about 3 or less.
SCALED_REWARD = 0.03
# These constants apply to a residual policy, which corrects a controller (``models/residual_policy.py``).
PENALTY_WEIGHT = 4.0
INITIAL_TEMPERATURE_MAX = 0.01  # A higher temperature would drown the controller's action in noise.
CENTRED_REWARD = 0.1  # Centred rewards add up to smaller values, so they get a larger root mean square.


class SACSettings(ReplaySettings):
    """Settings of SAC.

    The defaults are those of stable-baselines3, except that a rollout has 16 env_steps.
    """

    name: str = "sac"
    num_steps: int = 16
    lr: Schedule = 3e-4
    optimizer_epsilon: float = 1e-8
    max_grad_norm: float = 1e6  # so large that gradients are not clipped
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
        1, ge=1, description="Policy and temperature learn in every Nth optimiser step, the critics in all."
    )
    policy_value: Literal["min", "mean"] = Field(
        "min",
        description="The policy maximises the smaller one of the two critics' values, "
        "or their mean. Targets always use the smaller.",
    )
    initial_temperature: float = Field(
        1.0,
        gt=0,
        allow_inf_nan=False,
        description="Weight of the entropy at the start of a run; the temperature is learned from then on. "
        "With a controller, it starts at 0.01 or less.",
    )
    entropy_per_action: float = Field(
        -1.0,
        lt=math.log(2.0),  # the entropy of uniform actions
        allow_inf_nan=False,
        description="The temperature keeps the entropy at this value times the number of action components.",
    )
    scale_rewards: bool = Field(
        False,
        description="Divide rewards by a multiple of their root mean square in the replay buffer, "
        "so that their unit doesn't matter. With a controller, they are always scaled, and also centred.",
    )


class SACBatch(NamedTuple):
    """The inputs of one SAC optimiser step: a batch of transitions and action noise."""

    observations: Tensor
    actions: Tensor
    rewards: Tensor
    next_observations: Tensor
    terminated: Tensor
    discounts: Tensor
    noise: Tensor  # f32[2, B, D], noise for sampling actions at the observations and at the next observations


class SAC(OffPolicy):
    """Soft actor-critic, which learns continuous actions from a replay buffer.

    Nodes average the policy, the critics and the temperature. Each node keeps its own target
    critics, replay buffer, optimiser state and random generators.

    Among the statistics, ``critic_loss`` and ``actor_loss`` are the paper's equations 5 and 9, and
    ``mean_q`` is the mean value of the actions taken.

    Example:
        ```python
        class MySAC(zpala.SAC):
            class Settings(zpala.SACSettings):
                batch_size: int = 512
        ```
    """

    CAPABILITIES = Capabilities(heads="twin_critics", uneven_steps=True, squashing=True, correction=True)
    DEFAULTS: ClassVar[Mapping[str, object]] = {
        "run.total_env_steps": 100_000,  # A million would take hours, with an optimiser step for each.
        # The others are the defaults of stable-baselines3's SAC.
        "environment.num_envs": 1,
        "network.hidden_sizes": [256, 256],
        "network.activation": "relu",
    }
    # An optimiser step without a policy update reports only the first three statistics.
    STATISTICS = ("grad_norm", "critic_loss", "mean_q", "actor_loss", "entropy", "temperature")
    Settings = SACSettings
    settings: SACSettings
    network: TwinCritics

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = self.settings
        critics = self.network.critics
        self.policy = self.network.distribution
        is_correction = isinstance(self.policy, ResidualGaussian)
        self._scales_rewards = settings.scale_rewards or is_correction
        temperature = min(settings.initial_temperature, INITIAL_TEMPERATURE_MAX if is_correction else math.inf)
        # A trained network, such as one loaded for evaluation, keeps its temperature and its critics' weights.
        if self.network.log_temperature.item() == 0.0:
            self.network.log_temperature.detach().fill_(math.log(temperature))
            if self._scales_rewards:  # Initial Q-values of about 1 would swamp the rewards and mislead the policy.
                critics.mlp.value.weight.detach().mul_(SCALED_REWARD)
        self.target = self.add_target(critics, update_steps=1, tau=settings.target_update_weight)
        if settings.policy_delay > 1:
            # The critics come last in the flat vector, so this delays all other parameters.
            self.optimizer.add_group(slice(0, self.flat.span(critics).start), period=settings.policy_delay)
        self._policy_group = self.optimizer.add_group(
            self.flat.span(torch.nn.ModuleList([self.network.trunk, self.network.policy]))
        )

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws a rollout's noise at once, so that actions don't depend on how they are batched."""
        self._noise = self.policy.noise(rollout.valid.shape, self.generator, self.device)

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        with self._acting(rollout, t, start, stop):
            observations = self._observation(rollout, t, start, stop)
            return self.executor.act(self._act, (observations, self._noise[t, start:stop]), {})

    def _act(self, inputs: tuple[Tensor, Tensor], fixed: Fixed) -> Tensor:
        observations, noise = inputs
        return self.policy.actions(self.policy.draw(self.network.policies(observations), noise))

    @torch.inference_mode()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        outputs = self.network.policies(self._to_device(observations))
        return self.policy.choose(outputs.cpu(), sampler)

    def learn(self, batch: Transitions, learning_rate: float, progress: float) -> Statistics:
        """Makes one optimiser step, and moves the target critics towards the critics.

        Policy and temperature learn only in every ``policy_delay``-th step.
        """
        learns_policy = self.optimizer.steps % self.settings.policy_delay == 0
        gradient = self._gradient if learns_policy else self._critic_gradient
        if isinstance(self.policy, ResidualGaussian):
            self._policy_group.lr_factor = 1.0 - progress  # Annealing averages out the critics' noise.
        inputs = self._step_inputs(batch)
        results: list[float] = self.executor.learn(gradient, inputs, {}).tolist()
        finite = apply_step(results, self.flat, self.optimizer, learning_rate)
        return Statistics(finite, dict(zip(self.STATISTICS, results[1:], strict=False)))

    def _step_inputs(self, batch: Transitions) -> SACBatch:
        size = len(batch.rewards)
        noise = self.policy.noise((2, size), self.batch_generator, "cpu")
        return SACBatch(
            batch.observations,
            batch.actions,
            self._scaled_rewards(batch),
            batch.next_observations,
            batch.terminated,
            batch.discounts,
            noise,
        )

    def _scaled_rewards(self, batch: Transitions) -> Tensor:
        if not self._scales_rewards or self.replay is None:
            return batch.rewards
        if not isinstance(self.policy, ResidualGaussian):
            return SCALED_REWARD * (batch.rewards / self.replay.reward_magnitude())
        # Centre the rewards (Naik et al. 2024, arXiv 2405.09999): the critics learn only the difference from a constant
        # value, which leaves the optimal policy unchanged. Otherwise an offset in the rewards would inflate the
        # critics' error, which weights the residual penalty.
        value, spread = self.replay.value_and_spread(self.settings.gamma)
        decays = 1.0 - batch.discounts.masked_fill(batch.terminated, 0.0)
        return CENTRED_REWARD * ((batch.rewards - decays * value) / spread)

    def _gradient(self, inputs: SACBatch, fixed: Fixed) -> Tensor:
        """Backpropagates the sum of the critic, actor and temperature losses into ``flat.gradients``.

        It returns that sum, the gradient's norm, and the statistics to log. ``fixed`` is unused.
        """
        features = self.network.critics.features(self.network.critic_inputs(inputs.observations))
        critic_loss, mean_q, errors = self._critic_loss(inputs, features)
        outputs = self.network.policies(inputs.observations)
        actor_loss, entropy = self._actor_loss(inputs, features, outputs)
        target_entropy = self.settings.entropy_per_action * inputs.actions.shape[-1]
        temperature_loss = self.network.log_temperature.squeeze() * (entropy - target_entropy)
        statistics = (critic_loss, mean_q, actor_loss, entropy, self._temperature())
        total = critic_loss + actor_loss + temperature_loss
        if isinstance(self.policy, ResidualGaussian):
            weights = torch.full_like(inputs.rewards, 1.0 / len(inputs.rewards))
            # Use mean absolute values, because a single outlier would dominate a root mean square.
            noise = errors.abs().mean().square() / inputs.rewards.abs().mean().clamp(min=1e-6)
            total = total + PENALTY_WEIGHT * noise * self.policy.penalty(outputs, weights)
        return backward_and_clip(self.flat, total, self.max_grad_norm, statistics)

    def _critic_gradient(self, inputs: SACBatch, fixed: Fixed) -> Tensor:
        """Backpropagates only the critics' loss, for optimiser steps without a policy update. ``fixed`` is unused."""
        features = self.network.critics.features(self.network.critic_inputs(inputs.observations))
        critic_loss, mean_q, _ = self._critic_loss(inputs, features)
        statistics = (critic_loss, mean_q)
        return backward_and_clip(self.flat, critic_loss, self.max_grad_norm, statistics)

    def _critic_loss(self, inputs: SACBatch, features: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Returns both critics' summed soft Bellman losses, the batch's mean Q-value, and the TD errors f32[2, B]."""
        with torch.no_grad():
            next_outputs = self.network.policies(inputs.next_observations)
            next_actions, log_probabilities = self.policy.sample_in_units(next_outputs, inputs.noise[1])
            next_inputs = self.network.critic_inputs(inputs.next_observations)
            next_q_values = self.target(next_inputs, next_actions)
            soft_values = next_q_values.amin(0) - self._temperature() * log_probabilities
            soft_values = soft_values.masked_fill(inputs.terminated, 0.0)
            targets = inputs.rewards + inputs.discounts * soft_values
        actions = self.policy.bounds.in_units(inputs.actions)
        if (controller := self.network.inputs.controller) is not None:
            actions = actions - controller(inputs.observations)
        q_values = self.network.critics.mlp(features, actions)  # f32[2, B]
        errors = q_values - targets
        loss = 0.5 * errors.square().mean(-1).sum()
        return loss, q_values.detach().mean(), errors.detach()

    def _actor_loss(self, inputs: SACBatch, features: Tensor, outputs: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the policy's loss and entropy, given the policy's ``outputs`` for the batch's observations."""
        actions, log_probabilities = self.policy.sample_in_units(outputs, inputs.noise[0])
        q_values = self.network.critics.mlp.detached(features, actions)
        values = q_values.amin(0) if self.settings.policy_value == "min" else q_values.mean(0)
        loss = (self._temperature() * log_probabilities - values).mean()
        entropy = -log_probabilities.detach().mean()
        return loss, entropy

    def _temperature(self) -> Tensor:
        """Returns the current weight of the entropy (alpha), as a scalar without gradient."""
        return self.network.log_temperature.detach().squeeze().exp()
