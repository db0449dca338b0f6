import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from tests.rl.rollouts import (
    act_everywhere,
    agent_of,
    categorical,
    fill_with_noise,
    network_of,
    noisy_rollout,
    optimizer_of,
    spec,
)
from zpala.rl.action_spaces import Box
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.algorithms.ppo import PPO, MinibatchIndices, PPOSettings, ppo_loss
from zpala.rl.learning.algorithm import Context, learn_from
from zpala.rl.learning.executor import Fixed
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.rollout import Rollout


def test_the_clipped_objective_equals_a_slow_reference() -> None:
    """One step after the other, with numbers and ifs: inside, beyond and before the range, advantages of both signs,
    far values.

    Every fifth step is padding.
    """
    generator = torch.Generator().manual_seed(2)
    valid = torch.arange(200) % 5 != 0
    logits = torch.randn(200, 3, generator=generator)
    values, old_values, returns = torch.randn(3, 200, generator=generator).unbind(0)
    actions = torch.randint(3, (200,), generator=generator)
    old = categorical(logits + 0.4 * torch.randn(200, 3, generator=generator), actions).log_probabilities
    steps = {"log_probabilities": old, "values": old_values, "returns": returns}
    settings = PPOSettings(clip_range=0.2, clip_range_values=0.5, value_coefficient=0.7, normalize_advantage=False)
    minibatch = MinibatchIndices(torch.arange(200), valid, None)
    found = ppo_loss(categorical(logits, actions), values, steps, minibatch, settings, entropy_coefficient=0.03)
    policy, value, entropy, kl, cases = 0.0, 0.0, 0.0, 0.0, {"inside": 0, "helped": 0, "held": 0}
    for i in valid.nonzero()[:, 0].tolist():
        weights = [math.exp(x) for x in logits[i].tolist()]
        chances = [x / sum(weights) for x in weights]
        ratio = chances[int(actions[i])] / math.exp(float(old[i]))
        advantage = float(returns[i] - old_values[i])
        if 0.8 <= ratio <= 1.2:
            objective, case = ratio * advantage, "inside"
        elif (ratio > 1.2) == (advantage > 0):  # it has gone far enough in the right direction
            objective, case = (1.2 if ratio > 1.2 else 0.8) * advantage, "held"
        else:
            objective, case = ratio * advantage, "helped"
        cases[case] += 1
        policy -= objective / 160
        near = min(max(float(values[i]), float(old_values[i]) - 0.5), float(old_values[i]) + 0.5)
        value += max((float(returns[i]) - near) ** 2, (float(returns[i]) - float(values[i])) ** 2) / 160
        entropy -= sum(p * math.log(p) for p in chances) / 160
        kl += (ratio - 1 - math.log(ratio)) / 160
    assert min(cases.values()) > 20
    assert found.policy.item() == pytest.approx(policy, abs=1e-5)
    assert found.value.item() == pytest.approx(value, rel=1e-5)
    assert found.entropy.item() == pytest.approx(entropy, rel=1e-5)
    assert found.approx_kl.item() == pytest.approx(kl, rel=1e-4)
    assert found.clip_fraction.item() == pytest.approx((cases["helped"] + cases["held"]) / 160)
    assert found.total.item() == pytest.approx(policy + 0.7 * value - 0.03 * entropy, rel=1e-5)


def test_beyond_the_range_there_is_no_gradient() -> None:
    """At ratio 2, a good action gets no gradient, and a bad one gets -ratio A (onehot - p)."""
    for advantage, expected in ((1.0, [0.0, 0.0]), (-1.0, [1.0, -1.0])):
        logits = torch.zeros(1, 2, requires_grad=True)
        one = torch.ones(1)
        steps = {"log_probabilities": math.log(0.25) * one, "values": 0 * one, "returns": advantage * one}
        minibatch = MinibatchIndices(torch.arange(1), one.bool(), None)
        loss = ppo_loss(categorical(logits, torch.tensor([0])), 0 * one, steps, minibatch, PPOSettings(), 0.0)
        loss.total.backward()  # type: ignore[no-untyped-call]
        assert logits.grad is not None
        assert logits.grad[0].tolist() == pytest.approx(expected)


@pytest.mark.parametrize(("gae_lambda", "normalize"), [(1.0, False), (0.9, False), (0.9, True)])
def test_the_first_gradient_is_that_of_a2c(gae_lambda: float, normalize: bool) -> None:
    """One epoch of one minibatch, the whole rollout: every ratio is 1."""
    same = {
        "gamma": 0.9,
        "gae_lambda": gae_lambda,
        "normalize_advantage": normalize,
        "max_grad_norm": 0.1,
        "clip_rewards": True,
    }
    same["entropy_coefficient"] = 0.01
    ppo = agent_of(PPO, PPOSettings(**same, epochs=1, minibatch_size=10**6))
    a2c = agent_of(A2C, A2CSettings(**same))
    rollouts = [noisy_rollout(agent, 7, 6) for agent in (ppo, a2c)]
    assert torch.equal(rollouts[0].actions, rollouts[1].actions)
    first, second = (agent.update(rollout, 1e-2, 0.0) for agent, rollout in zip((ppo, a2c), rollouts, strict=True))
    assert first.named["minibatches"] == 1
    assert first.named["approx_kl"] == pytest.approx(0.0, abs=1e-6)
    for name in ("value_loss", "entropy", "grad_norm", "explained_variance"):
        assert first.named[name] == pytest.approx(second.named[name], rel=1e-4, abs=1e-5), name
    assert a2c.flat.gradients.abs().max() > 1e-3
    torch.testing.assert_close(ppo.flat.gradients, a2c.flat.gradients, rtol=1e-4, atol=1e-6)
    torch.testing.assert_close(ppo.flat.parameters, a2c.flat.parameters, rtol=1e-3, atol=1e-5)


def test_a_single_advantage_is_not_normalised_to_nothing() -> None:
    a2c, ppo = agent_of(A2C, A2CSettings(normalize_advantage=True)), agent_of(PPO, PPOSettings(minibatch_size=1))
    for agent, steps in ((a2c, 1), (ppo, 4)):
        rollout = noisy_rollout(agent, steps, 1)
        rollout.valid.fill_(True)
        assert agent.update(rollout, 1e-3, 0.0).named["policy_loss"] != 0.0


@pytest.mark.parametrize(
    ("size", "minibatches", "padded"), [(1000, 1, 30), (30, 1, 30), (12, 2, 15), (7, 4, 8), (1, 28, 1)]
)
def test_every_valid_step_is_used_once_per_epoch(size: int, minibatches: int, padded: int) -> None:
    """28 valid steps of 30 in nearly equal parts, padded as if there were 30; the reset steps are in none."""
    agent = agent_of(PPO, PPOSettings(epochs=2, minibatch_size=size, normalize_advantage=False), optimizer="adam")
    rollout = noisy_rollout(agent, 10, 3)
    rollout.valid.fill_(True)
    rollout.valid[4, 1] = rollout.valid[7, 2] = False
    seen: list[torch.Tensor] = []
    learn, sizes_padded = agent._gradient, set()

    def watch(minibatch: MinibatchIndices, fixed: Fixed) -> torch.Tensor:
        sizes_padded.add(len(minibatch.indices))
        seen.append(fixed["observations"].flatten(0, 1)[minibatch.indices[minibatch.valid]])
        return learn(minibatch, fixed)

    agent._gradient = watch  # type: ignore[method-assign]
    hook_steps: list[int] = []
    agent.optimizer.hooks.append(lambda: hook_steps.append(agent.optimizer.steps))
    statistics = agent.update(rollout, 1e-3, 0.0)
    assert statistics.named["minibatches"] == agent.optimizer.steps == len(seen) == 2 * minibatches
    assert hook_steps == list(range(1, 2 * minibatches + 1)), "after every step"
    assert sizes_padded == {padded}, "every size needs a CUDA graph"
    sizes = [len(part) for part in seen]
    assert max(sizes) - min(sizes) <= 1
    expected = rollout.observations[:-1][rollout.valid]
    for epoch in (seen[:minibatches], seen[minibatches:]):
        used = torch.cat(epoch)
        assert sorted(map(tuple, used.tolist())) == sorted(map(tuple, expected.tolist()))
    if minibatches > 1:
        assert not torch.equal(torch.cat(seen[:minibatches]), torch.cat(seen[minibatches:]))


def test_an_update_ends_when_the_policy_has_gone_far() -> None:
    steps = []
    for target_kl in (None, 1e-3):
        agent = agent_of(
            PPO, PPOSettings(epochs=20, minibatch_size=1000, target_kl=target_kl, clip_range=10.0), optimizer="adam"
        )
        statistics = agent.update(noisy_rollout(agent, 10, 8), 1e-2, 0.0)
        steps.append(agent.optimizer.steps)
        assert statistics.named["minibatches"] == agent.optimizer.steps
    assert steps[0] == 20
    assert 0 < steps[1] < 20


def test_the_clip_range_follows_the_progress() -> None:
    fractions = []
    for progress in (0.0, 0.99):
        agent = agent_of(PPO, PPOSettings(epochs=5, minibatch_size=1000, clip_range=(0.5, 0.0)), optimizer="adam")
        fractions.append(agent.update(noisy_rollout(agent, 10, 8), 3e-3, progress).named["clip_fraction"])
    assert fractions[0] < 0.05
    assert fractions[1] > 0.5


def test_acting_stores_what_the_policy_then_was() -> None:
    agent = agent_of(PPO, PPOSettings(), spec(num_actions=4))
    rollout = Rollout(spec(num_actions=4), 6, 5, extra=agent.per_step())
    fill_with_noise(rollout, 1)
    act_everywhere(agent, rollout)
    with torch.no_grad():
        logits, values = agent.network(rollout.observations[:-1].flatten(0, 1))
    chosen = torch.softmax(logits, -1).numpy()[np.arange(30), rollout.actions.flatten().numpy()]
    np.testing.assert_allclose(rollout.extra["log_probabilities"].flatten().exp().numpy(), chosen, rtol=1e-5)
    torch.testing.assert_close(rollout.extra["values"].flatten(), values)


def test_one_bad_minibatch_of_many_ends_the_update() -> None:
    agent = agent_of(PPO, PPOSettings(epochs=3, minibatch_size=1, normalize_advantage=False))
    rollout = noisy_rollout(agent, 8, 4)
    rollout.valid.fill_(True)
    rollout.rewards[0, 2] = float("nan")  # spoils one step of 32: what came before it is not its heir
    statistics = agent.update(rollout, 1e-3, 0.0)
    assert not statistics.finite
    assert agent.optimizer.steps == statistics.named["minibatches"] - 1 < 32
    assert agent.flat.parameters.isfinite().all()


@pytest.mark.parametrize("lstm_size", [0, 4])
def test_the_critic_has_its_own_learning_rate_and_the_deviation_follows_the_state(lstm_size: int) -> None:
    """The first step of Adam moves each parameter by its learning rate, whatever the gradient."""
    given = replace(spec(), actions=Box((-1.0, -1.0), (1.0, 1.0)))
    options: dict[str, Any] = {
        "lstm_size": lstm_size,
        "separate_critic": True,
        "log_std_init": -0.7,
        "state_dependent_std": True,
    }
    network = network_of(given, **options)
    flat = FlatParameters(network)
    optimizer = optimizer_of(flat, "adam", optimizer_epsilon=1e-12)
    agent = PPO(Context(network, flat, optimizer, PPOSettings(epochs=1, critic_lr_factor=10), seed=5))
    observations = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))
    if not lstm_size:
        log_std = agent.network.policies(observations)[:, 2:].detach()
        assert log_std.mean().item() == pytest.approx(-0.7, abs=0.02)
        assert len(set(log_std.flatten().tolist())) == 16

    before = {name: parameter.detach().clone() for name, parameter in network.named_parameters()}
    agent.update(noisy_rollout(agent, 8, 4, given), 1e-3, 0.0)
    for name, parameter in network.named_parameters():
        expected = 1e-2 if name.startswith(("critic", "value")) else 1e-3
        assert (parameter - before[name]).abs().max().item() == pytest.approx(expected, rel=1e-2), name


@pytest.mark.parametrize("policy", ["discrete", "lstm", "squashed", "masked"])
def test_reused_steps_are_weighted_and_add_no_optimiser_steps(policy: str) -> None:
    """An older model has acted. The expected numbers come from acting again, one row after the other."""
    given = spec(num_actions=3)
    network: dict[str, Any] = {"normalize_observations": False, "lstm_size": 8 if policy == "lstm" else 0}
    if policy == "squashed":
        given = replace(given, actions=Box((-1.0, -1.0), (1.0, 1.0)))
        network["squash_actions"] = True
    elif policy == "masked":
        given = given.with_masks()
    agent = agent_of(PPO, PPOSettings(epochs=3, minibatch_size=6, normalize_advantage=False), given, **network)
    rollout = Rollout(given, 6, 8, extra=agent.per_step())
    generator = torch.Generator().manual_seed(0)
    if given.masked is None:
        fill_with_noise(rollout, 0)
    else:
        for rows in (rollout.observations, rollout.final_observations):
            rows[..., :12] = torch.randn(*rows.shape[:2], 3, generator=generator).view(torch.uint8)
            rows[..., given.masked.mask.offset + 1 : given.masked.mask.offset + 3] = 1
        rollout.valid.fill_(True)
    rollout.valid[:, 6:] = False
    rollout.reused[:4] = rollout.valid[:4]
    rollout.batch_size = 12
    act_everywhere(agent, rollout)
    acted = rollout.extra["log_probabilities"].clone()
    agent.flat.parameters.add_(0.4 * torch.randn(agent.flat.parameters.shape, generator=generator))

    values, log_probabilities = torch.zeros(2, 6, 8).unbind()
    state = rollout.extra.get("states_before", torch.zeros(1, 8, 0))[0]
    with torch.no_grad():
        for t in range(6):
            if policy == "lstm":
                begins = (rollout.terminated | rollout.truncated | ~rollout.valid)[t - 1] & (t > 0)
                outputs, values[t], state = agent.network.step(rollout.observations[t], begins, state)
            else:
                outputs, values[t] = agent.network(rollout.observations[t])
            actions = rollout.extra.get("draws", rollout.actions)[t]
            log_probabilities[t] = agent.policy.evaluate(outputs, actions).log_probabilities
    ratios = (log_probabilities - acted).exp()[rollout.valid]
    assert ratios.min() < 0.8
    assert ratios.max() > 1.2

    statistics = learn_from(agent, rollout, 0.0, 0.0)
    assert statistics.finite
    torch.testing.assert_close(rollout.extra["values"][rollout.valid], values[rollout.valid])
    torch.testing.assert_close(rollout.weights[rollout.valid], ratios.clamp(max=2.0))
    assert statistics.named["clip_fraction"] == 0.0, "the ratio is clipped around the current policy"
    assert agent.optimizer.steps == 3 * 12 // 6

    # With one minibatch of all steps, the loss is minus the mean of weight times advantage.
    agent.settings = PPOSettings(epochs=1, minibatch_size=48, normalize_advantage=False, gamma=1e-9)
    rollout.batch_size = 48
    expected = -(ratios.clamp(max=2.0) * (rollout.rewards - values)[rollout.valid]).mean()
    assert agent.update(rollout, 0.0, 0.0).named["policy_loss"] == pytest.approx(float(expected), abs=1e-5)
