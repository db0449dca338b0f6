"""Atari games: the settings of the emulator, lost lives and time limits."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from ale_py.vector_env import AtariVectorEnv
from gymnasium.vector import AutoresetMode, VectorEnv
from numpy.typing import NDArray

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.stepping import EnvironmentSpec, Episode, StepRow
from zpala.rl.environments.vector import VectorEnvironments


@dataclass(frozen=True, slots=True)
class AtariSettings:
    """The settings of Atari games. Machado et al. 2018 (arXiv 1709.06009) compare the choices.

    Attributes:
        frame_skip: The number of emulator frames per environment step.
        sticky_action_probability: The probability that the emulator repeats the previous action.
        noop_max: The largest number of no-op actions at the start of an episode.
        max_episode_frames: An episode is truncated after this many frames.
        full_action_space: Whether to offer all actions of the console, not only those of the game.
        life_loss: Whether a lost life counts as ``terminated`` for learning (as in Mnih et al.
            2015; Machado et al. advise against it). The episode and its return continue until the
            last life is lost. Some games have no lives.
    """

    frame_skip: int = 4
    sticky_action_probability: float = 0.0
    noop_max: int = 30
    max_episode_frames: int = 108_000
    full_action_space: bool = False
    life_loss: bool = False


def atari_vector(
    rom: str, num_envs: int, num_threads: int, atari: AtariSettings, *, colour: bool = False
) -> VectorEnv[Any, Any, Any]:
    """Creates ALE's vector environment for the game ``rom``.

    With ``colour``, an observation is one full-size frame u8[1, 210, 160, 3] for videos. Otherwise
    it is a stack of the last four small grey frames.
    """
    frame_options: dict[str, Any] = {}
    if colour:
        frame_options = {"img_height": 210, "img_width": 160, "grayscale": False, "stack_num": 1}
    env: VectorEnv[Any, Any, Any] = AtariVectorEnv(
        rom,
        num_envs,
        num_threads=num_threads,
        max_num_frames_per_episode=atari.max_episode_frames,
        repeat_action_probability=atari.sticky_action_probability,
        full_action_space=atari.full_action_space,
        autoreset_mode=AutoresetMode.SAME_STEP,
        frameskip=atari.frame_skip,
        noop_max=atari.noop_max,
        episodic_life=False,  # True would reset the game at every lost life.
        reward_clipping=False,  # Episode returns need the raw rewards.
        **frame_options,
    )
    return env


class AtariEnvironments(VectorEnvironments):
    """Steps a batch of Atari games, with an optional step limit and terminal signal on life loss.

    ALE's vector environment can't provide these two. Its ``episodic_life`` resets the game at every
    lost life, its ``life_loss_info`` doesn't distinguish lost lives from ended episodes, and its
    time limit includes the initial no-ops.

    Args:
        env: ALE's vector environment, with ``AutoresetMode.SAME_STEP``.
        spec: The description of the observations and actions.
        reset_seed: The value to pass as ``seed`` to ``env.reset``.
        life_loss: Whether a lost life counts as ``terminated`` although the game continues.
        max_episode_steps: An episode is truncated after this many steps. With None, only ALE's own
            limit applies.
        alive: A heartbeat callback, called after each reset and step.
    """

    def __init__(
        self,
        env: VectorEnv[Any, Any, Any],
        spec: EnvironmentSpec,
        reset_seed: Any,
        life_loss: bool,
        max_episode_steps: int | None,
        alive: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(env, spec, reset_seed, alive)
        self._life_loss = life_loss
        self._max_episode_steps = math.inf if max_episode_steps is None else max_episode_steps
        self._lives = np.zeros(self.num_envs, dtype=np.int32)

    def _attribute(self, name: str) -> Any:
        """Raises UnsupportedEnvironment: Atari games have no attributes that a run can change."""
        raise UnsupportedEnvironment(
            f"environment {self.spec.id!r}: Atari games have no attributes that can change"
        )

    def reset(self, observation_out: NDArray[Any]) -> None:
        """Resets all games, fills ``observation_out``, and records each game's number of lives."""
        super().reset(observation_out)
        self._lives = self._info["lives"]

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        """Steps all games, writes the results into ``row``, and returns the episodes that ended.

        With ``life_loss``, a lost life sets ``terminated``, but the game continues. A game that
        reaches ``max_episode_steps`` is truncated and reset.
        """
        episodes = super().step(actions, row)
        # When an episode has ended, ``lives`` already belongs to the next one. Some games (Qbert)
        # have 0 lives for a few frames before the episode ends. That counts as one end, not two, as
        # in OpenAI baselines' EpisodicLifeEnv.
        lives = self._info["lives"]
        ended = row.terminated | row.truncated
        lost_life = (lives < self._lives) & (lives > 0) & ~ended & self._life_loss
        # An episode that has just ended is not truncated again, because its length is 0 by now.
        too_long = self._lengths >= self._max_episode_steps
        row.terminated[lost_life] = True
        row.truncated[too_long] = True
        row.final_observation[lost_life | too_long] = row.next_observation[lost_life | too_long]
        self._lives = lives
        if too_long.any():
            observation, info = self._simulators[0].reset(options={"reset_mask": too_long})
            row.next_observation[too_long] = observation[too_long]
            self._lives = info["lives"]
            episodes += self._finish_episodes(too_long)
        return episodes
