"""Epsilon-greedy actions: each environment has its own probability epsilon of a random action.

An environment's epsilon changes linearly to its final value. All random numbers of a
rollout are drawn at once, so that actions don't depend on how the environments are grouped.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from zpala.rl.learning.hyperparameters import Schedule, schedule_points, value_at
from zpala.rl.models.networks import ILLEGAL

# of a policy that is sampled in evaluation (Mnih et al. 2015, table of hyper-parameters)
EVALUATION_EPSILON = 0.05


def deal(finals: Sequence[float], num_envs: int, seed: int) -> list[float]:
    """The final epsilon of every environment [0, num_envs).

    ``num_envs / len(finals)`` environments, rounded down or up, get ``finals[k]``; on average over many nodes the shares are equal. This is
    systematic sampling: environment i has the quantile (i + u) / num_envs, with one u in [0, 1) from the seed.
    """
    quantiles = (np.arange(num_envs) + random.Random(seed).random()) / num_envs
    return [finals[int(quantile * len(finals))] for quantile in quantiles]


# of B actions: bool[B], the action is random; f32[B] in [0, 1), selects the random action
Chance = tuple[Tensor, Tensor]


class EpsilonGreedy:
    """Chooses the action of the highest value, or with probability epsilon any action.

    Args:
        epsilon: of all environments; the end of each one's is from ``finals``, unless epsilon is a number or a function.
        finals: see ``deal``.
        seed: of random actions, and of the distribution of final values.
    """

    def __init__(
        self, epsilon: Schedule, finals: Sequence[float], seed: int, device: torch.device
    ) -> None:
        self._finals, self._seed = tuple(finals), seed
        self._epsilon = epsilon
        self._device = device
        self.generator = torch.Generator(device).manual_seed(seed)
        self._chance = torch.empty(0)
        self._dealt: list[float] = []
        self._explores = torch.empty(0)  # bool[T, N]
        self.mean_epsilon = 1.0  # over the environments, of the present rollout

    def begin(self, num_steps: int, num_envs: int, progress: float) -> None:
        """Draws the random numbers of a new rollout."""
        if len(self._dealt) != num_envs:
            self._dealt = deal(self._finals, num_envs, self._seed)
        if self._chance.shape != (2, num_steps, num_envs):
            self._chance = torch.empty(
                (2, num_steps, num_envs), dtype=torch.float32, device=self._device
            )
        if isinstance(self._epsilon, tuple):
            begin, _, fraction = schedule_points(self._epsilon)
            epsilons = [value_at((begin, final, fraction), progress) for final in self._dealt]
        else:
            epsilons = [value_at(self._epsilon, progress)] * num_envs
        self.mean_epsilon = sum(epsilons) / num_envs
        self._chance.uniform_(generator=self.generator)
        self._explores = self._chance[0] < torch.tensor(epsilons, dtype=torch.float32).to(
            self._device, non_blocking=True
        )

    def chance(self, t: int, start: int, stop: int) -> Chance:
        """The random numbers of step ``t`` for the environments [start, stop)."""
        return self._explores[t, start:stop], self._chance[1, t, start:stop]


def explored(values: Tensor, chance: Chance, masked: bool = False) -> Tensor:
    """Actions i64[B] from ``values`` f32[B, A]: the best ones, or random ones by ``chance``. ``masked``: some may be ``ILLEGAL``."""
    (explores, uniform), count = chance, values.shape[-1]
    if masked:
        before = (values != ILLEGAL).cumsum(-1)  # legal actions up to each one
        number = (uniform * before[:, -1]).long().clamp_(max=before[:, -1] - 1)
        anything = (before <= number.unsqueeze(-1)).sum(-1)
    else:
        anything = (uniform * count).long().clamp_(max=count - 1)
    return torch.where(explores, anything, values.argmax(dim=-1))
