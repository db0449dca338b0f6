"""A board game of PettingZoo against a random opponent, with action masks. ``pip install "pettingzoo[classic]"``, then:

    zpala launch -n 2 --env examples/board_game.py:make --env-arg game=connect_four_v3 \\
        --algorithm ppo --total-env-steps 500000

Other games: tictactoe_v3, chess_v6, go_v5.
"""

import importlib
from typing import Any

import gymnasium
import numpy as np


class BoardGame(gymnasium.Env[Any, np.int64]):
    """Observations are those of PettingZoo. Reward 1 for a win, -1 for a loss. The first player is random."""

    def __init__(self, game: str) -> None:
        self.game = importlib.import_module(f"pettingzoo.classic.{game}").env()
        self.players = self.game.possible_agents
        self.observation_space = self.game.observation_space(self.players[0])["observation"]
        self.action_space = self.game.action_space(self.players[0])

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.game.reset(seed=seed)
        self.agent = self.players[self.np_random.integers(2)]
        self.play_opponent()
        return self.seen()

    def step(self, action: np.int64) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        self.game.step(int(action))
        self.play_opponent()
        observation, info = self.seen()
        return (
            observation,
            float(self.game.rewards[self.agent]),
            self.game.terminations[self.agent],
            self.game.truncations[self.agent],
            info,
        )

    def play_opponent(self) -> None:
        """Takes a random legal action if it is the opponent's turn."""
        opponent = self.game.agent_selection
        if opponent != self.agent and not self.game.terminations[opponent] and not self.game.truncations[opponent]:
            legal = np.flatnonzero(self.game.observe(opponent)["action_mask"])
            self.game.step(int(self.np_random.choice(legal)))

    def seen(self) -> tuple[Any, dict[str, Any]]:
        seen = self.game.observe(self.agent)
        return seen["observation"], {"action_mask": seen["action_mask"]}


def make(game: str = "connect_four_v3") -> BoardGame:
    return BoardGame(game)
