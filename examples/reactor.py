"""A stirred tank reactor follows two set points of its concentration, with the temperature of its coolant.

It is the quick start of pcgym (Bloor et al. 2024, arXiv 2410.22093). The controller below has a return of about -10.5.

    pip install pcgym
    zpala launch --env examples/reactor.py:make --preset sac-simulator --total-env-steps 3000 -n 1
    zpala eval runs/latest --controller examples/reactor.py:PI
"""

from typing import Any

import numpy as np
import pcgym
from numpy.typing import NDArray


def make() -> Any:
    """Returns the reactor. It observes concentration, temperature and set point, each scaled to -1 .. 1."""
    return pcgym.make_env(
        {
            "model": "cstr",
            "N": 60,
            "tsim": 26,
            "SP": {"Ca": [0.85] * 30 + [0.9] * 30},
            "x0": np.array([0.8, 330, 0.85]),
            "a_space": {"low": np.array([295], np.float32), "high": np.array([302], np.float32)},
            "o_space": {"low": np.array([0.7, 300, 0.8], np.float32), "high": np.array([1, 350, 0.9], np.float32)},
            "r_scale": {"Ca": 1e3},
            "normalise_a": True,
            "normalise_o": True,
            "noise": True,
            "noise_percentage": 0.001,
        }
    )


class PI:
    """A proportional-integral controller for one episode."""

    def __init__(self, gain: float = 80.0, integral_gain: float = 2.0) -> None:
        self.gain = gain
        self.integral_gain = integral_gain
        self.integral = 0.0

    def __call__(self, observation: NDArray[Any]) -> Any:
        error = 0.15 * observation[0] - 0.05 * observation[2]  # in mol/l
        self.integral = np.clip(self.integral + self.integral_gain * error, -1.0, 1.0)
        return np.clip([self.gain * error + self.integral], -1.0, 1.0)
