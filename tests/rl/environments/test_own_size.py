"""Vector environments that decide their size themselves."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import gymnasium
import numpy as np
import pytest
import supersuit
from gymnasium.vector import AutoresetMode

from tests.rl.parallel_environments import Scripted
from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.crashes import CrashMonitor
from zpala.rl.environments.make import environment_spec, make_environments
from zpala.rl.rollout import Rollout


def four_in_each(num_envs: int, **args: Any) -> Any:
    return gymnasium.make_vec("CartPole-v1", 4 * num_envs, vectorization_mode="sync", **args)


def only_three(num_envs: int) -> Any:
    assert num_envs == 3
    return gymnasium.make_vec("CartPole-v1", 3)


def always_five(render_mode: str | None = None) -> Any:
    vector_kwargs = {"autoreset_mode": AutoresetMode.SAME_STEP}
    return gymnasium.make_vec("CartPole-v1", 5, vectorization_mode="sync", vector_kwargs=vector_kwargs, render_mode=render_mode)


def concatenated(num_envs: int, masks: str = "", render_mode: str | None = None) -> Any:
    env = Scripted({"a": "+++C", "b": "+++C"}, masks, render_mode)
    return supersuit.concat_vec_envs_v1(supersuit.pettingzoo_env_to_vec_env_v1(env), num_envs)


@pytest.mark.parametrize(("factory", "size"), [("four_in_each", 12), ("only_three", 3), ("always_five", 5), ("concatenated", 6)])
def test_all_its_environments_are_stepped(factory: str, size: int) -> None:
    env_id = f"{__name__}:{factory}"
    spec = environment_spec(env_id, node_envs=3)
    assert spec.node_columns(3) == size
    with closing(make_environments(env_id, 3, seeds=[1, 2, 3], node_envs=3, monitor=CrashMonitor(size, None))) as environments:
        rollout = Rollout(spec, 1, size)
        environments.reset(rollout.observation(0, 0, size))
        episodes = [episode for _ in range(15) for episode in environments.step(np.zeros(size, np.int64), rollout.row(0, 0, size))]
    assert {episode.environment for episode in episodes} == set(range(size))


def test_supersuit_gives_final_observations_and_metrics() -> None:
    with closing(make_environments(f"{__name__}:concatenated", 1, seeds=[1])) as environments:
        rollout = Rollout(environments.spec, 3, 2)
        environments.reset(rollout.observation(0, 0, 2))
        episodes = [episode for t in range(3) for episode in environments.step(rollout.action(t, 0, 2), rollout.row(t, 0, 2))]
    assert rollout.final_observations[2].tolist() == [[0, 3], [1, 3]]
    assert rollout.observations[3].tolist() == [[0, 0], [1, 0]]
    assert [(episode.return_, episode.metrics) for episode in episodes] == [(6, {"env/left_at": 3}), (36, {"env/left_at": 3})]


@pytest.mark.parametrize("options", [{"workers": 2}, {"wrappers": ["NormalizeReward"]}, {"max_episode_steps": 5}])
def test_settings_for_single_environments_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(UnsupportedEnvironment, match=f"environment.{next(iter(options))} can't be used"):
        environment_spec(f"{__name__}:always_five", **options)
