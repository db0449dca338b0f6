"""Connect four against a random opponent: an environment with action masks that raises at an illegal action.

zpala launch -n 1 --env tests/rl/connect_four.py:make --algorithm ppo --num-envs 16 --num-steps 64
"""

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces
from numpy.typing import NDArray

Board = NDArray[np.float32]
ROWS, COLUMNS = 6, 7


class ConnectFour(gymnasium.Env[Any, np.int64]):
    """Observation f32[42]: 1 the agent's discs, -1 the opponent's. Reward 1 for a win, -1 for a loss. Anyone may begin.

    Args:
        masks: where they are: "info", "method" or "observation".
    """

    observation_space: Any = spaces.Box(-1.0, 1.0, (ROWS * COLUMNS,), np.float32)
    action_space = spaces.Discrete(COLUMNS)

    def __init__(self, masks: str = "info") -> None:
        self._masks = masks
        if masks == "method":
            self.action_masks = self._legal
        elif masks == "observation":
            self.observation_space = spaces.Dict(action_mask=spaces.MultiBinary(COLUMNS), board=self.observation_space)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._board = np.zeros((COLUMNS, ROWS), np.float32)
        self._heights = [0] * COLUMNS
        self._discs = {
            1: 0,
            -1: 0,
        }  # of each player, a bit for every place; 7 bits are a column, the highest of them stays 0
        if self.np_random.random() < 0.5:
            self._drop(int(self.np_random.integers(COLUMNS)), -1)
        return self._returned()

    def step(self, action: np.int64) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        reward, full = float(self._drop(int(action), 1)), sum(self._heights) == ROWS * COLUMNS
        if not reward and not full:
            columns = [column for column in range(COLUMNS) if self._heights[column] < ROWS]
            reward = -float(self._drop(columns[int(self.np_random.random() * len(columns))], -1))
            full = sum(self._heights) == ROWS * COLUMNS
        board, info = self._returned()
        return board, reward, bool(reward) or full, False, info

    def _drop(self, column: int, player: int) -> bool:
        """Whether the ``player`` wins by it."""
        if self._heights[column] == ROWS:
            raise ValueError(f"illegal action: column {column} is full")
        self._board[column, self._heights[column]] = player
        self._discs[player] |= 1 << (7 * column + self._heights[column])
        self._heights[column] += 1
        for direction in (1, 6, 7, 8):
            pairs = self._discs[player] & (self._discs[player] >> direction)
            if pairs & (pairs >> 2 * direction):
                return True
        return False

    def _returned(self) -> tuple[Any, dict[str, Any]]:
        board = self._board.flatten()
        if self._masks == "observation":
            return {"action_mask": self._legal(), "board": board}, {}
        return board, {"action_mask": self._legal()} if self._masks == "info" else {}

    def _legal(self) -> NDArray[np.int8]:
        return np.array([height < ROWS for height in self._heights], np.int8)


def make(masks: str = "info") -> ConnectFour:
    return ConnectFour(masks)
