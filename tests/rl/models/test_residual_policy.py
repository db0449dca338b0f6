"""Correcting a controller: the start at its actions, the limit, and learning that ignores the rewards' unit."""

import math
from dataclasses import replace
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch

from tests.environments.pools import started
from tests.environments.tank import Tank
from tests.rl.lone_node import LoneNode
from tests.rl.rollouts import network_of, spec
from zpala.config.precedence import load_config
from zpala.rl.action_spaces import Box
from zpala.rl.models.normalizer import BackgroundSubtraction
from zpala.rl.models.residual_policy import ResidualGaussian
from zpala.rl.observation_layout import unpack
from zpala.rl.rollout import Rollout

TANK = "tests.environments.tank:Tank"
STEADY = "tests.environments.tank:steady"
SAC = {"name": "sac", "learning_starts": 0, "train_frequency": 8.0, "batch_size": 16, "scale_rewards": True}


class Training(LoneNode):
    """Collects and learns as a node does, with four environments."""

    def __init__(self, env: str, settings: dict[str, Any], network: str = "auto", **environment: Any) -> None:
        pool = started(env, 4, **environment)
        overrides = {f"algorithm.{name}": value for name, value in {"num_steps": 8, **settings}.items()}
        overrides |= {"environment.num_envs": 4, "network.hidden_sizes": [16], "network.name": network}
        super().__init__(load_config(None, overrides), pool)

    def greedy(self, rollout: Rollout) -> Any:
        observations = rollout.observations[:-1].flatten(0, 1)
        return self.algorithm.choose(observations, torch.ones(len(observations), dtype=torch.bool), None).numpy()

    def steady(self, rollout: Rollout) -> Any:
        return unpack(self.spec.parts, rollout.observations[:-1].flatten(0, 1).numpy())["target"] / 2


@pytest.mark.parametrize("settings", [SAC, {"name": "ppo", "epochs": 2}, {"name": "a2c"}], ids=lambda s: s["name"])
def test_a_policy_starts_at_the_controller_and_never_passes_the_limit(settings: dict[str, Any]) -> None:
    training = Training(TANK, settings, controller=STEADY, max_correction=0.05, action_memory=True)
    rollout = training.collect()
    np.testing.assert_array_equal(training.greedy(rollout), training.steady(rollout))
    training.learn(2, lr=0.01)
    training.algorithm.network.get_parameter("policy.bias").detach()[0] = 50.0
    rollout = training.collect()
    corrections = rollout.actions.flatten(0, 1).numpy() - training.steady(rollout)
    np.testing.assert_allclose(corrections, 0.05, atol=1e-6)


def upright(observation: Any) -> int:
    return int(observation[2] > 0)


class Narrow(torch.nn.Linear):
    def __init__(self, shape: tuple[int]) -> None:
        assert shape == (4,), "the user's network gets the observation alone"
        super().__init__(4, 3)


@pytest.mark.parametrize("network", ["auto", f"{__name__}:Narrow"])
def test_a_new_policy_takes_the_controllers_choice_nine_times_in_ten(network: str) -> None:
    training = Training("CartPole-v1", {"name": "ppo"}, network, controller=f"{__name__}:upright")
    rollout = training.collect()
    agrees = rollout.actions == (rollout.observations[:-1].view(torch.float32)[..., 2] > 0)
    assert 0 < agrees.sum() < agrees.numel()
    torch.testing.assert_close(rollout.extra["log_probabilities"].exp(), torch.where(agrees, 0.9, 0.1))


@pytest.mark.parametrize(("shape", "name"), [((4,), "auto"), ((4,), f"{__name__}:Narrow"), ((1, 36, 36), "small_cnn")])
def test_the_critics_see_the_controllers_action(shape: tuple[int, ...], name: str) -> None:
    given = replace(spec(shape), actions=Box((-1.0,), (1.0,))).with_controller()
    network = network_of(given, "twin_critics", name=name, normalize_observations=True)
    assert isinstance(network.inputs.normalizer, BackgroundSubtraction) == given.images
    rows = np.zeros((2, *given.observation_shape), np.uint8)
    given.store_controller_actions(rows, np.array([[-1.0], [1.0]]))
    first, second = network(torch.from_numpy(rows), torch.zeros(2, 1))[0]
    assert abs(first - second) > 1e-3


def test_a_residual_reaches_the_other_bound_and_the_critics_see_what_the_simulator_gets() -> None:
    gaussian = ResidualGaussian(Box((295.0,), (302.0,)), 1.0)
    outputs = gaussian.around(
        torch.tensor([[99.0, 0.0], [-99.0, 0.0], [99.0, 0.0]]), torch.tensor([[295.0], [295.0], [298.5]])
    )
    noise = torch.zeros(3, 1)
    assert gaussian.actions(gaussian.draw(outputs, noise)).flatten().tolist() == [302.0, 295.0, 302.0]
    assert gaussian.sample_in_units(outputs, noise)[0].flatten().tolist() == [2.0, 0.0, 1.0]
    with pytest.raises(ValueError, match=r"finite bounds\. Add --compare-only"):
        ResidualGaussian(Box((0.0,), (math.inf,)), 1.0)


def in_other_units(scale: float, offset: float) -> Any:
    return gymnasium.wrappers.TransformReward(Tank(), lambda reward: scale * float(reward) + offset)


def test_sac_learns_the_same_residual_with_any_scale_and_offset_of_the_rewards() -> None:
    corrections = []
    for args in ({"scale": 1.0, "offset": 0.0}, {"scale": 1000.0, "offset": -5000.0}):
        training = Training(f"{__name__}:in_other_units", SAC, controller=STEADY, args=args)
        training.learn(4, lr=0.003)
        rollout = training.collect()
        corrections.append(training.greedy(rollout) - training.steady(rollout))
    assert np.abs(corrections[0]).max() > 1e-3
    np.testing.assert_allclose(corrections[0], corrections[1], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [SAC | {"initial_temperature": 0.01}, {"name": "ppo", "epochs": 4}, {"name": "a2c"}],
    ids=lambda s: s["name"],
)
def test_the_agent_can_move_far_from_a_poor_controller(settings: dict[str, Any]) -> None:
    """The controller keeps the valve shut, and the target needs it half open."""
    training = Training(TANK, settings | {"gamma": 0.7}, controller=0.0, args={"is_fixed": True})
    training.learn(150, lr=0.003)
    assert 0.35 < training.greedy(training.collect()).mean() < 0.7
