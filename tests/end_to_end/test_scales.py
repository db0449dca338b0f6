"""The preset ``sac-simulator`` learns the same, whatever the units of a simulator."""

from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium.spaces import Box
from gymnasium.wrappers import RescaleAction, TransformObservation, TransformReward

import zpala

SHIFTS = np.array([1e4, -3.0, 0.0], np.float32)
FACTORS = np.array([500.0, 0.01, 7.0], np.float32)
LOW, HIGH = 290.0, 310.0
ANGLES = np.linspace(-3.0, 3.0, 50)
OBSERVATIONS = np.stack([np.cos(ANGLES), np.sin(ANGLES), np.sin(5 * ANGLES)], axis=1, dtype=np.float32)


def pendulum(reward_factor: float) -> gymnasium.Env[Any, Any]:
    """Returns Pendulum. Unless ``reward_factor`` is 1, its observations and actions have other units, too."""
    env = gymnasium.make("Pendulum-v1", max_episode_steps=50)
    if reward_factor == 1:
        return env
    env = TransformObservation(env, lambda observation: SHIFTS + FACTORS * observation, Box(-np.inf, np.inf, (3,)))
    env = RescaleAction(env, np.full(1, LOW, np.float32), np.full(1, HIGH, np.float32))
    return TransformReward(env, lambda reward: reward_factor * float(reward))


def learned_actions(folder: Path, reward_factor: float, **settings: object) -> Any:
    """Returns the actions for ``OBSERVATIONS`` after 200 optimiser steps, scaled to -1 .. 1."""
    run = zpala.train(
        preset="sac-simulator",
        env=f"{__name__}:pendulum",
        env_args={"reward_factor": reward_factor},
        total_env_steps=592,
        deterministic=True,
        workers=0,
        run_dir=folder,
        settings=settings,
    )
    policy = run.policy()
    if reward_factor == 1:
        return np.array([policy(observation) for observation in OBSERVATIONS]) / 2
    actions = np.array([policy(SHIFTS + FACTORS * observation) for observation in OBSERVATIONS])
    return 2 * (actions - LOW) / (HIGH - LOW) - 1


@pytest.mark.slow
def test_the_units_of_rewards_observations_and_actions_change_nothing(tmp_path: Path) -> None:
    expected = learned_actions(tmp_path / "plain", 1)
    assert expected.std() > 0.03, "an untrained policy has nearly equal actions"
    differences = [np.abs(learned_actions(tmp_path / str(factor), factor) - expected).mean() for factor in (1e3, 1e-3)]
    unscaled = learned_actions(tmp_path / "unscaled", 1e-3, **{"algorithm.scale_rewards": False})
    assert max(differences) < 0.05
    assert np.abs(unscaled - expected).mean() > 4 * max(differences), "without the scaling, the units matter"
