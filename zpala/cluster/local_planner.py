"""Applies ``plan_machine`` to the machine of ``zpala launch``."""

from __future__ import annotations

from contextlib import suppress

import torch

from zpala.config.sections import Config
from zpala.environments.stepping.preflight import PreflightResult
from zpala.errors import ConfigError
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.machine_facts import learning_of, this_machine
from zpala.node.setup.machine_plan import Workload, plan_machine
from zpala.node.setup.plan_messages import describe_idle_cores, describe_plan
from zpala.system.global_state import torch_threads
from zpala.transport.topology_files import load_topology


class LocalPlanner:
    """Reads this machine's resources once, so that all seeds of a launch get the same plan."""

    def __init__(self, config: Config, preflight: PreflightResult) -> None:
        self.workload = Workload(config, preflight.spec, preflight.workers, preflight.simulator)
        self._machine = this_machine(config)
        with torch_threads(1):  # See ``preflight_here``.
            algorithm = create_algorithm(config, preflight.spec, 0, torch.device("cpu"))
        self._learning = learning_of(config, preflight.spec, algorithm, self._machine)

    def default_nodes(self) -> int:
        """Returns the most nodes up to the plan's that the topology allows, or else the fewest that it needs."""
        topology = self.workload.config.gossip.topology
        planned = plan_machine(self._machine, self.workload, self._learning).nodes
        for nodes in range(planned, 0, -1):
            with suppress(ConfigError):
                return load_topology(topology, nodes).size
        return load_topology(topology, planned, or_more=True).size

    def describe(self, nodes: int) -> list[str]:
        """Returns the lines that tell the user how ``nodes`` nodes will use this machine."""
        plan = plan_machine(self._machine, self.workload, self._learning, nodes)
        default = plan_machine(self._machine, self.workload, self._learning)
        allowed = self.default_nodes()
        advice = f"To use more, give -n {allowed} (in Python, nodes={allowed})" if allowed > nodes else ""
        idle = describe_idle_cores(plan, default, self._machine, self.workload, advice)
        return [describe_plan(plan, self._machine, self.workload.spec), *idle]
