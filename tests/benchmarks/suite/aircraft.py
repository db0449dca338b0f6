"""A Cessna 172 in JSBSim captures a new altitude and heading in gusts, with five decisions a second for 30 s."""

from typing import Any

import gymnasium
import jsbsim
import numpy as np
from gymnasium import spaces

EPISODE_STEPS = 150
SOLVER_STEPS = 24  # for one decision
PROPERTIES = {
    "climb_fps": "velocities/h-dot-fps",
    "pitch": "attitude/theta-rad",
    "roll": "attitude/phi-rad",
    "pitch_rate": "velocities/q-rad_sec",
    "roll_rate": "velocities/p-rad_sec",
    "yaw_rate": "velocities/r-rad_sec",
    "sideslip": "aero/beta-rad",
    "speed_kts": "velocities/vc-kts",
}


class Cessna(gymnasium.Env[Any, Any]):
    """Sets elevator and ailerons. An upset ends the episode, and rewards are positive, so that it doesn't pay."""

    def __init__(self) -> None:
        names = ["altitude_error_ft", "heading_error", *PROPERTIES]
        self.observation_space = spaces.Dict({name: spaces.Box(-np.inf, np.inf, (1,)) for name in names})
        self.action_space = spaces.Box(-1, 1, (2,))

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        jsbsim.FGJSBBase().debug_lvl = 0
        self._model = model = jsbsim.FGFDMExec(None)
        model.load_model("c172p")
        model["ic/h-sl-ft"] = 4000
        model["ic/vc-kts"] = 95
        model["ic/psi-true-deg"] = 180
        model.run_ic()
        model["propulsion/set-running"] = -1
        model["fcs/mixture-cmd-norm"] = 0.9
        model.run()
        model.do_trim(1)
        self._aileron_trim = model["fcs/aileron-cmd-norm"]
        self._gust: Any = np.zeros(2)
        self._altitude = 4000 + self.np_random.uniform(-150, 150)
        self._heading = np.pi + self.np_random.uniform(-0.8, 0.8)
        return self._observation(), {}

    def step(self, action: Any) -> Any:
        model = self._model
        self._gust = 0.95 * self._gust + self.np_random.normal(0, 0.6, 2)
        model["atmosphere/gust-east-fps"], model["atmosphere/gust-down-fps"] = self._gust
        model["fcs/elevator-cmd-norm"] = float(action[0])
        model["fcs/aileron-cmd-norm"] = float(action[1]) + self._aileron_trim
        for _ in range(SOLVER_STEPS):
            model.run()
        observation = self._observation()
        size = {name: abs(float(value[0])) for name, value in observation.items()}
        cost = size["altitude_error_ft"] / 50 + size["heading_error"] / 0.3 + size["roll"] ** 2
        cost += 0.5 * float(np.square(action).sum())
        is_upset = size["roll"] > 1.4 or size["pitch"] > 0.8 or size["speed_kts"] < 45
        return observation, 1 / (1 + cost), is_upset, False, {"upset": is_upset}

    def _observation(self) -> Any:
        values = {name: self._model[key] for name, key in PROPERTIES.items()}
        values["altitude_error_ft"] = self._altitude - self._model["position/h-sl-ft"]
        values["heading_error"] = (self._heading - self._model["attitude/psi-rad"] + np.pi) % (2 * np.pi) - np.pi
        return {name: np.array([value], np.float32) for name, value in values.items()}


def make() -> Any:
    return gymnasium.wrappers.TimeLimit(Cessna(), EPISODE_STEPS)


def autopilot(observation: Any) -> Any:
    """Runs two cascades: from altitude over climb rate to the elevator, and from heading over bank to the ailerons."""
    state = {name: value[0] for name, value in observation.items()}
    climb = np.clip(0.3 * state["altitude_error_ft"], -15, 15)
    bank = np.clip(2.0 * state["heading_error"], -0.52, 0.52)
    elevator = -0.02 * (climb - state["climb_fps"]) + 0.8 * state["pitch_rate"] - 0.4 * state["roll"] ** 2
    ailerons = 1.5 * (bank - state["roll"]) - 0.2 * state["roll_rate"]
    return np.clip([elevator, ailerons], -1, 1)
