"""Games that show a mark and pay for the matching action, with several kinds of spaces."""

from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from tests.environments.pools import started
from tests.rl.rollouts import (
    network_of,
    optimizer_of,
)
from zpala.rl.learning.algorithm import Context
from zpala.rl.learning.policy_gradient_base import PolicyGradient
from zpala.rl.models.flat_parameters import FlatParameters


class Mark(gymnasium.Env[Any, Any]):
    """Shows one of three marks for a step; a game lasts 8 of them. Subclasses pay for an answer."""

    observation_space: spaces.Space[Any] = spaces.Box(0.0, 1.0, (3,), np.float32)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._left = 8
        return self._show(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        reward = self._pay(action)
        self._left -= 1
        return self._show(), reward, self._left == 0, False, {}

    def _show(self) -> Any:
        self.mark = int(self.np_random.integers(3))
        return np.eye(3, dtype=np.float32)[self.mark]

    def _pay(self, action: Any) -> float:
        raise NotImplementedError


class Two(Mark):
    """Half a point for the mark's number, half a point for whether it is the last one.

    Random actions get 8 (1/3 + 1/2) / 2 = 3.3.
    """

    action_space = spaces.MultiDiscrete([3, 2])

    def _pay(self, action: Any) -> float:
        return 0.5 * float(action[0] == self.mark) + 0.5 * float(action[1] == (self.mark == 2))


class Aim(Mark):
    """1 minus the distance to a place that the mark tells, in two directions. Always at 0: 8 (1 - 2/3) = 2.7."""

    action_space = spaces.Box(-2.0, 2.0, (2,), np.float32)

    def _pay(self, action: Any) -> float:
        return 1.0 - float(np.abs(action - (self.mark - 1.0)).mean())


class Parts(Two):
    """The mark is the sum of a number and of a light in an image."""

    observation_space = spaces.Dict(
        {
            "eye": spaces.Box(0, 255, (1, 36, 36), np.uint8),
            "ear": spaces.Dict({"tone": spaces.Discrete(2), "noise": spaces.Box(-1, 1, (2,))}),
        }
    )

    def _show(self) -> Any:
        tone, light = int(self.np_random.integers(2)), int(self.np_random.integers(2))
        self.mark = tone + light
        eye = np.full((1, 36, 36), 255 * light, dtype=np.uint8)
        return {"eye": eye, "ear": {"tone": tone, "noise": self.np_random.uniform(-1, 1, 2).astype(np.float32)}}


def agent_for(
    kind: type[PolicyGradient], settings: Any, name: str, **network_options: Any
) -> tuple[PolicyGradient, Any]:
    environments = started(f"tests.rl.marks:{name}", 16, seeds=list(range(16)))
    config = {"name": "nips_cnn" if name == "Parts" else "mlp", "hidden_sizes": (32,), **network_options}
    network = network_of(environments.format.spec, **config)
    flat = FlatParameters(network)
    return kind(Context(network, flat, optimizer_of(flat, "adam"), settings, seed=3)), environments
