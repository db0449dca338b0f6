"""The user's own networks: inputs, outputs and errors."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces
from torch import Tensor, nn

from tests.rl.rollouts import network_of, spec
from zpala.environments.spaces.observations import ObservationEncoder
from zpala.rl.action_spaces import Box
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActorCritic, Network, TwinCritics
from zpala.rl.spec import EnvironmentSpec

SEEN: list[Any] = []


class Wide(nn.Module):
    """Keeps what it was given."""

    def __init__(self, shape: Any, width: int = 5) -> None:
        super().__init__()
        self.shape = shape
        self.layer = nn.LazyLinear(width)

    def forward(self, observations: Any) -> Tensor:
        SEEN[:] = [self.shape, observations]
        parts = observations.values() if isinstance(observations, Mapping) else [observations]
        features: Tensor = self.layer(torch.cat([part.flatten(1) for part in parts], dim=-1))
        return features


def own(given: EnvironmentSpec, name: str = f"{__name__}:Wide", seed: int = 1, **options: Any) -> Network:
    return network_of(given, seed=seed, name=name, hidden_sizes=(64,), **options)


@pytest.mark.parametrize("masked", [False, True])
def test_it_gets_the_shape_and_numbers_of_around_one(masked: bool) -> None:
    given = spec((3, 9, 9), "uint8")
    network = own(given.with_masks() if masked else given)
    rows = torch.full((2, 272 if masked else 243), 51, dtype=torch.uint8)
    network(rows if masked else rows.view(2, 3, 9, 9))
    assert SEEN[0] == (3, 9, 9)
    torch.testing.assert_close(SEEN[1], torch.full((2, 3, 9, 9), 0.2))


def test_it_gets_the_parts_of_a_dict_by_name() -> None:
    space = spaces.Dict(eye=spaces.Box(0, 255, (2, 9, 9), np.uint8), ear=spaces.Dict(tone=spaces.Discrete(3)))
    encoder = ObservationEncoder(space)
    row = np.zeros((1, *encoder.shape), encoder.dtype)
    encoder.pack({"eye": np.full((2, 9, 9), 255, np.uint8), "ear": {"tone": 2}}, row)
    network = own(replace(spec(encoder.shape, "uint8"), parts=encoder.parts))
    network(torch.from_numpy(row))
    assert SEEN[0] == {"eye": (2, 9, 9), "ear.tone": (3,)}
    assert SEEN[1]["ear.tone"].tolist() == [[0.0, 0.0, 1.0]]
    assert torch.equal(SEEN[1]["eye"], torch.ones(1, 2, 9, 9))


def test_the_critics_of_sac_have_one_each_and_get_the_action_beside_its_features() -> None:
    encoder = ObservationEncoder(
        spaces.Dict(camera=spaces.Box(0, 255, (1, 9, 9), np.uint8), joints=spaces.Box(-1, 1, (2,), np.float32))
    )
    given = replace(spec(encoder.shape, "uint8"), parts=encoder.parts, actions=Box((-1.0, -1.0), (1.0, 1.0)))
    network = own(given, heads="twin_critics")
    assert isinstance(network, TwinCritics)
    assert network.describe().endswith("test_user_network:Wide() 5, policy squashed gaussian 2, 2 critics 5, 7-64 tanh")
    first, second, policy = (module.layer.weight for module in network.modules() if isinstance(module, Wide))
    assert not torch.equal(first, second)
    assert not torch.equal(second, policy)
    rows = torch.zeros((3, *encoder.shape), dtype=torch.uint8)
    values = [network(rows, torch.full((3, 2), action)) for action in (0.0, 1.0)]
    assert values[0].shape == (2, 3)
    assert (values[0] != values[1]).all()
    assert SEEN[0] == {"camera": (1, 9, 9), "joints": (2,)}


def test_heads_fit_its_features_and_the_seed_decides_its_weights() -> None:
    """Its own weights stay: PyTorch's linear layers have biases that are not 0."""
    for options in (
        {},
        {"separate_critic": True},
        {"heads": "action_values", "dueling": True},
        {"normalize_observations": True},
    ):
        network = own(spec(num_actions=4), args={"width": 7}, **options)
        outputs = network(torch.zeros(2, 3))
        assert (outputs.policy if isinstance(network, ActorCritic) else outputs).shape == (2, 4)
        assert "test_user_network:Wide(width=7) " in network.describe()
    recurrent = own(spec(), lstm_size=8)
    assert isinstance(recurrent, ActorCritic)
    assert recurrent.step(torch.zeros(2, 3), torch.ones(2, dtype=torch.bool), torch.zeros(2, 16)).policy.shape == (2, 2)
    vectors = [FlatParameters(own(spec(), seed=seed)) for seed in (1, 1, 2)]
    assert torch.equal(vectors[0].parameters, vectors[1].parameters)
    biases = [vector.named_parameters()["trunk.module.layer.bias"] for vector in vectors]
    assert (biases[0] != 0).all()
    assert (biases[0] != biases[2]).all()


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (
            "raise KeyError('gone')",
            ("can't create FILE:Net with the shape (3,) and no arguments: KeyError: 'gone'", "mine.py:6)"),
        ),
        ("self.f = lambda x: x[:, :, 0]", ("forward failed for a batch of 3 observations: IndexError", "mine.py:6)")),
        ("self.f = lambda x: x.sum(1)", ("forward returned torch.float32 of shape (3,)", "features of shape (3, n)")),
        ("self.f = lambda x: (x, x)", ("forward returned a tuple",)),
        ("self.f = lambda x: x.double()", ("forward returned torch.float64 of shape (3, 3)",)),
        (
            "self.f = nn.BatchNorm1d(3)",
            ("f.running_mean is a buffer, and nodes average and save only parameters. Use LayerNorm",),
        ),
        ("self.f = nn.BatchNorm1d(3, track_running_stats=False)", ("forward failed for a batch of 1",)),
        (
            "self.f = lambda x: x - x.mean(0)",
            ("the features of an observation depend on randomness, on the rest of its batch",),
        ),
        ("self.f = lambda x: x.cumsum(0)", ("on the rest of its batch",)),
        ("self.f = nn.Dropout(1e-9)", ("depend on randomness",)),
        ("self.f = lambda x: x.sub(2).log()", ("forward returned NaN",)),
        ("self.g = nn.Linear(3, 3); self.f = lambda x: self.g(x).detach()", ("its features have no gradient",)),
        (
            "self.g = [nn.Linear(3, 3)]; self.f = lambda x: self.g[0](x)",
            ("some of its layers or tensors can't learn", "nn.ModuleList"),
        ),
        ("self.f = lambda x: x.sub_(1)", ("forward changes the observations in place",)),
        (
            "self.f = nn.Linear(3, 3); self.g = self.f",
            ("the parameter f.weight must be float32 and have only one name",),
        ),
    ],
)
def test_an_unsupported_network_is_rejected(body: str, words: tuple[str, ...], tmp_path: Path) -> None:
    lines = (
        "from torch import nn",
        "",
        "class Net(nn.Module):",
        "    def __init__(self, shape):",
        "        super().__init__()",
    )
    (tmp_path / "mine.py").write_text(
        "\n".join([*lines, f"        {body}", "", "    def forward(self, x):", "        return self.f(x)"])
    )
    name = f"{tmp_path}/mine.py:Net"
    with pytest.raises(ValueError, match=r"mine\.py:Net") as refusal:
        own(spec(), name)
    for word in words:
        assert word.replace("FILE", f"{tmp_path}/mine.py") in str(refusal.value)


def test_missing_networks_are_rejected(tmp_path: Path) -> None:
    for name, text in (
        (f"{tmp_path}/none.py:Net", "none.py' not found"),
        ("no_such_module:Net", "module 'no_such_module' not found"),
        (f"{__name__}:spec", "has no subclass of torch.nn.Module called 'spec'"),
    ):
        with pytest.raises(ValueError, match=text):
            own(spec(), name)
    with pytest.raises(ValueError, match="mlp has no arguments"):
        own(spec(), "mlp", args={"width": 3})


ENCODER = nn.Linear(3, 4).requires_grad_(False)


class Pretrained(nn.Module):
    """Uses a layer that its file has loaded once."""

    def __init__(self, shape: Any) -> None:
        super().__init__()
        self.encoder = ENCODER

    def forward(self, observations: Tensor) -> Tensor:
        features: Tensor = self.encoder(observations)
        return features


@pytest.mark.parametrize(
    ("options", "copies"),
    [({"heads": "twin_critics"}, 3), ({"separate_critic": True}, 2), ({"heads": "action_values"}, 1)],
)
def test_every_trunk_of_every_network_has_its_own_copy_of_a_shared_layer(options: dict[str, Any], copies: int) -> None:
    given = replace(spec(), actions=Box((-1.0,), (1.0,))) if copies == 3 else spec()
    pretrained = ENCODER.weight.clone()
    first, second = (own(given, f"{__name__}:Pretrained", **options) for _ in range(2))
    FlatParameters(first)
    FlatParameters(second).parameters.zero_()
    weights = [module.encoder.weight for module in first.modules() if isinstance(module, Pretrained)]
    assert len(weights) == copies
    for weight in (*weights, ENCODER.weight):
        assert torch.equal(weight, pretrained)
        assert not weight.requires_grad
