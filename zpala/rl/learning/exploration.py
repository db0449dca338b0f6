"""Epsilon-greedy actions: each environment has its own probability epsilon of a random action.

An environment's epsilon changes linearly to its final value. All random numbers of a rollout are
drawn at once, so that actions don't depend on how the environments are grouped.
"""

import random
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from zpala.rl.learning.hyperparameters import Schedule, schedule_points, value_at
from zpala.rl.models.distributions import ILLEGAL

# The epsilon of a stochastic evaluation, from the table of hyperparameters in Mnih et al. 2015.
EVALUATION_EPSILON = 0.05

# The random numbers for B actions. The first tensor, bool[B], says which actions are random. The
# second, f32[B] in [0, 1), selects those actions.
Randomness = tuple[Tensor, Tensor]


class EpsilonGreedy:
    """Decides which actions are random, as ``epsilon`` follows its schedule.

    If given, ``final_epsilons`` replace the final value of a linear schedule. Each value applies to an equal share of
    the environments.
    """

    def __init__(
        self, epsilon: Schedule, final_epsilons: Sequence[float], generator: torch.Generator, device: torch.device
    ) -> None:
        self._epsilon = epsilon
        self._final_epsilons = tuple(final_epsilons)
        self._seed = generator.initial_seed()
        self._device = device
        self.generator = generator
        self.mean_epsilon = 1.0  # the mean over the environments, in the current rollout
        self._final_by_env: list[float] = []
        self._uniform = torch.empty(0)  # f32[2, T, N]
        self._explores = torch.empty(0)  # bool[T, N]

    def begin(self, num_steps: int, num_envs: int, progress: float) -> None:
        """Sets each environment's epsilon, and draws the random numbers for the next rollout."""
        shape = (2, num_steps, num_envs)
        if self._uniform.shape != shape:
            self._uniform = torch.empty(shape, dtype=torch.float32, device=self._device)
        if self._final_epsilons and isinstance(self._epsilon, tuple):
            if len(self._final_by_env) != num_envs:
                self._final_by_env = assign_final_epsilons(self._final_epsilons, num_envs, self._seed)
            start, _, fraction = schedule_points(self._epsilon)
            epsilons = [value_at((start, end, fraction), progress) for end in self._final_by_env]
        else:
            epsilons = [value_at(self._epsilon, progress)] * num_envs
        self.mean_epsilon = sum(epsilons) / num_envs
        self._uniform.uniform_(generator=self.generator)
        thresholds = torch.tensor(epsilons, dtype=torch.float32)
        self._explores = self._uniform[0] < thresholds.to(self._device, non_blocking=True)

    def randomness(self, t: int, start: int, stop: int) -> Randomness:
        return self._explores[t, start:stop], self._uniform[1, t, start:stop]


def assign_final_epsilons(choices: Sequence[float], num_envs: int, seed: int) -> list[float]:
    """Returns the final epsilon of every environment, taken from ``choices``.

    Each choice goes to ``num_envs / len(choices)`` environments, rounded down or up. On average
    over many nodes, the shares are equal. This is systematic sampling: environment i has the
    quantile (i + u) / num_envs, with one u in [0, 1) from the seed.
    """
    quantiles = (np.arange(num_envs) + random.Random(seed).random()) / num_envs
    return [choices[int(quantile * len(choices))] for quantile in quantiles]


def epsilon_greedy_actions(q_values: Tensor, randomness: Randomness, masked: bool = False) -> Tensor:
    """Returns actions i64[B]: random ones where ``randomness`` says so, elsewhere the best ones.

    With ``masked``, actions whose ``q_values`` f32[B, A] are ``ILLEGAL`` are never chosen.
    """
    explores, uniform = randomness
    if masked:
        legal_so_far = (q_values != ILLEGAL).cumsum(-1)  # legal actions up to each action
        num_legal = legal_so_far[:, -1]
        index_among_legal = (uniform * num_legal).long().clamp_(max=num_legal - 1)
        random_actions = (legal_so_far <= index_among_legal.unsqueeze(-1)).sum(-1)
    else:
        num_actions = q_values.shape[-1]
        random_actions = (uniform * num_actions).long().clamp_(max=num_actions - 1)
    return torch.where(explores, random_actions, q_values.argmax(dim=-1))


def evaluation_actions(q_values: Tensor, sampler: torch.Generator | None, masked: bool) -> Tensor:
    """Returns greedy actions on the CPU, or with a ``sampler`` epsilon-greedy ones with ``EVALUATION_EPSILON``."""
    if sampler is None:
        return q_values.argmax(dim=-1)
    uniform = torch.rand((2, len(q_values)), generator=sampler, dtype=torch.float32)
    explores = uniform[0] < EVALUATION_EPSILON
    return epsilon_greedy_actions(q_values, (explores, uniform[1]), masked)
