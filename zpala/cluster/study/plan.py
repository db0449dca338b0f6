"""Plans a study on one machine: the nodes of each run, their cores, and how many of them train at a time.

Independent runs lose nothing by training side by side, while a run needs more env_steps with more nodes. So the plan
first fills the machine with runs, and ``plan_machine`` then plans each run's share of it. The functions only calculate.
"""

from collections.abc import Sequence
from typing import NamedTuple

from zpala.node.setup.machine_plan import (
    GAMES_MAX,
    NODES_PER_GPU,
    WORKER_STEP_S,
    Learning,
    Machine,
    MachinePlan,
    Workload,
    memory_needed,
    plan_machine,
    plan_node,
)
from zpala.system.memory import STOP_SHARE

GAMES_PER_CORE = 8  # With a GPU, this many Atari games keep one core busy.


class Demand(NamedTuple):
    """The runs of one variant on one environment that still have to train."""

    machine: Machine  # It has only the GPUs that these runs may use.
    workload: Workload
    learning: Learning
    runs: int
    nodes: int | None = None  # the nodes of each run, or None if ``plan_nodes`` decides


class StudyPlan(NamedTuple):
    """The shares of a machine that the runs of a study get."""

    runs: int  # the most runs at a time
    slots: int  # the most nodes at a time
    cores_per_node: int  # It is equal for all runs, so that a budget in time buys the same computation in each.

    def has_room(self, nodes: int, training: Sequence[int]) -> bool:
        """Returns whether a run with ``nodes`` nodes may start. ``training`` has the nodes of each run that trains."""
        return not training or (len(training) < self.runs and sum(training) + nodes <= self.slots)


def plan_nodes(demands: Sequence[Demand], parallel: int | None = None) -> int:
    """Returns the number of nodes for all runs that have none. ``parallel`` is the user's number of runs at a time."""
    slots = min(map(_slots_for, demands))
    side_by_side = min(sum(demand.runs for demand in demands), parallel or slots)

    def nodes_for(demand: Demand) -> int:
        cores, gpus, memory_bytes = demand.machine
        own_gpus = max(1, gpus // side_by_side) if gpus else 0
        share = Machine(max(1, cores // side_by_side), own_gpus, memory_bytes // side_by_side)
        nodes = plan_machine(share, demand.workload, demand.learning).nodes
        return min(nodes, max(1, slots // side_by_side)) if gpus else nodes  # Other runs may use the same GPU.

    return min(nodes_for(demand) for demand in demands if demand.nodes is None)


def plan_study(demands: Sequence[Demand], parallel: int | None = None, cores_per_node: int | None = None) -> StudyPlan:
    """Divides the machine among runs whose nodes are decided. ``cores_per_node`` is a number that they must keep."""
    sizes = [demand.nodes or 1 for demand in demands for _ in range(demand.runs)]
    cores = demands[0].machine.cores
    slots = parallel * max(sizes) if parallel else min(map(_slots_for, demands))
    if cores_per_node is not None and not parallel:
        slots = min(slots, cores // cores_per_node)
    slots = max(1, min(slots, sum(sizes)) // min(sizes)) * min(sizes)
    share = max(1, cores // max(slots, *sizes))
    runs = min(slots // min(sizes), len(sizes), parallel or slots)
    return StudyPlan(runs, slots, min(share, cores_per_node or share))


def cores_for_equal_environments(demands: Sequence[Demand], cores_per_node: int) -> int | None:
    """Returns the fewest cores that give each node as many environments as ``cores_per_node``, or None if any do."""

    def environments(cores: int) -> list[int]:
        return [
            plan_node(demand.workload, cores, demand.nodes or 1, has_gpu=demand.machine.gpus > 0).environments
            for demand in demands
        ]

    if environments(1) == environments(demands[0].machine.cores):
        return None
    planned = environments(cores_per_node)
    return next(cores for cores in range(1, cores_per_node + 1) if environments(cores) == planned)


def _slots_for(demand: Demand) -> int:
    """Returns how many nodes of ``demand`` fit the machine's cores, GPUs and memory, but at least 1."""
    machine, workload, learning, _, _ = demand
    cores = _cores_of_node(machine, workload)
    slots = machine.cores // cores
    if machine.gpus and workload.config.run.time:  # The last run on a shared GPU would have it alone.
        slots = machine.gpus
    elif machine.gpus:  # Each GPU gets a node, and more only if cores would be idle.
        slots = machine.gpus * min(max(1, slots // machine.gpus), NODES_PER_GPU)
    node = MachinePlan(1, plan_node(workload, cores, 1, has_gpu=machine.gpus > 0), "")
    fitting = int(STOP_SHARE * machine.memory_bytes) // memory_needed(node, machine, workload, learning)
    return max(1, min(slots, fitting))


def _cores_of_node(machine: Machine, workload: Workload) -> int:
    """Returns the number of cores that one node uses without loss, or needs for its simulators."""
    config, spec, workers, simulator = workload
    node = plan_node(workload, machine.cores, 1, has_gpu=machine.gpus > 0)
    cores = 1 if config.node.threads == "auto" else config.node.threads
    if machine.gpus and spec.atari:
        # The plan's games beyond ``GAMES_MAX`` only fill cores that another run would use better.
        most = max(GAMES_MAX, config.node.num_envs or config.environment.num_envs)
        cores = max(cores, min(node.environments, most) // GAMES_PER_CORE)
    # Simulators that can share a process need no core each. Neither do those that mostly wait.
    is_busy = simulator.computes and not simulator.can_share and (simulator.step_s or 0.0) >= WORKER_STEP_S
    if config.environment.cores or (workers and is_busy):
        cores = max(cores, node.environments * (config.environment.cores or 1))
    return cores
