"""A policy builds the environment of its training."""

import gymnasium
import numpy as np
import pytest

import zpala
from tests.environments.pools import started
from tests.results.test_evaluate import save
from tests.results.weights import varying_parameters
from zpala.config.precedence import load_config
from zpala.environments.wrapping.wrapper_state import read_wrapper_state
from zpala.errors import ConfigError

TANK = "tests.environments.tank"


def policy_of(run, env_id, *wrapper_states, **environment):
    settings = {"id": env_id, "num_envs": 2, "workers": 0, **environment}
    config = load_config(None, {f"environment.{name}": value for name, value in settings.items()})
    save(run, "n0", config, varying_parameters(config), *wrapper_states)
    return zpala.load_policy(run)


def episode(policy, env):
    observations = [env.reset(seed=3)[0]]
    has_ended = False
    while not has_ended:
        observation, _, terminated, truncated, _ = env.step(policy(observations[-1]))
        observations.append(observation)
        has_ended = terminated or truncated
    env.close()
    return observations


def test_it_has_the_wrappers_with_their_frozen_statistics(tmp_path):
    trained = gymnasium.wrappers.NormalizeObservation(gymnasium.make("CartPole-v1"))
    trained.obs_rms.mean += 5.0
    state = read_wrapper_state(trained)
    wrappers = ["NormalizeObservation", "FrameStackObservation(2)"]
    policy = policy_of(tmp_path, "CartPole-v1", state, wrappers=wrappers, max_episode_steps=4)
    env = policy.make_env(render_mode="rgb_array")
    assert env.render_mode == "rgb_array"
    observations = episode(policy, env)
    assert np.shape(observations) == (5, 2, 4)
    np.testing.assert_allclose(observations, -5.0, atol=1.5)
    assert read_wrapper_state(env) == state


@pytest.mark.slow
@pytest.mark.parametrize("env_args", [{}, {"render_mode": "rgb_array"}])
def test_an_atari_game_has_the_frames_of_training(tmp_path, env_args):
    settings = {"args": {"noop_max": 0}, "max_episode_steps": 6}
    policy = policy_of(tmp_path, "BreakoutNoFrameskip-v4", **settings)
    observations = episode(lambda observation: 2, policy.make_env(**env_args))
    assert len(observations) == 7
    assert policy.format.action_space.contains(policy(observations[-1]))
    pool = started("BreakoutNoFrameskip-v4", 1, **settings)
    for _ in range(6):
        pool.step(np.array([2]))
    np.testing.assert_allclose(observations[-1], pool.row.final_observation[0], atol=2)


@pytest.mark.parametrize("mode", ["SAME_STEP", "NEXT_STEP"])
def test_a_vector_factory_gives_a_single_environment(tmp_path, mode):
    policy = policy_of(tmp_path, "tests.environments.test_scripted_controller:tanks", args={"mode": mode})
    observations = episode(policy, policy.make_env())
    assert len(observations) == 11
    assert observations[-1]["target"] == observations[0]["target"], "the last observation belongs to this episode"


def test_the_controller_gets_the_observation_from_before_the_wrappers(tmp_path):
    settings = {"controller": f"{TANK}:steady", "max_correction": 1e-6, "wrappers": ["FlattenObservation"]}
    policy = policy_of(tmp_path, f"{TANK}:Tank", **settings)
    observation, _ = policy.make_env().reset(seed=1)
    assert policy(observation) == pytest.approx(observation[1] / 2, abs=1e-4)
    policy.make_env()
    with pytest.raises(ConfigError, match="controller_action"):
        policy(observation)


def test_many_agents_get_their_time_limit(tmp_path):
    policy = policy_of(tmp_path, "tests.rl.parallel_environments:Scripted", max_episode_steps=2)
    env = policy.make_env()
    for _ in range(2):
        observations, _ = env.reset()
        steps = 0
        while env.agents:
            observations, _, _, truncated, _ = env.step(policy({agent: observations[agent] for agent in env.agents}))
            steps += 1
        assert (steps, set(truncated.values())) == (2, {True})
