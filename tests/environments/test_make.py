"""Vector environments and single environments write the same kind of rollout."""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from tests.environments.pools import started, started_vector
from tests.rl.scripted import Game, ScriptedEnv
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.pool import EnvironmentPool
from zpala.rl.action_spaces import ActionSpace, Discrete
from zpala.rl.learning.returns import discounts, n_step_returns
from zpala.rl.rollout import Rollout

Policy = Callable[[NDArray[Any]], NDArray[Any]]


def new_rollout(pool: EnvironmentPool, steps: int) -> Rollout:
    """Returns a rollout that begins with the first observations of ``pool``."""
    columns = len(pool.row.valid)
    rollout = Rollout(pool.format.spec, steps, columns)
    rollout.observation(0, 0, columns)[...] = pool.row.next_observation
    return rollout


def play(pool: EnvironmentPool, steps: int, policy: Policy | None = None) -> tuple[Rollout, list[list[Episode]]]:
    """Returns a rollout, and the episodes that each step ended. The default action is 0."""
    rollout = new_rollout(pool, steps)
    n = rollout.num_envs
    ended = []
    for t in range(steps):
        if policy is not None:
            rollout.set_actions(t, 0, n, torch.from_numpy(policy(rollout.observation(t, 0, n))))
        ended.append(pool.step(rollout.action(t, 0, n), rollout.row(t, 0, n)))
    return rollout, ended


def random_policy(space: ActionSpace, seed: int = 0) -> Policy:
    rng = np.random.default_rng(seed)
    return lambda observation: space.sample(rng, len(observation))


def alternating(observation: NDArray[Any]) -> NDArray[np.int64]:
    return np.asarray(observation.sum(axis=1) % 2, dtype=np.int64)


def scripted(scripts: list[list[Game]], mode: AutoresetMode) -> EnvironmentPool:
    envs = [ScriptedEnv(number, games) for number, games in reversed(list(enumerate(scripts)))]
    return started_vector(SyncVectorEnv([envs.pop for _ in scripts], autoreset_mode=mode))


class Transition(NamedTuple):
    observation: tuple[float, ...]
    action: int
    reward: float
    terminated: bool
    truncated: bool
    following: tuple[float, ...]
    return_: float


def transitions(rollout: Rollout, environment: int) -> list[Transition]:
    """Every valid step of one environment whose return does not depend on where the rollout was cut."""
    final_values = torch.where(rollout.truncated, rollout.final_observations.sum(-1), 0.0)
    discount = discounts(rollout.terminated, rollout.truncated, 0.75)
    returns = n_step_returns(rollout.rewards, discount, final_values, torch.zeros(rollout.num_envs))
    ended = (rollout.terminated | rollout.truncated)[:, environment]
    last = int(ended.nonzero().max()) if ended.any() else -1
    found = []
    for t in range(last + 1):
        if not rollout.valid[t, environment]:
            continue
        following = rollout.final_observations[t, environment] if ended[t] else rollout.observations[t + 1, environment]
        cell = (t, environment)
        found.append(
            Transition(
                tuple(rollout.observations[cell].tolist()),
                int(rollout.actions[cell]),
                rollout.rewards[cell].item(),
                bool(rollout.terminated[cell]),
                bool(rollout.truncated[cell]),
                tuple(following.tolist()),
                returns[cell].item(),
            )
        )
    return found


ENDINGS = st.sampled_from([(True, False), (False, True), (True, True)])
GAMES = st.lists(
    st.builds(lambda length, ending: Game(length, *ending), st.integers(1, 4), ENDINGS), min_size=1, max_size=4
)


@settings(deadline=None, max_examples=10)
@given(st.lists(GAMES, min_size=1, max_size=3))
def test_both_autoreset_modes_give_the_same_masked_transitions(scripts: list[list[Game]]) -> None:
    same, same_games = play(scripted(scripts, AutoresetMode.SAME_STEP), 24, alternating)
    following, next_games = play(scripted(scripts, AutoresetMode.NEXT_STEP), 24, alternating)
    assert same.valid.all()
    for environment in range(len(scripts)):
        expected, found = transitions(same, environment), transitions(following, environment)
        assert found
        assert found == expected[: len(found)]
        games = [
            [e for step in steps for e in step if e.environment == environment] for steps in (same_games, next_games)
        ]
        assert games[1] == games[0][: len(games[1])]


@pytest.mark.parametrize("mode", [AutoresetMode.SAME_STEP, AutoresetMode.NEXT_STEP])
def test_a_scripted_episode_is_returned_as_written(mode: AutoresetMode) -> None:
    """Two steps that terminate, then one step that is truncated; action 0 throughout."""
    games = [Game(2, True, False), Game(1, False, True)]
    rollout, ended = play(scripted([games], mode), 5, lambda observation: np.zeros(1, dtype=np.int64))
    if mode is AutoresetMode.SAME_STEP:
        assert rollout.observations[:, 0].tolist() == [[0, 0, 0], [0, 0, 1], [0, 1, 0], [0, 2, 0], [0, 2, 1], [0, 3, 0]]
        assert rollout.rewards[:, 0].tolist() == [0.0, 0.125, 1.0, 2.0, 2.125]
        assert rollout.terminated[:, 0].tolist() == [False, True, False, False, True]
        assert rollout.truncated[:, 0].tolist() == [False, False, True, False, False]
        assert rollout.final_observations[[1, 2, 4], 0].tolist() == [[0, 0, 2], [0, 1, 1], [0, 2, 2]]
        assert ended == [[], [Episode(0, 0.125, 2)], [Episode(0, 1.0, 1)], [], [Episode(0, 4.125, 2)]]
    else:
        assert rollout.observations[:, 0].tolist() == [[0, 0, 0], [0, 0, 1], [0, 0, 2], [0, 1, 0], [0, 1, 1], [0, 2, 0]]
        assert rollout.rewards[:, 0].tolist() == [0.0, 0.125, 0.0, 1.0, 0.0]
        assert rollout.valid[:, 0].tolist() == [True, True, False, True, False]
        assert rollout.terminated[:, 0].tolist() == [False, True, False, False, False]
        assert rollout.truncated[:, 0].tolist() == [False, False, False, True, False]
        assert rollout.final_observations[[1, 3], 0].tolist() == [[0, 0, 2], [0, 1, 1]]
        assert ended == [[], [Episode(0, 0.125, 2)], [], [Episode(0, 1.0, 1)], []]
        assert rollout.valid_steps() == 3


def test_native_cartpole_counts_what_it_plays() -> None:
    pool = started("CartPole-v1", 8, seeds=list(range(8)))
    rollout, ended = play(pool, 200, random_policy(Discrete(2)))
    games = [episode for step in ended for episode in step]
    assert len(games) > 30
    assert all(episode.return_ == episode.length for episode in games)
    assert rollout.rewards.sum().item() == rollout.valid_steps()
    resets = ~rollout.valid
    assert resets[1:].eq((rollout.terminated | rollout.truncated)[:-1]).all()
    assert rollout.observations[1:][resets].abs().max() <= 0.05


@pytest.mark.parametrize("env_id", ["CartPole-v1", "Acrobot-v1", pytest.param("pong", marks=pytest.mark.slow)])
def test_seeds_decide_everything(env_id: str) -> None:
    observations = []
    for seeds in ([1, 2], [1, 2], [3, 4]):
        pool = started(env_id, 2, seeds=seeds)
        observations.append(play(pool, 8, random_policy(pool.format.spec.actions))[0].observations)
    assert torch.equal(observations[0], observations[1])
    assert not torch.equal(observations[0], observations[2])


def test_single_environments_reset_in_the_step_that_ends_an_episode() -> None:
    pool = started("Acrobot-v1", 3, seeds=[1, 2, 3], args={"max_episode_steps": 4})
    rollout, ended = play(pool, 9, random_policy(Discrete(3)))
    assert rollout.valid.all()
    assert rollout.truncated.nonzero().tolist() == [[t, n] for t in (3, 7) for n in range(3)]
    assert [len(games) for games in ended] == [0, 0, 0, 3, 0, 0, 0, 3, 0]
    assert not torch.equal(rollout.final_observations[3], rollout.observations[4])


def test_closing_twice_is_harmless() -> None:
    pool = started("Acrobot-v1", 1)
    assert pool.close()
    assert pool.close()
