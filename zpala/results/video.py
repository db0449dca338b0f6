"""``zpala video``: films a run's averaged agent in full colour, with its score, as MP4 or GIF."""

from __future__ import annotations

import inspect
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
from zpala.runs.trained_models import trained
from zpala.system.global_state import variables
from zpala.system.tables_and_progress import progress
from zpala.system.user_code.imports import describe

HEIGHT_MIN = 320  # pixels; smaller pictures are enlarged by a whole number
WIDTH_MIN = 160  # the score needs them
SIDE_MAX = 1920  # larger pictures are shrunk: many players can't show them
GIF_SECONDS = 20  # longer ones are too large for a page
SUFFIXES = (".mp4", ".gif")

Picture = NDArray[np.uint8]  # [height, width, 3]


# pygame draws without a window, and SIGTERM still ends the process
@variables(SDL_VIDEODRIVER="dummy", SDL_NO_SIGNAL_HANDLERS="1")
def film(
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
    """Writes ``episodes`` episodes, or as much of them as fits into ``seconds``, to ``out``.

    ``checkpoint``, ``overrides``, ``trust``: see ``trained_models.trained``.

    Returns: one line that says what the film shows.

    Raises:
        ConfigError: the environment can't be rendered, or ``out`` is neither .mp4 nor .gif.
        RunDirectoryError: the run has no checkpoint, or ``out`` can't be written.
    """
    if out.suffix.lower() not in SUFFIXES:
        raise ConfigError(f"--out {out}: give a name that ends with .mp4 or .gif.")
    try:
        import imageio_ffmpeg  # noqa: F401
        import PIL  # noqa: F401
    except ImportError as error:
        raise ConfigError(
            f"zpala video needs imageio-ffmpeg and Pillow ({error}). Install them: pip install 'zpala[video]'."
        ) from None
    config, parameters, learned, record = trained(
        run, checkpoint=checkpoint, overrides=overrides, trust=trust
    )
    spec = checked_specification(config, record)
    with temporary_instances(1, evaluation=True) as (instance,):
        environments, render, rate = _open(config, spec, seed, instance)
        is_gif = out.suffix.lower() == ".gif"
        limit = max(1, int(rate * min(seconds, GIF_SECONDS if is_gif else seconds)))
        agent = load_agent(config, spec, parameters, torch.device("cpu"))
        sampler = torch.Generator().manual_seed(seed) if stochastic else None
        returns: list[float] = []
        score, count, with_score = 0.0, 0, WithScore()

        def pictures(advance: Callable[[float], None]) -> Iterator[Picture]:
            nonlocal score, count
            for turn in turns(agent, environments, learned, sampler):
                returns.extend(
                    episode.return_ for episode in turn.ended if episode.environment == 0
                )
                score = environments.running(0).return_
                if len(returns) >= episodes or count >= limit:
                    return
                count += 1
                advance(max(count / limit, len(returns) / episodes))
                picture = render(turn.actions)
                if picture is not None:
                    yield with_score(picture, score)

        partial = out.with_name(f".{secrets.token_hex(4)}-{out.name}")
        try:
            out.parent.mkdir(parents=True, exist_ok=True)
            with closing(environments), progress(f"filming {config.environment.label}") as advance:
                (_write_gif if is_gif else _write_mp4)(partial, pictures(advance), rate)
            partial.replace(out)
        except OSError as error:
            raise RunDirectoryError(
                f"{out}: can't be written ({error.strerror or str(error).partition(chr(10))[0]}). Choose another --out."
            ) from None
        finally:
            with suppress(OSError):
                partial.unlink()
    scores = ", ".join(f"{value:g}" for value in returns) or f"{score:g} so far"
    return f"{out}: {count / rate:.0f} s of {config.environment.label}, return {scores}"


def _write_gif(path: Path, pictures: Iterator[Picture], rate: float) -> None:
    from PIL import Image

    images = map(Image.fromarray, pictures)
    next(images).save(
        path, save_all=True, append_images=images, duration=max(20, 1000 / rate), loop=0
    )


def _write_mp4(path: Path, pictures: Iterator[Picture], rate: float) -> None:
    from imageio_ffmpeg import read_frames, write_frames

    first = next(pictures)
    with closing(
        write_frames(path, first.shape[1::-1], fps=rate, codec="libx264", macro_block_size=2)
    ) as writer:
        writer.send(None)
        for picture in chain([first], pictures):
            writer.send(picture)
    try:
        with closing(read_frames(path)) as reader:
            next(reader)
    except OSError:
        # it has printed why, such as a full disk
        raise OSError("ffmpeg did not finish the file") from None


def _open(
    config: Config, spec: EnvironmentSpec, seed: int, instance: Instance
) -> tuple[Environments, Callable[[NDArray[Any]], Picture | None], float]:
    """One environment, a function that renders it before it takes ``actions``, and its pictures per second."""
    settings = config.environment
    named = resolve(settings.id)
    if isinstance(named, AtariGame):
        # A second emulator takes the same actions with the same seed. The agent's has small grey pictures only.
        atari = settings.atari_settings()
        coloured = atari_vector(named.rom, 1, 1, atari, colour=True)
        last, _ = coloured.reset(seed=seed)
        steps = 0  # of the episode

        def step(actions: NDArray[Any]) -> Picture:
            nonlocal last, steps
            picture: Picture = last[0, -1]
            last, _, terminated, truncated, _ = coloured.step(actions)
            steps = 0 if terminated[0] or truncated[0] else steps + 1
            if steps == settings.max_episode_steps:  # this limit isn't the emulator's
                last, _ = coloured.reset(options={"reset_mask": np.ones(1, np.bool_)})
                steps = 0
            return picture

        made = make_environments(settings.id, 1, seeds=[seed], **settings.options())
        return made, step, 60 / atari.frame_skip
    parameters = (
        inspect.signature(named.make).parameters
        if isinstance(named, Factory)
        else {"render_mode": None}
    )
    if "render_mode" not in parameters and not any(
        each.kind == each.VAR_KEYWORD for each in parameters.values() if each
    ):
        raise ConfigError(
            f'{settings.label}: can\'t be filmed. Give its factory a parameter render_mode, which gets the value "rgb_array".'
        )
    args = {**settings.args, "render_mode": "rgb_array"}
    try:
        environments = _with_args(settings, spec, args, seed, instance)
    except Exception as error:  # of any type: it has worked without render_mode
        raise ConfigError(
            f'{settings.label}: can\'t be filmed, render_mode="rgb_array" raised {describe(error)}.'
        ) from None
    env = environments.first_simulator
    in_colour = InColour()

    def render(actions: NDArray[Any]) -> Picture | None:
        try:
            picture = env.render()
            # one for each of its environments
            if isinstance(env, VectorEnv) and isinstance(picture, tuple | list):
                picture = picture[0]
        except Exception as error:  # of any type
            raise ConfigError(
                f"{settings.label}: can't be filmed, its render() raised {describe(error)}."
            ) from None
        try:
            return in_colour(picture)
        except ValueError as error:
            raise ConfigError(
                f"{settings.label}: can't be filmed, its render() returned {error} instead of a picture. "
                'With render_mode="rgb_array" it must return an array of height x width x 3 numbers from 0 to 255.'
            ) from None

    return environments, render, float(env.metadata.get("render_fps") or 30)


def _with_args(
    settings: EnvironmentConfig,
    spec: EnvironmentSpec,
    args: Mapping[str, Any],
    seed: int,
    instance: Instance,
) -> Environments:
    """One environment with the arguments ``args`` in this process, or a vector environment that is as small as its factory allows."""
    if spec.own_size or takes_num_envs(settings.id):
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
    return (
        AgentEnvironments([env], spec, [seed])
        if spec.parallel
        else PlainEnvironments([env], spec, [seed])
    )


class InColour:
    """Converts what a ``render`` returned: grey or coloured, with or without transparency, from 0 to 255 or as floats from 0 to 1."""

    def __init__(self) -> None:
        self._brightest = 0.0  # of all pictures of floats: a dark one doesn't tell its range
        self._last: Picture | None = None
        self._calls = 0

    def __call__(self, rendered: Any) -> Picture | None:
        """Repeats the last picture where there is no new one; None if only the first is missing, because nothing was drawn yet.

        Raises ValueError, with a description of ``rendered``, if it is no picture.
        """
        self._calls += 1
        several = isinstance(rendered, list | tuple) and not (
            rendered and isinstance(rendered[-1], list | tuple)
        )
        if several and len(rendered):
            rendered = rendered[-1]  # all pictures since the last call
        elif (several or rendered is None) and (self._last is not None or self._calls == 1):
            return self._last
        try:
            picture: NDArray[Any] = np.asarray(rendered)
        except Exception as error:  # of any type, such as of a tensor on a GPU
            raise ValueError(f"{type(rendered).__name__} ({error})") from None
        if picture.ndim == 2:
            picture = picture[..., np.newaxis]
        if picture.ndim == 3 and picture.shape[2] > 4 and picture.shape[0] <= 4:
            picture = picture.transpose(1, 2, 0)  # as PyTorch's layers take them
        if (
            picture.ndim != 3
            or not 1 <= picture.shape[2] <= 4
            or not picture.size
            or picture.dtype.kind not in "biuf"
        ):
            kind = type(rendered).__name__
            raise ValueError(
                f"{kind} of shape {picture.shape} and type {picture.dtype}"
                if picture.ndim
                else kind
            )
        if picture.dtype.kind == "f":
            picture = np.nan_to_num(picture.astype(np.float32))
            self._brightest = max(self._brightest, float(picture.max()))
        # 1 and rounding errors
        if picture.dtype.kind == "b" or (picture.dtype.kind == "f" and self._brightest < 2):
            picture = np.round(picture * np.float32(255))
        colours = picture[..., :3] if picture.shape[2] >= 3 else picture[..., :1].repeat(3, axis=2)
        self._last = colours.clip(0, 255).astype(np.uint8)
        return self._last


class WithScore:
    """Writes the score below every picture. All get the size that suits the first one; width and height are even, as video needs them."""

    def __init__(self) -> None:
        self._size: tuple[int, int] | None = None  # width and height, without the score

    def __call__(self, picture: Picture, score: float) -> Picture:
        from PIL import Image, ImageDraw, ImageFont

        image = Image.fromarray(np.ascontiguousarray(picture))
        if self._size is None:
            times: float = max(1, min(-(-HEIGHT_MIN // image.height), SIDE_MAX // image.width))
            if max(image.size) > SIDE_MAX:
                times = SIDE_MAX / max(image.size)
            self._size = max(1, round(times * image.width)), max(1, round(times * image.height))
        width, height = self._size
        times = min(width / image.width, height / image.height)
        fitting = max(1, round(times * image.width)), max(1, round(times * image.height))
        image = image.resize(
            fitting, Image.Resampling.NEAREST if times >= 1 else Image.Resampling.BOX
        )
        bar = max(20, height // 16)
        canvas = Image.new(
            "RGB",
            (max(WIDTH_MIN, width + width % 2), (height + bar) + (height + bar) % 2),
            "#111111",
        )
        canvas.paste(image, (0, 0))
        ImageDraw.Draw(canvas).text(
            (6, height + bar / 2),
            f"score {score:g}",
            fill="#ffffff",
            font=ImageFont.load_default(bar * 0.7),
            anchor="lm",
        )
        return np.asarray(canvas)
