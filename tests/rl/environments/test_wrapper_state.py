"""Running statistics of wrappers survive when environments are created again, however the wrapper was named."""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv, VectorEnv
from gymnasium.wrappers import NormalizeObservation, NormalizeReward
from gymnasium.wrappers.vector import NormalizeReward as NormalizeRewards

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments import workers
from zpala.rl.environments.make import environment_spec, make_environments
from zpala.rl.environments.stepping import Environments
from zpala.rl.environments.wrapper_state import load_wrapper_state, read_wrapper_state
from zpala.rl.rollout import Rollout

HERE = __name__


def cartpole() -> gymnasium.Env[Any, Any]:
    return gymnasium.make("CartPole-v1")


class Scaled(NormalizeReward):
    """A subclass."""


def normalised() -> gymnasium.Env[Any, Any]:
    return Scaled(NormalizeObservation(cartpole()))


def together(num_envs: int) -> VectorEnv[Any, Any, Any]:
    return NormalizeRewards(SyncVectorEnv([normalised] * num_envs))


def in_processes(num_envs: int) -> VectorEnv[Any, Any, Any]:
    return AsyncVectorEnv([normalised] * num_envs)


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
        self.statistics = {"pole": RunningMeanStd(), "cart": RunningMeanStd()}

    def step(self, action: Any) -> Any:
        returned = self.env.step(action)
        for value, each in zip(returned[0], self.statistics.values(), strict=False):
            each.update(float(value))
        return returned


class Remembers(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Saves what it likes."""

    steps = 0

    def step(self, action: Any) -> Any:
        self.steps += 1
        return self.env.step(action)

    def state_dict(self) -> Any:
        return OrderedDict({"steps": self.steps, 3: (torch.ones(2), None), "random": 2**100, "large": np.array([np.inf, self.steps])})

    def load_state_dict(self, state: Any) -> None:
        assert state["random"] == 2**100
        assert torch.equal(state[3][0], torch.ones(2))
        assert state["large"].tolist() == [np.inf, state["steps"]]
        self.steps = state["steps"]


def step(environments: Environments, count: int) -> None:
    rollout = Rollout(environments.spec, 1, environments.num_envs)
    for t in range(count):
        environments.step(np.full(environments.num_envs, t % 2), rollout.row(0, 0, environments.num_envs))


MAKING: dict[str, dict[str, Any]] = {
    "by name": {"env_id": "CartPole-v1", "wrappers": ["NormalizeReward", "gymnasium.wrappers:NormalizeObservation"]},
    "own": {"env_id": "CartPole-v1", "wrappers": [f"{HERE}:Several", f"{HERE}:Remembers", f"{HERE}:Scaled", "TimeAwareObservation"]},
    "in a factory": {"env_id": f"{HERE}:normalised"},
    "workers": {"env_id": f"{HERE}:normalised", "workers": 2},
    "vector environment": {"env_id": f"{HERE}:together"},
    "vector environment with processes": {"env_id": f"{HERE}:in_processes"},
}


@pytest.mark.parametrize("making", MAKING.values(), ids=MAKING)
def test_new_environments_continue_with_what_earlier_ones_have_learned(making: dict[str, Any]) -> None:
    def made(states: Any, fixed: bool = False, num_envs: int = 3) -> Environments:
        environments = make_environments(num_envs=num_envs, seeds=list(range(num_envs)), **making)
        request.append(environments.close)
        environments.load_wrapper_states(states, fixed=fixed)
        environments.reset(Rollout(environments.spec, 1, num_envs).observation(0, 0, num_envs))
        return environments

    request: list[Callable[[], None]] = []
    try:
        earlier = made([])
        unlearned = earlier.wrapper_states()
        step(earlier, 30)
        states = json.loads(json.dumps(earlier.wrapper_states()))
        assert len(states) == 3
        assert states != unlearned
        if "wrappers" not in making:  # those with a state_dict can't be fixed
            evaluated = made(states, fixed=True)
            step(evaluated, 30)
            assert evaluated.wrapper_states() == states
        more = made(states, num_envs=4)
        step(more, 30)
        counts = [sorted(counts_of(state)) for state in more.wrapper_states()]
        assert min(counts[0]) > 55  # a reset after an episode is no step
        assert counts[3] == pytest.approx(counts[0], abs=5)
    finally:
        for close in request:
            close()


def test_an_answer_that_comes_too_late_is_not_taken_for_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    environments = make_environments("CartPole-v1", 2, seeds=[0, 1], wrappers=["NormalizeReward"], workers=2)
    try:
        environments.reset(Rollout(environments.spec, 1, 2).observation(0, 0, 2))
        with monkeypatch.context() as patch:
            patch.setattr(workers, "_WRAPPER_STATE_S", 0.0)
            environments.wrapper_states()  # the answers come later
        step(environments, 3)
        assert [counts_of(state) for state in environments.wrapper_states()] == [[pytest.approx(3, abs=0.01)]] * 2
    finally:
        environments.close()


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
        environments = make_environments("MountainCar-v0", 1, seeds=[0], wrappers=["NormalizeReward"])
        rollout = Rollout(environments.spec, 1, 1)
        environments.load_wrapper_states(states)
        environments.reset(rollout.observation(0, 0, 1))
        found.clear()
        for _ in range(30):
            environments.step(np.ones(1, np.int64), rollout.row(0, 0, 1))
            found.append(float(rollout.rewards[0, 0]))
        states = environments.wrapper_states()
    assert found[0] == pytest.approx(rewards[30], rel=0.1)
    assert rewards[0] / rewards[30] > 3  # it would have started anew


class Unsaved(Remembers):
    def state_dict(self) -> Any:
        return {"file": object()}


def test_a_state_that_a_checkpoint_cannot_hold_is_rejected_at_the_start() -> None:
    with pytest.raises(UnsupportedEnvironment, match=r"Unsaved\.state_dict\(\): TypeError: a checkpoint can't hold <object"):
        environment_spec("CartPole-v1", wrappers=[f"{HERE}:Unsaved"])


def test_statistics_of_another_shape_start_anew(caplog: pytest.LogCaptureFixture) -> None:
    old, new = normalised(), NormalizeReward(NormalizeObservation(gymnasium.make("Acrobot-v1")))
    old.reset(seed=0)
    load_wrapper_state(new, read_wrapper_state(old))
    new.reset(seed=0)
    assert "NormalizeObservation.obs_rms starts anew: its statistics had the shape (4,), and it needs (6,)" in caplog.text
