"""``environment.max_episode_steps`` limits the episodes of every kind of environment."""

from collections.abc import Iterator
from typing import Any

import gymnasium
import pytest
from gymnasium.vector import AutoresetMode, SyncVectorEnv

from tests.environments.pools import environment_spec, started
from tests.environments.test_make import play
from tests.rl.scripted import Game, ScriptedEnv
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.errors import UnsupportedEnvironment

LIMITED = "tests.environments.test_episode_ends:make_limited"


def make_long() -> ScriptedEnv:
    return ScriptedEnv(0, [Game(1000, True, False)])


def make_short() -> ScriptedEnv:
    return ScriptedEnv(0, [Game(2, True, False)])


def make_vector(num_envs: int) -> SyncVectorEnv:
    return SyncVectorEnv([make_long for _ in range(num_envs)])


def make_limited(num_envs: int, max_episode_steps: int = 9) -> SyncVectorEnv:
    def make() -> gymnasium.Env[Any, Any]:
        return gymnasium.wrappers.TimeLimit(make_long(), max_episode_steps)

    return SyncVectorEnv([make for _ in range(num_envs)], autoreset_mode=AutoresetMode.NEXT_STEP)


def lengths(pool: EnvironmentPool, steps: int) -> list[int]:
    _, ended = play(pool, steps)
    return [episode.length for games in ended for episode in games]


@pytest.mark.parametrize(
    ("env_id", "expected"),
    [
        ("CartPole-v1", [5, 5]),  # Gymnasium's native vector environment
        ("MountainCar-v0", [5, 5]),  # plain ones, one after the other
        ("tests.environments.test_episode_ends:make_long", [5, 5]),
        ("tests.environments.test_episode_ends:make_short", [2] * 10),  # its own end comes first
        (LIMITED, [5, 5]),
    ],
)
def test_any_environment_can_have_a_time_limit(env_id: str, expected: list[int]) -> None:
    pool = started(env_id, 2, seeds=[1, 2], max_episode_steps=5)
    assert lengths(pool, 11)[: len(expected)] == expected


def test_a_longer_limit_takes_the_place_of_the_registered_one() -> None:
    assert lengths(started("MountainCar-v0", 1, seeds=[1]), 450) == [200, 200]
    assert lengths(started("MountainCar-v0", 1, seeds=[1], max_episode_steps=220), 450) == [220, 220]


@pytest.fixture
def native_without_limit() -> Iterator[str]:
    name = "NativeWithoutLimit-v0"
    gymnasium.register(
        name,
        entry_point="tests.environments.test_episode_ends:make_long",
        vector_entry_point="tests.environments.test_episode_ends:make_vector",
    )
    yield name
    del gymnasium.registry[name]


def test_a_native_vector_environment_that_knows_no_limit_is_replaced_by_plain_ones(native_without_limit: str) -> None:
    assert lengths(started(native_without_limit, 1, seeds=[1]), 20) == []
    assert lengths(started(native_without_limit, 1, seeds=[1], max_episode_steps=6), 20) == [6, 6, 6]


def test_nodes_agree_on_the_limit_however_it_is_given() -> None:
    limited = environment_spec("CartPole-v1", max_episode_steps=7).config_fingerprint()
    assert limited == environment_spec("CartPole-v1", args={"max_episode_steps": 7}).config_fingerprint()
    assert limited != environment_spec("CartPole-v1", max_episode_steps=8).config_fingerprint()


def test_other_environments_have_no_lives() -> None:
    with pytest.raises(UnsupportedEnvironment, match="life_loss works only for Atari"):
        started("CartPole-v1", 1, seeds=[1], life_loss=True)
