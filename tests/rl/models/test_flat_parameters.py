import warnings

import numpy as np
import pytest
import torch
from torch import nn

from tests.rl.rollouts import (
    assert_views,
    network_of,
    optimizer_of,
)
from zpala.averaging.flat_vector import ALIGNMENT
from zpala.rl.action_spaces import Box, Discrete
from zpala.rl.models.flat_parameters import FlatParameters, matching
from zpala.rl.models.networks import ActorCritic, Heads
from zpala.rl.spec import EnvironmentSpec


def small() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 2))


def test_layout_is_canonical() -> None:
    flat = FlatParameters(small())
    assert [(entry.name, entry.shape, entry.offset, entry.size) for entry in flat.entries] == [
        ("0.weight", (5, 3), 0, 15),
        ("0.bias", (5,), 16, 5),
        ("2.weight", (2, 5), 32, 10),
        ("2.bias", (2,), 48, 2),
    ]
    assert flat.numel == 64
    assert all(
        parameter.data_ptr() % (4 * ALIGNMENT) == flat.parameters.data_ptr() % (4 * ALIGNMENT)
        for parameter in small_views(flat)
    )


def small_views(flat: FlatParameters) -> list[torch.Tensor]:
    return list(flat.named_parameters().values())


def test_flattening_keeps_the_values_and_writing_the_vector_changes_the_network() -> None:
    module, twin, x = small(), small(), torch.randn(4, 3)
    flat = FlatParameters(module)
    assert torch.equal(module(x), twin(x))
    flat.parameters.zero_()
    assert torch.equal(module(x), torch.zeros(4, 2))


def test_gradients_are_summed_into_the_vector() -> None:
    module, twin, x = small(), small(), torch.randn(4, 3)
    flat = FlatParameters(module)
    flat.gradients.fill_(7.0)
    flat.zero_gradients()
    module(x).sum().backward()
    twin(x).sum().backward()
    for found, expected in zip(flat.views(flat.gradients).values(), twin.parameters(), strict=True):
        assert expected.grad is not None
        torch.testing.assert_close(found, expected.grad)


class MovingGRU(nn.GRU):
    """Moves its weights to other memory, as cuDNN does on a GPU."""

    def flatten_parameters(self) -> None:
        for weight in self._flat_weights:
            assert weight is not None
            weight.data = weight.data.clone()


def test_a_recurrent_layer_on_a_gpu_keeps_its_parameters_in_the_vector() -> None:
    module = MovingGRU(3, 4)
    flat = FlatParameters(module)
    module(torch.ones(2, 3))
    assert_views(module, flat)
    warnings.warn(
        "RNN module weights are not part of single contiguous chunk of memory. [...]", stacklevel=1
    )  # as cuDNN does


def test_parts_follow_what_is_frozen_and_statistics_are_only_averaged() -> None:
    network = network_of(
        EnvironmentSpec("test", (3,), np.dtype("float32"), Discrete(2), 1, False, "test"),
        name="mlp",
        hidden_sizes=(4, 4),
        normalize_observations=True,
        separate_critic=False,
    )
    flat = FlatParameters(network)
    offsets = {entry.name: entry.offset for entry in flat.entries}
    first, second, third = offsets["trunk.hidden.0.weight"], offsets["trunk.hidden.1.weight"], offsets["policy.weight"]
    assert flat.trainable_from == first > 0
    for frozen, learning in (
        (False, [slice(first, flat.numel)]),
        (True, [slice(first, second), slice(third, flat.numel)]),
    ):
        network.trunk.get_submodule("hidden.1").requires_grad_(not frozen)
        assert flat.learning() == learning
        assert flat.averaged() == [slice(0, learning[0].stop), *learning[1:]]


@pytest.mark.parametrize("heads", ["actor_critic", "twin_critics"])
def test_with_continuous_actions_statistics_do_not_count_as_learnt(heads: Heads) -> None:
    spec = EnvironmentSpec("test", (3,), np.dtype("float32"), Box((-1.0,), (1.0,)), 1, False, "test")
    network = network_of(spec, heads, name="mlp", hidden_sizes=(4,), normalize_observations=True)
    flat = FlatParameters(network)
    for name, parameter in network.named_parameters():
        parameter.data.fill_(7.0 if "normalizer" in name else 1.0)
    assert set(flat.parameters[: flat.trainable_from].tolist()) == {0.0, 7.0}
    assert set(flat.parameters[flat.trainable_from :].tolist()) == {0.0, 1.0}


@pytest.mark.parametrize("channels_last", [False, True])
def test_views_survive_training_and_loading(channels_last: bool) -> None:
    images = EnvironmentSpec("test", (4, 44, 44), np.dtype("uint8"), Discrete(6), 1, False, "test")
    network = network_of(images, channels_last=channels_last, name="nature_cnn")
    assert isinstance(network, ActorCritic)
    flat = FlatParameters(network)
    optimizer = optimizer_of(flat)
    saved = {name: parameter.detach().clone() for name, parameter in network.named_parameters()}
    for _ in range(2):
        flat.zero_gradients()
        logits, value = network(torch.randint(0, 256, (2, 4, 44, 44), dtype=torch.uint8))
        (logits.sum() + value.sum()).backward()
        assert flat.gradients.abs().sum() > 0
        optimizer.step(flat.parameters, flat.gradients, 0.01)
        assert_views(network, flat)
    network.load_state_dict(saved)
    assert_views(network, flat)
    padding = torch.ones(flat.numel, dtype=torch.bool)
    for view in flat.views(padding).values():
        view.fill_(False)
    assert not flat.parameters[padding].any()
    assert torch.equal(flat.named_parameters()["trunk.hidden.weight"], saved["trunk.hidden.weight"])


def test_load_copies_or_changes_nothing() -> None:
    flat, source = FlatParameters(small()), FlatParameters(small())
    source.parameters.mul_(2.0)
    tensors = source.named_parameters()
    flat.load(tensors)
    assert torch.equal(flat.parameters, source.parameters)
    before = flat.parameters.clone()
    for wrong in (
        {**tensors, "0.bias": torch.zeros(4)},
        {**tensors, "other": torch.zeros(1)},
        {"0.weight": tensors["0.weight"]},
    ):
        with pytest.raises(ValueError, match="parameter"):
            flat.load(wrong)
    assert torch.equal(flat.parameters, before)


def test_unsupported_parameters_are_rejected() -> None:
    with pytest.raises(TypeError, match="float64"):
        FlatParameters(nn.Linear(2, 2).double())
    tied = nn.ModuleDict({"a": nn.Linear(2, 2), "b": nn.Linear(2, 2)})
    tied["b"].weight = tied["a"].weight
    with pytest.raises(ValueError, match="every name its own"):
        FlatParameters(tied)
    with pytest.raises(ValueError, match="vector of"):
        FlatParameters(small()).views(torch.zeros(3))


def test_a_change_between_forward_and_backward_is_noticed() -> None:
    """A delta that is added while an acting graph is kept would make its gradients wrong silently."""
    module = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    flat = FlatParameters(module)
    loss = module(torch.ones(2, 3)).square().sum()
    with torch.no_grad():
        flat.parameters.add_(0.5)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_all_that_a_network_computes_with_lies_on_the_device() -> None:
    """The device "meta" computes nothing: whatever was left behind shows."""
    vector = EnvironmentSpec("test", (3,), np.dtype("float32"), Discrete(2), 1, False, "test")
    network = network_of(vector, name="mlp", hidden_sizes=(4,), normalize_observations=True)
    FlatParameters(network, "meta")
    assert {tensor.device.type for tensor in (*network.parameters(), *network.buffers())} == {"meta"}
    assert list(network.buffers())


def test_patterns_match_parameters_and_whole_modules() -> None:
    names = [
        "inputs.normalizer.weight",
        "inputs.normalizer.total",
        "trunk.hidden.0.weight",
        "trunk.hidden.0.bias",
        "log_std",
    ]
    for patterns, expected in (
        (["trunk"], names[2:4]),
        (["*.bias", "log_std"], names[3:]),
        (["*.weight"], names[2:3]),  # statistics of observations are useless apart
        (["inputs"], names[:2]),
        (["*"], names),
    ):
        assert matching(names, patterns) == expected
    with pytest.raises(
        ValueError, match=r"'hidden' matches no parameter. The network has inputs\.normalizer\.weight, "
    ):
        matching(names, ["trunk", "hidden"])
