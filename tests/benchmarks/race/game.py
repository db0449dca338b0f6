"""The game that the other libraries play. It has the rules that ``ALE/GAME-v5`` has in zpala."""

import re
from collections.abc import Callable
from typing import Any

import gymnasium
from ale_py.env import AtariEnv

from tests.benchmarks.race.job import EVALUATION_SEED

STICKY_PROBABILITY = 0.25
FRAME_SKIP = 4
FRAMES_MAX = 108_000
STUCK_FRAMES = 18_000  # zpala also ends a game after this many frames without a reward or a lost life.


class Game(AtariEnv):
    """Single frames with sticky actions and the minimal action set. Each library adds its own wrappers.

    ``on_end`` gets the raw return of each whole game, whatever those wrappers do with rewards and lives.
    """

    def __init__(self, name: str, on_end: Callable[[float], None]) -> None:
        super().__init__(
            re.sub(r"(?<=.)(?=[A-Z])", "_", name).lower(),
            frameskip=1,
            repeat_action_probability=STICKY_PROBABILITY,
            max_num_frames_per_episode=FRAMES_MAX,
        )
        # RLlib's wrappers need a spec.
        self.spec = gymnasium.envs.registration.EnvSpec(name)
        self._on_end = on_end
        self._return = 0.0
        self._idle_frames = 0
        self._is_over = False

    def reset(self, **arguments: Any) -> Any:
        self._return = 0.0
        self._idle_frames = 0
        self._is_over = False
        return super().reset(**arguments)

    def step(self, action: Any) -> Any:
        lives = self.ale.lives()
        frame, reward, terminated, truncated, info = super().step(action)
        self._return += reward
        self._idle_frames += 1
        if reward or info["lives"] < lives:
            self._idle_frames = 0
        # The wrappers may step a game that is over, which must not count it again.
        if not self._is_over and (terminated or truncated or self._idle_frames >= STUCK_FRAMES):
            self._is_over = True
            self._on_end(self._return)
        # A game that is cut off counts as terminated, because RLlib's wrappers wouldn't reset it otherwise.
        return frame, reward, self._is_over, False, info


def random_returns(name: str, episodes: int) -> list[float]:
    """Plays whole games with uniformly random actions."""
    returns: list[float] = []
    game = Game(name, returns.append)
    game.reset(seed=EVALUATION_SEED)
    game.action_space.seed(EVALUATION_SEED)
    while len(returns) < episodes:
        action = game.action_space.sample()
        if any(game.step(action)[2] for _ in range(FRAME_SKIP)):
            game.reset()
    return returns
