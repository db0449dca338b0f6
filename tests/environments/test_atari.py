"""Atari games: their steps, lost lives and time limits, compared with a plain emulator."""

from pathlib import Path
from typing import Any

import ale_py
import numpy as np
import pytest
import torch

from tests.environments.pools import environment_spec, started
from tests.environments.test_make import play, random_policy
from zpala.config.precedence import load_config
from zpala.environments.adapters import atari
from zpala.environments.adapters.atari_arguments import atari_arguments, describe_atari
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.episodes import Episode
from zpala.errors import UnsupportedEnvironment
from zpala.rl.action_spaces import Discrete
from zpala.rl.rollout import Rollout

Step = tuple[float, bool, bool]  # reward, terminated, truncated
NOT_STICKY = {"repeat_action_probability": 0.0}
EXAMPLES = Path(__file__).parents[2] / "examples"


def played(game: str, steps: int, num_envs: int = 1, **settings: Any) -> tuple[Rollout, list[list[Episode]]]:
    pool = started(game, num_envs, range(1, num_envs + 1), **settings)
    return play(pool, steps, random_policy(pool.format.spec.actions, seed=3))


def emulate(game: str, actions: list[int], life_loss: bool, limit: int | None) -> tuple[list[Step], list[Episode]]:
    """Plays without no-ops and sticky actions. A lost life counts as in OpenAI baselines' EpisodicLifeEnv."""
    path = ale_py.roms.get_rom_path(game)
    assert path is not None
    emulator = ale_py.ALEInterface()
    emulator.setFloat("repeat_action_probability", 0.0)
    emulator.loadROM(path)
    legal = emulator.getMinimalActionSet()
    steps: list[Step] = []
    episodes = []
    rewards: list[float] = []
    for action in actions:
        if not rewards:
            emulator.reset_game()
            emulator.act(ale_py.Action.FIRE)
        lives = emulator.lives()
        rewards.append(sum(emulator.act(legal[action]) for _ in range(4) if not emulator.game_over()))
        is_over = emulator.game_over()
        is_cut_off = len(rewards) == limit and not is_over
        steps.append((rewards[-1], is_over or (life_loss and 0 < emulator.lives() < lives), is_cut_off))
        if is_over or is_cut_off:
            episodes.append(Episode(0, sum(rewards), len(rewards)))
            rewards = []
    return steps, episodes


@pytest.mark.parametrize(
    ("game", "length", "life_loss", "limit"),
    [
        pytest.param("breakout", 400, True, None, marks=pytest.mark.slow),
        ("pong", 150, True, 120),  # It has no lives, and negative rewards.
        pytest.param("breakout", 400, False, None, marks=pytest.mark.slow),
        pytest.param("qbert", 800, True, None, marks=pytest.mark.slow),  # Its rewards are above 1.
    ],
)
def test_steps_and_episodes_are_those_of_a_plain_emulator(
    game: str, length: int, life_loss: bool, limit: int | None
) -> None:
    rollout, ended = played(game, length, life_loss=life_loss, max_episode_steps=limit, args={"noop_max": 0})
    steps, episodes = emulate(game, rollout.actions[:, 0].tolist(), life_loss, limit)
    columns = (rollout.rewards, rollout.terminated, rollout.truncated)
    assert list(zip(*(column[:, 0].tolist() for column in columns), strict=True)) == steps
    assert [episode for step in ended for episode in step] == episodes
    assert episodes
    assert rollout.rewards.any()
    lost_lives = [t for t in range(length) if rollout.terminated[t, 0] and not ended[t]]
    assert bool(lost_lives) is (life_loss and game != "pong")
    assert torch.equal(rollout.final_observations[lost_lives], rollout.observations[1:][lost_lives])


@pytest.mark.slow
@pytest.mark.parametrize("life_loss", [False, True])
def test_only_episodes_at_their_limit_are_restarted(life_loss: bool) -> None:
    """Some games end before the limit, so the others reach theirs at different times. No-ops don't count."""
    limit = 190
    rollout, ended = played("breakout", 400, 3, max_episode_steps=limit, life_loss=life_loss)
    games = [(t, episode) for t, step in enumerate(ended) for episode in step]
    assert 0 < rollout.truncated.sum() < len(games)
    begun = [0] * 3
    has_ended = torch.zeros_like(rollout.truncated)
    for t, episode in games:
        n = episode.environment
        assert episode.length == t + 1 - begun[n] <= limit
        assert episode.return_ == rollout.rewards[begun[n] : t + 1, n].sum().item()
        assert bool(rollout.truncated[t, n]) is (episode.length == limit)
        begun[n] = t + 1
        has_ended[t, n] = True
    assert not (rollout.truncated & ~has_ended).any()
    assert not rollout.terminated[1:][has_ended[:-1]].any(), "a new game has lost a life"
    # Two consecutive observations share three frames, unless a new game has begun in between.
    newest_frames = rollout.observations[:-1, :, 1:]
    assert torch.equal((rollout.observations[1:, :, :3] != newest_frames).flatten(2).any(2), has_ended)
    assert torch.equal(rollout.final_observations[rollout.truncated][:, :3], newest_frames[rollout.truncated])


def test_the_emulators_own_limit_hands_out_the_final_observation() -> None:
    rollout, ended = played("pong", 40, args={"max_num_frames_per_episode": 120})
    assert not rollout.terminated.any()
    t, n = rollout.truncated.nonzero()[0].tolist()
    assert not torch.equal(rollout.final_observations[t, n], rollout.observations[t + 1, n])
    assert torch.equal(rollout.final_observations[t, n, :3], rollout.observations[t, n, 1:])
    assert [episode.length for episode in ended[t]] == [t + 1]


@pytest.mark.parametrize(
    ("name", "args", "protocol"),
    [
        ("ALE/Pong-v5", {}, "sticky actions (0.25)"),
        ("ale_py:ALE/Pong-v5", {}, "sticky actions (0.25)"),
        ("PongNoFrameskip-v0", {}, "sticky actions (0.25)"),
        ("PongNoFrameskip-v4", {}, "no sticky actions"),
        ("Pong-v0", {}, "sticky actions (0.25), frameskip=(2, 5)"),
        ("Pong-v4", {}, "no sticky actions, frameskip=(2, 5)"),
        ("pong", {}, "no sticky actions"),
        ("ALE/Pong-v5", NOT_STICKY, "no sticky actions"),
        ("Pong-v4", {"repeat_action_probability": 0.1, "frameskip": 1}, "sticky actions (0.1), frameskip=1"),
    ],
)
def test_an_id_has_its_registered_protocol_unless_an_argument_changes_it(
    name: str, args: dict[str, Any], protocol: str
) -> None:
    assert describe_atari(EnvironmentConfig(id=name, args=args))[0] == f"Atari protocol: {protocol}"


@pytest.mark.parametrize("preset", ["paac", "gala", "pala", "a2c-atari", "ppo-atari", "dqn-atari", "nstep_q-atari"])
def test_a_preset_has_no_sticky_actions_unless_the_users_id_has_them(preset: str) -> None:
    assert atari_arguments(load_config(None, {"preset": preset}).environment).repeat_action_probability == 0
    config = load_config(None, {"preset": preset, "environment.id": "ALE/Qbert-v5"})
    assert atari_arguments(config.environment).repeat_action_probability == 0.25


@pytest.mark.parametrize("name", ["pong.toml", "breakout.toml"])
def test_the_run_files_have_the_protocol_of_the_results(name: str) -> None:
    assert describe_atari(load_config(EXAMPLES / name, {}).environment) == ["Atari protocol: no sticky actions"]


@pytest.mark.slow
@pytest.mark.parametrize("wrappers", [[], ["ClipReward(-1, 1)"]])
@pytest.mark.parametrize(("name", "is_sticky"), [("ALE/Pong-v5", True), ("PongNoFrameskip-v4", False)])
def test_only_sticky_actions_make_two_games_with_equal_actions_differ(
    name: str, is_sticky: bool, wrappers: list[str]
) -> None:
    pool = started(name, 2, [1, 2], args={"noop_max": 0}, wrappers=wrappers)
    are_equal = []
    for step in range(60):
        pool.step(np.full(2, 2 + step % 2))  # The paddle moves up and down in turn.
        are_equal.append(np.array_equal(*pool.row.next_observation))
    assert all(are_equal) is not is_sticky


@pytest.mark.slow
def test_nodes_agree_on_a_game_by_its_settings_and_not_by_its_name() -> None:
    spec = environment_spec("pong")
    assert (spec.observation_shape, spec.observation_dtype) == ((4, 84, 84), np.dtype(np.uint8))
    assert (spec.actions, spec.frame_skip) == (Discrete(6), 4)
    assert environment_spec("ALE/Pong-v5", args=NOT_STICKY).config_fingerprint() == spec.config_fingerprint()
    assert environment_spec("ALE/Pong-v5").config_fingerprint() != spec.config_fingerprint()
    assert environment_spec("pong", life_loss=True).config_fingerprint() != spec.config_fingerprint()
    assert environment_spec("pong", args={"noop_max": 0}).config_fingerprint() != spec.config_fingerprint()


@pytest.mark.parametrize(
    ("game", "steps", "args"),
    [
        ("breakout", 70, {}),
        pytest.param("qbert", 200, {"full_action_space": True, "use_fire_reset": False}, marks=pytest.mark.slow),
        pytest.param("freeway", 70, {"frameskip": 3, "img_height": 64, "stack_num": 2}, marks=pytest.mark.slow),
        pytest.param("seaquest", 70, {"grayscale": False, "maxpool": False}, marks=pytest.mark.slow),
    ],
)
def test_a_wrapped_game_has_the_frames_of_the_vector_environment(game: str, steps: int, args: dict[str, Any]) -> None:
    settings: dict[str, Any] = {"args": {"noop_max": 0, **args}, "life_loss": True, "max_episode_steps": steps - 10}
    vector, vector_episodes = played(game, steps, **settings)
    single, single_episodes = played(game, steps, wrappers=["ClipReward(0.5, 1)"], **settings)
    assert (single.observations.int() - vector.observations.int()).abs().max() <= 1, "only the rounding may differ"
    assert torch.equal(single.terminated, vector.terminated)
    assert single.terminated.any() or game != "breakout"
    assert torch.equal(single.truncated, vector.truncated)
    assert torch.equal(single.rewards, vector.rewards.clamp(0.5, 1))
    assert single_episodes == vector_episodes


@pytest.mark.slow
def test_mode_and_difficulty_reach_the_emulator() -> None:
    args: dict[str, Any] = {"mode": 3, "difficulty": 1, "obs_type": "ram", "repeat_action_probability": 0.0}
    rollout, _ = played("freeway", 30, args={**args, "noop_max": 0})
    plain = ale_py.AtariEnv("freeway", **args)
    plain.reset(seed=1)
    memories = [plain.step(action)[0] for action in rollout.actions[:, 0].tolist()]
    assert np.array_equal(rollout.observations[1:, 0].numpy(), memories)
    assert "mode or difficulty" in describe_atari(EnvironmentConfig(id="freeway", args=args))[1]
    assert len(describe_atari(EnvironmentConfig(id="freeway", args={"full_action_space": True}))) == 1


@pytest.mark.parametrize(
    ("args", "text"),
    [
        ({"mode": 99}, r"modes \[0, 1\]"),
        ({"frame_skip": 2}, "Did you mean frameskip"),
        ({"stack_num": 0}, "stack_num=0"),
        ({"episodic_life": True}, r"environment\.life_loss"),
    ],
)
def test_a_wrong_argument_is_refused_with_the_right_ones(args: dict[str, Any], text: str) -> None:
    with pytest.raises(UnsupportedEnvironment, match=text):
        environment_spec("pong", args=args)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "args"), [("breakout", {}), ("BreakoutNoFrameskip-v4", {"mode": 0})])
def test_a_game_without_a_serve_is_cut_off_with_a_warning_unless_the_user_has_set_the_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str, args: dict[str, Any]
) -> None:
    """The reset serves the first ball, and the agent never moves. The names differ because a warning comes once."""
    monkeypatch.setattr(atari, "STUCK_FRAMES", 4 * 60)
    steps, _ = emulate("breakout", [0] * 100, life_loss=True, limit=None)
    length = steps.index((0, True, False)) + 1 + 60

    def lengths(**more: int) -> list[int]:
        pool = started(name, 1, args={"noop_max": 0, **args, **more})
        return [episode.length for _ in range(2 * length) for episode in pool.step(np.zeros(1, np.int64))]

    assert lengths(max_num_frames_per_episode=108_000) == []
    assert "stuck" not in caplog.text
    assert lengths() == [length, length]
    assert caplog.text.count("stuck") == 1


@pytest.mark.parametrize("args", [{}, {"maxpool": False}, {"frameskip": (2, 5)}])
def test_a_recorded_game_shows_objects_that_flicker_and_plays_as_usual(args: dict[str, Any]) -> None:
    """Asteroids draws its ship in the middle of the screen, and its rocks in the frames between."""
    plain = started("asteroids", 1, [1], args={**args, "mode": 1})
    recorded = started("asteroids", 1, [1], args={**args, "mode": 1, "render_mode": "rgb_array"})
    for _ in range(8):
        for pool in (plain, recorded):
            pool.step(np.zeros(1, np.int64))
        assert np.array_equal(recorded.row.next_observation, plain.row.next_observation)
        is_lit = recorded.inspect(lambda simulator: simulator.env.render()).any(axis=-1)
        ship = is_lit[95:115, 75:95].sum()
        assert ship > 10
        assert is_lit[20:].sum() - ship > 200


@pytest.mark.slow
@pytest.mark.parametrize("wrappers", [[], ["ClipReward(-1, 1)"]])
@pytest.mark.parametrize(("stickiness", "serves"), [(0.0, {True}), (0.5, {True, False})])
def test_only_sticky_actions_drop_the_fire_of_a_reset(
    stickiness: float, serves: set[bool], wrappers: list[str]
) -> None:
    """The manual says so, and the published scores have this reset. Only a ball that was served moves."""
    pool = started("breakout", 8, range(8), args={"repeat_action_probability": stickiness}, wrappers=wrappers)
    for _ in range(8):
        pool.step(np.zeros(8, np.int64))
    assert {not np.array_equal(frames[0], frames[-1]) for frames in pool.row.next_observation} == serves


def test_a_game_with_nine_actions_takes_continuous_ones() -> None:
    assert "slower" in describe_atari(EnvironmentConfig(id="skiing", args={"continuous": True}))[1]
    pool = started("skiing", 1, args={"continuous": True})
    pool.step(np.array([[1.0, 0.0, 1.0]], np.float32))
    assert pool.row.valid.all()


def test_a_rom_that_ale_cannot_play_is_refused() -> None:
    with pytest.raises(UnsupportedEnvironment, match="can't play"):
        environment_spec("combat")
