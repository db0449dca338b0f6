"""Batched simulators on other arrays than NumPy's, with and without final observations."""

import sys
from typing import Any

import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv

from tests.environments.pools import started, started_vector
from zpala.config.score_metrics import ScoreMetric
from zpala.environments.adapters.standalone import standalone_environment
from zpala.environments.adapters.vector import NO_FINAL_OBSERVATIONS
from zpala.environments.settings import EnvironmentConfig
from zpala.errors import UnsupportedEnvironment
from zpala.experience.progress_counters import ProgressCounters
from zpala.gossip.budget import Budget
from zpala.node.loop.episode_order import EpisodeReorderBuffer
from zpala.node.reporting.metrics import MetricsAggregator

COUNTERS = f"{__name__}:Counters"


class Counters(VectorEnv[Any, Any, Any]):
    """Each environment counts from ``seed``. The even ones are truncated after two steps, and reset in place."""

    single_observation_space = spaces.Dict(count=spaces.Box(0, 99, (1,)))
    single_action_space = spaces.Discrete(2)

    def __init__(self, num_envs: int, seed: int = 0, final: str = "final_obs", mode: str = "SameStep") -> None:
        self.num_envs = num_envs
        self.metadata = {"autoreset_mode": AutoresetMode(mode)} if mode else {}
        self.first = seed
        self.final = final
        self.masks = torch.tensor([[1, 0]] * num_envs)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        self.counts = torch.full((self.num_envs, 1), float(self.first))
        return {"count": self.counts}, {"action_mask": self.masks}

    def step(self, actions: torch.Tensor) -> Any:
        self.counts += 1
        truncated = (self.counts[:, 0] == self.first + 2) & (torch.arange(self.num_envs) % 2 == 0)
        info = {"action_mask": self.masks, "index": torch.arange(self.num_envs), "text": "ignored"}
        if self.final:
            info[self.final] = {"count": self.counts.clone()}
        self.counts[truncated] = self.first
        return {"count": self.counts}, actions.float(), torch.zeros_like(truncated), truncated, info


def counts(pool: Any, rows: Any) -> list[float]:
    return pool.format.bare(rows).view(np.float32)[:, 0].tolist()


@pytest.mark.parametrize(
    ("final", "mode", "last"), [("final_obs", "SameStep", 2), ("final_observation", "", 2), ("", "SameStep", 1)]
)
def test_a_simulator_on_tensors_steps_with_any_form_of_final_observations(final: str, mode: str, last: int) -> None:
    pool = started_vector(Counters(4, final=final, mode=mode))
    pool.step(np.array([1, 1, 0, 0]))
    episodes = pool.step(np.array([1, 1, 0, 0]))
    assert [episode[:4] for episode in episodes] == [(0, 2.0, 2, {"env/index": 0.0}), (2, 0.0, 2, {"env/index": 2.0})]
    assert counts(pool, pool.row.next_observation) == [0, 2, 0, 2]
    assert counts(pool, pool.row.final_observation)[::2] == [last, last]
    assert pool.warnings == (set() if final else {NO_FINAL_OBSERVATIONS})


def test_final_observations_of_only_the_ended_episodes_are_refused() -> None:
    class Partial(Counters):
        def step(self, actions: torch.Tensor) -> Any:
            *results, truncated, info = super().step(actions)
            return *results, truncated, info | {"final_obs": {"count": self.counts[truncated]}}

    pool = started_vector(Partial(4))
    pool.step(np.zeros(4, np.int64))
    with pytest.raises(UnsupportedEnvironment, match=r"final_obs.*a row for each of the 4"):
        pool.step(np.zeros(4, np.int64))


@pytest.mark.parametrize(("args", "first"), [({}, 7), ({"seed": 3}, 3)])
def test_a_factory_gets_the_seed_unless_the_user_gives_one(args: dict[str, int], first: int) -> None:
    pool = started(COUNTERS, 2, seeds=[7, 8], args=args)
    assert counts(pool, pool.row.next_observation) == [first, first]


def test_the_users_own_loop_gets_arrays_of_numpy() -> None:
    env = standalone_environment(EnvironmentConfig(id=COUNTERS, num_envs=2))
    env.reset()
    env.step(1)
    observation, reward, _, truncated, _ = env.step(1)
    assert (type(observation["count"]), observation["count"].tolist(), reward, truncated) == (np.ndarray, [2], 1, True)


def test_the_python_of_a_step_does_not_grow_with_the_environments() -> None:
    def lines_run(num_envs: int) -> int:
        pool = started_vector(Counters(num_envs))
        report = MetricsAggregator(ProgressCounters(Budget(1000)), 1, 1.0, 0.0, [ScoreMetric("env/index")])
        order = EpisodeReorderBuffer(num_envs)
        (group,) = pool.groups
        events = []

        def trace(*event: object) -> Any:
            events.append(event[1])
            return trace

        earlier = sys.gettrace()
        sys.settrace(trace)
        try:
            for _ in range(4):
                episodes = pool.step_in_actor(group, np.zeros(num_envs, np.int64), pool.row)
                report.episodes(episodes, order.step(episodes))
        finally:
            sys.settrace(earlier)
        assert report.episode_steps == 2 * num_envs
        return len(events)

    few = lines_run(8)
    assert lines_run(2048) < few + 500
