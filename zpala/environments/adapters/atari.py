"""Atari games, in ALE's vector environment or one by one, with the same frames, lost lives and time limits."""

import math
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import gymnasium
import numpy as np
from ale_py import Action
from ale_py.env import AtariEnv
from ale_py.vector_env import AtariVectorEnv
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.wrappers import AtariPreprocessing, FrameStackObservation, TimeLimit
from numpy.typing import NDArray

from zpala.environments.adapters.atari_arguments import AtariArguments, atari_arguments
from zpala.environments.adapters.base import SingleEnvAdapter, StepResult
from zpala.environments.adapters.vector import VectorEnvAdapter
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.wrapping.wrappers import wrap
from zpala.errors import UnsupportedEnvironment
from zpala.rl.step_outputs import EnvStepOutputs

FRAMES_PER_S = 60
FLICKER_FRAMES = 4  # Pac-Man draws one of its four ghosts in each frame.
# Many games wait for the player without end. Toromanoff et al. 2019 (arXiv 1908.04683) also give up after 5 minutes.
STUCK_FRAMES = 5 * 60 * FRAMES_PER_S
STUCK = (
    "an agent is stuck: it has had no reward and lost no life in 5 minutes of play, so such games are cut off. "
    "An agent that always takes its best action may never start the game; in that case, try zpala eval --stochastic"
)


class _Referee:
    """Detects lost lives and stuck games (no reward or lost life for a long time) in ``count`` Atari games.

    ALE's own options don't suffice. Its ``episodic_life`` resets the game at every lost life, and its
    ``life_loss_info`` doesn't distinguish lost lives from ended episodes.
    """

    def __init__(self, settings: EnvironmentConfig, count: int) -> None:
        self._steps = 0
        self._began_at = [0] * count  # for each game, the step before its episode
        self._active_at = [0] * count  # for each game, the step of its last reward, lost life or reset
        self._life_loss = settings.life_loss
        self._idle_steps_max = STUCK_FRAMES / atari_arguments(settings).frames_per_step
        if "max_num_frames_per_episode" in settings.args:  # The user follows a protocol of their own.
            self._idle_steps_max = math.inf

    def judge(self, row: EnvStepOutputs, lives_before: Any, lives: Any, ended: Collection[int]) -> list[int]:
        """Marks stuck games as truncated in ``row``, and returns them. The games ``ended`` have finished an episode.

        With ``environment.life_loss``, it also marks each lost life as terminated.
        """
        self._steps += 1
        # In most steps, hardly any game has an event. Loops over those few cost less than masks of all games.
        for game in (*row.raw_reward.nonzero()[0].tolist(), *ended):
            self._active_at[game] = self._steps
        for game in (lives < lives_before).nonzero()[0].tolist():
            # When an episode has ended, ``lives`` may already belong to the next one. Some games (Qbert)
            # have 0 lives for a few frames before the episode ends. That counts as one end, not two, as
            # in OpenAI baselines' EpisodicLifeEnv.
            if lives[game] > 0 and game not in ended:
                self._active_at[game] = self._steps
                if self._life_loss:
                    row.terminated[game] = True
                    row.final_observation[game] = row.next_observation[game]
        stuck = self._since(self._active_at, self._idle_steps_max)
        for game in stuck:
            row.truncated[game] = True
            row.final_observation[game] = row.next_observation[game]
        return stuck

    def began(self, games: Iterable[int]) -> None:
        for game in games:
            self._active_at[game] = self._began_at[game] = self._steps

    def longer_than(self, steps: float) -> list[int]:
        """Returns the games that have made at least this number of steps since ``began``."""
        return self._since(self._began_at, steps)

    def _since(self, moments: list[int], steps: float) -> list[int]:
        latest = self._steps - steps
        return [game for game, moment in enumerate(moments) if moment <= latest] if min(moments) <= latest else []


def atari_vector(rom: str, num_envs: int, num_threads: int, settings: EnvironmentConfig) -> VectorEnv[Any, Any, Any]:
    """Creates ALE's vector environment for the game ``rom``."""
    env: VectorEnv[Any, Any, Any] = AtariVectorEnv(
        rom,
        num_envs,
        num_threads=num_threads,
        autoreset_mode=AutoresetMode.SAME_STEP,
        reward_clipping=False,  # Episode returns need the raw rewards.
        **atari_arguments(settings).model_dump(exclude={"mode", "difficulty", "obs_type", "render_mode"}),
    )
    return env


class AtariVectorAdapter(VectorEnvAdapter):
    """Adapts ALE's vector environment.

    The adapter enforces ``max_episode_steps`` itself, because ALE's time limit includes the initial no-ops.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], settings: EnvironmentConfig) -> None:
        super().__init__(env)
        self._referee = _Referee(settings, env.num_envs)
        self._max_episode_steps = settings.max_episode_steps or math.inf

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        observations, self._info = self.env.reset(seed=np.array(seeds))
        self._referee.began(range(self.env.num_envs))
        return observations

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        lives_before = self._info["lives"]
        outcome = super().step(actions, row)
        referee = self._referee
        stuck = referee.judge(row, lives_before, self._info["lives"], outcome.ended)
        referee.began(outcome.ended)
        cut_off = sorted({*stuck, *referee.longer_than(self._max_episode_steps)})
        if not cut_off:
            return outcome
        row.truncated[cut_off] = True
        row.final_observation[cut_off] = row.next_observation[cut_off]
        reset_mask = np.isin(np.arange(self.env.num_envs), cut_off)
        observations, self._info = self.env.reset(options={"reset_mask": reset_mask})
        for i in cut_off:
            self.format.pack(observations[i], row.next_observation[i : i + 1])
        self._observations = observations
        referee.began(cut_off)
        ended = {**outcome.ended, **{i: {} for i in cut_off}}
        return outcome._replace(ended=ended, warning=STUCK if stuck else "")


class SingleAtariAdapter(SingleEnvAdapter):
    """Adapts a single Atari game, wrapped first in Gymnasium's preprocessing and then in the user's wrappers."""

    def __init__(self, rom: str, settings: EnvironmentConfig) -> None:
        arguments = atari_arguments(settings)
        game = (_RecordedGame if arguments.render_mode == "rgb_array" else _Game)(rom, arguments)
        env = game if arguments.obs_type == "ram" else _preprocessed(game, arguments)
        if settings.max_episode_steps:
            env = TimeLimit(env, settings.max_episode_steps)
        super().__init__(wrap(env, settings.wrappers))
        self._emulator = game.ale
        self._referee = _Referee(settings, 1)

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        self._referee.began([0])
        return super().reset(seeds)

    def step(self, actions: NDArray[Any], row: EnvStepOutputs) -> StepResult:
        lives_before = self._emulator.lives()
        outcome = super().step(actions, row)
        if self._referee.judge(row, lives_before, np.array([self._emulator.lives()]), outcome.ended):
            return outcome._replace(ended={0: {}}, warning=STUCK)
        return outcome


class _Game(AtariEnv):
    """ale-py's single environment, with a reset like that of ale-py's vector environment: FIRE, and then no-ops.

    In both, FIRE lasts for one frame, which sticky actions may drop like any other.
    """

    def __init__(self, rom: str, arguments: AtariArguments) -> None:
        self._arguments = arguments
        # The preprocessing can take the maximum of two frames only if it skips the frames itself.
        self.is_pooled = arguments.maxpool and isinstance(arguments.frameskip, int) and arguments.obs_type != "ram"
        self.metadata = {**self.metadata, "render_fps": FRAMES_PER_S / arguments.frames_per_step}
        try:
            super().__init__(
                rom,
                frameskip=1 if self.is_pooled else arguments.frameskip,
                obs_type="ram" if arguments.obs_type == "ram" else "rgb",
                mode=arguments.mode,
                difficulty=arguments.difficulty,
                render_mode=arguments.render_mode,
                full_action_space=arguments.full_action_space,
                continuous=arguments.continuous,
                continuous_action_threshold=arguments.continuous_action_threshold,
                repeat_action_probability=arguments.repeat_action_probability,
                max_num_frames_per_episode=arguments.max_num_frames_per_episode,
            )
        except RuntimeError as error:
            raise UnsupportedEnvironment(
                f"{error}. This game has the modes {self.ale.getAvailableModes()} "
                f"and the difficulties {self.ale.getAvailableDifficulties()}"
            ) from None

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        _, info = super().reset(seed=seed, options=options)
        actions = [Action.NOOP] * int(self.np_random.integers(max(1, self._arguments.noop_max)))
        if self._arguments.use_fire_reset and "FIRE" in self.get_action_meanings():
            actions[:1] = [Action.FIRE]
        for action in actions:
            self.ale.act(action)
            if self.ale.game_over():
                self.ale.reset_game()
        observation = self.ale.getRAM() if self._arguments.obs_type == "ram" else self.ale.getScreenRGB()
        return observation, {**info, "lives": self.ale.lives()}


class _RecordedGame(_Game):
    """A game whose ``render`` shows the objects of the last few frames, because many games draw them in turns."""

    def __init__(self, rom: str, arguments: AtariArguments) -> None:
        super().__init__(rom, arguments)
        self._skip = self._frameskip
        self._frameskip = 1  # ``step`` skips the frames instead, and so sees all of them.
        self._screens: deque[tuple[NDArray[np.uint8], NDArray[np.uint8]]] = deque(maxlen=FLICKER_FRAMES)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        first = super().reset(seed=seed, options=options)
        self._screens.clear()
        self._keep_screen()
        return first

    def step(self, action: Any) -> Any:
        results = []
        for _ in range(self._skip if isinstance(self._skip, int) else self.np_random.integers(*self._skip)):
            results.append(super().step(action))
            self._keep_screen()
        observation, _, *ending = results[-1]
        return observation, sum(reward for _, reward, *_ in results), *ending

    def render(self) -> NDArray[np.uint8]:
        """Returns a frame in which each pixel has the rarest of its recent colours, as an object has.

        The maximum of the frames would lose dark objects on a bright background, and their mean would blur all.
        """
        palette_indices, colours = (np.stack(frames) for frames in zip(*self._screens, strict=True))
        rarest = np.bincount(palette_indices.ravel())[palette_indices].argmin(axis=0)
        frame: NDArray[np.uint8] = np.take_along_axis(colours, rarest[np.newaxis, ..., np.newaxis], axis=0)[0]
        return frame

    def _keep_screen(self) -> None:
        self._screens.append((self.ale.getScreen(), self.ale.getScreenRGB()))


def _preprocessed(game: _Game, arguments: AtariArguments) -> gymnasium.Env[Any, Any]:
    try:
        frames: gymnasium.Env[Any, Any] = AtariPreprocessing(
            game,
            noop_max=0,
            frame_skip=arguments.frames_per_step if game.is_pooled else 1,
            screen_size=(arguments.img_width, arguments.img_height),
            grayscale_obs=arguments.grayscale,
        )
    except gymnasium.error.DependencyNotInstalled:
        raise UnsupportedEnvironment(
            "Gymnasium's preprocessing of Atari games needs OpenCV. Install it: pip install opencv-python-headless"
        ) from None
    return FrameStackObservation(frames, arguments.stack_num, padding_type="zero")
