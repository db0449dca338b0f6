"""Requirements for all shipped learning algorithms."""

import numpy as np
import pytest
import torch

from tests.cases import slow_except
from tests.environments.pools import started
from tests.rl.rollouts import (
    first_rollout,
    network_of,
    optimizer_of,
    play,
    resume_from,
    train,
)
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.rl.algorithm_lookup import ALGORITHMS, build_algorithm
from zpala.rl.learning.algorithm import Algorithm, Context
from zpala.rl.learning.off_policy import OffPolicy
from zpala.rl.models.flat_parameters import FlatParameters

NAMES = sorted(ALGORITHMS)
LR = 3e-3

# Q-learning explores for ever unless told otherwise, and a replay that is larger than a test's few steps teaches
# nothing.
OVERRIDES: dict[str, dict[str, object]] = {
    "nstep_q": {"algorithm.final_epsilons": [0.01], "algorithm.target_update_steps": 10},
    "dqn": {
        "algorithm.epsilon": [1.0, 0.01, 0.1],
        "algorithm.learning_starts": 0,
        "algorithm.train_frequency": 8.0,
        "algorithm.batch_size": 128,
        "algorithm.target_update_steps": 25,
    },
    "sac": {
        "algorithm.learning_starts": 0,
        "algorithm.train_frequency": 8.0,
        "algorithm.batch_size": 128,
        "algorithm.target_update_weight": 0.05,
        "algorithm.capacity": 10_000,
    },
    "ppo": {"algorithm.epochs": 4},
}
GUESS, VECTOR = "tests.rl.scripted:GuessEnv", "tests.rl.scripted:make_vector"
CONTINUOUS = {GUESS: "tests.rl.scripted:make_continuous_guess", VECTOR: "tests.rl.scripted:make_continuous_vector"}


def environments_for(name: str, game: str, count: int) -> EnvironmentPool:
    """Some algorithms need continuous actions."""
    return started(CONTINUOUS[game] if name == "sac" else game, count, seeds=list(range(count)))


def build(name: str, environments: EnvironmentPool, normalize: bool = False, /, **overrides: object) -> Algorithm:
    values: dict[str, object] = {"algorithm.name": name, **OVERRIDES.get(name, {}), **overrides}
    config: Config = load_config(None, values)
    heads = ALGORITHMS[name].CAPABILITIES.heads
    network = network_of(environments.format.spec, heads, hidden_sizes=(32,), normalize_observations=normalize)
    flat = FlatParameters(network)
    return build_algorithm(Context(network, flat, optimizer_of(flat, "adam"), config.algorithm, seed=5))


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_guessing_game_is_solved_in_seconds(name: str) -> None:
    """Random play gets 8/3 of 8 points."""
    environments = environments_for(name, GUESS, 8)
    agent = build(name, environments, **{"algorithm.gamma": 0.5})
    returns = train(agent, environments, 150, LR)
    assert np.mean(returns[:16]) < 4.5
    assert np.mean(returns[-64:]) > 7.5
    observations = torch.eye(3)
    assert agent.choose(observations, torch.ones(3, dtype=torch.bool), None).flatten().int().tolist() == [0, 1, 2]


@pytest.mark.parametrize("name", ["a2c", "ppo"])
def test_the_weight_of_the_entropy_follows_the_progress(name: str) -> None:
    """It begins with 0, so the first update is that without entropy."""

    def learnt(weight: object, updates: int) -> torch.Tensor:
        environments = environments_for(name, GUESS, 4)
        agent = build(name, environments, **{"algorithm.entropy_coefficient": weight})
        train(agent, environments, updates, LR)
        return agent.flat.parameters

    assert torch.equal(learnt([0.0, 0.8], 1), learnt(0.0, 1))
    assert not torch.equal(learnt([0.0, 0.8], 2), learnt(0.0, 2))


@pytest.mark.parametrize("name", NAMES)
def test_a_loss_that_is_not_finite_is_reported_and_not_applied(name: str) -> None:
    environments = environments_for(name, GUESS, 4)
    agent = build(name, environments)
    rollout = first_rollout(agent, environments, 4)
    play(agent, environments, rollout)
    rollout.rewards[2, 1] = float("nan")
    before = agent.flat.parameters.clone()
    assert not agent.update(rollout, 1e-3, 0.0).finite
    assert torch.equal(agent.flat.parameters, before)
    assert agent.optimizer.steps == 0


@pytest.mark.parametrize("name", [name for name in NAMES if name not in ("dqn", "sac")])
def test_a_rollout_of_reset_steps_alone_changes_nothing(name: str) -> None:
    """With a gradient of 0, momentum would still move parameters. DQN and SAC learn from their replay buffer anyway."""
    environments = environments_for(name, VECTOR, 4)
    agent = build(name, environments)
    rollout = first_rollout(agent, environments, 9)
    found = []
    for valid in (True, False):
        play(agent, environments, rollout)
        rollout.valid.logical_and_(torch.tensor(valid))
        before = agent.flat.parameters.clone()
        statistics = agent.update(rollout, 1e-2, 0.0)
        assert statistics.finite
        assert torch.equal(agent.flat.parameters, before) is not valid
        found.append((agent.optimizer.steps, list(statistics.named)))
        rollout.carry()
    (steps, names), (steps_after, names_after) = found
    assert steps_after == steps
    assert "grad_norm" in names
    assert set(names_after) <= {"epsilon"}, "there are no losses to report"
    environments.close()


@pytest.mark.parametrize("name", NAMES)
def test_reset_steps_teach_nothing(name: str) -> None:
    """The vector environment resets in a step of its own, whose reward must not matter."""
    parameters = []
    for garbage in (0.0, 1e6):
        environments = environments_for(name, VECTOR, 4)
        agent = build(name, environments)
        rollout = first_rollout(agent, environments, 9)
        for _ in range(2):
            play(agent, environments, rollout)
            assert (~rollout.valid).sum() >= 8
            rollout.rewards[~rollout.valid] = garbage
            assert agent.update(rollout, 1e-2, 0.0).finite
            rollout.carry()
        parameters.append(agent.flat.parameters.clone())
    assert torch.equal(parameters[0], parameters[1])


@pytest.mark.parametrize("name", slow_except(NAMES, "ppo", "dqn"))
def test_a_resumed_algorithm_continues_exactly_with_the_same_seed(name: str) -> None:
    """With running statistics of observations, a target network, and a replay buffer in the checkpoint."""
    early_target = {"algorithm.target_update_steps": 2} if name in ("nstep_q", "dqn") else {}
    environments = environments_for(name, GUESS, 4)
    first, second = (build(name, environments, True, **early_target) for _ in range(2))
    train(first, environments, 3, LR)
    resume_from(first, second)
    if isinstance(first, OffPolicy) and isinstance(second, OffPolicy):
        second.load_replay_state({state: tensor.clone() for state, tensor in first.replay_state().items()})
    for agent in (first, second):
        train(agent, environments_for(name, GUESS, 4), 3, LR)
    assert torch.equal(first.flat.parameters, second.flat.parameters)
