"""The log names an extreme reward and an exploding loss once, with their env_steps, and no ordinary ones."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from tests.rl.rollouts import spec
from zpala.node.reporting.reward_loss_outliers import RewardLossOutlierCheck
from zpala.rl.rollout import Rollout

ROWS = 16


def warnings_of(rewards: np.ndarray, losses: np.ndarray, caplog: pytest.LogCaptureFixture) -> list[str]:
    outliers = RewardLossOutlierCheck(clips_rewards=False)
    rollout = Rollout(spec(), ROWS, 2)
    rollout.valid[:, 0] = True
    rollout.raw_rewards[:, 1] = 1e30
    for update, (column, loss) in enumerate(zip(rewards.reshape(-1, ROWS), losses, strict=True), 1):
        rollout.raw_rewards[:, 0] = torch.from_numpy(column)
        outliers.check(rollout, {"critic_loss": loss, "grad_norm": 10.0**update}, update * ROWS)
    return caplog.messages


@pytest.mark.parametrize("step", [5, 1500])
def test_a_flood_is_named_even_before_the_usual_size_is_known(step: int, caplog: pytest.LogCaptureFixture) -> None:
    rewards = np.full(100 * ROWS, -2.0)
    rewards[step : step + 3] = -3e6
    losses = np.where(np.arange(100) < 70, 4.0, 5e9)
    reward, loss = sorted(warnings_of(rewards, losses, caplog))
    assert f"a reward of -3e+06, in the update at {(step // ROWS + 1) * ROWS:,} env_steps" in reward
    assert "at most 2 in size" in reward
    assert "losses/critic_loss has exploded from 4 to 5e+09 at 1,136 env_steps" in loss


def test_sparse_rewards_and_costs_that_vanish_are_ordinary(caplog: pytest.LogCaptureFixture) -> None:
    steps = np.arange(200 * ROWS)
    rising_losses = np.geomspace(1e-9, 1e5, 200)
    assert not warnings_of(1000.0 * (steps % 8 == 0), rising_losses, caplog)
    assert not warnings_of(-(0.8 ** (steps % 200)), rising_losses, caplog)
