"""A task with a known best return in several spaces, and a wrapper and a network for it. Nodes import them."""

import math
from collections.abc import Sequence
from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from torch import Tensor, nn

BEST_RETURN = 2.0
FIRST_ACTION = 5  # of the discrete ones
DIRECTIONS = (-1.0, 1.0)  # of the best continuous actions for each cue


class Cues(gymnasium.Env[Any, Any]):
    """An episode has two steps. Each shows a cue, 0 or 1, and the reward is 1 for the actions that belong to it.

    A policy that ignores the cue has a mean return of at most 1. The last info has both actions and the offset.

    Args:
        observations: "box", "dict" or "discrete".
        actions: "discrete" or "continuous".
        offset: Is added to every observation. With a large one, learning needs normalised observations.
        cues: The cues of every episode. By default they are random.
    """

    def __init__(self, observations: str, actions: str, offset: float, cues: Sequence[int] = ()) -> None:
        numbers = spaces.Box(-np.inf, np.inf, (2,), np.float32)
        observation_spaces: dict[str, spaces.Space[Any]] = {
            "box": numbers,
            "dict": spaces.Dict([("step", spaces.Discrete(3)), ("cue", numbers)]),  # not in alphabetical order
            "discrete": spaces.Discrete(2, start=3),
        }
        self.observation_space = observation_spaces[observations]
        self.action_space = (
            spaces.Discrete(2, start=FIRST_ACTION) if actions == "discrete" else spaces.Box(-5.0, 5.0, (1,), np.float32)
        )
        self._observations = observations
        self._offset = offset
        self._fixed_cues = cues

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._cues = self._fixed_cues or self.np_random.integers(2, size=2).tolist()
        self._actions: list[float] = []
        return self._observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        assert self.action_space.contains(action), action
        cue = self._cues[len(self._actions)]
        number = float(np.asarray(action).item())
        self._actions.append(number)
        if isinstance(self.action_space, spaces.Discrete):
            reward = 1.0 if number == FIRST_ACTION + cue else 0.0
        else:
            reward = float(np.clip(0.5 + number * DIRECTIONS[cue], 0.0, 1.0))
        if len(self._actions) == 1:
            return self._observe(), reward, False, False, {}
        return (
            self._observe(),
            reward,
            True,
            False,
            {"first_action": self._actions[0], "second_action": number, "offset": self._offset},
        )

    def _observe(self) -> Any:
        step = len(self._actions)
        cue = self._cues[step % 2]
        if self._observations == "discrete":
            return 3 + cue
        numbers = np.array([[1.0, -1.0], [-1.0, 1.0]][cue], np.float32) + self._offset
        return numbers if self._observations == "box" else {"step": step, "cue": numbers}


class Mirrored(gymnasium.ActionWrapper[Any, Any, Any]):
    """Exchanges the best actions of the two cues, so a policy fails unless both training and its use have it."""

    def action(self, action: Any) -> Any:
        return 2 * FIRST_ACTION + 1 - action if isinstance(self.action_space, spaces.Discrete) else -action


class Trunk(nn.Module):
    """One layer for the observation, or for all its parts together."""

    def __init__(self, shape: tuple[int, ...] | dict[str, tuple[int, ...]], width: int) -> None:
        super().__init__()
        shapes = shape.values() if isinstance(shape, dict) else [shape]
        self.layer = nn.Linear(sum(map(math.prod, shapes)), width)

    def forward(self, observations: Tensor | dict[str, Tensor]) -> Tensor:
        parts = observations.values() if isinstance(observations, dict) else [observations]
        return torch.tanh(self.layer(torch.cat([part.flatten(1) for part in parts], dim=1)))
