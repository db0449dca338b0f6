"""``zpala video``: content of the files."""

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
from zpala.errors import ConfigError
from zpala.results.video import RepetitionDetector, ScoreOverlay, record_video


def with_any_arguments(**arguments: Any) -> gymnasium.Env[Any, Any]:
    return gymnasium.make("CartPole-v1", **arguments)


class NoScreen(Exception):
    """In a file that is named by its path, it belongs to a module below ``zpala.system.user_code.file_importer``."""


class Blind(CartPoleEnv):
    def render(self) -> None:
        raise NoScreen("no screen")


class Flicker(gymnasium.Env[Any, Any]):
    """A game that alternates between two frames, at one frame per second."""

    metadata = {"render_fps": 1}  # noqa: RUF012
    observation_space = gymnasium.spaces.Discrete(2)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, render_mode: str | None = None) -> None:
        self.state = 0

    def reset(self, **arguments: Any) -> Any:
        return self.state, {}

    def step(self, action: Any) -> Any:
        self.state = 1 - self.state
        return self.state, 0.0, False, False, {}

    def render(self) -> Any:
        return np.full((8, 8, 3), 255 * self.state, np.uint8)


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


@pytest.mark.slow
def test_a_video_can_have_other_arguments_than_training(tmp_path: Path) -> None:
    run = untrained(tmp_path, f"{__name__}:with_any_arguments")
    assert (
        CliRunner()
        .invoke(app, ["video", str(run), "--out", str(tmp_path / "video.gif"), "--env-arg", "max_episode_steps=5"])
        .exit_code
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
    assert count_frames_and_secs(tmp_path / "video.mp4") == (30, 2.0), "the agent sees every fourth of 60 frames"


def test_what_cannot_be_recorded_says_why(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="parameter render_mode"):
        record_video(untrained(tmp_path, LENGTHS), tmp_path / "video.gif")
    with pytest.raises(ConfigError, match=r"its render\(\) raised NoScreen: no screen \("):
        record_video(untrained(tmp_path / "blind", f"{__file__}:Blind"), tmp_path / "video.gif")
    with pytest.raises(ConfigError, match="mp4 or"):
        record_video(tmp_path / "run", tmp_path / "video.avi")


class MuJoCoError(Exception):
    __module__ = "mujoco"


class WithoutDisplay(CartPoleEnv):
    def render(self) -> None:
        raise MuJoCoError("an OpenGL platform library has not been loaded into this process")


def test_mujoco_without_a_display_names_its_variable(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"OpenGL platform library.*MUJOCO_GL=egl") as raised:
        record_video(untrained(tmp_path, f"{__name__}:WithoutDisplay"), tmp_path / "video.gif")
    assert "uint8" not in str(raised.value)


class Draws(CartPoleEnv):
    frame: Any = None

    def render(self) -> Any:
        return self.frame


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(6, 8), (6, 8, 1), (6, 8, 3), (6, 8, 4)])
def test_grey_and_transparent_frames_are_recorded(
    shape: tuple[int, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Draws, "frame", np.full(shape, 200, np.uint8))
    record_video(untrained(tmp_path, f"{__name__}:Draws"), tmp_path / "video.gif", seconds=0.1)
    assert (imageio.imread(tmp_path / "video.gif")[0, 0, 0] == 200).all()


@pytest.mark.slow
@pytest.mark.parametrize("frame", [None, "text", np.zeros((6, 8, 3)), np.zeros((3, 6, 8), np.uint8)])
def test_other_frames_get_an_error_that_names_the_format(
    frame: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Draws, "frame", frame)
    with pytest.raises(ConfigError, match=r"render\(\) returned .*uint8 array of height x width x 3"):
        record_video(untrained(tmp_path, f"{__name__}:Draws"), tmp_path / "video.gif")


@pytest.mark.slow
@pytest.mark.parametrize("env_id", ["CartPole-v1", "tests.results.test_evaluate:only_twenty"])
def test_a_vector_environment_is_recorded(env_id: str, tmp_path: Path) -> None:
    config = configure(env_id).with_num_envs(20)
    save(tmp_path, "n0", config, parameters_of(config, 2))
    record_video(tmp_path, tmp_path / "video.gif", seconds=0.1)
    assert len(imageio.imread(tmp_path / "video.gif")) == 5


@pytest.mark.parametrize("first", [(75, 101), (1, 1), (3, 2001), (2001, 3), (3000, 5000)])
def test_all_frames_of_a_video_have_one_even_size_that_players_show(first: tuple[int, int]) -> None:
    add_score = ScoreOverlay()
    frames = [add_score(np.full((*size, 3), 200, np.uint8), 1.0) for size in (first, (80, 101), (1, 1), (400, 3))]
    assert len({frame.shape for frame in frames}) == 1
    height, width, _ = frames[0].shape
    assert height % 2 == width % 2 == 0
    assert 20 < height < 2100
    assert 100 < width < 2100
    assert all((frame[0, 0] == 200).all() for frame in frames)


@pytest.mark.slow
def test_a_video_of_a_stuck_agent_gets_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = untrained(tmp_path, f"{__name__}:Flicker")
    record_video(run, tmp_path / "video.gif", seconds=6.0)
    assert "stuck" not in caplog.text
    record_video(run, tmp_path / "video.gif", seconds=9.0)
    assert "from second 2 to 9" in caplog.text
    assert "--stochastic" in caplog.text


def test_frames_of_an_earlier_episode_are_no_repetition() -> None:
    repetitions = RepetitionDetector()
    for episode in range(2):
        for brightness in range(3):
            repetitions.add(np.full((2, 2, 3), brightness, np.uint8), episode)
    assert not repetitions.longest
