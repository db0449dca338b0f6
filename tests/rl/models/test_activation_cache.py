"""Reuse of activations from acting. ``test_acceleration`` shows that gradients stay the same."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import pytest
import torch
from torch import Tensor

from tests.rl.rollouts import assert_views, spec
from zpala.rl.action_spaces import Discrete
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.learning.algorithm import Algorithm
from zpala.rl.learning.optimizers import OptimizerSettings, build_optimizer
from zpala.rl.models.activation_cache import Activations, Convolution
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import build_network
from zpala.rl.observations import ObservationPart
from zpala.rl.rollout import Rollout
from zpala.rl.spec import EnvironmentSpec

IMAGES = spec((4, 44, 44), "uint8", 6)
Learner = tuple[type[Algorithm], type[Any]]
A = (A2C, A2CSettings)


def updated(
    learner: Learner, *, reuse: bool, updates: int, given: EnvironmentSpec = IMAGES, **network: Any
) -> tuple[Algorithm, list[Any]]:
    """An agent after some updates, acting for two groups of environments, and what it said of each. Noise, the same for all."""
    kind, settings = learner
    options = {"name": "nature_cnn", "channels_last": True, **network}
    made = build_network(given, hidden_sizes=(16,), activation="relu", seed=1, heads=kind.HEADS, **options)
    flat = FlatParameters(made)
    agent = kind(made, flat, build_optimizer(OptimizerSettings(), flat.numel), settings(), seed=5)
    agent.reuse_activations = reuse
    said = []
    for seed in range(updates):
        rollout, generator = Rollout(given, 3, 4, extra=agent.per_step()), torch.Generator().manual_seed(seed)
        rollout.observations.random_(0, 256, generator=generator)
        rollout.final_observations.random_(0, 256, generator=generator)
        for observations in (rollout.observations, rollout.final_observations):
            for part in given.parts:
                if part.dtype.kind == "f":
                    observations[..., part.offset : part.offset + part.nbytes] = (
                        1  # a small number, where noise may be none at all
                    )
        rollout.rewards.normal_(generator=generator)
        for tensor, probability in ((rollout.terminated, 0.2), (rollout.truncated, 0.2), (rollout.valid, 0.8)):
            tensor.copy_(torch.rand(tensor.shape, generator=generator) < probability)
        agent.begin(rollout, 0.5)
        for t in range(3):
            for start, stop in ((0, 1), (1, 4)):
                rollout.set_actions(t, start, stop, agent.act(rollout, t, start, stop))
        statistics = agent.update(rollout, 1e-3, 0.5)
        assert statistics.finite
        assert_views(agent.network, agent.flat)
        said.append((rollout.actions.clone(), agent.flat.gradients.clone(), dict(statistics.named)))
    return agent, said


def test_the_images_of_a_dict_are_kept_too() -> None:
    camera = ObservationPart("camera", (3, 40, 40), np.dtype(np.uint8), 0)
    speed = ObservationPart("speed", (2,), np.dtype(np.float32), camera.nbytes)
    shape = (camera.nbytes + speed.nbytes,)
    given = EnvironmentSpec("test", shape, camera.dtype, Discrete(2), 1, False, "test", parts=(camera, speed))
    _, slow = updated(A, reuse=False, updates=1, given=given, name="auto")
    _, fast = updated(A, reuse=True, updates=1, given=given, name="auto")
    torch.testing.assert_close(fast[0][1], slow[0][1], rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("layout", ["contiguous", "channels_last"])
def test_a_convolution_equals_a_plain_one_in_every_mode(layout: Literal["contiguous", "channels_last"]) -> None:
    torch.manual_seed(3)
    one, two = Convolution(2, 3, 3, 2, 1), Convolution(3, 4, 2)
    layers = torch.nn.Sequential(one, torch.nn.Tanh(), two)
    memory = Activations(layers)
    x = torch.randn(6, 2, 10, 10).contiguous(
        memory_format=torch.channels_last if layout == "channels_last" else torch.contiguous_format
    )

    def plain(x: Tensor) -> Tensor:
        conv = torch.nn.functional.conv2d
        y = torch.tanh(conv(x, one.weight, one.bias, 2, 1))
        return conv(y, two.weight, two.bias)

    expected = torch.autograd.grad(plain(x).square().sum(), list(layers.parameters()))
    torch.testing.assert_close(layers(x), plain(x))
    for first, stop in ((4, 6), (0, 4)):  # in any order
        with memory.keeping(first, len(x)):
            y = layers(x[first:stop])
        assert not y.requires_grad
        torch.testing.assert_close(y, plain(x)[first:stop].detach())
    with memory.recalling():
        recalled = layers(x)
    torch.testing.assert_close(recalled, plain(x))
    found = torch.autograd.grad(recalled.square().sum(), list(layers.parameters()))
    for gradient, wanted in zip(found, expected, strict=True):
        torch.testing.assert_close(gradient, wanted)
    torch.testing.assert_close(layers(x[:2]), plain(x[:2]))  # and it is off again


def test_a_network_for_vectors_has_nothing_worth_keeping() -> None:
    made = build_network(spec(), "mlp", (16,), "tanh", False, 1)
    assert not made.activations.possible
