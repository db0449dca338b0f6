"""``zpala video``: content of the files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gymnasium
import imageio.v3 as imageio
import numpy as np
import pytest
from gymnasium.envs.classic_control import CartPoleEnv
from imageio_ffmpeg import count_frames_and_secs
from typer.testing import CliRunner

from tests.results.test_evaluate import LENGTHS, configure, parameters_of, save
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.results.video import RgbConverter, ScoreOverlay, _open, record_video
from zpala.simulators.instances import Instance
from zpala.simulators.make import environment_spec


def with_any_arguments(**arguments: Any) -> gymnasium.Env[Any, Any]:
    return gymnasium.make("CartPole-v1", **arguments)


class NoScreen(Exception):
    """In a file that is named by its path, it belongs to a module below ``zpala.system.user_code.files``."""


class Blind(CartPoleEnv):
    def render(self) -> None:
        raise NoScreen("no screen")


def untrained(folder: Path, environment: str) -> Path:
    config = configure(environment)
    save(folder / "run", "n0", config, parameters_of(config, 2))
    return folder / "run"


@pytest.mark.slow
def test_a_video_has_a_frame_for_every_step_of_its_episodes(tmp_path: Path) -> None:
    text = record_video(untrained(tmp_path, f"{__name__}:with_any_arguments"), tmp_path / "video.gif", episodes=2)
    returns = [int(word) for word in text.rpartition("return ")[2].split(", ")]
    assert len(returns) == 2
    frames = imageio.imread(tmp_path / "video.gif")
    assert abs(len(frames) - sum(returns)) <= 2  # GIF joins equal neighbours
    assert (frames[0] != frames[len(frames) // 2]).any()


def test_a_video_can_have_other_arguments_than_training(tmp_path: Path) -> None:
    run = untrained(tmp_path, f"{__name__}:with_any_arguments")
    assert (
        CliRunner().invoke(app, ["video", str(run), "--out", str(tmp_path / "video.gif"), "--env-arg", "max_episode_steps=5"]).exit_code
        == 0
    )
    assert len(imageio.imread(tmp_path / "video.gif")) == 5


@pytest.mark.slow
def test_an_atari_video_is_in_colour(tmp_path: Path) -> None:
    run = untrained(tmp_path, "pong")
    assert record_video(run, tmp_path / "video.gif", seconds=2.0).endswith("so far")
    field = imageio.imread(tmp_path / "video.gif")[-1][100:300, 20:300].astype(int)
    assert (field[..., 0] - field[..., 2]).mean() > 50, "Pong's field is brown"
    record_video(run, tmp_path / "video.mp4", seconds=2.0)
    assert count_frames_and_secs(tmp_path / "video.mp4") == (30, 2.0)  # 60 frames per second, of which the agent sees every fourth


def test_an_atari_video_shows_a_new_game_after_a_time_limit(tmp_path: Path) -> None:
    settings = {"environment.id": "pong", "environment.max_episode_steps": 9}
    environments, render, _ = _open(load_config(None, settings, {}), environment_spec("pong"), 0, Instance(0, tmp_path))
    environments.close()
    frames = [np.array(render(np.array([2]))) for _ in range(20)]
    assert [step for step in range(20) if np.array_equal(frames[step], frames[0])] == [0, 9, 18]


def test_what_cannot_be_recorded_says_why(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="parameter render_mode"):
        record_video(untrained(tmp_path, LENGTHS), tmp_path / "video.gif")
    with pytest.raises(ConfigError, match=r"its render\(\) raised NoScreen: no screen \("):
        record_video(untrained(tmp_path / "blind", f"{__file__}:Blind"), tmp_path / "video.gif")
    with pytest.raises(ConfigError, match="mp4 or"):
        record_video(tmp_path / "run", tmp_path / "video.avi")


GREY = np.arange(12, dtype=np.uint8).reshape(3, 4) * 20
COLOURED = np.stack([GREY, GREY + 1, GREY + 2], axis=2)


@pytest.mark.parametrize(
    ("rendered", "expected"),
    [
        (GREY, GREY[..., None]),
        (GREY[..., None], GREY[..., None]),
        (COLOURED, COLOURED),
        (np.dstack([COLOURED, GREY]), COLOURED),
        (np.repeat(COLOURED, 2, axis=1).transpose(2, 0, 1), np.repeat(COLOURED, 2, axis=1)),
        (COLOURED.astype(np.int64), COLOURED),
        (COLOURED.astype(np.float64), COLOURED),
        (COLOURED / np.float32(255) + np.float32(1e-4), COLOURED),
        (GREY > 100, np.where(GREY > 100, 255, 0)[..., None]),
        ([GREY, COLOURED], COLOURED),
        (COLOURED.tolist(), COLOURED),
    ],
)
def test_every_kind_of_frame_is_recorded(rendered: Any, expected: Any) -> None:
    assert np.array_equal(RgbConverter()(rendered), np.broadcast_to(expected, (*expected.shape[:2], 3)))  # type: ignore[arg-type]


def test_a_missing_frame_repeats_the_last_one() -> None:
    to_rgb = RgbConverter()
    assert to_rgb(None) is None, "nothing was drawn before the first step"
    shown = to_rgb(COLOURED)
    assert to_rgb(None) is shown
    assert to_rgb([]) is shown
    for wrong in ("text", np.zeros((2, 3, 4, 5)), np.zeros((0, 5, 3))):
        with pytest.raises(ValueError, match=r"str|shape"):
            to_rgb(wrong)
    blind = RgbConverter()
    blind(None)
    with pytest.raises(ValueError, match="NoneType"):
        blind(None)


@pytest.mark.parametrize("first", [(75, 101), (1, 1), (3, 2001), (2001, 3), (3000, 5000)])
@pytest.mark.parametrize("then", [(80, 101), (1, 1), (400, 3)])
def test_all_frames_of_a_video_have_one_even_size_that_players_show(first: tuple[int, int], then: tuple[int, int]) -> None:
    add_score = ScoreOverlay()
    frames = [add_score(np.full((*size, 3), 200, np.uint8), 1.0) for size in (first, then)]
    assert frames[0].shape == frames[1].shape
    height, width, _ = frames[0].shape
    assert height % 2 == width % 2 == 0
    assert 20 < height < 2100
    assert 100 < width < 2100
    assert all((frame[0, 0] == 200).all() for frame in frames)
