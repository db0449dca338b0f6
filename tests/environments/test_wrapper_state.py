"""Running statistics of wrappers survive when environments are created again, however the wrapper was named."""

import json
from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.vector import SyncVectorEnv, VectorEnv
from gymnasium.wrappers import NormalizeObservation, NormalizeReward
from gymnasium.wrappers.vector import NormalizeReward as NormalizeRewards

from tests.cases import slow_except
from tests.environments.pools import environment_spec, started
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.wrapping.wrapper_state import load_wrapper_state, read_wrapper_state
from zpala.errors import UnsupportedEnvironment

HERE = __name__


def cartpole() -> gymnasium.Env[Any, Any]:
    return gymnasium.make("CartPole-v1")


class Scaled(NormalizeReward):
    """A subclass."""


def normalised() -> gymnasium.Env[Any, Any]:
    return Scaled(NormalizeObservation(cartpole()))


def together(num_envs: int) -> VectorEnv[Any, Any, Any]:
    return NormalizeRewards(SyncVectorEnv([normalised] * num_envs))


class RunningMeanStd:
    """As in stable-baselines3, for one number."""

    def __init__(self) -> None:
        self.mean, self.var, self.count = np.zeros(()), np.ones(()), 1e-4

    def update(self, x: float) -> None:
        total = self.count + 1
        self.var = (self.count * self.var + (x - self.mean) ** 2 * self.count / total) / total
        self.mean, self.count = self.mean + (x - self.mean) / total, total


class Several(gymnasium.Wrapper[Any, Any, Any, Any]):
    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self.pole = RunningMeanStd()
        self.cart = RunningMeanStd()

    def step(self, action: Any) -> Any:
        returned = self.env.step(action)
        for value, each in zip(returned[0], (self.pole, self.cart), strict=False):
            each.update(float(value))
        return returned


class Remembers(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Saves what it likes."""

    steps = 0

    def step(self, action: Any) -> Any:
        self.steps += 1
        return self.env.step(action)

    def state_dict(self) -> Any:
        return OrderedDict(
            {"steps": self.steps, 3: (torch.ones(2), None), "random": 2**100, "large": np.array([np.inf, self.steps])}
        )

    def load_state_dict(self, state: Any) -> None:
        assert state["random"] == 2**100
        assert torch.equal(state[3][0], torch.ones(2))
        assert state["large"].tolist() == [np.inf, state["steps"]]
        self.steps = state["steps"]


def step(pool: EnvironmentPool, count: int) -> None:
    for t in range(count):
        pool.step(np.full(pool.num_envs, t % 2))


MAKING: dict[str, dict[str, Any]] = {
    "by name": {"env_id": "CartPole-v1", "wrappers": ["NormalizeReward", "gymnasium.wrappers:NormalizeObservation"]},
    "own": {
        "env_id": "CartPole-v1",
        "wrappers": [f"{HERE}:Several", f"{HERE}:Remembers", f"{HERE}:Scaled", "TimeAwareObservation"],
    },
    "in a factory": {"env_id": f"{HERE}:normalised"},
    "workers": {"env_id": f"{HERE}:normalised", "workers": 2},
    "vector environment": {"env_id": f"{HERE}:together"},
}


@pytest.mark.parametrize("making", slow_except(MAKING.values(), MAKING["by name"], MAKING["own"]), ids=MAKING)
def test_new_environments_continue_with_what_earlier_ones_have_learned(making: dict[str, Any]) -> None:
    def made(states: Any, frozen: bool = False, num_envs: int = 3) -> EnvironmentPool:
        return started(
            num_envs=num_envs, options=PoolOptions(states=states, frozen=frozen, deterministic=True), **making
        )

    earlier = made([])
    unlearned = earlier.states()
    step(earlier, 30)
    states = json.loads(json.dumps(earlier.states()))
    assert len(states) == (1 if making["env_id"].endswith("together") else 3)
    assert states != unlearned
    if "wrappers" not in making:  # those with a state_dict can't be frozen
        evaluated = made(states, frozen=True)
        step(evaluated, 30)
        assert evaluated.states() == states
    more = made(states, num_envs=4)
    step(more, 30)
    counts = [sorted(counts_of(state)) for state in more.states()]
    assert min(counts[0]) > 55  # a reset after an episode is no step
    assert counts[-1] == pytest.approx(counts[0], abs=5)


class Noise(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Has settings with the names of running statistics, in itself and in objects without ``update``."""

    def __init__(self, env: gymnasium.Env[Any, Any]) -> None:
        super().__init__(env)
        self.mean = self.var = 1.0
        self.n = self.count = 3
        self.demand = SimpleNamespace(mean=5.0, var=2.0, count=7, n=7)
        self.table = {"mean": 5.0, "var": 2.0, "count": 7}

    def update(self) -> None:
        """Makes the wrapper itself look like running statistics."""


def test_settings_with_the_names_of_statistics_are_not_saved() -> None:
    pool = started(
        "CartPole-v1", 1, options=PoolOptions(deterministic=True), wrappers=[f"{HERE}:Noise", "TimeAwareObservation"]
    )
    step(pool, 3)
    assert pool.states() == []


def test_settings_with_the_names_of_statistics_are_not_overwritten() -> None:
    env = Noise(cartpole())
    saved = [{"mean": 0.0, "var": 0.0, "count": 0}]
    load_wrapper_state(env, {"Noise": saved, "Noise.demand": saved, "Noise.table": saved}, fixed=True)
    assert (env.mean, env.count, env.demand.mean, env.table["mean"]) == (1.0, 3, 5.0, 5.0)


def test_statistics_without_update_running_mean_are_not_frozen() -> None:
    options = PoolOptions(states=[read_wrapper_state(Several(cartpole()))], frozen=True, deterministic=True)
    pool = started("CartPole-v1", 1, options=options, wrappers=[f"{HERE}:Several"])
    step(pool, 3)
    assert counts_of(pool.states()[0]) == pytest.approx([3, 3], abs=0.01)


def counts_of(state: dict[str, list[Any]]) -> list[float]:
    return [each["count"] for found in state.values() for each in found if "count" in each]


def test_the_scale_of_rewards_is_that_of_all_steps() -> None:
    """Rewards after 30 steps, new environments and 30 more steps are those of one environment that takes 60 steps."""
    env = NormalizeReward(gymnasium.make("MountainCar-v0"))
    env.reset(seed=0)
    rewards = [float(env.step(1)[1]) for _ in range(60)]
    states: Any = []
    found: list[float] = []
    for _ in range(2):
        pool = started(
            "MountainCar-v0", 1, options=PoolOptions(states=states, deterministic=True), wrappers=["NormalizeReward"]
        )
        found.clear()
        for _ in range(30):
            pool.step(np.ones(1, np.int64))
            found.append(float(pool.row.reward[0]))
        states = pool.states()
    assert found[0] == pytest.approx(rewards[30], rel=0.1)
    assert rewards[0] / rewards[30] > 3  # it would have started anew


class Unsaved(Remembers):
    def state_dict(self) -> Any:
        return {"file": object()}


def test_a_state_that_a_checkpoint_cannot_hold_is_rejected_at_the_start() -> None:
    with pytest.raises(
        UnsupportedEnvironment, match=r"Unsaved\.state_dict\(\): TypeError: a checkpoint can't hold <object"
    ):
        environment_spec("CartPole-v1", wrappers=[f"{HERE}:Unsaved"])


def test_statistics_of_another_shape_start_anew(caplog: pytest.LogCaptureFixture) -> None:
    old, new = normalised(), NormalizeReward(NormalizeObservation(gymnasium.make("Acrobot-v1")))
    old.reset(seed=0)
    load_wrapper_state(new, read_wrapper_state(old))
    new.reset(seed=0)
    assert (
        "NormalizeObservation.obs_rms starts anew: its statistics had the shape (4,), and it needs (6,)" in caplog.text
    )
