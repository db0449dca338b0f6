"""A satellite learns to make its orbit circular.

The N-body solver REBOUND owns the loop, and calls back after each of its steps.

pip install rebound
zpala launch -n 1 --env examples/orbit.py:make --num-envs 2 --algorithm ppo --total-env-steps 50000
"""

from typing import Any

import numpy as np
import rebound
from gymnasium.spaces import Box
from numpy.typing import NDArray

import zpala

STEPS = 100
KICK = 0.02  # The largest change of velocity in one step, as a fraction of the orbital speed.


def look(solver: Any) -> tuple[NDArray[np.float32], float]:
    """Returns the satellite's distance, radial speed and tangential speed, and a reward that punishes eccentricity."""
    satellite = solver.particles[1]
    velocity = complex(satellite.vx, satellite.vy) / direction(satellite)
    return np.array(
        [np.hypot(satellite.x, satellite.y) - 1, velocity.real, velocity.imag - 1], np.float32
    ), -satellite.e


def direction(satellite: Any) -> complex:
    position = complex(satellite.x, satellite.y)
    return position / abs(position)


def simulate(agent: Any, seed: int) -> None:
    random = np.random.default_rng(seed)
    solver = rebound.Simulation()
    solver.integrator = "leapfrog"
    solver.dt = 0.125
    solver.add(m=1.0)
    solver.add(a=1.0, e=random.uniform(0.1, 0.4), f=random.uniform(0.0, 2.0 * np.pi))
    raised: list[BaseException] = []

    def control(_: object) -> None:
        try:
            if solver.steps_done < STEPS:
                radial, tangential = agent.act(*look(solver))
                satellite = solver.particles[1]
                kick = KICK * complex(radial, tangential) * direction(satellite)
                satellite.vx += kick.real
                satellite.vy += kick.imag
        except BaseException as error:  # No exception passes through the solver's C code, not even agent.Stopped.
            raised.append(error)
            solver.stop()

    solver.heartbeat = control
    solver.integrate(STEPS * solver.dt)
    if raised:
        raise raised[0]
    agent.end(*look(solver))


def make() -> zpala.LoopEnv:
    return zpala.LoopEnv(simulate, Box(-np.inf, np.inf, (3,), np.float32), Box(-1.0, 1.0, (2,), np.float32))
