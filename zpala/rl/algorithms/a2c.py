"""Advantage actor-critic, synchronous (PAAC, Clemente et al. 2017, arXiv 1705.04862; A2C of Mnih et al. 2016, arXiv 1602.01783).

``PolicyGradient`` chooses actions, also for PPO; ``a2c_loss`` computes the loss; ``A2C`` makes one optimiser step per rollout.

The state of a recurrent network continues from rollout to rollout, and is reset where an episode begins. The rollout has the states
before and after every step. Learning runs the network again over every sequence in the rollout, from its first state, so that gradients
reach back to the sequence's first step.
"""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple, cast

import torch
from pydantic import Field
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm, Fixed, Statistics
from zpala.rl.learning.hyperparameters import (
    AlgorithmSettings,
    OptimizerName,
    Schedule,
    Weight,
    value_at,
)
from zpala.rl.learning.optimizers import Optimizer, apply_step, backward_and_clip
from zpala.rl.learning.returns import Batch, discounts, lambda_returns, truncated_values
from zpala.rl.models.distributions import Evaluated
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActorCritic, Network, Output
from zpala.rl.rollout import PerStep, Rollout

# Tensors that ``act`` can store in the rollout; an algorithm's ``per_step`` chooses.
STATES, DRAWS, LOG_PROBABILITIES, VALUES = "states", "draws", "log_probabilities", "values"
STATES_BEFORE = "states_before"
BEGINS = "begins"  # in ``fixed``: bool[T, N], a sequence of a recurrent network begins


class PolicyGradientSettings(AlgorithmSettings):
    """Settings that A2C and PPO share."""

    gae_lambda: float = Field(
        1.0,
        ge=0,
        le=1,
        description="Lambda of generalised advantage estimation; 1: n-step returns, 0: one-step targets.",
    )
    entropy_coefficient: Weight = Field(
        0.01, description="Weight of the mean entropy in the loss; can change as lr."
    )
    value_coefficient: float = Field(
        0.5, ge=0, description="Weight of the mean squared error of the values in the loss."
    )
    normalize_advantage: bool = Field(
        False, description="Normalise advantages: a2c per rollout, ppo per minibatch."
    )
    scale_with_nodes: bool = Field(
        True, description="Divide the run among the live nodes, and increase lr with their number."
    )


class ActInputs(NamedTuple):
    """Inputs of the policy for N environments. ``fresh`` and ``state``: only of a recurrent network."""

    observation: Tensor  # [N, ...]
    noise: Tensor  # f32[N, ...]
    fresh: Tensor | None  # bool[N]
    state: Tensor | None  # f32[N, S]


class PolicyGradient(Algorithm):
    """Draws actions from the network's policy. Subclasses learn from the rollout. See ``Algorithm``."""

    SUPPORTS_LSTM = True
    SUPPORTS_SQUASHING = True
    SUPPORTS_UNEVEN_STEPS = True
    Settings = PolicyGradientSettings
    network: ActorCritic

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
        self.policy = self.network.distribution
        self._entropy_coefficient = torch.zeros((), dtype=torch.float32, device=self.device)
        self._generator = self._streams["generator"] = torch.Generator(self.device).manual_seed(
            seed
        )
        self._kept: tuple[str, ...] = ()  # tensors that ``act`` stores in the rollout
        self._noise = torch.empty(0)
        self._remembered: Tensor | None = None  # f32[B, S], in evaluation

    def per_step(self) -> dict[str, PerStep]:
        found = {}
        if self.network.state_size:
            found[STATES] = found[STATES_BEFORE] = PerStep(shape=(self.network.state_size,))
        if self.policy.latent:
            found[DRAWS] = PerStep(shape=self.policy.noise_shape)
        return found

    def begin(self, rollout: Rollout, progress: float) -> None:
        """Draws the noise of the whole rollout: actions don't depend on how the environments are grouped."""
        shape = (rollout.num_steps, rollout.num_envs, *self.policy.noise_shape)
        if self._noise.shape != shape:
            self._kept = tuple(
                name
                for name in self.per_step()
                if name in (STATES, DRAWS, LOG_PROBABILITIES, VALUES)
            )
            self._noise = torch.empty(shape, dtype=torch.float32, device=self.device)
        self.policy.fill(self._noise, self._generator)
        self._entropy_coefficient.fill_(value_at(self.settings.entropy_coefficient, progress))

    def act(self, rollout: Rollout, t: int, start: int, stop: int) -> Tensor:
        cells = t, slice(start, stop)
        with self._acting(rollout, t, start, stop):
            fresh = state = None
            if self.network.state_size:
                # Row t - 1 tells whether an episode has ended. For row 0 it is the last row, which still belongs to the last rollout.
                # In a new buffer every episode has just ended.
                fresh = self._move(_ended(rollout, t - 1)[start:stop])
                state = torch.where(
                    fresh.unsqueeze(-1), 0.0, rollout.extra[STATES][t - 1, start:stop]
                )
                rollout.extra[STATES_BEFORE][cells] = state
            inputs = ActInputs(
                self._observation(rollout, t, start, stop), self._noise[cells], fresh, state
            )
            actions, *kept = self.executor.act(self._act, inputs, {})
            for name, tensor in zip(self._kept, kept, strict=True):
                rollout.extra[name][cells] = tensor
        return actions

    @torch.inference_mode()
    def choose(
        self, observations: Tensor, begins: Tensor, sampler: torch.Generator | None
    ) -> Tensor:
        observations = self._move(observations)
        if self.network.state_size:
            if self._remembered is None or len(self._remembered) != len(begins):
                self._remembered = torch.zeros(
                    (len(begins), self.network.state_size), dtype=torch.float32, device=self.device
                )
            step = self.network.step(observations, self._move(begins), self._remembered)
            outputs, self._remembered = step.policy.cpu(), step.state
        else:
            outputs = self.network.policies(observations).cpu()
        return self.policy.choose(outputs, sampler)

    def scale_max_grad_norm(self, factor: float) -> None:
        self.max_grad_norm.fill_(factor * self.settings.max_grad_norm)

    # -- for subclasses ----------------------------------------------------------------------------------------------------------------

    def _act(self, inputs: ActInputs, fixed: Fixed) -> tuple[Tensor, ...]:
        """Draws an action for each row; returns the actions and the tensors ``_kept`` for the rollout."""
        found: dict[str, Tensor] = {}
        if inputs.fresh is not None and inputs.state is not None:
            outputs, found[VALUES], found[STATES] = self.network.step(
                inputs.observation, inputs.fresh, inputs.state
            )
        elif VALUES in self._kept:
            outputs, found[VALUES] = self.network(inputs.observation)
        else:
            outputs = self.network.policies(inputs.observation)
        draws = found[DRAWS] = self.policy.draw(outputs, inputs.noise)
        if LOG_PROBABILITIES in self._kept:
            found[LOG_PROBABILITIES] = self.policy.evaluate(outputs, draws).log_probabilities
        return self.policy.actions(draws), *(found[name] for name in self._kept)

    def _batch(self, rollout: Rollout) -> Batch:
        """The rollout with bootstrap and final values by the present parameters."""
        actions = rollout.extra[DRAWS] if self.policy.latent else rollout.actions
        columns = rollout.rewards, rollout.terminated, rollout.truncated, rollout.valid
        states = None
        if self.network.state_size:  # where an episode ended, the bootstrap value is not used
            states = torch.where(
                self._move(_ended(rollout, -1)).unsqueeze(-1), 0.0, rollout.extra[STATES][-1]
            )
        if not rollout.truncated.any():
            return Batch(
                actions,
                *columns,
                None,
                self.executor.run(self._values, (rollout.observations[-1], states), {}),
            )

        def values(observations: Tensor, truncated: tuple[Tensor, ...]) -> Tensor:
            all_states = (
                None if states is None else torch.cat([states, rollout.extra[STATES][truncated]])
            )
            return self._values((observations, all_states), {})

        return Batch(actions, *columns, *truncated_values(rollout, self.device, values))

    @torch.no_grad()
    def _values(self, inputs: tuple[Tensor, Tensor | None], fixed: Fixed) -> Tensor:
        """V f32[B] of observations [B, ...]; of a recurrent network in the states f32[B, S]."""
        observations, states = inputs
        if states is None:
            return self.network.values(observations)
        return self.network.step(
            observations,
            torch.zeros(len(observations), dtype=torch.bool, device=self.device),
            states,
        ).values

    def _fixed(self, rollout: Rollout) -> Fixed:
        """Tensors for learning whose addresses on the device don't change."""
        fixed = {"observations": self._seen(rollout), **rollout.extra}
        if self.network.state_size:
            fixed[BEGINS] = self.executor.hold(BEGINS, _ended(rollout, slice(None)).roll(1, dims=0))
        return fixed

    def _forward(self, fixed: Fixed) -> Output:
        """The network's outputs for the whole rollout: f32[T * N, P] and f32[T * N]."""
        observations = fixed["observations"]
        with self._learning():
            if not self.network.state_size:
                return cast(Output, self.network(observations.flatten(0, 1)))
            return self.network.unroll(observations, fixed[BEGINS], fixed[STATES_BEFORE])

    def _returns(self, batch: Batch, values: Tensor) -> Tensor:
        """The targets of ``values`` f32[T, N]; minus ``values`` they are the advantages."""
        discount = discounts(batch.terminated, batch.truncated, self.settings.gamma)
        return lambda_returns(
            batch.rewards,
            discount,
            values,
            batch.final_values,
            batch.bootstrap_values,
            self.settings.gae_lambda,
        )


def _ended(rollout: Rollout, t: int | slice) -> Tensor:
    """Returns whether observation t + 1 begins a new sequence in each column. The observation after an invalid step does, too."""
    return rollout.terminated[t] | rollout.truncated[t] | ~rollout.valid[t]


def explained_variance(values: Tensor, returns: Tensor, valid: Tensor) -> Tensor:
    """1 - Var(R - V) / Var(R) over the valid steps, a f32 scalar; nan when all returns are equal. All arguments have one shape."""
    count = valid.sum().clamp(min=1)

    def variance(x: Tensor) -> Tensor:
        mean = torch.where(valid, x, 0.0).sum() / count
        return torch.where(valid, (x - mean).square(), 0.0).sum() / count

    of_returns = variance(returns)
    return torch.where(of_returns > 0.0, 1.0 - variance(returns - values) / of_returns, torch.nan)


class A2CSettings(PolicyGradientSettings):
    """Defaults: stable-baselines3's A2C, with a learning rate that falls to 0 as in OpenAI baselines."""

    name: str = "a2c"
    num_steps: int = 5
    optimizer: OptimizerName = "rmsprop"
    lr: Schedule = (7e-4, 0.0)


class A2CLoss(NamedTuple):
    """Scalars f32; ``total`` carries the graph."""

    total: Tensor
    policy: Tensor
    value: Tensor
    entropy: Tensor


def a2c_loss(
    evaluated: Evaluated,
    values: Tensor,
    returns: Tensor,
    valid: Tensor,
    *,
    entropy_coefficient: float | Tensor,
    value_coefficient: float,
    normalize_advantage: bool = False,
) -> A2CLoss:
    """total = mean(-log pi(a|s) (R - V)) + value_coefficient mean((R - V)^2) - entropy_coefficient mean(H(pi(.|s))), over valid steps.

    No gradient flows through the advantage into the value. With ``normalize_advantage`` the advantage A = R - V in the policy's part is
    (A - mean(A)) / (std(A) + 1e-8), mean and population standard deviation over the valid steps (OpenAI baselines' PPO; option of
    stable-baselines3's A2C).

    Args:
        evaluated: log pi(a|s) and H(pi(.|s)), f32[B] each, anything finite where not valid.
        values: f32[B].
        returns: f32[B], without a graph.
        valid: bool[B].
    Returns:
        All 0 when no step is valid.
    """
    chosen, entropies = evaluated
    weight = valid.to(torch.float32)
    weight = weight / weight.sum().clamp_(min=1.0)
    error = returns - values
    advantage = error.detach()
    if normalize_advantage and len(advantage) > 1:  # a single one would become 0
        advantage = advantage - torch.dot(advantage, weight)
        advantage = advantage / (torch.dot(advantage.square(), weight).sqrt() + 1e-8)
    policy = -torch.dot(chosen, advantage * weight)
    value = torch.dot(error.square(), weight)
    entropy = torch.dot(entropies, weight)
    return A2CLoss(
        policy + value_coefficient * value - entropy_coefficient * entropy, policy, value, entropy
    )


class A2C(PolicyGradient):
    """One optimiser step per rollout. Averaged: all parameters. Local: the optimiser's state, the random stream. See ``Algorithm``."""

    ONE_STEP = True
    STATISTICS: ClassVar[tuple[str, ...]] = (
        "policy_loss",
        "value_loss",
        "entropy",
        "explained_variance",
        "grad_norm",
    )
    Settings = A2CSettings
    settings: A2CSettings

    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        """One optimiser step from the whole rollout.

        ``value_loss`` is the mean squared error, ``grad_norm`` the L2 norm before clipping.
        """
        if not rollout.valid.any():
            return Statistics(True, {})
        found = self.executor.learn(
            self._learn, self._batch(rollout), self._fixed(rollout)
        ).tolist()
        finite = apply_step(found, self.flat, self.optimizer, learning_rate)
        _, grad_norm, *numbers = found
        return Statistics(finite, dict(zip(self.STATISTICS, (*numbers, grad_norm), strict=True)))

    def _learn(self, batch: Batch, fixed: Fixed) -> Tensor:
        """The gradient, and the result of ``backward_and_clip`` with the statistics."""
        outputs, values = self._forward(fixed)
        evaluated = self.policy.evaluate(outputs, batch.actions.flatten(0, 1))
        returns, valid = (
            self._returns(batch, values.detach().view_as(batch.rewards)).flatten(),
            batch.valid.flatten(),
        )
        loss = a2c_loss(
            evaluated,
            values,
            returns,
            valid,
            entropy_coefficient=self._entropy_coefficient,
            value_coefficient=self.settings.value_coefficient,
            normalize_advantage=self.settings.normalize_advantage,
        )
        explained = explained_variance(values.detach(), returns, valid)
        return backward_and_clip(
            self.flat,
            loss.total,
            self.max_grad_norm,
            (loss.policy, loss.value, loss.entropy, explained),
        )
