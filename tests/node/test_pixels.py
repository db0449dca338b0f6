"""Presets fit observations for which they were not written, and a flattened image is explained."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces

from tests.rl.rollouts import act_everywhere
from zpala.config.precedence import load_config
from zpala.config.toml_files import preset_names
from zpala.environments.spaces.storage_format import spec_of
from zpala.errors import ConfigError
from zpala.node.setup.build import check_parts, create_algorithm
from zpala.node.setup.ignored_settings import describe_flattened_images
from zpala.rl.learning.algorithm import learn_from
from zpala.rl.rollout import Rollout

SCREEN = spaces.Box(0, 255, (40, 50, 3), np.uint8)
VECTOR = spaces.Box(-1.0, 1.0, (2,))
DEPTH = spaces.Box(0.0, np.inf, (48, 64))
TABLE = spaces.Box(-np.inf, np.inf, (48, 64))
CHOICE = spaces.Discrete(3)
CAMERAS = spaces.Dict(left=SCREEN, right=SCREEN)
OWN_NETWORK = """
import torch
class Mine(torch.nn.Module):
    def __init__(self, shape):
        super().__init__()
    def forward(self, observations):
        return observations["left"].flatten(1)[:, :4]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("observation", "action"),
    [
        (SCREEN, VECTOR),
        (spaces.Dict(screen=SCREEN, ammunition=VECTOR), spaces.MultiBinary(3)),
        (CAMERAS, CHOICE),
        (spaces.Box(0.0, 1.0, (40, 40, 3, 2)), CHOICE),
        (spaces.Box(0, 255, (10, 12), np.uint8), CHOICE),
        (DEPTH, CHOICE),
    ],
    ids=["continuous actions", "screen and vector", "two cameras", "stacked floats", "small and grey", "depth"],
)
def test_pala_updates_its_convolutions(observation: spaces.Space[Any], action: spaces.Space[Any]) -> None:
    config = load_config(None, {"preset": "pala", "environment.id": "CarRacing-v3"})
    spec = spec_of("game", observation, action)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    rollout = Rollout(spec, 2, 2)
    rollout.observations.random_(2, generator=torch.Generator().manual_seed(0))
    rollout.rewards.fill_(100.0)
    rollout.valid.fill_(True)
    weights = [weight for name, weight in algorithm.network.named_parameters() if "convolution1.weight" in name]
    before = [weight.clone() for weight in weights]
    act_everywhere(algorithm, rollout)
    assert learn_from(algorithm, rollout, 1e-3, 0.0).finite
    assert weights
    assert not any(map(torch.equal, weights, before, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("preset", preset_names())
def test_no_preset_is_refused_over_its_network(preset: str) -> None:
    config = load_config(None, {"preset": preset, "environment.id": "CarRacing-v3"})
    action = VECTOR if config.algorithm.name == "sac" else CHOICE
    tiny = spaces.Box(0, 255, (10, 10, 3), np.uint8)
    for observation in (VECTOR, tiny, spaces.Dict(screen=tiny)):
        spec = spec_of("game", observation, action)
        has_convolutions = "_cnn" in check_parts(config, spec).describe()
        assert has_convolutions + len(describe_flattened_images(config, spec)) == spec.images


def test_the_users_own_settings_are_refused_if_they_cannot_apply() -> None:
    with pytest.raises(ConfigError, match="nature_cnn needs images"):
        check_parts(load_config(None, {"network.name": "nature_cnn"}), spec_of("game", VECTOR, CHOICE))
    with pytest.raises(ConfigError, match="ReshapeObservation"):
        check_parts(load_config(None, {"network.name": "nature_cnn"}), spec_of("game", TABLE, CHOICE))
    with pytest.raises(ConfigError, match="normalize_observations"):
        check_parts(load_config(None, {"network.normalize_observations": True}), spec_of("game", CAMERAS, CHOICE))


def test_only_the_users_normalisation_is_refused_for_an_own_network_with_parts(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(OWN_NETWORK)
    settings = {"environment.id": "CarRacing-v3", "network.name": f"{tmp_path}/mine.py:Mine"}
    spec = spec_of("game", spaces.Dict(left=SCREEN, speed=VECTOR), CHOICE)
    assert check_parts(load_config(None, {**settings, "preset": "pala"}), spec).inputs.normalizer is None
    with pytest.raises(ConfigError, match="normalize_observations"):
        check_parts(load_config(None, {**settings, "network.normalize_observations": True}), spec)


@pytest.mark.parametrize(
    ("observation", "network", "reason"),
    [
        (SCREEN, "mlp", "network.name is mlp"),
        (spaces.Box(0, 255, (7, 7, 3), np.uint8), "auto", "8 x 8"),
        (spaces.Dict(depth=TABLE, screen=SCREEN), "auto", "'depth'"),
        (DEPTH, "auto", None),
        (TABLE, "auto", '--wrapper "ReshapeObservation((1, 48, 64))"'),
        (SCREEN, "auto", None),
        (spaces.Box(-1.0, 1.0, (4, 17)), "auto", None),
    ],
)
def test_one_line_says_why_an_image_is_flattened(
    observation: spaces.Space[Any], network: str, reason: str | None
) -> None:
    config = load_config(None, {"network.name": network})
    lines = describe_flattened_images(config, spec_of("game", observation, CHOICE))
    assert [str(reason) in line for line in lines] == ([True] if reason else [])
