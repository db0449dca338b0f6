from __future__ import annotations

import copy
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.distributions import Independent, Normal, TanhTransform, TransformedDistribution

from tests.rl.rollouts import act_everywhere, fill_with_noise
from zpala.rl.algorithms.sac import SAC, SACSettings
from zpala.rl.environments.action_spaces import Box
from zpala.rl.environments.observations import ObservationPart
from zpala.rl.environments.stepping import EnvironmentSpec
from zpala.rl.learning.optimizers import OptimizerSettings, build_optimizer
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import TwinCritics, build_network
from zpala.rl.rollout import Rollout

LOW, HIGH = (-1.0, 0.0), (3.0, 10.0)
SPEC = EnvironmentSpec("test", (3,), np.dtype(np.float32), Box(LOW, HIGH), 1, False, "test")
SETTINGS = SACSettings(gamma=0.9, max_grad_norm=1e9, learning_starts=0, train_frequency=6.0, batch_size=40, capacity=1000)


class Own(nn.Module):
    """A network of the user."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.layer = nn.Linear(shape[0], 8)

    def forward(self, observations: Tensor) -> Tensor:
        features: Tensor = self.layer(observations).tanh()
        return features


def agent_of(seed: int = 5, name: str = "mlp") -> SAC:
    network = build_network(SPEC, name, (16,), "relu", False, 3, heads="twin_critics")
    flat = FlatParameters(network)
    return SAC(network, flat, build_optimizer(OptimizerSettings(name="adam"), flat.numel), SETTINGS, seed=seed)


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


@pytest.mark.parametrize("name", ["mlp", f"{__name__}:Own"])
def test_the_gradient_is_that_of_a_slow_reference(name: str) -> None:
    """Every loss with a network of its own, transition by transition; each loss moves its own parameters only."""
    agent = agent_of(name=name)
    target = copy.deepcopy(agent.network)
    rollouts = played(agent, 1)
    assert agent.optimizer.steps > 3
    target.load_state_dict({name: view.clone() for name, view in agent.flat.views(agent.target.vector).items()})
    assert agent.replay is not None
    stream = torch.Generator()
    stream.set_state(agent.local_state()["draws"])
    batch = agent.replay.sample(40, stream)
    noise = torch.empty(2, 40, 2).normal_(generator=stream)
    critics, actor, heat = (copy.deepcopy(agent.network) for _ in range(3))
    temperature = agent.network.log_temperature.detach().exp()
    middle, half = (torch.tensor(HIGH) + torch.tensor(LOW)) / 2, (torch.tensor(HIGH) - torch.tensor(LOW)) / 2
    losses: list[tuple[Tensor, Tensor, Tensor]] = []
    for i, index in enumerate(batch.indices.tolist()):
        (t, n), rollout = divmod(index, 3), rollouts[0]
        seen, behind = rollout.observations[t, n], rollout.observations[t + 1, n]
        if rollout.truncated[t, n] and not rollout.terminated[t, n]:
            behind = rollout.final_observations[t, n]
        assert torch.equal(batch.actions[i], rollout.actions[t, n])
        with torch.no_grad():
            gaussian, squashed = policy(agent.network, behind)
            action = (gaussian.mean + gaussian.stddev * noise[1, i]).tanh()
            worth = target(behind[None], action[None]).min() - temperature * squashed.log_prob(action)
            total = rollout.rewards[t, n] + 0.9 * worth * ~rollout.terminated[t, n]
        values = critics(seen[None], ((rollout.actions[t, n] - middle) / half)[None])
        gaussian, squashed = policy(actor, seen)
        action = (gaussian.mean + gaussian.stddev * noise[0, i]).tanh()
        log_probability = squashed.log_prob(action)
        actor_loss = temperature * log_probability - agent.network(seen[None], action[None]).min()
        losses.append((0.5 * (values - total).square().sum(), actor_loss, -heat.log_temperature * (log_probability.detach() - len(LOW))))
    expected: dict[str, Any] = {}
    for network, loss, prefixes in zip(
        (critics, actor, heat), zip(*losses, strict=True), (("critics", "value"), ("trunk", "policy"), ("log_temperature",)), strict=True
    ):
        torch.stack([each.squeeze() for each in loss]).mean().backward()  # type: ignore[no-untyped-call]
        expected |= {name: each.grad for name, each in network.named_parameters() if name.startswith(prefixes)}

    finite, numbers = agent._learn(agent.replay, 0.0, 0.0)
    assert finite
    found = agent.flat.views(agent.flat.gradients)
    assert found.keys() == expected.keys()
    for name, gradient in found.items():
        assert torch.allclose(gradient, expected[name], rtol=1e-3, atol=1e-5), name
        assert gradient.any(), name
    named = dict(zip(SAC.NUMBERS, numbers, strict=True))
    assert named["critic_loss"] == pytest.approx(np.mean([each[0].item() for each in losses]), rel=1e-3)
    assert named["actor_loss"] == pytest.approx(np.mean([each[1].item() for each in losses]), rel=1e-3, abs=1e-5)


def test_first_actions_are_spread_over_the_whole_box() -> None:
    """That replaces a phase of random actions. Every tenth of the space gets between half and twice its share."""
    rollout = Rollout(SPEC, 500, 8)
    rollout.observations.normal_(generator=torch.Generator().manual_seed(1))
    act_everywhere(agent_of(), rollout)
    for d in range(2):
        shares = torch.histc(rollout.actions[..., d], 10, LOW[d], HIGH[d]) / 4000
        assert shares.sum() == pytest.approx(1.0)
        assert 0.05 < shares.min() < shares.max() < 0.2


def test_random_streams_and_target_continue_from_the_local_state() -> None:
    first, second = agent_of(5), agent_of(6)
    last = played(first)[-1]
    second.flat.parameters.copy_(first.flat.parameters)
    for name, vector in second.optimizer.state.items():
        vector.copy_(first.optimizer.state[name])
    second.optimizer.steps = first.optimizer.steps
    second.load_local_state({name: tensor.clone() for name, tensor in first.local_state().items()})
    second.replay, second._owed = copy.deepcopy(first.replay), first._owed
    rollouts = [going_on(agent, last, 7) for agent in (first, second)]
    assert torch.equal(rollouts[0].actions, rollouts[1].actions)
    found = [agent.update(rollout, 1e-2, 0.5) for agent, rollout in zip((first, second), rollouts, strict=True)]
    assert found[0] == found[1]
    assert torch.equal(first.flat.parameters, second.flat.parameters)
    assert torch.equal(first.target.vector, second.target.vector)
    assert not torch.equal(first.target.vector, first.flat.parameters)


@pytest.mark.parametrize("parts", [False, True], ids=["an image", "an image and numbers"])
def test_critics_see_images_and_actions(parts: bool) -> None:
    image, numbers = np.dtype(np.uint8), np.dtype(np.float32)
    packed = (ObservationPart("ear", (2,), numbers, 0), ObservationPart("eye", (1, 36, 36), image, 8)) if parts else ()
    given = EnvironmentSpec("test", (8 + 36 * 36,) if parts else (1, 36, 36), image, Box(LOW, HIGH), 1, False, "test", packed)
    network = build_network(given, "auto", (16,), "relu", False, 3, heads="twin_critics")
    observation = torch.zeros((3, *given.observation_shape), dtype=torch.uint8)
    observation[:2, ..., 8:] = 200
    values = network(observation, torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 0.0]]))
    assert values.shape == (2, 3)
    assert [len(set(row)) for row in values.tolist()] == [3, 3]
