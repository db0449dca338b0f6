"""Computes returns from rewards, and discounts from the ends of episodes.

Arrays are f32[T, N]: time first, environments second. The value after step t of environment n is

* 0 where the episode *terminated* there;
* the value of the final observation where it was *truncated* there (a time limit);
* otherwise that of the next step; after the last step it is the value of observation T.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.executor import Recordable
from zpala.rl.rollout import Rollout

ValueInputs = tuple[Tensor, Tensor | None]  # observations [B, ...], and LSTM states or None


class ReturnInputs(NamedTuple):
    """A rollout's actions, rewards and episode ends, and the values to bootstrap from."""

    actions: Tensor  # [T, N, ...]; a squashed policy stores them before the tanh
    rewards: Tensor  # f32[T, N]
    terminated: Tensor  # bool[T, N]
    truncated: Tensor  # bool[T, N]
    valid: Tensor  # bool[T, N]
    final_values: Tensor | None  # f32[T, N], values of the last observations of truncated episodes
    bootstrap_values: Tensor  # f32[N], values of the observations after the last step


class Discounts(NamedTuple):
    """Each step's discounts f32[T, N], for the next step's return and for a truncated episode's last value."""

    through: Tensor  # multiplies the return of the next step; 0 where the episode ended
    final: Tensor  # multiplies the final observation's value; 0 unless the episode was truncated


def mean_weights(valid: Tensor) -> Tensor:
    """Returns weights f32[B] with which ``torch.dot(x, weights)`` is the mean over valid steps.

    All weights are 0 if no element of ``valid`` bool[B] is true.
    """
    weights = valid.to(torch.float32)
    return weights / weights.sum().clamp_(min=1.0)


def discounts(terminated: Tensor, truncated: Tensor, gamma: float) -> Discounts:
    ended = terminated | truncated
    return Discounts(through=gamma * (~ended).float(), final=gamma * (truncated & ~terminated).float())


def n_step_returns(
    rewards: Tensor, discount: Discounts, final_values: Tensor | None, bootstrap_values: Tensor
) -> Tensor:
    """Computes the discounted return f32[T, N] of every step, without gradients.

        R_t = r_t + through_t R_{t+1} + final_t V(final observation of t)
        R_T = V(observation T)

    The source is Mnih et al. 2016 (arXiv 1602.01783, algorithm S3). ``final_values`` f32[T, N] must
    be finite everywhere, or None if no episode was truncated. ``bootstrap_values`` f32[N] are
    V(observation T).
    """
    with torch.no_grad():
        if final_values is None:
            returns = rewards.clone()
        else:
            returns = torch.addcmul(rewards, discount.final, final_values)
        next_return = bootstrap_values
        for return_t, through_t in zip(reversed(returns.unbind(0)), reversed(discount.through.unbind(0)), strict=True):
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
    ``values`` are V_t, f32[T, N]. The other tensors and the result are as for ``n_step_returns``.
    """
    if gae_lambda == 1.0:
        return n_step_returns(rewards, discount, final_values, bootstrap_values)
    with torch.no_grad():
        next_values = torch.cat([values[1:], bootstrap_values.unsqueeze(0)])
        one_step = torch.addcmul(rewards, discount.through, next_values, value=1.0 - gae_lambda)
        return n_step_returns(
            one_step, Discounts(gae_lambda * discount.through, discount.final), final_values, bootstrap_values
        )


def vtrace_returns(
    rewards: Tensor,
    discount: Discounts,
    values: Tensor,
    final_values: Tensor | None,
    bootstrap_values: Tensor,
    gae_lambda: float,
    log_ratios: Tensor,
) -> Tensor:
    """Computes the lambda returns for actions that an older policy has chosen.

        R_t - V_t = rho_t (delta_t + through_t lambda (R_{t+1} - V_{t+1}))
        rho_t = min(1, pi(a_t | s_t) / pi_old(a_t | s_t))

    The source is V-trace (Espeholt et al. 2018, arXiv 1802.01561, remarks 1 and 2). ``log_ratios`` f32[T, N] are the
    logarithms of the unclipped ratios. If all are 0, the result equals that of ``lambda_returns``, which describes the
    other tensors.
    """
    with torch.no_grad():
        rho = log_ratios.clamp(max=0.0).exp()
        next_values = torch.cat([values[1:], bootstrap_values.unsqueeze(0)])
        deltas = torch.addcmul(rewards - values, discount.through, next_values)
        traces = Discounts(gae_lambda * rho * discount.through, rho * discount.final)
        return values + n_step_returns(rho * deltas, traces, final_values, torch.zeros_like(bootstrap_values))


def batch_of(
    rollout: Rollout,
    algorithm: Algorithm,
    values: Recordable[ValueInputs, Tensor],
    states: Tensor | None = None,
    last_states: Tensor | None = None,
) -> ReturnInputs:
    """Returns the rollout as ``ReturnInputs``, with bootstrap values from the function ``values``.

    Values are computed for the rollout's last observations, and for the final observations of truncated episodes.

    A recurrent network passes its ``states`` after each step, f32[T, N, S], and the ``last_states``
    f32[N, S] for the last observations. ``values`` must not compute gradients.
    """
    steps = rollout.actions, rollout.rewards, rollout.terminated, rollout.truncated, rollout.valid
    if not rollout.truncated.any():
        inputs = (rollout.observations[-1], last_states)
        return ReturnInputs(*steps, None, algorithm.executor.run(values, inputs, {}))

    # The cells are found on the CPU, because their number determines a shape.
    device = algorithm.device
    cells = rollout.truncated.nonzero(as_tuple=True)
    device_cells = tuple(index.to(device, non_blocking=True) for index in cells)
    observations = torch.cat([rollout.observations[-1], rollout.final_observations[cells]])
    all_states = None
    if states is not None and last_states is not None:
        all_states = torch.cat([last_states, states[device_cells]])
    all_values = values((observations.to(device, non_blocking=True), all_states), {})
    final_values = torch.zeros(rollout.rewards.shape, dtype=torch.float32, device=device)
    final_values[device_cells] = all_values[rollout.num_envs :]
    return ReturnInputs(*steps, final_values, all_values[: rollout.num_envs])
