"""``environment.action_memory``: training and a loaded policy see the same averages of past actions."""

from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest

import zpala
from tests.environments.pools import started
from tests.results.test_evaluate import save
from tests.results.weights import varying_parameters
from zpala.config.precedence import load_config


def averages(actions: list[Any]) -> Any:
    """Sums the weighted actions of an episode, without a recursion."""
    ages = np.arange(len(actions))[::-1]
    return np.concatenate([(1 - 1 / constant) ** ages / constant @ np.array(actions) for constant in (4, 16)])


@pytest.mark.parametrize(
    ("env_id", "settings", "features"),
    [
        ("Pendulum-v1", {"max_episode_steps": 7}, lambda action: action.clip(-2, 2) / 2),
        ("CartPole-v1", {}, lambda action: np.eye(2)[action]),  # Its vector environment has steps that only reset.
        ("tests.rl.parallel_environments:Scripted", {}, lambda action: np.eye(3)[action]),
    ],
    ids=["single", "vector", "agents"],
)
def test_each_observation_has_the_averages_of_its_episode(env_id: str, settings: dict[str, Any], features: Any) -> None:
    pool = started(env_id, 2, action_memory=True, **settings)
    row = pool.row
    episodes: list[list[Any]] = [[] for _ in row.valid]
    generator = np.random.default_rng(0)
    ends = 0
    for _ in range(60):
        actions = pool.format.spec.actions.sample(generator, len(episodes))
        if env_id == "Pendulum-v1":
            actions *= 2  # The simulator gets some of these clipped.
        pool.step(actions)
        following = pool.format.past_actions(row.next_observation)
        for column, episode in enumerate(episodes):
            if row.valid[column]:
                episode.append(features(actions[column]))
            if row.terminated[column] or row.truncated[column]:
                final = pool.format.past_actions(row.final_observation)[column]
                np.testing.assert_allclose(final, averages(episode), atol=1e-6)
                episode.clear()
                ends += 1
            np.testing.assert_allclose(following[column], averages(episode) if episode else 0.0, atol=1e-6)
    assert ends >= 4


class Delayed(gymnasium.Env[Any, Any]):
    """Every episode is the same, and its return depends on each action."""

    observation_space = gymnasium.spaces.Box(-1.0, 1.0, (1,), np.float32)
    action_space = gymnasium.spaces.Box(10.0, 30.0, (2,), np.float32)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        self._steps = 0
        return np.ones(1, np.float32), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self._steps += 1
        reward = float(action[0] * self._steps - action[1])
        action[:] = 0.0  # Some simulators write into their action.
        return np.ones(1, np.float32), reward, False, self._steps == 9, {}


def test_a_loaded_policy_acts_as_in_an_evaluation(tmp_path: Path) -> None:
    settings = {"environment.id": f"{__name__}:Delayed", "environment.action_memory": True, "environment.num_envs": 2}
    config = load_config(None, {**settings, "algorithm.name": "sac", "environment.workers": 0})
    save(tmp_path, "n0", config, varying_parameters(config))
    score = zpala.evaluate(tmp_path, episodes=4).scores[0]
    policy = zpala.load_policy(tmp_path)
    env = Delayed()
    for _ in range(2):
        policy.reset()
        observation, _ = env.reset()
        actions = [policy(observation) for _ in range(9)]
        assert np.ptp(actions, axis=0).min() > 1e-3, "only the memory can change the actions"
        assert sum(env.step(action)[1] for action in actions) == pytest.approx(score.mean)
    assert score.std == pytest.approx(0.0, abs=1e-3)
