"""``environment.wrappers``: read from text, applied in order, and left out of reported returns."""

from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium.wrappers import FrameStackObservation

from tests.environments.pools import environment_spec, started
from tests.environments.test_make import play, random_policy
from zpala.environments.wrapping.wrappers import parse_wrapper
from zpala.errors import ConfigError


class Twice(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Repeats every action, and its own steps in a reset are part of no episode."""

    def reset(self, **kwargs: Any) -> Any:
        self.env.reset(**kwargs)
        return self.env.step(1)[0], {}

    def step(self, action: Any) -> Any:
        _, first, terminated, truncated, _ = returned = self.env.step(action)
        if terminated or truncated:
            return returned
        observation, second, *rest = self.env.step(action)
        return observation, 100 * (float(first) + float(second)), *rest


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("FrameStack", "Did you mean FrameStackObservation"),
        ("ClipReward(max_reward=__import__('os').getpid())", "can't read"),
    ],
)
def test_invalid_names_are_rejected(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        parse_wrapper(text)


def test_an_error_of_a_wrapper_names_it() -> None:
    with pytest.raises(ConfigError, match=r"wrapper FrameStackObservation\(stack=3\): TypeError") as raised:
        environment_spec("Acrobot-v1", wrappers=["FrameStackObservation(stack=3)"])
    assert "--env-arg" not in str(raised.value)


def test_frames_are_stacked_as_by_hand() -> None:
    pool = started("Acrobot-v1", 1, seeds=[5], wrappers=["FrameStackObservation(stack_size=3)"])
    rollout, _ = play(pool, 20, random_policy(pool.format.spec.actions))
    env = FrameStackObservation(gymnasium.make("Acrobot-v1"), 3)
    seen = [env.reset(seed=5)[0], *(env.step(int(action))[0] for action in rollout.actions[:, 0])]
    assert np.array_equal(rollout.observations[:, 0].numpy(), np.stack(seen))


def test_reported_returns_are_those_of_the_environment_itself() -> None:
    """CartPole pays 1 per step, and its own time limit ends an episode of 9 steps."""
    pool = started(
        "CartPole-v1",
        2,
        seeds=[1, 2],
        args={"max_episode_steps": 9},
        wrappers=["ClipReward(max_reward=0.5)", f"{__name__}:Twice"],
    )
    rollout, ended = play(pool, 40, random_policy(pool.format.spec.actions))
    episodes = [episode for each in ended for episode in each]
    assert episodes
    assert set(rollout.rewards.flatten().tolist()) == {0.5, 100.0}
    assert all(episode.return_ in (2 * episode.length, 2 * episode.length - 1) for episode in episodes)


class TwoRewards(gymnasium.Wrapper[Any, Any, Any, Any]):
    def __init__(self) -> None:
        super().__init__(gymnasium.make("CartPole-v1", max_episode_steps=9))

    def step(self, action: Any) -> Any:
        observation, reward, *rest = self.env.step(action)
        return observation, np.array([reward, -0.5]), *rest


class Sum(gymnasium.Wrapper[Any, Any, Any, Any]):
    def step(self, action: Any) -> Any:
        observation, reward, *rest = self.env.step(action)
        return observation, float(np.asarray(reward).sum()), *rest


def test_a_wrapper_makes_one_reward_of_several() -> None:
    pool = started(f"{__name__}:TwoRewards", 1, seeds=[1], wrappers=[f"{__name__}:Sum"])
    _, ended = play(pool, 20, random_policy(pool.format.spec.actions))
    assert [episode.return_ for each in ended for episode in each] == [4.5, 4.5]


class Bottomless(TwoRewards):
    def step(self, action: Any) -> Any:
        observation, _, *rest = self.env.step(action)
        return observation, -np.inf, *rest


def test_returns_are_finite_where_a_wrapper_limits_infinite_rewards() -> None:
    pool = started(f"{__name__}:Bottomless", 1, seeds=[1], wrappers=["ClipReward(-1, 1)"])
    _, ended = play(pool, 20, random_policy(pool.format.spec.actions))
    assert [episode.return_ for each in ended for episode in each] == [-9.0, -9.0]


def test_wrappers_are_agreed_on_without_folders() -> None:
    one, other = (
        environment_spec("Acrobot-v1", wrappers=[text]).config_fingerprint()
        for text in ("ClipReward( 0,1 )", "ClipReward(0, 1)")
    )
    assert one == other
    assert one != environment_spec("Acrobot-v1").config_fingerprint()
