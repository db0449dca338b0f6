"""Atari games: settings of the protocol, lost lives and time limits."""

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
    """Settings of the protocol for all Atari games (Machado et al. 2018, arXiv 1709.06009, compare them).

    ``life_loss``: a lost life is ``terminated`` for learning, but the episode and its return continue (as in Mnih et al. 2015; Machado et
    al. advise against it). The episode ends with the last life. Some games have no lives.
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
    """ALE's vector environment. ``colour``: observations u8[1, 210, 160, 3] for films, instead of the last four small grey frames."""
    pictures: dict[str, Any] = (
        {"img_height": 210, "img_width": 160, "grayscale": False, "stack_num": 1} if colour else {}
    )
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
        episodic_life=False,  # would reset the game at every lost life
        reward_clipping=False,  # returns need the raw rewards
        **pictures,
    )
    return env


class AtariEnvironments(VectorEnvironments):
    """Atari games, with two features that ALE's vector environment lacks: lost lives without a reset, and time limits in env_steps.

    ALE's ``episodic_life`` resets the game at every lost life, its ``life_loss_info`` doesn't distinguish lost lives from ended episodes,
    and its time limit includes the initial no-ops.

    Args:
        env: resets with ``AutoresetMode.SAME_STEP``.
        life_loss: see ``AtariSettings``.
        max_episode_steps: an episode is truncated after so many env_steps; None: only after ALE's own limit.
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
        raise UnsupportedEnvironment(
            f"environment {self.spec.id!r}: Atari games have no attributes that can change"
        )

    def reset(self, observation_out: NDArray[Any]) -> None:
        super().reset(observation_out)
        self._lives = self._info["lives"]

    def step(self, actions: NDArray[Any], row: StepRow) -> list[Episode]:
        episodes = super().step(actions, row)
        # After the end of an episode, the lives are those of the next one. Some games (Qbert) have 0 lives for some frames before the
        # episode ends; this counts as one end, as in OpenAI baselines' EpisodicLifeEnv.
        lives = self._info["lives"]
        lost = (
            (lives < self._lives)
            & (lives > 0)
            & ~(row.terminated | row.truncated)
            & self._life_loss
        )
        # the length is 0 where an episode has just ended
        cut = self._lengths >= self._max_episode_steps
        row.terminated[lost] = True
        row.truncated[cut] = True
        row.final_observation[lost | cut] = row.next_observation[lost | cut]
        self._lives = lives
        if cut.any():
            observation, info = self._simulators[0].reset(options={"reset_mask": cut})
            row.next_observation[cut] = observation[cut]
            self._lives = info["lives"]
            episodes += self._finish(cut)
        return episodes
