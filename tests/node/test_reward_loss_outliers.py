"""The log names an extreme reward and an exploding loss once, with their env_steps, and no ordinary ones."""

import numpy as np
import pytest
import torch

from tests.rl.rollouts import spec
from zpala.config.precedence import load_config
from zpala.node.reporting.reward_loss_outliers import RewardLossOutlierCheck, RewardSizeCheck
from zpala.node.setup.build import create_algorithm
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


@pytest.mark.parametrize(
    ("settings", "reward", "advice"),
    [
        ({"name": "ppo"}, 1000.0, "algorithm.scale_rewards=true"),
        ({"name": "a2c"}, -100.0, "algorithm.scale_rewards=true"),
        ({"name": "nstep_q"}, 1000.0, "a wrapper"),
        ({"name": "ppo"}, -16.0, None),
        ({"name": "ppo", "scale_rewards": True}, 1000.0, None),
        ({"name": "ppo", "clip_rewards": True}, 1000.0, None),
    ],
)
def test_large_rewards_are_named_once_unless_they_are_scaled(
    settings: dict[str, object], reward: float, advice: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """Raw rewards, invalid steps, and the first rewards of NormalizeReward don't count."""
    config = load_config(None, {f"algorithm.{name}": value for name, value in settings.items()})
    size = RewardSizeCheck(create_algorithm(config, spec(), 0, torch.device("cpu")))
    rollout = Rollout(spec(), 500, 2)
    rollout.valid[:, 0] = True
    rollout.raw_rewards.fill_(1e6)
    rollout.rewards.fill_(1e6)
    for rollout.rewards[:, 0] in (100.0, reward, reward, reward):
        size.check(rollout)
    assert [str(advice) in message for message in caplog.messages] == ([True] if advice else [])
    assert (f"of {abs(reward):.3g}," in caplog.text) == bool(advice)
