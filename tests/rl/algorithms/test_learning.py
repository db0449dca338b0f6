"""The algorithms learn: all kinds of actions and observations, a recurrent network, and known values."""

from typing import Any

import numpy as np
import pytest
import torch

from tests.environments.pools import started
from tests.rl.marks import agent_for
from tests.rl.rollouts import (
    agent_of,
    spec,
    train,
)
from zpala.rl.algorithms.a2c import A2C, A2CSettings
from zpala.rl.algorithms.nstep_q import NStepQ, NStepQSettings
from zpala.rl.algorithms.ppo import PPO, PPOSettings
from zpala.rl.learning.policy_gradient_base import PolicyGradient
from zpala.rl.rollout import Rollout

pytestmark = pytest.mark.slow

A2C_SETTINGS = A2CSettings(gamma=0.5)
PPO_SETTINGS = PPOSettings(gamma=0.5, epochs=2, minibatch_size=128)


def test_several_choices() -> None:
    agent, environments = agent_for(A2C, A2C_SETTINGS, "Two")
    returns = train(agent, environments, 150, lr=5e-3)
    assert np.mean(returns[:16]) < 4.5
    assert np.mean(returns[-64:]) > 7.3
    chosen = agent.choose(torch.eye(3), torch.ones(3, dtype=torch.bool), None)
    assert chosen.tolist() == [[0, 0], [1, 0], [2, 1]]


@pytest.mark.parametrize(("kind", "settings", "squash"), [(A2C, A2C_SETTINGS, False), (PPO, PPO_SETTINGS, True)])
def test_continuous_actions(kind: type[PolicyGradient], settings: Any, squash: bool) -> None:
    agent, environments = agent_for(
        kind, settings.model_copy(update={"entropy_coefficient": 0.0}), "Aim", squash_actions=squash
    )
    returns = train(agent, environments, 250, lr=1e-2)
    assert np.mean(returns[:16]) < 2.7
    assert np.mean(returns[-64:]) > 5.0
    chosen = agent.choose(torch.eye(3), torch.ones(3, dtype=torch.bool), None)
    torch.testing.assert_close(chosen, torch.tensor([[-1.0, -1.0], [0.0, 0.0], [1.0, 1.0]]), rtol=0, atol=0.35)


def test_observations_of_several_parts() -> None:
    agent, environments = agent_for(
        PPO, PPO_SETTINGS.model_copy(update={"epochs": 8}), "Parts", normalize_observations=True
    )
    assert agent.network.describe() == "normalized nips_cnn+mlp 1-16-32-288-256 relu, 260-32 tanh, policy 3+2, value 1"
    returns = train(agent, environments, 50, lr=1e-3)
    assert np.mean(returns[:16]) < 5.0
    assert np.mean(returns[-64:]) > 7.0


def test_a_memory_learns_what_a_perceptron_cannot() -> None:
    """The mark is shown once, and asked for two steps later."""

    def score(lstm_size: int) -> float:
        environments = started("tests.rl.scripted:RecallEnv", 16, seeds=list(range(16)))
        agent = agent_of(A2C, A2CSettings(gamma=0.9), environments.format.spec, "adam", lstm_size=lstm_size)
        return float(np.mean(train(agent, environments, 400, lr=1e-2, steps=6)[-300:]))

    assert score(16) > 0.95
    assert score(0) < 0.65


class _Chain:
    """States 0 to 3; action 1 goes right and earns 1 in the end, action 0 stays and earns 0.1; gamma 0.9."""

    GAMMA = 0.9

    @staticmethod
    def step(state: int, action: int) -> tuple[int, float, bool]:
        return (state, 0.1, False) if action == 0 else (state + 1, float(state == 3), state == 3)

    @classmethod
    def values(cls) -> np.ndarray[tuple[int, int], np.dtype[np.float64]]:
        """By value iteration."""
        q = np.zeros((4, 2))
        for _ in range(500):
            for state in range(4):
                for action in range(2):
                    following, reward, ended = cls.step(state, action)
                    q[state, action] = reward + (0.0 if ended else cls.GAMMA * q[following].max())
        return q


@pytest.mark.parametrize("double", [False, True])
def test_one_step_learning_finds_the_values_of_a_known_game(double: bool) -> None:
    constants = NStepQSettings(
        gamma=_Chain.GAMMA, double=double, loss="squared", max_grad_norm=1e9, target_update_steps=5
    )
    given = spec((4,), num_actions=2)
    agent = agent_of(NStepQ, constants, given, "adam", seed=3)
    rollout = Rollout(given, 1, 16, extra=agent.per_step())
    rollout.truncated.fill_(False)
    rollout.valid.fill_(True)
    states = [number % 4 for number in range(16)]
    eye = torch.eye(4)
    for update in range(700):
        rollout.observations[0] = eye[states]
        agent.begin(rollout, 0.0)  # epsilon 1
        rollout.set_actions(0, 0, 16, agent.act(rollout, 0, 0, 16))
        for number, state in enumerate(states):
            following, rollout.rewards[0, number], ended = _Chain.step(state, int(rollout.actions[0, number]))
            rollout.terminated[0, number] = ended
            states[number] = (update + number) % 4 if ended else following
        rollout.observations[1] = eye[states]
        assert agent.update(rollout, 1e-2 if update < 400 else 1e-3, 0.0).finite
    with torch.no_grad():
        np.testing.assert_allclose(agent.network(eye).numpy(), _Chain.values(), atol=0.02)
