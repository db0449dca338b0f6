"""A subclass of a shipped algorithm works, or fails clearly, if its author declares nothing."""

from typing import Any

import pytest
import torch

from tests.environments.pools import started
from tests.rl.lone_node import LoneNode
from tests.rl.rollouts import spec
from zpala import A2C, DQN, SAC, Algorithm, Capabilities, Rollout, Statistics
from zpala.config.precedence import load_config


def subclass(*bases: type, **attributes: object) -> Any:
    return type("Mine", bases, attributes)


@pytest.mark.parametrize("method", ["act", "begin"])
@pytest.mark.parametrize(
    ("base", "lapsed"), [(A2C, Capabilities(one_step=True)), (SAC, Capabilities(heads="twin_critics"))]
)
def test_promises_about_acting_lapse_until_they_are_declared_again(
    method: str, base: type[Algorithm], lapsed: Capabilities
) -> None:
    override = {method: lambda *arguments: None}
    acting = subclass(base, **override)
    declaring = subclass(base, CAPABILITIES=base.CAPABILITIES, **override)
    for unchanged in (subclass(base, update=lambda *arguments: None), declaring, subclass(declaring)):
        assert unchanged.CAPABILITIES == base.CAPABILITIES != lapsed
    with_mixins = [subclass(subclass(parent, **override), base) for parent in (object, Algorithm)]
    for changed in (acting, subclass(acting), subclass(declaring, **{method: lambda *arguments: None}), *with_mixins):
        assert lapsed == changed.CAPABILITIES


class Contrary(DQN):
    def update(self, rollout: Rollout, learning_rate: float, progress: float) -> Statistics:
        rollout.rewards *= -1.0
        return super().update(rollout, learning_rate, progress)


@pytest.mark.parametrize(("name", "reward"), [("dqn", 1.0), (f"{__name__}:Contrary", -1.0)], ids=["dqn", "subclass"])
def test_the_rewards_that_update_has_changed_are_learned(name: str, reward: float) -> None:
    """The game pays 1 for the number of the mark. With hardly any future, an action's value is its reward."""
    dqn = {"name": name, "gamma": 0.01, "learning_starts": 0, "train_frequency": 4.0, "capacity": 1000}
    settings = {f"algorithm.{field}": value for field, value in dqn.items()}
    config = load_config(None, {**settings, "environment.num_envs": 4, "network.hidden_sizes": [16]})
    node = LoneNode(config, started("tests.rl.scripted:GuessEnv", 4, seeds=[0, 1, 2, 3]))
    node.learn(25, lr=0.01)
    torch.testing.assert_close(node.algorithm.network(torch.eye(3)), reward * torch.eye(3), rtol=0.0, atol=0.2)


def test_rewards_cannot_be_replaced_by_a_tensor_that_no_simulator_writes() -> None:
    rollout = Rollout(spec(), 2, 2)
    with pytest.raises(AttributeError, match=r"in place: rollout\.rewards\[:\]"):
        rollout.rewards = rollout.rewards + 1.0
