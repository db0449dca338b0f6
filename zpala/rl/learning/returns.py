"""Computes returns from rewards, and discounts from the ends of episodes.

Arrays are f32[T, N]: time first, environments second. The value after step t of environment n is

* 0 where the episode *terminated* there;
* the value of the final observation where it was *truncated* there (a time limit);
* otherwise that of the next step; after the last step it is the value of observation T.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from zpala.rl.rollout import Rollout


class Batch(NamedTuple):
    """A rollout without its observations, for learning. An ``Executor`` moves it to the device."""

    actions: Tensor  # [T, N, ...]; of a squashed policy: before the tanh
    rewards: Tensor  # f32[T, N]
    terminated: Tensor  # bool[T, N]
    truncated: Tensor  # bool[T, N]
    valid: Tensor  # bool[T, N]
    final_values: Tensor | None  # f32[T, N], see ``n_step_returns``
    bootstrap_values: Tensor  # f32[N], of observation T


class Discounts(NamedTuple):
    """Both f32[T, N] in [0, gamma]."""

    through: Tensor  # of the next step in the rollout: 0 where the episode ended
    final: Tensor  # of the value of the final observation: 0 unless the episode was truncated


def discounts(terminated: Tensor, truncated: Tensor, gamma: float) -> Discounts:
    """Turns both kinds of an episode's end into discounts; termination wins where both are set.

    Args:
        terminated, truncated: bool[T, N].
        gamma: discount per step, in [0, 1].
    """
    ended = terminated | truncated
    return Discounts(
        through=gamma * (~ended).float(), final=gamma * (truncated & ~terminated).float()
    )


def n_step_returns(
    rewards: Tensor, discount: Discounts, final_values: Tensor | None, bootstrap_values: Tensor
) -> Tensor:
    """R_t = r_t + through_t * R_{t+1} + final_t * V(final observation of t), with R_T = V(observation T).

    Args:
        rewards: f32[T, N].
        discount: from ``discounts``.
        final_values: f32[T, N], the value of the final observation where an episode was truncated, anything finite elsewhere; None
            without truncated episodes.
        bootstrap_values: f32[N], the value of the observation behind the last step.
    Returns:
        f32[T, N] without a graph. See Mnih et al. 2016, arXiv 1602.01783, algorithm S3.
    """
    with torch.no_grad():
        returns = (
            rewards.clone()
            if final_values is None
            else torch.addcmul(rewards, discount.final, final_values)
        )
        following = bootstrap_values
        for return_t, through_t in zip(
            reversed(returns.unbind(0)), reversed(discount.through.unbind(0)), strict=True
        ):
            following = return_t.addcmul_(through_t, following)
        return returns


def lambda_returns(
    rewards: Tensor,
    discount: Discounts,
    values: Tensor,
    final_values: Tensor | None,
    bootstrap_values: Tensor,
    gae_lambda: float,
) -> Tensor:
    """R_t = r_t + through_t * ((1 - lambda) V_{t+1} + lambda R_{t+1}) + final_t * V(final observation of t), with R_T = V_T.

    R_t - V_t is the generalised advantage: the sum of (through lambda)^k delta_{t+k}, delta_t = r_t + through_t V_{t+1} + final_t V(final)
    - V_t (Schulman et al. 2016, arXiv 1506.02438, equation 16). lambda = 1 gives the n-step returns, lambda = 0 one-step targets.

    Args:
        values: f32[T, N], V_t, used without a graph.
        rewards, discount, final_values, bootstrap_values: as for ``n_step_returns``; V_T is ``bootstrap_values``.
        gae_lambda: in [0, 1].
    Returns:
        f32[T, N] without a graph.
    """
    if gae_lambda == 1.0:
        return n_step_returns(rewards, discount, final_values, bootstrap_values)
    with torch.no_grad():
        following_values = torch.cat([values[1:], bootstrap_values.unsqueeze(0)])
        one_step = torch.addcmul(
            rewards, discount.through, following_values, value=1.0 - gae_lambda
        )
        return n_step_returns(
            one_step,
            Discounts(gae_lambda * discount.through, discount.final),
            final_values,
            bootstrap_values,
        )


@torch.no_grad()
def truncated_values(
    rollout: Rollout, device: torch.device, values: Callable[[Tensor, tuple[Tensor, ...]], Tensor]
) -> tuple[Tensor, Tensor]:
    """Final and bootstrap values of a rollout with truncated episodes, for ``Batch``; one batch for all of them.

    Args:
        values: V f32[N + K] of observation T of N environments and of K final observations. It also gets the (t, n) of the latter.
    """
    places = rollout.truncated.nonzero(as_tuple=True)  # on the host: their number decides a shape
    there = tuple(index.to(device, non_blocking=True) for index in places)
    observations = torch.cat([rollout.observations[-1], rollout.final_observations[places]])
    found = values(observations.to(device, non_blocking=True), there)
    final = torch.zeros(rollout.rewards.shape, dtype=torch.float32, device=device)
    final[there] = found[rollout.num_envs :]
    return final, found[: rollout.num_envs]
