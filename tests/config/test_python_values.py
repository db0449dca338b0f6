"""Values of a Python program as settings."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.envs.classic_control import CartPoleEnv
from gymnasium.envs.registration import EnvSpec

from tests.environments.pools import environment_spec
from zpala import PPO, ConfigError
from zpala.config.precedence import load_config
from zpala.config.python_values import as_settings
from zpala.environments.adapters.atari_arguments import atari_protocol
from zpala.environments.adapters.create import create_simulator
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.settings import EnvironmentConfig
from zpala.system.user_code.imports import load


def cart_pole(**arguments: Any) -> CartPoleEnv:
    return CartPoleEnv(**arguments)


def test_values_of_numpy_and_pytorch_become_those_of_python() -> None:
    given = {
        "run.seed": np.int64(3),
        "algorithm.name": PPO,
        "algorithm.lr": (np.float64(0.5), torch.tensor(0.25)),
        "network.hidden_sizes": np.array([8, 4]),
        "environment.args": {
            np.str_("map"): {"file": Path("a/b"), "walls": [np.eye(2, dtype=bool)[0]], "open": np.True_}
        },
    }
    expected = {
        "run.seed": 3,
        "algorithm.name": "ppo",
        "algorithm.lr": [0.5, 0.25],
        "network.hidden_sizes": [8, 4],
        "environment.args": {"map": {"file": "a/b", "walls": [[True, False]], "open": True}},
    }
    assert repr(as_settings(given)) == repr(expected)


@pytest.mark.parametrize("value", [lambda: 1, {1, 2}, object()])
def test_other_objects_in_arguments_do_not_become_strings(value: object) -> None:
    with pytest.raises(ConfigError, match=r"^environment\.args\.rewards\[1\]: "):
        as_settings({"environment.args": {"rewards": [1, value]}})


def test_an_id_keeps_its_meaning_when_the_program_registers_it_again(tmp_path: Path) -> None:
    gymnasium.register("Again-v0", entry_point=cart_pole, max_episode_steps=3)
    name = str(as_settings({"environment.id": "Again-v0"})["environment.id"])
    del gymnasium.registry["Again-v0"]
    gymnasium.register("Again-v0", entry_point=cart_pole, max_episode_steps=9)
    env = create_simulator(EnvironmentConfig(id=name), Instance(0, tmp_path)).env
    assert env.get_wrapper_attr("_max_episode_steps") == 3
    assert gymnasium.registry.pop("Again-v0").max_episode_steps == 9


def test_an_id_that_the_program_has_registered_works_without_the_program() -> None:
    gymnasium.register("Own-v0", entry_point=lambda **arguments: CartPoleEnv())
    config = load_config(None, as_settings({"environment.id": "Own-v0"}))
    del gymnasium.registry["Own-v0"]
    assert environment_spec(config.environment.id).observation_shape == (4,)
    del gymnasium.registry["Own-v0"]


SHORT_POLE = {"entry_point": "gymnasium.envs.classic_control:CartPoleEnv", "max_episode_steps": 5}
FACTORY = "import gymnasium\ndef make(id='CartPole-v1'):\n    return gymnasium.make(id)\n"


@contextmanager
def registered(env_id: str, **fields: Any) -> Iterator[None]:
    """Outside the block, this process has the registry of a node."""
    with mock.patch.dict(gymnasium.registry, {env_id: EnvSpec(env_id, **fields)}):
        yield


@pytest.mark.parametrize(
    ("env_id", "env", "args"),
    [
        ("ShortPole-v0", "ShortPole-v0", {}),
        ("CartPole-v1", "CartPole-v1", {}),
        pytest.param("CartPole-v1", "gymnasium:CartPole-v1", {}, marks=pytest.mark.slow),
        pytest.param("CartPole-v1", "{folder}/factory.py:make", {}, marks=pytest.mark.slow),
        pytest.param("ShortPole-v0", "{folder}/factory.py:make", {"id": "ShortPole-v0"}, marks=pytest.mark.slow),
    ],
)
def test_a_node_gets_the_variant_that_the_program_has_registered(env_id, env, args, tmp_path):
    (tmp_path / "factory.py").write_text(FACTORY)
    with registered(env_id, **SHORT_POLE):
        name = as_settings({"environment.id": env.format(folder=tmp_path), "environment.args": args})["environment.id"]
    with mock.patch.dict(gymnasium.registry):
        simulator = create_simulator(EnvironmentConfig(id=str(name), args=args), Instance(0, tmp_path))
    assert simulator.env.get_wrapper_attr("_max_episode_steps") == 5


def test_a_variant_of_an_atari_game_is_an_atari_game():
    arguments = {"game": "pong", "repeat_action_probability": 0.5}
    with registered("StickyPong-v0", entry_point="ale_py.env:AtariEnv", kwargs=arguments):
        settings = as_settings({"environment.id": "StickyPong-v0"})
    with mock.patch.dict(gymnasium.registry):
        config = load_config(None, settings)
        assert (config.preset, atari_protocol(config.environment)) == ("pala", "sticky actions (0.5)")


@pytest.mark.slow
def test_an_environment_that_a_node_can_register_itself_keeps_its_name(tmp_path):
    (tmp_path / "self_registering.py").write_text(f"{FACTORY}gymnasium.register('Maze-v0', make)")
    with mock.patch.dict(gymnasium.registry):
        load(f"{tmp_path}/self_registering.py:make")
        for name in ("CartPole-v1", "ALE/Pong-v5", f"{tmp_path}/self_registering.py:make"):
            assert as_settings({"environment.id": name}) == {"environment.id": name}


def test_a_list_that_contains_itself_is_refused():
    grid: list[object] = []
    grid.append(grid)
    with pytest.raises(ConfigError, match=r"^environment\.args: .* more than 50 levels"):
        as_settings({"environment.args": {"grid": grid}})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Shelf/Pole-v0", "{folder}/shelf_factory.py:make"])
def test_an_environment_keeps_its_name_after_the_program_has_created_it(name, tmp_path, monkeypatch):
    """Otherwise the seeds of a script that plays each trained agent would count as different experiments."""
    (tmp_path / "shelf_of_poles.py").write_text(
        f"import gymnasium\ngymnasium.register('Shelf/Pole-v0', **{SHORT_POLE})\ndef register(): pass\n"
    )
    (tmp_path / "shelf_factory.py").write_text(
        "import gymnasium\ndef make():\n    import shelf_of_poles\n    return gymnasium.make('Shelf/Pole-v0')\n"
    )
    (metadata := tmp_path / "shelf-1.0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: shelf\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[gymnasium.envs]\nShelf = shelf_of_poles:register\n")
    monkeypatch.syspath_prepend(tmp_path)
    name = name.format(folder=tmp_path)
    with mock.patch.dict(gymnasium.registry):
        create_simulator(EnvironmentConfig(id=name), Instance(0, tmp_path))
        settings = as_settings({"environment.id": name})
    del sys.modules["shelf_of_poles"]
    assert settings == {"environment.id": name}
