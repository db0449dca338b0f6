import copy

import torch

from tests.rl.q_agents import small_network
from tests.rl.rollouts import assert_views
from zpala.rl.learning.target_network import TargetNetwork
from zpala.rl.models.flat_parameters import FlatParameters


def test_it_is_the_network_of_the_step_at_which_it_last_followed() -> None:
    network = small_network()
    flat = FlatParameters(network)
    target = TargetNetwork(network, flat, 3, 1.0)
    observations = torch.randn(7, 3, generator=torch.Generator().manual_seed(1))
    then = copy.deepcopy(network)
    for step in range(1, 11):
        flat.parameters.add_(0.1 * step)  # an optimiser step, or an average with a neighbour
        target.after_optimizer_step()
        if step % 3 == 0:
            then = copy.deepcopy(network)
        found = target(observations)
        assert torch.equal(found, then(observations))
        assert not found.requires_grad
        assert torch.equal(found, network(observations)) == (step % 3 == 0)
        assert_views(network, flat)
    assert torch.equal(target.run(lambda x: network(x).amax(-1), observations), then(observations).amax(-1))
    target.copy()
    assert torch.equal(target(observations), network(observations))


def test_less_than_a_copy_is_a_moving_average() -> None:
    network = small_network()
    flat = FlatParameters(network)
    target = TargetNetwork(network, flat, 2, 0.25)
    expected = flat.parameters.double()
    for step in range(1, 8):
        flat.parameters.mul_(1.5)
        target.after_optimizer_step()
        if step % 2 == 0:
            expected = 0.75 * expected + 0.25 * flat.parameters.double()
        torch.testing.assert_close(target.vector.double(), expected, rtol=1e-6, atol=1e-7)


def test_it_sees_observations_normalised_as_the_network_does() -> None:
    network = small_network(normalize=True)
    target = TargetNetwork(network, FlatParameters(network), 3, 1.0)
    observations = 500.0 + 100.0 * torch.randn(50, 3, generator=torch.Generator().manual_seed(1))
    network.inputs.observe(observations, torch.ones(50, dtype=torch.bool))
    assert torch.equal(target(observations), network(observations))


def test_frozen_parameters_are_the_current_ones_until_they_learn_again() -> None:
    network = small_network()
    flat = FlatParameters(network)
    target = TargetNetwork(network, flat, 100, 1.0)
    observations = torch.ones(1, 3)
    before = network(observations).detach()
    flat.parameters.mul_(2.0)
    assert torch.equal(target(observations), before)
    network.requires_grad_(False)
    assert torch.equal(target(observations), network(observations))
    network.requires_grad_(True)
    assert torch.equal(target(observations), before)


def test_it_continues_from_its_state() -> None:
    network = small_network()
    flat = FlatParameters(network)
    first, second = TargetNetwork(network, flat, 3, 1.0), TargetNetwork(network, flat, 3, 1.0)
    flat.parameters.add_(1.0)
    first.after_optimizer_step()
    first.after_optimizer_step()
    second.load_state_dict({name: tensor.clone() for name, tensor in first.state_dict().items()})
    assert torch.equal(first.vector, second.vector)
    assert not torch.equal(first.vector, flat.parameters)
    for target in (first, second):  # the third step
        target.after_optimizer_step()
        assert torch.equal(target.vector, flat.parameters)
