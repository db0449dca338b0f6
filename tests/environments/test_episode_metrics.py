"""Numbers in ``info`` at the end of an episode are metrics, from every kind of environment."""

import logging
import math
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium.vector import AutoresetMode, SyncVectorEnv, VectorEnv
from gymnasium.wrappers.vector import RecordEpisodeStatistics

from tests.environments.pools import started
from tests.rl.scripted import Game, ScriptedEnv
from zpala.environments.adapters.episode_metrics import NAMES_MAX, MetricFilter, metric_means, metrics_of
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool

HERE = "tests.environments.test_episode_metrics"


class Reporting(ScriptedEnv):
    """Has episodes of 3 and 2 steps. It reports the step every time, and success at the end of the shorter ones."""

    def __init__(self) -> None:
        super().__init__(0, [Game(3, True, False), Game(2, False, True)])
        self._info: dict[str, Any] = {}

    def reset(self, **options: Any) -> Any:
        self._info.clear()
        self._info["at"] = -1.0
        return super().reset(**options)[0], self._info

    def step(self, action: Any) -> Any:
        *returned, _ = super().step(action)
        self._info["at"] = float(self._step)
        if returned[3]:
            self._info["is_success"] = True
        return *returned, self._info


def make_vector(num_envs: int, mode: str, wrapped: bool = False) -> VectorEnv[Any, Any, Any]:
    env = SyncVectorEnv([Reporting] * num_envs, autoreset_mode=AutoresetMode(mode), observation_mode="different")
    return RecordEpisodeStatistics(env) if wrapped else env


def episodes(pool: EnvironmentPool) -> list[Episode]:
    return [episode for _ in range(8) for episode in pool.step(np.zeros(2, np.int64))]


@pytest.mark.parametrize(
    ("factory", "options"),
    [
        ("Reporting", {}),
        ("Reporting", {"workers": 2}),
        ("make_vector", {"args": {"mode": "NextStep"}}),
        ("make_vector", {"args": {"mode": "SameStep"}}),
        ("make_vector", {"args": {"mode": "NextStep", "wrapped": True}}),
    ],
)
def test_every_kind_of_environment_reports_the_last_info_of_an_episode(factory: str, options: Any) -> None:
    found = episodes(started(f"{HERE}:{factory}", 2, seeds=[1, 2], **options))
    assert len(found) >= 4
    assert [episode.metrics for episode in found[:4]] == [{"env/at": 3.0}] * 2 + [
        {"env/at": 2.0, "env/is_success": 1.0}
    ] * 2


def test_only_single_numbers_of_the_environment_itself_count() -> None:
    numbers = {"a": True, "b": np.float32(0.5), "c": np.array(3), "d": torch.tensor(2.0), "e": 10**400}
    others = {"text": "1", "array": np.ones(1), "list": [1], "none": None, "terms": {"x": 1.0}}
    of_wrappers = {"episode": {"r": 1.0}, "TimeLimit.truncated": True, "lives": 3, "final_observation": 1.0}
    assert metrics_of({**numbers, **others, **of_wrappers}) == {
        "env/a": 1.0,
        "env/b": 0.5,
        "env/c": 3.0,
        "env/d": 2.0,
        "env/e": math.inf,
    }
    assert metrics_of(None) == {}


def test_names_have_only_characters_that_tensorboard_keeps() -> None:
    assert list(metrics_of({"reward/energy (J)\n": 1, 7: 1, "größe\ud800": 1, "": 1})) == [
        "env/reward/energy_J_",
        "env/7",
        "env/größe_",
        "env/_",
    ]


def test_keys_that_would_get_one_name_keep_their_own_numbers(caplog):
    long = "x" * 90
    info = {"level > limit": 1, "level < limit": 2, "level_limit": 3, f"{long}a": 4, f"{long}b": 5}
    metrics = metrics_of(info)
    assert list(metrics.values()) == [1, 2, 3, 4, 5]
    assert metrics["env/level_limit"] == 3
    assert metrics_of({"level < limit": 2}).items() <= metrics.items(), "a later episode has the same name"
    assert "'level > limit' and 'level < limit'" in caplog.text


def test_numbers_that_are_not_finite_are_left_out_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    kept = MetricFilter()
    with caplog.at_level(logging.WARNING):
        found = [kept({"env/energy": value, "env/x": 1.0}) for value in (math.nan, 2.0, math.inf, 4.0)]
    assert metric_means(found) == {"env/energy": 3.0, "env/x": 1.0}
    assert [record.getMessage().split()[0] for record in caplog.records] == ["env/energy"]


def test_the_number_of_names_is_limited_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    kept = MetricFilter(["wanted"])
    with caplog.at_level(logging.WARNING):
        found = metric_means(kept({f"step_{number}": 1.0, "wanted": 2.0}) for number in range(3 * NAMES_MAX))
    assert len(found) == NAMES_MAX
    assert found["wanted"] == 2.0
    assert len(caplog.records) == 1
