import math

import numpy as np
import pytest
import torch
from torch import Tensor

from tests.rl.marks import agent_for
from tests.rl.rollouts import (
    act_everywhere,
    agent_of,
    categorical,
    fill_with_noise,
    first_rollout,
    network_of,
    noisy_rollout,
    optimizer_of,
    play,
    spec,
    train,
)
from zpala.rl.algorithms.a2c import A2C, A2CSettings, a2c_loss
from zpala.rl.learning.algorithm import Context, learn_from
from zpala.rl.learning.policy_gradient_base import DRAWS
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.observation_layout import unpack
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec


def random_rollout(given: EnvironmentSpec, steps: int = 3, envs: int = 4, seed: int = 0) -> Rollout:
    """A rollout filled with noise: some games terminate, some are truncated, some rows are reset steps."""
    rollout = Rollout(given, steps, envs)
    fill_with_noise(rollout, seed)
    return rollout


def test_hand_worked_loss_and_gradient() -> None:
    """Two actions. First step: equal chances, V 1, R 3. Second step: chances 3/4 and 1/4, V 2, R 1. Third: masked."""
    logits = torch.tensor([[0.0, 0.0], [math.log(3.0), 0.0], [9.0, -9.0]], requires_grad=True)
    values = torch.tensor([1.0, 2.0, 50.0], requires_grad=True)
    loss = a2c_loss(
        categorical(logits, torch.tensor([0, 1, -7])),
        values,
        torch.tensor([3.0, 1.0, float("inf")]).nan_to_num(posinf=1e9),
        torch.tensor([True, True, False]),
        A2CSettings(),
        entropy_coefficient=0.1,
    )
    entropy = (math.log(2) + (0.75 * math.log(4 / 3) + 0.25 * math.log(4))) / 2
    assert loss.policy.item() == pytest.approx((math.log(2) * 2 - math.log(4)) / 2, abs=1e-6)
    assert loss.value.item() == pytest.approx((4.0 + 1.0) / 2)
    assert loss.entropy.item() == pytest.approx(entropy)
    assert loss.total.item() == pytest.approx(0.0 + 0.5 * 2.5 - 0.1 * entropy, abs=1e-6)

    loss.total.backward()  # type: ignore[no-untyped-call]
    assert values.grad is not None
    assert logits.grad is not None
    # d/dV of 0.5 (R - V)^2 / 2: the advantage passes no gradient to the value.
    assert values.grad.tolist() == pytest.approx([-1.0, 0.5, 0.0])
    # First step: (p - onehot) x advantage / 2 = ([-.5, .5] x 2) / 2; its entropy is at the maximum.
    assert logits.grad[0].tolist() == pytest.approx([-0.5, 0.5])
    # Second: ([.75, -.75] x -1) / 2, and entropy's dH/dz_i = -p_i (log p_i + H) times -0.1 / 2.
    h = 0.75 * math.log(4 / 3) + 0.25 * math.log(4)
    slope = [-p * (math.log(p) + h) * -0.05 for p in (0.75, 0.25)]
    assert logits.grad[1].tolist() == pytest.approx([-0.375 + slope[0], 0.375 + slope[1]])
    assert logits.grad[2].tolist() == [0.0, 0.0]


def test_normalized_advantages_have_mean_0_and_deviation_1_over_the_valid_steps() -> None:
    """The valid advantages 5, 1, 3 have mean 3 and variance 8/3. The value's error is not normalised."""
    logits = torch.zeros(4, 2, requires_grad=True)
    loss = a2c_loss(
        categorical(logits, torch.tensor([0, 1, 0, 1])),
        torch.zeros(4),
        torch.tensor([5.0, 1.0, 3.0, 1e6]),
        torch.tensor([True, True, True, False]),
        A2CSettings(normalize_advantage=True),
        entropy_coefficient=0.0,
    )
    loss.total.backward()  # type: ignore[no-untyped-call]
    assert loss.value.item() == pytest.approx((25 + 1 + 9) / 3)
    assert logits.grad is not None
    slope = math.sqrt(3 / 2) / 2 / 3  # advantage 2 / sqrt(8 / 3) = sqrt(3 / 2), probability 1/2, mean of three steps
    expected = [[-slope, slope], [-slope, slope], [0.0, 0.0], [0.0, 0.0]]
    torch.testing.assert_close(logits.grad, torch.tensor(expected))


def test_equal_advantages_normalize_to_nothing() -> None:
    agent = agent_of(A2C, A2CSettings(normalize_advantage=True, entropy_coefficient=0.0))
    Constant(agent, 0.5)
    rollout = random_rollout(spec(), 2, 4)
    rollout.rewards.fill_(1.5)
    rollout.terminated.fill_(True)
    act_everywhere(agent, rollout)
    statistics = agent.update(rollout, 1e-3, 0.0)
    assert statistics.finite
    assert statistics.named["policy_loss"] == pytest.approx(0.0, abs=1e-6)
    assert statistics.named["value_loss"] == pytest.approx(1.0)


def test_nothing_valid_is_no_loss() -> None:
    logits = torch.zeros(2, 2, requires_grad=True)
    loss = a2c_loss(
        categorical(logits, torch.zeros(2, dtype=torch.long)),
        torch.zeros(2),
        torch.ones(2),
        torch.zeros(2, dtype=torch.bool),
        A2CSettings(),
        entropy_coefficient=0.1,
    )
    assert loss.total.item() == 0.0


class Constant:
    """Makes every value of a network ``value`` and every logit 0, whatever is observed."""

    def __init__(self, agent: A2C, value: float) -> None:
        tensors: dict[str, Tensor] = {
            name: torch.zeros_like(tensor) for name, tensor in agent.flat.named_parameters().items()
        }
        tensors["value.bias"].fill_(value)
        agent.flat.load(tensors)


@pytest.mark.parametrize(("limit", "factor"), [(0.8, 0.0), (0.9, (0.9 - 0.811278) / 0.15), (1.0, 1.0)])
def test_the_entropy_bonus_fades_out_below_its_limit(limit: float, factor: float) -> None:
    """The legal actions have the probabilities 3/4 and 1/4, which is 81.1278 % of their maximal entropy.

    All advantages are 0, so only the entropy has a gradient.
    """
    masked = spec(num_actions=3).with_masks()
    assert masked.masked is not None
    agent = agent_of(A2C, A2CSettings(entropy_coefficient=0.1, entropy_bonus_below=limit), masked)
    Constant(agent, 0.0)
    bias = agent.flat.named_parameters()["policy.bias"]
    bias.copy_(torch.tensor([math.log(3.0), 0.0, 5.0]))
    rollout = Rollout(masked, 1, 2)
    rollout.observations.zero_()
    masks = unpack(masked.masked, rollout.observation(0, 0, 2))["action_mask"]
    masks[...] = [[1, 1, 0], [1, 1, 1]]
    rollout.valid.copy_(torch.tensor([[True, False]]))
    rollout.terminated.fill_(True)
    act_everywhere(agent, rollout)
    agent.update(rollout, 0.0, 0.0)

    entropy = 0.75 * math.log(4 / 3) + 0.25 * math.log(4)
    expected = [0.1 * factor * p * (math.log(p) + entropy) for p in (0.75, 0.25)]
    (entry,) = (entry for entry in agent.flat.entries if entry.name == "policy.bias")
    gradient = agent.flat.gradients.narrow(0, entry.offset, entry.size)
    assert gradient.tolist() == pytest.approx([*expected, 0.0], rel=1e-4)


def test_the_limit_of_the_entropy_bonus_leaves_continuous_actions_alone() -> None:
    parameters = []
    for limit in (None, 0.1):
        agent, environments = agent_for(A2C, A2CSettings(entropy_bonus_below=limit), "Aim")
        train(agent, environments, 2, 1e-2)
        environments.close()
        parameters.append(agent.flat.parameters)
    assert torch.equal(*parameters)


def test_a_constant_value_makes_the_value_loss_known() -> None:
    """V is 4, gamma is 1/2 and all rewards are 1. So the first column has R = 2.25, 2.5, 3."""
    agent = agent_of(A2C, A2CSettings(gamma=0.5))
    Constant(agent, 4.0)
    rollout = random_rollout(spec(), 3, 3)
    rollout.rewards.fill_(1.0)
    rollout.terminated.fill_(False)
    rollout.truncated.fill_(False)
    rollout.valid.fill_(True)
    rollout.terminated[1, 1] = True  # R = 1.5, 1, 3
    rollout.truncated[1, 2] = True  # R = 1 + 3 / 2, 1 + 4 / 2, 3
    act_everywhere(agent, rollout)
    statistics = agent.update(rollout, 1e-3, 0.0)
    returns = np.array([[2.25, 1.5, 2.5], [2.5, 1.0, 3.0], [3.0, 3.0, 3.0]])
    assert statistics.named["value_loss"] == pytest.approx(np.mean((returns - 4.0) ** 2))
    assert statistics.named["policy_loss"] == pytest.approx(np.mean(returns - 4.0) * math.log(2))
    assert statistics.named["entropy"] == pytest.approx(math.log(2))
    assert statistics.named["explained_variance"] == pytest.approx(0.0, abs=1e-6)


def test_truncation_bootstraps_from_the_final_observation_and_not_from_the_next() -> None:
    """V(x) = 1 + x_0 + x_1 + x_2 for observations >= 0: a network of one relu."""
    agent = agent_of(A2C, A2CSettings(gamma=0.5, max_grad_norm=1e9), hidden_sizes=(1,), activation="relu")
    Constant(agent, 1.0)
    parameters = agent.flat.named_parameters()
    parameters["critic.hidden.0.weight"].fill_(1.0)
    parameters["value.weight"].fill_(1.0)
    rollout = Rollout(spec(), 1, 2)
    rollout.observations[0] = 0.0
    rollout.observations[1] = 1000.0  # the first observation of the next game
    rollout.final_observations[0] = torch.tensor([[1.0, 2.0, 3.0], [1000.0, 1000.0, 1000.0]])
    rollout.rewards.fill_(1.0)
    rollout.valid.fill_(True)
    rollout.terminated[0] = torch.tensor([False, True])
    rollout.truncated[0] = torch.tensor([True, False])
    act_everywhere(agent, rollout)
    # V(0) = 1 in both; R = 1 + 7 / 2 and 1.
    assert agent.update(rollout, 0.0, 0.0).named["value_loss"] == pytest.approx((3.5**2 + 0.0) / 2)


@pytest.mark.parametrize(("clip", "expected"), [(True, 1.0), (False, 49.0)])
def test_rewards_are_clipped_for_learning(clip: bool, expected: float) -> None:
    agent = agent_of(A2C, A2CSettings(clip_rewards=clip))
    Constant(agent, 0.0)
    rollout = random_rollout(spec(), 1, 2)
    rollout.rewards.copy_(torch.tensor([[7.0, -7.0]]))
    rollout.terminated.fill_(True)
    rollout.valid.fill_(True)
    act_everywhere(agent, rollout)
    assert learn_from(agent, rollout, 1e-3, 0.0).named["value_loss"] == pytest.approx(expected)


@pytest.mark.parametrize("unit", [1e-3, 100.0])
def test_scaled_rewards_have_no_unit_and_their_statistics_survive_a_resume(unit: float) -> None:
    def value_loss(agent: A2C, rewards: list[float]) -> float:
        Constant(agent, 0.0)
        rollout = random_rollout(spec(), 1, 3)
        rollout.rewards.copy_(unit * torch.tensor([rewards]))
        rollout.terminated.fill_(True)
        rollout.valid.copy_(torch.tensor([[True, True, False]]))
        act_everywhere(agent, rollout)
        return learn_from(agent, rollout, 0.0, 0.0).named["value_loss"]

    agent = agent_of(A2C, A2CSettings(scale_rewards=True))
    assert value_loss(agent, [0.0, 0.0, 0.0]) == 0.0
    assert value_loss(agent, [3.0, -4.0, 50.0]) == pytest.approx(0.15**2 * (25 / 2) / (25 / 4))
    resumed = agent_of(A2C, A2CSettings(scale_rewards=True))
    resumed.run_state.load(agent.run_state.state())
    assert value_loss(resumed, [1.0, 2.0, 0.0]) == pytest.approx(0.15**2 * (5 / 2) / (30 / 6))


def test_actions_are_samples_of_the_softmax() -> None:
    agent = agent_of(A2C, A2CSettings(), spec(num_actions=3))
    Constant(agent, 0.0)
    agent.flat.named_parameters()["policy.bias"].copy_(torch.tensor([0.1, 0.3, 0.6]).log())
    rollout = random_rollout(spec(num_actions=3), 10, 4000)
    act_everywhere(agent, rollout)
    shares = torch.bincount(rollout.actions.flatten(), minlength=3) / 40_000
    # Standard deviations are at most sqrt(.24 / 40000) = 0.00245.
    assert shares.tolist() == pytest.approx([0.1, 0.3, 0.6], abs=0.01)
    first, second = rollout.actions[0], rollout.actions[1]
    assert (first == second).float().mean().item() == pytest.approx(0.46, abs=0.04)


def test_actions_do_not_depend_on_the_groups() -> None:
    actions = []
    for groups in (1, 2, 4):
        agent, rollout = agent_of(A2C, A2CSettings()), random_rollout(spec(), 5, 8)
        for _ in range(2):
            act_everywhere(agent, rollout, groups=groups)
            agent.update(rollout, 0.0, 0.0)
        actions.append(rollout.actions.clone())
    assert torch.equal(actions[0], actions[1])
    assert torch.equal(actions[0], actions[2])


def test_evaluation_takes_the_best_action_or_a_sample() -> None:
    agent = agent_of(A2C, A2CSettings(), spec(num_actions=3))
    Constant(agent, 0.0)
    agent.flat.named_parameters()["policy.bias"].copy_(torch.tensor([0.1, 0.6, 0.3]).log())
    observations = torch.zeros(20_000, 3)
    begins = torch.ones(len(observations), dtype=torch.bool)
    assert set(agent.choose(observations, begins, None).tolist()) == {1}
    sampled = agent.choose(observations, begins, torch.Generator().manual_seed(4))
    shares = torch.bincount(sampled, minlength=3) / 20_000
    assert shares.tolist() == pytest.approx([0.1, 0.6, 0.3], abs=0.015)


def test_updates_equal_a_slow_reference() -> None:
    """The reference has plain autograd, a loop per environment, and PyTorch's RMSprop and clipping."""
    agent = agent_of(A2C, A2CSettings(gamma=0.9, entropy_coefficient=0.02, value_coefficient=0.4, max_grad_norm=0.3))
    slow = network_of(spec())
    optimizer = torch.optim.RMSprop(slow.parameters(), lr=1e-2, alpha=0.99, eps=1e-5)
    for seed in range(3):
        rollout = random_rollout(spec(), 5, 4, seed)
        act_everywhere(agent, rollout)
        losses = []
        for n in range(4):
            with torch.no_grad():
                following = slow(rollout.observations[5, n : n + 1])[1][0]
            returns: list[Tensor] = []
            for t in reversed(range(5)):
                if rollout.terminated[t, n]:
                    following = torch.tensor(0.0)
                elif rollout.truncated[t, n]:
                    with torch.no_grad():
                        following = slow(rollout.final_observations[t, n : n + 1])[1][0]
                following = rollout.rewards[t, n] + 0.9 * following
                returns.insert(0, following)
            for t in range(5):
                if rollout.valid[t, n]:
                    logits, value = slow(rollout.observations[t, n : n + 1])
                    chances = torch.softmax(logits[0], dim=0)
                    error = returns[t] - value[0]
                    chosen = chances[rollout.actions[t, n]].log()
                    losses.append(-chosen * error.detach() + 0.4 * error**2 + 0.02 * (chances * chances.log()).sum())
        optimizer.zero_grad()
        torch.stack(losses).mean().backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(slow.parameters(), 0.3)
        optimizer.step()
        assert agent.update(rollout, 1e-2, 0.0).finite
        for name, parameter in slow.named_parameters():
            torch.testing.assert_close(agent.flat.named_parameters()[name], parameter.detach(), rtol=1e-4, atol=2e-6)


def test_generalised_advantages_reach_the_loss() -> None:
    """Every delta is 1 + 4 / 2 - 4 = -1, so the advantages are -21/16, -5/4 and -1."""
    agent = agent_of(A2C, A2CSettings(gamma=0.5, gae_lambda=0.5))
    Constant(agent, 4.0)
    rollout = random_rollout(spec(), 3, 2)
    rollout.rewards.fill_(1.0)
    rollout.terminated.fill_(False)
    rollout.truncated.fill_(False)
    rollout.valid.fill_(True)
    act_everywhere(agent, rollout)
    advantages = np.array([-21 / 16, -5 / 4, -1.0])
    statistics = agent.update(rollout, 1e-3, 0.0)
    assert statistics.named["value_loss"] == pytest.approx(np.mean(advantages**2))
    assert statistics.named["policy_loss"] == pytest.approx(np.mean(advantages) * math.log(2))


def test_with_squashing_the_rollout_has_actions_and_draws() -> None:
    agent, environments = agent_for(A2C, A2CSettings(), "Aim", squash_actions=True)
    rollout = first_rollout(agent, environments, 4)
    play(agent, environments, rollout)
    torch.testing.assert_close(rollout.actions, 2.0 * rollout.extra[DRAWS].tanh())
    assert rollout.extra[DRAWS].abs().max() > 1.5
    environments.close()


def test_several_steps_per_update_learn_from_other_environments_each() -> None:
    def agent(**options: int) -> A2C:
        network = network_of(spec())
        flat = FlatParameters(network)
        return A2C(Context(network, flat, optimizer_of(flat), A2CSettings(gae_lambda=0.8), seed=5, **options))

    divided, stepwise = agent(steps_per_update=3), agent(acts_ahead=True)
    rollout = noisy_rollout(divided, 4, 7)
    rollout.truncated.fill_(False)  # The values of truncated episodes are computed only once per update.
    statistics = divided.update(rollout, 0.01, 0.0)
    for start, stop in ((0, 2), (2, 4), (4, 7)):
        part = Rollout(spec(), 4, stop - start, extra=stepwise.per_step())
        for name, tensor in (part.tensors() | part.extra).items():
            tensor.copy_((rollout.tensors() | rollout.extra)[name][:, start:stop])
        stepwise.update(part, 0.01, 0.0)
    torch.testing.assert_close(divided.flat.parameters, stepwise.flat.parameters)
    assert divided.optimizer.steps == 3
    assert statistics.named["approx_kl"] > 0.0

    rollout.rewards[:, 3] = torch.nan
    assert not divided.update(rollout, 0.01, 0.0).finite
    torch.testing.assert_close(divided.flat.parameters, stepwise.flat.parameters)
