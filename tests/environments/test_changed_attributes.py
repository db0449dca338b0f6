"""``EnvironmentPool.set_args`` changes attributes of environments and wrappers at the next reset of each."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.environments.pools import started
from zpala.environments.stepping.pool import PoolOptions
from zpala.environments.wrapping.attribute_overrides import AttributeOverride
from zpala.errors import UnsupportedEnvironment

# Environment i ends its episodes after i + 2 steps; the observation is the level that the reset has seen.
CODE = """
import gymnasium
import numpy as np
from gymnasium.vector import SyncVectorEnv

class Levels(gymnasium.Env):
    observation_space, action_space = gymnasium.spaces.Box(-99, 99, (2,)), gymnasium.spaces.Discrete(2)

    def __init__(self):
        self.level = 1

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        if seed is not None:
            self.length = seed + 2
        self.used, self.steps = self.level, 0
        return np.array([self.used, 0], np.float32), {}

    def step(self, action):
        self.steps += 1
        return np.array([self.used, self.steps], np.float32), 1.0, self.steps == self.length, False, {}

class Outer(gymnasium.Wrapper):
    bonus = 0

    def reset(self, **given):
        observation, info = self.env.reset(**given)
        return observation + np.float32([self.bonus, 0]), info

class Forwarding(gymnasium.Wrapper):
    def __getattr__(self, name):
        return getattr(self.env, name)

class Showing(gymnasium.Wrapper):
    level = property(lambda self: self.env.level)

class Adapter(Levels):
    fixed = property(lambda self: 1)

    def __getattr__(self, name):
        if name != "of_simulator":
            raise AttributeError(name)
        return 1

class Once(Levels):
    def reset(self, **given):
        returned = super().reset(**given)
        self.level = 1
        return returned

def forwarding():
    return Forwarding(Levels())

def showing():
    return Showing(Levels())

class Together(SyncVectorEnv):
    level = 1

    def __init__(self, num_envs):
        super().__init__([Levels] * num_envs)

    def step(self, actions):
        observations, *others = super().step(actions)
        return np.full_like(observations, self.level), *others
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "levels.py"
    path.write_text(CODE)
    return path


class Stepped:
    """Two environments, and the episodes that they have ended."""

    def __init__(self, name: str, **settings: Any) -> None:
        self.pool = started(name, 2, options=PoolOptions(strict=True), **settings)
        self.ended: list[tuple[int, Any]] = []  # (environment, level that was set when the episode began)

    def set(self, calls: int = 1, **values: Any) -> None:
        self.pool.set_args({name: AttributeOverride(value, calls) for name, value in values.items()})

    def levels(self) -> list[float]:
        """Returns the levels that the two environments show after one more step."""
        episodes = self.pool.step(np.zeros(2, np.int64))
        self.ended += [(episode.environment, episode.env_args.get("level")) for episode in episodes]
        return [float(observation[0]) for observation in self.pool.row.next_observation]


@pytest.mark.parametrize("workers", [0, 2])
def test_each_environment_changes_at_its_own_next_reset(file: Path, workers: int) -> None:
    stepped = Stepped(f"{file}:Levels", workers=workers)
    assert stepped.levels() == [1, 1]
    stepped.set(level=5)
    assert stepped.levels() == [5, 1]
    assert stepped.levels() == [5, 5]
    stepped.set()
    assert [stepped.levels() for _ in range(3)][-1] == [1, 1], "the first value again"
    assert stepped.ended == [(0, None), (1, None), (0, 5), (0, None), (1, 5)]


def test_a_vector_environment_changes_at_once(file: Path) -> None:
    stepped = Stepped(f"{file}:Together")
    assert stepped.levels() == [1, 1]
    stepped.set(level=5)
    assert stepped.levels() == [5, 5]


def test_an_attribute_may_be_that_of_a_wrapper(file: Path) -> None:
    stepped = Stepped(f"{file}:Levels", wrappers=(f"{file}:Outer",))
    stepped.set(level=5, bonus=10)
    assert [stepped.levels() for _ in range(3)] == [[1, 1], [15, 1], [5, 15]]


@pytest.mark.parametrize("factory", ["forwarding", "showing"])
def test_a_wrapper_that_only_shows_an_attribute_is_passed_over(file: Path, factory: str) -> None:
    stepped = Stepped(f"{file}:{factory}")
    stepped.set(level=5)
    assert [stepped.levels() for _ in range(4)][-1] == [5, 5]


@pytest.mark.parametrize("name", ["levl", "step", "fixed", "of_simulator"])
def test_an_attribute_that_would_not_change_is_refused(file: Path, name: str) -> None:
    with pytest.raises(UnsupportedEnvironment, match=f"has no attribute '{name}' that can be set"):
        Stepped(f"{file}:Adapter").pool.set_args({name: AttributeOverride(5, 1)})


def test_an_attribute_that_the_environment_has_changed_is_only_set_again_on_request(file: Path) -> None:
    stepped = Stepped(f"{file}:Once")
    seen = []
    for calls in (1, 1, 2):
        stepped.set(calls, level=5)
        seen.append([stepped.levels() for _ in range(2)][-1][0])
    assert seen == [5, 1, 5]
