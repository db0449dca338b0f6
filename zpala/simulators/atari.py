"""Atari games: the settings of the emulator, lost lives and time limits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from ale_py.vector_env import AtariVectorEnv
from gymnasium.vector import AutoresetMode, VectorEnv
from numpy.typing import NDArray

from zpala.rl.rollout import StepRow
from zpala.simulators.settings import EnvironmentConfig
from zpala.simulators.simulator import Outcome
from zpala.simulators.vector import VectorSimulator

# Machado et al. 2018 (arXiv 1709.06009) compare these choices.
FRAME_SKIP = 4  # emulator frames per environment step
NOOP_MAX = 30  # the most no-op actions at the start of an episode
EPISODE_FRAMES_MAX = 108_000


def atari_vector(
    rom: str, num_envs: int, num_threads: int, settings: EnvironmentConfig, *, colour: bool = False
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
        max_num_frames_per_episode=EPISODE_FRAMES_MAX,
        repeat_action_probability=settings.sticky_action_probability,
        full_action_space=False,
        autoreset_mode=AutoresetMode.SAME_STEP,
        frameskip=FRAME_SKIP,
        noop_max=NOOP_MAX,
        episodic_life=False,  # True would reset the game at every lost life.
        reward_clipping=False,  # Episode returns need the raw rewards.
        **frame_options,
    )
    return env


class AtariSimulator(VectorSimulator):
    """ALE's vector environment, with an optional step limit and a terminal signal on life loss.

    ALE can't provide these two. Its ``episodic_life`` resets the game at every lost life, its
    ``life_loss_info`` doesn't distinguish lost lives from ended episodes, and its time limit
    includes the initial no-ops.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], settings: EnvironmentConfig) -> None:
        super().__init__(env)
        self._life_loss = settings.life_loss
        self._max_episode_steps = settings.max_episode_steps or math.inf
        self._lengths = np.zeros(env.num_envs, np.int64)

    def reset(self, seeds: Sequence[int] = ()) -> Any:
        observations, self._info = self.env.reset(seed=np.array(seeds))
        self._lengths[:] = 0
        return observations

    def step(self, actions: NDArray[Any], row: StepRow) -> Outcome:
        lives_before = self._info["lives"]
        outcome = super().step(actions, row)
        # When an episode has ended, ``lives`` already belongs to the next one. Some games (Qbert)
        # have 0 lives for a few frames before the episode ends. That counts as one end, not two, as
        # in OpenAI baselines' EpisodicLifeEnv.
        lives = self._info["lives"]
        ended = row.terminated | row.truncated
        lost_life = (lives < lives_before) & (lives > 0) & ~ended & self._life_loss
        self._lengths = np.where(ended, 0, self._lengths + 1)
        too_long = self._lengths >= self._max_episode_steps
        row.terminated[lost_life] = True
        row.truncated[too_long] = True
        row.final_observation[lost_life | too_long] = row.next_observation[lost_life | too_long]
        if not too_long.any():
            return outcome
        observations, self._info = self.env.reset(options={"reset_mask": too_long})
        row.next_observation[too_long] = observations[too_long]
        self._observations = observations
        self._lengths[too_long] = 0
        cut_off: dict[int, Any] = {i: {} for i in np.flatnonzero(too_long).tolist()}
        return outcome._replace(ended={**outcome.ended, **cut_off})
