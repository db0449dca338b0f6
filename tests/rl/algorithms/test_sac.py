import copy
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.distributions import Independent, Normal, TanhTransform, TransformedDistribution

from tests.rl.rollouts import act_everywhere, fill_with_noise, network_of, next_batch, optimizer_of, resume_from
from zpala.rl.action_spaces import Box
from zpala.rl.algorithms.sac import SAC, SACSettings
from zpala.rl.learning.algorithm import Context
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import TwinCritics
from zpala.rl.observation_layout import ObservationPart
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

LOW, HIGH = (-1.0, 0.0), (3.0, 10.0)
SPEC = EnvironmentSpec("test", (3,), np.dtype(np.float32), Box(LOW, HIGH), 1, False, "test")
SETTINGS = SACSettings(
    gamma=0.9, max_grad_norm=1e9, learning_starts=0, train_frequency=6.0, batch_size=40, capacity=1000
)
TUNED = {"policy_delay": 3, "policy_value": "mean", "initial_temperature": 0.3}
TUNED |= {"scale_rewards": True, "entropy_per_action": -0.25, "n_steps": 2}


class Own(nn.Module):
    """A network of the user."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.layer = nn.Linear(shape[0], 8)

    def forward(self, observations: Tensor) -> Tensor:
        features: Tensor = self.layer(observations).tanh()
        return features


def agent_of(seed: int = 5, name: str = "mlp", *, tuned: bool = False, optimizer: Any = "adam") -> SAC:
    network = network_of(
        SPEC, "twin_critics", seed=3, name=name, hidden_sizes=(16, 12), activation="relu", critic_layer_norm=tuned
    )
    flat = FlatParameters(network)
    settings = SETTINGS.model_copy(update=TUNED) if tuned else SETTINGS
    return SAC(Context(network, flat, optimizer_of(flat, optimizer), settings, seed=seed))


def going_on(agent: SAC, before: Rollout | None, seed: int) -> Rollout:
    rollout = Rollout(SPEC, 12, 3)
    fill_with_noise(rollout, seed)
    if before is not None:
        rollout.observations[0] = before.observations[-1]
    act_everywhere(agent, rollout)
    return rollout


def played(agent: SAC, rollouts: int = 3) -> list[Rollout]:
    found: list[Rollout] = []
    for seed in range(rollouts):
        found.append(going_on(agent, found[-1] if found else None, seed))
        assert agent.update(found[-1], 3e-2, 0.0).finite
    return found


def policy(network: TwinCritics, observation: Tensor) -> tuple[Normal, Any]:
    """The Gaussian before tanh, and the distribution of its actions, by PyTorch."""
    mean, log_std = network.policies(observation[None])[0].chunk(2)
    gaussian = Normal(mean, log_std.exp())
    return gaussian, TransformedDistribution(Independent(gaussian, 1), [TanhTransform(cache_size=1)])


def slow_values(network: TwinCritics, observation: Tensor, action: Tensor, layer_norm: bool) -> Tensor:
    """The values f32[2] of one transition, critic by critic."""
    parameters = dict(network.critics.named_parameters())
    values = []
    for k in range(2):
        x = observation
        if f"trunks.{k}.0.module.layer.weight" in parameters:
            x = (
                parameters[f"trunks.{k}.0.module.layer.weight"] @ x + parameters[f"trunks.{k}.0.module.layer.bias"]
            ).tanh()
        x = torch.cat([x, action])
        for layer in range(2):
            x = x @ parameters[f"mlp.hidden.{layer}.weight"][k] + parameters[f"mlp.hidden.{layer}.bias"][k, 0]
            if layer_norm:
                x = (x - x.mean()) / (x.var(correction=0) + 1e-5).sqrt()
            x = x.relu()
        values.append(x @ parameters["mlp.value.weight"][k] + parameters["mlp.value.bias"][k, 0])
    return torch.cat(values)


@pytest.mark.parametrize("variant", ["sac", "tuned", "tuned, critics only"])
@pytest.mark.parametrize("name", ["mlp", pytest.param(f"{__name__}:Own", marks=pytest.mark.slow)])
def test_the_gradient_is_that_of_a_slow_reference(name: str, variant: str) -> None:
    """Every loss with a network of its own, transition by transition; each loss moves its own parameters only."""
    agent = agent_of(name=name, tuned=variant != "sac")
    target = copy.deepcopy(agent.network)
    rollouts = played(agent, 1)
    assert agent.optimizer.steps > 3
    agent.optimizer.steps = 7 if variant == "tuned, critics only" else 6
    target.critics.load_state_dict(agent.flat.views_of(agent.network.critics, agent.target.vector))
    assert agent.replay is not None
    stream = torch.Generator()
    stream.set_state(agent.batch_generator.get_state())
    batch = agent.replay.sample(40, stream)
    noise = torch.empty(2, 40, 2).normal_(generator=stream)
    layer_norm = variant != "sac"
    critics, actor, heat = (copy.deepcopy(agent.network) for _ in range(3))
    temperature = agent.network.log_temperature.detach().exp()
    middle, half = (torch.tensor(HIGH) + torch.tensor(LOW)) / 2, (torch.tensor(HIGH) - torch.tensor(LOW)) / 2
    reward_scale = 1.0 if variant == "sac" else 0.03 / rollouts[0].rewards[rollouts[0].valid].square().mean().sqrt()
    entropy_per_action = -1.0 if variant == "sac" else -0.25
    losses: list[tuple[Tensor, Tensor, Tensor]] = []
    for i, index in enumerate(batch.indices.tolist()):
        (t, n), rollout = divmod(index, 3), rollouts[0]
        goes_on = t < 11 and rollout.valid[t + 1, n] and not (rollout.terminated[t, n] or rollout.truncated[t, n])
        last = t + 1 if variant != "sac" and goes_on else t
        rewards = sum(0.9 ** (step - t) * rollout.rewards[step, n] for step in range(t, last + 1))
        seen, behind = rollout.observations[t, n], rollout.observations[last + 1, n]
        if rollout.truncated[last, n] and not rollout.terminated[last, n]:
            behind = rollout.final_observations[last, n]
        assert torch.equal(batch.actions[i], rollout.actions[t, n])
        with torch.no_grad():
            gaussian, squashed = policy(agent.network, behind)
            action = (gaussian.mean + gaussian.stddev * noise[1, i]).tanh()
            worth = slow_values(target, behind, action, layer_norm).min() - temperature * squashed.log_prob(action)
            total = reward_scale * rewards + 0.9 ** (last + 1 - t) * worth * ~rollout.terminated[last, n]
        values = slow_values(critics, seen, (rollout.actions[t, n] - middle) / half, layer_norm)
        gaussian, squashed = policy(actor, seen)
        action = (gaussian.mean + gaussian.stddev * noise[0, i]).tanh()
        log_probability = squashed.log_prob(action)
        first, second = slow_values(agent.network, seen, action, layer_norm)
        value = min(first, second) if variant == "sac" else (first + second) / 2
        actor_loss = temperature * log_probability - value
        losses.append(
            (
                0.5 * (values - total).square().sum(),
                actor_loss,
                -heat.log_temperature * (log_probability.detach() + entropy_per_action * len(LOW)),
            )
        )
    expected: dict[str, Any] = {}
    for network, loss, prefixes in zip(
        (critics, actor, heat),
        zip(*losses, strict=True),
        (("critics",), ("trunk", "policy"), ("log_temperature",)),
        strict=True,
    ):
        torch.stack([each.squeeze() for each in loss]).mean().backward()  # type: ignore[no-untyped-call]
        expected |= {name: each.grad for name, each in network.named_parameters() if name.startswith(prefixes)}

    statistics = agent.learn(next_batch(agent), 0.0, 0.0)
    assert statistics.finite
    found = agent.flat.views(agent.flat.gradients)
    assert found.keys() == expected.keys()
    for name, gradient in found.items():
        if variant == "tuned, critics only" and not name.startswith("critics"):
            assert not gradient.any(), name
            continue
        assert torch.allclose(gradient, expected[name], rtol=1e-3, atol=1e-5), name
        assert gradient.any(), name
    named = statistics.named
    assert named["critic_loss"] == pytest.approx(np.mean([each[0].item() for each in losses]), rel=1e-3)
    if variant == "tuned, critics only":
        assert "actor_loss" not in named
    else:
        assert named["actor_loss"] == pytest.approx(np.mean([each[1].item() for each in losses]), rel=1e-3, abs=1e-5)


@pytest.mark.parametrize("optimizer", ["adam", "rmsprop"])
def test_with_a_delay_policy_and_critics_move_as_with_an_optimiser_each(optimizer: str) -> None:
    agent = agent_of(tuned=True, optimizer=optimizer)
    agent.settings = agent.settings.model_copy(update={"learning_starts": 1000})
    played(agent, 1)
    assert agent.replay is not None
    expected = {name: tensor.clone() for name, tensor in agent.flat.named_parameters().items()}
    kind = torch.optim.Adam if optimizer == "adam" else torch.optim.RMSprop
    reference = kind(expected.values(), lr=0.01, eps=1e-5)
    for step in range(8):
        assert agent.learn(next_batch(agent), 0.01, 0.0).finite
        for name, gradient in agent.flat.views(agent.flat.gradients).items():
            expected[name].grad = gradient.clone() if step in (0, 3, 6) or name.startswith("critics") else None
        reference.step()
        torch.testing.assert_close(agent.flat.named_parameters(), expected)


def test_a_delayed_policy_learns_from_frozen_critics() -> None:
    agent = agent_of(tuned=True)
    agent.network.freeze(["critics"])
    before = {name: tensor.clone() for name, tensor in agent.flat.named_parameters().items()}
    played(agent, 1)
    for name, tensor in agent.flat.named_parameters().items():
        assert torch.equal(tensor, before[name]) == name.startswith("critics"), name


def test_statistics_of_a_delayed_policy_are_means_over_its_own_steps() -> None:
    agent = agent_of(tuned=True)
    statistics = agent.update(going_on(agent, None, 0), 0.0, 0.0)
    assert agent.optimizer.steps > 3
    assert statistics.named["temperature"] == pytest.approx(0.3)


def test_a_trained_network_keeps_its_temperature() -> None:
    agent = agent_of(tuned=True)
    played(agent, 1)
    trained = agent.flat.parameters.clone()
    SAC(Context(agent.network, agent.flat, agent.optimizer, agent.settings, seed=0))
    assert torch.equal(agent.flat.parameters, trained)


def test_first_actions_are_spread_over_the_whole_box() -> None:
    """That replaces a phase of random actions. Every tenth of the space gets between half and twice its share."""
    rollout = Rollout(SPEC, 500, 8)
    rollout.observations.normal_(generator=torch.Generator().manual_seed(1))
    act_everywhere(agent_of(), rollout)
    for d in range(2):
        shares = torch.histc(rollout.actions[..., d], 10, LOW[d], HIGH[d]) / 4000
        assert shares.sum() == pytest.approx(1.0)
        assert 0.05 < shares.min() < shares.max() < 0.2


@pytest.mark.parametrize("tuned", [False, True])
def test_the_target_continues_after_a_resume_and_one_seed_decides_all_random_numbers(tuned: bool) -> None:
    first, second = agent_of(5, tuned=tuned), agent_of(6, tuned=tuned)
    last = played(first)[-1]
    resume_from(first, second)
    second.replay, second._steps_due = copy.deepcopy(first.replay), first._steps_due
    rollouts = [going_on(agent, last, 7) for agent in (first, second)]
    assert torch.equal(rollouts[0].actions, rollouts[1].actions)
    found = [agent.update(rollout, 1e-2, 0.5) for agent, rollout in zip((first, second), rollouts, strict=True)]
    assert found[0] == found[1]
    assert torch.equal(first.flat.parameters, second.flat.parameters)
    assert torch.equal(first.target.vector, second.target.vector)
    assert not torch.equal(first.target.vector, first.flat.parameters[first.flat.span(first.network.critics)])


@pytest.mark.parametrize("parts", [False, True], ids=["an image", "an image and numbers"])
def test_critics_see_images_and_actions(parts: bool) -> None:
    image, numbers = np.dtype(np.uint8), np.dtype(np.float32)
    packed = (ObservationPart("ear", (2,), numbers, 0), ObservationPart("eye", (1, 36, 36), image, 8)) if parts else ()
    given = EnvironmentSpec(
        "test", (8 + 36 * 36,) if parts else (1, 36, 36), image, Box(LOW, HIGH), 1, False, "test", packed
    )
    network = network_of(given, "twin_critics", seed=3, activation="relu")
    observation = torch.zeros((3, *given.observation_shape), dtype=torch.uint8)
    observation[:2, ..., 8:] = 200
    values = network(observation, torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 0.0]]))
    assert values.shape == (2, 3)
    assert [len(set(row)) for row in values.tolist()] == [3, 3]
