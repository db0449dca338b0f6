"""Environments with given spaces, for tests of supported combinations."""

from typing import Any

import numpy as np
from gymnasium import spaces

from tests.rl.scripted import ScriptedEnv


class ChoicesEnv(ScriptedEnv):
    action_space = spaces.MultiDiscrete([2, 3])  # type: ignore[assignment]


class UnboundedEnv(ScriptedEnv):
    action_space = spaces.Box(-np.inf, np.inf, (1,))  # type: ignore[assignment]


class PartsEnv(ScriptedEnv):
    """Sees a place and a map that is too small for an image."""

    observation_space = spaces.Dict(
        {"place": spaces.Box(-1.0, 1.0, (2,)), "map": spaces.Box(0, 255, (3, 7, 7), np.uint8)}
    )  # type: ignore[assignment]

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        return self.observation_space.sample(), {}

    def step(self, action: Any) -> Any:
        return self.observation_space.sample(), 0.0, False, False, {}


def make_choices() -> ScriptedEnv:
    return ChoicesEnv()


def make_unbounded() -> ScriptedEnv:
    return UnboundedEnv()


def make_parts() -> ScriptedEnv:
    return PartsEnv()
