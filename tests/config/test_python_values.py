"""Values of a Python program as settings."""

from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.envs.classic_control import CartPoleEnv

from tests.environments.pools import environment_spec
from zpala import PPO, ConfigError
from zpala.config.precedence import load_config
from zpala.config.python_values import as_settings
from zpala.environments.adapters.create import create_simulator
from zpala.environments.adapters.instance_identity import Instance
from zpala.environments.settings import EnvironmentConfig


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
