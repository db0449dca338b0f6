"""``zpala video``: records a run's averaged agent in full colour, with its score, as MP4 or GIF."""

import itertools
import logging
import math
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from types import MappingProxyType

import numpy as np
import torch
from gymnasium.vector import VectorEnv
from numpy.typing import NDArray

from zpala.environments.adapters.base import EnvAdapter
from zpala.environments.name_resolution import EnvFactory, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.errors import ConfigError
from zpala.results.output_files import writing
from zpala.results.rollouts import action_sampler, compare_with_training, load_agent, recording_pool, turns
from zpala.runs.trained_models import load_trained
from zpala.system.global_state import default_variables
from zpala.system.tables_and_progress import progress
from zpala.system.user_code.imports import describe
from zpala.system.user_code.signatures import signature_of

HEIGHT_MIN = 320  # Frames with fewer rows of pixels are enlarged by an integer factor.
WIDTH_MIN = 160  # The score needs this many pixels.
SIDE_MAX = 1920  # Larger frames are shrunk, because many players can't show them.
GIF_SECONDS = 20  # A longer GIF would be too large for a web page.
SUFFIXES = (".mp4", ".gif")
REPEATING_S = 5.0  # A video that shows no new frame for this long gets a warning.
_FRAME_ADVICE = 'With render_mode="rgb_array" it must return a uint8 array of height x width x 3.'
_MUJOCO_ADVICE = (
    "MuJoCo draws with OpenGL, and by default needs a display. Without one, set the environment variable "
    "MUJOCO_GL=egl, which needs libEGL, or MUJOCO_GL=osmesa, which needs libOSMesa."
)

_log = logging.getLogger(__name__)

Frame = NDArray[np.uint8]  # [height, width, 3]
# A function that renders a frame before every step. It returns None if the environment has drawn nothing yet.
Render = Callable[[], Frame | None]


# With these variables, pygame draws without a window, and SIGTERM still ends the process.
@default_variables(SDL_VIDEODRIVER="dummy", SDL_NO_SIGNAL_HANDLERS="1")
def record_video(
    run: Path,
    out: Path,
    *,
    episodes: int = 1,
    checkpoint: str | None = None,
    seconds: float = 60.0,
    seed: int = 0,
    stochastic: bool | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> str:
    """Records ``episodes`` episodes as the video ``out``, at most ``seconds`` long. Returns a summary line to print."""
    if out.suffix.lower() not in SUFFIXES:
        raise ConfigError(f"--out {out}: give a name that ends with .mp4 or .gif.")
    try:
        import imageio_ffmpeg  # noqa: F401
        import PIL  # noqa: F401
    except ImportError as error:
        raise ConfigError(
            f"zpala video needs imageio-ffmpeg and Pillow ({error}). Install them: pip install 'zpala[video]'."
        ) from None
    config, parameters, wrapper_states, manifest = load_trained(
        run, checkpoint=checkpoint, overrides=overrides, trust=trust
    )
    settings = _with_render_mode(config.environment)
    with (
        progress(f"recording {settings.label}") as advance,
        recording_pool(settings, seed % 2**31, PoolOptions(states=wrapper_states)) as pool,
    ):
        spec = pool.format.spec
        compare_with_training(config, spec, manifest)
        render, fps = _renderer(settings, pool)
        is_gif = out.suffix.lower() == ".gif"
        if is_gif:
            seconds = min(seconds, GIF_SECONDS)
        max_frames = max(1, int(fps * seconds))
        write = _write_gif if is_gif else _write_mp4
        agent = load_agent(config, spec, parameters, torch.device("cpu"))
        sampler = action_sampler(manifest, stochastic, seed)
        returns: list[float] = []
        score = 0.0
        frame_count = 0
        add_score = ScoreOverlay()
        repetitions = RepetitionDetector()

        def frames() -> Iterator[Frame]:
            nonlocal score, frame_count
            for turn in turns(agent, pool, sampler):
                returns.extend(episode.return_ for episode in turn.ended if episode.environment == 0)
                score = pool.running(0).return_
                if frame_count and (len(returns) >= episodes or frame_count >= max_frames):
                    return
                advance(max(frame_count / max_frames, len(returns) / episodes))
                frame = render()
                if frame is not None:
                    frame_count += 1
                    repetitions.add(frame, episode=len(returns))
                    yield add_score(frame, score)

        with writing(out) as path:
            write(path, frames(), fps)
    if len(repetitions.longest) >= REPEATING_S * fps:
        advice = "" if sampler else " It always takes its best action; --stochastic samples its actions instead."
        text = "from second %.0f to %.0f, the video only repeats earlier frames, so the agent may be stuck.%s"
        _log.warning(text, repetitions.longest.start / fps, repetitions.longest.stop / fps, advice)
    scores = ", ".join(f"{value:g}" for value in returns) or f"{score:g} so far"
    return f"{out}: {frame_count / fps:.0f} s of {config.environment.label}, return {scores}"


def _write_gif(path: Path, frames: Iterator[Frame], fps: float) -> None:
    from PIL import Image

    images = map(Image.fromarray, frames)
    frame_ms = max(20, 1000 / fps)  # Browsers show shorter frames for 100 ms.
    next(images).save(path, save_all=True, append_images=images, duration=frame_ms, loop=0)


def _write_mp4(path: Path, frames: Iterator[Frame], fps: float) -> None:
    from imageio_ffmpeg import read_frames, write_frames

    first = next(frames)
    with closing(write_frames(path, first.shape[1::-1], fps=fps, codec="libx264", macro_block_size=2)) as writer:
        writer.send(None)
        for frame in itertools.chain([first], frames):
            writer.send(frame)
    try:
        with closing(read_frames(path)) as reader:
            next(reader)
    except OSError:
        # ffmpeg has printed the reason, such as a full disk.
        raise OSError("ffmpeg did not finish the file") from None


def _with_render_mode(settings: EnvironmentConfig) -> EnvironmentConfig:
    """Returns ``settings`` with ``render_mode="rgb_array"``. Raises ConfigError if a factory lacks that parameter."""
    named = resolve(settings.id)
    if isinstance(named, EnvFactory) and not any(
        parameter.name == "render_mode" or parameter.kind == parameter.VAR_KEYWORD
        for parameter in signature_of(named.make).parameters.values()
    ):
        raise ConfigError(
            f"{settings.label}: can't be recorded. "
            'Give its factory a parameter render_mode, which gets the value "rgb_array".'
        )
    return settings.with_args({"render_mode": "rgb_array"})


def _renderer(settings: EnvironmentConfig, pool: EnvironmentPool) -> tuple[Render, float]:
    """Returns a function that renders the first environment of ``pool``, and that environment's frame rate."""
    has_drawn = False
    blank_frames = itertools.count()  # Some environments draw nothing before their first step.

    def render() -> Frame | None:
        nonlocal has_drawn
        frame: Frame | str | None = pool.inspect(_draw)
        if frame is None and not has_drawn and next(blank_frames) > 0:
            frame = f"returned None. {_FRAME_ADVICE}"
        if isinstance(frame, str):
            raise ConfigError(f"{settings.label}: can't be recorded, its render() {frame}")
        has_drawn = has_drawn or frame is not None
        return frame

    return render, pool.inspect(_frames_per_second)


def _frames_per_second(simulator: EnvAdapter) -> float:
    return float(getattr(simulator.env, "metadata", {}).get("render_fps") or 30)


def _draw(simulator: EnvAdapter) -> Frame | str | None:
    """Returns the environment's frame, None if it has none, or a description of the error with advice."""
    try:
        rendered = simulator.env.render()
        if isinstance(simulator.env, VectorEnv) and isinstance(rendered, tuple | list):
            rendered = rendered[0]
        if rendered is None:
            return None
        frame = np.asarray(rendered)
    except Exception as error:  # The user's code may raise anything.
        return f"raised {describe(error)}. {_MUJOCO_ADVICE if _is_from_mujoco(error) else _FRAME_ADVICE}"
    is_image = frame.ndim == 2 or frame.shape[2:] in ((1,), (3,), (4,))
    if frame.dtype != np.uint8 or not frame.size or not is_image:
        return f"returned {type(rendered).__name__} of shape {frame.shape} and type {frame.dtype}. {_FRAME_ADVICE}"
    # Grey is repeated, and transparency is dropped.
    return np.broadcast_to(np.atleast_3d(frame)[..., :3], (*frame.shape[:2], 3))


def _is_from_mujoco(error: Exception) -> bool:
    """Returns whether MuJoCo or a library's renderer for it, such as Gymnasium's, has raised ``error``."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any("mujoco" in module.split(".") for module in (type(error).__module__, *modules))


class RepetitionDetector:
    """Finds the longest sequence of frames that all repeat earlier frames of their episode, as with a stuck agent."""

    def __init__(self) -> None:
        self.longest = range(0)  # the indices of those frames
        self._current = range(0)
        self._seen: set[tuple[int, int]] = set()  # the episode and the hash of each frame

    def add(self, frame: Frame, episode: int) -> None:
        key = episode, hash(frame.tobytes())
        stop = self._current.stop + 1
        start = self._current.start if key in self._seen else stop
        self._current = range(start, stop)
        self._seen.add(key)
        self.longest = max(self.longest, self._current, key=len)


class ScoreOverlay:
    """Scales video frames to one size, and adds a bar with the episode's score below each.

    The first frame determines the size. Width and height are even, as the video codec requires.
    """

    def __init__(self) -> None:
        self._size: tuple[int, int] | None = None  # width and height, without the score

    def __call__(self, frame: Frame, score: float) -> Frame:
        from PIL import Image, ImageDraw, ImageFont

        image = Image.fromarray(np.ascontiguousarray(frame))
        if self._size is None:
            enlargement = math.ceil(HEIGHT_MIN / image.height)
            scale: float = max(1, min(enlargement, SIDE_MAX // image.width))
            if max(image.size) > SIDE_MAX:
                scale = SIDE_MAX / max(image.size)
            self._size = max(1, round(scale * image.width)), max(1, round(scale * image.height))
        width, height = self._size
        scale = min(width / image.width, height / image.height)
        scaled_size = max(1, round(scale * image.width)), max(1, round(scale * image.height))
        image = image.resize(scaled_size, Image.Resampling.NEAREST if scale >= 1 else Image.Resampling.BOX)
        bar_height = max(20, height // 16)
        even_width = max(WIDTH_MIN, width + width % 2)
        even_height = (height + bar_height) + (height + bar_height) % 2
        canvas = Image.new("RGB", (even_width, even_height), "#111111")
        canvas.paste(image, (0, 0))
        ImageDraw.Draw(canvas).text(
            (6, height + bar_height / 2),
            f"score {score:g}",
            fill="#ffffff",
            font=ImageFont.load_default(bar_height * 0.7),
            anchor="lm",
        )
        return np.asarray(canvas)
