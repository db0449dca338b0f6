"""Vector environments, Atari games and single environments write the same kind of rollout."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import patch

import ale_py
import numpy as np
import pytest
import torch
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from tests.rl.scripted import Game, ScriptedEnv
from tests.simulators.pools import environment_spec, started, started_vector
from zpala.errors import UnsupportedEnvironment
from zpala.rl.action_spaces import ActionSpace, Discrete
from zpala.rl.learning.returns import discounts, n_step_returns
from zpala.rl.rollout import Rollout
from zpala.simulators.atari import AtariSettings
from zpala.simulators.episodes import Episode
from zpala.simulators.pool import Pool
from zpala.simulators.settings import EnvironmentConfig

Policy = Callable[[NDArray[Any]], NDArray[Any]]


def new_rollout(pool: Pool, steps: int) -> Rollout:
    """Returns a rollout that begins with the first observations of ``pool``."""
    columns = len(pool.row.valid)
    rollout = Rollout(pool.format.spec, steps, columns)
    rollout.observation(0, 0, columns)[...] = pool.row.next_observation
    return rollout


def play(pool: Pool, steps: int, policy: Policy | None = None) -> tuple[Rollout, list[list[Episode]]]:
    """Returns one rollout from the first observation on, and the episodes that each step ended. The default action is 0."""
    rollout = new_rollout(pool, steps)
    n = rollout.num_envs
    ended = []
    for t in range(steps):
        if policy is not None:
            rollout.set_actions(t, 0, n, torch.from_numpy(policy(rollout.observation(t, 0, n))))
        ended.append(pool.step(rollout.action(t, 0, n), rollout.row(t, 0, n)))
    return rollout, ended


def started_atari(game: str, num_envs: int, limit: int | None = None, **atari: Any) -> Pool:
    """Returns a pool with any ``AtariSettings``, including those that [environment] doesn't offer."""
    chosen = AtariSettings(**atari)
    with patch.object(EnvironmentConfig, "atari_settings", return_value=chosen):
        return started(game, num_envs, range(1, num_envs + 1), life_loss=chosen.life_loss, max_episode_steps=limit)


def random_policy(space: ActionSpace, seed: int = 0) -> Policy:
    rng = np.random.default_rng(seed)
    return lambda observation: space.sample(rng, len(observation))


def alternating(observation: NDArray[Any]) -> NDArray[np.int64]:
    return np.asarray(observation.sum(axis=1) % 2, dtype=np.int64)


def scripted(scripts: list[list[Game]], mode: AutoresetMode) -> Pool:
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


@settings(deadline=None, max_examples=25)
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


def test_disabled_autoreset_is_rejected() -> None:
    with pytest.raises(UnsupportedEnvironment, match="SAME_STEP or NEXT_STEP"):
        scripted([[Game(1, True, False)]], AutoresetMode.DISABLED)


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


def test_native_cartpole_is_truncated_by_its_time_limit() -> None:
    pool = started("CartPole-v1", 2, seeds=[1, 2], args={"max_episode_steps": 5})
    rollout, ended = play(pool, 6, random_policy(Discrete(2)))
    assert rollout.truncated[4].all()
    assert not rollout.terminated.any()
    assert [episode.length for episode in ended[4]] == [5, 5]
    assert torch.equal(rollout.final_observations[4], rollout.observations[5])


def test_seeds_decide_everything() -> None:
    for env_id in ("CartPole-v1", "Acrobot-v1", "pong"):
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


@pytest.mark.parametrize("name", ["CartPole-v1", "Acrobot-v1"])
def test_closing_twice_is_harmless(name: str) -> None:
    pool = started(name, 1, seeds=[1])
    assert pool.close()
    assert pool.close()


def test_atari_names_are_one_game_and_settings_come_from_us_alone() -> None:
    specs = [environment_spec(name) for name in ("ALE/Pong-v5", "PongNoFrameskip-v4", "pong")]
    assert [spec.agreement() for spec in specs] == [specs[0].agreement()] * 3
    assert specs[0].observation_shape == (4, 84, 84)
    assert specs[0].observation_dtype == np.uint8
    assert specs[0].actions == Discrete(6)
    assert specs[0].frame_skip == 4
    assert "sticky_action_probability=0.0" in specs[0].agreement()["environment"]
    sticky = environment_spec("pong", sticky_action_probability=0.25)
    assert sticky.agreement() != specs[0].agreement()
    assert started_atari("pong", 1, full_action_space=True).format.spec.actions == Discrete(18)


@pytest.mark.slow
def test_atari_returns_are_the_raw_score_of_whole_games() -> None:
    """Games of four lives with rewards far above 1: a clipped reward or a life taken for a game would show."""
    pool = started("ms_pacman", 4, seeds=[1, 2, 3, 4])
    rollout, ended = play(pool, 700, random_policy(Discrete(9)))
    assert rollout.rewards.max() >= 10.0
    games = [(t, episode) for t, step in enumerate(ended) for episode in step]
    assert games
    begun = [0] * 4
    for t, episode in games:
        start, n = begun[episode.environment], episode.environment
        assert episode.return_ == rollout.rewards[start : t + 1, n].sum().item()
        assert episode.length == t + 1 - start
        assert rollout.terminated[start : t + 1, n].tolist() == [False] * (t - start) + [True]
        begun[n] = t + 1
    assert max(episode.length for _, episode in games) > 250


def test_atari_truncation_hands_out_the_final_observation() -> None:
    pool = started_atari("pong", 2, max_episode_frames=120, noop_max=0)
    rollout, ended = play(pool, 40, random_policy(Discrete(6)))
    assert rollout.truncated.any()
    assert not rollout.terminated.any()
    t, n = rollout.truncated.nonzero()[0].tolist()
    assert not torch.equal(rollout.final_observations[t, n], rollout.observations[t + 1, n])
    # The three older frames of the final stack are the three newer ones of the observation before.
    assert torch.equal(rollout.final_observations[t, n, :3], rollout.observations[t, n, 1:])
    assert [episode.environment for episode in ended[t]] == rollout.truncated[t].nonzero().flatten().tolist()


def test_atari_steps_are_those_of_a_plain_emulator() -> None:
    """Score for score: four frames per action, the smallest set of actions in its order, no action repeated by chance."""
    pool = started_atari("pong", 1, noop_max=0)
    rollout, _ = play(pool, 150, random_policy(Discrete(6), seed=3))
    path = ale_py.roms.get_rom_path("pong")
    assert path is not None
    emulator = ale_py.ALEInterface()
    emulator.setFloat("repeat_action_probability", 0.0)
    emulator.loadROM(path)
    emulator.reset_game()
    emulator.act(ale_py.Action.FIRE)
    legal = emulator.getMinimalActionSet()
    rewards = [sum(emulator.act(legal[action]) for _ in range(4)) for action in rollout.actions[:, 0].tolist()]
    assert min(rewards) == -1
    assert rewards == rollout.rewards[:, 0].tolist()


def test_observations_are_stored_as_bytes_or_single_floats() -> None:
    assert environment_spec("pong").observation_dtype == np.uint8
    assert environment_spec("CartPole-v1").observation_dtype == np.float32
    assert environment_spec("tests.rl.scripted:DoublesEnv").observation_dtype == np.float32
