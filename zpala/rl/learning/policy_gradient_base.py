"""The base class of A2C and PPO: it samples actions from the policy, and prepares a rollout.

The state of a recurrent network continues from rollout to rollout, and is reset where an episode
begins. The rollout stores the state before and after every step. Learning runs the network again
over every sequence in the rollout, from its first state, so that gradients reach back to the first
step of the sequence.
"""

import math
from collections.abc import Container
from functools import cached_property
from typing import Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

from zpala.rl.learning.algorithm import Algorithm, Capabilities, Context
from zpala.rl.learning.executor import Fixed
from zpala.rl.learning.extra_loss import ExtraLoss, LossBatch
from zpala.rl.learning.hyperparameters import AlgorithmSettings, Weight, value_at
from zpala.rl.learning.returns import ReturnInputs, ValueInputs, batch_of, mean_weights
from zpala.rl.models.distributions import Distribution
from zpala.rl.models.networks import ActorCritic, ForwardPass
from zpala.rl.models.residual_policy import ResidualGaussian
from zpala.rl.rollout import PerStep, Rollout
from zpala.rl.spec import EnvironmentSpec

# Names of the tensors that ``act`` stores in ``rollout.extra`` if ``per_step`` lists them.
STATES = "states"  # the LSTM's state after the step
STATES_BEFORE = "states_before"  # the LSTM's state before the step
DRAWS = "draws"  # the policy's sample before it is turned into an action
LOG_PROBABILITIES = "log_probabilities"
VALUES = "values"

# Names of further tensors in the result of ``_fixed``.
OBSERVATIONS = "observations"
BEGINS = "begins"  # bool[T, N], true where a sequence of a recurrent network begins

# The root mean square of scaled rewards. Pong's rewards, 1 or -1 in about every 50th step, have this size.
SCALED_REWARD = 0.15


class PolicyGradientSettings(AlgorithmSettings):
    """Settings that A2C and PPO share."""

    gae_lambda: float = Field(
        1.0,
        ge=0,
        le=1,
        description="Lambda of generalised advantage estimation; 1: n-step returns, 0: one-step targets.",
    )
    entropy_coefficient: Weight = Field(
        0.01, description="Weight of the mean entropy in the loss; accepts a schedule, like lr."
    )
    value_coefficient: float = Field(
        0.5, ge=0, description="Weight of the mean squared error of the values in the loss."
    )
    critic_lr_factor: float = Field(
        1.0,
        gt=0,
        allow_inf_nan=False,
        description="The critic's learning rate is lr times this. Layers that it shares with the policy keep lr.",
    )
    normalize_advantage: bool = Field(False, description="Normalise advantages: a2c per rollout, ppo per minibatch.")
    scale_rewards: bool = Field(
        False,
        description="Divide rewards by a multiple of their running root mean square, so that their unit doesn't "
        "matter. Reported returns stay raw.",
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )


class ActInputs(NamedTuple):
    """The tensors from which the policy samples one action for each of N environments.

    ``begins`` and ``state`` are None without an LSTM.
    """

    observation: Tensor  # [N, ...]
    noise: Tensor  # f32[N, ...], the random numbers with which actions are sampled
    begins: Tensor | None  # bool[N], true where an episode begins
    state: Tensor | None  # f32[N, S], the LSTM's state


class PolicyGradient(Algorithm):
    """The base class of A2C and PPO, which samples actions from an actor-critic network."""

    CAPABILITIES = Capabilities(uneven_steps=True, lstm=True, squashing=True, correction=True)
    Settings = PolicyGradientSettings
    network: ActorCritic

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        settings = self.settings
        self.policy = self.network.distribution
        if settings.critic_lr_factor != 1.0:
            for module in self.network.critic_modules():
                self.optimizer.add_group(self.flat.span(module), lr_factor=settings.critic_lr_factor)
        self._entropy_coefficient = torch.zeros((), dtype=torch.float32, device=self.device)
        self._noise = torch.zeros(0, dtype=torch.float32)
        self._evaluation_state: Tensor | None = None  # f32[B, S], the LSTM's state in ``choose``
        self._reward_squares = 0.0  # the sum of the squared rewards so far
        self._reward_count = 0
        if settings.scale_rewards:
            self.keep("_reward_squares")
            self.keep("_reward_count")
        self._extra = ExtraLoss(self, self.extra_loss) if has_extra_loss(type(self)) else None

    @classmethod
    def extra_module(cls, settings: Any, features: int, spec: EnvironmentSpec) -> nn.Module | None:
        """A hook that creates your own layers for ``extra_loss``, which finds them in ``self.network.extra_module``.

        They are a part of the network: the optimiser trains them, nodes average them, and checkpoints have them.
        They don't change the initial weights of the other layers.

        Args:
            settings: An instance of ``Settings``.
            features: The size F of ``LossBatch.features``.
            spec: The environment's ``observation_shape`` and ``actions``. Discrete actions have their number in ``n``.
        """
        return None

    def extra_loss(self, batch: LossBatch) -> Tensor | None:
        """A hook that returns a scalar, which is added to the loss of every optimiser step. None adds nothing.

        The scalar is logged as ``losses/extra_loss``. On a GPU, the hook becomes a part of a CUDA graph, which replays
        its tensor operations without its Python code. So keep any state in tensors, and change these in place.

        Example:
            ```python
            def extra_loss(self, batch):
                return 0.01 * batch.mean(batch.features.abs().mean(-1))
            ```
        """
        return None

    def per_step(self) -> dict[str, PerStep]:
        """Declares the rollout's extra tensors: an LSTM's states, and a squashed policy's samples before tanh."""
        tensors = {}
        if self.network.state_size:
            tensors[STATES] = PerStep(shape=(self.network.state_size,))
            tensors[STATES_BEFORE] = tensors[STATES]
        if self.policy.latent:
            tensors[DRAWS] = PerStep(shape=self.policy.draw_shape)
        return tensors

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws a rollout's noise at once, so that actions don't depend on how they are batched."""
        self._noise = self.policy.noise(rollout.valid.shape, self.generator, self.device)
        self._entropy_coefficient.fill_(value_at(self.settings.entropy_coefficient, progress))

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        """Samples actions, and writes the data that learning needs into ``rollout.extra``."""
        cells = t, slice(start, stop)
        with self._acting(rollout, t, start, stop):
            begins = state = None
            if self.network.state_size:
                # Row t - 1 tells whether an episode has ended. For t = 0 that is the last row,
                # which still holds the previous rollout. In a new buffer, every episode has just
                # ended.
                begins = self._to_device(_ends_sequence(rollout, t - 1)[start:stop])
                previous_state = rollout.extra[STATES][t - 1, start:stop]
                state = torch.where(begins.unsqueeze(-1), 0.0, previous_state)
                rollout.extra[STATES_BEFORE][cells] = state
            observation = self._observation(rollout, t, start, stop)
            inputs = ActInputs(observation, self._noise[cells], begins, state)
            actions, *stored = self.executor.act(self._act, inputs, {})
            for name, tensor in zip(self._stored_names, stored, strict=True):
                rollout.extra[name][cells] = tensor
        return actions

    @torch.inference_mode()
    def choose(self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None) -> Tensor:
        """Returns the most probable actions, or samples with ``sampler``. An LSTM's state persists between calls."""
        observations = self._to_device(observations)
        if not self.network.state_size:
            return self.policy.choose(self.network.policies(observations).cpu(), sampler)
        if self._evaluation_state is None or len(self._evaluation_state) != len(begins):
            shape = (len(begins), self.network.state_size)
            self._evaluation_state = torch.zeros(shape, dtype=torch.float32, device=self.device)
        step = self.network.step(observations, self._to_device(begins), self._evaluation_state)
        self._evaluation_state = step.state
        return self.policy.choose(step.policy.cpu(), sampler)

    @cached_property
    def _stored_names(self) -> list[str]:
        available = (STATES, DRAWS, LOG_PROBABILITIES, VALUES)
        return [name for name in self.per_step() if name in available]

    def _act(self, inputs: ActInputs, fixed: Fixed) -> tuple[Tensor, ...]:
        """Returns sampled actions, and then the tensors for ``rollout.extra`` in the order of ``_stored_names``.

        ``fixed`` is unused; the ``Executor`` passes it to every function.
        """
        actions, results = sample_actions(self.network, self.policy, inputs, self._stored_names)
        return actions, *(results[name] for name in self._stored_names)

    def _batch(self, rollout: Rollout) -> ReturnInputs:
        return self._with_values(rollout)._replace(actions=self._draws(rollout), rewards=self._take_rewards(rollout))

    def _with_values(self, rollout: Rollout) -> ReturnInputs:
        states = last_states = None
        if self.network.state_size:
            states = rollout.extra[STATES]
            # Where an episode has ended, the bootstrap value is not used.
            ended = self._to_device(_ends_sequence(rollout, -1))
            last_states = torch.where(ended.unsqueeze(-1), 0.0, states[-1])
        return batch_of(rollout, self, self._values, states, last_states)

    def _draws(self, rollout: Rollout) -> Tensor:
        return rollout.extra[DRAWS] if self.policy.latent else rollout.actions

    def _take_rewards(self, rollout: Rollout) -> Tensor:
        """Returns the rewards to learn from. With ``scale_rewards``, it first adds the new ones to their scale."""
        if not self.settings.scale_rewards:
            return rollout.rewards
        new_rewards = rollout.rewards[rollout.valid & ~rollout.reused].double()
        self._reward_squares += new_rewards.square().sum().item()
        self._reward_count += len(new_rewards)
        if not self._reward_squares:
            return rollout.rewards
        return rollout.rewards * (SCALED_REWARD / math.sqrt(self._reward_squares / self._reward_count))

    @torch.no_grad()
    def _values(self, inputs: ValueInputs, fixed: Fixed) -> Tensor:
        observations, states = inputs
        if states is None:
            return self.network.values(observations)
        begins = torch.zeros(len(observations), dtype=torch.bool, device=self.device)
        return self.network.step(observations, begins, states).values

    def _fixed(self, rollout: Rollout) -> Fixed:
        """Returns the rollout's observations, ``extra`` tensors and any LSTM's sequence-start mask, on the device."""
        fixed = {OBSERVATIONS: self._rollout_observations(rollout), **rollout.extra}
        if self.network.state_size:
            begins = _ends_sequence(rollout, slice(None)).roll(1, dims=0)
            fixed[BEGINS] = self.executor.hold(BEGINS, begins)
        return fixed

    def _with_penalty(self, loss: Tensor, outputs: Tensor, advantages: Tensor, valid: Tensor) -> Tensor:
        """Returns ``loss`` plus, for a residual policy, an L2 penalty on its corrections to the user's controller.

        The penalty's weight is the critic's noise, estimated as the mean absolute deviation of the ``advantages``.
        """
        if not isinstance(self.policy, ResidualGaussian):
            return loss
        weights = mean_weights(valid)
        if self.settings.normalize_advantage:
            advantages = normalize_advantages(advantages, weights)
        spread = torch.dot((advantages - torch.dot(advantages, weights)).abs(), weights)
        return loss + spread * self.policy.penalty(outputs, weights)

    def _with_extra_loss(
        self, loss: Tensor, forward: ForwardPass, num_steps: int, **steps: Any
    ) -> tuple[Tensor, list[Tensor]]:
        """Returns ``loss`` plus the user's term, and its values to log. ``steps`` has the rest of a ``LossBatch``."""
        assert self._extra is not None  # noqa: S101
        batch = LossBatch(**forward._asdict(), **steps, progress=self._extra.progress, num_steps=num_steps)
        return self._extra.add_to(loss, batch)

    def _forward(self, fixed: Fixed) -> ForwardPass:
        """Runs the network on all T * N steps of a rollout. ``fixed`` has the rollout's tensors on the device."""
        observations = fixed[OBSERVATIONS]
        with self._learning():
            if not self.network.state_size:
                return self.network.forward_pass(observations.flatten(0, 1))
            return self.network.unrolled_pass(observations, fixed[BEGINS], fixed[STATES_BEFORE])


def sample_actions(
    network: ActorCritic, policy: Distribution, inputs: ActInputs, wanted: Container[str]
) -> tuple[Tensor, dict[str, Tensor]]:
    """Returns sampled actions, and by name at least those of the policy's results that are ``wanted``."""
    results: dict[str, Tensor] = {}
    if inputs.begins is not None and inputs.state is not None:
        outputs, results[VALUES], results[STATES] = network.step(inputs.observation, inputs.begins, inputs.state)
    elif VALUES in wanted:
        outputs, results[VALUES] = network(inputs.observation)
    else:
        outputs = network.policies(inputs.observation)
    draws = results[DRAWS] = policy.draw(outputs, inputs.noise)
    if LOG_PROBABILITIES in wanted:
        results[LOG_PROBABILITIES] = policy.evaluate(outputs, draws).log_probabilities
    return policy.actions(draws), results


def has_extra_loss(algorithm: type[Algorithm]) -> bool:
    return getattr(algorithm, "extra_loss", PolicyGradient.extra_loss) is not PolicyGradient.extra_loss


def _ends_sequence(rollout: Rollout, t: int | slice) -> Tensor:
    """Returns a mask of the environments whose LSTM state is reset after step ``t``."""
    return rollout.terminated[t] | rollout.truncated[t] | ~rollout.valid[t]


def normalize_advantages(advantages: Tensor, weights: Tensor) -> Tensor:
    """Returns (A - mean(A)) / (std(A) + 1e-8), with the population standard deviation.

    ``weights`` come from ``mean_weights``. A single advantage is returned unchanged, because it
    would become 0.
    """
    if len(advantages) == 1:
        return advantages
    centred = advantages - torch.dot(advantages, weights)
    return centred / (torch.dot(centred.square(), weights).sqrt() + 1e-8)


def explained_variance(values: Tensor, returns: Tensor, valid: Tensor) -> Tensor:
    """Returns 1 - Var(returns - values) / Var(returns) over the valid steps.

    The result is nan if all returns are equal.
    """
    count = valid.sum().clamp(min=1)

    def variance(x: Tensor) -> Tensor:
        mean = torch.where(valid, x, 0.0).sum() / count
        return torch.where(valid, (x - mean).square(), 0.0).sum() / count

    return_variance = variance(returns)
    explained = 1.0 - variance(returns - values) / return_variance
    return torch.where(return_variance > 0.0, explained, torch.nan)
