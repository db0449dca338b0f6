"""A factory of a vector environment must take ``num_envs`` and obey it."""

from typing import Any

import gymnasium
import pytest

from tests.environments.pools import started
from zpala.errors import UnsupportedEnvironment


def four_in_each(num_envs: int) -> Any:
    return gymnasium.make_vec("CartPole-v1", 4 * num_envs, vectorization_mode="sync")


def always_five() -> Any:
    return gymnasium.make_vec("CartPole-v1", 5, vectorization_mode="sync")


def no_vector(num_envs: int) -> Any:
    return gymnasium.make("CartPole-v1")


@pytest.mark.parametrize(
    ("factory", "text"),
    [
        ("four_in_each", "for num_envs=3, the factory returned 12 environments"),
        ("always_five", "has no parameter num_envs"),
        ("no_vector", "must return a gymnasium.vector.VectorEnv"),
    ],
)
def test_a_factory_that_decides_the_size_is_refused(factory: str, text: str) -> None:
    with pytest.raises(UnsupportedEnvironment, match=text):
        started(f"{__name__}:{factory}", 3)


@pytest.mark.parametrize("settings", [{"workers": 2}, {"wrappers": ["NormalizeReward"]}])
def test_settings_for_single_environments_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(UnsupportedEnvironment, match=f"environment.{next(iter(settings))} can't be used"):
        started(f"{__name__}:four_in_each", 2, **settings)
