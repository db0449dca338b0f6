"""Sixteen traffic lights in the simulator SUMO learn one shared policy. ``pip install eclipse-sumo sumo-rl``, then:

    zpala launch examples/traffic_lights.toml -n 1

The grid of 4 x 4 intersections and its traffic come with sumo-rl (https://github.com/LucasAlegre/sumo-rl).
"""

import contextlib
import subprocess
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import sumo  # noqa: F401  # This import sets SUMO_HOME, which sumo_rl needs.
import sumo_rl
import traci
from pettingzoo import ParallelEnv

GRID = Path(sumo_rl.__file__).parent / "nets" / "4x4-Lucas"
ByAgent = dict[str, Any]


class TrafficLights(ParallelEnv, gymnasium.utils.EzPickle):
    """Every 5 simulated seconds, each traffic light sees the vehicles on its lanes and gives one street green.

    Args:
        seconds: Simulated length of an episode.
        fixed_time: Ignore the actions, and run the fixed-time signals that come with the grid.
    """

    metadata = {"name": "traffic_lights"}  # noqa: RUF012
    render_mode = None

    def __init__(self, seconds: int = 300, fixed_time: bool = False) -> None:
        gymnasium.utils.EzPickle.__init__(self, seconds, fixed_time)
        self.simulator = sumo_rl.SumoEnvironment(
            net_file=str(GRID / "4x4.net.xml"),
            route_file=str(GRID / "4x4c1.rou.xml"),
            num_seconds=seconds,
            waiting_time_memory=seconds,
            fixed_ts=fixed_time,
            reward_fn=lambda light: -light.get_total_queued() / 20,  # A lane holds 20 vehicles.
            add_system_info=False,
            add_per_agent_info=False,
            sumo_warnings=False,
            additional_sumo_cmd="--device.tripinfo.probability 1",  # SUMO then keeps statistics of the finished trips.
        )
        self.possible_agents = list(self.simulator.ts_ids)
        self.observation_spaces = {agent: self.simulator.observation_spaces(agent) for agent in self.possible_agents}
        self.action_spaces = {agent: self.simulator.action_spaces(agent) for agent in self.possible_agents}
        self.random = np.random.default_rng()

    def observation_space(self, agent: str) -> Any:
        return self.observation_spaces[agent]

    def action_space(self, agent: str) -> Any:
        return self.action_spaces[agent]

    def reset(self, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[ByAgent, ByAgent]:
        if seed is not None:
            self.random = np.random.default_rng(seed)
        # Without a new seed, sumo-rl would repeat the traffic of the last episode.
        observations = self.simulator.reset(seed=int(self.random.integers(2**31)))
        self.agents = list(self.possible_agents)
        return observations, {agent: {} for agent in self.agents}

    def step(self, actions: ByAgent) -> tuple[ByAgent, ByAgent, ByAgent, ByAgent, ByAgent]:
        observations, rewards, dones, _ = self.simulator.step(actions)
        terminations = dict.fromkeys(self.agents, False)
        truncations = dict.fromkeys(self.agents, dones["__all__"])
        info = {}
        if dones["__all__"]:
            info["waiting_time"] = self.waiting_time()
            self.agents = []
        return observations, rewards, terminations, truncations, {agent: dict(info) for agent in observations}

    def waiting_time(self) -> float:
        """Return the mean seconds that a vehicle has stood still in this episode, in the grid or in front of it.

        Vehicles that haven't arrived count, too. Otherwise, a policy could improve the mean by blocking a street.
        """
        simulation, vehicle = self.simulator.sumo.simulation, self.simulator.sumo.vehicle
        arrived = int(simulation.getParameter("", "device.tripinfo.count"))
        total = arrived * float(simulation.getParameter("", "device.tripinfo.waitingTime"))
        total += arrived * float(simulation.getParameter("", "device.tripinfo.departDelay"))
        driving, outside = vehicle.getIDList(), simulation.getPendingVehicles()
        total += sum(vehicle.getAccumulatedWaitingTime(name) for name in driving)
        total += sum(vehicle.getDepartDelay(name) for name in driving + outside)
        return float(total / (arrived + len(driving) + len(outside)))

    def close(self) -> None:
        self.simulator.close()


def start_sumo(command: list[str], label: str) -> None:
    """Start SUMO and connect to it.

    Unlike ``traci.start``, this prints only errors, and doesn't sleep for a second in every episode.
    """
    port = traci.getFreeSocketPort()
    process = subprocess.Popen([*command, "--remote-port", str(port)], stdout=subprocess.DEVNULL)
    with contextlib.redirect_stdout(None):
        traci.connect(port, numRetries=1200, waitBetweenRetries=0.05, proc=process, label=label)


traci.start = start_sumo  # sumo-rl has no option for this.
