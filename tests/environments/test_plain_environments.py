"""Environments with unusual return values are stored correctly, or rejected with a fix."""

import math
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AsyncVectorEnv, AutoresetMode, SyncVectorEnv, VectorEnv

from tests.environments.pools import started
from tests.environments.test_make import play
from zpala.environments.stepping.pool import PoolOptions
from zpala.errors import EnvironmentFailed, UnsupportedEnvironment
from zpala.rl.rollout import Rollout

SHARED = gymnasium.make("CartPole-v1")


class Clock(gymnasium.Env[Any, Any]):
    """Shows its time in one reused array, and is cut off after 3 steps. ``answers`` replace a step's results."""

    observation_space: spaces.Space[Any] = spaces.Box(0.0, 9.0, (1,), np.float32)
    action_space = spaces.Discrete(2)

    def __init__(self, parts: bool = False, answers: dict[str, Any] | None = None) -> None:
        self._time = np.zeros(1, np.float32)
        self._seen: Any = self._time
        self._answers = answers or {}
        if parts:
            self.observation_space = spaces.Dict(time=self.observation_space)
            self._seen = {"time": self._time}

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        self._time[:] = 0
        return self._seen, {}

    def step(self, action: Any) -> Any:
        self._time += 1
        now = int(self._time[0])
        given = {"reward": 0.5, "terminated": False, "truncated": now == 3, "info": {}, **self._answers}
        return self._seen, *given.values()


class OneArray(VectorEnv[Any, Any, Any]):
    """Two clocks in one array, which every step returns again; NEXT_STEP."""

    metadata = {"autoreset_mode": AutoresetMode.NEXT_STEP}  # noqa: RUF012
    single_observation_space = Clock.observation_space
    single_action_space = Clock.action_space

    def __init__(self, num_envs: int) -> None:
        self.num_envs, self._time = num_envs, np.zeros((num_envs, 1), np.float32)

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        self._time[:] = 0
        return self._time, {}

    def step(self, actions: Any) -> Any:
        self._time[:] = (self._time + 1) % 4
        return self._time, np.full(self.num_envs, 0.5), np.zeros(self.num_envs, bool), self._time[:, 0] == 3, {}


def in_processes(num_envs: int) -> AsyncVectorEnv:
    return AsyncVectorEnv([Clock for _ in range(num_envs)], context="fork")


def shared() -> gymnasium.Env[Any, Any]:
    return SHARED


def shared_inside() -> gymnasium.Env[Any, Any]:
    return gymnasium.wrappers.TimeLimit(SHARED.unwrapped, 7)


def shared_in_a_loop(num_envs: int) -> SyncVectorEnv:
    return SyncVectorEnv([shared_inside] * num_envs)


class Old(Clock):
    def reset(self) -> Any:  # type: ignore[override]
        return self._seen


def stepped(name: str, steps: int, num_envs: int = 2, **args: Any) -> Rollout:
    return play(started(f"{__name__}:{name}", num_envs, options=PoolOptions(strict=True), args=args), steps)[0]


@pytest.mark.parametrize("name", ["Clock", "OneArray", "in_processes"])
def test_an_array_that_is_written_to_again_was_copied(name: str) -> None:
    rollout = stepped(name, 4)
    same_step = name == "Clock"
    assert rollout.observations[..., 0].T.tolist() == [[0, 1, 2, 0 if same_step else 3, 1 if same_step else 0]] * 2
    assert rollout.truncated.nonzero().tolist() == [[2, 0], [2, 1]]
    assert rollout.final_observations[2].tolist() == [[3.0], [3.0]]


def test_a_part_that_is_written_to_again_was_copied() -> None:
    final = stepped("Clock", 3, parts=True).final_observations[2]
    assert final[:, :4].contiguous().view(torch.float32).tolist() == [[3.0], [3.0]]


@pytest.mark.parametrize("actors", [1, 2])
@pytest.mark.parametrize("name", ["shared", "shared_inside"])
def test_one_object_for_several_environments_is_rejected(name: str, actors: int) -> None:
    with pytest.raises(UnsupportedEnvironment, match=r"the same .* object.* Create a new object in every call"):
        started(f"{__name__}:{name}", 2, options=PoolOptions(actors=actors))


def test_one_object_may_serve_one_pool_after_the_other() -> None:
    for _ in range(2):
        assert started(f"{__name__}:shared", 1).close()


@pytest.mark.parametrize(
    "reward",
    [
        1,
        True,
        np.float16(1),
        np.int64(1),
        np.array(1.0),
        np.array([1.0]),
        torch.tensor(1.0),
        torch.tensor([[1]]),
        [1.0],
    ],
    ids=repr,
)
def test_a_reward_is_one_number_of_any_type(reward: Any) -> None:
    assert stepped("Clock", 2, answers={"reward": reward}).rewards.tolist() == [[1.0, 1.0]] * 2


@pytest.mark.parametrize(
    ("answers", "error", "words"),
    [
        ({"reward": math.nan}, EnvironmentFailed, "env_step 1: the reward is nan, which is not a finite number"),
        ({"reward": np.float64(-np.inf)}, EnvironmentFailed, "the reward is -inf, which is not a finite number"),
        ({"reward": 1e300}, EnvironmentFailed, "the reward is 1e\\+300, which is not a finite number"),
        (
            {"reward": None},
            UnsupportedEnvironment,
            "env_step 1: the step returned the reward None, which is not a single number",
        ),
        ({"reward": np.ones(2)}, UnsupportedEnvironment, "not a single number"),
        (
            {"more": 1},
            UnsupportedEnvironment,
            r"the step returned a tuple of 6, not Gymnasium's 5 values \(observation, reward, ",
        ),
    ],
)
def test_the_error_for_unusable_numbers_names_environment_step_and_value(
    answers: Any, error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=rf"environment 0 \({__name__}:Clock\), .*{words}"):
        stepped("Clock", 1, answers=answers)


def test_one_object_inside_a_vector_environment_is_rejected() -> None:
    with pytest.raises(UnsupportedEnvironment, match=r"the same .* object"):
        started(f"{__name__}:shared_in_a_loop", 2)


def test_an_older_reset_is_named() -> None:
    with pytest.raises(
        UnsupportedEnvironment, match=r"the first reset: Old\.reset\(\) got an unexpected keyword argument 'seed'"
    ):
        stepped("Old", 1)


class Diverging(Clock):
    """Its observation is NaN after two steps; ``ends``: that terminates the game."""

    def __init__(self, ends: bool) -> None:
        super().__init__()
        self._ends = ends

    def step(self, action: Any) -> Any:
        observation, *_ = super().step(action)
        broken = bool(observation[0] == 2)
        return np.array([np.nan]) if broken else observation, 1.0, broken and self._ends, False, {}


def diverging(num_envs: int, ends: bool) -> AsyncVectorEnv:
    return AsyncVectorEnv([lambda: Diverging(ends)] * num_envs, context="fork")


@pytest.mark.parametrize("name", ["Diverging", "diverging"])
def test_an_observation_may_be_nan_only_where_the_game_terminates(name: str) -> None:
    assert stepped(name, 3, ends=True).final_observations[1].tolist() == [[0.0], [0.0]]
    with pytest.raises(
        EnvironmentFailed, match="env_step 2: the observation has the value nan, which is not a finite number"
    ):
        stepped(name, 3, ends=False)


class Sloppy(Clock):
    def __init__(self, space: spaces.Space[Any], observation: Any) -> None:
        super().__init__()
        self.observation_space, self._seen = space, observation


@pytest.mark.parametrize(
    ("space", "observation", "words"),
    [
        (
            spaces.Box(0, 255, (8, 8, 3), np.uint8),
            np.full((8, 8, 3), 0.5),
            "has the value 0.5 .float64., its space says uint8",
        ),
        (
            spaces.Box(0, 255, (8, 8, 3), np.uint8),
            np.zeros((3, 8, 8), np.uint8),
            r"has the shape \(3, 8, 8\), its space says \(8, 8, 3\)",
        ),
        (spaces.Box(-1.0, 1.0, (3,)), np.zeros(1), r"has the shape \(1,\), its space says \(3,\)"),
        (spaces.Dict(a=spaces.Discrete(2)), {"b": 1}, "it has the part 'a'"),
    ],
)
def test_an_observation_that_is_not_of_its_space_is_rejected(
    space: spaces.Space[Any], observation: Any, words: str
) -> None:
    with pytest.raises(UnsupportedEnvironment, match=f"the first reset: the observation .*{words}"):
        stepped("Sloppy", 1, space=space, observation=observation)


def test_a_dict_may_have_numbers_as_its_keys() -> None:
    stepped("Sloppy", 1, space=spaces.Dict({0: spaces.Discrete(2), 1: spaces.Discrete(2)}), observation={0: 1, 1: 0})  # type: ignore[dict-item]
