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
    """A rollout's actions, rewards and episode ends, with the values that returns bootstrap from.

    The observations are passed separately. T is the number of steps, and N that of environments.
    """

    actions: Tensor  # [T, N, ...]; a squashed policy stores them before the tanh
    rewards: Tensor  # f32[T, N]
    terminated: Tensor  # bool[T, N]
    truncated: Tensor  # bool[T, N]
    valid: Tensor  # bool[T, N]
    final_values: Tensor | None  # f32[T, N], values of the last observations of truncated episodes
    bootstrap_values: Tensor  # f32[N], values of the observations after the last step


class Discounts(NamedTuple):
    """Two discount factors f32[T, N] for computing a rollout's returns, each in [0, gamma].

    ``through`` applies while the episode continues, and ``final`` where it was truncated.
    """

    through: Tensor  # multiplies the return of the next step; 0 where the episode ended
    final: Tensor  # multiplies the final observation's value; 0 unless the episode was truncated


def mean_weights(valid: Tensor) -> Tensor:
    """Returns weights f32[B] with which ``torch.dot(x, weights)`` is the mean over valid steps.

    All weights are 0 if no element of ``valid`` bool[B] is true.
    """
    weights = valid.to(torch.float32)
    return weights / weights.sum().clamp_(min=1.0)


def discounts(terminated: Tensor, truncated: Tensor, gamma: float) -> Discounts:
    """Returns two discounts for every step: for the next step's return, and for a truncation.

    ``through`` is gamma where the episode continues. ``final`` is gamma where it was truncated but
    didn't terminate, and multiplies the final observation's value. Elsewhere both are 0.

    Args:
        terminated: Where an episode has terminated, bool[T, N].
        truncated: Where an episode was truncated, bool[T, N].
        gamma: The discount per step, in [0, 1].
    """
    ended = terminated | truncated
    return Discounts(
        through=gamma * (~ended).float(), final=gamma * (truncated & ~terminated).float()
    )


def n_step_returns(
    rewards: Tensor, discount: Discounts, final_values: Tensor | None, bootstrap_values: Tensor
) -> Tensor:
    """Computes the discounted return of every step, bootstrapping at the end of the rollout.

        R_t = r_t + through_t R_{t+1} + final_t V(final observation of t)
        R_T = V(observation T)

    The source is Mnih et al. 2016 (arXiv 1602.01783, algorithm S3).

    Args:
        rewards: The rewards r, f32[T, N].
        discount: The result of ``discounts``.
        final_values: The value of the final observation where an episode was truncated, and any
            finite number elsewhere, f32[T, N]. It is None if no episode was truncated.
        bootstrap_values: The values of the observations after the last step, f32[N].

    Returns:
        The returns R, f32[T, N], without gradients.
    """
    with torch.no_grad():
        if final_values is None:
            returns = rewards.clone()
        else:
            returns = torch.addcmul(rewards, discount.final, final_values)
        next_return = bootstrap_values
        for return_t, through_t in zip(
            reversed(returns.unbind(0)), reversed(discount.through.unbind(0)), strict=True
        ):
            next_return = return_t.addcmul_(through_t, next_return)
        return returns


def lambda_returns(
    rewards: Tensor,
    discount: Discounts,
    values: Tensor,
    final_values: Tensor | None,
    bootstrap_values: Tensor,
    gae_lambda: float,
) -> Tensor:
    """Computes the lambda returns, the value targets of generalised advantage estimation.

        R_t = r_t + through_t ((1 - lambda) V_{t+1} + lambda R_{t+1})
              + final_t V(final observation of t)
        R_T = V_T

    R_t - V_t is the generalised advantage (Schulman et al. 2016, arXiv 1506.02438, equation 16). It
    is the sum of (through lambda)^k delta_{t+k} over k, where

        delta_t = r_t + through_t V_{t+1} + final_t V(final observation of t) - V_t

    lambda = 1 gives the n-step returns, and lambda = 0 gives one-step targets.

    Args:
        rewards: The rewards r, f32[T, N].
        discount: The result of ``discounts``.
        values: The values V_t, f32[T, N]. No gradient flows through them.
        final_values: The values of final observations, as for ``n_step_returns``.
        bootstrap_values: The values V_T of the observations after the last step, f32[N].
        gae_lambda: The factor lambda, in [0, 1].

    Returns:
        The returns R, f32[T, N], without gradients.
    """
    if gae_lambda == 1.0:
        return n_step_returns(rewards, discount, final_values, bootstrap_values)
    with torch.no_grad():
        next_values = torch.cat([values[1:], bootstrap_values.unsqueeze(0)])
        one_step = torch.addcmul(rewards, discount.through, next_values, value=1.0 - gae_lambda)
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
    """Computes the values that a rollout's returns bootstrap from, if episodes were truncated.

    Args:
        rollout: A rollout of T steps and N environments, in which K episodes were truncated.
        device: The device of the network.
        values: Returns the values f32[N + K] of a batch of observations: those after the last step,
            then the K final ones. Its second argument is the indices (t, n) of the final ones.

    Returns:
        The values f32[T, N] of the truncated episodes' final observations, with 0 at other steps,
            and the values f32[N] of the observations after the last step.
    """
    # The cells are found on the CPU, because their number determines a shape.
    cells = rollout.truncated.nonzero(as_tuple=True)
    device_cells = tuple(index.to(device, non_blocking=True) for index in cells)
    observations = torch.cat([rollout.observations[-1], rollout.final_observations[cells]])
    all_values = values(observations.to(device, non_blocking=True), device_cells)
    final_values = torch.zeros(rollout.rewards.shape, dtype=torch.float32, device=device)
    final_values[device_cells] = all_values[rollout.num_envs :]
    return final_values, all_values[: rollout.num_envs]
