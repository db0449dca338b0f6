"""Reuse of activations from acting. ``test_acceleration`` shows that gradients stay the same."""

from dataclasses import replace
from typing import Literal

import numpy as np
import pytest
import torch
from torch import Tensor

from tests.rl.rollouts import (
    act_everywhere,
    agent_of,
    network_of,
    spec,
)
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.models.activation_cache import ActivationCache, CachedConv2d
from zpala.rl.observation_layout import ObservationPart
from zpala.rl.rollout import Rollout


def test_the_images_of_a_dict_are_kept_too() -> None:
    camera = ObservationPart("camera", (3, 40, 40), np.dtype(np.uint8), 0)
    keys = ObservationPart("keys", (2,), np.dtype(np.uint8), camera.nbytes)
    given = replace(spec((camera.nbytes + keys.nbytes,), "uint8"), parts=(camera, keys))
    gradients = []
    for reuse in (False, True):
        agent = agent_of(A2C, A2CSettings(), given, channels_last=True, reuse_activations=reuse)
        assert agent.network.activations.possible
        rollout = Rollout(given, 3, 4)
        rollout.observations.random_(0, 256, generator=torch.Generator().manual_seed(0))
        rollout.rewards.fill_(1.0)
        rollout.valid.fill_(True)
        act_everywhere(agent, rollout, groups=2)
        assert agent.update(rollout, 1e-3, 0.5).finite
        gradients.append(agent.flat.gradients)
    torch.testing.assert_close(gradients[1], gradients[0], rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("layout", ["contiguous", "channels_last"])
def test_a_convolution_equals_a_plain_one_in_every_mode(layout: Literal["contiguous", "channels_last"]) -> None:
    torch.manual_seed(3)
    one, two = CachedConv2d(2, 3, 3, 2, 1), CachedConv2d(3, 4, 2)
    layers = torch.nn.Sequential(one, torch.nn.Tanh(), two)
    memory = ActivationCache(layers)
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
    made = network_of(spec(), name="mlp")
    assert not made.activations.possible
