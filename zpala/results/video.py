"""``zpala video``: records a run's averaged agent in full colour, with its score, as MP4 or GIF."""

from __future__ import annotations

import inspect
import math
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from gymnasium.vector import VectorEnv
from numpy.typing import NDArray

from zpala.config.sections import Config, EnvironmentConfig
from zpala.errors import ConfigError, RunDirectoryError
from zpala.results.agent import checked_specification, load_agent, turns
from zpala.rl.environments.agents import AgentEnvironments
from zpala.rl.environments.atari import atari_vector
from zpala.rl.environments.instances import Instance, temporary_instances
from zpala.rl.environments.make import make_environments
from zpala.rl.environments.names import AtariGame, Factory, resolve
from zpala.rl.environments.plain import PlainEnvironments
from zpala.rl.environments.simulators import plain_environment, takes_num_envs
from zpala.rl.environments.stepping import Environments, EnvironmentSpec
from zpala.runs.trained_models import load_trained
from zpala.system.global_state import default_variables
from zpala.system.tables_and_progress import progress
from zpala.system.user_code.imports import describe

HEIGHT_MIN = 320  # Frames with fewer rows of pixels are enlarged by an integer factor.
WIDTH_MIN = 160  # The score needs this many pixels.
SIDE_MAX = 1920  # Larger frames are shrunk, because many players can't show them.
GIF_SECONDS = 20  # A longer GIF would be too large for a web page.
SUFFIXES = (".mp4", ".gif")

Frame = NDArray[np.uint8]  # [height, width, 3]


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
    stochastic: bool = False,
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> str:
    """Records a video of the trained agent, and returns one line that describes it.

    Args:
        run: The directory of a run, a node or a checkpoint.
        out: The .mp4 or .gif file to write.
        episodes: Number of episodes to record.
        checkpoint: "best" or the name of a checkpoint. The default is the newest.
        seconds: Maximum length of the video. A GIF has at most ``GIF_SECONDS``.
        seed: Seed of the environment and of sampled actions.
        stochastic: Whether to sample from the policy instead of taking its most probable action.
        overrides: Values that replace the run's settings, by dotted name.
        trust: Whether the code that the run names may be executed, even if this user has not
            trained it here.

    Raises:
        ConfigError: The environment can't be rendered, or ``out`` is neither .mp4 nor .gif.
        RunDirectoryError: The run has no checkpoint, or ``out`` can't be written.
    """
    if out.suffix.lower() not in SUFFIXES:
        raise ConfigError(f"--out {out}: give a name that ends with .mp4 or .gif.")
    try:
        import imageio_ffmpeg  # noqa: F401
        import PIL  # noqa: F401
    except ImportError as error:
        raise ConfigError(
            f"zpala video needs imageio-ffmpeg and Pillow ({error}). "
            "Install them: pip install 'zpala[video]'."
        ) from None
    config, parameters, wrapper_states, record = load_trained(
        run, checkpoint=checkpoint, overrides=overrides, trust=trust
    )
    spec = checked_specification(config, record)
    with temporary_instances(1, evaluation=True) as (instance,):
        environments, render, fps = _open(config, spec, seed, instance)
        is_gif = out.suffix.lower() == ".gif"
        if is_gif:
            seconds = min(seconds, GIF_SECONDS)
        max_frames = max(1, int(fps * seconds))
        write = _write_gif if is_gif else _write_mp4
        agent = load_agent(config, spec, parameters, torch.device("cpu"))
        sampler = torch.Generator().manual_seed(seed) if stochastic else None
        returns: list[float] = []
        score = 0.0
        frame_count = 0
        add_score = ScoreOverlay()

        def frames(advance: Callable[[float], None]) -> Iterator[Frame]:
            """Plays, and yields frames with the score. ``advance`` gets the progress, 0 to 1."""
            nonlocal score, frame_count
            for turn in turns(agent, environments, wrapper_states, sampler):
                returns.extend(
                    episode.return_ for episode in turn.ended if episode.environment == 0
                )
                score = environments.running(0).return_
                if len(returns) >= episodes or frame_count >= max_frames:
                    return
                frame_count += 1
                advance(max(frame_count / max_frames, len(returns) / episodes))
                frame = render(turn.actions)
                if frame is not None:
                    yield add_score(frame, score)

        partial = out.with_name(f".{secrets.token_hex(4)}-{out.name}")
        try:
            out.parent.mkdir(parents=True, exist_ok=True)
            with (
                closing(environments),
                progress(f"recording {config.environment.label}") as advance,
            ):
                write(partial, frames(advance), fps)
            partial.replace(out)
        except OSError as error:
            reason = error.strerror or str(error).partition("\n")[0]
            raise RunDirectoryError(
                f"{out}: can't be written ({reason}). Choose another --out."
            ) from None
        finally:
            with suppress(OSError):
                partial.unlink()
    scores = ", ".join(f"{value:g}" for value in returns) or f"{score:g} so far"
    return f"{out}: {frame_count / fps:.0f} s of {config.environment.label}, return {scores}"


def _write_gif(path: Path, frames: Iterator[Frame], fps: float) -> None:
    """Writes ``frames`` to ``path`` as a looping GIF, with ``fps`` limited to 50."""
    from PIL import Image

    images = map(Image.fromarray, frames)
    next(images).save(
        path, save_all=True, append_images=images, duration=max(20, 1000 / fps), loop=0
    )


def _write_mp4(path: Path, frames: Iterator[Frame], fps: float) -> None:
    """Writes ``frames`` to ``path`` as H.264 video; raises OSError if the file is unreadable."""
    from imageio_ffmpeg import read_frames, write_frames

    first = next(frames)
    with closing(
        write_frames(path, first.shape[1::-1], fps=fps, codec="libx264", macro_block_size=2)
    ) as writer:
        writer.send(None)
        for frame in chain([first], frames):
            writer.send(frame)
    try:
        with closing(read_frames(path)) as reader:
            next(reader)
    except OSError:
        # ffmpeg has printed the reason, such as a full disk.
        raise OSError("ffmpeg did not finish the file") from None


def _open(
    config: Config, spec: EnvironmentSpec, seed: int, instance: Instance
) -> tuple[Environments, Callable[[NDArray[Any]], Frame | None], float]:
    """Creates the environment for a video, and a function that renders it.

    ``instance`` gives the simulator its own folder and port index.

    Returns:
        The environment, the render function, and the frames per second. Call the function before
            every step, with the actions of that step.

    Raises:
        ConfigError: The environment doesn't support ``render_mode="rgb_array"``.
    """
    settings = config.environment
    named = resolve(settings.id)
    if isinstance(named, AtariGame):
        # The agent's emulator has only small grey frames. So a second one, in colour, takes the
        # same actions with the same seed.
        atari = settings.atari_settings()
        coloured = atari_vector(named.rom, 1, 1, atari, colour=True)
        last, _ = coloured.reset(seed=seed)
        steps = 0  # in the current episode

        def step(actions: NDArray[Any]) -> Frame:
            """Steps the colour emulator with ``actions``, and returns the previous frame."""
            nonlocal last, steps
            frame: Frame = last[0, -1]
            last, _, terminated, truncated, _ = coloured.step(actions)
            steps = 0 if terminated[0] or truncated[0] else steps + 1
            if steps == settings.max_episode_steps:  # The emulator doesn't know this limit.
                last, _ = coloured.reset(options={"reset_mask": np.ones(1, np.bool_)})
                steps = 0
            return frame

        atari_environments = make_environments(settings.id, 1, seeds=[seed], **settings.options())
        return atari_environments, step, 60 / atari.frame_skip
    if isinstance(named, Factory) and not _accepts_render_mode(named):
        raise ConfigError(
            f"{settings.label}: can't be recorded. "
            'Give its factory a parameter render_mode, which gets the value "rgb_array".'
        )
    args = {**settings.args, "render_mode": "rgb_array"}
    try:
        environments = _environment_with_args(settings, spec, args, seed, instance)
    except Exception as error:  # The environment has worked without render_mode.
        raise ConfigError(
            f"{settings.label}: can't be recorded, "
            f'render_mode="rgb_array" raised {describe(error)}.'
        ) from None
    env = environments.first_simulator
    to_rgb = RgbConverter()

    def render(actions: NDArray[Any]) -> Frame | None:
        """Returns the current RGB frame, or None if there is none yet. It ignores ``actions``."""
        try:
            frame = env.render()
            # A vector environment returns one frame for each of its environments.
            if isinstance(env, VectorEnv) and isinstance(frame, tuple | list):
                frame = frame[0]
        except Exception as error:  # The user's code may raise anything.
            raise ConfigError(
                f"{settings.label}: can't be recorded, its render() raised {describe(error)}."
            ) from None
        try:
            return to_rgb(frame)
        except ValueError as error:
            raise ConfigError(
                f"{settings.label}: can't be recorded, "
                f"its render() returned {error} instead of an image. "
                'With render_mode="rgb_array" it must return an array of height x width x 3 '
                "numbers from 0 to 255."
            ) from None

    return environments, render, float(env.metadata.get("render_fps") or 30)


def _accepts_render_mode(factory: Factory) -> bool:
    """Returns whether the user's environment factory takes ``render_mode`` or ``**kwargs``."""
    parameters = inspect.signature(factory.make).parameters
    return "render_mode" in parameters or any(
        parameter.kind == parameter.VAR_KEYWORD for parameter in parameters.values()
    )


def _environment_with_args(
    settings: EnvironmentConfig,
    spec: EnvironmentSpec,
    args: Mapping[str, Any],
    seed: int,
    instance: Instance,
) -> Environments:
    """Creates the run's environment in this process, with ``args`` as its keyword arguments.

    The result holds one environment, or as few as a factory of vector environments allows.
    ``instance`` gives the simulator its own folder and port index.
    """
    if spec.fixed_num_envs or takes_num_envs(settings.id):
        options = settings.options() | {"args": args}
        return make_environments(
            settings.id,
            1,
            seeds=[seed],
            instances=[instance],
            action_masks=spec.masked is not None,
            **options,
        )
    env: Any = plain_environment(
        settings.id, args, settings.max_episode_steps, settings.wrappers, instance
    )
    if spec.parallel:
        return AgentEnvironments([env], spec, [seed])
    return PlainEnvironments([env], spec, [seed])


class RgbConverter:
    """Converts the results of ``env.render()`` to RGB frames of uint8.

    They may be grey or coloured, with or without transparency, and range from 0 to 255 or, as
    floats, from 0 to 1.
    """

    def __init__(self) -> None:
        # The largest value in all float frames so far. One dark frame doesn't tell the range.
        self._brightest = 0.0
        self._last: Frame | None = None
        self._calls = 0

    def __call__(self, rendered: Any) -> Frame | None:
        """Returns ``rendered`` as an RGB frame, or the previous frame if there is no new one.

        The first call may return None, because some environments have drawn nothing by then.

        Raises:
            ValueError: ``rendered`` is not an image. The message describes what it is.
        """
        self._calls += 1
        is_frame_list = isinstance(rendered, list | tuple) and not (
            rendered and isinstance(rendered[-1], list | tuple)
        )
        if is_frame_list and len(rendered):
            rendered = rendered[-1]  # The list has all frames since the last call.
        elif (is_frame_list or rendered is None) and (self._last is not None or self._calls == 1):
            return self._last
        try:
            frame: NDArray[Any] = np.asarray(rendered)
        except Exception as error:  # For example, a tensor on a GPU raises TypeError.
            raise ValueError(f"{type(rendered).__name__} ({error})") from None
        if frame.ndim == 2:
            frame = frame[..., np.newaxis]
        if frame.ndim == 3 and frame.shape[2] > 4 and frame.shape[0] <= 4:
            frame = frame.transpose(1, 2, 0)  # The channels came first, as in PyTorch.
        if (
            frame.ndim != 3
            or not 1 <= frame.shape[2] <= 4
            or not frame.size
            or frame.dtype.kind not in "biuf"
        ):
            description = type(rendered).__name__
            if frame.ndim:
                description += f" of shape {frame.shape} and type {frame.dtype}"
            raise ValueError(description)
        if frame.dtype.kind == "f":
            frame = np.nan_to_num(frame.astype(np.float32))
            self._brightest = max(self._brightest, float(frame.max()))
        # Floats from 0 to 1 may exceed 1 by rounding errors, so the threshold is 2.
        if frame.dtype.kind == "b" or (frame.dtype.kind == "f" and self._brightest < 2):
            frame = np.round(frame * np.float32(255))
        colours = frame[..., :3] if frame.shape[2] >= 3 else frame[..., :1].repeat(3, axis=2)
        self._last = colours.clip(0, 255).astype(np.uint8)
        return self._last


class ScoreOverlay:
    """Scales video frames to one size, and adds a bar with the episode's score below each.

    The first frame determines the size. Width and height are even, as the video codec requires.
    """

    def __init__(self) -> None:
        self._size: tuple[int, int] | None = None  # width and height, without the score

    def __call__(self, frame: Frame, score: float) -> Frame:
        """Returns ``frame`` scaled to the video's size, with ``score`` in a bar below it."""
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
        image = image.resize(
            scaled_size, Image.Resampling.NEAREST if scale >= 1 else Image.Resampling.BOX
        )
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
