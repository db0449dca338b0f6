"""A run that doesn't learn says so once, and other runs stay silent."""

import math
from collections.abc import Callable
from dataclasses import replace

import pytest
import torch

from tests.rl.rollouts import spec
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.budget import Budget
from zpala.node.reporting.learning_check import LearningCheck, uniform_entropy
from zpala.rl.action_spaces import ActionSpace, Box, Discrete, MultiDiscrete
from zpala.rl.rollout import Rollout


def train(
    returns: Callable[[int], float] = float,
    entropy_share: Callable[[int], float] = lambda env_steps: 0.5,
    *,
    budget: int = 1_000_000,
    start: int = 0,
    every: int = 1000,
    actions: ActionSpace | None = None,
) -> None:
    """Plays a run with an episode and an update in ``every`` env_steps."""
    progress = ProgressCounters(Budget(budget))
    check = LearningCheck(progress)
    rollout = Rollout(replace(spec(), actions=actions or Discrete(4)), 1, 1)
    rollout.valid.fill_(True)
    for env_steps in range(start, budget, every):
        progress.cluster_env_steps = env_steps
        check.see_return(returns(env_steps))
        check.see_update(rollout, {"entropy": entropy_share(env_steps) * math.log(4)})
        check.warn_if_due(is_lowest_rank=True)


@pytest.mark.parametrize(("budget", "judged_at"), [(100_000, 50_000), (1_500_000, 500_000), (10_000_000, 2_500_000)])
def test_a_uniform_policy_is_named_once(budget: int, judged_at: int, caplog: pytest.LogCaptureFixture) -> None:
    """An early dip of the entropy doesn't hide it."""
    train(entropy_share=lambda env_steps: 0.1 if env_steps < 30_000 else 0.97, budget=budget)
    (message,) = caplog.messages
    assert f"after {judged_at:,} env_steps, the agent still acts almost at random: its entropy is 97 % of" in message


def test_a_uniform_policy_is_named_even_if_the_env_steps_of_peers_come_in_jumps(caplog):
    train(entropy_share=lambda env_steps: 1.0, budget=100_000, every=30_000)
    assert "almost at random" in caplog.text


@pytest.mark.parametrize("value", [0, -200])
def test_equal_returns_are_named_instead_of_the_entropy(value: int, caplog: pytest.LogCaptureFixture) -> None:
    train(lambda env_steps: value, lambda env_steps: 1.0)
    (message,) = caplog.messages
    assert f"every episode has had the return {value}." in message


def test_a_late_start_of_learning_and_a_solved_task_are_not_named(caplog: pytest.LogCaptureFixture) -> None:
    train(lambda env_steps: 20 if env_steps == 1000 else 500, lambda env_steps: 1.0 if env_steps < 400_000 else 0.94)
    assert not caplog.messages


def test_a_trial_and_a_process_that_starts_after_the_judgement_are_silent(caplog: pytest.LogCaptureFixture) -> None:
    train(lambda env_steps: 0, budget=99_000)
    train(lambda env_steps: 0, start=500_000)
    assert not caplog.messages


def test_continuous_actions_have_no_maximal_entropy(caplog: pytest.LogCaptureFixture) -> None:
    train(entropy_share=lambda env_steps: 9.0, actions=Box((-1.0,), (1.0,)))
    assert not caplog.messages


def test_the_maximal_entropy_counts_the_legal_actions_of_each_choice_in_valid_steps() -> None:
    plain = replace(spec(), actions=MultiDiscrete((3, 2)))
    masked = plain.with_masks()
    assert masked.masked is not None
    rollout = Rollout(masked, 1, 3)
    rollout.valid[0, :2] = True
    start = masked.masked.mask.offset
    rollout.observations[0, :, start : start + 5] = torch.tensor([[1, 1, 1, 0, 1], [1, 0, 1, 1, 1], [1, 1, 1, 1, 1]])
    assert uniform_entropy(rollout) == pytest.approx((math.log(3 * 1) + math.log(2 * 2)) / 2)
    rollout = Rollout(plain, 1, 1)
    rollout.valid.fill_(True)
    assert uniform_entropy(rollout) == pytest.approx(math.log(6))
