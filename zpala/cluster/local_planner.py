"""Applies ``plan_machine`` to the machine of ``zpala launch``, or to its Ray cluster."""

from contextlib import suppress

import torch

from zpala.cluster.env_preflight import Findings, learner_key
from zpala.cluster.fork_server_preload import preload_nodes
from zpala.cluster.ray.connection import free_room
from zpala.config.sections import Config
from zpala.environments.stepping.preflight import PreflightResult
from zpala.errors import ConfigError
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.machine_facts import device_for, learning_of, this_machine
from zpala.node.setup.machine_plan import FEW_NODES, Learning, Machine, Workload, is_batched, plan_machine
from zpala.node.setup.plan_messages import describe_cost, describe_idle_cores, describe_plan
from zpala.system.device_choice import WORKING_GPUS_VARIABLE, working_gpus
from zpala.system.global_state import torch_threads
from zpala.transport.topology_files import load_topology


class LocalPlanner:
    """Plans runs on this machine. It reads the machine's resources only once for all users of ``findings``."""

    def __init__(self, config: Config, preflight: PreflightResult, findings: Findings) -> None:
        self.workload = Workload(config, preflight.spec, preflight.workers, preflight.simulator)
        self.device = device = device_for(config, preflight.spec)
        devices = (device, config.node.device)
        if devices not in findings.machines:  # Testing the GPUs takes seconds.
            gpus = working_gpus(device, preload_nodes())
            findings.machines[devices] = this_machine(config, len(gpus)), gpus
        self.machine, gpus = findings.machines[devices]
        self.variables = {WORKING_GPUS_VARIABLE: " ".join(map(str, gpus))}  # for the nodes
        learner = learner_key(config, preflight.spec)
        if learner not in findings.learning:
            findings.learning[learner] = _learning_on(self.machine, self.workload)
        self.learning = findings.learning[learner]

    def default_nodes(self) -> int:
        return self.allowed_nodes(plan_machine(self.machine, self.workload, self.learning).nodes)

    def allowed_nodes(self, planned: int) -> int:
        return _allowed_nodes(self.workload.config, planned)

    def describe_share(self, nodes: int, cores_per_node: int) -> list[str]:
        """Returns the lines of the plan for a run that has only a share of this machine."""
        share = self.machine._replace(cores=min(self.machine.cores, nodes * cores_per_node))
        plan = plan_machine(share, self.workload, self.learning, nodes)
        return [describe_plan(plan, share, self.workload), *describe_cost(nodes, share, self.workload, self.learning)]

    def describe(self, nodes: int) -> list[str]:
        """Returns the lines that tell the user how ``nodes`` nodes will use this machine."""
        plan = plan_machine(self.machine, self.workload, self.learning, nodes)
        default = plan_machine(self.machine, self.workload, self.learning)
        allowed = self.default_nodes()
        advice = f"To use more, give -n {allowed} (in Python, nodes={allowed})" if allowed > nodes else ""
        idle = describe_idle_cores(plan, default, self.machine, self.workload, advice)
        cost = describe_cost(nodes, self.machine, self.workload, self.learning)
        return [describe_plan(plan, self.machine, self.workload), *idle, *cost]


def nodes_on_ray(config: Config, preflight: PreflightResult | None, cpus: int, gpus: float) -> int:
    """Returns the default number of nodes with ``cpus`` and ``gpus`` each, by planning the cluster as one machine."""
    room, memory_bytes = free_room(cpus, gpus)
    # Where the plan has fewer nodes, it gives each more cores, which ``cpus`` rules out.
    nodes = FEW_NODES
    workload = preflight and Workload(config, preflight.spec, preflight.workers, preflight.simulator)
    if workload and is_batched(workload):
        nodes = 1
    elif workload and room > nodes:
        machine = Machine(room * cpus, room if gpus else 0, memory_bytes)  # The user has sized each share of a GPU.
        nodes = max(nodes, plan_machine(machine, workload, _learning_on(machine, workload)).nodes)
    return _allowed_nodes(config, min(nodes, room) if room else nodes)  # An autoscaler may still make room.


def _learning_on(machine: Machine, workload: Workload) -> Learning:
    with torch_threads(1):  # See ``preflight_here``.
        algorithm = create_algorithm(workload.config, workload.spec, 0, torch.device("cpu"), is_trial=True)
    return learning_of(workload.config, workload.spec, algorithm, machine)


def _allowed_nodes(config: Config, planned: int) -> int:
    """Returns the most nodes up to ``planned`` that the topology allows, or else the fewest that it needs."""
    for nodes in range(planned, 0, -1):
        with suppress(ConfigError):
            return load_topology(config.gossip.topology, nodes).size
    return load_topology(config.gossip.topology, planned, or_more=True).size
