"""pcgym's four tanks: two pumps hold the two lower levels at set points that change once (Johansson 2000)."""

from typing import Any

import gymnasium
import numpy as np
import pcgym

EPISODE_STEPS = 60
VOLTS = 0.5, 10.0


def steady_levels(first_volts: float, second_volts: float) -> Any:
    flows = np.array([17, 68, 0, 68]) * first_volts + np.array([76, 19, 76, 0]) * second_volts
    return (flows / [350, 300, 200, 250]) ** 2 / 19.62


class Tanks(gymnasium.Wrapper[Any, Any, Any, Any]):
    """Observes four levels and two set points in metres, and acts in volts. Each episode has other set points."""

    env: Any

    def __init__(self) -> None:
        parameters = {
            "model": "four_tank",
            "N": EPISODE_STEPS,
            "tsim": 1000,
            "SP": {"h1": [0.13] * EPISODE_STEPS, "h2": [0.15] * EPISODE_STEPS},
            "x0": np.r_[steady_levels(6, 6), 0.13, 0.15],
            "a_space": {"low": np.full(2, VOLTS[0], np.float32), "high": np.full(2, VOLTS[1], np.float32)},
            "o_space": {"low": np.zeros(6, np.float32), "high": np.ones(6, np.float32)},
            "r_scale": {"h1": 1e3, "h2": 1e3},
            "normalise_a": False,
            "normalise_o": False,
            "noise": True,
            "noise_percentage": 0.005,
        }
        super().__init__(pcgym.make_env(parameters))
        self._generator = np.random.default_rng()

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        if seed is not None:
            self._generator = np.random.default_rng(seed)
        levels = [steady_levels(*self._generator.uniform(4, 8, 2))[:2] for _ in range(2)]
        self.env.SP = dict(zip(("h1", "h2"), np.repeat(levels, EPISODE_STEPS // 2, axis=0).T.tolist(), strict=True))
        self.env.env_params["x0"] = np.r_[steady_levels(6, 6), levels[0]]
        return self.env.reset()[0].astype(np.float32), {}

    def step(self, action: Any) -> Any:
        observation, reward, is_over, _, _ = self.env.step(action)  # pcgym calls its time limit a termination.
        return observation.astype(np.float32), float(reward), False, is_over, {}


class PI:
    """Two crossed loops with anti-windup, for one episode. The gains are the best of a small grid."""

    def __init__(self) -> None:
        self._integral: Any = np.full(2, 6.0)

    def __call__(self, observation: Any) -> Any:
        error = (observation[4:] - observation[:2])[::-1]
        wanted = 80.0 * error + self._integral
        action = np.clip(wanted, *VOLTS)
        self._integral = np.clip(self._integral + np.where(action == wanted, 5.0 * error, 0.0), *VOLTS)
        return action
