"""Plans a machine: its number of nodes, and each node's environments, threads and workers.

The plan aims at the shortest time to a return. In a node, acting, simulating and learning take turns, so many small
nodes use the cores better than a large one. Only with a GPU can they overlap, and one node then takes many cores.
Many nodes learn less from each step, so a budget in env_steps limits their number.
The thresholds are coarse, so that the same command gives the same plan.
The functions only calculate; ``machine_facts.py`` gathers their arguments.
"""

import math
from typing import NamedTuple

from zpala.config.sections import Config
from zpala.config.task_preset import BATCHED_ENVS_MIN
from zpala.environments.adapters.create import is_vector
from zpala.environments.settings import SimulatorProfile
from zpala.environments.stepping.preflight import EMPTY_WORKER_BYTES
from zpala.experience.strategies.own_rollouts import OwnRollouts
from zpala.experience.strategies.shared_batch import SharedBatch
from zpala.experience.strategies.strategy import Strategy
from zpala.node.loop.node_count_scaling import holds_steps, own_environments, scales_with_nodes
from zpala.node.setup.build import NODE_BYTES, overlaps
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.spec import EnvironmentSpec
from zpala.system.memory import STOP_SHARE

NODES_MAX = 16  # On Atari, more nodes save little time.
# Simulators that wait, or whose cost is unknown, get this many nodes. It is also the limit for a shared batch, because
# PPO learns some tasks worse with more than 64 simulators.
FEW_NODES = 4
NODES_PER_GPU = 4  # for nodes that can keep only a few cores busy
GAMES_MAX = 64  # More games would mean more optimiser steps between two exchanges.
LONE_GAMES_MAX = 96  # Two groups keep 16 cores busy while the third gets its actions. More would only add lag.
GROUP_GAMES = 32  # Each step of a group holds the GIL equally long, so groups are large.
GAME_BYTES = 3_300_000
CUDA_BYTES = 2_000_000_000  # the main memory that CUDA's libraries take in each node
BUDGET_PER_NODE = 625_000  # With fewer env_steps each, nodes end far below the return of one node on Breakout.
SMALL_BUDGET = (
    "more nodes would learn less from this budget. "
    "To use all cores, give --time instead, or choose the nodes with -n or hosts.txt"
)
SECONDS_PER_NODE = 10.0  # A coarse limit for a budget in time, because many nodes take longer to start and to agree.
# From this duration of a step, workers are faster than the node itself, if they have ``WORKERS_MIN`` cores.
WORKER_STEP_S = 0.0005
WORKERS_MIN = 3
WORKERS_PER_NODE = 4  # A node handles the messages of its workers in one process, so it can keep only few busy.
THREADS_PER_NODE = 2  # Threads divide a large batch of images well. With small batches, a second node gains more.
BUSY_THREADS_MAX = 3  # By Amdahl's law, a node of A2C on Atari keeps about this many cores busy, with any threads.


class Machine(NamedTuple):
    """The resources that the nodes of one machine, container or job share."""

    cores: int
    gpus: int
    memory_bytes: int


class Workload(NamedTuple):
    """A run's settings as the user gave them, and the findings of its preflight check."""

    config: Config
    spec: EnvironmentSpec
    workers: int  # see ``PreflightResult``
    simulator: SimulatorProfile


class Learning(NamedTuple):
    """The strategy of a run, and the costs of its updates for one node."""

    strategy: type[Strategy]
    update_s: float  # per env_step
    replay_bytes: int = 0


class NodePlan(NamedTuple):
    """A node's numbers of environments, PyTorch threads and worker processes."""

    environments: int
    threads: int
    workers: int  # A node starts at most one for each environment.
    groups: int = 1  # the number of actor threads among which it divides its environments, if it has no workers

    @property
    def started_workers(self) -> int:
        return min(self.workers, self.environments)


class MachinePlan(NamedTuple):
    """The nodes of a machine."""

    nodes: int
    node: NodePlan
    limit: str  # It says why the default has no more nodes, and follows "because". It is "" if the cores decide.


def plan_machine(machine: Machine, workload: Workload, learning: Learning, nodes: int | None = None) -> MachinePlan:
    """Plans a run on one machine. ``nodes`` is the user's number of nodes, if there is one."""

    def plan(count: int, limit: str) -> MachinePlan:
        return MachinePlan(
            count, plan_node(workload, max(1, machine.cores // count), count, has_gpu=machine.gpus > 0), limit
        )

    if nodes is not None:
        return plan(nodes, "")
    limits = [(_nodes_for_cores(machine.cores, workload), ""), *_limits(machine, workload, learning)]
    best = plan(*min(limits, key=lambda limit: limit[0]))
    while best.nodes > 1 and memory_needed(best, machine, workload, learning) > STOP_SHARE * machine.memory_bytes:
        best = plan(_power_of_two(best.nodes - 1), "more nodes would not fit into the free memory")
    return best


def plan_node(
    workload: Workload, cores: int, run_nodes: int, in_hosts: int | None = None, *, has_gpu: bool = False
) -> NodePlan:
    """Plans one of a run's ``run_nodes`` nodes, which has ``cores`` cores. ``in_hosts`` is its ``envs=N``."""
    config, spec, workers, simulator = workload
    given_envs = given_environments(config, in_hosts, cores)
    if given_envs is None and _fits_simulators_to_cores(workload):
        given_envs = min(config.environment.num_envs, max(cores, _fewest_environments(workload, run_nodes)))
    parallel = min(cores, given_envs or config.environment.num_envs)
    if simulator.can_share and workers:
        workers = min(workers, cores)
    elif simulator.can_share and _is_slow(workload) and parallel >= WORKERS_MIN and not spec.images:
        workers = parallel
    environments = given_envs or own_environments(config.with_workers(workers), spec, run_nodes, cores)
    if given_envs is None and has_gpu and fills_cores(workload):
        environments = _games_for(config, cores, run_nodes, environments)
    threads = cores if spec.images else 1
    if config.node.threads != "auto":
        threads = config.node.threads
    elif _has_small_batches(config):
        threads = min(threads, max(environments, THREADS_PER_NODE))
    groups = 1
    # While the GPU chooses actions for one group, the others step. Only Atari games are known to be thread-safe.
    if has_gpu and spec.atari:
        groups = next(
            count
            for count in (4, 3, 2)
            if count == 2 or (environments % count == 0 and environments >= count * GROUP_GAMES)
        )
    return NodePlan(environments, threads, workers, groups)


def given_environments(config: Config, in_hosts: int | None, cores: int) -> int | None:
    """Returns a node's number of environments, if a setting, hosts.txt or its ``cores`` fix it, or else None."""
    settings = config.environment
    given = config.node.num_envs or in_hosts
    # The result of a deterministic run must not depend on the machine.
    if given or settings.cores is None or config.run.deterministic or is_vector(settings):
        return given
    return settings.fitting(cores)


def memory_needed(plan: MachinePlan, machine: Machine, workload: Workload, learning: Learning) -> int:
    """Returns the bytes that all nodes of ``plan`` need, with their workers and simulators."""
    learner = NODE_BYTES + learning.replay_bytes + (CUDA_BYTES if machine.gpus else 0)
    workers = plan.node.started_workers * EMPTY_WORKER_BYTES
    simulators = plan.node.environments * max(workload.simulator.memory_bytes, GAME_BYTES if workload.spec.atari else 0)
    return plan.nodes * (learner + workers + simulators)


def busy_cores(plan: MachinePlan, machine: Machine, workload: Workload) -> int:
    """Estimates how many cores the nodes keep busy. A worker counts even if its simulator waits."""
    threads = plan.node.threads
    if _has_small_batches(workload.config) and not machine.gpus:
        threads = min(threads, BUSY_THREADS_MAX)
    simulating = plan.node.started_workers * (workload.config.environment.cores or 1)
    return min(machine.cores, plan.nodes * max(threads, simulating))


def nodes_for_budget(workload: Workload, learning: Learning) -> int | None:
    """Returns the most nodes that learn nearly as much from the run's env_steps as one, or None for any number."""
    config = workload.config
    env_steps = config.run.budget.env_steps
    if env_steps is None or learning.strategy is not OwnRollouts:  # Nodes that share steps make one node's updates.
        return None
    # A few nodes divide the slow simulators of one, so they keep its batch.
    least = FEW_NODES if _is_slow(workload) or _has_fixed_rate(config) else 1
    return max(least, env_steps // BUDGET_PER_NODE)


def _nodes_for_cores(cores: int, workload: Workload) -> int:
    config, spec, workers, simulator = workload
    settings = config.environment
    environments = config.node.num_envs or settings.num_envs
    simulator_cores = 1 if _fits_simulators_to_cores(workload) else settings.cores
    if workers and simulator_cores is not None:
        return max(1, min(math.ceil(cores / (environments * simulator_cores)), cores // simulator_cores))
    threads = config.node.threads
    if threads == "auto":
        threads = THREADS_PER_NODE if spec.images and not _has_small_batches(config) else 1
    if simulator.can_share:
        workers = min(workers, WORKERS_PER_NODE)
    may_wait = _is_slow(workload) and not simulator.computes
    if may_wait or _has_fixed_rate(config):
        return FEW_NODES
    return max(1, cores // max(threads, min(workers, environments)))


def _limits(machine: Machine, workload: Workload, learning: Learning) -> list[tuple[int, str]]:
    """Returns the upper limits on the number of nodes besides cores and memory, each with its reason."""
    config = workload.config
    step_s = workload.simulator.step_s
    limits = []
    if config.run.deterministic:
        limits.append((1, "a deterministic run has one node"))
    if not config.gossip.enabled:
        limits.append((1, "gossip.enabled is false"))
    if is_batched(workload):
        limits.append((1, "one node steps all environments of a batched simulator. To try more nodes, use -n"))
    if learning.strategy is not OwnRollouts:
        # Every node makes the whole update, so more nodes only shorten the simulation.
        nodes = FEW_NODES if learning.strategy is SharedBatch else 1
        simulators = config.node.num_envs or config.environment.num_envs
        if step_s is not None and step_s < learning.update_s / 2:
            limits.append((1, "the update limits the run"))
        elif step_s is not None and step_s / (nodes * simulators) < learning.update_s:
            limits.append((nodes, "the update limits the run"))
        else:
            limits.append((nodes, f"a node has only {simulators} simulator(s). For more, raise --num-envs"))
    elif not scales_with_nodes(config):
        limits.append((FEW_NODES, "the algorithm's learning rate doesn't grow with more nodes"))
    if step_s is None and not workload.workers:
        limits.append((FEW_NODES, "the cost of a step is unknown. To try more nodes, use -n"))
    if machine.gpus and fills_cores(workload):
        limits.append((machine.gpus, "each GPU has one node"))
    elif machine.gpus:
        limits.append((NODES_PER_GPU * machine.gpus, f"a GPU serves {NODES_PER_GPU} nodes. Compare with --device cpu"))
    limits.append((NODES_MAX, f"more than {NODES_MAX} nodes gain little"))
    if by_steps := nodes_for_budget(workload, learning):
        limits.append((by_steps, SMALL_BUDGET))
    if (time_s := config.run.budget.time_s) is not None:
        least = FEW_NODES if _is_slow(workload) else 1
        by_time = _power_of_two(int(time_s / SECONDS_PER_NODE))
        limits.append((max(by_time, least), "the budget (--time) is too short for more nodes"))
    return limits


def fills_cores(workload: Workload) -> bool:
    """Returns whether a single node with a GPU can keep many cores busy: its Atari games step during its updates."""
    config = workload.config.with_workers(workload.workers)
    return workload.spec.atari and is_vector(config.environment) and overlaps(config, has_gpu=True)


def _games_for(config: Config, cores: int, run_nodes: int, least: int) -> int:
    """Returns enough games for the ``cores``, as a multiple of an optimiser step's."""
    per_step: int = getattr(config.algorithm, "envs_per_step")  # noqa: B009
    # The result of a deterministic run must not depend on the machine.
    if config.run.deterministic:
        return least
    most = LONE_GAMES_MAX if run_nodes == 1 else GAMES_MAX
    if (env_steps := config.run.budget.env_steps) is not None and holds_steps(config.algorithm, run_nodes):
        # A game must be played for long before it shows its later stages, so a small budget goes to fewer games.
        most = min(most, max(per_step, GAMES_MAX * env_steps // (run_nodes * BUDGET_PER_NODE)))
    return max(least, min(config.node.games_per_core * cores, most) // per_step * per_step)


def _fits_simulators_to_cores(workload: Workload) -> bool:
    """Returns whether the plan assumes ``environment.cores = 1``, as each simulator needs a core and a process."""
    config, _, workers, simulator = workload
    is_given = config.has_given_num_envs or config.node.num_envs or config.environment.workers != "auto"
    if is_given or config.run.deterministic or not workers or simulator.can_share:
        return False
    # The worker of a faster simulator mostly waits for its node.
    return simulator.computes and (simulator.step_s or 0.0) >= WORKER_STEP_S


def _fewest_environments(workload: Workload, run_nodes: int) -> int:
    """Returns the number of environments that a node keeps even if it has fewer cores.

    A shared batch has the same size with any number. Own rollouts shrink, and A2C needs more env_steps with an eighth
    of its batch, but not with half.
    """
    config = workload.config
    # A batch of images may be too large to be shared.
    if config.gossip.enabled and getattr(config.algorithm, "share_steps", False) and not workload.spec.images:
        return 1
    return math.ceil(config.environment.num_envs / (2 * run_nodes))


def is_batched(workload: Workload) -> bool:
    """Returns whether a node has a large batched simulator. Another node would only add more environments."""
    config, spec, *_ = workload
    num_envs = config.node.num_envs or config.environment.num_envs
    return spec.is_batched and not spec.images and num_envs >= BATCHED_ENVS_MIN


def _is_slow(workload: Workload) -> bool:
    """Returns whether the simulator may take much of a node's time."""
    step_s = workload.simulator.step_s
    return bool(workload.workers) or step_s is None or step_s >= WORKER_STEP_S


def _has_small_batches(config: Config) -> bool:
    """Returns whether an update is one optimiser step on one short rollout, which many threads can't divide."""
    return find_algorithm(config.algorithm.name).CAPABILITIES.one_step


def _has_fixed_rate(config: Config) -> bool:
    """Returns whether the learning rate suits only one number of nodes, as that of the preset gala suits four."""
    return _has_small_batches(config) and not scales_with_nodes(config)


def _power_of_two(number: int) -> int:
    """Rounds down to a power of two, but at least to 1."""
    return 1 << (max(1, number).bit_length() - 1)
