"""``Environments.set_args`` changes attributes of environments and wrappers at the next reset of each."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.make import make_environments
from zpala.rl.environments.stepping import Environments
from zpala.rl.rollout import Rollout

# Environment i ends its episodes after i + 2 steps; the observation is the level that the reset has seen.
CODE = """
import gymnasium
import numpy as np
from gymnasium.vector import AsyncVectorEnv, AutoresetMode, SyncVectorEnv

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

def sync_forwarding(num_envs):
    return SyncVectorEnv([forwarding] * num_envs)

def parallel_forwarding(num_envs):
    return AsyncVectorEnv([forwarding] * num_envs)

def sync(num_envs):
    return SyncVectorEnv([Levels] * num_envs)

def parallel(num_envs):
    return AsyncVectorEnv([Levels] * num_envs)
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "levels.py"
    path.write_text(CODE)
    return path


class Stepped:
    """Environments with the rollout that they write."""

    def __init__(self, name: str, **making: Any) -> None:
        self.environments: Environments = make_environments(name, 2, seeds=[0, 1], **making)
        self.rollout = Rollout(self.environments.spec, 1, 2)
        self.environments.reset(self.rollout.observation(0, 0, 2))
        self.ended: list[tuple[int, Any]] = []  # (environment, level that was set when the episode began)

    def levels(self) -> list[float]:
        """What the two environments show after one more step."""
        row = self.rollout.row(0, 0, 2)
        episodes = self.environments.step(np.zeros(2, np.int64), row)
        self.ended += [(episode.environment, episode.env_args.get("level")) for episode in episodes]
        return [float(observation[0]) for observation in row.next_observation]


@pytest.mark.parametrize("making", [{}, {"workers": 2}], ids=["plain", "workers"])
def test_each_environment_changes_at_its_own_next_reset(file: Path, making: dict[str, Any]) -> None:
    stepped = Stepped(f"{file}:Levels", **making)
    try:
        assert stepped.levels() == [1, 1]
        stepped.environments.set_args({"level": 5})
        assert stepped.levels() == [5, 1]
        assert stepped.levels() == [5, 5]
        with pytest.raises(UnsupportedEnvironment, match="has no attribute 'levl'"):
            stepped.environments.set_args({"levl": 5})
        with pytest.raises(UnsupportedEnvironment, match="has a method, not an attribute, 'step'"):
            stepped.environments.set_args({"step": 5})
        stepped.environments.set_args({})
        assert [stepped.levels() for _ in range(3)][-1] == [1, 1], "the first value again"
        assert stepped.ended == [(0, None), (1, None), (0, 5), (0, None), (1, 5)]
    finally:
        stepped.environments.close()


@pytest.mark.parametrize("factory", ["sync", "parallel"])
def test_environments_in_a_vector_environment_change_at_their_own_resets(file: Path, factory: str) -> None:
    stepped = Stepped(f"{file}:{factory}")
    try:
        stepped.environments.set_args({"level": 5})
        assert [stepped.levels() for _ in range(4)] == [[1, 1], [1, 1], [5, 1], [5, 5]]
        with pytest.raises(UnsupportedEnvironment, match="has no attribute 'levl'"):
            stepped.environments.set_args({"levl": 5})
    finally:
        stepped.environments.close()


def test_an_attribute_may_be_that_of_a_wrapper(file: Path) -> None:
    stepped = Stepped(f"{file}:Levels", wrappers=(f"{file}:Outer",))
    stepped.environments.set_args({"level": 5, "bonus": 10})
    assert [stepped.levels() for _ in range(3)] == [[1, 1], [15, 1], [5, 15]]


@pytest.mark.parametrize("factory", ["forwarding", "showing", "sync_forwarding"])
def test_a_wrapper_that_only_shows_an_attribute_is_passed_over(file: Path, factory: str) -> None:
    stepped = Stepped(f"{file}:{factory}")
    stepped.environments.set_args({"level": 5})
    assert [stepped.levels() for _ in range(4)][-1] == [5, 5]


@pytest.mark.parametrize(("factory", "name"), [("Adapter", "fixed"), ("Adapter", "of_simulator"), ("parallel_forwarding", "level")])
def test_an_attribute_that_would_not_change_is_refused(file: Path, factory: str, name: str) -> None:
    stepped = Stepped(f"{file}:{factory}")
    try:
        with pytest.raises(UnsupportedEnvironment, match=name):
            stepped.environments.set_args({name: 5})
    finally:
        stepped.environments.close()


def test_an_attribute_that_the_environment_has_changed_is_only_set_again_on_request(file: Path) -> None:
    stepped = Stepped(f"{file}:Once")
    seen = []
    for kept in ([], ["level"], []):
        stepped.environments.set_args({"level": 5}, kept)
        seen.append([stepped.levels() for _ in range(2)][-1][0])
    assert seen == [5, 1, 5]
